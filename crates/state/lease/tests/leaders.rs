//! Three members with one log and changing leaders: no lease expires before the time that its client was
//! promised, none lives longer than the log permits, and a leadership transfer keeps remaining times exactly.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lease::{Config, Error, LeaseId, Lessor, PrimaryTerm, Renewal};
use testkit::Random;

const CONFIG: Config = Config {
    min_ttl: 2,
    checkpoint_interval: Some(Duration::from_secs(20)),
    revoke_retry: Duration::from_secs(3),
    revoke_rate: usize::MAX,
    longest_gap: Duration::MAX,
};

#[derive(Clone, Copy, Debug)]
enum Entry {
    Grant(LeaseId, i64),
    Revoke(LeaseId),
    Checkpoint(LeaseId, i64),
}

struct Member {
    lessor: Lessor,
    applied: usize,
}

impl Member {
    fn apply(&mut self, log: &[Entry], upto: usize, now: Duration) {
        while self.applied < upto {
            match log[self.applied] {
                Entry::Grant(id, ttl) => _ = self.lessor.grant(id, ttl, now),
                Entry::Revoke(id) => _ = self.lessor.revoke(id),
                Entry::Checkpoint(id, left) => _ = self.lessor.checkpoint(id, left),
            }
            self.applied += 1;
        }
    }
}

/// The guarantees for a lease.
struct Promise {
    /// The client was promised that the lease exists until then.
    until: Duration,
    /// The seconds that a new leader may give it.
    left: i64,
    ttl: i64,
}

struct Run {
    members: Vec<Member>,
    log: Vec<Entry>,
    /// Proposals that are not in the log yet, in order. They are lost when the leader changes.
    proposed: VecDeque<Entry>,
    leader: Option<usize>,
    now: Duration,
    promises: BTreeMap<LeaseId, Promise>,
    /// A primary term that a member had at some time and that may be over.
    looked: Option<(usize, PrimaryTerm)>,
    changes: u64,
    handed_over: u64,
    ended: u64,
}

impl Run {
    fn new() -> Run {
        let member = || Member { lessor: Lessor::new(CONFIG), applied: 0 };
        Run {
            members: (0..3).map(|_| member()).collect(),
            log: Vec::new(),
            proposed: VecDeque::new(),
            leader: None,
            now: Duration::from_secs(1),
            promises: BTreeMap::new(),
            looked: None,
            changes: 0,
            handed_over: 0,
            ended: 0,
        }
    }

    fn lead(&mut self) -> Option<&mut Lessor> {
        let leader = self.leader?;
        let upto = self.log.len();
        self.members[leader].apply(&self.log, upto, self.now);
        Some(&mut self.members[leader].lessor)
    }

