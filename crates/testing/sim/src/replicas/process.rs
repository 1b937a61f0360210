//! A simulated member or replica, as the host of the crate `replica`.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use api::cairnpb::Replica;
use apply::{Lineage, Succession};
use clock::Clock;
use controllers::Latch;
use prost::Message as _;
use raft::{Entry, Index, SnapshotMeta, Term};
use replica::wire::{Call, NextPiece, Piece, Position, Reason, Refusal, Request, Response};
use replica::{Error, Feed, Host, Link, ReplicaHost, Upstream};
use tokio::sync::oneshot;

use super::distance::Distance;
use super::{IMPOSTOR, MEMBERS, World};

/// The entries that a log keeps.
const KEPT: u64 = 12;

/// What outlives a process.
pub(super) struct Machine {
    pub(super) sources: Vec<usize>,
    /// The least time that its messages travel.
    pub(super) delay: Duration,
    /// The last entry on its disk, and the one before its first.
    pub(super) last: Cell<u64>,
    pub(super) begin: Cell<u64>,
    /// It neither sends nor receives, and a member does not hear its leader.
    pub(super) is_isolated: Cell<bool>,
    /// Its disk does not respond.
    pub(super) is_stalled: Cell<bool>,
}

pub(super) struct Process {
    pub(super) world: Rc<World>,
    pub(super) number: usize,
    pub(super) feed: Feed,
    pub(super) upstream: Option<Upstream>,
    pub(super) applied: Cell<u64>,
    pub(super) leader: Cell<u64>,
    pub(super) killed: Latch,
}

impl Process {
    pub(super) fn machine(&self) -> &Machine {
        &self.world.machines[self.number]
    }

    fn distance(&self) -> Distance {
        self.world.far_link.as_ref().map(|link| link.distance).unwrap_or_default()
    }

    /// Runs a task until this process is killed.
    pub(super) fn spawn<Task: Future<Output = ()>>(
        self: &Rc<Self>,
        task: impl FnOnce(Rc<Process>) -> Task + 'static,
    ) {
        let process = Rc::clone(self);
        self.world
            .executor
            .spawn(async move { clock::race(process.killed.wait(), task(Rc::clone(&process))).await });
    }

    /// Makes the entries up to `last` durable, and applies them.
    pub(super) fn store(&self, last: u64) {
        let machine = self.machine();
        machine.last.set(last);
        // In a tree the log exceeds its bound at once, so that replicas need many snapshots.
        let needed = self.feed.needed_after(self.now()).filter(|_| self.world.slow_link.is_some());
        if self.world.far_link.is_none() {
            machine.begin.set(machine.begin.get().max(last.saturating_sub(KEPT).min(needed.unwrap_or(last))));
        }
        for index in self.applied.replace(last) + 1..=last {
            self.feed.push(&self.entry(index), || self.now());
        }
    }

    fn entry(&self, index: u64) -> Entry {
        let entry = self.world.entry(index);
        // The impostor has the same terms and positions, and other data.
        if self.number == IMPOSTOR { Entry { data: [0xff].into(), ..entry } } else { entry }
    }

