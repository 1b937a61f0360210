//! The simulated clock, network and disk of a member's pipeline, and the checks of what passes through it.

use std::time::{Duration, Instant};

use api::etcdserverpb::AlarmType;
use apply::snapshot::Installed;
use apply::{Evidence, Failure, Machine};
use engine::{AppliedEntry, Engine, Error, Host, Leadership, Pause, RequestId, Synced};
use parking_lot::{Mutex, MutexGuard};
use peer::AppendBatcher;
use raft::{Body, Message, NodeId, Persist, Raft, Ready, Recovery, Refusal, Snapshot};
use wal::DiskFile;

use super::checks::{Checked, Violation, ensure};
use super::env::Env;
use super::event::{Event, MemberEvent, ThreadName};
use super::executor::Task;
use super::member::{Member, body_path, data_dir};
use super::network::machine_at;
use super::plan::{Fault, MILLISECOND, SECOND, Time};
use super::sim_thread::Thread;

impl Host for Thread<'_> {
    fn engine(&self) -> &Engine {
        &self.member.engine
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.env(|env| self.member.clock.get().read(env.now())))
    }

    fn queue_messages(&self, messages: Vec<Message>, raft: &Raft) {
        let checked = self.member.check_commit(raft.hard_state().commit.0);
        self.env(|env| env.check(checked));
        for message in messages {
            if matches!(message.body, Body::Snapshot(_)) {
                self.send_snapshot(message);
                continue;
            }
            let to = message.to;
            let is_append = matches!(message.body, Body::Append { .. });
            let can_defer = is_append && raft.can_defer_append(to);
            self.member
                .with_batcher(self, to, |batcher, now, ready| batcher.add(message, can_defer, now, ready));
        }
    }

    /// Does nothing: `queue_messages` has sent them, and the network's delay covers this step.
    fn send_queued(&self) {}

    /// No simulated member breaks the protocol. A removed one may go on sending for a while, and one whose
    /// disk was copied may lack entries.
    fn refused(&self, from: NodeId, why: Refusal) {
        let was_copied = || self.env(|env| env.checks.copied.is_some_and(|(id, _)| id == self.member.id));
        if why != Refusal::UnknownSender && !(why == Refusal::LostEntries && was_copied()) {
            let what = format!("member {:x} refused member {:x}: {why}", self.member.id, from.0);
            self.env(|env| env.check(Err(Violation(what))));
        }
    }

    fn recovery_changed(&self, recovery: Option<Recovery>) {
        controllers::leadership::lost_entries::record(
            &data_dir(&self.member.disk),
            &self.member.controllers.leadership,
            recovery,
        );
    }

    fn has_etcd_peer(&self) -> bool {
        self.oldest_known_etcd().is_some()
    }

    fn allows_learners(&self) -> bool {
        self.member.etcd.is_none() && self.member.controllers.settings.max_learners > 0
    }

    fn query_etcd(&self, learner: u64, entry: raft::Index) -> Evidence {
        self.find_evidence(learner, entry)
    }

    /// Whoever goes by this must be right in both cases.
    fn is_connected(&self, _id: NodeId) -> bool {
        self.env(|env| env.plan.stays_connected || env.random.one_in(2))
    }

    fn keeps_quorum(&self, change: &raft::ConfChange) -> bool {
        controllers::membership::keeps_quorum(self, change)
    }

    fn make_snapshot(&self, to: NodeId) {
        if !self.member.controllers.snapshots.request(self, to) {
            return;
        }
        let check = Task::new(move |thread| {
            Box::pin(async move {
                let is_permitted = controllers::corruption::copies::may_send_snapshot(thread, to.0).await;
                thread.after(|_| 1, MemberEvent::MakeSnapshot(to, is_permitted));
                Ok(())
            })
        });
        self.after(|env| env.random.below(50 * MILLISECOND), MemberEvent::Spawn(0, check));
    }

    fn install(&self, machine: &mut Machine, snapshot: &Snapshot) -> Result<Installed, Failure> {
        let member = &self.member;
        let meta = &snapshot.meta;
        let path = body_path(meta.index);
        let installed =
            member.controllers.snapshots.install(machine, meta.index, &member.controllers.compaction)?;
        let _ = wal::Disk::remove(&member.disk, &path);
        member.disk_reads.note_snapshot();
        self.env(|env| {
            env.add_to_trace(&[8, member.id, meta.index.0, installed.revision as u64]);
            env.fault_counts.count(Fault::Snapshot);
            let checks = &mut env.checks;
            let checked = checks
                .check_revision(member.id, meta.index.0, installed.revision)
                .and_then(|()| checks.check_leases(member.id, meta.index.0, &member.shared().lessor.lock()))
                .and_then(|()| checks.check_conf(member.id, meta.index.0, machine.conf_state()))
                .and_then(|()| checks.floors.check(member.id, meta.index.0, member.shared()))
                .and_then(|()| checks.compare_hash(member.id, &member.shared().store, installed.revision));
            env.check(checked);
        });
        Ok(installed)
    }

    fn discard(&self, files: Vec<Box<dyn DiskFile>>) {
        drop(files);
    }

    fn leadership_changed(&self, before: Leadership, now: Leadership) {
        self.member.controllers.leadership.follow(before, now, self.now());
        self.env(|env| {
            env.add_to_trace(&[4, self.member.id, now.term, now.leader]);
            if now.leads && (!before.leads || before.term != now.term) {
                let checked = env.checks.check_leader(self.member.id, now.term, &self.member.log.borrow());
                env.check(checked);
            }
        });
    }

    fn applied(&self, applied_entry: &AppliedEntry<'_>) {
        let checked = self.env(|env| self.member.check_applied(applied_entry, env));
        self.env(|env| env.check(checked));
    }

    fn compaction_applied(&self) {}

    fn leases_expired(&self, leases: usize) {
        self.env(|env| env.fault_counts.0[Fault::LeaseExpiry as usize] += leases as u64);
    }

    fn log_is_busy(&self, busy: bool) {
        let wait = &self.member.controllers.leadership.wal_wait;
        if busy { wait.begin(self.now()) } else { wait.end(self.now()) }
    }

    fn log_synced(&self, synced: &Synced) {
        let member = &self.member;
        member.controllers.leadership.placement.synced(synced.syncing);
        self.env(|env| {
            env.add_to_trace(&[5, member.id, synced.last.map_or(0, |id| id.0)]);
            let mut unsynced = member.unsynced.borrow_mut();
            while unsynced.front().is_some_and(|persist| Some(persist.id) <= synced.last) {
                let Some(persist) = unsynced.pop_front() else { return };
                let checked = env.checks.record_durable(member.process_id.0, member.id, &persist);
                env.check(checked);
            }
        });
    }

    fn watchers_changed(&self, _before: watch::Counts, _now: watch::Counts) {}

    fn timeout(&self, since: Duration) -> Error {
        controllers::leadership::explain_timeout(self, since)
    }

    fn shard_stall(&self) -> u64 {
        let blocked = self.member.shards.iter().map(|shard| &shard.blocked);
        blocked.filter_map(|ticks| ticks.replace(ticks.get().map(|ticks| ticks + 1))).max().unwrap_or(0)
    }

    /// Lets other threads run here, at random.
    fn pause(&self, before: Pause) {
        self.check_lease_clocks();
        let machine = self.member.process_id.0;
        let time = self.env(|env| match before {
            Pause::Step => match env.random.below(1000) {
                0 => env.random.below(20 * MILLISECOND),
                1..50 => env.random.below(300),
                _ => 0,
            },
            Pause::Sync => MILLISECOND / 4 + env.random.below(3 * MILLISECOND) + env.sync(machine),
            Pause::Apply => 20 + env.random.below(200) + env.apply_delay[machine],
            Pause::Flush => MILLISECOND + env.random.below(20 * MILLISECOND) + 2 * env.sync(machine),
        });
        if time > 0 {
            self.sleep(time, before);
        }
    }

    fn lock<'a, T: ?Sized>(&self, lock: &'a Mutex<T>) -> MutexGuard<'a, T> {
        loop {
            if let Some(guard) = lock.try_lock() {
                return guard;
            }
            assert_ne!(self.name, ThreadName::World, "no thread runs while the world waits");
            let time = self.env(|env| 10 + env.random.below(100));
            self.sleep(time, Pause::Step);
        }
    }

    fn observe_ready(&self, ready: &Ready) {
        if let Some(persist) = &ready.persist {
            let checked = self.env(|env| self.member.check_write(persist, env));
            self.env(|env| env.check(checked));
        }
    }
}

