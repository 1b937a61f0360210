//! Links between members that can be cut, stalled and delayed without privileges.
//!
//! Each member advertises the address of a TCP proxy, its *front*, which forwards bytes to the real peer
//! port. The member behind a front is its *owner*, and the member that connects to it is the *caller*. The
//! front identifies the caller by the header `X-Server-From`, so each direction of a link can be set
//! separately: bytes from member 0 to member 1 can be stalled while those from member 1 to member 0 pass,
//! whichever of them has opened the connection.
//!
//! A [`Distance`] simulates latency and limited bandwidth. It is permanent, and faults come on top of it. TCP
//! connections terminate at the front, so the handshake, slow start and packet loss are not simulated.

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
/// How far ahead a connection may reserve bandwidth, so that a late wake-up does not leave the link idle.
const MAX_RESERVED_AHEAD: Duration = Duration::from_millis(10);
/// An upper bound of the size of the HTTP headers in a request between members.
const LONGEST_HEAD: usize = 16 << 10;

/// How far the members are from each other. The default adds nothing to loopback.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distance {
    /// The round-trip time of each member. The list repeats if there are more members. A link has the longer
    /// round trip of its two ends.
    pub round_trips: Vec<Duration>,
    /// The bandwidth of each direction between two members, which all their connections share. `None` is
    /// unlimited.
    pub bits_per_second: Option<u64>,
}

impl Distance {
    /// The longest round trip.
    pub fn longest(&self) -> Duration {
        self.round_trips.iter().copied().max().unwrap_or_default()
    }

    /// The timing flags that etcd recommends for this distance. The heartbeat interval is the longest round
    /// trip, but at least `shortest`. The election timeout is ten heartbeats.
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

/// One direction of a link: the indexes of the sending and the receiving member.
type Direction = (usize, usize);

#[derive(Debug, Default)]
struct State {
    /// All links that are not open.
    links: BTreeMap<Direction, Link>,
    /// Indexes by member id.
    indexes: BTreeMap<u64, usize>,
    obstructions: AtomicU64,
    distance: Distance,
    /// The time until which the bandwidth of each direction is reserved.
    reserved_until: Mutex<BTreeMap<Direction, Instant>>,
}

impl State {
    /// Reserves the bandwidth for `length` bytes. Returns when they will have been sent, and when they will
    /// arrive.
    fn reserve(&self, (from, to): Direction, length: usize, now: Instant) -> (Instant, Instant) {
        let distance = &self.distance;
        let seconds = distance.bits_per_second.map_or(0.0, |rate| 8.0 * length as f64 / rate as f64);
        let mut reserved_until = self.reserved_until.lock().expect("nothing panics under this lock");
        let sent = reserved_until.entry((from, to)).or_insert(now);
        *sent = now.max(*sent) + Duration::from_secs_f64(seconds);
        (*sent, *sent + distance.round_trip_of(from).max(distance.round_trip_of(to)) / 2)
    }

    /// The state of one direction of the link between a front's owner and its caller: towards the owner if
    /// `inward` is true, and otherwise away from it.
    fn between(&self, owner: usize, caller: Option<u64>, inward: bool) -> Link {
        let caller = caller.and_then(|id| self.indexes.get(&id).copied());
        let concerns = |&(from, to): &Direction| {
            let (near, far) = if inward { (to, from) } else { (from, to) };
            // A caller that has not sent its id could be any member, so every fault on the owner's links
            // applies to it.
            near == owner && caller.is_none_or(|caller| far == caller)
        };
        self.links
            .iter()
            .find(|(direction, _)| concerns(direction))
            .map(|(_, link)| *link)
            .unwrap_or_default()
    }
}

/// The proxies between a cluster's members, and the state of each link.
#[derive(Debug)]
pub struct Links {
    state: watch::Sender<State>,
    runtime: tokio::runtime::Handle,
    /// The thread of the fronts exits when this is dropped.
    _alive: oneshot::Sender<()>,
}

impl Links {
    /// Creates links without a simulated distance. [`Links::add_front`] then adds each member.
    pub fn new() -> Result<Self> {
        Self::over(Distance::default())
    }

    /// Creates links like [`Links::new`], with a simulated distance between the members.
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
        let state = self.state.subscribe();
        let target = target.number();
        self.runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(forward(caller, target, index, state.clone()));
            }
        });
        Ok(())
    }

    /// Associates a member id with its index, so that the fronts recognize the member as a caller.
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

