//! Flow control: admits the steps of a call to the member's budget (crate `admission`).
//!
//! Long requests and responses reserve memory, and long reads and writes wait for a turn. While few calls are
//! in flight, a short call needs neither and is only counted.

mod disk_reads;

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use admission::{
    Budget, CALL_BYTES, Class, Client, Connection, Overloaded, PACED_KEYS, Permit, Resource, StreamBuffer,
};
use api::{Error as Etcd, Method};
use mvcc::Cost;
use parking_lot::Mutex;

pub use self::disk_reads::Reads;
use crate::call_times::timed_turn;
use crate::host::run_blocking;
use crate::{BlockingJob, Call, CallDetails, CallObserver, Error, ServiceHost, TimedWait};

/// Responses with at most this many bytes of records are sent without a reservation, since the state of any
/// call already occupies about that much memory.
pub const SHORT_RESPONSE: usize = 4 << 10;

/// The bytes of a long response that are read at a time.
pub const PART: usize = 256 << 10;

/// A read that may visit more keys than this runs on another thread, so that it does not block the other
/// clients of its shard.
pub const LONG_READ_KEYS: usize = 2_048;

/// A write that may visit more keys than this waits for a turn. So a short write is delayed by at most one
/// long write, or a few milliseconds.
const LONG_WRITE_KEYS: usize = 1_000;

/// Replaces [`LONG_WRITE_KEYS`] while many calls are in flight, since thousands of medium writes would fill
/// the log too.
pub(crate) const CROWDED_WRITE_KEYS: usize = 150;

/// How many proposals may be in flight before every further write needs a turn. The limit bounds latency,
/// since each write, read round and renewal waits for the proposals before it.
const MAX_PROPOSALS_WITHOUT_TURN: u64 = 1_024;

/// The minimum cost of a write's turn, in keys. Replicating, syncing and applying an entry takes as long as
/// visiting this many.
const ENTRY_KEYS: usize = 200;

/// Converts a request's reserved bytes into the cost of its turn. This rate keeps about 8 MB of large values
/// in the log at a time.
const RESERVED_BYTES_PER_KEY: usize = 128;

/// The longest time that a large write waits for a flush before it is proposed anyway.
const MAX_FLUSH_WAIT: Duration = Duration::from_secs(1);
/// The time between two checks of the write buffer during that wait.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How many calls may be in flight before further calls must reserve memory.
const MAX_UNRESERVED_CALLS: usize = 512;

/// The memory of a short call, in addition to two copies of its request.
const SHORT_CALL_BYTES: usize = 4 << 10;

/// If the records in a write's response may need more memory than this, that memory is reserved before the
/// write is proposed.
const LONG_WRITE_MEMORY: usize = 16 << 10;

/// The pseudo-connection to which the budget charges all requests inside locks and elections. Together they
/// get the share of one connection.
static INTERNAL_CONNECTION: LazyLock<Connection> =
    LazyLock::new(|| Connection::new("locks and elections".to_owned()));

/// The memory of a long request, which its transport has reserved.
#[derive(Clone)]
pub struct RequestMemory(pub Arc<Mutex<Permit>>);

/// A call's handle to the budget, through which it reserves memory and waits for turns.
#[derive(Clone)]
pub struct Flow {
    budget: Budget,
    spawn_blocking: fn(BlockingJob),
    spawn_disk_read: fn(BlockingJob),
    client: Client,
    /// Records the waits of the call.
    observer: Option<Arc<dyn CallObserver>>,
    /// Whether an overloaded budget may refuse the call. False once the call has had an effect or has sent
    /// something; it then waits without limit.
    may_be_refused: bool,
    /// Whether a long response is produced twice, so that the JSON gateway can measure the first copy, the
    /// *preview*: see [`Call::wants_previews`].
    pub wants_previews: bool,
}

/// The error of a request for which the budget has no room.
pub fn overloaded(_: Overloaded) -> Etcd {
    Etcd::RequestTooManyRequests
}

