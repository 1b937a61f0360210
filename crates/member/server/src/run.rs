//! Starts the threads of a member, and stops them in an order in which no request is lost.

use std::convert::Infallible;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use backend::Closing;
use controllers::identity::SharedIdentity;
use controllers::scrub::Scrubber;
use controllers::startup::StoredMember;
use controllers::{ControllerFailure, optional};
use engine::{Engine, Error, LogWriter, RequestId};
use parking_lot::RwLock;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot, watch};
use wal::{Guard, LogReader, WalError};

use crate::backups::scheduled;
use crate::bootstrap::{self, Opened, StartError};
use crate::calls::members::wait;
use crate::clock_thread;
use crate::compaction::{self, free_space};
use crate::config::Config;
use crate::flush_thread;
use crate::member::Member;
use crate::membership::peer_events;
use crate::membership::shared_secret;
use crate::membership::voting;
use crate::replicas::follower::{self, Follower};
use crate::replicas::{self, Replication};
use crate::revision_times;
use crate::shard::Shard;
use crate::spawn;
use crate::start::{Embedded, Role, prepare};

/// The failure of a thread that the member needs. The process must stop, and nothing is acknowledged after
/// it.
#[derive(Debug)]
pub struct ThreadFailure {
    /// The thread's name.
    pub thread: String,
    /// The error, or the message of the panic.
    pub cause: String,
}

impl fmt::Display for ThreadFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} thread failed: {}", self.thread, self.cause)
    }
}

/// The future that serves the connections of one runtime thread. It is boxed where it is created, because
/// otherwise each calling crate would compile all of its code again.
pub type Serving = Pin<Box<dyn Future<Output = ()>>>;

/// A member with its threads running.
pub struct Server {
    member: Arc<Member>,
    clock: Option<JoinHandle<()>>,
    wal: Option<JoinHandle<()>>,
    log_reader: Option<JoinHandle<()>>,
    apply: Option<JoinHandle<()>>,
    flusher: Option<JoinHandle<()>>,
    compactor: Option<JoinHandle<()>>,
    /// The scrub thread, which exits when the sender is dropped.
    scrub: Option<(std::sync::mpsc::Sender<Infallible>, JoinHandle<()>)>,
    backup: Option<JoinHandle<()>>,
    follower: Option<JoinHandle<()>>,
    /// The thread of the first shard, which exits after those of all other shards.
    shards: Option<JoinHandle<()>>,
    send_clients_away: Option<Box<dyn FnOnce() + Send + Sync>>,
    stop_flushing: Arc<AtomicBool>,
    stop_compacting: Arc<AtomicBool>,
    stop_clock: Arc<AtomicBool>,
    failures: mpsc::UnboundedSender<ThreadFailure>,
    _lock: Box<dyn Guard>,
}

/// A random number from the operating system.
pub(crate) fn random() -> u64 {
    getrandom::u64().expect("the system has random numbers")
}

impl Server {
    /// Opens the data directory and starts the threads, whose failures are sent to `failures`.
    pub fn start(
        mut config: Config,
        failures: mpsc::UnboundedSender<ThreadFailure>,
    ) -> Result<Self, StartError> {
        let role = prepare(&mut config, &mut Embedded)?;
        Self::start_as(role, config, failures)
    }

