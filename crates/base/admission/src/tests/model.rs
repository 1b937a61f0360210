//! A member and its clients in steps of a second. The process uses what the calls really allocate, which
//! their estimates exceed.

use testkit::Random;

use super::*;
use crate::CALL_BYTES;

/// The seconds in which calls arrive, and the longest that any may wait for a reservation.
/// Once watchers have taken all memory, a large call needs up to 750 s to get its turn at the floor.
const SECONDS: u32 = 1_500;
const PATIENCE: u32 = 900;

/// What the process uses without any call.
const BASE: usize = 32 * MIB;

/// An upload, or a response that is built at once and then read.
struct Call {
    client: Client,
    resource: Resource,
    bytes: usize,
    /// The seconds of progress that it needs, and those between two of them. A client with None has stopped.
    steps: u32,
    pause: Option<u32>,
    /// The seconds for which it has waited, for the budget or for its client.
    idle: u32,
    permit: Result<Permit, Wait>,
}

impl Call {
    fn memory(&self) -> usize {
        if self.permit.is_ok() { self.bytes } else { CALL_BYTES }
    }

    /// Runs a second. Returns whether the call continues.
    fn step(&mut self, budget: &Budget, used: usize, seen: &mut Seen, seed: u64) -> bool {
        self.idle += 1;
        if self.permit.is_err() {
            seen.waited += 1;
            assert!(self.idle < PATIENCE, "seed {seed}: a call of {} bytes starves", self.bytes);
            return true;
        }
        if self.pause.is_some_and(|pause| self.idle >= pause) {
            (self.idle, self.steps) = (0, self.steps - 1);
            return self.steps > 0;
        }
        let is_ended = match self.resource {
            Resource::Requests => budget.should_cancel_upload(&self.client.connection, self.idle),
            _ => budget.should_cancel_response(&self.client.connection, self.idle),
        };
        assert!(!is_ended || self.pause.is_none(), "seed {seed}: a client that makes progress is cut off");
        // The largest call needs a quarter of the limit.
        assert!(
            !is_ended || self.resource == Resource::Requests || used > LIMIT / 2,
            "seed {seed}: cut off at {used}"
        );
        seen.ended += u32::from(is_ended);
        !is_ended
    }
}

#[derive(Debug, Default)]
struct Seen {
    waited: u32,
    refused: u32,
    ended: u32,
}

fn run(seed: u64, seen: &mut Seen) {
    let mut random = Random::new(seed);
    let budget = budget(Mode::Enforce, 0);
    let mut pick = move |count: usize| random.below(count as u64) as usize;
    let class = |at: usize| if at == 7 { Class::Priority } else { Class::Normal };
    let clients: Vec<_> =
        (0..1 << pick(6)).map(|at| Client { class: class(at), ..client(["a", "b"][at % 2]) }).collect();
    // Each seed has its own mix. Callers repeat their calls, so that new ones keep arriving behind those that
    // wait.
    let callers = 20 + pick(150);
    let stalled_in_100 = pick(3);
    let watchers_per_second = pick(3);
    let mut calls = Vec::<Call>::new();
    let mut watchers = Vec::new();
    let used = |calls: &[Call], watchers: usize| {
        BASE + watchers * MIB / 4 + calls.iter().map(Call::memory).sum::<usize>()
    };
    for second in 0..SECONDS {
        while calls.len() < callers {
            let client = clients[pick(clients.len())].clone();
            let resource = [Resource::Requests, Resource::Parts][pick(2)];
            let is_huge = second == 10 && calls.iter().all(|call| call.bytes < 8 * MIB);
            let bytes = if is_huge { 16 * MIB } else { [20_000, 300_000, MIB][pick(3)] };
            let pause = (pick(100) >= stalled_in_100).then(|| [1, 1, 1, 1, 1, 1, 1, 9][pick(8)]);
            let permit = Err(reserve(&budget, resource, &client, bytes * (1 + pick(4)), CALL_BYTES));
            calls.push(Call { client, resource, bytes, steps: 1 + pick(2) as u32, pause, idle: 0, permit });
        }
        for _ in 0..2 {
            let mut now = used(&calls, watchers.len());
            budget.measured(Some(LIMIT), Some(now));
            calls.retain_mut(|call| {
                let Some(outcome) = call.permit.as_mut().err().and_then(|wait| wait.now_or_never()) else {
                    return true;
                };
                let Ok(mut permit) = outcome else {
                    assert!(now > LIMIT * 3 / 5, "seed {seed}: a call is refused at {now} bytes");
                    return false;
                };
                if call.resource == Resource::Parts {
                    permit.settle(call.bytes);
                }
                (call.permit, call.idle, now) = (Ok(permit), 0, now + call.bytes);
                true
            });
        }
        let now = used(&calls, watchers.len());
        assert!(now < LIMIT, "seed {seed}: the process uses {now} bytes");
        budget.measured(Some(LIMIT), Some(now));
        for _ in 0..watchers_per_second {
            let watcher = budget.charge(Resource::Watchers, &clients[0], MIB / 4);
            assert!(
                watcher.is_ok() || now > LIMIT * 3 / 5,
                "seed {seed}: a watcher is refused at {now} bytes"
            );
            seen.refused += u32::from(watcher.is_err());
            watchers.extend(watcher);
        }
        calls.retain_mut(|call| call.step(&budget, now, seen, seed));
    }
    drop((calls, watchers));
    let left = Resource::ALL.map(|resource| budget.usage(resource));
    assert!(left.iter().all(|usage| usage.used + usage.waiting == 0), "seed {seed}: {left:?}");
}

#[test]
fn random_workloads_see_no_needless_refusal_starvation_or_cancellation() {
    let mut seen = Seen::default();
    (0..20).for_each(|seed| run(seed, &mut seen));
    assert!(seen.waited > 0 && seen.refused > 0 && seen.ended > 0, "{seen:?}");
}
