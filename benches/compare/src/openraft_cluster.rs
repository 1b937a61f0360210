//! `openraft`. Its tasks, timers and queues all run in this thread.

use crate::openraft_store::{Machine, SharedLog, Types};
use crate::{Cluster, PAYLOAD};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{Config, Raft, SnapshotPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

#[derive(Clone, Default)]
struct Router(Arc<Mutex<BTreeMap<u64, Raft<Types>>>>);

struct Link(u64, Raft<Types>);

impl RaftNetworkFactory<Types> for Router {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &()) -> Link {
        Link(target, self.0.lock().unwrap_or_else(PoisonError::into_inner)[&target].clone())
    }
}

type RpcResult<T, E = RaftError<u64>> = Result<T, RPCError<u64, (), E>>;

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        self.1.append_entries(request).await.map_err(|error| RemoteError::new(self.0, error).into())
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>> {
        self.1.install_snapshot(request).await.map_err(|error| RemoteError::new(self.0, error).into())
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> RpcResult<VoteResponse<u64>> {
        self.1.vote(request).await.map_err(|error| RemoteError::new(self.0, error).into())
    }
}

pub struct Three {
    runtime: Runtime,
    leader: Raft<Types>,
}

pub fn start() -> Three {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let leader = runtime.block_on(async {
        let config = Config {
            heartbeat_interval: 100,
            election_timeout_min: 1000,
            election_timeout_max: 2000,
            snapshot_policy: SnapshotPolicy::Never,
            ..Config::default()
        };
        let config = Arc::new(config.validate().expect("settings"));
        let router = Router::default();
        for id in 1..=3 {
            let raft =
                Raft::new(id, Arc::clone(&config), router.clone(), SharedLog::default(), Machine::default());
            let raft = raft.await.expect("a member");
            router.0.lock().unwrap_or_else(PoisonError::into_inner).insert(id, raft);
        }
        let leader = router.0.lock().unwrap_or_else(PoisonError::into_inner)[&1].clone();
        leader.initialize(BTreeSet::from([1, 2, 3])).await.expect("a new cluster");
        leader.wait(Some(Duration::from_secs(20))).current_leader(1, "the first leads").await.expect("a leader");
        leader
    });
    Three { runtime, leader }
}

impl Cluster for Three {
    fn write(&mut self, entries: usize) {
        self.runtime.block_on(async {
            let mut answers = Vec::new();
            for _ in 0..entries {
                answers.push(self.leader.client_write_ff(vec![7; PAYLOAD]).await.expect("a proposal"));
            }
            for answer in answers {
                answer.await.expect("an answer").expect("a write");
            }
        });
    }
}
