//! The event loop, and a run from the first start to the last comparison.

use super::{LATE_RETURN, World};
use crate::cluster::checks::{Checked, Violation};
use crate::cluster::event::{Event, MemberEvent};
use crate::cluster::network::peer_url;
use crate::cluster::plan::{Fault, FaultCounts, MILLISECOND, SECOND, Time};
use crate::cluster::requests::ClientAnswer;

/// Every run has at least so many kinds of faults.
const FEWEST_KINDS: usize = 6;

/// The result of a run, or the sums of several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Simulated time, in microseconds.
    pub simulated: Time,
    /// Faults, by kind.
    pub fault_counts: FaultCounts,
    /// A hash of everything that happened.
    pub trace: u64,
    /// Requests that were answered.
    pub answered: u64,
    /// Requests with unknown outcome.
    pub unknown: u64,
    /// Entries applied.
    pub entries: u64,
    /// Responses that watchers have checked.
    pub responses: u64,
    /// Hashes compared.
    pub compared: u64,
    /// Snapshots that were received with a compression dictionary.
    pub dictionaries: u64,
    /// Events of the simulation.
    pub events: u64,
}

impl Report {
    /// Adds another report. The order of additions does not change the sum.
    pub fn add(&mut self, other: &Report) {
        self.simulated += other.simulated;
        self.fault_counts.add(&other.fault_counts);
        self.trace = self.trace.wrapping_add(other.trace);
        self.answered += other.answered;
        self.unknown += other.unknown;
        self.entries += other.entries;
        self.responses += other.responses;
        self.compared += other.compared;
        self.dictionaries += other.dictionaries;
        self.events += other.events;
    }
}

impl World {
    /// Runs the plan: faults, then a healthy majority, then no clients and a comparison of all members.
    pub(crate) fn run(&mut self) -> Result<Report, Violation> {
        if self.env.plan.allows(Fault::ClockDrift) && self.env.plan.drift > 0 {
            self.env.fault_counts.count(Fault::ClockDrift);
        }
        self.begin();
        let first = self.env.random.below(self.env.plan.fault_interval) + SECOND;
        self.env.queue.at(first, Event::Fault);

        self.until(self.env.plan.fault_time)?;
        // Faults of links do not count for a lone member, so it needs more time.
        while self.env.fault_counts.kinds() < FEWEST_KINDS
            && self.env.queue.now < 10 * self.env.plan.fault_time
        {
            self.run_for(10 * SECOND)?;
        }
        self.faults().end();
        let healed = self.env.queue.now;
        self.until(healed + self.env.plan.recovery_time / 2)?;
        self.verifier().check_progress()?;
        let late_return = self.env.plan.allows(Fault::LateReturn) && self.faults().isolate_one_member();
        if late_return {
            self.run_for(LATE_RETURN)?;
        }
        self.clients_stopped = true;
        if late_return {
            self.run_for(2 * SECOND)?;
            self.env.network.heal();
            self.run_for(3 * SECOND)?;
            self.verifier().check_watchers()?;
        }
        self.run_for(self.env.plan.recovery_time / 2)?;
        self.verifier().check_final_state()?;
        let figures = self.verifier().check_linearizability()?;
        Ok(Report {
            simulated: self.env.queue.now,
            fault_counts: self.env.fault_counts.clone(),
            trace: self.env.trace,
            answered: figures.completed as u64,
            unknown: figures.unknown as u64,
            entries: self.env.checks.last(),
            responses: self.watchers.iter().map(|watcher| watcher.responses).sum(),
            compared: self.env.checks.compared,
            dictionaries: self.env.dictionaries,
            events: self.env.queue.count(),
        })
    }

    /// Schedules the start of all members and clients.
    pub(crate) fn begin(&mut self) {
        for machine in 0..self.env.plan.members {
            self.env.queue.at(0, Event::Start(machine));
        }
        for client in 0..self.clients.len() + self.lease_clients.len() {
            let at = self.env.random.below(2 * SECOND);
            self.env.queue.at(at, Event::Client(client, 0));
        }
        for watcher in 0..self.watchers.len() {
            let at = self.env.random.below(5 * SECOND);
            self.env.queue.at(at, Event::Watcher(watcher, 0));
        }
        if self.env.plan.authentication {
            self.env.queue.at(2 * SECOND, Event::Authentication);
        }
        if self.env.plan.tenants {
            self.env.queue.at(2 * SECOND, Event::Tenants);
        }
        self.env.queue.at(SECOND, Event::Compare);
        self.env.queue.at(SECOND / 5, Event::KeepAlive);
    }

