//! The tasks of a member's threads. Each calls the same step of the pipeline as the server's thread does.

use std::io::Cursor;
use std::time::Duration;

use apply::Failure;
use controllers::ControllerFailure;
use controllers::compaction::compactor::NextStep;
use controllers::snapshots::SnapshotError;
use engine::{FlushPolicy, Pause};
use raft::{Body, Message, NodeId, Snapshot};

use super::checks::{Violation, ensure};
use super::event::{Event, MemberEvent, ProcessId};
use super::member::{Done, Halt, Member, body_path, target};
use super::plan::{MILLISECOND, SECOND, Time};
use super::request_handler;
use super::sim_thread::Thread;

/// How often flusher and compactor look for work.
const BACKGROUND_INTERVAL: Time = 500 * MILLISECOND;

/// How often a shard looks for requests that have waited too long.
const SWEEP_INTERVAL: Time = 100 * MILLISECOND;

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
                engine::apply_waiting(thread).map_err(|error| Halt::Stopped(error.to_string()))?;
                // Calls that came meanwhile need no other task: this one has applied everything.
                self.engine.apply_queue().take_call();
                return Ok(());
            }
            MemberEvent::Flush => return self.flush(thread),
            MemberEvent::Compact => return self.compact(thread),
            MemberEvent::ReadLog => {
                for read in self.engine.log_reads().take_now() {
                    let disk = thread.env(|env| env.sync_time[self.process_id.0].min(10 * MILLISECOND));
                    thread.sleep_randomly(2 * (MILLISECOND + disk));
                    engine::read_log(thread, &self.log_reader, read)?;
                }
                return Ok(());
            }
            MemberEvent::ReadDisk(number) => {
                thread.repeat_read(number);
                return Ok(());
            }
            MemberEvent::Scrub => return self.scrub(thread),
            MemberEvent::MakeSnapshot(to, false) => self.controllers.snapshots.fail(thread, to),
            MemberEvent::MakeSnapshot(to, true) => {
                let format = thread.env(|env| env.plan.snapshot_format);
                self.controllers.snapshots.take(thread, to, format, || {
                    thread.sleep(MILLISECOND, Pause::Step);
                    true
                })
            }
            MemberEvent::Messages(messages) => {
                self.receive(thread, messages);
                if self.just_resumed.take() {
                    thread.sleep_randomly(500);
                }
            }
            MemberEvent::SnapshotBody(message, body, from, began) => {
                let arrived =
                    thread.admit_message(from, &message) && self.receive_snapshot(thread, *message, &body)?;
                self.answer_snapshot(thread, from, began, arrived);
            }
            MemberEvent::SnapshotSent(to, began, arrived) => {
                if self.transfers.borrow().get(&to.0) == Some(&began) {
                    self.transfers.borrow_mut().remove(&to.0);
                    self.controllers.snapshots.sent(thread, to, arrived);
                }
            }
            MemberEvent::SendDeferred(to) => {
                self.with_batcher(thread, to, |batcher, now, ready| batcher.release(now, ready));
                return Ok(());
            }
            MemberEvent::PeerClosed(id) => {
                self.controllers.disconnect(id.0);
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
                } else if let Some(at) = shard_thread.shard.next_round() {
                    let wait = at.saturating_sub(engine::Host::now(thread)).as_micros() as Time;
                    thread.after(|_| self.clock.get().real_time(wait) + 2, MemberEvent::PollShard(shard));
                }
                return Ok(());
            }
            MemberEvent::Sweep(shard) => {
                if let wait @ 1.. = thread.env(|env| env.shard_wait) {
                    self.shards[shard].blocked.set(Some(0));
                    thread.sleep_randomly(wait);
                    self.shards[shard].blocked.set(None);
                }
                self.shards[shard].shard.sweep(thread, thread.env(|env| env.plan.request_timeout()));
                let auth = &self.shared().auth;
                let mut rights = self.shards[shard].watch_rights.borrow_mut();
                rights.begin_round(auth);
                if rights.has_more() {
                    let revision = self.shared().store.current_revision();
                    self.shards[shard].shard.hub(thread, |hub| rights.continue_round(auth, hub, revision));
                }
                thread.after(|_| self.clock.get().real_time(SWEEP_INTERVAL), MemberEvent::Sweep(shard));
                return Ok(());
            }
            MemberEvent::ResumeThread(_)
            | MemberEvent::Removed(_)
            | MemberEvent::GiveWay(_)
            | MemberEvent::RestartForRepair => {}
        }
        engine::drive(thread);
        Ok(())
    }

    fn start_timers(&self, thread: &Thread<'_>) {
        thread.after(|env| env.random.below(env.plan.tick), MemberEvent::Tick);
        thread.after(|env| env.random.below(BACKGROUND_INTERVAL), MemberEvent::Flush);
        thread.after(|env| env.random.below(BACKGROUND_INTERVAL), MemberEvent::Compact);
        thread.after(|env| env.plan.scrub_interval, MemberEvent::Scrub);
        for shard in 0..self.shards.len() {
            thread.after(|env| env.random.below(SWEEP_INTERVAL), MemberEvent::Sweep(shard));
        }
        controllers::resume(thread, false);
        thread.spawn(|thread| {
            let fail = move |failure| match failure {
                ControllerFailure::RemovedForRepair(_) => thread.after(|_| 1, MemberEvent::RestartForRepair),
                ControllerFailure::OtherCluster(reason) | ControllerFailure::Untrusted(reason) => {
                    thread.after(|_| 1, MemberEvent::GiveWay(reason));
                }
                failure => thread.env(|env| env.check(Err(Violation(format!("a member fails: {failure}"))))),
            };
            Box::pin(async move {
                clock::race(controllers::run(thread, fail), thread.member.controllers.backups.serve(thread))
                    .await;
                Ok(())
            })
        });
        // Committed entries of the log are applied, and a lone voter leads, before the first tick.
        self.engine.inbox().tick(1, false);
    }

    fn tick(&self, thread: &Thread<'_>) {
        self.ticker.borrow_mut().tick(thread);
        thread.after(|env| self.clock.get().real_time(env.plan.tick), MemberEvent::Tick);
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
            entries_per_record: env.plan.snapshot_count,
            catch_up_entries: env.plan.catch_up,
        });
        for index in self.controllers.snapshots.remove_stale(thread) {
            let _ = wal::Disk::remove(&self.disk, &body_path(index));
        }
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
        let delay = match self.compactor.borrow_mut().step(thread)? {
            NextStep::AfterThrottle | NextStep::AfterSleep => (10 * MILLISECOND, 50 * MILLISECOND),
            NextStep::OnRequest => (2 * SECOND, 1),
        };
        thread.after(|env| delay.0 + env.random.below(delay.1), MemberEvent::Compact);
        Ok(())
    }

    /// No fault but damage may look like damage to the scrub.
    fn scrub(&self, thread: &Thread<'_>) -> Done {
        let damage = || self.controllers.repairs.damage(self.engine.backend());
        let before = damage();
        let wait = self.scrubber.borrow_mut().step(thread);
        let is_damaged = thread.env(|env| env.damaged.contains_key(&self.process_id.0));
        ensure!(
            is_damaged || damage() == before,
            "the scrub of the healthy member {} finds {:?}",
            self.id,
            damage()
        );
        thread.after(|_| wait.as_micros() as Time, MemberEvent::Scrub);
        Ok(())
    }

    // ---- snapshots ----

    /// Receives a snapshot. Returns false if it is refused.
    fn receive_snapshot(&self, thread: &Thread<'_>, message: Message, body: &[u8]) -> Result<bool, Halt> {
        let prepare = |snapshot: &Snapshot| -> Result<_, SnapshotError> {
            let index = snapshot.meta.index;
            self.disk.write_whole(&body_path(index), body)?;
            let backend = self.engine.backend();
            let target = target(&self.disk, index);
            if !body.starts_with(backend::PAIRS_MAGIC) {
                return Ok(apply::snapshot::prepare(backend, Cursor::new(body), snapshot, target)?);
            }
            let has_dictionary = body.windows(12).any(|bucket| bucket == b"dictionaries");
            thread.env(|env| env.dictionaries += u64::from(has_dictionary));
            let incoming = apply::snapshot::receive_pairs(backend, &mut &*body, snapshot.into(), target)?;
            Ok(apply::snapshot::load(incoming, snapshot.meta.clone())?)
        };
        match self.controllers.snapshots.receive(thread, message, prepare, || ()) {
            Ok(()) => Ok(true),
            Err(SnapshotError::Io(error)) => Err(Halt::Stopped(error.to_string())),
            // Its disk failed. It refuses the snapshot and goes on.
            Err(
                SnapshotError::State(Failure::Backend(backend::Error::Storage(_))) | SnapshotError::InboxFull,
            ) => Ok(false),
            Err(error) => {
                Err(Violation(format!("member {} was sent a bad snapshot: {error}", self.id)).into())
            }
        }
    }

    /// The sender of a snapshot learns whether it was taken, if the link back works.
    fn answer_snapshot(&self, thread: &Thread<'_>, from: ProcessId, began: Time, taken: bool) {
        thread.env(|env| {
            let now = env.now();
            let back = env.network.send(self.process_id.0, from.0, now, &mut env.random)[0];
            let sent = MemberEvent::SnapshotSent(NodeId(self.id), began, taken && back.is_some());
            env.queue.at(back.unwrap_or(now + SECOND), Event::Member(from, sent));
        });
    }

    // ---- peers ----

    fn receive(&self, thread: &Thread<'_>, messages: Vec<(ProcessId, Message)>) {
        let admitted =
            messages.into_iter().filter(|(sender, message)| thread.admit_message(*sender, message));
        let mut messages: Vec<Message> = admitted.map(|(_, message)| message).collect();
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
