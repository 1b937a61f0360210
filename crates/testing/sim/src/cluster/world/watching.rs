//! Watchers take their steps: they connect to a member, and receive what it has for them.

use std::task::{Context, Poll};

use api::Method;
use service::flow::Reads;
use service::watches::{self, HubStream as _};
use service::{Call, access};
use watch::Hub;

use super::World;
use crate::cluster::checks::{Checked, Violation, ensure};
use crate::cluster::event::{Event, ThreadName};
use crate::cluster::plan::{Fault, MILLISECOND, SECOND, Time};
use crate::cluster::request_handler;
use crate::cluster::streams::Stream;

/// What a watcher found on its stream.
enum StreamState {
    /// There is no response left. The stream wakes the watcher when there is one.
    Empty,
    HasMore,
    /// A step through history is repeated at this time.
    WaitsForDisk(Time),
    Canceled,
}

impl World {
    pub(super) fn step_watcher(&mut self, number: usize, step: u64) -> Checked {
        if self.watchers[number].step != step {
            return Ok(());
        }
        let Some(((machine, start), shard, stream)) = self.watchers[number].stream else {
            self.connect_watcher(number);
            return Ok(());
        };
        let slot = &mut self.slots[machine];
        let Some(process) = slot.process.as_mut().filter(|_| self.env.starts[machine] == start) else {
            self.watchers[number].stream = None;
            self.connect_watcher(number);
            return Ok(());
        };
        if slot.paused_until > self.env.queue.now {
            self.env.queue.at(slot.paused_until, Event::Watcher(number, step));
            return Ok(());
        }
        if process.thread(ThreadName::Shard(shard)).suspended_before().is_some() {
            // The thread of its connection is in the middle of a task.
            self.env.queue.after(50 + self.env.random.below(200), Event::Watcher(number, step));
            return Ok(());
        }
        if self.watchers[number].deferred.as_ref().is_some_and(|(_, due)| *due > self.env.queue.now) {
            return Ok(());
        }
        let lost = !self.healed && self.env.plan.allows(Fault::WatchLoss) && self.env.random.one_in(150);
        let mut watchers = std::mem::take(&mut self.watchers);
        let watcher = &mut watchers[number];
        let waker = watcher.waker.clone();
        let disk = self.slots[machine].disk.clone();
        let state = self.inspect(machine, |thread| {
            let stream = Stream { thread, shard: &thread.member.shards[shard], id: stream };
            if let Some((step, _)) = watcher.deferred.take()
                && let Err(error) = stream.repeat(&step)
            {
                ensure!(disk.has_failed(), "history cannot be read again: {error}");
                stream.close();
                return Ok(StreamState::Canceled);
            }
            if thread.env(|env| env.random.one_in(12)) {
                stream.with(Hub::request_progress);
            }
            if thread.env(|env| env.random.one_in(12)) {
                let is_behind = thread.env(|env| env.random.one_in(2));
                stream.with(|hub, id, _| hub.set_behind(id, is_behind));
            }
            // The connection has room for so many responses, perhaps for none; others wait.
            for _ in 0..thread.env(|env| env.random.below(9)) {
                if !lost && let Some(step) = stream.take_deferred_step() {
                    let due = thread.env(|env| env.now() + env.disk_wait());
                    watcher.deferred = Some((step, due));
                    return Ok(StreamState::WaitsForDisk(due));
                }
                match Reads::of(thread).without_waiting(|| stream.poll_next(&mut Context::from_waker(&waker)))
                {
                    Poll::Pending => return Ok(StreamState::Empty),
                    Poll::Ready(None) if disk.has_failed() => {
                        stream.close();
                        return Ok(StreamState::Canceled);
                    }
                    Poll::Ready(None) => return Err(Violation("history cannot be read".to_owned())),
                    Poll::Ready(Some(frame)) => {
                        let message = frame.to_message();
                        if !lost && !thread.env(|env| watcher.receive(&message, &env.checks))? {
                            stream.close();
                            return Ok(StreamState::Canceled);
                        }
                    }
                }
            }
            if lost {
                // The connection breaks, and responses under way are lost.
                stream.close();
            }
            Ok(StreamState::HasMore)
        });
        self.watchers = watchers;
        self.wake_threads(machine);
        let World { env, watchers, .. } = self;
        let watcher = &mut watchers[number];
        let random = &mut env.random;
        match state.unwrap_or(Ok(StreamState::Canceled))? {
            _ if lost => {
                env.fault_counts.count(Fault::WatchLoss);
                watcher.stream = None;
                watcher.step += 1;
                // It reconnects soon, or so late that its revision may be compacted.
                let away = if random.one_in(2) { SECOND } else { random.below(20 * SECOND) };
                // It may resume from the oldest revision that exists.
                if random.one_in(4) && env.checks.compacted > 0 {
                    watcher.next = env.checks.compacted;
                }
                env.queue.after(away, Event::Watcher(number, watcher.step));
            }
            StreamState::Canceled => {
                watcher.stream = None;
                watcher.step += 1;
                env.queue.after(SECOND, Event::Watcher(number, watcher.step));
            }
            StreamState::HasMore => {
                env.queue.after(random.below(20 * MILLISECOND), Event::Watcher(number, step));
            }
            StreamState::WaitsForDisk(due) => {
                env.miss_counts.of_watches += 1;
                env.queue.at(due, Event::Watcher(number, step));
            }
            StreamState::Empty => {}
        }
        Ok(())
    }

    /// Opens a watcher's stream on some member.
    fn connect_watcher(&mut self, number: usize) {
        let up = self.serving();
        self.watchers[number].step += 1;
        let step = self.watchers[number].step;
        if up.is_empty() {
            self.env.queue.after(SECOND, Event::Watcher(number, step));
            return;
        }
        let machine = up[self.env.random.below(up.len() as u64) as usize];
        let process_id = self.env.process_on(machine);
        let shard = number % self.env.plan.shards;
        let Some(process) = &mut self.slots[machine].process else { return };
        if process.thread(ThreadName::Shard(shard)).suspended_before().is_some() {
            self.env.queue.after(MILLISECOND, Event::Watcher(number, step));
            return;
        }
        let request = self.watchers[number].request();
        let opened = self.inspect(machine, |thread| {
            let stream = Stream::open(thread, &thread.member.shards[shard]);
            let identity = access::identify(thread, &Call::new(Method::Watch, request_handler::root()));
            watches::create(thread, &stream, identity, &request, |_| true);
            stream.id
        });
        self.wake_threads(machine);
        self.watchers[number].stream = opened.map(|stream| (process_id, shard, stream));
        self.env.queue.after(MILLISECOND, Event::Watcher(number, step));
    }
}