impl Thread<'_> {
    /// Schedules an event of this member, if this process still runs then.
    pub(crate) fn after(&self, delay: impl FnOnce(&mut Env) -> Time, event: MemberEvent) {
        self.env(|env| {
            let delay = delay(env);
            env.queue.after(delay, Event::Member(self.member.process_id, event));
        });
    }

    /// Sends a snapshot with its body. The transfer fails if no response arrives within some seconds.
    fn send_snapshot(&self, message: Message) {
        let member = &self.member;
        let to = message.to;
        let Some(state) = member.controllers.snapshots.begin_transfer(self, &message) else { return };
        let body = state.view.stream(&state.layout, Vec::new());
        let meta = state.view.meta();
        self.env(|env| {
            let now = env.now();
            env.check(env.checks.check_conf(member.id, meta.index.0, &meta.conf_state));
            env.add_to_trace(&[10, member.id, to.0, meta.index.0]);
            member.transfers.borrow_mut().insert(to.0, now);
            let slow = env.random.below(200 * MILLISECOND);
            let mut timeout = slow;
            if let (Ok(body), Some(&machine)) = (body, env.machines.get(&to.0))
                && let Some(time) = env.network.send(member.process_id.0, machine, now, &mut env.random)[0]
            {
                let event = MemberEvent::SnapshotBody(Box::new(message), body, member.process_id, now);
                env.queue.at(time + slow, Event::Member(env.process_on(machine), event));
                timeout = 5 * SECOND;
            }
            env.queue
                .after(timeout, Event::Member(member.process_id, MemberEvent::SnapshotSent(to, now, false)));
        });
    }

    /// When a new leader starts the clocks of leases, none has more time left than the last checkpoint before
    /// its term says. There may be a later one by the next leader, which this one has not heard of yet.
    fn check_lease_clocks(&self) {
        let Some(index) = self.member.begins_term.take() else { return };
        let now = self.now();
        let lessor = self.member.shared().lessor.lock();
        if !lessor.is_primary() {
            return;
        }
        self.env(|env| {
            for (id, (ttl, remaining)) in env.checks.leases_at(index).clone() {
                let most = if remaining > 0 { remaining } else { ttl };
                let left = lessor.time_to_live(lease::LeaseId(id), now).map_or(0, |left| left.remaining);
                if left > most {
                    let what =
                        format!("lease {id} has {left} s at a new leader, {most} at the most by the log");
                    env.check(Err(Violation(what)));
                }
            }
        });
    }
}

