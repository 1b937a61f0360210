//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod configuration;
mod node;
mod without_raft;

use std::time::Duration;

use engine::{Inbox, Node};
use raft::*;

/// A new member that knows `voters` voters, itself first.
fn member(voters: u64) -> Node {
    let conf_state = ConfState::of((1..=voters).map(NodeId));
    let snapshot = SnapshotMeta { conf_state, ..SnapshotMeta::default() };
    let config = Config { static_bootstrap: true, ..Config::new(NodeId(1), 3) };
    Node::new(config, Restored { snapshot, ..Restored::default() }).unwrap()
}

/// Tells a node something at second `now`, and returns what is to be done.
fn tell_at(node: &mut Node, now: u64, add: impl FnOnce(&Inbox)) -> Ready {
    let inbox = Inbox::default();
    add(&inbox);
    node.feed(inbox.take(), Duration::from_secs(now));
    let mut all = node.ready().unwrap_or_default();
    while let Some(ready) = node.ready() {
        assert!(all.persist.is_none() || ready.persist.is_none(), "one write for all: {all:?}, {ready:?}");
        all.persist = all.persist.or(ready.persist);
        all.committed.extend(ready.committed);
        all.messages.extend(ready.messages);
    }
    all
}

fn feed(node: &mut Node, add: impl FnOnce(&Inbox)) -> Ready {
    tell_at(node, 0, add)
}

fn persisted(node: &mut Node, id: u64) -> Ready {
    feed(node, |inbox| inbox.persisted(PersistId(id)))
}

fn applied(node: &mut Node, index: u64, changes: &[ConfChangeV2]) -> Ready {
    feed(node, |inbox| _ = inbox.applied(Index(index), &mut changes.to_vec()))
}

fn tick(node: &mut Node) -> Ready {
    feed(node, |inbox| inbox.tick(1, false))
}

fn message(from: u64, term: u64, body: Body) -> Message {
    Message { from: NodeId(from), to: NodeId(1), term: Term(term), body }
}

fn receive(node: &mut Node, from: u64, term: u64, body: Body) -> Ready {
    feed(node, |inbox| assert_eq!(inbox.receive(&mut vec![message(from, term, body)]), 0))
}

fn append(prev: (u64, u64), entries: Vec<Entry>, commit: u64) -> Body {
    let prev_index = Index(prev.0);
    let prev_term = Term(prev.1);
    Body::Append { prev_index, prev_term, entries, commit: Index(commit) }
}

fn heartbeat() -> Body {
    Body::Heartbeat { commit: Index(0), context: [].into() }
}

fn entry(index: u64) -> Entry {
    Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, data: [7].into() }
}

/// A configuration change, and its entry.
fn change(index: u64, kind: ChangeKind, id: u64) -> (ConfChangeV2, Entry) {
    let change: ConfChangeV2 = Change { kind, node: NodeId(id) }.into();
    let data = change.encode().into();
    (change, Entry { kind: EntryKind::ConfChangeV2, data, ..entry(index) })
}

fn sent(ready: &Ready) -> Vec<&Body> {
    ready.messages.iter().map(|message| &message.body).collect()
}

fn indexes(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.index.0).collect()
}