    /// Like [`Server::start`], for a caller that has already run [`prepare`].
    pub fn start_as(
        role: Role,
        config: Config,
        failures: mpsc::UnboundedSender<ThreadFailure>,
    ) -> Result<Self, StartError> {
        let quota = apply::Quota::from_flag(config.quota_bytes);
        // The settings that a replica would use after its promotion. They are saved here, because
        // `for_replica` below removes them from `config`.
        let as_member = (quota, replicas::promotion::settings(&config), config.backup.clone());
        // `following` has what a replica remembers from earlier runs.
        let (promotion, following) = match role {
            Role::Member(promotion) => (promotion, None),
            Role::Replica { learned, was_member } => (None, Some((learned, was_member))),
        };
        let is_replica = following.is_some();
        let config = if is_replica { config.for_replica() } else { config };
        let Opened { backend, stored, state, directory_ids, is_new, remotes, lock } =
            bootstrap::open(&config)?;
        let StoredMember { id, cluster_id, machine, shared, mut wal, log, log_start } = stored;
        let ordering =
            bootstrap::ordering(&config, (id, &machine, &wal), (log_start, log), &state, is_replica)?;
        tracing::info!(
            "local-member-id" = format!("{id:x}"),
            "cluster-id" = format!("{cluster_id:x}"),
            "current-rev" = shared.store.current_revision(),
            "applied-index" = machine.applied().0.0,
            new = is_new,
            "opened data directory"
        );
        shared.store.set_record_cache(crate::memory::shares(&config).records);
        let forced = config.duties.force_new_cluster;
        let applied = machine.applied().0;
        let shards = config.shards;
        let settings = crate::memory::engine_settings(&config);
        let (engine, last, follower, unapplied) = match ordering {
            bootstrap::Ordering::Raft(node) => {
                let last = node.raft().status().last.0;
                let node = *node;
                let engine =
                    engine::Parts { id, cluster_id, backend, machine, shared, node, shards, settings };
                (Engine::new(engine), last, None, Vec::new())
            }
            bootstrap::Ordering::Source(entries, position) => {
                let engine =
                    engine::Parts { id, cluster_id, backend, machine, shared, node: (), shards, settings };
                let follower = Follower::new(&config, following.unwrap_or_default(), position, as_member);
                (
                    Engine::without_raft(engine, config.duties.election_ticks()),
                    position.index,
                    Some(follower),
                    entries,
                )
            }
        };
        let identity = SharedIdentity::new(config.dir(), state, directory_ids);
        let replication = Replication::new(follower, promotion, wal.reader());
        let member =
            Arc::new_cyclic(|this| Member::new(config, engine, replication, identity, Weak::clone(this)));
        // From now on, the disk blocks that are reserved for root do not count as free space.
        platform::spare_root_blocks();
        replicas::follow_lineage(&member);
        shared_secret::resume(&member);
        member.time_index().applied(applied.0, member.store().current_revision());
        revision_times::resume(&member, last);
        let peers = peer_events::start(&member, failures.clone());
        let peers = peers.map_err(|error| StartError::Io("peers".into(), error))?;
        member.set_peers(peers);
        if is_replica {
            // A replica always requires its peers to prove the cluster secret.
            member.config().duties.secret.demand();
            // A replica needs no identity check of its own, because its sources check its identity.
            member.phases.identified.set();
            member.replication.feed.activate_at(applied.0);
        } else {
            controllers::resume(&*member, is_new);
        }
        // After a forced start, this member is the only one, and has no peers to connect to. `remotes` are
        // the other members if this member has just joined, and its log does not list them yet.
        if !forced && !is_replica {
            peer_events::connect(&member, &member.cluster(), &remotes);
        }
        member.memory().check_at_start();
        if let Some(advice) = voting::changed_scheme(&member) {
            tracing::warn!(
                advice,
                "this member's peer URLs in the flags differ from those in the cluster's member list"
            );
        }
        let stop_flushing = Arc::new(AtomicBool::new(false));
        let stop_compacting = Arc::new(AtomicBool::new(false));
        let stop_clock = Arc::new(AtomicBool::new(false));
        let mut server = Self {
            clock: None,
            wal: None,
            log_reader: None,
            apply: None,
            flusher: None,
            compactor: None,
            scrub: None,
            backup: None,
            follower: None,
            shards: None,
            send_clients_away: None,
            stop_flushing: Arc::clone(&stop_flushing),
            stop_compacting: Arc::clone(&stop_compacting),
            stop_clock: Arc::clone(&stop_clock),
            failures,
            member: Arc::clone(&member),
            _lock: lock,
        };
        let shared = || Arc::clone(&member);
        let host = shared();
        server.apply = Some(server.spawn("apply", move || engine::run_apply_thread(&*host)));
        if let Some(backups) = member.config().backup.clone() {
            // The WAL retains `log_bytes` of entries for the backups, even if the database no longer needs
            // them.
            wal.keep(backups.log_bytes);
            let host = shared();
            let reader = wal.reader();
            server.backup = Some(server.spawn("backups", move || -> Result<(), Error> {
                scheduled::run(&host, &reader, &backups);
                Ok(())
            }));
        }
        if !member.config().scrub_interval.is_zero() {
            let host = shared();
            let reader = wal.reader();
            let (stop, stopped) = std::sync::mpsc::channel();
            server.scrub = Some((stop, server.spawn("scrub", move || scrub(&host, reader, &stopped))));
        }
        let host = shared();
        let reader = wal.reader();
        server.log_reader = Some(server.spawn("log-reader", move || read_log(&host, &reader)));
        let host = shared();
        server.wal = Some(server.spawn("wal", move || LogWriter::new(wal).run(&*host)));
        let host = shared();
        server.flusher = Some(server.spawn("flusher", move || {
            let file = host.config().backend_path();
            flush_thread::run(&host, &stop_flushing).map_err(|error| format!("{}: {error}", file.display()))
        }));
        let host = shared();
        server.compactor = Some(server.spawn("compactor", move || compaction::run(&host, &stop_compacting)));
        let host = shared();
        server.clock = Some(server.spawn("clock", move || -> Result<(), Error> {
            clock_thread::run(&host, &stop_clock);
            Ok(())
        }));
        if is_replica {
            let host = shared();
            server.follower = Some(server.spawn("replica", move || follower::run(&host, unapplied)));
        }
        // Applies the entries in the log, and makes the only voter a leader, without waiting for the first
        // tick.
        member.inbox().tick(1, false);
        member.drive();
        Ok(server)
    }

