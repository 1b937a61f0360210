//! Clients that hold a lease and check that it does not end before its granted time.

use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use apply::Body;

use super::checks::{Checks, Violation, ensure};
use super::plan::{MILLISECOND, SECOND, Time};
use super::requests::{ClientAnswer, ClientRequest};
use crate::Random;

/// The next step of a client: a request to a machine, and the delay until the step after it.
#[derive(Default)]
pub(crate) struct Next {
    pub(crate) request: Option<(usize, ClientRequest)>,
    pub(crate) after: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    NoLease,
    Granting,
    Holding,
    Renewing,
    Putting,
    /// The client has stopped renewing: the lease expires, or was revoked.
    Ending,
}

/// One client with at most one lease.
pub(crate) struct LeaseClient {
    number: usize,
    step: u64,
    state: State,
    machine: usize,
    lease: i64,
    count: i64,
    ttl: i64,
    /// When the last request was sent.
    asked: Time,
    /// One in so many times the client stops renewing.
    stop_one_in: u64,
    /// When it stopped.
    stopped: Time,
}

impl LeaseClient {
    pub(crate) fn new(number: usize) -> LeaseClient {
        LeaseClient {
            number,
            step: 0,
            state: State::NoLease,
            machine: 0,
            lease: 0,
            count: 0,
            ttl: 0,
            asked: 0,
            stop_one_in: 1,
            stopped: 0,
        }
    }

    pub(crate) fn current_step(&self) -> u64 {
        self.step
    }

    fn send(&mut self, state: State, request: ClientRequest, random: &mut Random, now: Time) -> Next {
        (self.state, self.asked) = (state, now);
        let after = Some(SECOND + random.below(2 * SECOND));
        Next { request: Some((self.machine, request)), after }
    }

    /// Takes the next step, after a pause or a request without an answer.
    pub(crate) fn step(
        &mut self,
        step: u64,
        now: Time,
        up: &[usize],
        clients_stopped: bool,
        random: &mut Random,
        checks: &Checks,
    ) -> Result<Next, Violation> {
        if step != self.step {
            return Ok(Next::default());
        }
        self.step += 1;
        // After a timeout the client may try another member.
        let unanswered = matches!(self.state, State::Granting | State::Renewing | State::Putting);
        let moves = random.one_in(8) || unanswered && random.one_in(2);
        if !up.is_empty() && (!up.contains(&self.machine) || moves) {
            self.machine = up[random.below(up.len() as u64) as usize];
        }
        let soon = |random: &mut Random| Next { request: None, after: Some(random.below(SECOND)) };
        Ok(match self.state {
            State::NoLease if clients_stopped => Next::default(),
            State::NoLease => {
                self.count += 1;
                self.lease = (self.number as i64) << 32 | self.count;
                self.ttl = 2 + random.below(12) as i64;
                // A client that stops after few renewals checks the time of its last answer.
                self.stop_one_in = if random.one_in(2) { 3 } else { 14 };
                let request = LeaseGrantRequest { id: self.lease, ttl: self.ttl };
                self.send(State::Granting, ClientRequest::Grant(request), random, now)
            }
            // Without an answer the lease may exist or not.
            State::Granting => {
                self.state = State::NoLease;
                soon(random)
            }
            State::Holding if clients_stopped || random.one_in(self.stop_one_in) => {
                (self.state, self.stopped) = (State::Ending, now);
                if !clients_stopped && random.one_in(3) {
                    let request = LeaseRevokeRequest { id: self.lease };
                    return Ok(self.send(State::Ending, ClientRequest::Revoke(request), random, now));
                }
                soon(random)
            }
            State::Holding if random.one_in(4) => {
                let key = format!("l{}", random.below(5)).into();
                let value = format!("{}", self.lease).into();
                let put = PutRequest { key, value, lease: self.lease, ..PutRequest::default() };
                self.send(State::Putting, ClientRequest::Put(put), random, now)
            }
            State::Holding | State::Renewing | State::Putting => {
                self.send(State::Renewing, ClientRequest::Renew(self.lease), random, now)
            }
            State::Ending => {
                if checks.ended.contains_key(&self.lease) || now > self.stopped + 60 * SECOND {
                    self.state = State::NoLease;
                }
                Next { request: None, after: Some(SECOND) }
            }
        })
    }

    /// Handles an answer.
    pub(crate) fn answered(
        &mut self,
        step: u64,
        answer: &ClientAnswer,
        random: &mut Random,
        checks: &mut Checks,
    ) -> Result<Next, Violation> {
        if step != self.step {
            return Ok(Next::default());
        }
        self.step += 1;
        let third = self.ttl as u64 * SECOND / 3;
        let mut next = Next { request: None, after: Some(third / 2 + random.below(third)) };
        match (self.state, answer) {
            (State::Granting, ClientAnswer::Done(reply)) => {
                if let Body::LeaseGrant(grant) = &reply.body {
                    self.ttl = grant.ttl;
                    checks.promise_lease(self.lease, self.asked, grant.ttl)?;
                }
                self.state = State::Holding;
            }
            (State::Granting, _) => self.state = State::NoLease,
            (State::Renewing, ClientAnswer::Renewed(ttl)) => {
                ensure!(*ttl == self.ttl, "lease {} of {} s is renewed for {ttl}", self.lease, self.ttl);
                checks.promise_lease(self.lease, self.asked, *ttl)?;
                self.state = State::Holding;
            }
            (State::Renewing, ClientAnswer::LeaseNotFound) => {
                ensure!(
                    checks.ended.contains_key(&self.lease),
                    "lease {} was not found, and has not ended",
                    self.lease
                );
                self.state = State::NoLease;
            }
            (State::Renewing, _) => next.after = Some(100 * MILLISECOND),
            (State::Putting, _) => self.state = State::Holding,
            (State::Ending, _) => next.after = Some(SECOND),
            (State::Holding | State::NoLease, _) => {}
        }
        Ok(next)
    }
}
