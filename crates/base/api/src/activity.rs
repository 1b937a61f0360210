//! Adds up the measurements of a process ([`Activity`]), in bounded memory. [`crate::slowness`] draws
//! conclusions from them.
//!
//! Notable requests are summed in *groups*. Each group has a [`Reason`] for being recorded, such as a failure
//! or a large list. The *heaviest* group has the highest [`RequestGroup::weight`].

use std::fmt;
use std::time::Duration;

use crate::cairnpb::request_group::Reason;
use crate::cairnpb::{Activity, LinkActivity, RequestGroup, Requester, Stages, TimedRequest};

/// A request that lasts at least this long is slow. A healthy cluster in one data center needs a few
/// milliseconds.
pub const SLOW_REQUEST: Duration = Duration::from_millis(25);

/// Measurements are analyzed in windows of this length, so that a long quiet period does not hide a short
/// incident.
pub const WINDOW: Duration = Duration::from_secs(30);

/// The retention time of measurements: for how long a process remembers its activity.
pub const MEMORY: Duration = Duration::from_secs(3_600);

/// The most groups that an [`Activity`] keeps for each reason.
pub const GROUPS_PER_REASON: usize = 8;

impl Activity {
    /// Adds the measurements of another period or thread. `slowest` is the number of slowest requests to
    /// keep.
    pub fn add(&mut self, other: Activity, slowest: usize) {
        self.seconds += other.seconds;
        self.end = self.end.max(other.end);
        self.requests += other.requests;
        self.slow_requests += other.slow_requests;
        if let Some(stages) = other.stages {
            self.stages.get_or_insert_default().add(&stages);
        }
        self.slowest.extend(other.slowest);
        keep_slowest(&mut self.slowest, slowest);
        self.add_groups(other.groups);
        self.syncs += other.syncs;
        self.slow_syncs += other.slow_syncs;
        self.slow_sync_seconds += other.slow_sync_seconds;
        self.cpu_wait += other.cpu_wait;
        self.cpu_use += other.cpu_use;
        self.leader_changes += other.leader_changes;
        for link in other.links {
            match self.links.iter_mut().find(|own| own.peer == link.peer) {
                Some(own) => own.add(&link),
                None => self.links.push(link),
            }
        }
    }

    /// Adds `groups`, and merges those that have the same reason and the same [`Grouping`] fields. Only the
    /// heaviest groups of each reason are kept, sorted with the heaviest first.
    fn add_groups(&mut self, groups: Vec<RequestGroup>) {
        for group in groups {
            match self.groups.iter_mut().find(|own| own.is_same_group(&group)) {
                Some(own) => own.add(group),
                None => self.groups.push(group),
            }
        }
        self.groups.sort_by(|a, b| a.reason.cmp(&b.reason).then(b.weight().total_cmp(&a.weight())));
        // `kept` counts the groups of the current reason so far.
        let mut reason = None;
        let mut kept = 0;
        self.groups.retain(|group| {
            kept = if reason.replace(group.reason) == Some(group.reason) { kept + 1 } else { 1 };
            kept <= GROUPS_PER_REASON
        });
    }

    /// The groups of a reason, the heaviest first.
    pub fn groups_of(&self, reason: Reason) -> impl Iterator<Item = &RequestGroup> {
        self.groups.iter().filter(move |group| group.reason == reason as i32)
    }
}

/// Sorts requests by their time, the slowest first, and keeps at most `limit`.
pub fn keep_slowest(requests: &mut Vec<TimedRequest>, limit: usize) {
    requests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    requests.truncate(limit);
}

/// What the requests of a group have in common, beside their reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grouping {
    /// The method and the error.
    Error,
    /// The key.
    Key,
    /// The host, the user and the user agent. A client that connects anew for each request stays in one
    /// group.
    Client,
    /// The address with its port.
    Connection,
}

impl Reason {
    /// How the requests with this reason are grouped.
    pub fn grouping(self) -> Grouping {
        match self {
            Reason::Failed => Grouping::Error,
            // Keys that are written or read often.
            Reason::FrequentWrite | Reason::FrequentRead => Grouping::Key,
            // Responses that a client has left unread.
            Reason::Unread => Grouping::Connection,
            _ => Grouping::Client,
        }
    }
}

impl RequestGroup {
    pub(crate) fn is_same_group(&self, other: &RequestGroup) -> bool {
        let clients = self.client.as_ref().zip(other.client.as_ref());
        self.reason == other.reason
            && match self.reason().grouping() {
                Grouping::Error => self.method == other.method && self.error == other.error,
                Grouping::Key => self.key == other.key,
                Grouping::Client => clients.is_some_and(|(a, b)| a.without_port() == b.without_port()),
                Grouping::Connection => clients.is_some_and(|(a, b)| a.address == b.address),
            }
    }

    /// The number by which the groups of one reason are ranked.
    pub fn weight(&self) -> f64 {
        match self.reason() {
            // `Sample` is a sample of all requests, which shows the busiest clients.
            Reason::Sample | Reason::Failed | Reason::FrequentWrite | Reason::FrequentRead => {
                self.requests as f64
            }
            Reason::UnpagedList | Reason::LargePage => self.bytes as f64,
            _ => self.seconds,
        }
    }