    /// The state that the member's threads share.
    pub fn member(&self) -> &Arc<Member> {
        &self.member
    }

    /// Starts the runtime threads, each when [`Member::threads`] needs it. On each of them `serve(shard)`
    /// returns the future that accepts and serves connections. All threads run until all of these futures
    /// have ended.
    pub fn serve(&mut self, serve: impl Fn(usize) -> Serving + Send + Sync + 'static) -> std::io::Result<()> {
        let member = Arc::clone(&self.member);
        let failures = self.failures.clone();
        // Tests can make connections move between the threads constantly.
        if crate::test_settings::shuffles() {
            member.threads().shuffle();
        }
        let revision = member.store().current_revision();
        let serving = watch::Sender::new(());
        let polling = RwLock::default();
        let shards = Shards { member, failures, serve: Box::new(serve), revision, serving, polling };
        self.shards = Some(Arc::new(shards).start(0)?);
        Ok(())
    }

    /// Sets the function that [`Server::stop`] calls to turn clients away, before it closes any stream.
    /// Otherwise a client whose watch was closed would log in here again, and then resume the watch with a
    /// token that the next process does not know.
    pub fn send_clients_away_with(&mut self, send_away: impl FnOnce() + Send + Sync + 'static) {
        self.send_clients_away = Some(Box::new(send_away));
    }

    /// Stops the member within a bounded time: transfers the leadership, closes the streams, closes each
    /// connection once its requests are served, applies and flushes the committed entries, and closes the
    /// WAL.
    ///
    /// A background job, such as a hash, may hold the database a little longer. To open it again in this
    /// process, drop all references to the member, and wait on the result.
    pub fn stop(mut self) -> Closing {
        let member = Arc::clone(&self.member);
        let began = member.now();
        // The backup writer begins to stop, and this process's replicas are sent to other sources.
        scheduled::wind_down(&member);
        wait(replicas::dismiss(&member));
        // After a handover to a replica, the leadership is not transferred, because the other members are
        // stopping too.
        if !crate::is_superseded(&member) {
            wait(controllers::leadership::hand_over(&*member));
        }
        if let Some(send_away) = self.send_clients_away.take() {
            send_away();
        }
        member.phases.stopping.set();
        join(self.shards.take());
        member.replication.stop();
        join(self.follower.take());
        scheduled::finish(&member, began);
        join(self.backup.take());
        member.inbox().stop();
        self.stop_clock.store(true, Ordering::Release);
        if let Some(clock) = &self.clock {
            clock.thread().unpark();
        }
        join(self.clock.take());
        revision_times::finish(&member);
        member.peers().stop();
        member.engine().log_reads().close();
        join(self.log_reader.take());
        member.engine().log_queue().close();
        join(self.wal.take());
        member.engine().apply_queue().close();
        join(self.apply.take());
        self.stop_compacting.store(true, Ordering::Release);
        // The request wakes the compactor, so that it sees the flag.
        member.compaction.request();
        // Dropping the sender stops the scrub thread.
        let scrub = self.scrub.take().map(|(_stop, thread)| thread);
        join(scrub);
        join(self.compactor.take());
        self.stop_flushing.store(true, Ordering::Release);
        member.backend().ask_for_flush();
        join(self.flusher.take());
        member.backend().closing()
    }

