//! Runs in which leaders write backups to a store that fails, and are killed, cut off and replaced meanwhile.
//!
//! [`backup::run`] is the code that a server runs on a thread of its own. Here it is polled between events,
//! and sees its member as it is then. The store responds late, with errors, with half of a list, or not at
//! all. In every second run it is a directory, which is also unmounted, moved and read-only. Once faults have
//! ended, the newest state must be in a backup, each earlier revision must be there or in a reported gap, and
//! any moment that comes back must be what the members had.

use std::io::Cursor;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use apply::backups::Change;
use apply::{Cluster, Machine, Published, Shared, snapshot};
use backend::{Backend, Storage};
use backup::{
    Archive, Catalog, Control, DataOrigin, FailingStore, Id, Keys, Moment, Mounted, Objects, PendingFull,
    RestorePoint, Retention, Route, Schedule, Source, TimeIndex, Unsaved, Until, Wanted,
};
use bytes::Bytes;
use clock::Clock;
use controllers::compaction::quota;
use controllers::{LocalMember as _, backups};
use parking_lot::Mutex;
use raft::{Entry, Index, Term};
use send_wrapper::SendWrapper;

use super::Plan;
use super::checks::{Checked, Violation, ensure};
use super::event::{Event, ProcessId};
use super::member::Member;
use super::pending::{Task, poll};
use super::plan::{Fault, MILLISECOND, SECOND, Time};
use super::world::World;
use crate::Random;

/// How often writers are polled.
const STEP: Time = 100 * MILLISECOND;

/// After so long a client gives up a store that does not answer.
const GIVES_UP: Time = 30 * SECOND;

/// How long the last backup may take once faults have ended. The pause after a failure grows to five minutes.
const WRITTEN_WITHIN: Time = 600 * SECOND;

/// The start of the simulation, in seconds since 1970.
const EPOCH: i64 = 1_700_000_000;

/// The IDs of a member from before the cluster's beginning, and of a restored one.
const FORMER: u64 = 77;
const RESTORED: u64 = 99;

/// Writes backups under faults, and restores from them.
pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x0bac_c0de);
    let faults = vec![
        Fault::Loss,
        Fault::Delay,
        Fault::Partition,
        Fault::OneWayPartition,
        Fault::ProcessKill,
        Fault::PowerLoss,
        Fault::Pause,
        Fault::Transfer,
        Fault::Compaction,
        Fault::ReplaceMember,
    ];
    let plan = Plan {
        members: [1, 3, 3, 5][random.below(4) as usize],
        clients: 2,
        readers: 0,
        lease_clients: 2,
        watchers: 0,
        think_time: SECOND / 2,
        fault_interval: 5 * SECOND,
        faults,
        log_kept: if random.one_in(4) { 0 } else { 64 << 20 },
        tenants: seed.is_multiple_of(4),
        ..Plan::from_seed(seed)
    };
    let mut world = World::with_plan(plan, seed);
    let is_directory = !seed.is_multiple_of(2);
    let mut backups = Backups::new(&mut random, is_directory);
    world.begin();
    world.env.queue.at(5 * SECOND, Event::Fault);
    for _ in 0..5 {
        backups.run_for(&mut world, 20 * SECOND + random.below(12 * SECOND))?;
        // Before the first backup, nothing tells a mount point from a new directory.
        if is_directory && backups.is_recorded_by_all(&world) {
            let away = random.pick(&[Mounted::MountPoint, Mounted::Nothing, Mounted::ReadOnlyShare]);
            backups.store.mount(away);
            backups.run_for(&mut world, random.below(15 * SECOND))?;
            backups.store.mount(Mounted::Share);
        }
    }

    world.faults().end();
    backups.shelf.lock().is_healthy = true;
    backups.run_for(&mut world, 20 * SECOND)?;
    world.clients_stopped = true;
    // The newest state has an alarm of a member, and one that an earlier restore has left.
    for member_id in [1, FORMER] {
        let alarm = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        };
        world.run_at_any_member(async move |thread| drop(thread.commit(alarm, None).await));
    }
    backups.run_for(&mut world, 10 * SECOND)?;
    let end = world.env.queue.now + WRITTEN_WITHIN;
    while !backups.has_all(&world)? {
        ensure!(
            world.env.queue.now < end,
            "not everything is in a backup{}: {:?}",
            world.describe_members(),
            backups.writers.iter().map(|writer| writer.control.status()).collect::<Vec<_>>()
        );
        backups.run_for(&mut world, 10 * SECOND)?;
    }
    backups.check_gaps()?;
    backups.restore(&mut world, &mut random)?;
    world.run_for(60 * SECOND)?;
    let alarms =
        world.slots.iter().filter_map(|slot| slot.member()).map(|member| member.shared().alarms.get());
    let stays = alarms
        .into_iter()
        .any(|alarms| alarms.get(AlarmType::Nospace.into()).any(|alarm| alarm.member_id == FORMER));
    ensure!(!stays, "the alarm of a member that the cluster does not have stays");
    Ok(())
}

