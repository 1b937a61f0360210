//! Compares the lessor with a simple model without queues, which visits all leases for every call.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lease::{Config, Error, LeaseId, Lessor, Renewal, Stored};
use testkit::Random;

const SECOND: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_secs(3);
const CONFIG: Config = Config {
    min_ttl: 2,
    checkpoint_interval: Some(INTERVAL),
    revoke_retry: RETRY,
    revoke_rate: usize::MAX,
    longest_gap: Duration::MAX,
};

#[derive(Clone, Default)]
struct ModelLease {
    ttl: i64,
    left: i64,
    keys: BTreeSet<Vec<u8>>,
    deadline: Duration,
    /// It is not returned as expired before this time.
    offer: Duration,
    /// The time of the next checkpoint, and its distance from the previous event.
    checkpoint: Option<Duration>,
    pace: Duration,
    /// Proposed checkpoints and requests to clear them.
    sent: u32,
    clearing: u32,
}

impl ModelLease {
    fn span(&self) -> Duration {
        Duration::from_secs(if self.left > 0 { self.left } else { self.ttl } as u64)
    }

    fn schedule_checkpoint(&mut self, now: Duration, pace: Duration) {
        self.pace = pace.clamp(SECOND, INTERVAL);
        self.checkpoint = Some(now + self.pace);
    }

    /// The seconds of a checkpoint, if the log needs one.
    fn note(&mut self, left: Duration) -> Option<i64> {
        let seconds = left.as_nanos().div_ceil(1_000_000_000) as i64;
        let known = if self.left > 0 { self.left } else { self.ttl };
        if seconds >= known || self.clearing > 0 {
            return None;
        }
        self.sent += 1;
        Some(seconds)
    }
}

#[derive(Default)]
struct Model {
    leases: BTreeMap<LeaseId, ModelLease>,
    primary: bool,
}

impl Model {
    fn grant(&mut self, id: LeaseId, ttl: i64, now: Duration) -> bool {
        if id.0 == 0 || self.leases.contains_key(&id) {
            return false;
        }
        let mut lease = ModelLease { ttl: ttl.max(2), ..ModelLease::default() };
        lease.deadline = now + lease.span();
        lease.offer = lease.deadline;
        if self.primary {
            lease.schedule_checkpoint(now, lease.span() / 2);
        }
        self.leases.insert(id, lease);
        true
    }

    fn promote(&mut self, now: Duration) {
        self.primary = true;
        for lease in self.leases.values_mut() {
            lease.deadline = now + lease.span();
            lease.offer = lease.deadline;
            (lease.sent, lease.clearing) = (0, 0);
            lease.schedule_checkpoint(now, SECOND);
        }
    }

    fn renew(&mut self, id: LeaseId, now: Duration) -> Result<Renewal, Error> {
        if !self.primary {
            return Err(Error::NotPrimary);
        }
        let lease = self.leases.get_mut(&id).ok_or(Error::NotFound)?;
        if lease.deadline <= now {
            return Err(Error::Expired);
        }
        lease.deadline = lease.deadline.max(now + Duration::from_secs(lease.ttl as u64));
        lease.offer = lease.deadline;
        if lease.left > 0 || lease.sent > 0 {
            lease.clearing += 1;
            return Ok(Renewal::ClearCheckpoint);
        }
        lease.schedule_checkpoint(now, lease.span() / 2);
        Ok(Renewal::Renewed(lease.ttl))
    }

    fn expired(&mut self, now: Duration) -> BTreeSet<LeaseId> {
        let due = |lease: &ModelLease| lease.deadline <= now && lease.offer <= now;
        self.leases.iter().filter(|(_, lease)| self.primary && due(lease)).map(|(&id, _)| id).collect()
    }

    fn checkpoints_due(&mut self, now: Duration) -> BTreeMap<LeaseId, i64> {
        let mut due = BTreeMap::new();
        for (&id, lease) in self.leases.iter_mut().filter(|_| self.primary) {
            if lease.checkpoint.take_if(|at| *at <= now).is_none() {
                continue;
            }
            let left = lease.deadline.saturating_sub(now);
            if left > Duration::ZERO {
                due.extend(lease.note(left).map(|seconds| (id, seconds)));
            }
            if left > SECOND {
                lease.schedule_checkpoint(now, (2 * lease.pace).min(left / 2));
            }
        }
        due
    }

    fn last_checkpoints(&mut self, now: Duration) -> Vec<(LeaseId, i64)> {
        let leases = self.leases.iter_mut().filter(|_| self.primary);
        let last = leases.filter_map(|(&id, lease)| {
            let left = lease.deadline.saturating_sub(now).max(SECOND);
            lease.note(left).map(|seconds| (id, seconds))
        });
        last.collect()
    }
}

