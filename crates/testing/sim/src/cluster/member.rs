//! One member: the shipping parts, opened from a simulated disk.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use apply::Shared;
use backend::{Backend, Storage, Target};
use controllers::ControllerSettings;
use controllers::compaction::compactor::Compactor;
use controllers::identity::{SharedIdentity, open_directory_ids};
use controllers::leadership::Ticker;
use controllers::scrub::Scrubber;
use controllers::startup::{self, DataDirectory, FirstLog, StartupError, StoredMember};
use engine::{Engine, Flusher, LogWriter, Mail, Parts, RequestId, Settings, Shard};
use peer::AppendBatcher;
use raft::{Index, Persist, SnapshotMeta};
use service::TaskWaiter;
use service::watches::WatchRights;
use wal::{LogReader, Wal};
use watch::Hub;

use super::checks::{LogMirror, Violation, ensure};
use super::controller_host::{self, ControllerState};
use super::disk_reads::DiskReads;
use super::env::Env;
use super::event::ProcessId;
use super::executor::TaskQueue;
use super::pending::{WakeFlag, WakeInOrder};
use super::plan::{Fault, Plan, Time};
use crate::Random;
use crate::disk::Disk;

/// Why a member, or the run, stops.
#[derive(Debug)]
pub(crate) enum Halt {
    /// Its disk failed: the process exits.
    Stopped(String),
    /// It does not start, because its cluster has removed it.
    Removed,
    /// An invariant is broken.
    Violation(Violation),
}

impl From<Violation> for Halt {
    fn from(violation: Violation) -> Halt {
        Halt::Violation(violation)
    }
}

impl From<StartupError> for Halt {
    fn from(error: StartupError) -> Halt {
        match error {
            StartupError::Removed(_) => Halt::Removed,
            // No fault of a disk may cause these.
            StartupError::WalMissing(_) | StartupError::Raft(_) => {
                Halt::Violation(Violation(format!("a member cannot start: {error}")))
            }
            error => Halt::Stopped(error.to_string()),
        }
    }
}

impl From<wal::WalError> for Halt {
    fn from(error: wal::WalError) -> Halt {
        Halt::Stopped(error.to_string())
    }
}

impl From<backend::Error> for Halt {
    fn from(error: backend::Error) -> Halt {
        Halt::Stopped(error.to_string())
    }
}

impl From<apply::Failure> for Halt {
    fn from(error: apply::Failure) -> Halt {
        Halt::Stopped(error.to_string())
    }
}

pub(crate) type Done = Result<(), Halt>;

/// A member's clock. It may run fast or slow, and jump ahead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: Time,
    /// Thousandths that it runs fast.
    drift: i64,
    ahead: Time,
}

impl Clock {
    pub(crate) fn new(started: Time, drift: i64) -> Clock {
        Clock { started, drift, ahead: 0 }
    }

    /// The time since the start by this clock.
    pub(crate) fn read(&self, now: Time) -> Time {
        let passed = (now - self.started) as i64;
        (passed + passed * self.drift / 1000) as u64 + self.ahead
    }

    /// This clock after a jump ahead.
    pub(crate) fn jump(self, ahead: Time) -> Clock {
        Clock { ahead: self.ahead + ahead, ..self }
    }

    /// The real time in which this clock advances by `span`.
    pub(crate) fn real_time(&self, span: Time) -> Time {
        (span as i64 * 1000 / (1000 + self.drift)) as u64
    }
}

/// The id of a member, and what its log begins with.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) id: u64,
    pub(crate) cluster_id: u64,
    /// The members that bootstrap the cluster; none for a member that joins one.
    pub(crate) founders: Vec<apply::Member>,
    /// The name of a machine that found its cluster by itself.
    pub(crate) name: Option<String>,
}

/// A shard, and its tasks.
pub(crate) struct ShardThread {
    pub(crate) shard: Shard<TaskWaiter<engine::ProposalResult>, TaskWaiter<Result<(), engine::Error>>>,
    pub(crate) mail: RefCell<Mail>,
    pub(crate) watch_rights: RefCell<WatchRights>,
    pub(crate) tasks: TaskQueue,
    /// While the thread is blocked: the ticks that have found it so.
    pub(crate) blocked: Cell<Option<u64>>,
    pub(crate) woken: Arc<WakeFlag>,
    pub(crate) waker: Waker,
}