/// The store, as far as all that use it know.
pub(super) struct Shelf {
    now: Time,
    random: Random,
    pub(super) is_healthy: bool,
    /// The longest delay of a request or a response while it is healthy.
    pub(super) delay: Time,
    pub(super) is_unreachable: bool,
}

/// One member's writer.
pub(super) struct Writer {
    pub(super) process: ProcessId,
    view: Arc<Mutex<View>>,
    moments: Arc<TimeIndex>,
    pub(super) control: Arc<Control>,
    task: Task<Option<Unsaved>>,
    /// What it has returned, once it has ended.
    pub(super) result: Option<Option<Unsaved>>,
}

pub(super) struct Backups {
    pub(super) shelf: Arc<Mutex<Shelf>>,
    store: Arc<FailingStore>,
    pub(super) root: Objects,
    pub(super) archive: Archive,
    pub(super) writers: Vec<Writer>,
}

impl Backups {
    pub(super) fn new(random: &mut Random, is_directory: bool) -> Backups {
        let shelf = Shelf {
            now: 0,
            random: Random::new(random.next_u64()),
            is_healthy: false,
            delay: 0,
            is_unreachable: false,
        };
        let shelf = Arc::new(Mutex::new(shelf));
        let on = Arc::clone(&shelf);
        let store = FailingStore::new(move || {
            let (due, is_lost) = on.lock().trouble();
            let on = Arc::clone(&on);
            async move {
                wait_until(move || on.lock().now >= due).await;
                is_lost
            }
        });
        let store = Arc::new(store);
        let root = if is_directory { store.directory() } else { Objects::of(Arc::clone(&store) as _) };
        Backups { shelf, store, archive: Archive::of(&root, 1, Keys::default()), root, writers: Vec::new() }
    }

    /// Runs the world for a while, and the writers with it.
    pub(super) fn run_for(&mut self, world: &mut World, time: Time) -> Checked {
        let end = world.env.queue.now + time;
        while world.env.queue.now < end {
            let next = end.min(world.env.queue.now + STEP);
            world.until(next)?;
            self.shelf.lock().now = next;
            self.turn(world)?;
        }
        Ok(())
    }

    /// Polls the writer of each process that runs. Those of processes that have ended are dropped where they
    /// are.
    fn turn(&mut self, world: &mut World) -> Checked {
        let now = world.env.queue.now;
        let running: Vec<ProcessId> = world.up().into_iter().map(|at| world.env.process_on(at)).collect();
        self.writers.retain(|writer| running.contains(&writer.process));
        let members = Vec::from_iter(
            running.iter().filter_map(|process| world.inspect(process.0, |thread| Rc::clone(&thread.member))),
        );
        for process in running {
            let inspected = world
                .inspect(process.0, |thread| (Rc::clone(&thread.member), backups::connected_peers(thread)));
            let Some((member, peers)) = inspected else { continue };
            // A suspended thread may hold the lock that the writer needs.
            if world.slots[process.0].paused_until > now || member.shared().lessor.is_locked() {
                continue;
            }
            let known = self.writers.iter().position(|writer| writer.process == process);
            let at = known.unwrap_or_else(|| {
                self.writers.push(Writer::new(&member, &self.archive, self.shelf.lock().random.next_u64()));
                self.writers.len() - 1
            });
            let applied = member.applied_index();
            let writer = &mut self.writers[at];
            let connected = members.iter().filter(|other| peers.contains(&other.id));
            let logs = connected.map(|other| (other.log_reader.clone(), other.applied_index())).collect();
            *writer.view.lock() = View { now, peers, logs, wrong_drill: None };
            writer.moments.applied(applied, world.env.checks.revision_at(applied));
            writer.moments.catch_up(seconds(now));
            if writer.result.is_none() {
                writer.result = poll(&mut writer.task);
            }
            if let Some(error) = writer.view.lock().wrong_drill.take() {
                return Err(unrestorable(error));
            }
        }
        Ok(())
    }