impl Flow {
    /// The flow of a call that reads or writes `key` first.
    pub fn of(host: &impl ServiceHost, call: &Call, key: &[u8]) -> Flow {
        let settings = &host.service().settings;
        let budget = settings.budget.clone();
        let spawn_blocking = settings.spawn_blocking;
        let spawn_disk_read = settings.spawn_disk_read;
        // A call without an observer of its own is internal, such as a request inside a lock or an election.
        let Some(observer) = call.direct_observer() else {
            let client = Client {
                connection: INTERNAL_CONNECTION.clone(),
                user: String::new(),
                class: Class::Priority,
            };
            return Flow {
                budget,
                spawn_blocking,
                spawn_disk_read,
                client,
                observer: None,
                may_be_refused: false,
                wants_previews: false,
            };
        };
        let prefix = settings.priority_prefix.as_bytes();
        let class =
            if !prefix.is_empty() && key.starts_with(prefix) { Class::Priority } else { Class::Normal };
        let (connection, user) = observer.client();
        let client = Client { connection, user, class };
        Flow {
            budget,
            spawn_blocking,
            spawn_disk_read,
            client,
            observer: call.observer.clone(),
            may_be_refused: true,
            wants_previews: call.wants_previews,
        }
    }

    /// Marks the call as started, so that the budget makes it wait instead of refusing it.
    pub fn started(self) -> Flow {
        Flow { may_be_refused: false, ..self }
    }

    /// The connection of the call.
    pub fn connection(&self) -> &Connection {
        &self.client.connection
    }

    /// Records details of the call, if it is observed.
    pub fn record(&self, change: impl FnOnce(&mut CallDetails)) {
        if let Some(observer) = &self.observer {
            change(&mut observer.details());
        }
    }

    /// Records that the call waits for its client, until the result is dropped.
    pub fn wait_for_client(&self) -> Option<TimedWait> {
        TimedWait::begin(self.observer.as_ref(), |times| &mut times.client)
    }

    /// Records that the call was refused for lack of a resource, so that operators see its client.
    pub fn count_refusal(&self, resource: Resource) {
        self.budget.refuse(resource, &self.client);
    }

    /// Whether memory is so short that a long response should be read in the smallest possible parts.
    pub fn is_tight(&self) -> bool {
        // When memory is short, only connections that already hold parts of a response are restricted. When
        // it is critical, all are.
        self.client.connection.held(Resource::Parts) > 0 && self.budget.is_short()
            || self.budget.is_critical()
    }

    /// The memory to charge while the call waits in a queue, where it occupies `held` bytes. The budget
    /// refuses a call whose charge does not fit, so a call that must not be refused charges 0.
    fn queue_charge(&self, held: usize) -> usize {
        if self.may_be_refused { CALL_BYTES + held } else { 0 }
    }

    /// Reserves bytes if that needs no waiting.
    pub fn try_reserve(&self, resource: Resource, bytes: usize) -> Option<Permit> {
        self.budget.try_reserve(resource, &self.client, bytes)
    }

    /// Reserves memory that would only make the call faster, if the budget has it to spare.
    pub fn try_spare(&self, resource: Resource, bytes: usize) -> Option<Permit> {
        self.budget.try_spare(resource, &self.client, bytes)
    }

    /// Resizes `permit` to `bytes`, the memory of a stream's watchers. Returns false if the budget has no
    /// room for that.
    pub fn hold_watchers(&self, permit: &mut Permit, bytes: usize) -> bool {
        self.budget.hold_watchers(&self.client, permit, bytes).is_ok()
    }

    /// Reserves bytes. `held` is what the call occupies while it waits.
    pub async fn reserve(&self, resource: Resource, bytes: usize, held: usize) -> Result<Permit, Etcd> {
        // A call that cannot be refused is not charged in the queue, so its memory is counted separately.
        let _waiting = (!self.may_be_refused && held > 0).then(|| self.budget.count_call(&self.client, held));
        let reservation = pin!(self.budget.reserve(resource, &self.client, bytes, self.queue_charge(held)));
        timed_turn(self.observer.as_ref(), reservation).await.map_err(overloaded)
    }

    /// Adds `more` bytes to the permit of a request. `held` is what the request occupies if it has to wait.
    pub async fn enlarge_request(&self, permit: Permit, held: usize, more: usize) -> Result<Permit, Etcd> {
        self.budget.enlarge_request(&self.client, permit, held, more).await.map_err(overloaded)
    }

    /// Adds `bytes`, the memory of the decoded request, to the reservation for its `length` encoded bytes.
    /// Returns a copy of the call that holds the enlarged reservation.
    pub(crate) async fn reserve_decoded(
        &self,
        call: &Call,
        length: usize,
        bytes: usize,
    ) -> Result<Call, Etcd> {
        let received = call.memory.as_ref().map(|memory| std::mem::take(&mut *memory.0.lock()));
        let permit = self.enlarge_request(received.unwrap_or_default(), length, bytes).await?;
        let memory = RequestMemory(Arc::new(permit.into()));
        Ok(Call { memory: Some(memory), ..call.clone() })
    }

