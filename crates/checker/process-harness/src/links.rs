//! Links between members that can be cut, stalled and delayed without privileges.
//!
//! Each member advertises the address of a TCP proxy, its front, which passes bytes on to the real peer port. The
//! front knows the caller from the header `X-Server-From`, so each direction of a link can be set separately: bytes
//! from member 0 to member 1 can be stalled while those from member 1 to member 0 pass, whichever of them has opened
//! the connection.
//!
//! Faults add to a lasting [`Distance`]. TCP ends at the front, so its handshake, slow start and losses are not modelled.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use crate::Port;

/// The most bytes in flight in one direction of a connection: the default limit of Linux's send buffer.
const WINDOW: usize = 4 << 20;
/// A connection may book the bandwidth this far ahead, so that a late wake-up does not leave the link idle.
const BACKLOG: Duration = Duration::from_millis(10);
/// More bytes than the head of any request between members has.
const LONGEST_HEAD: usize = 16 << 10;

/// How far the members are from each other. The default adds nothing to loopback.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distance {
    /// The members use these in turn. A link has the longer round trip of its two ends.
    pub round_trips: Vec<Duration>,
    /// For each pair of members and each direction, shared by their connections.
    pub bits_per_second: Option<u64>,
}

impl Distance {
    /// The longest round trip.
    pub fn longest(&self) -> Duration {
        self.round_trips.iter().copied().max().unwrap_or_default()
    }

    /// The flags that etcd advises: a heartbeat per round trip, but at most one per `shortest`, and an election after ten.
    pub fn timeout_flags(&self, shortest: Duration) -> [String; 2] {
        let heartbeat = self.longest().max(shortest).as_millis();
        [format!("--heartbeat-interval={heartbeat}"), format!("--election-timeout={}", 10 * heartbeat)]
    }

    fn round_trip_of(&self, member: usize) -> Duration {
        member.checked_rem(self.round_trips.len()).map_or(Duration::ZERO, |at| self.round_trips[at])
    }
}

/// The state of one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// Bytes pass.
    #[default]
    Open,
    /// Bytes wait until the link is open again, as if every packet was lost.
    Stalled,
    /// The connection is reset, and so is every new one. This affects both directions.
    Refused,
    /// Bytes pass after this delay.
    Slow(Duration),
}

/// From one member to another, by index.
type Way = (usize, usize);

#[derive(Debug, Default)]
struct State {
    /// All links that are not open.
    links: BTreeMap<Way, Link>,
    /// Indexes by member id.
    indexes: BTreeMap<u64, usize>,
    obstructions: AtomicU64,
    distance: Distance,
    /// Until when the bandwidth of each link is booked.
    booked: Mutex<BTreeMap<Way, Instant>>,
}

impl State {
    /// Books the bandwidth for `length` bytes. Returns when they have left, and when they arrive.
    fn book(&self, (from, to): Way, length: usize, now: Instant) -> (Instant, Instant) {
        let distance = &self.distance;
        let seconds = distance.bits_per_second.map_or(0.0, |rate| 8.0 * length as f64 / rate as f64);
        let mut booked = self.booked.lock().expect("nothing panics under this lock");
        let sent = booked.entry((from, to)).or_insert(now);
        *sent = now.max(*sent) + Duration::from_secs_f64(seconds);
        (*sent, *sent + distance.round_trip_of(from).max(distance.round_trip_of(to)) / 2)
    }

    /// The state of the link between the member behind a front and its caller.
    fn between(&self, owner: usize, caller: Option<u64>, inward: bool) -> Link {
        let caller = caller.and_then(|id| self.indexes.get(&id).copied());
        let concerns = |&(from, to): &Way| {
            let (near, far) = if inward { (to, from) } else { (from, to) };
            // The caller has not sent its id yet.
            near == owner && caller.is_none_or(|caller| far == caller)
        };
        self.links.iter().find(|(way, _)| concerns(way)).map(|(_, link)| *link).unwrap_or_default()
    }
}

/// The fronts of a cluster's members.
#[derive(Debug)]
pub struct Links {
    state: watch::Sender<State>,
    runtime: tokio::runtime::Handle,
    /// The thread of the fronts exits when this is dropped.
    _alive: oneshot::Sender<()>,
}

