//! Paces the writes of `import`, so that a tenant's own clients keep a share of its write rate.
//!
//! A tenant's write rate is an allowance of bytes that refills over time. Once a request has overdrawn it,
//! the members delay all writes of the tenant until the excess is refilled, and fail a write that has waited
//! for two seconds. So each request has only the bytes that the rate allows in one [`TURN`]. After a request
//! that was delayed, the command pauses, so that the other clients go first.

use std::time::Duration;

use api::cairnpb::Tenant;

/// One request may write as many bytes as the tenant's rate allows in this time. Another client may have to
/// wait for two turns, which is still below the two seconds after which its write fails.
const TURN: Duration = Duration::from_millis(750);

/// A member retries each waiting write within this time. So a pause is extended by this margin, and a shorter
/// delay does not count as waiting.
const MARGIN: Duration = Duration::from_millis(100);

/// The members accept a burst of as many bytes as the rate allows in this time.
const BURST: Duration = Duration::from_secs(10);

/// The size limit of the first requests if the user may not read the rate. It applies until the estimate of
/// the rate allows more.
const FIRST_BYTES: usize = 64 << 10;

/// The write rates that apply to a command. The default is none.
#[derive(Default)]
pub(crate) struct Rates {
    /// The tenants that have a write rate.
    tenants: Vec<Tenant>,
    /// Whether the user may not list the tenants, so that any key may have an unknown rate.
    are_rates_hidden: bool,
    /// The bytes written so far to keys to which a rate may apply.
    written_bytes: usize,
    /// The total time of all requests and of the pauses after them.
    elapsed: Duration,
    /// The time of the quickest request. A request that needs longer is assumed to have waited for the rate.
    quickest: Option<Duration>,
}

impl Rates {
    /// `tenants` is `None` if the user may not list them.
    pub(crate) fn new(tenants: Option<&[Tenant]>) -> Rates {
        let limited = tenants.into_iter().flatten().filter(|tenant| tenant.write_rate > 0);
        Rates { tenants: limited.cloned().collect(), are_rates_hidden: tenants.is_none(), ..Rates::default() }
    }

    /// The most bytes of a request that writes this key, if a rate may apply.
    pub(super) fn limit(&self, key: &[u8]) -> Option<usize> {
        let turn = |rate: f64| (rate * TURN.as_secs_f64()) as usize;
        if self.are_rates_hidden {
            // The user may not read the rate, so a lower bound is used: a lower rate would not have admitted
            // what was written so far.
            return Some(
                turn(self.written_bytes as f64 / (BURST + self.elapsed).as_secs_f64()).max(FIRST_BYTES),
            );
        }
        let owners = self.tenants.iter().filter(|tenant| key.starts_with(&tenant.prefix));
        owners.map(|tenant| turn(tenant.write_rate as f64)).min()
    }

    /// The pause before writing a value that is larger than one turn of a known rate. During the pause the
    /// rate's allowance refills, so that the value does not delay other clients. The pause is 1.5 times the
    /// time that the rate needs for the value. Bytes do not count while the command's total is within the
    /// initial [`BURST`].
    pub(super) fn pause_before(&self, key: &[u8], bytes: usize) -> Duration {
        let limit = self
            .limit(key)
            .filter(|limit| bytes > *limit && self.written_bytes > 0 && !self.are_rates_hidden);
        limit.map_or(Duration::ZERO, |limit| {
            let time = |bytes: usize| TURN.mul_f64(bytes as f64 / limit.max(1) as f64);
            time(self.written_bytes + bytes).saturating_sub(BURST).min(time(bytes)) * 3 / 2
        })
    }

    /// Records a request that wrote `bytes` to keys with a [limit](Rates::limit), and needed the time `took`.
    /// Returns the pause before the next request.
    pub(super) fn pause_after(&mut self, bytes: usize, took: Duration) -> Duration {
        let quickest = *self.quickest.insert(self.quickest.unwrap_or(took).min(took));
        let waited = took.saturating_sub(quickest);
        let pause = if bytes > 0 && waited > MARGIN { TURN.min(2 * waited) + MARGIN } else { Duration::ZERO };
        self.written_bytes += bytes;
        self.elapsed += took + pause;
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_value_waits_only_for_its_bytes_beyond_the_burst() {
        let mut rates = Rates::new(Some(&[Tenant { write_rate: 200_000, ..Tenant::default() }]));
        for millis in [0, 0, 0, 3_000, 4_500, 4_500] {
            assert_eq!(rates.pause_before(b"k", 600_000).as_millis(), millis);
            rates.pause_after(600_000, Duration::ZERO);
        }
        assert_eq!(rates.pause_before(b"k", 100_000), Duration::ZERO);
    }

    /// Uses a model of the members' token bucket, in which the command wins every race with another client.
    #[test]
    fn pacing_uses_the_rate_without_starving_other_clients() {
        for (rate, is_listed) in [(20e3, true), (200e3, true), (200e3, false), (1e6, false)] {
            let tenants = [Tenant { prefix: "/a/".into(), write_rate: rate as i64, ..Tenant::default() }];
            let mut rates = Rates::new(is_listed.then_some(&tenants[..]));
            assert_eq!(rates.limit(b"/b").is_none(), is_listed);
            let mut now = 0.0;
            let mut blocked_since = 0.0;
            let mut blocked_until = -BURST.as_secs_f64();
            for _ in 0..500 {
                let bytes = rates.limit(b"/a/k").unwrap_or(usize::MAX);
                if blocked_until + 0.05 < now {
                    blocked_since = now;
                }
                let took = f64::max(blocked_until - now, 0.0) + 0.005;
                blocked_until += bytes as f64 / rate;
                assert!(
                    blocked_until - blocked_since < 2.0,
                    "{rate} {is_listed}: {blocked_since} to {blocked_until}"
                );
                now += took + rates.pause_after(bytes, Duration::from_secs_f64(took)).as_secs_f64();
            }
            assert!(rates.written_bytes as f64 > rate * now);
        }
    }
}