    /// The ranges of entries that can be restored, with their timelines. A leader whose log is too short
    /// begins a new timeline.
    fn ranges(&self) -> Result<Vec<(Id, u64, u64)>, Violation> {
        let catalog = at_once(Catalog::load(&self.archive))?.map_err(unrestorable)?;
        let mut ranges = Vec::new();
        for timeline in catalog.timelines() {
            ranges.extend(
                timeline
                    .ranges(&catalog.defects(&timeline))
                    .iter()
                    .map(|(from, to)| (timeline.id, from.index, to.index)),
            );
        }
        Ok(ranges)
    }

    fn is_recorded_by_all(&self, world: &World) -> bool {
        let mut members = world.slots.iter().filter_map(|slot| slot.member()).peekable();
        members.peek().is_some()
            && members.all(|member| member.shared().cluster.get().backups.location.is_some())
    }

    /// The cluster has not begun anew beside the share, and each revision since the first backup can be
    /// restored or lies in a listed gap.
    fn check_gaps(&self) -> Checked {
        let strays = at_once(self.store.strays())?;
        // A write that is on its way when the share goes may land beside it, but nothing follows such a
        // write.
        let has_marker = strays.iter().any(|name| name.contains("/location/"));
        ensure!(!has_marker, "the cluster has begun anew beside the share: {strays:?}");
        let catalog = at_once(Catalog::load(&self.archive))?.map_err(unrestorable)?;
        let mut spans = Vec::new();
        let mut gaps = Vec::new();
        for timeline in catalog.timelines() {
            let defects = catalog.defects(&timeline);
            spans.extend(timeline.ranges(&defects).iter().map(|(from, to)| (from.revision, to.revision)));
            if timeline.is_latest {
                gaps.extend(timeline.gaps(&defects).iter().map(|gap| (gap.first, gap.last)));
            }
        }
        spans.extend(&gaps);
        spans.sort_unstable();
        let mut reached = spans.first().map_or(0, |(first, _)| *first);
        for (first, last) in &spans {
            ensure!(
                *first <= reached + 1,
                "revision {} is in no backup and in none of {gaps:?}",
                reached + 1
            );
            reached = reached.max(*last);
        }
        Ok(())
    }

    /// Whether everything that was committed can be restored.
    fn has_all(&self, world: &World) -> Result<bool, Violation> {
        Ok(self.ranges()?.iter().any(|(_, _, last)| *last >= world.env.checks.last()))
    }

    /// Restores the newest moment and some others, by entry and by revision.
    fn restore(&self, world: &mut World, random: &mut Random) -> Checked {
        let ranges = self.ranges()?;
        let newest = world.env.checks.last();
        let last_timeline = ranges.iter().find(|(.., last)| *last >= newest).map(|(timeline, ..)| *timeline);
        for index in Vec::from_iter((0..4).map(|_| 1 + random.below(newest)).chain([newest])) {
            let range = ranges.iter().find(|(_, first, last)| (*first..=*last).contains(&index));
            let Some(&(timeline, ..)) = range else { continue };
            let revision = world.env.checks.revision_at(index);
            let is_by_revision = Some(timeline) == last_timeline && random.one_in(2);
            let until = if is_by_revision { Until::Revision(revision) } else { Until::Entry(index) };
            let found = self.compare(world, Wanted { timeline: Some(timeline), until })?;
            let expected = if is_by_revision { world.env.checks.index_of(revision + 1) - 1 } else { index };
            ensure!(
                found.moment.index == expected || found.hidden_by.is_some(),
                "{until:?} restores entry {} instead of {expected}",
                found.moment.index
            );
        }
        Ok(())
    }

