//! Admits the long parts of a call to the member's budget (crate `admission`). Short calls never come here.

use std::sync::LazyLock;

use admission::{Budget, Class, Client, Connection, Mode, Overloaded, Permit, Resource};
use api::error::Error as Etcd;
use futures_util::future::BoxFuture;
use mvcc::Cost;
use server::Member;
use tonic::{Extensions, Status};

use crate::facts::{self, Facts};
use crate::{long_response, status};

/// A read that may visit more keys runs on another thread, since other clients of this one would wait meanwhile.
pub(crate) const LONG_READ_KEYS: usize = 2_048;

/// Writes that may visit more keys enter the log one at a time, so that another write waits for one of them at most.
const LONG_WRITE_KEYS: usize = 10_000;

/// A write whose lists may occupy more reserves its response before it is proposed.
const LONG_WRITE_MEMORY: usize = 16 << 10;

/// The memory of a call that waits, without its messages.
const CALL_BYTES: usize = 8 << 10;

/// Locks and elections share one connection, and so the share of one.
static LOCAL: LazyLock<Connection> = LazyLock::new(|| Connection::new("locks and elections".to_owned()));

/// A call as the budget sees it.
#[derive(Clone)]
pub(crate) struct Flow {
    budget: Budget,
    client: Client,
    /// False once the call has had an effect or has sent something: then it waits as long as it takes.
    may_be_refused: bool,
}

/// The status of a call whose work on another thread has panicked.
pub(crate) fn interrupted() -> Status {
    Status::internal("the read was interrupted")
}

pub(crate) fn overloaded(_: Overloaded) -> Status {
    status::etcd(Etcd::RequestTooManyRequests)
}

impl Flow {
    /// The flow of the call with these extensions, which reads or writes `key` first.
    pub(crate) fn of(member: &Member, extensions: &Extensions, key: &[u8]) -> Flow {
        Flow::of_facts(member, facts::of(extensions), key)
    }

    /// The same by the facts of the call. Those of locks and elections have none.
    pub(crate) fn of_facts(member: &Member, facts: Option<&Facts>, key: &[u8]) -> Flow {
        let budget = member.memory().budget().clone();
        let Some(facts) = facts else {
            let client = Client { connection: LOCAL.clone(), user: String::new(), class: Class::Priority };
            return Flow { budget, client, may_be_refused: false };
        };
        let prefix = member.config().priority_prefix.as_bytes();
        let class =
            if !prefix.is_empty() && key.starts_with(prefix) { Class::Priority } else { Class::Normal };
        let client = Client { connection: facts.connection().clone(), user: facts.user(), class };
        Flow { budget, client, may_be_refused: true }
    }

    /// The flow of a call that has started, and is no longer refused.
    pub(crate) fn started(self) -> Flow {
        Flow { may_be_refused: false, ..self }
    }

    /// The connection of the call.
    pub(crate) fn connection(&self) -> &Connection {
        &self.client.connection
    }

    /// Records that the call was refused for lack of a resource, so that operators see its client.
    pub(crate) fn count_refusal(&self, resource: Resource) {
        self.budget.count_refusal(resource, &self.client);
    }

    /// Whether any request waits for this resource.
    pub(crate) fn is_contended(&self, resource: Resource) -> bool {
        self.budget.is_contended(resource)
    }

    fn queued(&self, held: usize) -> usize {
        if self.may_be_refused { CALL_BYTES + held } else { 0 }
    }