/// A member that runs.
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) process_id: ProcessId,
    pub(crate) disk: Disk,
    pub(crate) clock: Cell<Clock>,
    pub(crate) engine: Engine,
    pub(crate) service: service::Service,
    pub(crate) shards: Vec<ShardThread>,
    pub(crate) log_writer: RefCell<LogWriter>,
    pub(crate) log_reader: LogReader,
    pub(crate) flusher: RefCell<Flusher>,
    pub(crate) ticker: RefCell<Ticker>,
    pub(crate) compactor: RefCell<Compactor>,
    pub(crate) scrubber: RefCell<Scrubber>,
    pub(crate) controllers: ControllerState,
    pub(crate) disk_reads: DiskReads,
    /// The release of etcd for which it stands, if any.
    pub(crate) etcd: Option<peer::EtcdVersion>,
    /// Time zero of the batchers' clock.
    pub(crate) started: Instant,
    /// Appends that wait for the next ones, by receiver.
    pub(crate) batchers: RefCell<BTreeMap<u64, AppendBatcher>>,
    /// When the present transfer of a snapshot began, by receiver.
    pub(crate) transfers: RefCell<BTreeMap<u64, Time>>,
    /// The processes whose streams it has admitted.
    pub(crate) streams: RefCell<BTreeSet<ProcessId>>,
    // The rest is for the checks.
    pub(crate) log: RefCell<LogMirror>,
    /// Writes of raft that are not known to be durable.
    pub(crate) unsynced: RefCell<VecDeque<Persist>>,
    /// The commit index when raft sent something last, and the term if it led then.
    pub(crate) last_commit: Cell<(u64, Option<u64>)>,
    /// Proposals of this process that it has not applied.
    pub(crate) proposed: RefCell<BTreeSet<RequestId>>,
    /// Requests that wait for the next leader.
    pub(crate) leader_waiters: Arc<WakeInOrder>,
    /// The process has resumed after a pause, and has received nothing since.
    pub(crate) just_resumed: Cell<bool>,
    /// The first entry of a term, if it was applied just now.
    pub(crate) begins_term: Cell<Option<u64>>,
    /// The highest revision of a serializable read.
    pub(crate) read_revision: Cell<i64>,
}

pub(crate) const STORE: &str = "/member/store";
/// The size of redb's cache, unless reads are to miss it.
pub(crate) const CACHE_BYTES: usize = 1 << 20;
const WAL_DIR: &str = "/member/wal";

pub(crate) fn body_path(index: Index) -> PathBuf {
    PathBuf::from(format!("/member/snap/{}", apply::snapshot::file_name(index)))
}

/// The file for the state of a snapshot, which is renamed over the old one.
pub(crate) fn target(disk: &Disk, index: Index) -> Target<'static> {
    use wal::Disk as _;
    let disk = disk.clone();
    let new = PathBuf::from(format!("{STORE}.{index}"));
    // An earlier process may have left it.
    let _ = disk.remove(&new);
    let medium = Box::new(disk.storage(&new));
    let install = Box::new(move || {
        disk.rename(&new, Path::new(STORE))?;
        disk.sync_dir(Path::new("/member"))
    });
    Target::Custom { medium, install }
}

/// The data directory of the member on a disk.
pub(crate) fn data_dir(disk: &Disk) -> datadir::DataDir {
    datadir::DataDir::new(Path::new("/"), None).on(crate::tree::Tree::new(disk.clone(), &["/member"]))
}

/// The files of a member that starts.
pub(crate) struct MemberFiles<'a> {
    pub(crate) disk: &'a Disk,
    pub(crate) identity: &'a Identity,
    /// Bytes of a segment of the WAL.
    pub(crate) segment_bytes: u64,
    /// Rows and changes in one flush of the store.
    pub(crate) flush_rows: usize,
    pub(crate) compresses: bool,
    /// The size of redb's cache.
    pub(crate) cache_bytes: usize,
}

impl MemberFiles<'_> {
    /// Opens the store and the WAL, or creates them, as a server does.
    pub(crate) fn recover(
        mut self,
        flags: &ControllerSettings,
        machine_options: apply::Options,
    ) -> Result<(Backend, StoredMember), Halt> {
        let options = backend::Options {
            cache_bytes: self.cache_bytes,
            flush_rows: self.flush_rows,
            // The values of simulated clients are short, and some must be stored apart from their rows.
            apart_bytes: 12,
            compresses: self.compresses,
            // For about the smallest dictionary that zstd trains.
            sample_bytes: 12 << 10,
            ..backend::Options::default()
        };
        let backend = Backend::open(Storage::Custom(Box::new(self.disk.storage(Path::new(STORE)))), options)?;
        let stored = startup::recover(&mut self, flags, &backend, machine_options)?;
        let id = self.identity.id;
        ensure!(stored.id == id, "member {id} finds the WAL of member {}", stored.id);
        Ok((backend, stored))
    }
}