impl Member {
    /// Checks a write that raft wants.
    fn check_write(&self, persist: &Persist, env: &mut Env) -> Checked {
        let mut log = self.log.borrow_mut();
        env.checks.check_write(self.id, &log, persist)?;
        log.write(persist);
        env.add_to_trace(&[2, self.id, persist.id.0, log.last()]);
        self.unsynced.borrow_mut().push_back(persist.clone());
        Ok(())
    }

    /// A leader commits by counting copies of entries of its own term only (Raft paper, 5.4.2). A member that
    /// was elected since the last call may have learned of older commits as a follower.
    fn check_commit(&self, commit: u64) -> Checked {
        let status = self.engine.status();
        let term = status.is_leader().then(|| status.term());
        let (last_commit, last_term) = self.last_commit.replace((commit, term));
        let entry_term = self.log.borrow().term(commit);
        ensure!(
            term.is_none() || term != last_term || commit <= last_commit || entry_term == term,
            "member {} leads in term {term:?} and commits up to entry {commit} of term {entry_term:?}",
            self.id
        );
        Ok(())
    }

    fn check_applied(&self, applied_entry: &AppliedEntry<'_>, env: &mut Env) -> Checked {
        let AppliedEntry { entry, applied, before, .. } = applied_entry;
        let index = entry.index.0;
        let now = env.now();
        env.checks.check_applied(self.id, entry, applied, now)?;
        env.checks.floors.check(self.id, index, self.shared())?;
        env.add_to_trace(&[7, self.id, index, self.shared().store.current_revision() as u64]);
        let begins_term = self.log.borrow().term(index - 1) != Some(entry.term.0);
        self.begins_term.set(begins_term.then_some(index));
        if may_change_leases(&entry.data) {
            env.checks.check_leases(self.id, index, &self.shared().lessor.lock())?;
        }
        if before.is_some() {
            let cluster = self.shared().cluster.get();
            env.checks.check_conf_change(self.id, index, &cluster.conf_state)?;
            let added = cluster.members.values().filter(|member| !env.machines.contains_key(&member.id));
            env.added.extend(added.map(|member| (member.id, machine_at(&member.peer_urls[0]))));
            if cluster.removed.contains(&self.id) {
                env.queue
                    .after(1000 * MILLISECOND, Event::Member(self.process_id, MemberEvent::Removed(self.id)));
            }
        }
        for alarm in self.shared().alarms.get().get(AlarmType::Corrupt.into()) {
            let id = alarm.member_id;
            ensure!(
                env.corrupt == Some(id),
                "entry {index} raises the alarm CORRUPT for the healthy member {id:x}"
            );
        }
        if self.proposed.borrow_mut().remove(&RequestId(applied.id)) {
            env.checks.check_acknowledged(index, &env.machines)?;
        }
        Ok(())
    }