impl Links {
    /// Links without fronts.
    pub fn new() -> Result<Self> {
        Self::over(Distance::default())
    }

    /// As [`Links::new`], between distant members.
    pub fn over(distance: Distance) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel();
        std::thread::Builder::new().name("links".to_owned()).spawn(move || runtime.block_on(dropped))?;
        let state = watch::Sender::new(State { distance, ..State::default() });
        Ok(Self { state, runtime: handle, _alive: alive })
    }

    /// Starts the front of a member that listens on `target`.
    pub fn add_front(&self, index: usize, front: &Port, target: &Port) -> Result<()> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, front.number()))?;
        listener.set_nonblocking(true)?;
        let (state, target) = (self.state.subscribe(), target.number());
        self.runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(pass(caller, target, index, state.clone()));
            }
        });
        Ok(())
    }

    /// Sets the id of a member. Until then its links are open.
    pub fn identify(&self, id: u64, index: usize) {
        self.state.send_modify(|state| {
            state.indexes.insert(id, index);
        });
    }

    /// Sets one direction of one link.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.state.send_modify(|state| match link {
            Link::Open => {
                state.links.remove(&(from, to));
            }
            other => {
                state.links.insert((from, to), other);
            }
        });
    }

    /// Sets both directions of one link.
    pub fn set_both(&self, one: usize, other: usize, link: Link) {
        self.set(one, other, link);
        self.set(other, one, link);
    }

    /// Sets all links between a member and the others of a cluster of `size`.
    pub fn set_around(&self, member: usize, size: usize, link: Link) {
        (0..size).filter(|other| *other != member).for_each(|other| self.set_both(member, other, link));
    }

    /// Opens all links.
    pub fn heal(&self) {
        self.state.send_modify(|state| state.links.clear());
    }

    /// A counter that grows whenever a link stalls, delays or refuses traffic.
    pub fn obstructions(&self) -> u64 {
        self.state.borrow().obstructions.load(Ordering::Relaxed)
    }
}

/// Passes on the bytes of one connection until it ends or the link is refused.
async fn pass(caller: TcpStream, target: u16, owner: usize, state: watch::Receiver<State>) {
    let Ok(member) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await else { return };
    let _ = (caller.set_nodelay(true), member.set_nodelay(true));
    // A caller without a name counts as every member. So the link is checked only once the request has begun:
    // otherwise, while one member is refused, the others could not reconnect to each other either.
    let mut head = vec![0; LONGEST_HEAD];
    let Ok(length) = caller.peek(&mut head).await else { return };
    let (from_caller, to_caller) = caller.into_split();
    let (from_member, to_member) = member.into_split();
    let name = Arc::new(OnceLock::new());
    let inward = Pump { owner, name: Arc::clone(&name), inward: true, state: state.clone() };
    let outward = Pump { owner, name: Arc::clone(&name), inward: false, state: state.clone() };
    inward.read_name(&mut Vec::new(), &head[..length]);
    tokio::select! {
        () = inward.run(from_caller, to_member) => {}
        () = outward.run(from_member, to_caller) => {}
        () = refusal(owner, &name, state) => {}
    }
}

/// Waits until the link between the two is refused.
async fn refusal(owner: usize, name: &OnceLock<u64>, mut state: watch::Receiver<State>) {
    let refused = |state: &State| {
        [true, false].map(|inward| state.between(owner, name.get().copied(), inward)).contains(&Link::Refused)
    };
    // An error means that the links were dropped.
    if let Ok(state) = state.wait_for(refused).await {
        state.obstructions.fetch_add(1, Ordering::Relaxed);
    }
}

/// Tokio's timer rounds up to milliseconds, which would double the round trip between two zones.
async fn sleep_until(time: Instant) {
    if time > Instant::now() {
        let sleep = move || std::thread::sleep(time.saturating_duration_since(Instant::now()));
        let _ = tokio::task::spawn_blocking(sleep).await;
    }
}

/// One direction of one connection.
struct Pump {
    owner: usize,
    /// The id of the caller, once it is known.
    name: Arc<OnceLock<u64>>,
    /// From the caller to the member behind the front.
    inward: bool,
    state: watch::Receiver<State>,
}

