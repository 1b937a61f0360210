//! Remembers the certificates that clients present, to warn before one expires.
//!
//! A connection can outlast its certificate, and many clients can share one common name. So only the newest
//! handshake counts for each pair of name and host. The warning disappears when that client connects with a
//! renewed certificate, or has had no connection for 25 hours.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api::cairnpb::Problem;
use api::limits::CERTIFICATE_NOTICE;
use api::problems::{Kind, expiry_in_words};

/// For how long a client without a connection is remembered, in seconds. It is longer than a day, so that a
/// daily job stays reported between its runs.
const ABSENCE: i64 = 25 * 3_600;

/// Clients without a connection are remembered only while there are at most this many entries.
const MAX_ENTRIES: usize = 1_000;

/// The most common names that get a warning. The names whose certificates expire first are chosen.
const MAX_PROBLEMS: usize = 10;

/// The identity under which a client's certificate is tracked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    /// The common name.
    pub(super) name: Arc<str>,
    /// The client's IP address, or None on a Unix socket.
    pub(super) host: Option<IpAddr>,
}

/// The newest certificate of each holder. All times are in seconds since 1970.
#[derive(Default)]
pub(super) struct Certificates(BTreeMap<Holder, Presented>);

/// The certificate of a holder's newest handshake, and the holder's open connections.
#[derive(Default)]
struct Presented {
    expiry: i64,
    connections: usize,
    last_seen: i64,
}

impl Presented {
    /// Whether the client was seen recently, and its certificate expires within the warning period.
    fn is_reported(&self, now: i64) -> bool {
        let is_present = self.connections > 0 || now < self.last_seen + ABSENCE;
        is_present && self.expiry.saturating_sub(now) < CERTIFICATE_NOTICE
    }
}

impl Certificates {
    pub(super) fn connected(&mut self, holder: &Holder, expiry: i64, now: i64) {
        let presented = self.0.entry(holder.clone()).or_default();
        *presented = Presented { expiry, connections: presented.connections + 1, last_seen: now };
    }

    pub(super) fn disconnected(&mut self, holder: &Holder, now: i64) {
        let is_full = self.0.len() > MAX_ENTRIES;
        let Some(presented) = self.0.get_mut(holder) else { return };
        presented.connections -= 1;
        presented.last_seen = now;
        // A client without a connection is forgotten if the table is full, if it needs no warning, or if its
        // certificate has expired, since it cannot connect with that certificate again.
        if presented.connections == 0 && (is_full || !presented.is_reported(now) || presented.expiry < now) {
            self.0.remove(holder);
        }
    }

    /// A warning for each name with a certificate that expires soon. Forgets the clients that have stayed
    /// away.
    pub(super) fn problems(&mut self, now: i64) -> Vec<Problem> {
        self.0.retain(|_, presented| presented.connections > 0 || presented.is_reported(now));
        let mut expiring = Vec::from_iter(self.0.iter().filter(|(_, presented)| presented.is_reported(now)));
        expiring.sort_by_key(|(holder, presented)| (&holder.name, presented.expiry));
        // Keeps only the earliest expiry of each name.
        expiring.dedup_by_key(|(holder, _)| &holder.name);
        expiring.sort_by_key(|(_, presented)| presented.expiry);
        let problem = |(holder, presented): (&Holder, &Presented)| {
            let name = if holder.name.is_empty() {
                "without a common name".to_owned()
            } else {
                format!("{:?}", holder.name)
            };
            let host = holder.host.map_or("a Unix socket".to_owned(), |host| host.to_string());
            let when = expiry_in_words(presented.expiry, now)?;
            // The name is not set as the problem's subject, because the metrics show subjects to every
            // caller.
            let text = format!("The certificate {name} of a client at {host} {when}.");
            Some(Kind::ClientCertificateExpires.advise(text))
        };
        expiring.into_iter().take(MAX_PROBLEMS).filter_map(problem).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn holder(host: u8) -> Holder {
        Holder { name: "apiserver".into(), host: Some([10, 0, 0, host].into()) }
    }

    #[test]
    fn a_name_is_reported_until_each_of_its_hosts_has_renewed_or_left() {
        let mut all = Certificates::default();
        let reported = |all: &mut Certificates, day| {
            Vec::from_iter(all.problems(day * DAY).into_iter().map(|problem| problem.text)).concat()
        };
        (1..=2).for_each(|host| all.connected(&holder(host), (364 + i64::from(host)) * DAY, 0));
        assert_eq!(reported(&mut all, 300), "");
        assert!(
            reported(&mut all, 350).contains("\"apiserver\" of a client at 10.0.0.1 expires within 16 days")
        );
        // The first connection stays open.
        all.connected(&holder(1), 700 * DAY, 350 * DAY);
        assert!(reported(&mut all, 350).contains("10.0.0.2"));
        all.disconnected(&holder(2), 350 * DAY);
        assert!(reported(&mut all, 351).contains("10.0.0.2"));
        assert_eq!(reported(&mut all, 352), "");
        (0..2).for_each(|_| all.disconnected(&holder(1), 352 * DAY));
        assert!(all.0.is_empty());
    }
}