    /// Reserves the memory for a query's list of records before the query runs. `None` if it needs none.
    async fn reserve_lists(&self, cost: Cost) -> Result<Option<Permit>, Etcd> {
        if cost.memory == 0 {
            return Ok(None);
        }
        self.reserve(Resource::Responses, cost.memory, 0).await.map(Some)
    }

    /// Runs a long selection on another thread, once there is memory for it.
    pub(crate) async fn select<T: Send + 'static>(
        self,
        cost: Cost,
        select: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(T, Option<Permit>), Error> {
        let permit = self.reserve_lists(cost).await?;
        self.read(cost.keys, move || (select(), permit)).await
    }

    /// Waits for a turn on `resource`, for work that visits `keys` keys.
    pub async fn turn(&self, resource: Resource, keys: usize) -> Result<Permit, Etcd> {
        let turn = pin!(self.budget.reserve(resource, &self.client, keys, self.queue_charge(0)));
        // The wait for a disk-read thread is already recorded as a wait for the disk, so it is not recorded
        // again as a wait for a turn.
        let observer = self.observer.as_ref().filter(|_| resource != Resource::DiskReads);
        timed_turn(observer, turn).await.map_err(overloaded)
    }

    /// Before work of `keys` keys on this shard's own thread, waits until other clients have had their share
    /// of the thread. Short work does not wait.
    pub async fn pace(&self, keys: usize) {
        if keys >= PACED_KEYS {
            let mut turn = Box::pin(self.budget.pace(&self.client, keys));
            timed_turn(self.observer.as_ref(), turn.as_mut()).await;
        }
    }

    /// Runs a long read on another thread, in its turn. `keys` is the number of keys that it visits.
    pub async fn read<T: Send + 'static>(
        &self,
        keys: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.read_on(Resource::Reads, keys, work).await
    }

    /// Like [`Flow::read`], on the pool of threads that `threads` names: [`Resource::Reads`] or
    /// [`Resource::DiskReads`].
    pub async fn read_on<T: Send + 'static>(
        &self,
        threads: Resource,
        keys: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let turn = self.turn(threads, keys).await?;
        let work = move || {
            // The turn lasts until the work ends, even if the call is canceled.
            let _turn = turn;
            work()
        };
        let spawn = if threads == Resource::DiskReads { self.spawn_disk_read } else { self.spawn_blocking };
        run_blocking(spawn, work).await
    }
}

/// Refuses a transaction that needs more than three quarters of the memory limit, since it would not fit even
/// if it ran alone. `kept` is the size in bytes of the existing values that it copies into new versions.
/// These values exist twice until they are flushed.
pub(crate) fn check_txn(host: &impl ServiceHost, cost: Cost, kept: usize) -> Result<(), Error> {
    let needed = cost.memory.saturating_add(2 * kept);
    match host.enforced_memory_limit() {
        Some(limit) if needed > limit / 4 * 3 => Err(Error::TxnNeedsTooMuchMemory { needed, limit }),
        _ => Ok(()),
    }
}

/// Refuses a request whose decoded form would exceed the largest reservation that the budget allows.
pub(crate) fn check_decoded(host: &impl ServiceHost, needed: usize) -> Result<(), Error> {
    match host.enforced_memory_limit() {
        Some(limit) if needed > host.service().settings.budget.largest_request() => {
            Err(Error::TxnNeedsTooMuchMemory { needed, limit })
        }
        _ => Ok(()),
    }
}

/// What a long write holds until it is applied.
#[derive(Default)]
pub(crate) struct WritePermits {
    response: Option<Permit>,
    turn: Option<Permit>,
}

impl WritePermits {
    /// Call this before the proposal. If the write holds a turn or memory, the call must run until the write
    /// is applied, even if its client cancels.
    pub(crate) fn hold_until_applied(&self, call: &Call) {
        if self.response.is_some() || self.turn.is_some() || call.memory.is_some() {
            call.record(|details| details.must_finish = true);
        }
    }

    pub(crate) fn has_turn(&self) -> bool {
        self.turn.is_some()
    }

    /// Ends the turn, and returns the memory for the response if it was reserved.
    pub(crate) fn applied(self) -> Option<Permit> {
        self.response
    }
}

