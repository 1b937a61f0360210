//! The machines of a cluster, the processes that run on them, and their clients.

mod clients;
mod cluster_checks;
mod run;
mod watching;

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use controllers::start::{Data, Directory, Flags, Step, StepResult, next_step};
use engine::Pause;

pub use run::Report;

use super::applicants::{CLUSTER, Joining};
use super::checks::{Checked, Checks, Violation, ensure};
use super::env::Env;
use super::event::{Event, JoinEvent, MemberEvent, ThreadName};
use super::histories::Histories;
use super::lease_clients::LeaseClient;
use super::member::{Clock, Halt, Identity, Member, data_dir, min_ttl};
use super::network::peer_url;
use super::plan::{Fault, MILLISECOND, Misses, Plan, SECOND, Time};
use super::repairs::DAMAGE;
use super::sim_thread::{SimThread, Thread};
use super::tasks;
use super::watchers::Watcher;
use crate::Random;
use crate::disk::{Disk, DiskFailure};
use linearizability::{History, RequestId};

/// The number of machines, including those of members that are added later.
pub(crate) const MACHINES: usize = 12;

/// How long a member is cut off that returns when clients have stopped.
pub(crate) const LATE_RETURN: Time = 6 * SECOND;

/// A machine, with or without a process.
pub(crate) struct Slot {
    pub(crate) disk: Disk,
    pub(crate) identity: Option<Identity>,
    /// The number of its log among the [`Histories`].
    pub(crate) history: usize,
    pub(crate) process: Option<Process>,
    pub(crate) paused_until: Time,
    /// Thousandths that its clock runs fast.
    drift: i64,
    /// The first entry that unsynced writes replaced when it went down.
    pub(crate) first_unsynced: Option<u64>,
    /// Its member was removed, and does not start again.
    pub(crate) removed: bool,
}

impl Slot {
    pub(crate) fn member(&self) -> Option<&Member> {
        self.process.as_ref().map(|process| &*process.member)
    }
}

/// A member that runs, and its threads.
pub(crate) struct Process {
    member: Rc<Member>,
    threads: Vec<SimThread>,
}

impl Process {
    fn thread(&mut self, name: ThreadName) -> &mut SimThread {
        &mut self.threads[name.index()]
    }

    /// True if one of its threads is suspended in the middle of a task.
    fn is_busy(&self) -> bool {
        self.threads.iter().any(|thread| thread.suspended_before().is_some())
    }
}

/// A client that reads and writes, one request after the other.
struct Client {
    machine: usize,
    step: u64,
    pending: Option<PendingRequest>,
    reads_only: bool,
    /// The number of writes and reads that were answered since faults ended.
    answered: (u64, u64),
}

struct PendingRequest {
    /// None for serializable reads, which are not in the history.
    id: Option<RequestId>,
    writes: bool,
}

/// The whole simulation.
pub(crate) struct World {
    pub(crate) env: Box<Env>,
    /// Stands in the place of `env` while a thread has that.
    spare_env: Option<Box<Env>>,
    pub(crate) slots: Vec<Slot>,
    pub(crate) histories: Histories,
    clients: Vec<Client>,
    lease_clients: Vec<LeaseClient>,
    watchers: Vec<Watcher>,
    history: History,
    /// The number of requests that clients have sent.
    requests: u64,
    /// Faults have ended.
    pub(crate) healed: bool,
    /// Clients send no more requests.
    pub(crate) clients_stopped: bool,
    /// Until then clients hardly pause.
    pub(crate) burst_until: Time,
    /// Clients that only read choose this machine for a while.
    pub(crate) readers_machine: Option<(usize, Range<Time>)>,
    /// Machines that stay off when faults end: a minority.
    pub(crate) kept_off: BTreeSet<usize>,
    /// The machine that the last fault hit.
    pub(crate) last_hit: usize,
    /// The first machine that has not been proposed as a member.
    pub(crate) unused_machine: usize,
    /// Set where machines find their cluster by themselves.
    pub(crate) joining: Option<Joining>,
}