impl DataDirectory for MemberFiles<'_> {
    type Error = Halt;

    fn wal(&self) -> (Arc<dyn wal::Disk>, &Path, wal::Options) {
        (Arc::new(self.disk.clone()), Path::new(WAL_DIR), wal::Options { segment_bytes: self.segment_bytes })
    }

    fn has_wal(&self) -> Result<bool, Halt> {
        Ok(Wal::exists(self.disk, Path::new(WAL_DIR))?)
    }

    fn prepare_first_start(&mut self) -> Result<FirstLog, Halt> {
        let (hard_state, entries) = startup::initial_entries(&self.identity.founders);
        let hard_state = (!entries.is_empty()).then_some(hard_state);
        Ok(FirstLog { id: self.identity.id, cluster_id: self.identity.cluster_id, hard_state, entries })
    }

    fn check_wal(&self, _metadata: &[u8]) -> Done {
        Ok(())
    }

    fn finish_install(&self, backend: &Backend, snapshot: Option<&SnapshotMeta>) -> Done {
        let Some(meta) = snapshot else { return Ok(()) };
        let body = self.disk.read(&body_path(meta.index));
        ensure!(body.is_some(), "the log of member {} refers to a body that is not there", self.identity.id);
        let body = body.unwrap_or_default();
        let target = target(self.disk, meta.index);
        if !body.starts_with(backend::PAIRS_MAGIC) {
            apply::snapshot::finish(backend, Cursor::new(body), meta, target)?;
        } else if backend.consistent().index < meta.index.0 {
            // A server keeps the converted state instead of the body, which needs real files.
            backend
                .install(apply::snapshot::receive_pairs(backend, &mut &body[..], meta.into(), target)?)?
                .publish();
        }
        Ok(())
    }
}

/// The settings of a member that has no peers.
pub(crate) fn lone_settings() -> ControllerSettings {
    controller_host::settings(&Plan::quiet(0, 1), 0, None)
}

pub(crate) fn min_ttl(plan: &Plan) -> i64 {
    lease::Config::min_ttl_for(plan.election_ticks, Duration::from_micros(plan.tick))
}