/// Waits until a write of this cost may be proposed.
pub(crate) async fn admit_write(
    host: &impl ServiceHost,
    call: &Call,
    key: &[u8],
    mut cost: Cost,
) -> Result<WritePermits, Error> {
    // The bytes that a long request has reserved from the memory that all connections share.
    let bytes = call.memory.as_ref().map_or(0, |memory| memory.0.lock().shared());
    cost.keys = cost.keys.saturating_add(bytes / RESERVED_BYTES_PER_KEY);
    let is_crowded = || host.service().calls.load(Ordering::Relaxed) > MAX_UNRESERVED_CALLS;
    let needs_turn = cost.keys > LONG_WRITE_KEYS
        || cost.keys > CROWDED_WRITE_KEYS && is_crowded()
        || host.status().pending() > MAX_PROPOSALS_WITHOUT_TURN;
    if !needs_turn && cost.memory <= LONG_WRITE_MEMORY {
        return Ok(WritePermits::default());
    }
    // The future is boxed, so that it does not enlarge the future of every write.
    Box::pin(reserve_write(Flow::of(host, call, key), cost, needs_turn)).await
}

async fn reserve_write(flow: Flow, cost: Cost, needs_turn: bool) -> Result<WritePermits, Error> {
    let has_long_lists = cost.keys > LONG_WRITE_KEYS || cost.memory > LONG_WRITE_MEMORY;
    let response = if has_long_lists { flow.reserve_lists(cost).await? } else { None };
    if !needs_turn {
        return Ok(WritePermits { response, turn: None });
    }
    // `admit_call` has already charged the call's memory. So the flow is marked as `started`, which makes the
    // call wait for its turn without another charge, and keeps it from being refused.
    let turn = flow.started().turn(Resource::Writes, cost.keys.max(ENTRY_KEYS)).await?;
    Ok(WritePermits { response, turn: Some(turn) })
}

/// Reserves the memory of a `Lock`, `Campaign` or `Observe` call, which may wait for days with a watcher of
/// its own.
pub(crate) fn admit_waiter(host: &impl ServiceHost, call: &Call) -> Result<StreamBuffer, Error> {
    let flow = Flow::of(host, call, b"");
    Ok(StreamBuffer::new(&flow.budget, Some(flow.connection()))
        .with_priority()
        .with_stream()
        .map_err(overloaded)?)
}

/// Delays a large write while the flusher is behind. Otherwise large writes would fill the write buffer, and
/// all entries would wait for a flush.
pub(crate) async fn wait_for_flush(host: &impl ServiceHost, call: &Call) {
    let until = host.now() + MAX_FLUSH_WAIT;
    while host.is_write_buffer_filling() && host.now() < until {
        let _wait = TimedWait::begin(call.observer.as_ref(), |times| &mut times.disk);
        host.sleep(FLUSH_POLL_INTERVAL).await;
    }
}

/// A call that is in flight until this is dropped.
pub struct InFlight<'a> {
    calls: &'a AtomicUsize,
    _memory: Permit,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a call as in flight, and reserves its memory if many calls are in flight. `length` returns the
/// length of the request.
pub fn admit_call<'a>(
    host: &'a impl ServiceHost,
    call: &Call,
    key: &[u8],
    length: impl FnOnce() -> usize,
) -> Result<InFlight<'a>, Error> {
    let calls = &host.service().calls;
    let is_free = calls.fetch_add(1, Ordering::Relaxed) < MAX_UNRESERVED_CALLS;
    let mut in_flight = InFlight { calls, _memory: Permit::default() };
    // Two kinds of calls need no reservation here. A long request has its memory already. An internal call,
    // which has no observer of its own, is a step of a lock or an election and is never refused.
    if !is_free && call.memory.is_none() && call.direct_observer().is_some() {
        let mut flow = Flow::of(host, call, key);
        if frees_resources(call.method) {
            flow.client.class = Class::Priority;
        }
        let memory = flow.budget.charge(Resource::Calls, &flow.client, SHORT_CALL_BYTES + 2 * length());
        in_flight._memory = memory.map_err(overloaded)?;
    }
    Ok(in_flight)
}

/// Whether the method releases resources or keeps a leadership alive. Such calls get priority, so that the
/// other calls of their connection cannot crowd them out.
fn frees_resources(method: Method) -> bool {
    matches!(
        method,
        Method::LeaseRevoke | Method::Compact | Method::Unlock | Method::Resign | Method::Proclaim
    )
}