    /// Restores a state as a new member, and compares it with what the members had.
    pub(super) fn compare(&self, world: &mut World, wanted: Wanted) -> Result<RestorePoint, Violation> {
        let work = scratch()?;
        let file = work.path().join("restored");
        let mut progress = |_: &str, _, _| {};
        let made = backup::save(&self.archive, wanted, work.path(), &file, &mut progress);
        let found = at_once(made)?.map_err(unrestorable)?;
        let reached = found.moment;
        let shared = open(&file)?;
        let checks = &mut world.env.checks;
        checks.check_revision(0, reached.index, shared.store.current_revision())?;
        checks.check_revision(0, reached.index, reached.revision)?;
        checks.check_leases(0, reached.index, &shared.lessor.lock())?;
        checks.floors.check(0, reached.index, &shared)?;
        checks.compare_hash(0, &shared.store, reached.revision)?;
        let alarmed =
            Vec::from_iter(shared.alarms.get().get(AlarmType::Nospace.into()).map(|alarm| alarm.member_id));
        let cleared = quota::clearable(alarmed.clone(), RESTORED, &shared.cluster.get());
        ensure!(
            cleared == alarmed,
            "of the alarms of {alarmed:?}, a restored member clears only {cleared:?}"
        );
        Ok(found)
    }
}

impl Shelf {
    /// When the store has done something, or the client gives up; and whether that was in vain.
    fn trouble(&mut self) -> (Time, bool) {
        if self.is_unreachable {
            return (self.now + GIVES_UP, true);
        }
        if self.is_healthy {
            return (self.now + self.random.below(self.delay + 1), false);
        }
        match self.random.below(20) {
            0 => (self.now + GIVES_UP, true),
            1 | 2 => (self.now, true),
            3..6 => (self.now + self.random.below(10 * SECOND), false),
            _ => (self.now, false),
        }
    }
}

impl Writer {
    fn new(member: &Rc<Member>, archive: &Archive, seed: u64) -> Writer {
        let view = Arc::new(Mutex::new(View::default()));
        let control = Arc::new(Control::default());
        let moments = Arc::new(TimeIndex::default());
        let source = ThisMember {
            member: SendWrapper::new(Rc::clone(member)),
            view: Arc::clone(&view),
            moments: Arc::clone(&moments),
            random: Mutex::new(Random::new(seed)),
        };
        let plan = backup::Plan {
            schedule: Schedule::Every(60),
            increments: Duration::from_secs(5),
            increment_bytes: 2_000,
            retention: Some(Retention { newest: 1_000, all: 0, days: 0, weeks: 0 }),
            drills: seed.is_multiple_of(3).then_some(Schedule::Every(60)),
        };
        let archive = archive.clone();
        let shared = Arc::clone(&control);
        let task = Box::pin(async move { backup::run(&source, &archive, &plan, &shared).await });
        Writer { process: member.process_id, view, moments, control, task, result: None }
    }
}

/// What a writer sees of its member.
#[derive(Default)]
struct View {
    now: Time,
    peers: Vec<u64>,
    /// The logs of those peers, each with the last entry that is known to be committed.
    logs: Vec<(wal::LogReader, u64)>,
    /// A drill has restored other keys than the member has.
    wrong_drill: Option<backup::Error>,
}

struct ThisMember {
    member: SendWrapper<Rc<Member>>,
    view: Arc<Mutex<View>>,
    moments: Arc<TimeIndex>,
    random: Mutex<Random>,
}

impl Clock for ThisMember {
    fn now(&self) -> Duration {
        Duration::from_micros(self.view.lock().now)
    }

    async fn sleep(&self, time: Duration) {
        let until = self.now() + time;
        wait_until(|| self.now() >= until).await;
    }
}

impl Source for ThisMember {
    fn id(&self) -> u64 {
        self.member.id
    }

    fn peers(&self) -> Vec<u64> {
        self.view.lock().peers.clone()
    }

    fn cluster(&self) -> Published<Cluster> {
        self.member.shared().cluster.clone()
    }

    fn is_current(&self) -> bool {
        self.member.controllers.phases.published.is_set()
    }

    fn record(&self, change: Change, term: u64) -> impl Future<Output = bool> + Send {
        self.member.controllers.backups.record(self, change, term)
    }

    fn beginning(&self) -> DataOrigin {
        DataOrigin::default()
    }

    fn term(&self) -> u64 {
        self.member.engine.status().term()
    }

    fn leading_term(&self) -> Option<u64> {
        backups::leading_term(&self.member.engine)
    }

    fn differs_from_majority(&self) -> bool {
        backups::is_diverged(&self.member.engine)
    }