impl Member {
    /// Starts on a machine's disk, empty or not.
    pub(crate) fn start(
        disk: Disk,
        process_id: ProcessId,
        identity: &Identity,
        clock: Clock,
        first_unsynced: Option<u64>,
        env: &mut Env,
    ) -> Result<Member, Halt> {
        let Env { plan, random, checks, records, .. } = env;
        let plan = &*plan;
        let flush_rows = 8 + random.below(64) as usize;
        let lease = lease::Config {
            checkpoint_interval: Some(Duration::from_micros(plan.checkpoint)),
            ..lease::Config::for_elections(plan.election_ticks, Duration::from_micros(plan.tick))
        };
        let quota = apply::quota::Quota::from_flag(plan.quota.unwrap_or(0));
        let machine_options = apply::Options { lease, quota, ..apply::Options::default() };
        let mut flags = controller_host::settings(plan, process_id.0, identity.name.as_deref());
        flags.rejoin_token.clone_from(&env.rejoin_tokens[process_id.0]);
        if plan.tenants {
            flags.keep_history = Duration::from_secs([0, 0, 0, 3, 10][random.below(5) as usize]);
        }
        let compresses = plan.compresses(process_id.0, process_id.1);
        let cache_bytes = plan.misses.map_or(CACHE_BYTES, |misses| misses.cache_bytes);
        let segment_bytes = plan.segment_bytes;
        let files = MemberFiles { disk: &disk, identity, segment_bytes, flush_rows, compresses, cache_bytes };
        let is_new = !files.has_wal()?;
        let (backend, stored) = files.recover(&flags, machine_options)?;
        let StoredMember { cluster_id, machine, shared, mut wal, log: recovered, log_start, .. } = stored;
        wal.keep(plan.log_kept);
        if let Some(misses) = plan.misses {
            disk.state().misses = Some((misses.permille, Random::new(random.next_u64())));
            shared.store.set_record_cache(misses.record_bytes);
        }
        let applied = machine.applied().0;

        // The disk must still have what was durable on it.
        let base = (recovered.begins_after.0, log_start.1.0);
        let log = LogMirror::new(base, &recovered.entries, recovered.hard_state);
        checks.check_recovered(process_id.0, identity.id, &log, first_unsynced)?;
        checks.durable[process_id.0] = log.clone();
        let index = applied.0;
        let revision = shared.store.current_revision();
        checks.check_revision(identity.id, index, revision)?;
        checks.check_leases(identity.id, index, &shared.lessor.lock())?;
        checks.check_conf(identity.id, index, machine.conf_state())?;
        checks.floors.check(identity.id, index, &shared)?;

        let seed = random.next_u64();
        let mut config = startup::raft_config(&flags, identity.id, seed);
        // Small, so that a follower needs several messages to catch up.
        config.limits.append_bytes = 4096;
        config.limits.catch_up_bytes = plan.log_cache;
        let stored = recovered.hard_state;
        let dir = data_dir(&disk);
        let state = dir.state().map_err(StartupError::State)?;
        if let Some(file) = state.unreadable.first() {
            return Err(Halt::Stopped(file.error.clone()));
        }
        let node = startup::restore_node(config, &machine, (log_start, recovered), &state, &flags)?;
        let process = random.next_u64();
        let ids = open_directory_ids(&dir, &state, process, is_new, false);
        let loaded = SharedIdentity::new(dir, state, ids);
        let controllers = ControllerState::new(flags, loaded, records[process_id.0].clone(), process);
        let started = node.raft().hard_state();
        ensure!(
            started.term > stored.term || (started.term, started.vote) == (stored.term, stored.vote),
            "member {} finds {stored:?} on its disk, and starts with {started:?}",
            identity.id
        );
        let now = Duration::from_micros(clock.read(env.queue.now));
        let settings = Settings {
            run: 1 + random.below(16) as usize,
            // A shard whose mailbox is full reads events from history.
            mailbox_bytes: match plan.allows(Fault::WatchLag) {
                true => 200 + random.below(2000) as usize,
                false => Settings::default().mailbox_bytes,
            },
            // A small number, so that checkpoints take several entries.
            checkpoints_per_entry: 2,
            ..Settings::default()
        };
        let shard_thread = |number| {
            let woken = WakeFlag::new();
            let hub = Hub::with_options(revision, hub_options(plan, random));
            let first = RequestId::first(random.next_u64(), identity.id);
            ShardThread {
                shard: Shard::new(number, first, hub, now),
                mail: RefCell::default(),
                watch_rights: RefCell::default(),
                tasks: TaskQueue::default(),
                blocked: Cell::new(None),
                waker: Waker::from(Arc::clone(&woken)),
                woken,
            }
        };
        let shards = (0..plan.shards).map(shard_thread).collect();
        let last = log.last();
        let member = Member {
            id: identity.id,
            process_id,
            disk,
            clock: Cell::new(clock),
            shards,
            service: super::service_host::new_service(identity.id, plan),
            log_reader: wal.reader(),
            scrubber: RefCell::new(Scrubber::new(wal.reader(), Duration::from_micros(plan.scrub_interval))),
            log_writer: RefCell::new(LogWriter::new(wal)),
            flusher: RefCell::new(Flusher::new(now)),
            ticker: RefCell::new(Ticker::new(now)),
            compactor: RefCell::default(),
            controllers,
            disk_reads: DiskReads::default(),
            etcd: plan.etcd_on(process_id.0),
            started: Instant::now(),
            batchers: RefCell::default(),
            transfers: RefCell::default(),
            streams: RefCell::default(),
            log: RefCell::new(log),
            unsynced: RefCell::default(),
            last_commit: Cell::new((0, None)),
            proposed: RefCell::default(),
            leader_waiters: Arc::default(),
            just_resumed: Cell::new(false),
            begins_term: Cell::new(None),
            read_revision: Cell::new(0),
            engine: Engine::new(Parts {
                id: identity.id,
                cluster_id,
                backend,
                machine,
                shared,
                node,
                shards: plan.shards,
                settings,
            }),
        };
        env.add_to_trace(&[1, identity.id, index, last]);
        env.headers.insert(process_id, member.headers());
        Ok(member)
    }

    /// The state that readers share.
    pub(crate) fn shared(&self) -> &Shared {
        self.engine.shared()
    }

    /// The index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.engine.status().applied()
    }

    /// The first entry that unsynced writes replace: the disk must keep all entries before it.
    pub(crate) fn first_unsynced(&self) -> Option<u64> {
        let first = |persist: &Persist| match &persist.snapshot {
            Some(_) => Some(0),
            None => persist.entries.first().map(|entry| entry.index.0),
        };
        self.unsynced.borrow().iter().filter_map(first).min()
    }
}

fn hub_options(plan: &Plan, random: &mut Random) -> watch::Options {
    let defaults = watch::Options::default();
    let progress_interval = Duration::from_secs(2 + random.below(8));
    let seed = random.next_u64();
    if !plan.small_streams {
        return watch::Options { progress_interval, seed, ..defaults };
    }
    watch::Options {
        stream_bytes: 200 + random.below(4000) as usize,
        hub_bytes: 600 + random.below(20_000) as usize,
        min_stream_bytes: 1 + random.below(400) as usize,
        response_bytes: 60 + random.below(1000) as usize,
        response_events: 1 + random.below(12) as usize,
        step_rows: 1 + random.below(12) as usize,
        step_bytes: 40 + random.below(600) as usize,
        progress_interval,
        seed,
        ..defaults
    }
}
