//! A simulated member as the host of locks and elections.
//!
//! Their tasks outlive a canceled call, so they own their host, which must be `Send`. [`LockMember`] passes
//! every call on to a detached [`Thread`]. A run never leaves its real thread, which [`SendWrapper`] asserts.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use apply::Shared;
use auth::{Identity, Readable};
use clock::Clock;
use engine::{Error, ProposalResult, RaftStatus, RequestId};
use raft::Proposal;
use send_wrapper::SendWrapper;
use service::leases::LeaseError;
use service::locks::LockHost;
use service::renewals::Renewed;
use service::watches::HubStream;
use service::{Consensus, Service, ServiceHost, Wait};
use tokio::sync::oneshot;
use watch::{Frame, Hub, StreamId};

use super::sim_thread::Thread;
use super::streams::Stream;

pub(crate) struct LockMember(SendWrapper<Thread<'static>>);

impl LockMember {
    pub(crate) fn on(thread: &Thread<'_>) -> Arc<LockMember> {
        Arc::new(LockMember(SendWrapper::new(thread.detached())))
    }
}

impl LockHost for LockMember {
    type Watch = LockWatch;

    fn open_watch(self: Arc<Self>) -> LockWatch {
        LockWatch { id: Stream::open(&self.0, self.0.shard()).id, member: self }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(|_| {
            Box::pin(async {
                task.await;
                Ok(())
            })
        });
    }
}

/// A stream that is closed when it is dropped.
pub(crate) struct LockWatch {
    member: Arc<LockMember>,
    id: StreamId,
}

impl LockWatch {
    fn stream(&self) -> Stream<'_> {
        Stream { thread: &self.member.0, shard: self.member.0.shard(), id: self.id }
    }
}

impl Drop for LockWatch {
    fn drop(&mut self) {
        self.stream().close();
    }
}

impl HubStream for LockWatch {
    fn set_user(&self, identity: Identity) -> Readable {
        self.stream().set_user(identity)
    }

    fn with<T>(&self, f: impl FnOnce(&mut Hub, StreamId, i64) -> T) -> T {
        self.stream().with(f)
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        self.stream().poll_next(context)
    }
}

/// Implements methods of a trait by those of the thread.
macro_rules! delegate {
    ($trait:ident { $(fn $name:ident(&self $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)+ }) => {
        impl $trait for LockMember {
            $(fn $name(&self $(, $argument: $type)*) $(-> $result)? {
                $trait::$name(&*self.0 $(, $argument)*)
            })+
        }
    };
}

delegate!(Clock {
    fn now(&self) -> Duration;
    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send;
});

delegate!(Consensus {
    fn status(&self) -> &RaftStatus;
    fn submit_entry(&self, wait: Wait, encode: impl FnOnce(RequestId) -> Result<Proposal, Error>)
        -> Result<oneshot::Receiver<ProposalResult>, Error>;
    fn read_index(&self) -> impl Future<Output = Result<(), Error>> + Send;
    fn next_leader(&self) -> impl Future<Output = ()> + Send;
    fn renew_at_leader(&self, ids: &[i64], confirms: Option<u64>, limit: Duration)
        -> impl Future<Output = Option<Vec<Renewed>>> + Send;
    fn time_to_live_at_leader(&self, request: LeaseTimeToLiveRequest, limit: Duration)
        -> impl Future<Output = Result<Option<LeaseTimeToLiveResponse>, LeaseError>> + Send;
});

delegate!(ServiceHost {
    fn service(&self) -> &Service;
    fn shared(&self) -> &Shared;
    fn bytes_in_use(&self) -> u64;
    fn is_learner(&self) -> bool;
    fn stopping(&self) -> impl Future<Output = ()> + Send;
    fn remove_compacted(&self, revision: i64, physical: bool) -> impl Future<Output = ()> + Send;
    fn spawn_renewal_forwarder(&self);
    fn hash_password(&self, password: String, current: Option<String>) -> impl Future<Output = Result<String, service::Error>> + Send;
    fn verify_password(&self, client: Option<std::net::SocketAddr>, password: String, hash: Option<String>, on_wrong: impl FnOnce() + Send + 'static) -> impl Future<Output = Result<bool, Error>> + Send;
    fn fill_random(&self, bytes: &mut [u8]) -> bool;
});
