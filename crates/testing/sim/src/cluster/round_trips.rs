//! A run that counts round trips: with three voters, each request at each member needs one, also beside other
//! clients. While an append is stuck, a read needs at most a tick and two round trips more.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest};

use super::Plan;
use super::checks::{Checked, Violation, ensure};
use super::network::Line;
use super::plan::{MILLISECOND, SECOND, Time};
use super::request_handler::serve;
use super::requests::{ClientAnswer, ClientRequest};
use super::world::World;

/// Long, so that syncs and the turns of threads matter little.
const ROUND_TRIP: Time = 200 * MILLISECOND;

pub(crate) fn run(seed: u64) -> Checked {
    let plan = Plan { clients: 3, lease_clients: 2, think_time: SECOND / 20, ..Plan::quiet(seed, 3) };
    let mut world = World::with_plan(Plan { tick: ROUND_TRIP, ..plan }, seed);
    for (one, other) in (0..9).map(|pair| (pair / 3, pair % 3)) {
        world.env.network.link(one, other).line = Line::new(ROUND_TRIP / 2, 100 << 20);
    }
    world.begin();
    world.run_for(15 * SECOND)?;
    for machine in 0..3 {
        let results = Rc::new(RefCell::new(Vec::new()));
        let id = 1_000 + machine as i64;
        // Each with its round trips. A leader that does not know a lease, or not yet, needs a round of its
        // own.
        let requests = [
            (ClientRequest::Grant(LeaseGrantRequest { id, ttl: 60 }), 1),
            (ClientRequest::Renew(id), 2),
            (ClientRequest::Put(PutRequest { key: "near".into(), ..PutRequest::default() }), 1),
            (ClientRequest::Range(RangeRequest { key: "near".into(), ..RangeRequest::default() }), 1),
            (ClientRequest::Renew(id), 1),
            (ClientRequest::Revoke(LeaseRevokeRequest { id }), 1),
            (ClientRequest::Renew(id), 2),
        ];
        let count = requests.len();
        let recorded = Rc::clone(&results);
        world.run_as_admin(machine, async move |thread| {
            for (request, trips) in requests {
                let began = thread.env(|env| env.now());
                let answer = serve(thread, request.clone()).await;
                recorded.borrow_mut().push((request, trips, answer, thread.env(|env| env.now()) - began));
            }
        });
        world.run_for(20 * ROUND_TRIP)?;
        ensure!(results.borrow().len() == count, "a request on machine {machine} never ends");
        for (at, (request, trips, answer, took)) in results.take().into_iter().enumerate() {
            let is_right =
                answer.is_ok_and(|one| matches!(one, ClientAnswer::LeaseNotFound) == (at + 1 == count));
            ensure!(is_right, "on machine {machine}, request {at} has the wrong result: {request:?}");
            ensure!(
                took < trips * ROUND_TRIP + ROUND_TRIP / 2,
                "on machine {machine}, {request:?} takes {took} us"
            );
        }
    }
    read_beside_a_stuck_append(&mut world)?;
    world.verifier().check_linearizability().map(drop)
}

fn read_beside_a_stuck_append(world: &mut World) -> Checked {
    let (leader, _) = world.leadership().ok_or_else(|| Violation("no member leads".to_owned()))?;
    let until = world.env.now() + 3 * SECOND;
    for machine in 0..3 {
        world.env.network.link(leader, machine).queue_append(0, until);
    }
    world.send_as_admin(
        leader,
        ClientRequest::Put(PutRequest { key: "stuck".into(), ..PutRequest::default() }),
    );
    world.run_for(2 * ROUND_TRIP)?;
    let served = Rc::new(Cell::new(0));
    for machine in 0..3 {
        let served = Rc::clone(&served);
        world.run_as_admin(machine, async move |thread| {
            let get = ClientRequest::Range(RangeRequest { key: "near".into(), ..RangeRequest::default() });
            let is_served = serve(thread, get).await.is_ok();
            served.set(served.get() + u32::from(is_served));
        });
    }
    world.run_for(world.env.plan.tick + 3 * ROUND_TRIP + ROUND_TRIP / 2)?;
    ensure!(served.get() == 3, "only {} members serve a read while an append is stuck", served.get());
    world.until(until + SECOND)
}
