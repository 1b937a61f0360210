//! Members that stand for etcd in a mixed cluster, and the questions that the others ask them.
//!
//! Such a member runs the pipeline of Cairn, and differs where [`apply::UndecidedConfChanges`] says that etcd
//! does: it logs every request for a learner, and refuses the entry by its own limit when it applies it. On
//! the peer port it describes itself as etcd does.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use api::access::Route;
use apply::Evidence;
use bytes::Bytes;
use controllers::calls::{CLUSTER_ID, members};
use controllers::membership::undecided_learners::{self, PeerPrograms};
use controllers::{LocalMember as _, MembershipHost as _};
use engine::Pause;
use http::{Request, Response, StatusCode};
use peer::EtcdVersion;
use raft::Index;

use super::network::{machine_at, peer_url};
use super::plan::MILLISECOND;
use super::sim_thread::Thread;

/// The decisions of Cairn's members on doubtful learners.
#[derive(Clone, Copy, Debug, Default)]
pub struct DoubtCounts {
    /// A member has responded that the learner was refused.
    pub refused: u64,
    /// A member has responded that the learner was added.
    pub added: u64,
    /// No member has responded, and one is known to run etcd.
    pub beside_silent_etcd: u64,
    /// No member has responded, and none that runs etcd has connected since the start.
    pub before_etcd_connects: u64,
}

/// What a peer runs, as far as this process knows.
#[derive(Clone, Copy, PartialEq)]
enum Program {
    Unknown,
    Cairn,
    Etcd(EtcdVersion),
}

impl Thread<'_> {
    /// The other members, with their machines and the programs of their last streams.
    fn programs(&self) -> Vec<(u64, usize, Program)> {
        let cluster = self.cluster();
        let streams = self.member.streams.borrow();
        let peers = cluster.members.values().filter(|peer| peer.id != self.member.id);
        let program = |peer: &apply::Member| {
            let machine = machine_at(&peer.peer_urls[0]);
            let program = match streams.range((machine, 0)..(machine + 1, 0)).next_back() {
                Some(process) => {
                    self.env(|env| env.headers[process].etcd).map_or(Program::Cairn, Program::Etcd)
                }
                None => Program::Unknown,
            };
            (peer.id, machine, program)
        };
        peers.map(program).collect()
    }

    pub(crate) fn oldest_known_etcd(&self) -> Option<EtcdVersion> {
        // A run has one release of etcd.
        let version = self.env(|env| Some(env.plan.etcd.as_ref()?.version))?;
        self.programs().iter().any(|peer| peer.2 == Program::Etcd(version)).then_some(version)
    }

    /// Blocks the thread "apply" until the question about a doubtful learner has ended, as a server does.
    pub(crate) fn find_evidence(&self, learner: u64, entry: Index) -> Evidence {
        if self.member.etcd.is_some() {
            return Evidence::Limit(self.env(|env| env.plan.etcd.as_ref().expect("it runs").max_learners));
        }
        let mut question = pin!(undecided_learners::query(self, learner, entry));
        let response = loop {
            match question.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(response) => break response,
                Poll::Pending => self.sleep(5 * MILLISECOND, Pause::Step),
            }
        };
        let evidence = undecided_learners::decide(self, learner, response);
        let has_had_etcd = self.env(|env| env.plan.etcd.is_some());
        assert!(
            has_had_etcd || evidence == Evidence::NO_ETCD || !matches!(evidence, Evidence::Limit(_)),
            "without etcd, a flag of one member decides on the learner {learner:x}"
        );
        let knows_etcd = self.oldest_known_etcd().is_some();
        self.env(|env| match evidence {
            Evidence::NO_ETCD => {}
            Evidence::Absent => env.doubt_counts.refused += 1,
            Evidence::Learner | Evidence::Voter | Evidence::Removed => env.doubt_counts.added += 1,
            Evidence::Limit(_) if knows_etcd => env.doubt_counts.beside_silent_etcd += 1,
            Evidence::Limit(_) => env.doubt_counts.before_etcd_connects += 1,
        });
        evidence
    }

    /// The response of etcd, if this member stands for it and Cairn's would differ.
    pub(crate) fn respond_as_etcd(&self, request: &Request<Bytes>) -> Option<Response<Bytes>> {
        let path = request.uri().path();
        let cluster = self.cluster();
        let mut response = Response::new(Bytes::new());
        // Cairn responds to the probe as etcd does. It gets one if it has replaced etcd since the last
        // request.
        if let Some(id) = path.strip_prefix(Route::Stream.path()) {
            let is_removed = cluster.removed.contains(&id.parse().expect("the ID of `removal_probe`"));
            *response.status_mut() = if is_removed { StatusCode::GONE } else { StatusCode::NOT_FOUND };
            return Some(response);
        }
        self.member.etcd?;
        if path == members::MEMBERS {
            *response.body_mut() = apply::to_json(&Vec::from_iter(cluster.members.values()));
            let id = format!("{:x}", self.member.engine.cluster_id());
            response.headers_mut().insert(CLUSTER_ID, id.parse().expect("hexadecimal digits"));
        } else if path == Route::AppliedMembers.path() {
            *response.status_mut() = StatusCode::NOT_FOUND;
        } else {
            return None;
        }
        Some(response)
    }
}

impl PeerPrograms for Thread<'_> {
    fn urls_of_possible_etcds(&self, may_run: impl Fn(u64) -> bool) -> Vec<String> {
        let is_possible = |(id, _, program): &(u64, usize, Program)| match program {
            Program::Etcd(_) => true,
            Program::Unknown => may_run(*id),
            Program::Cairn => false,
        };
        self.programs().into_iter().filter(is_possible).map(|peer| peer_url(peer.1)).collect()
    }

    fn urls_of_active_cairns(&self) -> Vec<String> {
        let cairns = self.programs().into_iter().filter(|peer| peer.2 == Program::Cairn);
        cairns.filter(|peer| self.connected_for(peer.0).is_some()).map(|peer| peer_url(peer.1)).collect()
    }

    fn removal_probe(&self, id: u64) -> Request<Bytes> {
        peer::client::get(&format!("{}{id}", Route::Stream.path()))
    }
}
