//! A run in which all members get SIGTERM, in any order and at any pace, while clients write at all of them.
//!
//! A stop takes the steps of the server's. Afterwards the newest state of the backups has all that was
//! acknowledged, by hand and unattended. If the store is unreachable, each stop ends in its time, and reports
//! the revisions that its member could not save.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::PutRequest;
use backup::{Catalog, Keys, Store, Until};
use clock::Clock;
use controllers::backups::{self, LAST_UPLOAD, LAST_WRITES};

use super::backups::{Backups, at_once, unrestorable};
use super::checks::{Checked, Violation, ensure};
use super::plan::{MILLISECOND, Plan, SECOND, Time};
use super::request_handler::serve;
use super::requests::{ClientAnswer, ClientRequest};
use super::world::World;
use crate::Random;

/// How often writers are polled during a stop.
const STEP: Time = 5 * MILLISECOND;

/// The pauses between two signals. The last is longer than a former leader continues its manifest.
const PACES: [Time; 7] = [0, 0, 10 * MILLISECOND, 200 * MILLISECOND, SECOND, 3 * SECOND, 45 * SECOND];

/// What the clients of one member see.
#[derive(Default)]
struct Clients {
    /// The member accepts no more requests.
    is_closing: Cell<bool>,
    /// It sends no more responses.
    is_closed: Cell<bool>,
    pending: Cell<usize>,
    /// The highest revision that it has acknowledged.
    acknowledged: Cell<i64>,
}

struct Run {
    world: World,
    backups: Backups,
    random: Random,
    clients: Vec<Rc<Clients>>,
    /// When each member that is stopping got its signal.
    signals: BTreeMap<usize, Time>,
    /// The highest revision that a member has reported as not saved.
    reported: i64,
}

pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x0570_9a11);
    let members = random.pick(&[1, 2, 3, 3, 3, 3, 5]);
    let plan = Plan { clients: 0, log_kept: 64 << 20, ..Plan::quiet(seed, members) };
    let backups = Backups::new(&mut random, false);
    let clients = (0..members).map(|_| Rc::default()).collect();
    let mut run = Run {
        world: World::with_plan(plan, seed),
        backups,
        random,
        clients,
        signals: BTreeMap::new(),
        reported: 0,
    };
    run.backups.shelf.lock().is_healthy = true;
    run.world.begin();
    run.backups.run_for(&mut run.world, 8 * SECOND)?;
    run.backups.shelf.lock().delay = run.random.pick(&[0, 20 * MILLISECOND, 200 * MILLISECOND]);
    let before = run.random.below(2 * SECOND);
    run.write_for(before)?;
    let is_unreachable = seed.is_multiple_of(8);
    run.backups.shelf.lock().is_unreachable = is_unreachable;
    let mut order = Vec::from_iter(0..members);
    while !order.is_empty() {
        let machine = order.swap_remove(run.random.below(order.len()));
        run.terminate(machine);
        let pause = if order.is_empty() { 0 } else { run.random.pick(&PACES) };
        run.write_for(pause)?;
    }
    while !run.signals.is_empty() {
        run.write_for(STEP)?;
    }
    let mut shelf = run.backups.shelf.lock();
    (shelf.delay, shelf.is_unreachable) = (0, false);
    drop(shelf);
    run.check(is_unreachable)
}

impl Run {
    /// Runs for a while. Clients write often while a member is stopping.
    fn write_for(&mut self, time: Time) -> Checked {
        let end = self.world.env.now() + time;
        while self.world.env.now() < end {
            let step = if self.signals.is_empty() { 10 * STEP } else { STEP };
            let machine = self.random.below(self.clients.len());
            self.write(machine);
            self.backups.run_for(&mut self.world, step)?;
            self.end_processes()?;
        }
        Ok(())
    }

    fn write(&mut self, machine: usize) {
        let clients = Rc::clone(&self.clients[machine]);
        if clients.is_closing.get() || clients.pending.get() >= 2 {
            return;
        }
        clients.pending.set(clients.pending.get() + 1);
        self.world.run_as_admin(machine, async move |thread| {
            let put = ClientRequest::Put(PutRequest { key: "key".into(), ..PutRequest::default() });
            if let Ok(ClientAnswer::Done(reply)) = serve(thread, put).await
                && !clients.is_closed.get()
            {
                clients.acknowledged.set(clients.acknowledged.get().max(reply.revision));
            }
            clients.pending.set(clients.pending.get() - 1);
        });
    }

    /// Begins the stop of a member.
    fn terminate(&mut self, machine: usize) {
        let writer = self.backups.writers.iter().find(|writer| writer.process.0 == machine).expect("it runs");
        let control = Arc::clone(&writer.control);
        let clients = Rc::clone(&self.clients[machine]);
        self.signals.insert(machine, self.world.env.now());
        self.world.run_as_admin(machine, async move |thread| {
            let began = thread.now();
            backups::wind_down(thread, &control).await;
            controllers::leadership::hand_over(thread).await;
            clients.is_closing.set(true);
            let closes = thread.now() + Duration::from_secs(1);
            while clients.pending.get() > 0 && thread.now() < closes {
                Clock::sleep(thread, Duration::from_millis(1)).await;
            }
            clients.is_closed.set(true);
            backups::finish(&control, thread.now() - began);
        });
    }

    /// Ends the processes whose writers have returned.
    fn end_processes(&mut self) -> Checked {
        let limit = (LAST_UPLOAD + LAST_WRITES).as_micros() as Time + 4 * SECOND;
        for (machine, signal) in self.signals.clone() {
            ensure!(
                self.world.env.now() < signal + limit,
                "the stop on machine {machine} does not end in time"
            );
            let writer = self.backups.writers.iter().find(|writer| writer.process.0 == machine);
            if let Some(unsaved) = writer.and_then(|writer| writer.result.clone()) {
                self.reported = self.reported.max(unsaved.map_or(0, |unsaved| unsaved.last));
                self.signals.remove(&machine);
                self.world.power_off(machine, false);
            }
        }
        Ok(())
    }

    fn check(&mut self, was_unreachable: bool) -> Checked {
        let acknowledged = self.clients.iter().map(|clients| clients.acknowledged.get()).max().unwrap_or(0);
        // An outage may begin between an increment and its manifest. The operator is then asked to name the
        // last state.
        let catalog = at_once(Catalog::load(&self.backups.archive))?.map_err(unrestorable)?;
        let last = catalog.timelines().last().map(|timeline| Until::Entry(timeline.last().index));
        let until = last.filter(|_| was_unreachable).unwrap_or(Until::Newest);
        let found = self.backups.compare(&mut self.world, until.into())?;
        let revision = found.moment.revision;
        let reported = self.reported;
        ensure!(was_unreachable || reported == 0, "a member has not saved revision {reported}");
        ensure!(
            revision.max(reported) >= acknowledged,
            "revision {acknowledged} was acknowledged, the backups have {revision}, and {reported} was reported as missing"
        );
        let store =
            Store { root: self.backups.root.clone(), keys: Keys::default(), cluster: None, report: |_| {} };
        let obstacle =
            at_once(store.forecast(self.backups.archive.cluster, found.timeline))?.map_err(unrestorable)?;
        obstacle.map_or(Ok(()), |why| Err(Violation(why)))
    }
}
