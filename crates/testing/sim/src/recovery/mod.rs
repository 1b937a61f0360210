//! Simulates the recovery of a lost cluster, against `controllers::recovery` and `apply::recovery` as they
//! ship.
//!
//! A seed chooses the history, what survives and how far it lags, whether a voter is forced or a replica
//! promoted, and where the power fails meanwhile. The recovered process has a real WAL and store. The
//! survivors are lists of entries, and one may be of another cluster with the same IDs.
//!
//! | invariant | planted bugs that break it |
//! |---|---|
//! | an acknowledged write of a survivor is kept, unless the recovery stops or the operator drops it | `survivors-ignored` |
//! | no revision that a client has seen gets another meaning | `forced-revisions-reused`, `loss-unrecorded` |
//! | a voter that was in every quorum keeps its revisions; leases stay; nothing of another history is taken | |
//! | a recovery stops only if a survivor cannot send its entries, or a cluster has gone on without it | |
//! | beside a cluster that has a leader, or a branch, a forced start stops and changes nothing | `leader-ignored`, `branch-ignored` |

mod history;

use std::cell::Cell;

use apply::recovery::{RecoveryDecision, RecoveryFacts, RecoveryKind, Surviving};
use backend::Backend;
use controllers::ControllerSettings;
use controllers::recovery::survivors::{Batch, Reach, ReadError, Survivor, Tail, compare};
use controllers::recovery::{apply_all, forced, keep};
use controllers::startup::StoredMember;
use futures_util::FutureExt as _;
use mvcc::{KeyRange, RangeQuery};
use raft::{Entry, Index, Term};
use testkit::Random;

use self::history::{History, LEASE, Log};
use crate::cluster::member::{CACHE_BYTES, Halt, Identity, MemberFiles, data_dir, lone_settings};
use crate::{CrashPoint, Disk, Image};

const INCARNATION: u64 = 5;

/// How a recovery has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It would have dropped writes.
    Stopped,
    /// A cluster has gone on without it.
    Superseded,
    /// The revisions go on.
    Continued,
    /// The revision was raised.
    Raised,
    /// The same, with writes of a survivor.
    TookWrites,
}

/// A member, a replica or a timeline that responds.
struct Remains {
    log: Log,
    /// The number of entries that it no longer has.
    pruned: usize,
    /// The number of reads before it fails.
    reads: Option<u64>,
    served: Cell<u64>,
    batch: usize,
    is_current: bool,
    has_leader: bool,
    /// By how much an earlier recovery has raised its revision.
    raised_by: i64,
}

impl Remains {
    fn new(log: Log, random: &mut Random) -> Remains {
        let pruned = if random.below(4_u64) == 0 { random.below(log.committed + 1) } else { 0 };
        let reads = (random.below(10_u64) == 0).then(|| random.below(3_u64));
        Remains {
            log,
            pruned,
            reads,
            served: Cell::new(0),
            batch: 1 + random.below(20_usize),
            is_current: true,
            has_leader: false,
            raised_by: 0,
        }
    }
}

impl Survivor for Remains {
    fn reach(&self) -> Reach {
        Reach {
            last: self.log.last(),
            committed: Index(self.log.committed as u64),
            revision: 1 + self.raised_by + Log::keys(&self.log.entries[..self.log.committed]).len() as i64,
            is_current: self.is_current,
        }
    }

    fn has_leader(&self) -> bool {
        self.has_leader
    }

    async fn read(&self, after: Index) -> Result<Option<(Term, Vec<Entry>)>, ReadError> {
        if self.reads.is_some_and(|reads| self.served.replace(self.served.get() + 1) >= reads) {
            return Err(ReadError::Request("it has failed".to_owned()));
        }
        let after = after.0 as usize;
        let entries = &self.log.entries;
        let has = (self.pruned..=entries.len()).contains(&after);
        let term = || after.checked_sub(1).map_or(Term(0), |at| entries[at].term);
        Ok(has.then(|| (term(), entries[after..].iter().take(self.batch).cloned().collect())))
    }
}

/// What clients see after a recovery.
#[derive(PartialEq)]
struct State {
    /// In the order of their revisions.
    keys: Vec<Vec<u8>>,
    revision: i64,
    compacted: i64,
    has_lease: bool,
}

/// The process that an operator recovers from.
struct Recovery {
    recovery_kind: RecoveryKind,
    identity: Identity,
    settings: ControllerSettings,
    survivors: Vec<Remains>,
}

impl Recovery {
    fn open(&self, disk: &Disk) -> Result<(Backend, StoredMember), Halt> {
        let files = MemberFiles {
            disk,
            identity: &self.identity,
            segment_bytes: 4096,
            cache_bytes: CACHE_BYTES,
            flush_rows: 16,
            compresses: false,
        };
        files.recover(&self.settings, apply::Options::default())
    }

