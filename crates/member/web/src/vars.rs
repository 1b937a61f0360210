//! `/debug/vars`: variables of the process, as Go programs publish them.
//!
//! Names and types are etcd's, without `memstats`, which is about Go's memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustix::process::{Resource, getrlimit};
use serde::Serialize;
use server::Member;

/// The variables of this process.
#[derive(Serialize)]
pub(crate) struct Vars {
    cmdline: Vec<String>,
    file_descriptor_limit: u64,
    #[serde(rename = "raft.status")]
    raft: Raft,
}

/// Raft's status, with IDs in hexadecimal.
#[derive(Serialize)]
struct Raft {
    id: String,
    term: u64,
    vote: String,
    commit: u64,
    lead: String,
    #[serde(rename = "raftState")]
    role: String,
    applied: u64,
    /// On the leader, the replication progress of each other member.
    progress: BTreeMap<String, Progress>,
    leadtransferee: String,
}

#[derive(Serialize)]
struct Progress {
    #[serde(rename = "match")]
    matched: u64,
    next: u64,
    state: String,
}

impl Vars {
    /// The current values.
    pub(crate) fn of(member: &Arc<Member>) -> Self {
        let raft = member.raft_status();
        let hex = |id: Option<u64>| format!("{:x}", id.unwrap_or(0));
        // etcd's name of a role or of a progress state is `State`, followed by the name of the variant here.
        let state = |word: &dyn std::fmt::Debug| format!("State{word:?}");
        let progress = raft.peers.iter().map(|peer| {
            let matched = peer.matched.0;
            let next = peer.next.0;
            // `flow` is Raft's progress state: probe, replicate or snapshot.
            (hex(Some(peer.id.0)), Progress { matched, next, state: state(&peer.flow) })
        });
        Self {
            cmdline: api::secrets::own_command_line(),
            file_descriptor_limit: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
            raft: Raft {
                id: hex(Some(raft.id.0)),
                term: raft.hard_state.term.0,
                vote: hex(raft.hard_state.vote.map(|id| id.0)),
                commit: raft.hard_state.commit.0,
                lead: hex(raft.leader.map(|id| id.0)),
                role: state(&raft.role),
                applied: raft.applied.0,
                progress: progress.collect(),
                leadtransferee: hex(raft.transferee.map(|id| id.0)),
            },
        }
    }
}