    fn spawn<E: fmt::Display>(
        &self,
        name: &str,
        run: impl FnOnce() -> Result<(), E> + Send + 'static,
    ) -> JoinHandle<()> {
        spawn_essential(self.failures.clone(), name, run).expect("the system can start a thread")
    }
}

/// The state that the runtime threads share. Each of these threads starts the next one when the load needs
/// it.
struct Shards {
    member: Arc<Member>,
    failures: mpsc::UnboundedSender<ThreadFailure>,
    serve: Box<dyn Fn(usize) -> Serving + Send + Sync>,
    /// The revision when the first shard started. Every shard delivers the watch events after this revision.
    /// A shard that starts later must not use the then current revision, because events of earlier revisions
    /// may still be on their way to its mailbox.
    revision: i64,
    /// Each thread holds a receiver until its own work is finished, so the channel closes when all threads
    /// are done.
    serving: watch::Sender<()>,
    /// Each thread holds the read lock while it polls tasks. A task that has moved may still have timers of
    /// another runtime, so a runtime shuts down only after it has got the write lock.
    polling: RwLock<()>,
}

impl Shards {
    fn start(self: Arc<Self>, number: usize) -> std::io::Result<JoinHandle<()>> {
        let serving = self.serving.subscribe();
        let (runtime_sender, runtime) = oneshot::channel::<Runtime>();
        let thread = spawn_essential(
            self.failures.clone(),
            &format!("shard-{number}"),
            move || -> Result<(), &str> {
                let Ok(runtime) = runtime.blocking_recv() else { return Ok(()) };
                let polling = self.polling.read();
                let next = runtime.block_on(async {
                    // `run_shard` is polled first, so that the thread has its shard before it serves
                    // anything.
                    tokio::select! {
                        biased;
                        () = self.run_shard(number) => Err("its task panicked"),
                        next = self.work(number, serving) => Ok(next),
                    }
                })?;
                drop(polling);
                drop(self.polling.write());
                runtime.shutdown_timeout(Duration::from_secs(1));
                join(next);
                Ok(())
            },
        )?;
        // The runtime is built after the thread has started. In the other order, a failed spawn would drop a
        // runtime inside the calling runtime, which tokio forbids.
        let _ = runtime_sender.send(Builder::new_current_thread().enable_io().enable_time().build()?);
        Ok(thread)
    }

    /// Returns only if the shard's task has panicked.
    async fn run_shard(&self, number: usize) {
        let threads = self.member.threads();
        let first_request = RequestId::first(random(), self.member.id());
        let task =
            Shard::serve(Shard::install(Arc::clone(&self.member), number, first_request, self.revision));
        threads.enter(number);
        // The shard runs in a task of its own, because otherwise each request would also poll all
        // controllers. When the load falls and this thread is no longer needed, the task moves to another
        // thread, together with the connections whose watch streams it serves. Watch events then do not wake
        // this thread.
        let (alive, ended) = oneshot::channel::<()>();
        let task = async move {
            task.await;
            drop(alive);
        };
        Arc::clone(threads).spawn(number, Box::pin(task));
        let _ = ended.await;
    }

    /// Serves until all threads have finished. Returns the next thread, if it was started.
    async fn work(self: &Arc<Self>, number: usize, serving: watch::Receiver<()>) -> Option<JoinHandle<()>> {
        let member = &self.member;
        let tasks = async {
            if number == 0 {
                run_tasks(member, &self.failures).await;
            }
        };
        let start_next = async {
            let failed = |error| {
                tracing::warn!(
                    %error,
                    "cannot start another thread for client connections; continuing with the existing threads"
                )
            };
            tokio::select! {
                biased;
                () = member.threads().needs(number + 1) => Arc::clone(self).start(number + 1).map_err(failed).ok(),
                () = member.stopping() => None,
            }
        };
        let end_streams = async {
            member.stopping().await;
            member.engine().mailboxes()[number].post_stop();
        };
        let (next, ..) = tokio::join!(start_next, tasks, (self.serve)(number), end_streams);
        if number == 0 {
            service::locks::wait_for_releases(&**member).await;
        }
        drop(serving);
        self.serving.closed().await;
        next
    }
}

