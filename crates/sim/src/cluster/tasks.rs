//! The tasks of a member's threads. Each calls the same step of the pipeline as the server's thread does.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use apply::Failure;
use engine::{FlushPolicy, Pause};
use raft::{Body, Index, Message, NodeId, Snapshot};

use super::admissions::TaskRequest;
use super::checks::Violation;
use super::event::{Event, JoinEvent, MemberEvent, ProcessId, RepairEvent};
use super::member::{Done, Halt, Member, body_path, target};
use super::plan::{MILLISECOND, SECOND, Time};
use super::request_handler;
use super::sim_thread::Thread;

/// How often flusher and compactor look for work.
const BACKGROUND_INTERVAL: Time = 500 * MILLISECOND;

/// How often a shard looks for requests that have waited too long.
const SWEEP_INTERVAL: Time = 100 * MILLISECOND;

/// How long a request may wait in a shard.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Performs one task of a member, on its thread.
pub(crate) fn perform(thread: &Thread<'_>, event: MemberEvent) -> Done {
    thread.member.perform(thread, event)
}

impl Member {
    fn perform(&self, thread: &Thread<'_>, event: MemberEvent) -> Done {
        let inbox = self.engine.inbox();
        match event {
            MemberEvent::Start => self.start_timers(thread),
            MemberEvent::Tick => self.tick(thread),
            MemberEvent::WriteLog => return self.write(thread),
            MemberEvent::Apply => {
                engine::apply_waiting(thread).map_err(Halt::Stopped)?;
                // Calls that came meanwhile need no other task: this one has applied everything.
                self.engine.apply_queue().take_call();
                return Ok(());
            }
            MemberEvent::Flush => return self.flush(thread),
            MemberEvent::Compact => return self.compact(thread),
            MemberEvent::ReadLog => {
                for read in self.engine.log_reads().take_now() {
                    thread.sleep_randomly(2 * MILLISECOND);
                    engine::read_log(thread, &self.log_reader, read)?;
                }
                return Ok(());
            }
            MemberEvent::MakeSnapshot(to) => self.make_snapshot(thread, to)?,
            MemberEvent::Messages(messages) => {
                self.receive(thread, messages);
                if self.just_resumed.take() {
                    thread.sleep_randomly(500);
                }
            }
            MemberEvent::SnapshotBody(message, body, from) => {
                self.receive_snapshot(thread, *message, &body, from)?
            }
            MemberEvent::SnapshotSent(to, arrived) => {
                inbox.call(move |raft| raft.report_snapshot(to, arrived));
            }
            MemberEvent::SendDeferred(to) => {
                self.with_batcher(thread, to, |batcher, now, ready| batcher.release(now, ready));
                return Ok(());
            }
            MemberEvent::PeerClosed(id) => {
                if let Some(tasks) = &self.join_tasks {
                    tasks.disconnect(id.0);
                }
                inbox.call(move |raft| raft.leader_gone(id));
            }
            MemberEvent::Unreachable(id) => inbox.call(move |raft| raft.report_unreachable(id)),
            MemberEvent::ProcessResumed => {
                self.just_resumed.set(true);
                thread.sleep_randomly(200);
            }
            MemberEvent::ClientRequest(token, request) => {
                thread.spawn(move |thread| Box::pin(request_handler::handle(thread, token, *request)));
                return Ok(());
            }
            MemberEvent::Spawn(shard, task) => {
                self.shards[shard].tasks.push(task);
                return Ok(());
            }
            MemberEvent::PollTasks(shard) => {
                std::task::Wake::wake_by_ref(&self.shards[shard].tasks.woken);
                return Ok(());
            }
            MemberEvent::PollShard(shard) => {
                let shard_thread = &self.shards[shard];
                shard_thread.shard.begin_turn();
                if shard_thread.shard.poll(thread, &mut shard_thread.mail.borrow_mut(), &shard_thread.waker) {
                    shard_thread.waker.wake_by_ref();
                }
                return Ok(());
            }
            MemberEvent::Sweep(shard) => {
                self.shards[shard].shard.sweep(thread, REQUEST_TIMEOUT);
                thread.after(|_| self.clock.get().real_time(SWEEP_INTERVAL), MemberEvent::Sweep(shard));
                return Ok(());
            }
            MemberEvent::Admit(request, pending, deadline) => {
                if let Some(tasks) = &self.join_tasks {
                    tasks.admit(*request, pending, deadline);
                }
                return self.run_tasks(thread);
            }
            MemberEvent::GrantRepair(request, from, reply, deadline) => {
                if let Some(tasks) = &self.join_tasks {
                    tasks.grant_repair(*request, from, reply, deadline);
                }
                return self.run_tasks(thread);
            }
            MemberEvent::RunTasks => return self.run_tasks(thread),
            MemberEvent::ResumeTask(reply) => {
                reply.set(());
                return self.run_tasks(thread);
            }
            MemberEvent::ResumeThread(_) | MemberEvent::Removed(_) => {}
        }
        engine::drive(thread);
        Ok(())
    }