    /// Adds a group with the same reason and the same [`Grouping`] fields. Fields in which the two may
    /// differ, such as the `key` of groups that are not grouped by key, come from the heavier group.
    pub fn add(&mut self, mut other: RequestGroup) {
        if other.weight() > self.weight() {
            std::mem::swap(self, &mut other);
        }
        self.requests += other.requests;
        self.bytes += other.bytes;
        // For `Unread`, `seconds` is how long the client has not read so far, so adding two values would be
        // wrong.
        if self.reason() != Reason::Unread {
            self.seconds += other.seconds;
        }
    }
}

impl LinkActivity {
    fn add(&mut self, other: &LinkActivity) {
        self.probes += other.probes;
        // A *slow* probe lasted 20 ms or longer. A *late* one lasted much longer than those before it, as
        // after a lost packet. A probe can be both.
        self.slow_probes += other.slow_probes;
        self.slow_seconds += other.slow_seconds;
        self.late_probes += other.late_probes;
        self.failed_probes += other.failed_probes;
    }
}

impl Stages {
    /// Adds the times of another request.
    pub fn add(&mut self, other: &Stages) {
        self.waiting += other.waiting;
        self.disk += other.disk;
        self.quorum += other.quorum;
        self.applying += other.applying;
        self.reading += other.reading;
        self.sending += other.sending;
    }

    /// The name and the seconds of each stage, the longest first.
    pub fn ranked(&self) -> [(&'static str, f64); 6] {
        let mut all = [
            ("waiting", self.waiting),
            ("disk", self.disk),
            ("quorum", self.quorum),
            ("applying", self.applying),
            ("reading", self.reading),
            ("sending", self.sending),
        ];
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        all
    }
}

impl Requester {
    fn without_port(&self) -> (&str, &str, &str) {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        (host, &self.user, &self.user_agent)
    }

    /// The address, or `unix` for a Unix socket.
    pub fn shown_address(&self) -> &str {
        if self.address.is_empty() { "unix" } else { &self.address }
    }
}

/// For example `10.0.0.7:41522 (user ann, grpc-go/1.71.1)`.
impl fmt::Display for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.shown_address();
        match (self.user.as_str(), self.user_agent.as_str()) {
            ("", "") => write!(f, "{address}"),
            ("", agent) => write!(f, "{address} ({agent})"),
            (user, "") => write!(f, "{address} (user {user})"),
            (user, agent) => write!(f, "{address} (user {user}, {agent})"),
        }
    }
}

/// A human-readable duration, such as `0.4 ms`, `310 ms` or `2.5 s`.
pub fn shown_duration(seconds: f64) -> String {
    // Each bound is the value from which rounding would reach the next format.
    match seconds {
        ..0.009_95 => format!("{:.1} ms", seconds * 1e3),
        ..0.999_5 => format!("{:.0} ms", seconds * 1e3),
        ..9.95 => format!("{seconds:.1} s"),
        ..119.5 => format!("{seconds:.0} s"),
        ..7_170.0 => format!("{:.0} min", seconds / 60.0),
        ..171_000.0 => format!("{:.0} h", seconds / 3_600.0),
        _ => format!("{:.0} d", seconds / 86_400.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(reason: Reason, address: &str, requests: i64) -> RequestGroup {
        let client = Some(Requester { address: address.to_owned(), ..Requester::default() });
        RequestGroup { reason: reason.into(), client, requests, ..RequestGroup::default() }
    }

    #[test]
    fn a_heavy_client_stays_one_group_across_connections() {
        let mut sum = Activity::default();
        for round in 0..1_000 {
            let groups = vec![
                group(Reason::Sample, &format!("10.0.0.1:{round}"), 5),
                group(Reason::Sample, &format!("10.1.{}.{}:1", round / 250, round % 250), 1),
                group(Reason::Failed, "10.0.0.2:1", 1),
            ];
            let slowest = vec![TimedRequest { seconds: f64::from(round % 100), ..TimedRequest::default() }];
            sum.add(Activity { groups, slowest, ..Activity::default() }, 3);
        }
        assert_eq!(sum.groups.len(), GROUPS_PER_REASON + 1);
        let heaviest = |reason| sum.groups_of(reason).next().map(|group| group.requests);
        assert_eq!((heaviest(Reason::Sample), heaviest(Reason::Failed)), (Some(5_000), Some(1_000)));
        assert_eq!(Vec::from_iter(sum.slowest.iter().map(|request| request.seconds)), [99.0; 3]);
    }

    #[test]
    fn durations_are_shown_with_two_or_three_digits() {
        let shown = [0.000_42, 0.009_96, 0.31, 0.999_6, 12.4, 600.0, 86_400.0, 864_000.0].map(shown_duration);
        assert_eq!(shown, ["0.4 ms", "10 ms", "310 ms", "1.0 s", "12 s", "10 min", "24 h", "10 d"]);
    }
}
