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

/// Raft's position, ids in hexadecimal.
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
    /// The leader's progress of the other members.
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
        // Go's names are `State` and the name that is used here.
        let state = |word: &dyn std::fmt::Debug| format!("State{word:?}");
        let progress = raft.peers.iter().map(|peer| {
            let (matched, next) = (peer.matched.0, peer.next.0);
            (hex(Some(peer.id.0)), Progress { matched, next, state: state(&peer.flow) })
        });
        Self {
            cmdline: without_secrets(std::env::args_os().map(|word| word.to_string_lossy().into_owned())),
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

/// What stands in place of a secret.
const HIDDEN: &str = "***";

/// A command line without passwords and private keys.
fn without_secrets(words: impl Iterator<Item = String>) -> Vec<String> {
    let mut flag = String::new();
    let shown = words.map(|word| match word.split_once('=') {
        Some((name, value)) if word.starts_with('-') => {
            flag.clear();
            format!("{name}={}", without_secret(name, value))
        }
        _ if word.starts_with('-') => {
            flag.clone_from(&word);
            word
        }
        _ => without_secret(&std::mem::take(&mut flag), &word),
    });
    shown.collect()
}

/// The value of a flag: of a user only the name, and of an address only the host.
fn without_secret(flag: &str, value: &str) -> String {
    if flag.ends_with("password") || value.contains("-----BEGIN") {
        return HIDDEN.to_owned();
    }
    match value.split_once(':') {
        Some((name, _)) if flag.ends_with("user") => format!("{name}:{HIDDEN}"),
        _ => without_user(value),
    }
}

/// A word without `user:password@` in the addresses that it contains.
fn without_user(word: &str) -> String {
    let mut parts = word.split("://");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let authority = part.find(['/', ',', '?', '#']).unwrap_or(part.len());
        let host = part[..authority].rfind('@').map_or(0, |at| at + 1);
        shown.push_str("://");
        if host > 0 {
            shown.push_str(HIDDEN);
            shown.push('@');
        }
        shown.push_str(&part[host..]);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_shown() {
        let shown = |line: &str| without_secrets(line.split(' ').map(str::to_owned)).join(" ");
        assert_eq!(
            shown("cairn --discovery-user ann:s3cret --discovery-password s3cret --name a"),
            "cairn --discovery-user ann:*** --discovery-password *** --name a"
        );
        assert_eq!(
            shown("cairn -discovery-password=s3=cret -name=a"),
            "cairn -discovery-password=*** -name=a"
        );
        assert_eq!(
            shown("cairn --discovery-proxy=http://ann:s3cret@p:1/x --urls http://a:1,http://u:p@b:2 --x=a@b"),
            "cairn --discovery-proxy=http://***@p:1/x --urls http://a:1,http://***@b:2 --x=a@b"
        );
    }
}