    fn confirm(&self, term: u64) -> impl Future<Output = bool> + Send {
        self.member.controllers.backups.confirm(&self.member.engine, self, term)
    }

    fn time(&self) -> i64 {
        seconds(self.view.lock().now)
    }

    fn elapsed(&self) -> Duration {
        self.now()
    }

    async fn sleep(&self, time: Duration) {
        Clock::sleep(self, time).await;
    }

    fn random(&self) -> u64 {
        self.random.lock().next_u64()
    }

    fn moments(&self) -> &TimeIndex {
        &self.moments
    }

    fn logged(&self) -> u64 {
        self.member.log_reader.written()
    }

    async fn read_log(
        &self,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, backup::Error> {
        self.member.log_reader.read(after, upto, bytes).map_err(backup::Error::local)
    }

    async fn read_log_of_peers(
        &self,
        after: Index,
        upto: Index,
    ) -> Result<Option<(Term, Vec<Entry>)>, backup::Error> {
        let view = self.view.lock();
        let having = view.logs.iter().filter(|(_, committed)| *committed > after.0);
        let mut read = having
            .filter_map(|(log, committed)| log.read(after, upto.min(Index(*committed)), 1 << 20).ok()?);
        Ok(read.find(|(_, entries)| !entries.is_empty()))
    }

    async fn take(&self) -> Result<PendingFull, backup::Error> {
        let taken = snapshot::take(self.member.engine.backend()).map_err(backup::Error::local)?;
        let meta = taken.meta().clone();
        let revision = taken.revision().map_err(backup::Error::local)?;
        let mut body = taken.write_to(Cursor::new(Vec::new())).map_err(backup::Error::local)?;
        bolt::digest::append(&mut body).map_err(backup::Error::local)?;
        let body = Bytes::from(body.into_inner());
        let (send, pieces) = tokio::sync::mpsc::channel(1);
        let size = body.len() as u64;
        send.try_send(Ok(body)).map_err(backup::Error::local)?;
        let moment = Moment { time: self.time(), index: meta.index.0, revision };
        Ok(PendingFull { moment, meta, size, pieces })
    }

    async fn drill(&self, archive: &Archive, route: Route) -> Result<(), backup::Error> {
        let dir = scratch().map_err(|error| backup::Error::Local(error.0))?;
        let expected = backups::expected_hash(&self.member.shared().store, &route);
        let restored =
            backup::replay_for_drill(archive, &route, dir.path(), backup::Budget::Unlimited).await?;
        // Otherwise the drill would compare nothing.
        assert!(expected.is_none_or(|own| own.revision == restored.revision), "{expected:?}, {restored:?}");
        self.view.lock().wrong_drill = backups::check_drill(expected, &route, &restored).err();
        Ok(())
    }
}

fn seconds(now: Time) -> i64 {
    EPOCH + (now / SECOND) as i64
}

/// Waits in simulated time: the task is polled again and again.
async fn wait_until(is_over: impl Fn() -> bool) {
    std::future::poll_fn(|_| if is_over() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// The result of work on a healthy store, which waits for nothing.
pub(super) fn at_once<T>(work: impl Future<Output = T>) -> Result<T, Violation> {
    let mut work = std::pin::pin!(work);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    for _ in 0..1_000 {
        if let Poll::Ready(result) = work.as_mut().poll(&mut context) {
            return Ok(result);
        }
    }
    Err(Violation("work on a healthy store does not end".to_owned()))
}

pub(super) fn unrestorable(error: impl std::fmt::Display) -> Violation {
    Violation(format!("a backup cannot be restored: {error}"))
}

/// A directory in memory where the system has one.
fn scratch() -> Result<tempfile::TempDir, Violation> {
    let memory = Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.map_err(unrestorable)
}

/// The state in an etcd snapshot, restored as a member of a new cluster.
fn open(file: &Path) -> Result<Shared, Violation> {
    let body = std::fs::File::open(file).map_err(unrestorable)?;
    let path = file.with_extension("redb");
    let backend = Backend::open(Storage::File(path), backend::Options::default()).map_err(unrestorable)?;
    let founder = apply::Member { id: RESTORED, ..apply::Member::default() };
    apply::restore(&backend, body, &[founder], None).map_err(unrestorable)?;
    Machine::open(backend, apply::Options::default()).map(|(_, shared)| shared).map_err(unrestorable)
}