impl World {
    pub(crate) fn new(seed: u64) -> World {
        let retention = (seed % 5 == 2).then(|| std::time::Duration::from_secs(8));
        let authentication = seed % 3 == 1;
        let preferred_leaders = if seed % 7 == 3 { vec![1] } else { Vec::new() };
        let misses = seed.is_multiple_of(4).then(|| Misses::from_seed(seed, 2 * SECOND));
        let plan = Plan { retention, authentication, preferred_leaders, misses, ..Plan::from_seed(seed) };
        World::with_plan(plan, seed)
    }

    /// A world with this plan instead of the seed's.
    pub(crate) fn with_plan(plan: Plan, seed: u64) -> World {
        let mut random = Random::new(seed);
        let founder =
            |id| apply::Member { id, peer_urls: vec![peer_url(id as usize - 1)], ..apply::Member::default() };
        let founders: Vec<apply::Member> = (1..=plan.members as u64).map(founder).collect();
        let slots = (0..MACHINES).map(|number| Slot {
            disk: Disk::without_record(),
            identity: founders.get(number).map(|founder| Identity {
                id: founder.id,
                cluster_id: CLUSTER,
                founders: founders.clone(),
                name: None,
            }),
            history: 0,
            process: None,
            paused_until: 0,
            drift: 0,
            first_unsynced: None,
            removed: false,
        });
        let mut slots: Vec<Slot> = slots.collect();
        if plan.allows(Fault::ClockDrift) {
            for slot in &mut slots {
                slot.drift = random.below(2 * plan.drift + 1) as i64 - plan.drift as i64;
            }
        }
        let drift = if plan.allows(Fault::ClockDrift) { plan.drift } else { 0 };
        let all = plan.clients + plan.readers;
        let client = |number| Client {
            machine: number % plan.members,
            step: 0,
            pending: None,
            reads_only: number >= plan.clients,
            answered: (0, 0),
        };
        let checks = Checks::new(MACHINES, min_ttl(&plan), drift);
        let spare_env = Env::new(plan.clone(), 0, Checks::new(0, 0, 0), Random::new(0), 0);
        World {
            spare_env: Some(Box::new(spare_env)),
            clients: (0..all).map(client).collect(),
            lease_clients: (0..plan.lease_clients).map(|i| LeaseClient::new(all + i)).collect(),
            watchers: (0..plan.watchers).map(|i| Watcher::new(i, &mut random)).collect(),
            history: History::default(),
            requests: 0,
            healed: false,
            clients_stopped: false,
            burst_until: 0,
            readers_machine: None,
            kept_off: BTreeSet::new(),
            last_hit: 0,
            unused_machine: plan.members,
            joining: None,
            histories: Histories::default(),
            slots,
            env: Box::new(Env::new(plan, MACHINES, checks, random, seed)),
        }
    }

    /// Machines with a process.
    pub(crate) fn up(&self) -> Vec<usize> {
        (0..MACHINES).filter(|machine| self.slots[*machine].process.is_some()).collect()
    }