impl Pump {
    async fn run(mut self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let mut buffer = vec![0; 64 << 10];
        // Without a distance nothing is in flight, so a member that does not read soon blocks the sender.
        let is_near = self.state.borrow().distance == Distance::default();
        let window = &Semaphore::new(if is_near { buffer.len() } else { WINDOW });
        let (departures, mut in_flight) = mpsc::unbounded_channel();
        let send = async move {
            let mut head = Vec::new();
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                if self.inward && self.name.get().is_none() {
                    self.read_name(&mut head, &buffer[..length]);
                }
                if !self.may_pass().await {
                    break;
                }
                let room = window.acquire_many(length as u32).await;
                let (sent, arrival) = self.book(length);
                let _ = departures.send((arrival, buffer[..length].to_vec(), room));
                sleep_until(sent - BACKLOG).await;
            }
            Ok(())
        };
        let deliver = async {
            while let Some((arrival, bytes, _room)) = in_flight.recv().await {
                sleep_until(arrival).await;
                to.write_all(&bytes).await?;
            }
            std::io::Result::Ok(())
        };
        let _ = tokio::try_join!(send, deliver);
    }

    /// Callers that are not identified share one link, which has the owner's round trip.
    fn book(&self, length: usize) -> (Instant, Instant) {
        let state = self.state.borrow();
        let caller = self.name.get().and_then(|id| state.indexes.get(id).copied()).unwrap_or(self.owner);
        let way = if self.inward { (caller, self.owner) } else { (self.owner, caller) };
        state.book(way, length, Instant::now())
    }

    /// Looks for the header in the bytes so far.
    fn read_name(&self, head: &mut Vec<u8>, more: &[u8]) {
        const HEADER: &[u8] = b"x-server-from:";
        if head.len() > LONGEST_HEAD {
            return;
        }
        head.extend_from_slice(more);
        let lower = head.to_ascii_lowercase();
        let Some(at) = lower.windows(HEADER.len()).position(|window| window == HEADER) else { return };
        let rest = String::from_utf8_lossy(&lower[at + HEADER.len()..]).into_owned();
        if let Some((value, _)) = rest.split_once("\r\n")
            && let Ok(id) = u64::from_str_radix(value.trim(), 16)
        {
            let _ = self.name.set(id);
        }
    }

    /// Waits until the link lets bytes pass. False if it was dropped.
    async fn may_pass(&mut self) -> bool {
        loop {
            let link =
                self.state.borrow_and_update().between(self.owner, self.name.get().copied(), self.inward);
            if link != Link::Open {
                self.state.borrow().obstructions.fetch_add(1, Ordering::Relaxed);
            }
            match link {
                Link::Open => return true,
                Link::Refused => return false,
                Link::Slow(by) => {
                    tokio::time::sleep(by).await;
                    return true;
                }
                Link::Stalled => {
                    if self.state.changed().await.is_err() {
                        return false;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Member 0 (id 0xa) calls member 1, which answers each byte with the same byte.
    struct Call {
        links: Links,
        stream: TcpStream,
        _ports: [Port; 2],
    }

    async fn call(head: &[u8]) -> Call {
        call_over(Distance::default(), head).await
    }

    async fn call_over(distance: Distance, head: &[u8]) -> Call {
        let ports = [Port::reserve().unwrap(), Port::reserve().unwrap()];
        let links = Links::over(distance).unwrap();
        links.identify(0xa, 0);
        links.add_front(1, &ports[0], &ports[1]).unwrap();
        let member = TcpListener::bind((Ipv4Addr::LOCALHOST, ports[1].number())).await.unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = member.accept().await.unwrap();
            let (mut from, mut to) = stream.split();
            let _ = tokio::io::copy(&mut from, &mut to).await;
        });
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, ports[0].number())).await.unwrap();
        stream.write_all(head).await.unwrap();
        read(&mut stream, head.len()).await.unwrap();
        Call { links, stream, _ports: ports }
    }

    async fn read(stream: &mut TcpStream, length: usize) -> std::io::Result<()> {
        stream.read_exact(&mut vec![0; length]).await.map(drop)
    }

    /// A byte is sent and comes back.
    async fn echoes(call: &mut Call) {
        call.stream.write_all(b"x").await.unwrap();
        read(&mut call.stream, 1).await.unwrap();
    }

    /// True if no byte comes back for a while.
    async fn is_silent(call: &mut Call) -> bool {
        call.stream.write_all(b"x").await.unwrap();
        tokio::time::timeout(Duration::from_millis(100), read(&mut call.stream, 1)).await.is_err()
    }

    const NAMED: &[u8] = b"GET /raft HTTP/1.1\r\nHost: b\r\nx-SERVER-from: a\r\n\r\n";

    #[tokio::test]
    async fn each_direction_is_stalled_separately_and_loses_nothing() {
        for (from, to) in [(0, 1), (1, 0)] {
            let mut call = call(NAMED).await;
            echoes(&mut call).await;
            call.links.set(from, to, Link::Stalled);
            assert!(is_silent(&mut call).await, "{from} to {to} is stalled");
            call.links.heal();
            read(&mut call.stream, 1).await.unwrap();
            echoes(&mut call).await;
        }
    }

    #[tokio::test]
    async fn a_link_affects_only_its_own_members() {
        let mut named = call(NAMED).await;
        named.links.set_both(2, 1, Link::Stalled);
        echoes(&mut named).await;
        assert_eq!(named.links.obstructions(), 0);
        let mut unnamed = call(b"GET /version HTTP/1.1\r\n\r\n").await;
        unnamed.links.set_both(2, 1, Link::Stalled);
        assert!(is_silent(&mut unnamed).await, "it may be member 2");
    }

    #[tokio::test]
    async fn a_refused_link_ends_its_connections() {
        let mut call = call(NAMED).await;
        call.links.set_both(0, 1, Link::Refused);
        assert!(read(&mut call.stream, 1).await.is_err());
    }

    #[tokio::test]
    async fn two_members_connect_while_a_third_is_refused() {
        let ports = [Port::reserve().unwrap(), Port::reserve().unwrap()];
        let links = Links::new().unwrap();
        links.identify(0xa, 0);
        links.add_front(1, &ports[0], &ports[1]).unwrap();
        links.set_around(2, 3, Link::Refused);
        let member = TcpListener::bind(ports[1].address()).await.unwrap();
        // The request is sent only after the front has connected, as by a caller on a busy machine.
        let mut caller = TcpStream::connect(ports[0].address()).await.unwrap();
        let (mut accepted, _) = member.accept().await.unwrap();
        caller.write_all(NAMED).await.unwrap();
        read(&mut accepted, NAMED.len()).await.unwrap();
        assert_eq!(links.obstructions(), 0);
    }

    #[test]
    fn bytes_queue_for_the_bandwidth_of_their_link_but_not_for_its_delay() {
        let round_trips = [2, 2, 80].map(Duration::from_millis).into();
        let distance = Distance { round_trips, bits_per_second: Some(8_000) };
        let (state, now) = (State { distance, ..State::default() }, Instant::now());
        let arrival = |way| (state.book(way, 1_000, now).1 - now).as_millis();
        assert_eq!([(0, 2), (0, 2), (2, 0), (0, 1)].map(arrival), [1_040, 2_040, 1_040, 1_001]);
    }

    #[tokio::test]
    async fn a_distance_outlasts_healing_and_is_no_fault() {
        let far = Duration::from_millis(50);
        let distance = Distance { round_trips: vec![far, Duration::ZERO], bits_per_second: None };
        let mut call = call_over(distance, NAMED).await;
        call.links.heal();
        let begun = Instant::now();
        echoes(&mut call).await;
        assert!(begun.elapsed() >= far);
        assert_eq!(call.links.obstructions(), 0);
    }

    #[tokio::test]
    async fn a_slow_link_delays() {
        let mut call = call(NAMED).await;
        let begun = Instant::now();
        call.links.set(0, 1, Link::Slow(Duration::from_millis(50)));
        call.stream.write_all(b"x").await.unwrap();
        read(&mut call.stream, 1).await.unwrap();
        assert!(begun.elapsed() >= Duration::from_millis(50));
        assert_eq!(call.links.obstructions(), 1);
    }
}