    /// A disk with `log`, of which the store has applied some.
    fn create(&self, log: &Log, has_lost_entries: bool, random: &mut Random) -> Result<Image, Halt> {
        let disk = Disk::new(&Image::default());
        let (backend, mut stored) = self.open(&disk)?;
        let first = self.identity.founders.len();
        let flushed = random.below(log.committed + 1);
        let state = raft::HardState { term: log.last().0, vote: None, commit: Index(log.committed as u64) };
        stored.wal.append(Some(&state), &log.entries[first..]).and_then(|()| stored.wal.sync())?;
        apply_all(&backend, &mut stored.machine, &log.entries[..flushed])?;
        backend.flush_all()?;
        if has_lost_entries {
            data_dir(&disk)
                .update(|state| state.distrust.has_lost_entries = true)
                .map_err(|error| Halt::Stopped(error.to_string()))?;
        }
        Ok(disk.image())
    }

    /// Takes all steps that are left. Returns false if it stops.
    fn run(&self, disk: &Disk) -> Result<bool, Halt> {
        const NEVER_WAITS: &str = "a survivor responds at once";
        self.survivors.iter().for_each(|survivor| survivor.served.set(0));
        let (backend, mut stored) = self.open(disk)?;
        let dir = data_dir(disk);
        let mut tail = Tail::of(&backend, &mut stored)?;
        if self.recovery_kind == RecoveryKind::ForcedStart {
            let process = (&backend, &mut stored);
            let forced =
                forced::force((&self.settings, &dir), process, &mut tail, &self.survivors, INCARNATION);
            if forced.now_or_never().expect(NEVER_WAITS)?.verdict == RecoveryDecision::WouldDropWrites {
                return Ok(false);
            }
            forced::raise_revision(&dir, (&backend, &mut stored))?;
            return Ok(true);
        }
        let facts = RecoveryFacts {
            recovery_kind: self.recovery_kind,
            surviving: Surviving::Nothing,
            is_explicit: self.settings.force_new_cluster_drop_writes,
            has_every_write: false,
            is_fenced: false,
        };
        let keep = |batch: Batch<'_>| keep(&backend, &mut stored, batch.entries, batch.committed);
        let compared = compare(&mut tail, &self.survivors, facts, keep).now_or_never().expect(NEVER_WAITS)?;
        if compared.verdict == RecoveryDecision::WouldDropWrites {
            return Ok(false);
        }
        apply_all(&backend, &mut stored.machine, &stored.log.entries)?;
        stored.machine.promote(&self.identity.founders[0], INCARNATION, 1 << 32)?;
        Ok(true)
    }

    /// Runs until it is done, with power cuts in between. Returns the last disk, unless it stops.
    fn run_with_cuts(&self, mut image: Image, random: &mut Random) -> Result<Option<Disk>, Halt> {
        // `crate::replicas::promotion` interrupts promotions.
        let cuts = if self.recovery_kind == RecoveryKind::ForcedStart { random.below(3_u64) } else { 0 };
        for _ in 0..cuts {
            let disk = Disk::new(&image);
            self.run(&disk)?;
            let mut point = CrashPoint::new(&disk);
            let end = random.below(disk.position() + 1);
            while point.position() < end && point.advance() {}
            let kept = Vec::from_iter((0..point.pending()).map(|_| random.below(2_u64) == 0));
            image = point.image(|change| kept[change]);
        }
        let disk = Disk::new(&image);
        Ok(self.run(&disk)?.then_some(disk))
    }

    fn state(&self, disk: &Disk) -> Result<State, Halt> {
        let disk = Disk::new(&disk.image());
        let shared = if self.recovery_kind == RecoveryKind::ForcedStart {
            let (backend, mut stored) = self.open(&disk)?;
            apply_all(&backend, &mut stored.machine, &stored.log.entries)?;
            stored.shared
        } else {
            let storage = disk.storage(std::path::Path::new(crate::cluster::member::STORE));
            let backend = Backend::open(backend::Storage::Custom(Box::new(storage)), Default::default())?;
            apply::Machine::open(backend, apply::Options::default())?.1
        };
        let found = shared.store.range(&RangeQuery::new(KeyRange::all())).expect("the store can be read");
        let mut pairs = Vec::from_iter(found.records.iter().map(mvcc::Record::decode));
        pairs.sort_by_key(|pair| pair.mod_revision);
        let has_lease = shared.lessor.lock().stored().iter().any(|lease| lease.id.0 == LEASE);
        let keys = pairs.into_iter().map(|pair| pair.key.to_vec()).collect();
        let revision = shared.store.current_revision();
        let compacted = shared.store.compact_revision();
        Ok(State { keys, revision, compacted, has_lease })
    }
}

