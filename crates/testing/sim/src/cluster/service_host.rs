//! A simulated member as the host of `service`.

use std::sync::Arc;
use std::time::Duration;

use admission::{Budget, Mode};
use api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use apply::Shared;
use engine::{Error, ProposalResult, RaftStatus, RequestId};
use futures_util::future::{LocalBoxFuture, OptionFuture};
use raft::Proposal;
use service::leases::{LeaseError, time_to_live_as_leader};
use service::renewals::{self, Renewed};
use service::{AuthToken, Consensus, Service, ServiceHost, ServiceSettings, TaskWaiter, Wait};
use tokio::sync::oneshot;

use super::plan::Plan;
use super::sim_thread::Thread;

pub(crate) fn new_service(member_id: u64, plan: &Plan) -> Service {
    Service::new(ServiceSettings {
        member_id,
        cluster_id: 1,
        max_request_bytes: 1536 << 10,
        max_txn_ops: 128,
        election_timeout: Duration::from_micros(plan.election_timeout()),
        request_timeout: plan.request_timeout(),
        auth_token: AuthToken::Simple,
        client_cert_auth: true,
        priority_prefix: String::new(),
        budget: Budget::new(Mode::default(), Some(256 << 20), 2),
        spawn_blocking: |job| job(),
        spawn_disk_read: super::disk_reads::spawn,
    })
}

impl Thread<'_> {
    /// Runs `handle` on the member that this one takes for the leader. `None` if there is none, or it does
    /// not respond.
    fn call_leader<T: Send + 'static>(
        &self,
        limit: Duration,
        handle: impl for<'a> FnOnce(&'a Thread<'a>) -> LocalBoxFuture<'a, T> + 'static,
    ) -> impl Future<Output = Option<T>> + Send {
        let machine = self.env(|env| env.machines.get(&self.status().leader()).copied());
        let response = OptionFuture::from(machine.map(|machine| self.call_peer(machine, limit, handle)));
        async { response.await.flatten() }
    }
}

impl Consensus for Thread<'_> {
    fn status(&self) -> &RaftStatus {
        self.member.engine.status()
    }

    fn submit_entry(
        &self,
        wait: Wait,
        encode: impl FnOnce(RequestId) -> Result<Proposal, Error>,
    ) -> Result<oneshot::Receiver<ProposalResult>, Error> {
        let (waiter, answer) = TaskWaiter::new(wait);
        self.shard().shard.propose(self, waiter, |id| {
            self.member.proposed.borrow_mut().insert(id);
            encode(id)
        })?;
        Ok(answer)
    }

    fn read_index(&self) -> impl Future<Output = Result<(), Error>> + Send {
        self.linearize()
    }

    fn next_leader(&self) -> impl Future<Output = ()> + Send {
        Arc::clone(&self.member.leader_waiters).wait(self.member.controllers.leadership.next_leader())
    }

    fn renew_at_leader(
        &self,
        ids: &[i64],
        confirms: Option<u64>,
        limit: Duration,
    ) -> impl Future<Output = Option<Vec<Renewed>>> + Send {
        let ids = ids.to_vec();
        let response = self.call_leader(limit, move |leader| {
            Box::pin(async move { renewals::renew_as_leader(leader, &ids, confirms).await.ok() })
        });
        async { response.await.flatten() }
    }

    fn time_to_live_at_leader(
        &self,
        request: LeaseTimeToLiveRequest,
        limit: Duration,
    ) -> impl Future<Output = Result<Option<LeaseTimeToLiveResponse>, LeaseError>> + Send {
        let response =
            self.call_leader(limit, move |leader| Box::pin(time_to_live_as_leader(leader, request)));
        async {
            match response.await {
                Some(Err(LeaseError::NotFound)) => Err(LeaseError::NotFound),
                response => Ok(response.and_then(Result::ok)),
            }
        }
    }
}

impl ServiceHost for Thread<'_> {
    fn service(&self) -> &Service {
        &self.member.service
    }

    fn shared(&self) -> &Shared {
        self.member.shared()
    }

    fn bytes_in_use(&self) -> u64 {
        self.member.engine.backend().size_in_use()
    }

    fn oldest_etcd(&self) -> Option<peer::EtcdVersion> {
        self.oldest_known_etcd()
    }

    /// Simulated learners serve all requests, so that their reads are checked too.
    fn is_learner(&self) -> bool {
        false
    }

    /// A simulated process ends without notice.
    fn stopping(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// The compactor's thread polls for work, and no client checks that a physical compaction has freed
    /// space.
    fn remove_compacted(&self, _revision: i64, _physical: bool) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    fn spawn_renewal_forwarder(&self) {
        self.spawn(|thread| {
            Box::pin(async move {
                renewals::forward(thread).await;
                Ok(())
            })
        });
    }

    /// A password is its own hash, since bcrypt would take most of a run's time.
    fn hash_password(
        &self,
        password: String,
        _: Option<String>,
    ) -> impl Future<Output = Result<String, service::Error>> + Send {
        std::future::ready(Ok(password))
    }

    fn verify_password(
        &self,
        _client: Option<std::net::SocketAddr>,
        password: String,
        hash: Option<String>,
        _on_wrong: impl FnOnce() + Send + 'static,
    ) -> impl Future<Output = Result<bool, Error>> + Send {
        std::future::ready(Ok(hash == Some(password)))
    }

    fn fill_random(&self, bytes: &mut [u8]) -> bool {
        self.env(|env| bytes.fill_with(|| env.random.next_u64() as u8));
        true
    }
}