    async fn sync(&self) {
        self.sleep(self.distance().sync + self.world.between(200, 3_000)).await;
        while self.machine().is_stalled.get() {
            self.sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Clock for Process {
    fn now(&self) -> Duration {
        self.world.executor.now()
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        self.world.executor.sleep(time)
    }
}

impl Link for Process {
    fn random(&self) -> u64 {
        self.world.random.borrow_mut().below(u64::MAX)
    }

    async fn send(&self, url: &str, request: Request, limit: Duration) -> Result<Response, Error> {
        let world = &self.world;
        let from = self.number;
        let to = url.parse().expect("a URL is a number");
        let exchange = async {
            world.travel(from, to).await;
            let source =
                world.process(to).ok_or_else(|| Error::Unreachable("connection refused".to_owned()))?;
            let (sender, response) = oneshot::channel();
            source.spawn(async move |source| drop(sender.send(replica::respond(&*source, request).await)));
            let response = response.await.map_err(|_| Error::Failed("connection reset".to_owned()));
            if let Ok(response) = &response {
                world.carry(response).await;
            }
            world.travel(to, from).await;
            response
        };
        let response = clock::timeout(self, limit, exchange).await.unwrap_or(Err(Error::TimedOut))?;
        if let Some(link) = &world.far_link {
            link.carry(world, response.encoded_len()).await;
        }
        Ok(response)
    }
}

impl Host for Process {
    fn ids(&self) -> (u64, u64) {
        (1, self.number as u64 + 1)
    }

    fn lineage(&self) -> Lineage {
        let incarnation = match self.number {
            ..MEMBERS => self.world.incarnation.get(),
            IMPOSTOR => 2,
            _ => 1,
        };
        Lineage { incarnation, ..Lineage::default() }
    }

    fn applied(&self) -> u64 {
        self.applied.get()
    }

    fn leadership(&self) -> (u64, u64) {
        (
            1,
            if self.number <= IMPOSTOR {
                u64::from(!self.machine().is_stalled.get())
            } else {
                self.leader.get()
            },
        )
    }

    fn timeouts(&self) -> (Duration, Duration) {
        (Duration::from_secs(1), controllers::request_timeout(Duration::from_secs(1)))
    }

    fn obstacle(&self) -> Option<Refusal> {
        None
    }

    fn feed(&self) -> &Feed {
        &self.feed
    }

    fn upstream(&self) -> Option<&Upstream> {
        self.upstream.as_ref()
    }

    async fn read_log(&self, after: u64, bytes: usize) -> Result<Option<(Term, Vec<Entry>)>, Refusal> {
        let mut taken = 0;
        let fits = |entry: &Entry| {
            taken += entry.size();
            taken <= bytes.max(entry.size())
        };
        let entries =
            || (after + 1..=self.applied.get()).map(|index| self.entry(index)).take_while(fits).collect();
        Ok((after >= self.machine().begin.get()).then(|| (Term(1), entries())))
    }

    async fn read_snapshot(
        &self,
        NextPiece { transfer, offset, bytes, .. }: NextPiece,
    ) -> Result<Piece, Refusal> {
        // The transfer is named after its index, and has at least two pieces. Each begins with its offset.
        let index = if transfer == 0 { self.applied.get() } else { transfer };
        let is_kept = self.feed.needed_after(self.now()).is_some_and(|needed| needed <= index);
        self.world.require(is_kept || transfer != 0, || "the log after a snapshot is not kept".to_owned());
        let meta = SnapshotMeta { index: Index(index), term: Term(1), ..SnapshotMeta::default() };
        let length = self.distance().backlog.max(2) as u64;
        let mut bytes = vec![0; bytes.min(2 << 20).min(length - offset) as usize];
        *bytes.first_mut().ok_or_else(|| Refusal::new(Reason::Unavailable, "has sent all pieces"))? =
            if self.number == IMPOSTOR { u8::MAX } else { (offset % 251) as u8 };
        Ok(Piece {
            transfer: index,
            meta: meta.encode().into(),
            revision: index.cast_signed(),
            length,
            live_bytes: length,
            bytes: bytes.into(),
        })
    }

    async fn serve_as_member(&self, call: Call) -> Result<Response, Refusal> {
        self.world
            .require(self.number < MEMBERS, || "a member of another incarnation serves a replica".to_owned());
        if self.machine().is_stalled.get() {
            return Err(Refusal::new(Reason::Unavailable, "has no leader"));
        }
        self.sleep(self.world.between(200, 2_000)).await;
        match call {
            Call::Propose(commands) => commands.data.iter().for_each(|data| self.world.commit(data)),
            Call::ReadIndex(()) => {}
            _ => unreachable!("simulated clients only read and write"),
        }
        let read_index = self.world.committed();
        self.store(read_index);
        Ok(Response { read_index, ..Response::default() })
    }
}

impl ReplicaHost for Process {
    async fn append(&self, entries: Vec<Entry>) {
        let last = self.machine().last.get();
        for (index, entry) in (last + 1..).zip(&entries) {
            let is_right = index <= self.world.committed() && *entry == self.world.entry(index);
            self.world.require(is_right, || format!("replica {} appends {entry:?} at {index}", self.number));
        }
        self.sync().await;
        self.store((last + entries.len() as u64).min(self.world.committed()));
    }

    async fn install(&self, url: &str, request: Request) -> Result<Position, Error> {
        let revision = self.applied.get().cast_signed();
        let mut offset = 0;
        let store = |_: &raft::SnapshotMeta, Piece { bytes, .. }| {
            self.world.require(usize::from(bytes[0]) == offset % 251, || {
                format!("replica {} gets a piece of another incarnation, or out of order", self.number)
            });
            offset += bytes.len();
            async { Ok(()) }
        };
        let Index(index) =
            replica::download(self, url, (request, revision), self.window_bytes(), store).await?.index;
        self.sync().await;
        let before = self.applied.replace(index);
        self.world.require(index > before, || {
            format!("replica {} goes back from {before} to {index}", self.number)
        });
        self.machine().last.set(index);
        self.machine().begin.set(index);
        self.feed.skip_to(index);
        self.world.report.borrow_mut().snapshots += 1;
        Ok(Position { index, term: 1, checksum: None })
    }

    async fn succeed(&self, _: Succession) -> Result<(), Error> {
        unreachable!("this cluster never hands over")
    }

    fn window_bytes(&self) -> usize {
        16 << 20
    }

    fn peer_urls(&self) -> Vec<String> {
        vec![self.number.to_string()]
    }

    fn member_urls(&self) -> Vec<String> {
        (0..MEMBERS).map(|number| number.to_string()).collect()
    }

    fn publish(&self, _: u64, leader: u64) {
        self.leader.set(leader);
    }

    fn details(&self) -> Replica {
        Replica::default()
    }
}