    fn start_timers(&self, thread: &Thread<'_>) {
        thread.after(|env| env.random.below(env.plan.tick), MemberEvent::Tick);
        thread.after(|env| env.random.below(BACKGROUND_INTERVAL), MemberEvent::Flush);
        thread.after(|env| env.random.below(BACKGROUND_INTERVAL), MemberEvent::Compact);
        for shard in 0..self.shards.len() {
            thread.after(|env| env.random.below(SWEEP_INTERVAL), MemberEvent::Sweep(shard));
        }
        if self.join_tasks.is_some() {
            thread.after(|_| 1, MemberEvent::RunTasks);
        }
        // Committed entries of the log are applied, and a lone voter leads, before the first tick.
        self.engine.inbox().tick(1, false);
    }

    fn tick(&self, thread: &Thread<'_>) {
        let clock = self.clock.get();
        let (now, timeout) = thread.env(|env| (clock.read(env.now()), env.plan.election_timeout()));
        let elapsed = now - self.last_tick.replace(now);
        let tick = thread.env(|env| env.plan.tick);
        engine::tick(thread, elapsed > tick + timeout);
        thread.after(|_| clock.real_time(tick), MemberEvent::Tick);
    }

    fn write(&self, thread: &Thread<'_>) -> Done {
        let writer = &mut *self.log_writer.borrow_mut();
        loop {
            let mut jobs = self.engine.log_queue().take_now();
            if jobs.is_empty() {
                return Ok(());
            }
            writer.write(thread, &mut jobs)?;
        }
    }

    fn flush(&self, thread: &Thread<'_>) -> Done {
        let policy = thread.env(|env| FlushPolicy {
            max_age: Duration::from_micros(env.plan.flush_age),
            bytes: usize::MAX,
            entries_per_record: env.plan.snapshot_count,
            catch_up_entries: env.plan.catch_up,
        });
        if let Some((flushed, _)) = self.flusher.borrow_mut().flush_if_due(thread, &policy, false)? {
            thread.env(|env| {
                env.add_to_trace(&[9, self.id, flushed.index, flushed.rows as u64]);
                let conf_state = flushed.conf_state.as_deref().and_then(apply::snapshot::conf_state_of);
                let checked = env.checks.check_conf(self.id, flushed.index, &conf_state.unwrap_or_default());
                env.check(checked);
            });
        }
        thread.after(|_| BACKGROUND_INTERVAL, MemberEvent::Flush);
        Ok(())
    }

    fn compact(&self, thread: &Thread<'_>) -> Done {
        let rows = thread.env(|env| 1 + env.random.below(40) as usize);
        let step = self.shared().store.compact_step(rows)?;
        let delay = match step.state {
            mvcc::ProgressState::More => (10 * MILLISECOND, 50 * MILLISECOND),
            mvcc::ProgressState::Done => (2 * SECOND, 1),
        };
        thread.after(|env| delay.0 + env.random.below(delay.1), MemberEvent::Compact);
        Ok(())
    }

    // ---- snapshots: the steps of `server/snapshots/transfer.rs` ----

    fn make_snapshot(&self, thread: &Thread<'_>, to: NodeId) -> Done {
        let taken = apply::snapshot::take(self.engine.backend())?;
        let meta = taken.meta().clone();
        let body = taken.write_to(Cursor::new(Vec::new()))?.into_inner();
        thread.env(|env| {
            let checked = env.checks.check_conf(self.id, meta.index.0, &meta.conf_state);
            env.check(checked);
            env.add_to_trace(&[10, self.id, to.0, meta.index.0, body.len() as u64]);
        });
        // The state may contain entries that raft does not know to be applied yet.
        while self.engine.inbox().applied_index() < meta.index {
            thread.sleep(MILLISECOND, Pause::Step);
        }
        self.snapshot_bodies.borrow_mut().insert(to.0, (meta.index, Arc::new(body)));
        let snapshot = Snapshot { meta, data: Arc::from([]) };
        self.engine.inbox().call(move |raft| raft.provide_snapshot(to, snapshot));
        Ok(())
    }