    /// Reserves bytes for a response, if that needs no waiting.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Permit> {
        self.budget.try_reserve(Resource::Responses, &self.client.connection, self.client.class, bytes)
    }

    /// Reserves bytes for a response, or fewer if those are free first. Returns how many.
    pub(crate) async fn reserve_or_small(&self, bytes: usize) -> (Permit, usize) {
        self.budget.reserve_or_small(&self.client, bytes).await
    }

    /// Makes `permit` hold the memory of a stream's watchers. False if there is no room for more.
    pub(crate) fn hold_watchers(&self, permit: &mut Permit, bytes: usize) -> bool {
        self.budget.hold_watchers(&self.client, permit, bytes).is_ok()
    }

    /// Reserves bytes. `held` is what the call occupies while it waits.
    pub(crate) async fn reserve(
        &self,
        resource: Resource,
        bytes: usize,
        held: usize,
    ) -> Result<Permit, Status> {
        self.budget.reserve(resource, &self.client, bytes, self.queued(held)).await.map_err(overloaded)
    }

    /// Reserves the lists and the response of a query before it runs. None if it lists nothing.
    async fn reserve_lists(&self, cost: Cost) -> Result<Option<Permit>, Status> {
        if cost.memory == 0 {
            return Ok(None);
        }
        let bytes = cost.memory + long_response::window(cost.bytes, cost.record);
        self.reserve(Resource::Responses, bytes, 0).await.map(Some)
    }

    /// Runs a long selection on another thread, once there is memory for it and for its response.
    pub(crate) async fn select<T: Send + 'static>(
        self,
        cost: Cost,
        select: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(T, Option<Permit>), Status> {
        let permit = self.reserve_lists(cost).await?;
        self.read(cost.keys, move || (select(), permit)).await
    }

    /// Runs a long read on another thread, in its turn. `keys` is the number of keys that it visits.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        keys: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self
            .budget
            .turn(Resource::Reads, &self.client, keys, self.queued(0))
            .await
            .map_err(overloaded)?;
        let work = move || {
            // The turn lasts until the work ends, even if the call is canceled.
            let _turn = turn;
            work()
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| interrupted())
    }
}

/// Refuses a transaction that would exceed the memory limit even if it ran alone. `kept` are the bytes of the values that it
/// copies, which exist twice until they are flushed.
pub(crate) fn check_txn(member: &Member, cost: Cost, kept: usize) -> Result<(), Status> {
    let needed = cost.memory.saturating_add(2 * kept);
    match member.memory().limit() {
        Some(limit) if needed > limit / 4 * 3 && member.config().overload == Mode::Enforce => {
            let (needed, limit) = (needed >> 20, limit >> 20);
            Err(Status::resource_exhausted(format!(
                "the transaction needs about {needed} MiB of memory, which is too much for a --memory-limit of {limit} MiB; split it"
            )))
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
    /// Whether the write is short, and holds nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.response.is_none() && self.turn.is_none()
    }

    /// Ends the turn, and returns the memory for the response if it was reserved.
    pub(crate) fn applied(self) -> Option<Permit> {
        self.response
    }
}

/// Waits until a write of this cost may be proposed.
pub(crate) async fn admit_write(
    member: &Member,
    extensions: &Extensions,
    key: &[u8],
    cost: Cost,
) -> Result<WritePermits, Status> {
    if cost.keys <= LONG_WRITE_KEYS && cost.memory <= LONG_WRITE_MEMORY {
        return Ok(WritePermits::default());
    }
    let flow = Flow::of(member, extensions, key);
    let response = flow.reserve_lists(cost).await?;
    if cost.keys <= LONG_WRITE_KEYS {
        return Ok(WritePermits { response, turn: None });
    }
    let turn = flow.budget.turn(Resource::Writes, &flow.client, cost.keys, flow.queued(0)).await;
    Ok(WritePermits { response, turn: Some(turn.map_err(overloaded)?) })
}

/// Runs `work`. If the call is canceled after that has begun, it continues in a task of its own.
pub(crate) async fn to_the_end<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    struct Unfinished<T: Send + 'static>(Option<BoxFuture<'static, T>>);

    impl<T: Send + 'static> Drop for Unfinished<T> {
        fn drop(&mut self) {
            if let (Some(work), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current())
                && !std::thread::panicking()
            {
                runtime.spawn(work);
            }
        }
    }

    let mut unfinished = Unfinished(None);
    let result = unfinished.0.insert(Box::pin(work)).await;
    unfinished.0 = None;
    result
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn work_that_has_begun_continues_when_its_call_is_canceled() {
        let ((apply, applied), (release, released)) = (oneshot::channel::<u8>(), oneshot::channel());
        assert_eq!(to_the_end(async { release.send(applied.await) }).now_or_never(), None);
        assert_eq!(apply.send(7), Ok(()));
        assert_eq!(released.await, Ok(Ok(7)));
    }
}
