//! The link to one peer: its addresses, queues and connection state.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::{Body, Message};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::append_batcher::AppendBatcher;
use crate::channel::{Bound, Channel, Push};
use crate::connect::Address;
use crate::framing::Kind;
use crate::health::Health;
use crate::identity::Program;
use crate::{PeerStatus, ProbeCounts};

pub(crate) struct Link {
    pub(crate) id: u64,
    /// True if the peer is a member of the cluster. Other peers get messages only by POST.
    pub(crate) is_member: bool,
    /// The program that the peer ran when it last opened a stream.
    pub(crate) program: Mutex<Program>,
    /// True if the peer's last request showed that it accepts snapshots in Cairn's own format.
    pub(crate) accepts_pairs: AtomicBool,
    /// True if the peer has proved that it knows this member's secret.
    pub(crate) shares_secret: AtomicBool,
    /// True if the peer has responded to the last attempt to connect, but without proving the secret.
    pub(crate) lacks_secret: AtomicBool,
    /// The queues of the `message` stream, the append stream and the pipeline.
    pub(crate) message: Channel,
    pub(crate) append: Channel,
    pub(crate) pipeline: Channel,
    pub(crate) counters: Counters,
    /// Makes the tasks that read from the peer dial again at once, because the peer has opened a stream to
    /// this member or has new addresses.
    pub(crate) redial: Notify,
    /// Makes the readers replace their open streams, which may be dead.
    pub(crate) replace: Notify,
    /// The quality of the link, according to its probes.
    pub(crate) health: Mutex<Health>,
    /// The results of the probes since [`crate::Peers::take_probe_counts`] last reset them.
    pub(crate) probe_counts: Mutex<ProbeCounts>,
    addresses: Mutex<Addresses>,
    connectivity: Mutex<Connectivity>,
    waiting: Mutex<Waiting>,
    /// True if a queue has messages that were not flushed.
    dirty: AtomicBool,
    /// True if a loss was not reported yet.
    lost: AtomicBool,
    /// The tasks that serve this link, and end with it.
    tasks: Mutex<Vec<AbortHandle>>,
}

/// The messages that are not in a queue yet. `batcher` may delay an append, to join it with the next ones,
/// and moves each message to `ready` when it is due.
#[derive(Default)]
struct Waiting {
    batcher: AppendBatcher,
    ready: Vec<Message>,
}

/// A peer posts messages until its streams are open. After this time plus the time for connecting, the last
/// posted one is assumed to have arrived.
const LAST_POSTS: Duration = Duration::from_secs(1);

/// The addresses of a peer, and the one in use.
struct Addresses {
    all: Vec<Address>,
    current: usize,
}

#[derive(Default)]
struct Connectivity {
    /// Open streams from the peer.
    reading: usize,
    /// Since when at least one stream from the peer is open.
    since: Option<Instant>,
    /// When the last stream closed, while none is open.
    ended: Option<Instant>,
    /// The address at which the newest stream was opened, and the process that responded there.
    source: Option<(Address, Option<u64>)>,
    /// Since when both streams from the peer are open.
    both_since: Option<Instant>,
    /// How long it took to open the newest stream.
    dialed_in: Duration,
    /// Why the last attempt to connect has failed, with the address.
    failure: Option<String>,
    disconnects: u64,
    /// True if there was any stream, in either direction.
    was_seen: bool,
    /// The addresses that have refused a connection since the last stream ended.
    refusing: BTreeSet<Address>,
    round_trip: Option<Duration>,
    /// The round-trip times of the last probes, newest first.
    probes: [Option<Duration>; 3],
    clock_difference: Option<Duration>,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_failures: AtomicU64,
    pub(crate) received_failures: AtomicU64,
    pub(crate) snapshots_sending: AtomicU64,
    pub(crate) snapshots_sent: AtomicU64,
    pub(crate) snapshot_send_failures: AtomicU64,
    pub(crate) snapshots_receiving: AtomicU64,
    pub(crate) snapshots_received: AtomicU64,
    pub(crate) snapshot_receive_failures: AtomicU64,
}

/// The result of [`Link::post`], which queues a message for any route and not only for an HTTP POST.
#[derive(Clone, Copy, Default)]
pub(crate) struct Posted {
    /// A message is lost.
    pub(crate) lost: bool,
    /// An append is delayed: [`Link::release`] must be called.
    pub(crate) waits: bool,
}