    /// Receives a snapshot. It is durable and checked before raft gets it.
    fn receive_snapshot(
        &self,
        thread: &Thread<'_>,
        message: Message,
        body: &Arc<Vec<u8>>,
        from: ProcessId,
    ) -> Done {
        let Body::Snapshot(snapshot) = &message.body else { return Ok(()) };
        let meta = &snapshot.meta;
        let applied = Index(self.applied_index());
        self.accepted.borrow_mut().retain(|index, _| *index > applied);
        // Two leaders may send the same one.
        let is_known = self.accepted.borrow().contains_key(&meta.index);
        if meta.index > applied && !is_known {
            let written = self.disk.write_whole(&body_path(meta.index), body);
            written.map_err(|error| Halt::Stopped(error.to_string()))?;
            let target = target(&self.disk, meta.index);
            match apply::snapshot::prepare(self.engine.backend(), Cursor::new(&**body), meta, target) {
                Ok(prepared) => _ = self.accepted.borrow_mut().insert(meta.index, Some(prepared)),
                // Its disk failed. It refuses the snapshot and goes on.
                Err(Failure::Backend(backend::Error::Storage(_))) => {
                    self.answer_snapshot(thread, from, false);
                    return Ok(());
                }
                Err(error) => {
                    let what = format!("member {} was sent a bad snapshot: {error}", self.id);
                    return Err(Violation(what).into());
                }
            }
            let checked = thread.env(|env| env.checks.check_conf(self.id, meta.index.0, &meta.conf_state));
            checked?;
        }
        self.receive(thread, vec![message]);
        engine::drive(thread);
        self.answer_snapshot(thread, from, true);
        Ok(())
    }

    /// The sender of a snapshot learns whether it was taken, if the link back works.
    fn answer_snapshot(&self, thread: &Thread<'_>, from: ProcessId, taken: bool) {
        thread.env(|env| {
            let now = env.now();
            let back = env.network.send(self.process_id.0, from.0, now, &mut env.random)[0];
            let sent = MemberEvent::SnapshotSent(NodeId(self.id), taken && back.is_some());
            env.queue.at(back.unwrap_or(now + SECOND), Event::Member(from, sent));
        });
    }

    // ---- `async` tasks ----

    /// Runs the tasks of a machine that found its cluster by itself, and does what they ask for.
    fn run_tasks(&self, thread: &Thread<'_>) -> Done {
        let Some(tasks) = &self.join_tasks else { return Ok(()) };
        // Other threads may run before this returns.
        let status = engine::status(thread);
        let now = thread.env(|env| env.now());
        let leads = self.engine.status().is_leader();
        let is_damaged = thread.env(|env| env.damaged.contains_key(&self.process_id.0));
        for request in tasks.run(now, leads, is_damaged, self.shared(), status) {
            match request {
                TaskRequest::Linearize(reply) => request_handler::linearize(thread, reply),
                TaskRequest::ChangeMembers(change, term, reply) => {
                    request_handler::change_members(thread, change, term, reply)
                }
                TaskRequest::PublishAttributes(request, reply) => {
                    request_handler::propose_for_task(thread, request, reply)
                }
                TaskRequest::Alarm(request, reply) => {
                    request_handler::propose_for_task(thread, request, reply)
                }
                TaskRequest::AskCondition(url, reply) => thread.env(|env| {
                    let event = RepairEvent::AskCondition(self.process_id, url, reply);
                    env.queue.after(1, Event::Join(JoinEvent::Repair(event)));
                }),
                TaskRequest::HandOver(to) => self.engine.inbox().transfer(NodeId(to)),
                TaskRequest::AnswerRepair(to, reply, answer) => {
                    thread.env(|env| env.answer_repair(self.process_id.0, to, reply, answer));
                }
                TaskRequest::Pause(time, reply) => thread.after(|_| time, MemberEvent::ResumeTask(reply)),
                TaskRequest::AnswerAdmission(pending, answer) => {
                    thread.env(|env| env.answer_admission(self.process_id.0, pending, Some(answer)));
                }
            }
        }
        Ok(())
    }

    // ---- peers ----

    fn receive(&self, thread: &Thread<'_>, mut messages: Vec<Message>) {
        let cluster = self.shared().cluster.get();
        messages.retain(|message| {
            let from = message.from.0;
            if !cluster.removed.contains(&from) || matches!(message.body, Body::TransferLeader) {
                return true;
            }
            // A removed member learns so from the answer, and stops for good.
            thread.env(|env| {
                if let Some(&machine) = env.machines.get(&from) {
                    let sender = env.process_on(machine);
                    env.queue.after(MILLISECOND, Event::Member(sender, MemberEvent::Removed(from)));
                }
            });
            false
        });
        if let Some(tasks) = &self.join_tasks {
            // The peer protocol drops messages to an earlier member on this machine.
            messages.retain(|message| message.to.0 == self.id);
            tasks.note_received(&messages, thread.env(|env| env.now()));
        }
        for message in messages.iter().filter(|message| matches!(message.body, Body::Propose { .. })) {
            self.with_batcher(thread, message.from, |batcher, _, _| batcher.note_proposal());
        }
        self.engine.inbox().receive(&mut messages);
    }
}

impl Thread<'_> {
    /// Lets other threads run for less than `time`.
    fn sleep_randomly(&self, time: Time) {
        let time = self.env(|env| 1 + env.random.below(time));
        self.sleep(time, Pause::Step);
    }
}