    /// Handles all events up to a time.
    pub(crate) fn until(&mut self, end: Time) -> Checked {
        while let Some(event) = self.env.queue.next(end) {
            self.handle(event)?;
            self.joins().check_conf_changes()?;
        }
        self.env.queue.now = end;
        Ok(())
    }

    /// Handles all events for so long.
    pub(crate) fn run_for(&mut self, time: Time) -> Checked {
        self.until(self.env.now() + time)
    }

    fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Member((machine, start), event) => {
                let slot = &self.slots[machine];
                if slot.process.is_none() || self.env.starts[machine] != start {
                    self.refuse_connection(event);
                    return Ok(());
                }
                if slot.paused_until > self.env.queue.now {
                    // The threads of a paused process resume in any order.
                    let late = if let MemberEvent::Tick = event { self.env.random.below(500) } else { 0 };
                    self.env.queue.at(slot.paused_until + late, Event::Member((machine, start), event));
                    return Ok(());
                }
                self.deliver(machine, event)
            }
            Event::Answer(token, answer) => self.handle_answer(token, answer),
            Event::Client(number, step) => self.step_client(number, step),
            Event::Watcher(number, step) => self.step_watcher(number, step),
            Event::Authentication => {
                self.step_authentication();
                Ok(())
            }
            Event::Tenants => {
                self.step_tenants();
                Ok(())
            }
            Event::Fault => {
                self.faults().inject_fault();
                Ok(())
            }
            Event::Repair(repair) => {
                self.faults().repair(repair);
                Ok(())
            }
            Event::Start(machine) => self.boot(machine),
            Event::KeepAlive => {
                self.keep_alive();
                Ok(())
            }
            Event::Join(event) => self.joins().handle_join_event(event),
            Event::Compare => self.verifier().compare(),
        }
    }

    /// Members that can reach each other stay connected. One that was removed learns so, even if it has
    /// nothing to send.
    fn keep_alive(&mut self) {
        let now = self.env.now();
        let awake: Vec<usize> =
            self.up().into_iter().filter(|at| self.slots[*at].paused_until <= now).collect();
        for &from in &awake {
            let sender = self.slots[from].member().expect("it runs");
            let process = sender.process_id;
            self.env.headers.insert(process, sender.headers());
            let own = sender.id;
            let cluster = sender.shared().cluster.get();
            for &to in awake.iter().filter(|to| **to != from) {
                let url = peer_url(to);
                let listed = cluster.members.values().find(|member| member.peer_urls.contains(&url));
                // Within one cluster, it may also know the receiver from its admission.
                let is_peer = self.slots[to].history == self.slots[from].history;
                let peer = self.slots[to].member().filter(|_| is_peer).map(|receiver| receiver.id);
                let addressee = peer.or(listed.map(|member| member.id)).filter(|id| *id != own);
                if let Some(id) = addressee.filter(|_| !self.env.network.link(from, to).cut) {
                    self.inspect(to, |thread| thread.admit_stream(process, id));
                    self.wake_threads(to);
                }
            }
        }
        self.env.queue.after(700 * MILLISECOND, Event::KeepAlive);
    }

    /// The sender of an event learns that the process has ended.
    fn refuse_connection(&mut self, event: MemberEvent) {
        match event {
            MemberEvent::ClientRequest(token, _) => {
                self.env.queue.after(MILLISECOND, Event::Answer(token, ClientAnswer::Refused));
            }
            MemberEvent::SnapshotBody(message, _, from, began) => {
                let failed = MemberEvent::SnapshotSent(message.to, began, false);
                self.env.queue.after(MILLISECOND, Event::Member(from, failed));
            }
            _ => {}
        }
    }
}
