//! Clients take their steps: requests, answers, and pauses.

use super::{MACHINES, PendingRequest, World};
use crate::cluster::checks::Checked;
use crate::cluster::env::Env;
use crate::cluster::event::{Event, MemberEvent};
use crate::cluster::executor::Task;
use crate::cluster::lease_clients::Next;
use crate::cluster::plan::{MILLISECOND, SECOND, Time};
use crate::cluster::requests::{ADMIN, ClientAnswer, ClientRequest, Token};
use crate::cluster::sim_thread::Thread;
use crate::cluster::workload;

/// The longest pause of a client between two requests in a burst.
const BURST_PAUSE: Time = 150 * MILLISECOND;

impl World {
    /// Sends a request to a machine.
    pub(crate) fn send(&mut self, machine: usize, token: Token, request: ClientRequest) {
        let delay = 100 + self.env.random.below(2 * MILLISECOND);
        let event = MemberEvent::ClientRequest(token, Box::new(request));
        self.env.queue.after(delay, Event::Member(self.env.process_on(machine), event));
    }

    /// Sends a request of the administrator, who ignores the response.
    pub(crate) fn send_as_admin(&mut self, machine: usize, request: ClientRequest) {
        self.send(machine, Token { client: ADMIN, step: 0 }, request);
    }

    /// Has a member run one of its duties for the administrator.
    pub(crate) fn run_as_admin(&mut self, machine: usize, work: impl AsyncFnOnce(&Thread<'_>) + 'static) {
        let task = Task::of(work);
        let delay = 100 + self.env.random.below(2 * MILLISECOND);
        let event = MemberEvent::Spawn(self.env.random.below(self.env.plan.shards as u64) as usize, task);
        self.env.queue.after(delay, Event::Member(self.env.process_on(machine), event));
    }

    /// Runs a client's task on a random member, if one runs.
    pub(crate) fn run_at_any_member(&mut self, work: impl AsyncFnOnce(&Thread<'_>) + 'static) {
        let up = self.serving();
        if let Some(&machine) = up.get(self.env.random.below(up.len().max(1) as u64) as usize) {
            self.run_as_admin(machine, work);
        }
    }

    /// Machines that clients use. Once faults have ended, those of members only.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let mut up = self.up();
        if self.healed {
            let conf = self.env.checks.conf_at(self.env.checks.last());
            let is_member = |id: raft::NodeId| conf.voters.contains(&id) || conf.learners.contains(&id);
            up.retain(|machine| {
                self.slots[*machine].member().is_some_and(|member| is_member(raft::NodeId(member.id)))
            });
        }
        up
    }

    /// A client sends its next request, or gives up the last one.
    pub(super) fn step_client(&mut self, number: usize, step: u64) -> Checked {
        if number >= self.clients.len() {
            return self.step_lease_client(number, step);
        }
        if self.clients[number].step != step {
            return Ok(());
        }
        self.clients[number].step += 1;
        let step = self.clients[number].step;
        if self.clients[number].pending.take().is_some() {
            // The request timed out; its outcome stays unknown.
            self.clients[number].machine = self.env.random.below(MACHINES as u64) as usize;
            self.pause_client(number);
            return Ok(());
        }
        if self.clients_stopped {
            return Ok(());
        }
        let up = self.serving();
        let client = &mut self.clients[number];
        if !up.is_empty() && (!up.contains(&client.machine) || self.env.random.one_in(12)) {
            client.machine = up[self.env.random.below(up.len() as u64) as usize];
        }
        if let Some((machine, when)) = &self.readers_machine
            && client.reads_only
            && when.contains(&self.env.queue.now)
            && up.contains(machine)
        {
            client.machine = *machine;
        }
        let machine = client.machine;
        self.requests += 1;
        let revision = self.env.checks.revision();
        let reads_only = client.reads_only;
        let (recorded, request) =
            workload::request(&mut self.env.random, self.requests, revision, reads_only);
        let writes = !matches!(request, ClientRequest::Range(_));
        let id = recorded.map(|recorded| self.history.begin(self.env.queue.now, recorded));
        self.clients[number].pending = Some(PendingRequest { id, writes });
        self.send(machine, Token { client: number, step }, request);
        let timeout = SECOND + self.env.random.below(6 * SECOND);
        self.env.queue.after(timeout, Event::Client(number, step));
        Ok(())
    }

    fn pause_client(&mut self, number: usize) {
        let burst = self.env.queue.now < self.burst_until;
        let pause = self.env.random.below(if burst {
            self.env.plan.think_time.min(BURST_PAUSE)
        } else {
            2 * self.env.plan.think_time
        });
        self.env.queue.after(pause, Event::Client(number, self.clients[number].step));
    }

    /// Gives an answer to the client that waits for it.
    pub(super) fn handle_answer(&mut self, token: Token, answer: ClientAnswer) -> Checked {
        if token.client == ADMIN {
            return Ok(());
        }
        if token.client >= self.clients.len() {
            return self.handle_lease_answer(token, &answer);
        }
        let client = &mut self.clients[token.client];
        if client.step != token.step {
            return Ok(());
        }
        let Some(PendingRequest { id, writes }) = client.pending.take() else { return Ok(()) };
        client.step += 1;
        match (id, workload::response(&answer)) {
            (Some(id), Some(response)) => {
                self.history.finish(id, self.env.queue.now, response);
                if self.healed {
                    match writes {
                        true => client.answered.0 += 1,
                        false => client.answered.1 += 1,
                    }
                }
            }
            (Some(id), None) => self.history.fail(id),
            (None, _) => {}
        }
        self.pause_client(token.client);
        Ok(())
    }

    fn step_lease_client(&mut self, number: usize, step: u64) -> Checked {
        let at = number - self.clients.len();
        let up = self.serving();
        let Env { random, checks, queue, .. } = &mut *self.env;
        let next = self.lease_clients[at].step(step, queue.now, &up, self.clients_stopped, random, checks)?;
        self.schedule_lease_client(number, next);
        Ok(())
    }

    fn handle_lease_answer(&mut self, token: Token, answer: &ClientAnswer) -> Checked {
        let at = token.client - self.clients.len();
        let Env { random, checks, .. } = &mut *self.env;
        let next = self.lease_clients[at].answered(token.step, answer, random, checks)?;
        self.schedule_lease_client(token.client, next);
        Ok(())
    }

    fn schedule_lease_client(&mut self, number: usize, next: Next) {
        let step = self.lease_clients[number - self.clients.len()].current_step();
        if let Some((machine, request)) = next.request {
            self.send(machine, Token { client: number, step }, request);
        }
        if let Some(delay) = next.after {
            self.env.queue.after(delay, Event::Client(number, step));
        }
    }
}