/// Runs the history of a seed.
///
/// # Errors
/// The broken invariant.
pub fn run(seed: u64) -> Result<Outcome, String> {
    let random = &mut Random::new(seed);
    let voters = [1, 2, 2, 3, 3, 5][random.below(6_usize)];
    let History { founders, voters: logs, old_image, truth, acknowledged } = History::new(voters, random);
    let lagging =
        |random: &mut Random| truth.prefix(truth.committed - random.below(truth.committed - voters + 1));
    let recovery_kind =
        if random.below(3_u64) == 0 { RecoveryKind::Promotion } else { RecoveryKind::ForcedStart };
    let is_old_image = recovery_kind == RecoveryKind::ForcedStart && random.below(3_u64) == 0;
    let own = match recovery_kind {
        RecoveryKind::ForcedStart if is_old_image => old_image,
        RecoveryKind::ForcedStart => logs[0].clone(),
        _ => Some(lagging(random))
            .filter(|log| log.committed >= voters + 2)
            .unwrap_or_else(|| logs[0].prefix(voters + 2)),
    };

    let mut related =
        Vec::from_iter(logs.into_iter().skip(usize::from(recovery_kind == RecoveryKind::ForcedStart)));
    related.extend([lagging(random), lagging(random)]);
    related.retain(|_| random.below(2_u64) == 0);
    let mut survivors = Vec::from_iter(related.iter().map(|log| Remains::new(log.clone(), random)));
    let is_intact = survivors.iter().all(|one| one.pruned == 0 && one.reads.is_none());
    let foreign = History::new(voters, random).truth;
    if random.below(2_u64) == 0 {
        let has_leader = random.below(2_u64) == 0;
        let remains = Remains { is_current: false, has_leader, ..Remains::new(foreign.clone(), random) };
        survivors.insert(random.below(survivors.len() + 1), remains);
    }
    let has_successor = recovery_kind == RecoveryKind::ForcedStart && random.below(5_u64) == 0;
    if has_successor {
        let successor = if random.below(2_u64) == 0 {
            Remains { has_leader: true, ..Remains::new(truth.clone(), random) }
        } else {
            // The log of a branch may begin after the common past.
            let log = lagging(random);
            Remains { raised_by: 1_000_000_000, pruned: log.committed, ..Remains::new(log, random) }
        };
        survivors.insert(random.below(survivors.len() + 1), successor);
    }

    let is_explicit = random.below(8_u64) == 0;
    let has_lost_entries = is_old_image && random.below(3_u64) == 0;
    let id = if recovery_kind == RecoveryKind::ForcedStart { 1 } else { 9 };
    let recovery = Recovery {
        recovery_kind,
        identity: Identity { id, cluster_id: 1, founders, name: None },
        settings: ControllerSettings { force_new_cluster_drop_writes: is_explicit, ..lone_settings() },
        survivors,
    };
    let failed = |halt: Halt| format!("{halt:?}");
    let image = recovery.create(&own, has_lost_entries, random).map_err(failed)?;
    let ensure = |holds: bool, what: &str| match holds {
        true => Ok(()),
        false => Err(format!("{what}, after a {recovery_kind:?} with {voters} voters")),
    };
    if has_successor && !is_explicit {
        let disk = Disk::new(&image);
        let before = recovery.state(&disk).map_err(failed)?;
        ensure(!recovery.run(&disk).map_err(failed)?, "a second cluster was forced beside its successor")?;
        ensure(recovery.state(&disk).map_err(failed)? == before, "a refused start has changed the data")?;
        return Ok(Outcome::Superseded);
    }
    let Some(disk) = recovery.run_with_cuts(image, random).map_err(failed)? else {
        ensure(!is_intact && !is_explicit, "the recovery has stopped without need")?;
        return Ok(Outcome::Stopped);
    };
    let State { keys, revision, compacted, has_lease } = recovery.state(&disk).map_err(failed)?;

    let own_keys = Log::keys(&own.entries);
    let held = related.iter().filter(|_| !is_explicit).flat_map(|log| Log::keys(&log.entries));
    let mut surviving = held.chain(own_keys.clone()).filter(|key| acknowledged.contains(key));
    ensure(surviving.all(|key| keys.contains(&key)), "an acknowledged write of a survivor is lost")?;
    ensure(!is_explicit || keys == own_keys, "the state is not the one that the operator has chosen")?;
    ensure(Log::keys(&foreign.entries).iter().all(|key| !keys.contains(key)), "a foreign write was taken")?;
    ensure(has_lease, "the lease is lost")?;

    let is_raised = revision > 1 + keys.len() as i64;
    let seen = Log::keys(&truth.entries);
    // Nothing shows that the disk of a voter was rolled back, unless a survivor knows of committed entries
    // that it lacks.
    let shows_loss = |log: &Log| !own.entries.starts_with(&log.entries[..log.committed]);
    let is_known = !is_old_image || voters > 2 || has_lost_entries || related.iter().any(shows_loss);
    match is_raised {
        true => ensure(compacted == revision && revision > seen.len() as i64, "old revisions can be read")?,
        false => ensure(keys.starts_with(&seen) || !is_known, "a revision has two meanings")?,
    }
    let was_in_every_quorum =
        recovery_kind == RecoveryKind::ForcedStart && voters <= 2 && !is_old_image && !is_explicit;
    ensure(!(was_in_every_quorum && is_raised), "a voter that was in every quorum has raised its revision")?;
    Ok(match is_raised {
        true if keys != own_keys => Outcome::TookWrites,
        true => Outcome::Raised,
        false => Outcome::Continued,
    })
}