fn run(seed: u64) {
    let mut rng = Random::new(seed);
    let mut real = Lessor::new(CONFIG);
    let mut model = Model::default();
    let mut now = Duration::ZERO;
    let mut attached: BTreeMap<Vec<u8>, LeaseId> = BTreeMap::new();
    for step in 0..400 {
        let context = format!("seed {seed}, step {step}");
        let id = LeaseId(rng.below(12) as i64);
        match rng.below(16) {
            0 | 1 => {
                let ttl = rng.below(90) as i64;
                assert_eq!(real.grant(id, ttl, now).is_ok(), model.grant(id, ttl, now), "{context}");
            }
            2 => {
                let keys = real.revoke(id).map(lease::Keys::into_sorted).ok();
                let expected = model.leases.remove(&id).map(|lease| lease.keys);
                let expected =
                    expected.map(|keys| keys.into_iter().map(Vec::into_boxed_slice).collect::<Vec<_>>());
                assert_eq!(keys, expected, "{context}");
                attached.retain(|_, lease| *lease != id);
            }
            3..=6 => {
                let renewed = match real.primary_term() {
                    Some(primary_term) => real.renew(primary_term, id, now),
                    None => Err(Error::NotPrimary),
                };
                assert_eq!(renewed, model.renew(id, now), "{context}");
            }
            7 | 8 => {
                let key = vec![b'a' + rng.below(6) as u8];
                let from = attached.get(&key).copied().unwrap_or_default();
                let exists = id == LeaseId::NONE || model.leases.contains_key(&id);
                assert_eq!(real.move_key(&key, from, id).is_ok(), exists || from == id, "{context}");
                if exists {
                    model.leases.values_mut().for_each(|lease| _ = lease.keys.remove(&key));
                    model.leases.entry(id).and_modify(|lease| _ = lease.keys.insert(key.clone()));
                    attached.insert(key, id);
                }
            }
            9 | 10 => {
                let limit = 1 + rng.below(4) as usize;
                let offered = real.expired(now, limit);
                let expected = model.expired(now);
                assert_eq!(offered.len(), limit.min(expected.len()), "{context}");
                for id in offered {
                    assert!(expected.contains(&id), "{context}: {id}");
                    let lease = model.leases.get_mut(&id).unwrap();
                    assert!(lease.offer <= now, "{context}: {id} twice");
                    lease.offer = now + RETRY;
                }
            }
            11 => {
                let expected = if rng.below(4) == 0 {
                    let expected = model.last_checkpoints(now);
                    assert_eq!(real.last_checkpoints(now), expected, "{context}");
                    expected.into_iter().collect()
                } else {
                    let due = real.checkpoints_due(now, usize::MAX);
                    let expected = model.checkpoints_due(now);
                    assert_eq!(due.into_iter().collect::<BTreeMap<_, _>>(), expected, "{context}");
                    expected
                };
                for (id, left) in expected {
                    // Some proposals are lost.
                    if rng.below(3) > 0 {
                        checkpoint(&mut real, &mut model, id, left);
                    }
                }
            }
            12 => checkpoint(&mut real, &mut model, id, 0),
            13 if rng.below(4) == 0 => {
                real.promote(now);
                model.promote(now);
            }
            13 if rng.below(4) == 0 => {
                real.demote();
                model.primary = false;
            }
            _ => now += Duration::from_millis(rng.below(4_000)),
        }
        compare(&real, &model, now, &context);
    }
}

fn checkpoint(real: &mut Lessor, model: &mut Model, id: LeaseId, left: i64) {
    let stored = real.checkpoint(id, left);
    let Some(lease) = model.leases.get_mut(&id) else { return assert_eq!(stored, None) };
    lease.left = left;
    if left > 0 {
        lease.sent = lease.sent.saturating_sub(1);
    } else {
        (lease.sent, lease.clearing) = (0, lease.clearing.saturating_sub(1));
    }
    assert_eq!(stored, Some(Stored { id, ttl: lease.ttl, remaining_ttl: left }));
}

fn compare(real: &Lessor, model: &Model, now: Duration, context: &str) {
    let stored: Vec<_> =
        model.leases.iter().map(|(&id, l)| Stored { id, ttl: l.ttl, remaining_ttl: l.left }).collect();
    assert_eq!(real.stored(), stored, "{context}");
    assert_eq!((real.len(), real.is_empty()), (stored.len(), stored.is_empty()), "{context}");
    assert_eq!(real.is_primary(), model.primary, "{context}");
    for (&id, lease) in &model.leases {
        let keys: Vec<&[u8]> = lease.keys.iter().map(Vec::as_slice).collect();
        assert_eq!(real.keys(id), Some(keys), "{context}");
        let left = lease.deadline.saturating_sub(now).as_secs() as i64;
        let expected = if model.primary { Ok(left) } else { Err(Error::NotPrimary) };
        assert_eq!(real.time_to_live(id, now).map(|ttl| ttl.remaining), expected, "{context}");
    }
    if let Some(next) = real.next_event() {
        let soonest =
            model.leases.values().flat_map(|l| [Some(l.offer.max(l.deadline)), l.checkpoint]).flatten().min();
        assert!(soonest.is_none_or(|soonest| next <= soonest), "{context}: {next:?} is after {soonest:?}");
    }
}

#[test]
fn the_lessor_agrees_with_the_model() {
    testkit::seeds::each(0..2_000, run);
}