/// Adds to a counter.
pub(crate) fn count(counter: &AtomicU64, by: usize) {
    counter.fetch_add(by as u64, Ordering::Relaxed);
}

/// Increments a gauge until the value is dropped.
pub(crate) struct UnderWay<'a>(&'a AtomicU64);

impl<'a> UnderWay<'a> {
    pub(crate) fn new(gauge: &'a AtomicU64) -> UnderWay<'a> {
        gauge.fetch_add(1, Ordering::Relaxed);
        UnderWay(gauge)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Link {
    pub(crate) fn new(
        id: u64,
        is_member: bool,
        addresses: Vec<Address>,
        queue_bytes: usize,
        health: Health,
    ) -> Link {
        Link {
            id,
            is_member,
            program: Mutex::default(),
            accepts_pairs: AtomicBool::new(false),
            lacks_secret: AtomicBool::new(false),
            shares_secret: AtomicBool::new(false),
            message: Channel::new(Bound::of_stream(queue_bytes)),
            append: Channel::new(Bound::of_stream(queue_bytes)),
            pipeline: Channel::new(Bound::of_pipeline(queue_bytes)),
            counters: Counters::default(),
            redial: Notify::new(),
            replace: Notify::new(),
            health: Mutex::new(health),
            probe_counts: Mutex::default(),
            addresses: Mutex::new(Addresses { all: addresses, current: 0 }),
            connectivity: Mutex::default(),
            waiting: Mutex::default(),
            dirty: AtomicBool::new(false),
            lost: AtomicBool::new(false),
            tasks: Mutex::default(),
        }
    }

    pub(crate) fn channel(&self, kind: Kind) -> &Channel {
        match kind {
            Kind::Message => &self.message,
            Kind::Append => &self.append,
        }
    }

    // ------------------------------------------------------------ sending

    /// Queues a message for a stream or for the pipeline. An append may be delayed first, in particular with
    /// `can_defer`, which means that a quorum exists without this peer.
    pub(crate) fn post(&self, message: Message, can_defer: bool) -> Posted {
        // Locked until the message is in its queue, to keep the order.
        let Waiting { batcher, ready } = &mut *self.waiting.lock();
        // Appends are delayed only while the peer has an append stream open.
        match self.append.is_attached() {
            true => batcher.add(message, can_defer, Instant::now(), ready),
            false => ready.push(message),
        }
        let mut posted = Posted { waits: batcher.due().is_some(), ..Posted::default() };
        for message in ready.drain(..) {
            posted.lost |= !self.queue(message);
        }
        posted
    }

    /// Queues the delayed append if its delay has ended. If a message is still delayed, returns when it is
    /// due.
    pub(crate) fn release(&self, now: Instant) -> Option<Instant> {
        let Waiting { batcher, ready } = &mut *self.waiting.lock();
        batcher.release(now, ready);
        for message in ready.drain(..) {
            self.queue(message);
        }
        batcher.due()
    }

    /// Informs the batcher that the peer has forwarded a proposal. A client of that peer waits for the entry,
    /// so a delay of its append would delay that client.
    pub(crate) fn note_proposal(&self) {
        self.waiting.lock().batcher.note_proposal();
    }

    /// Queues a message: an append for the append stream, any other for the message stream, and for the
    /// pipeline if there are no streams. Returns false if the message is lost.
    fn queue(&self, message: Message) -> bool {
        let queues = [&self.append, &self.message, &self.pipeline];
        let queues = if is_append(&message) { &queues[..] } else { &queues[1..] };
        let mut message = message;
        for channel in queues {
            match channel.push(message) {
                Push::Taken => {
                    self.dirty.store(true, Ordering::Release);
                    return true;
                }
                Push::Full => break,
                Push::Detached(back) => message = back,
            }
        }
        self.lose();
        false
    }

    /// Records a lost message.
    pub(crate) fn lose(&self) {
        count(&self.counters.sent_failures, 1);
        self.lost.store(true, Ordering::Release);
    }

    /// True if a queue has messages that were not flushed.
    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty.load(Ordering::Acquire)
    }

    /// Sends the queued messages.
    pub(crate) fn flush(&self) {
        if self.dirty.swap(false, Ordering::AcqRel) {
            self.append.flush();
            self.message.flush();
            self.pipeline.flush();
        }
    }

    /// True if a message was lost since the last call.
    pub(crate) fn has_lost(&self) -> bool {
        self.lost.swap(false, Ordering::AcqRel)
    }

    /// Aborts this task when the link is closed.
    pub(crate) fn own(&self, task: AbortHandle) {
        self.tasks.lock().push(task);
    }

    /// Closes all queues, and aborts all tasks.
    pub(crate) fn close(&self) {
        self.append.close();
        self.message.close();
        self.pipeline.close();
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }

    // ------------------------------------------------------------ addresses

    /// The URLs of all the peer's addresses.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.addresses.lock().all.iter().map(Address::url).collect()
    }

    /// The address in use.
    pub(crate) fn address(&self) -> Option<Address> {
        let addresses = self.addresses.lock();
        addresses.all.get(addresses.current).cloned()
    }

    /// Switches to the next address after a failure at `address`, unless another task has done so.
    pub(crate) fn failed_at(&self, address: &Address) {
        let mut addresses = self.addresses.lock();
        if addresses.all.get(addresses.current) == Some(address) {
            addresses.current = (addresses.current + 1) % addresses.all.len();
        }
    }

    /// Replaces the peer's addresses.
    pub(crate) fn move_to(&self, addresses: Vec<Address>) {
        *self.addresses.lock() = Addresses { all: addresses, current: 0 };
        self.connectivity.lock().refusing.clear();
        self.connectivity.lock().failure = None;
        self.redial.notify_waiters();
    }

    // ------------------------------------------------------------ connectivity

    /// Records a new stream. `reading` is true for a stream from the peer to this member.
    pub(crate) fn opened(&self, reading: bool) {
        let mut connectivity = self.connectivity.lock();
        connectivity.was_seen = true;
        connectivity.refusing.clear();
        if reading {
            connectivity.reading += 1;
            let open = connectivity.reading;
            let most = Kind::ALL.len();
            assert!(open <= most, "{open} streams from peer {:x} are open, but the limit is {most}", self.id);
            if connectivity.reading == Kind::ALL.len() {
                connectivity.both_since = Some(Instant::now());
            }
            if connectivity.since.is_none() {
                (connectivity.since, connectivity.ended) = (Some(Instant::now()), None);
                tracing::info!("peer-id" = format!("{:x}", self.id), "peer became active");
            }
        } else {
            drop(connectivity);
            self.redial.notify_waiters();
        }
    }

    /// Records where a new stream from the peer comes from, and how long it took to open.
    pub(crate) fn reached_at(&self, address: &Address, process: Option<u64>, took: Duration) {
        let connectivity = &mut *self.connectivity.lock();
        (connectivity.source, connectivity.dialed_in) = (Some((address.clone(), process)), took);
    }

    /// Records the result of an attempt to connect.
    pub(crate) fn dialed(&self, address: &Address, error: Option<&String>) {
        self.connectivity.lock().failure = error.map(|error| format!("{address}: {error}"));
    }

    /// True if the peer is connected at an address that it no longer has.
    pub(crate) fn has_moved(&self) -> bool {
        self.connected_address().is_some_and(|address| !self.addresses.lock().all.contains(&address))
    }

    /// Why no stream can be opened at the peer's present addresses.
    pub(crate) fn dial_failure(&self) -> Option<String> {
        let failure = self.connectivity.lock().failure.clone();
        failure.filter(|_| self.active_since().is_none() || self.has_moved())
    }

    /// The address and the process of the peer, while a stream from it is open.
    fn source(&self) -> Option<(Address, Option<u64>)> {
        let connectivity = self.connectivity.lock();
        connectivity.source.clone().filter(|_| connectivity.reading > 0)
    }

    /// The address of an open stream from the peer.
    pub(crate) fn connected_address(&self) -> Option<Address> {
        self.source().map(|(address, _)| address)
    }

    /// The random number of the peer's process, while a stream from it is open.
    pub(crate) fn process(&self) -> Option<u64> {
        self.source()?.1
    }

    /// True if the peer has opened a stream to read from this member.
    pub(crate) fn is_listening(&self) -> bool {
        self.append.is_attached() || self.message.is_attached()
    }

    /// True if the process with the random number `process` claims to be this peer, while a different process
    /// is running at the peer's address.
    pub(crate) fn is_copy(&self, process: Option<u64>) -> bool {
        self.process().zip(process).is_some_and(|(original, process)| original != process)
    }

    /// Records that a stream from the peer has closed.
    pub(crate) fn closed(&self, why: &str) {
        let mut connectivity = self.connectivity.lock();
        assert!(connectivity.reading > 0, "closed a stream from peer {:x} that was not open", self.id);
        connectivity.reading -= 1;
        connectivity.both_since = None;
        if connectivity.reading == 0 && connectivity.since.take().is_some() {
            connectivity.disconnects += 1;
            connectivity.ended = Some(Instant::now());
            tracing::warn!(
                "peer-id" = format!("{:x}", self.id),
                error = why,
                "peer became inactive (message send to peer failed)"
            );
        }
    }

    /// True if both streams from the peer are open, and no message that it posted earlier is still in flight.
    /// The peer then sends proposals and a leader's messages only on its streams, so such a message in a POST
    /// cannot come from the peer.
    pub(crate) fn has_both_streams(&self) -> bool {
        let Connectivity { both_since, dialed_in, .. } = *self.connectivity.lock();
        both_since.is_some_and(|since| since.elapsed() >= dialed_in + LAST_POSTS)
    }

    /// Records a refused connection. Returns true if that shows that the peer's process has exited: there
    /// were streams, none is left, and all its addresses refuse connections.
    pub(crate) fn refused_at(&self, address: &Address) -> bool {
        if self.is_listening() {
            return false;
        }
        let addresses = self.addresses.lock().all.clone();
        let mut connectivity = self.connectivity.lock();
        if connectivity.reading > 0 || !connectivity.was_seen {
            return false;
        }
        connectivity.refusing.insert(address.clone());
        addresses.iter().all(|address| connectivity.refusing.contains(address))
    }

    /// Records a failure to connect that does not show whether the process has exited.
    pub(crate) fn unanswered(&self) {
        self.connectivity.lock().refusing.clear();
    }

    pub(crate) fn active_since(&self) -> Option<Instant> {
        self.connectivity.lock().since
    }

    pub(crate) fn disconnected_since(&self) -> Option<Instant> {
        self.connectivity.lock().ended
    }

    /// Records the result of a probe: `probe` is its own round-trip time, `round_trip` is the smoothed
    /// round-trip time, and `clock_difference` is the difference between the two members' clocks.
    pub(crate) fn measured(&self, probe: Duration, round_trip: Duration, clock_difference: Duration) {
        let mut connectivity = self.connectivity.lock();
        connectivity.probes.rotate_right(1);
        connectivity.probes[0] = Some(probe);
        connectivity.round_trip = Some(round_trip);
        connectivity.clock_difference = Some(clock_difference);
    }

    pub(crate) fn shortest_round_trip(&self) -> Option<Duration> {
        self.connectivity.lock().probes.into_iter().flatten().min()
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.connectivity.lock().round_trip
    }

    pub(crate) fn status(&self) -> PeerStatus {
        let listening = [&self.append, &self.message].into_iter().filter(|channel| channel.is_attached());
        let listening = listening.count();
        let connectivity = self.connectivity.lock();
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PeerStatus {
            id: self.id,
            is_member: self.is_member,
            active_since: connectivity.since,
            listening,
            disconnects: connectivity.disconnects,
            sent_bytes: get(&self.counters.sent_bytes),
            received_bytes: get(&self.counters.received_bytes),
            sent_failures: get(&self.counters.sent_failures),
            received_failures: get(&self.counters.received_failures),
            snapshots_sending: get(&self.counters.snapshots_sending),
            snapshots_sent: get(&self.counters.snapshots_sent),
            snapshot_send_failures: get(&self.counters.snapshot_send_failures),
            snapshots_receiving: get(&self.counters.snapshots_receiving),
            snapshots_received: get(&self.counters.snapshots_received),
            snapshot_receive_failures: get(&self.counters.snapshot_receive_failures),
            round_trip: connectivity.round_trip,
            clock_difference: connectivity.clock_difference,
        }
    }
}

pub(crate) fn is_append(message: &Message) -> bool {
    matches!(message.body, Body::Append { .. })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_last_posts_of_a_distant_peer_have_time_to_connect() {
        let address = Address::of("http://127.0.0.1:1").unwrap();
        let link = Link::new(2, true, vec![address.clone()], 1024, Health::new(LAST_POSTS, Duration::ZERO));
        link.connectivity.lock().both_since = Instant::now().checked_sub(LAST_POSTS);
        for (seconds_to_connect, have_arrived) in [(0, true), (3600, false)] {
            link.reached_at(&address, None, Duration::from_secs(seconds_to_connect));
            assert_eq!(link.has_both_streams(), have_arrived);
        }
    }
}