    /// The machine of the leader with the newest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let status = |at: usize| self.slots[at].member().map(|member| member.engine.status());
        let leads = |at: &usize| status(*at).is_some_and(engine::RaftStatus::is_leader);
        (0..MACHINES).filter(leads).max_by_key(|at| status(*at).map(engine::RaftStatus::term))
    }

    // ---- threads ----------------------------------------------------------------------------

    /// Gives an event to the thread of a member that handles it.
    pub(crate) fn deliver(&mut self, machine: usize, event: MemberEvent) -> Checked {
        if let MemberEvent::GiveWay(reason) = &event {
            return self.give_way(machine, reason);
        }
        if matches!(event, MemberEvent::Removed(_) | MemberEvent::RestartForRepair)
            && self.repairs().is_repairing(machine)
        {
            self.power_off(machine, false);
            self.env.queue.after(SECOND / 10, Event::Start(machine));
            return Ok(());
        }
        if let MemberEvent::Removed(id) = event {
            if self.slots[machine].identity.as_ref().is_some_and(|identity| identity.id == id) {
                self.power_off(machine, false);
                if self
                    .with_token(machine, |dir, token| {
                        controllers::joining::removed::record_removal(dir, token, id)
                    })
                    .is_some()
                {
                    // The kubelet restarts the container.
                    self.env.queue.after(SECOND, Event::Start(machine));
                    return Ok(());
                }
                self.slots[machine].removed = true;
                if self.joining.is_some() {
                    let process_id = self.env.process_on(machine);
                    let soon = self.env.random.below(15 * SECOND);
                    self.env.queue.after(soon, Event::Join(JoinEvent::Wipe(process_id)));
                }
            }
            return Ok(());
        }
        let Some(process) = &mut self.slots[machine].process else { return Ok(()) };
        let name = event.thread(self.env.plan.shards);
        let thread = process.thread(name);
        if !matches!(event, MemberEvent::ResumeThread(_)) {
            thread.push(event);
            if thread.suspended_before().is_some() {
                return Ok(());
            }
        }
        self.run_thread(machine, name)
    }

    /// Ends a member that has found another cluster. Without an operator, only the old disk of a replaced
    /// member can do that.
    fn give_way(&mut self, machine: usize, reason: &str) -> Checked {
        if self.has_histories() {
            self.check_stop(machine, reason)?;
            self.power_off(machine, false);
            return Ok(());
        }
        let id = raft::NodeId(self.slots[machine].member().map_or(0, |member| member.id));
        let conf = self.env.checks.conf_at(self.env.checks.last());
        ensure!(
            !conf.voters.contains(&id) && !conf.learners.contains(&id),
            "member {:x} stops: {reason}",
            id.0
        );
        self.deliver(machine, MemberEvent::Removed(id.0))
    }

    /// Runs a thread until it is suspended. A member whose disk fails is restarted later.
    fn run_thread(&mut self, machine: usize, name: ThreadName) -> Checked {
        self.enter_history(machine);
        let Some(process) = &mut self.slots[machine].process else { return Ok(()) };
        let process_id = process.member.process_id;
        let thread = process.thread(name);
        thread.is_woken = false;
        let spare_env = self.spare_env.take().expect("one thread runs at a time");
        let (env, result) = thread.run(std::mem::replace(&mut self.env, spare_env));
        self.spare_env = Some(std::mem::replace(&mut self.env, env));
        if let Some(violation) = self.env.violation.take() {
            return Err(violation);
        }
        match result {
            Ok(Some(time)) => {
                self.env.queue.after(time, Event::Member(process_id, MemberEvent::ResumeThread(name)));
            }
            Ok(None) => {}
            Err(Halt::Violation(violation)) => return Err(violation),
            Err(Halt::Removed) => unreachable!("only a start fails in this way"),
            Err(Halt::Stopped(_)) if self.slots[machine].disk.take_damage() => {
                self.power_off(machine, false);
                let id = self.env.damaged[&machine].member;
                self.repairs().note_damage(machine, id, true);
                return Ok(());
            }
            Err(Halt::Stopped(why)) => {
                let disk_failed = self.slots[machine].disk.has_failed();
                ensure!(disk_failed, "member on machine {machine} stopped: {why}");
                // The process exits, and is started again.
                self.power_off(machine, true);
                let soon = SECOND / 2 + self.env.random.below(5 * SECOND);
                self.env.queue.after(soon, Event::Start(machine));
                return Ok(());
            }
        }
        self.wake_threads(machine);
        Ok(())
    }

    /// Reads a member's state without suspending. The caller must then call [`World::wake_threads`].
    pub(crate) fn inspect<T>(&mut self, machine: usize, inspect: impl FnOnce(&Thread<'_>) -> T) -> Option<T> {
        let member = Rc::clone(&self.slots[machine].process.as_ref()?.member);
        let spare_env = self.spare_env.take().expect("one thread runs at a time");
        let thread = Thread::of_world(&member, Some(std::mem::replace(&mut self.env, spare_env)));
        let result = inspect(&thread);
        self.spare_env = Some(std::mem::replace(&mut self.env, thread.take_env()));
        Some(result)
    }

    /// Wakes the threads and watchers for which the last event has queued something.
    fn wake_threads(&mut self, machine: usize) {
        let World { slots, env, watchers, .. } = self;
        let Some(Process { member, threads }) = &mut slots[machine].process else { return };
        let engine = &member.engine;
        let mut wake = |name: ThreadName, event: MemberEvent, within: Time| {
            let thread = &mut threads[name.index()];
            // A thread in the middle of a task checks its queue after that.
            if thread.suspended_before().is_none() && !thread.is_woken {
                thread.is_woken = true;
                let delay = 1 + env.random.below(within);
                env.queue.after(delay, Event::Member(member.process_id, event));
            }
        };
        if !engine.log_queue().is_empty() {
            wake(ThreadName::Log, MemberEvent::WriteLog, 60);
        }
        if !engine.log_reads().is_empty() {
            wake(ThreadName::ReadLog, MemberEvent::ReadLog, 100);
        }
        if engine.apply_queue().take_call() {
            wake(ThreadName::Apply, MemberEvent::Apply, 60);
        }
        for (number, shard_thread) in member.shards.iter().enumerate() {
            if shard_thread.woken.take() {
                let delay = 1 + env.random.below(60);
                env.queue.after(delay, Event::Member(member.process_id, MemberEvent::PollShard(number)));
            }
            if shard_thread.tasks.woken.take() {
                let delay = 1 + env.random.below(60);
                env.queue.after(delay, Event::Member(member.process_id, MemberEvent::PollTasks(number)));
            }
        }
        for (number, watcher) in watchers.iter().enumerate() {
            if watcher.woken.take() {
                let delay = 1 + env.random.below(3 * MILLISECOND);
                env.queue.after(delay, Event::Watcher(number, watcher.step));
            }
        }
    }

    // ---- processes --------------------------------------------------------------------------

    /// Starts a process, which looks for its cluster, requests its repair, or runs its member.
    fn boot(&mut self, machine: usize) -> Checked {
        let slot = &self.slots[machine];
        let is_searching =
            self.joining.as_ref().is_some_and(|joining| joining.searches.contains_key(&machine));
        if slot.process.is_some() || slot.removed || is_searching {
            return Ok(());
        }
        match self.next_step(machine, None) {
            Step::Repair => self.repairs().start_rejoin(machine),
            Step::Search => self.joins().start_search(machine),
            Step::SearchAsSuccessor => self.confirm_removal(machine),
            Step::Resume => self.start(machine),
            step => Err(Violation(format!("machine {machine} begins with the step {step:?}"))),
        }
    }

    /// The next step of a machine's start.
    pub(crate) fn next_step(&mut self, machine: usize, answer: Option<&StepResult>) -> Step {
        let has_data = self.slots[machine].identity.is_some() || self.env.damaged.contains_key(&machine);
        let directory = Directory {
            data: if has_data { Data::Complete } else { Data::None },
            is_repairing: self.repairs().is_repairing(machine),
            predecessor: self.predecessor(machine),
            ..Directory::default()
        };
        let flags = Flags {
            has_join: self.joining.is_some(),
            restore_if_empty: self.joining.as_ref().is_some_and(|joining| joining.has_backups.is_some()),
            is_after_first: machine > 0,
            ..Flags::default()
        };
        next_step(&directory, flags, answer)
    }

    /// Starts the member of a machine, unless it runs or must stay off.
    pub(crate) fn start(&mut self, machine: usize) -> Checked {
        self.enter_history(machine);
        let has_operator = self.has_histories();
        let slot = &mut self.slots[machine];
        if slot.process.is_some() || slot.removed || self.healed && self.kept_off.contains(&machine) {
            return Ok(());
        }
        if self.env.damaged.get(&machine).is_some_and(|damage| damage.is_fatal) {
            return self.repairs().fail_to_start(machine);
        }
        let Some(identity) = slot.identity.clone() else { return Ok(()) };
        let disk = slot.disk.restart();
        slot.disk = disk.clone();
        if has_operator && data_dir(&disk).state().is_ok_and(|state| state.distrust.outdated.is_some()) {
            return Ok(());
        }
        self.env.starts[machine] += 1;
        let process_id = self.env.process_on(machine);
        let clock = Clock::new(self.env.queue.now, slot.drift);
        let first_unsynced = slot.first_unsynced.take();
        let damaged = disk.take_damage();
        let env = &mut *self.env;
        let start = || {
            let member = Rc::new(Member::start(disk, process_id, &identity, clock, first_unsynced, env)?);
            if damaged {
                // The checks must know at once whether the damage matters. `cold_damage` waits for the scrub
                // instead.
                let checked = member.scrubber.borrow().check_all(&Thread::of_world(&member, None));
                checked.map_err(|error| Halt::Stopped(error.to_string()))?;
            }
            Ok(member)
        };
        // redb panics at some damaged pages.
        let started = match damaged {
            true => {
                catch_unwind(AssertUnwindSafe(start)).unwrap_or_else(|_| Err(Halt::Stopped(String::new())))
            }
            false => start(),
        };
        match started {
            Err(Halt::Stopped(_)) if damaged => {
                self.repairs().note_damage(machine, identity.id, true);
                Ok(())
            }
            Ok(member) => {
                if self.env.damaged.contains_key(&machine) {
                    member.controllers.repairs.note_damage(DAMAGE.to_owned());
                }
                let threads = ThreadName::all(self.env.plan.shards)
                    .map(|name| SimThread::new(&member, name, tasks::perform));
                self.slots[machine].process = Some(Process { threads: threads.collect(), member });
                self.deliver(machine, MemberEvent::Start)
            }
            Err(Halt::Removed) => {
                self.slots[machine].first_unsynced = first_unsynced;
                self.deliver(machine, MemberEvent::Removed(identity.id))
            }
            Err(Halt::Violation(violation)) => Err(violation),
            Err(Halt::Stopped(why)) => Err(Violation(format!("member {} cannot start: {why}", identity.id))),
        }
    }

    /// Ends the process on a machine. With `power`, unsynced data is lost.
    pub(crate) fn power_off(&mut self, machine: usize, power: bool) {
        let slot = &mut self.slots[machine];
        if let Some(Process { member, threads }) = slot.process.take() {
            slot.first_unsynced = slot.first_unsynced.into_iter().chain(member.first_unsynced()).min();
            let is_before = |name: ThreadName, pause| threads[name.index()].suspended_before() == Some(pause);
            let syncs = is_before(ThreadName::Log, Pause::Sync);
            let flushes = is_before(ThreadName::Flush, Pause::Flush);
            // This drops their stacks, with the locks that they hold.
            drop(threads);
            // The process may end in the middle of a write.
            if syncs && self.env.random.one_in(2) {
                slot.disk.set_failure(DiskFailure::KillInSync(0));
                let _ = member.log_writer.borrow_mut().sync();
            } else if flushes && self.env.random.one_in(2) {
                self.env.fault_counts.count(Fault::TornFlush);
                slot.disk.set_failure(DiskFailure::KillInSync(self.env.random.below(3)));
                let _ = member.engine.backend().flush();
            }
            slot.disk.kill();
            self.env.miss_counts.before_crash += member.disk_reads.len() as u64;
            let id = member.id;
            let process_id = member.process_id;
            drop(member);
            for watcher in &mut self.watchers {
                watcher.stream.take_if(|(at, ..)| *at == process_id);
            }
            self.close_connections(id);
        }
        let slot = &mut self.slots[machine];
        if power || slot.disk.is_cache_stale() {
            slot.disk.lose_power(&mut self.env.random);
        }
        slot.paused_until = 0;
    }

    /// Some members notice at once that a process has ended, since its connections are closed.
    fn close_connections(&mut self, id: u64) {
        for machine in 0..MACHINES {
            if self.slots[machine].process.is_some() && self.env.random.one_in(2) {
                let from = self.env.machines.get(&id).copied().unwrap_or(machine);
                if !self.env.network.link(from, machine).cut && !self.env.network.link(machine, from).cut {
                    let delay = MILLISECOND + self.env.random.below(5 * MILLISECOND);
                    let event = MemberEvent::PeerClosed(raft::NodeId(id));
                    self.env.queue.after(delay, Event::Member(self.env.process_on(machine), event));
                }
            }
        }
    }
}
