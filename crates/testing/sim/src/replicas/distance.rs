//! One replica behind a link with a lasting round trip and bandwidth.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clock::Clock as _;
use replica::Upstream;

use super::{IMPOSTOR, RECOVERY, World, read, write};

/// The conditions of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Distance {
    /// The shortest round trip. Messages take up to a fifth longer, and so overtake each other.
    pub round_trip: Duration,
    /// The bandwidth towards the replica.
    pub bytes_per_second: u64,
    /// The duration of the replica's syncs.
    pub sync: Duration,
    /// The bytes that the replica lacks.
    pub backlog: usize,
    /// The bytes of each entry among them.
    pub entry_bytes: usize,
    /// Whether they come as a snapshot.
    pub is_snapshot: bool,
}

/// What a run has measured.
#[derive(Clone, Copy, Debug)]
pub struct Measures {
    /// The time until the replica had the backlog.
    pub catch_up: Duration,
    /// The bytes that it was sent until then.
    pub sent: usize,
    /// The most bytes that were on their way at a time.
    pub in_flight: usize,
    /// The mean time of a read under steady load.
    pub read: Duration,
    /// The same of a write, until it is applied at the replica.
    pub write: Duration,
}

/// The link, which the responses share evenly.
#[derive(Default)]
pub(super) struct FarLink {
    pub(super) distance: Distance,
    busy: tokio::sync::Mutex<()>,
    sent: Cell<usize>,
    arrived: Cell<usize>,
    most_in_flight: Cell<usize>,
}

impl FarLink {
    /// Waits while the link carries a response.
    pub(super) async fn carry(&self, world: &World, bytes: usize) {
        const BURST: usize = 16 << 10;
        self.sent.set(self.sent.get() + bytes);
        self.most_in_flight.set(self.most_in_flight.get().max(self.sent.get() - self.arrived.get()));
        for offset in (0..bytes).step_by(BURST) {
            let _busy = self.busy.lock().await;
            let seconds = BURST.min(bytes - offset) as f64 / self.distance.bytes_per_second as f64;
            world.executor.sleep(Duration::from_secs_f64(seconds)).await;
        }
        self.arrived.set(self.arrived.get() + bytes);
    }
}

/// Lets the replica catch up, and then serve a hundred reads and writes a second. All must succeed, and the
/// writes must keep their order.
///
/// # Errors
/// The first invariant that was broken.
pub fn run(seed: u64, distance: Distance) -> Result<Measures, String> {
    const STEADY: u32 = 1_000;
    let link = Rc::new(FarLink { distance, ..FarLink::default() });
    let world = Rc::new(World { far_link: Some(Rc::clone(&link)), ..World::new(seed, 1) });
    for number in 0..=distance.backlog / distance.entry_bytes {
        world.commit(&[&number.to_be_bytes()[..], &vec![0; distance.entry_bytes - 8]].concat().into());
    }
    let backlog = world.committed();
    world.machines[0].last.set(backlog);
    world.machines[0].begin.set(if distance.is_snapshot { backlog } else { 1 });
    [0, IMPOSTOR + 1].into_iter().for_each(|number| world.start(number));
    let replica = world.process(IMPOSTOR + 1).ok_or("the replica does not run")?;
    while replica.applied.get() < backlog && world.failure.borrow().is_none() {
        world.executor.run_until(world.executor.now() + Duration::from_millis(10));
        world.require(world.executor.now() < RECOVERY, || {
            let problems = replica.upstream.as_ref().map(Upstream::problems).unwrap_or_default();
            format!("the replica stays at entry {}: {problems:?}", replica.applied.get())
        });
    }
    let catch_up = world.executor.now();
    let sent = link.sent.get();

    let means = Rc::new(RefCell::new([Duration::ZERO; 2]));
    for number in 0..STEADY {
        let began = world.executor.now();
        let reads = Rc::clone(&means);
        let writes = Rc::clone(&means);
        replica.spawn(async move |replica| {
            read(&replica).await;
            reads.borrow_mut()[0] += (replica.now() - began) / STEADY;
        });
        replica.spawn(async move |replica| {
            let data = Bytes::from(number.to_string());
            let index = backlog + 1 + u64::from(number);
            write(&replica, data.clone()).await;
            replica.feed.wait_for(index).await;
            let is_in_order = replica.world.entry(index).data[..] == data;
            replica.world.require(is_in_order, || format!("write {number} is out of order"));
            writes.borrow_mut()[1] += (replica.now() - began) / STEADY;
        });
        world.executor.run_until(began + world.between(0, 20_000));
    }
    world.executor.run_until(world.executor.now() + Duration::from_secs(10));
    let report = world.report.take();
    world.require([report.reads, report.writes] == [u64::from(STEADY); 2], || {
        format!("requests fail: {report:?}")
    });
    world.executor.clear();
    world.processes.take();
    let [read, write] = means.take();
    let in_flight = link.most_in_flight.get();
    world.failure.take().map_or(Ok(Measures { catch_up, sent, in_flight, read, write }), Err)
}