    /// Gives a peer's batcher something to do, sends the messages that are ready, and schedules the sending
    /// of the rest.
    pub(crate) fn with_batcher(
        &self,
        thread: &Thread<'_>,
        to: NodeId,
        act: impl FnOnce(&mut AppendBatcher, Instant, &mut Vec<Message>),
    ) {
        let now = thread.now();
        let mut ready = Vec::new();
        let mut batchers = self.batchers.borrow_mut();
        let batcher = batchers.entry(to.0).or_default();
        let was_due = batcher.due();
        act(batcher, self.started + now, &mut ready);
        thread.env(|env| ready.into_iter().for_each(|message| self.send(message, env)));
        if let Some(due) = batcher.due().filter(|due| Some(*due) != was_due) {
            let wait = due.saturating_duration_since(self.started + now);
            let wait = self.clock.get().real_time(wait.as_micros() as Time) + 2;
            thread.after(|_| wait, MemberEvent::SendDeferred(to));
        }
    }

    /// Sends a message.
    fn send(&self, message: Message, env: &mut Env) {
        let to = message.to;
        let Some(&machine) = env.machines.get(&to.0) else { return };
        env.add_to_trace(&[3, self.id, to.0, message.term.0]);
        let checked = self.check_vote_request(&message, env);
        env.check(checked);
        // Encoding every message would slow all runs down.
        if env.trace.is_multiple_of(61) {
            env.check(check_encoding(&message));
        }
        let receiver = env.process_on(machine);
        let now = env.now();
        let [mut first, second] = env.network.send(self.process_id.0, machine, now, &mut env.random);
        if let Body::Append { entries, .. } = &message.body {
            let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
            let link = env.network.link(self.process_id.0, machine);
            first = first.filter(|_| bytes == 0 || !link.drops_large).map(|at| link.queue_append(bytes, at));
        }
        // A transport may deliver a message twice if raft ignores the second copy. Raft would append a
        // proposal again, so the streams never send one twice.
        if let Some(time) = second.filter(|_| !matches!(message.body, Body::Propose { .. })) {
            env.queue.at(
                time,
                Event::Member(receiver, MemberEvent::Messages(vec![(self.process_id, message.clone())])),
            );
        }
        match first {
            Some(time) => env
                .queue
                .at(time, Event::Member(receiver, MemberEvent::Messages(vec![(self.process_id, message)]))),
            // Sometimes the stream breaks, and the sender notices.
            None if env.random.one_in(20) => {
                env.queue.after(MILLISECOND, Event::Member(self.process_id, MemberEvent::Unreachable(to)));
            }
            None => {}
        }
    }

    /// A candidate's term and its vote for itself are durable before it asks for votes, or it could vote for
    /// another one after a restart.
    fn check_vote_request(&self, message: &Message, env: &Env) -> Checked {
        let durable = env.checks.durable[self.process_id.0].hard_state;
        ensure!(
            !matches!(message.body, Body::Vote(_))
                || durable.term > message.term
                || durable.term == message.term && durable.vote == Some(NodeId(self.id)),
            "member {} asks for votes in term {}, and its disk has {durable:?}",
            self.id,
            message.term
        );
        Ok(())
    }
}

/// The receiver reads what the sender has written.
fn check_encoding(message: &Message) -> Checked {
    let decoded = Message::decode(&message.encode());
    ensure!(decoded.as_ref() == Ok(message), "{message:?} arrives as {decoded:?}");
    Ok(())
}

/// True if an entry may change leases, by its first field.
fn may_change_leases(data: &[u8]) -> bool {
    // Fields 8, 9 and 11 of `InternalRaftRequest`, as length-delimited.
    matches!(data.first(), Some(0x42 | 0x4a | 0x5a))
}