/// Starts a thread whose failure stops the member.
fn spawn_essential<E: fmt::Display>(
    failures: mpsc::UnboundedSender<ThreadFailure>,
    name: &str,
    run: impl FnOnce() -> Result<(), E> + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let thread = name.to_owned();
    // These threads get a large stack, because applying must handle transactions that are nested as deeply as
    // etcd accepts.
    let builder = std::thread::Builder::new().name(name.to_owned()).stack_size(api::limits::TXN_STACK_BYTES);
    spawn::thread_with(builder, move || {
        let cause = match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(panic) => crate::panics::text(&*panic),
        };
        // The receiver is gone if the process is already exiting.
        let _ = failures.send(ThreadFailure { thread, cause });
    })
}

/// Reads the log on disk for members that need older entries, until the queue is closed.
fn read_log(member: &Member, reader: &LogReader) -> Result<(), WalError> {
    let mut reads = Vec::new();
    while member.engine().log_reads().take(&mut reads) {
        for read in reads.drain(..) {
            let read = engine::read_log(member, reader, read);
            if let Err(error @ WalError::Damaged { .. }) = &read {
                member.repairs.note_damage(error.to_string());
            }
            read?;
        }
    }
    Ok(())
}

/// Scrubs until the sender of `stop` is dropped.
fn scrub(member: &Member, log: LogReader, stop: &Receiver<Infallible>) -> Result<(), Infallible> {
    let _giving_way = member.backend().give_way();
    let mut wait = member.config().scrub_interval;
    let mut scrubber = Scrubber::new(log, wait);
    while stop.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        // A step returns the time until the next step. After a panic, `catch_now` returns the delay before
        // the retry.
        wait = member.panics.catch_now("scrub", || scrubber.step(member)).unwrap_or_else(|delay| delay);
    }
    Ok(())
}

fn join(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        // A failure of the thread has already been sent to `failures`.
        let _ = thread.join();
    }
}

/// Runs the controllers and the other periodic tasks, until the member stops.
async fn run_tasks(member: &Arc<Member>, failures: &mpsc::UnboundedSender<ThreadFailure>) {
    let host = &**member;
    // `optional` runs a task without which the member can serve, and restarts that task after a panic.
    let times = optional(host, "times of revisions", || revision_times::monitor(member));
    let memory = optional(host, "memory limit", || member.memory().monitor(host));
    if member.replication.is_replica() {
        let history = optional(host, "space of kept history", || {
            controllers::compaction::kept_history::monitor_space(host)
        });
        let tasks = async { tokio::join!(free_space::monitor(member), times, history, memory) };
        tokio::select! {
            _ = tasks => return,
            () = member.stopping() => return,
        }
    }
    let fail = |failure: ControllerFailure| {
        let thread = match failure {
            ControllerFailure::InitialCheck(_) => "initial corruption check",
            ControllerFailure::Recovery(_) | ControllerFailure::Untrusted(_) => "raft",
            ControllerFailure::RemovedForRepair(_) => "corruption check",
            ControllerFailure::OtherCluster(_) => "startup",
        };
        // The receiver is gone if the process is already exiting.
        let _ = failures.send(ThreadFailure { thread: thread.to_owned(), cause: failure.to_string() });
    };
    let once_published = async {
        member.phases.published.wait().await;
        tokio::join!(
            free_space::monitor(member),
            times,
            optional(host, "read rounds of backups", || member.scheduled_backups.quorum.serve(host)),
            optional(host, "cluster secret", || shared_secret::demand_once_shared(member))
        );
    };
    tokio::select! {
        () = controllers::run(host, fail) => {}
        () = once_published => {}
        () = optional(host, "handover", || replicas::retirement::follow_successor(member)) => {}
        () = memory => {}
    }
}