    /// Commits the first `count` proposals.
    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            let Some(entry) = self.proposed.pop_front() else { break };
            self.log.push(entry);
            match entry {
                Entry::Revoke(id) => self.ended += u64::from(self.promises.remove(&id).is_some()),
                Entry::Checkpoint(id, left) => {
                    if let Some(promise) = self.promises.get_mut(&id) {
                        promise.left = if left > 0 { left } else { promise.ttl };
                    }
                }
                Entry::Grant(..) => {}
            }
        }
        self.lead();
    }

    /// Changes the leader. The old one may not know it, but its proposals no longer enter the log.
    fn elect(&mut self, at: usize, old_leader_knows: bool) {
        self.proposed.clear();
        if let Some(old) = self.leader.replace(at).filter(|_| old_leader_knows) {
            self.members[old].lessor.demote();
        }
        let now = self.now;
        self.lead().unwrap().promote(now);
        self.changes += 1;
        for (&id, promise) in &self.promises {
            let told = self.members[at].lessor.time_to_live(id, now).unwrap();
            assert!(
                told.remaining <= promise.left,
                "{id}: {told:?}, but the log says {} at most",
                promise.left
            );
        }
    }

    /// Transfers the leadership, after the last checkpoints.
    fn transfer(&mut self, to: usize) {
        let now = self.now;
        let Some(lessor) = self.lead() else { return };
        let ids = lessor.page(None, usize::MAX).into_iter().map(|(_, id)| id);
        let left = |lessor: &Lessor, id| lessor.time_to_live(id, now).unwrap().remaining;
        let before: Vec<_> = ids.map(|id| (id, left(lessor, id))).collect();
        let last = lessor.last_checkpoints(now);
        self.proposed.extend(last.into_iter().map(|(id, left)| Entry::Checkpoint(id, left)));
        self.commit(usize::MAX);
        self.elect(to, true);
        for (id, before) in before.into_iter().filter(|(id, _)| self.promises.contains_key(id)) {
            let after = left(&self.members[to].lessor, id);
            assert!(after <= before + 1, "{id} had {before} s and has {after} s at the next leader");
        }
        self.handed_over += 1;
    }

    fn grant(&mut self, id: LeaseId, ttl: i64) {
        let now = self.now;
        // As in etcd, a second revocation that is still proposed would end a new lease with the same id,
        // so ids must not be reused at once.
        let ending = self.proposed.iter().any(|entry| matches!(entry, Entry::Revoke(of) if *of == id));
        if self.leader.is_none() || id == LeaseId::NONE || self.promises.contains_key(&id) || ending {
            return;
        }
        self.proposed.push_back(Entry::Grant(id, ttl));
        self.commit(usize::MAX);
        let granted = self.lead().unwrap().granted_ttl(id).unwrap();
        let until = now + Duration::from_secs(granted as u64);
        self.promises.insert(id, Promise { until, left: granted, ttl: granted });
    }

    fn renew(&mut self, id: LeaseId) {
        let now = self.now;
        let Some(lessor) = self.lead() else { return };
        // Leadership is confirmed between this call and the renewal.
        let primary_term = lessor.primary_term().unwrap();
        let renewed = match lessor.renew(primary_term, id, now) {
            Ok(Renewal::ClearCheckpoint) => {
                self.proposed.push_back(Entry::Checkpoint(id, 0));
                self.commit(usize::MAX);
                self.lead().unwrap().renew(primary_term, id, now)
            }
            renewed => renewed,
        };
        let promise = self.promises.get_mut(&id);
        match renewed {
            Ok(Renewal::Renewed(ttl)) => {
                let promise = promise.unwrap();
                assert_eq!(ttl, promise.ttl);
                promise.until = promise.until.max(now + Duration::from_secs(ttl as u64));
                promise.left = promise.ttl;
            }
            Err(Error::NotFound) => assert!(promise.is_none()),
            Err(Error::Expired) => assert!(promise.unwrap().until <= now),
            other => panic!("{other:?}"),
        }
    }

    fn tick(&mut self, lost: bool) {
        let now = self.now;
        let Some(lessor) = self.lead() else { return };
        let expired = lessor.expired(now, 100);
        let due = lessor.checkpoints_due(now, 100);
        for id in expired {
            let promise = &self.promises[&id];
            assert!(promise.until <= now, "{id} ends at {now:?}, promised was {:?}", promise.until);
            if !lost {
                self.proposed.push_back(Entry::Revoke(id));
            }
        }
        for (id, left) in due {
            // A checkpoint never gives a lease less time than its client was promised.
            assert!(now + Duration::from_secs(left as u64) >= self.promises[&id].until, "{id}");
            if !lost {
                self.proposed.push_back(Entry::Checkpoint(id, left));
            }
        }
    }

    fn step(&mut self, rng: &mut Random) {
        let at = rng.below(3) as usize;
        let id = LeaseId(rng.below(8) as i64);
        let now = self.now;
        match rng.below(24) {
            0 => self.elect(at, rng.below(3) > 0),
            1 => self.transfer(at),
            2 | 3 => self.grant(id, rng.below(120) as i64),
            4..8 => self.renew(id),
            8..11 => self.tick(rng.below(4) == 0),
            11 => self.commit(rng.below(4) as usize),
            12 => {
                // Proposals of a deposed leader that does not know it yet are ignored.
                let stale = (self.leader != Some(at)).then(|| &mut self.members[at].lessor);
                if let Some(stale) = stale {
                    let _ = (stale.expired(now, 100), stale.checkpoints_due(now, 100));
                }
            }
            13 => self.looked = self.members[at].lessor.primary_term().map(|primary_term| (at, primary_term)),
            14 => {
                // Leadership was confirmed in another primary term.
                if let Some((at, primary_term)) = self.looked
                    && self.members[at].lessor.primary_term() != Some(primary_term)
                {
                    assert_eq!(self.members[at].lessor.renew(primary_term, id, now), Err(Error::NotPrimary));
                }
            }
            15..18 => {
                let upto = self.members[at].applied + rng.below(4) as usize;
                self.members[at].apply(&self.log, upto.min(self.log.len()), now);
            }
            18 if self.leader != Some(at) => {
                // A restart with the stored leases.
                let stored = self.members[at].lessor.stored();
                self.members[at].lessor = Lessor::restore(CONFIG, stored);
                self.looked = self.looked.filter(|(of, _)| *of != at);
            }
            19 if self.leader.is_some_and(|leader| leader != at) => {
                // A snapshot of the leader.
                let stored = self.lead().unwrap().stored();
                self.members[at].lessor.replace(Lessor::restore(CONFIG, stored));
                self.members[at].applied = self.log.len();
            }
            _ => self.now += Duration::from_millis(rng.below(5_000)),
        }
    }
}

#[test]
fn no_lease_expires_early_when_leaders_change() {
    let mut changes = 0;
    let mut handed_over = 0;
    let mut ended = 0;
    let sample = testkit::seeds::each(0..1_000, |seed| {
        let mut rng = Random::new(seed);
        let mut run = Run::new();
        for _ in 0..600 {
            run.step(&mut rng);
        }
        // Without renewals every lease expires.
        run.elect(0, true);
        for _ in 0..200 {
            run.now += Duration::from_secs(1);
            run.tick(false);
            run.commit(usize::MAX);
        }
        assert!(run.promises.is_empty(), "{} leases never end", run.promises.len());
        (changes, ended) = (changes + run.changes, ended + run.ended);
        handed_over += run.handed_over;
    });
    sample.reached("leader changes", changes, 20_000);
    sample.reached("handovers", handed_over, 10_000);
    sample.reached("ended leases", ended, 5_000);
}