/// Forwards the bytes of one connection until it closes or the link is refused.
async fn forward(caller: TcpStream, target: u16, owner: usize, state: watch::Receiver<State>) {
    let Ok(member) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await else { return };
    let _ = (caller.set_nodelay(true), member.set_nodelay(true));
    // Wait for the request's first bytes, which identify the caller, before any link is checked. Every fault
    // on the owner's links applies to an unidentified caller, so otherwise one refused link would keep all
    // members from reconnecting to the owner.
    let mut head = vec![0; LONGEST_HEAD];
    let Ok(length) = caller.peek(&mut head).await else { return };
    let (from_caller, to_caller) = caller.into_split();
    let (from_member, to_member) = member.into_split();
    let caller_id = Arc::new(OnceLock::new());
    let inward = Pump { owner, caller_id: Arc::clone(&caller_id), inward: true, state: state.clone() };
    let outward = Pump { owner, caller_id: Arc::clone(&caller_id), inward: false, state: state.clone() };
    inward.read_caller_id(&mut Vec::new(), &head[..length]);
    tokio::select! {
        () = inward.run(from_caller, to_member) => {}
        () = outward.run(from_member, to_caller) => {}
        () = wait_until_refused(owner, &caller_id, state) => {}
    }
}

/// Waits until the link between the owner and the caller is refused, in either direction.
async fn wait_until_refused(owner: usize, caller_id: &OnceLock<u64>, mut state: watch::Receiver<State>) {
    let refused = |state: &State| {
        [true, false]
            .map(|inward| state.between(owner, caller_id.get().copied(), inward))
            .contains(&Link::Refused)
    };
    // An error means that the links were dropped.
    if let Ok(state) = state.wait_for(refused).await {
        state.obstructions.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sleeps on a blocking thread. Tokio's timer rounds up to milliseconds, which would double a short round
/// trip, such as that between two availability zones.
async fn sleep_until(time: Instant) {
    if time > Instant::now() {
        let sleep = move || std::thread::sleep(time.saturating_duration_since(Instant::now()));
        let _ = tokio::task::spawn_blocking(sleep).await;
    }
}

/// Forwards one direction of one connection.
struct Pump {
    owner: usize,
    /// The id of the caller, once it is known.
    caller_id: Arc<OnceLock<u64>>,
    /// True if the bytes flow from the caller to the owner.
    inward: bool,
    state: watch::Receiver<State>,
}

impl Pump {
    async fn run(mut self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let mut buffer = vec![0; 64 << 10];
        // Without a simulated distance, the window is only one buffer. So if the receiver stops reading, the
        // sender is soon blocked.
        let is_near = self.state.borrow().distance == Distance::default();
        let window = &Semaphore::new(if is_near { buffer.len() } else { WINDOW });
        let (departures, mut in_flight) = mpsc::unbounded_channel();
        // One future reads bytes and schedules their arrival, and the other writes them at that time. The
        // permit `room` holds their share of the window until then.
        let send = async move {
            let mut head = Vec::new();
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                if self.inward && self.caller_id.get().is_none() {
                    self.read_caller_id(&mut head, &buffer[..length]);
                }
                if !self.may_pass().await {
                    break;
                }
                let room = window.acquire_many(length as u32).await;
                let (sent, arrival) = self.reserve(length);
                let _ = departures.send((arrival, buffer[..length].to_vec(), room));
                sleep_until(sent - MAX_RESERVED_AHEAD).await;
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

    /// Reserves bandwidth on this connection's link. Unidentified callers share one link, which has the
    /// owner's round trip.
    fn reserve(&self, length: usize) -> (Instant, Instant) {
        let state = self.state.borrow();
        let caller = self.caller_id.get().and_then(|id| state.indexes.get(id).copied()).unwrap_or(self.owner);
        let direction = if self.inward { (caller, self.owner) } else { (self.owner, caller) };
        state.reserve(direction, length, Instant::now())
    }

    /// Appends `more` to the request's `head`, and sets the caller's id once the header `X-Server-From` is
    /// complete.
    fn read_caller_id(&self, head: &mut Vec<u8>, more: &[u8]) {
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
            let _ = self.caller_id.set(id);
        }
    }

    /// Waits until the link lets bytes pass. Returns false if the link is refused, or if the [`Links`] were
    /// dropped.
    async fn may_pass(&mut self) -> bool {
        loop {
            let link = self.state.borrow_and_update().between(
                self.owner,
                self.caller_id.get().copied(),
                self.inward,
            );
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

    /// A connection from member 0 (id 0xa) to member 1, which echoes each byte.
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
    async fn a_refused_link_closes_its_connections() {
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
        let state = State { distance, ..State::default() };
        let now = Instant::now();
        let arrival = |direction| (state.reserve(direction, 1_000, now).1 - now).as_millis();
        assert_eq!([(0, 2), (0, 2), (2, 0), (0, 1)].map(arrival), [1_040, 2_040, 1_040, 1_001]);
    }

    #[tokio::test]
    async fn simulated_latency_survives_healing_and_counts_as_no_obstruction() {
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
