//! How a leader finds the last entry that it shares with a former leader.

use std::cell::Cell;

use crate::support::{Cluster, Disk};
use raft::*;

/// A log with these terms, of which so many entries are dropped and committed.
fn disk(terms: &[u64], dropped: usize, commit: usize) -> Disk {
    let entry = |(index, term): (u64, &u64)| Entry {
        index: Index(index),
        term: Term(*term),
        kind: EntryKind::Normal,
        data: b"x"[..].into(),
    };
    let index = Index(dropped as u64);
    let term = Term(terms[dropped - 1]);
    Disk {
        hard_state: HardState { term: Term(2), vote: None, commit: Index(commit as u64) },
        snapshot: SnapshotMeta { index, term, conf_state: ConfState::of([1, 2].map(NodeId)) },
        entries: (1..).zip(terms).map(entry).skip(dropped).collect(),
    }
}

#[test]
fn one_rejection_finds_the_common_entry_whatever_is_in_memory() {
    const COMMON: usize = 40;
    const MISSED: usize = 300;
    let terms = [&[1; COMMON][..], &[2; MISSED]].concat();
    for lost in (0..20).chain([255, 299, 300, 400]) {
        for (in_memory, dropped) in [(0, 1), (0, 39), (0, 41), (290, 1), (299, 39), (1_000, 1)] {
            let case = format!("{lost} lost, {in_memory} in memory, {dropped} dropped");
            let tune = |config: &mut Config| config.limits.catch_up_entries = in_memory;
            let mut cluster = Cluster::default();
            cluster.long_log = true;
            cluster.start_from(NodeId(1), disk(&terms, dropped, terms.len()), &tune);
            cluster.start_from(NodeId(2), disk(&vec![1; COMMON + lost], 1, 1), &tune);
            cluster.pump(NodeId(1));
            cluster.campaign(1);
            let [rejections, entries, snapshots] = [0; 3].map(Cell::new);
            cluster.deliver_where(|message| {
                match &message.body {
                    Body::AppendResponse { reject: Some(_), .. } => rejections.set(rejections.get() + 1),
                    Body::Append { entries: sent, .. } => entries.set(entries.get() + sent.len()),
                    Body::Snapshot(_) => snapshots.set(snapshots.get() + 1),
                    _ => {}
                }
                true
            });
            assert_eq!(cluster.members[&NodeId(2)].applied.0, terms.len() as u64 + 1, "{case}");
            assert_eq!(snapshots.get(), usize::from(dropped > COMMON), "{case}");
            // The leader's own first entry is also in its first probe.
            let is_frugal = rejections.get() == 1 && entries.get() <= MISSED + 2;
            assert!(
                is_frugal || dropped > COMMON && rejections.get() <= 2,
                "{case}: {rejections:?}, {entries:?}"
            );
            assert!(cluster.trace.matches("reads its log").count() <= 22, "{case}");
        }
    }
}
