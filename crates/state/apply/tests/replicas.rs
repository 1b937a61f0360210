//! Members that apply the same log reach the same state, wherever each of them seals, flushes, compacts,
//! restarts or crashes. An entry that is applied again after a crash has the same outcome.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{Rng, TestMember, encode, snapshot};
use api::etcdserverpb::{
    AlarmRequest, CompactionRequest, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};
use api::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};
use api::raftpb::ConfChange;
use apply::{
    Agreement, Alarms, Applied, ChangeContext, Cluster, Mark, Member, Outcome, Quota, compare_states,
    compare_sums, to_json,
};
use backend::{Table, Target};
use lease::Stored;
use mvcc::ProgressState;
use prost::Message;
use raft::{Entry, EntryKind, Index, SnapshotMeta, Term};

/// A log with all kinds of entries. Some of the revisions in them do not exist.
fn log(rng: &mut Rng, length: u64) -> Vec<Entry> {
    let mut log = Vec::new();
    for index in 1..=length {
        let guess = 1 + (index / 3) as i64;
        let mut kind = EntryKind::Normal;
        let mut request = InternalRaftRequest::default();
        match rng.below(24) {
            0..=5 => request.put = Some(rng.put()),
            6 | 7 => request.delete_range = Some(rng.delete()),
            8..=13 => request.txn = Some(rng.txn(guess, 2)),
            14 => request.range = Some(rng.range(guess)),
            15 | 16 => {
                request.lease_grant = Some(LeaseGrantRequest { id: 1 + rng.below(4) as i64, ttl: 900 })
            }
            17 => request.lease_revoke = Some(LeaseRevokeRequest { id: 1 + rng.below(4) as i64 }),
            18 => {
                let checkpoint = |id| LeaseCheckpoint { id, remaining_ttl: guess };
                let checkpoints = (1..4).map(checkpoint).collect();
                request.lease_checkpoint = Some(LeaseCheckpointRequest { checkpoints });
            }
            19 => {
                let revision = guess - rng.below(6) as i64;
                request.compaction = Some(CompactionRequest { revision, physical: false });
            }
            20 => {
                // Mostly lowered, so that other commands are not all rejected.
                let action = if rng.one_in(8) { 1 } else { 2 };
                let alarm = 1 + rng.below(2);
                request.alarm = Some(AlarmRequest { action, member_id: 1, alarm });
            }
            21 => match rng.below(3) {
                0 => request.cluster_version_set = Some(ClusterVersionSetRequest { ver: "3.7.0".into() }),
                1 => {
                    let ver = "3.6.0".to_owned();
                    request.downgrade_info_set =
                        Some(DowngradeInfoSetRequest { enabled: rng.one_in(2), ver });
                }
                _ => {
                    let attributes = Attributes { name: format!("m{index}"), client_urls: Vec::new() };
                    let member_attributes = Some(attributes);
                    let member_id = 1 + rng.below(6);
                    request.cluster_member_attr_set =
                        Some(ClusterMemberAttrSetRequest { member_id, member_attributes });
                }
            },
            22 => kind = EntryKind::ConfChange,
            _ => {}
        }
        let data = match kind {
            EntryKind::ConfChange => change(rng).encode_to_vec().into(),
            _ if request == InternalRaftRequest::default() => [].into(),
            _ => encode(request),
        };
        log.push(Entry { term: Term(1 + index / 50), index: Index(index), kind, data });
    }
    log
}

fn change(rng: &mut Rng) -> ConfChange {
    let id = 1 + rng.below(6);
    let kind = rng.below(4);
    let peer_urls = vec![format!("http://{}:2380", rng.below(20))];
    let member = Member { id, peer_urls, is_learner: kind == 3, ..Member::default() };
    let is_promote = kind == 0 && rng.one_in(3);
    let context = to_json(&ChangeContext { member, is_promote });
    ConfChange { id: Some(5), r#type: Some(kind), node_id: Some(id), context: Some(context) }
}

/// A body and its metadata.
type Snapshot = (Vec<u8>, SnapshotMeta);

/// Applies the log on one member without restarts. Returns the outcomes and some snapshots.
fn apply_all(
    mut test_member: TestMember,
    log: &[Entry],
    rng: &mut Rng,
) -> (TestMember, Vec<EntryResult>, Vec<Snapshot>) {
    let mut results = Vec::new();
    let mut snapshots = Vec::new();
    for entry in log {
        results.push(EntryResult::of(crate::support::with_records(
            test_member.machine.apply(entry, Duration::ZERO).unwrap(),
        )));
        test_member.machine.seal();
        if rng.one_in(25) {
            snapshots.push(snapshot(&test_member.backend));
            assert_eq!(snapshots.last().unwrap().1.index, entry.index);
        }
        if rng.one_in(10) {
            test_member.store_step();
        }
    }
    (finished(test_member), results, snapshots)
}

/// Finishes compactions and flushes.
fn finished(mut test_member: TestMember) -> TestMember {
    test_member.machine.seal();
    while test_member.shared.store.compact_step(100).unwrap().state == ProgressState::More {}
    test_member.backend.flush_all().unwrap();
    test_member
}

/// Applies the log on one member with restarts, crashes and snapshots. Returns the outcomes of the entries
/// that it applied itself. At each of them its sum must agree with `sums`, those of another member.
fn apply_with_faults(
    mut test_member: TestMember,
    log: &[Entry],
    rng: &mut Rng,
    snapshots: &[Snapshot],
    sums: &apply::Sums,
) -> (TestMember, BTreeMap<usize, EntryResult>, usize) {
    let mut results: BTreeMap<usize, EntryResult> = BTreeMap::new();
    let mut installed = 0;
    let marks = sums.marks();
    let states = sums.states();
    loop {
        let at = test_member.machine.applied().0.0 as usize;
        let Some(entry) = log.get(at) else { break };
        // Each member has its own clock, and some lead for a while.
        let now = Duration::from_millis(rng.below(10_000_000));
        let applied =
            EntryResult::of(crate::support::with_records(test_member.machine.apply(entry, now).unwrap()));
        if let Some(before) = results.insert(at, applied) {
            assert_eq!(results[&at], before, "entry {} came to something else", entry.index);
        }
        let own = &test_member.shared.sums;
        for agreement in [compare_sums(&own.marks(), &marks), compare_states(&own.states(), &states)] {
            assert!(
                !matches!(agreement, Agreement::Different { .. }),
                "a false alarm at {}: {agreement:?}",
                entry.index
            );
        }
        match rng.below(42) {
            0..=9 => test_member.machine.seal(),
            10..=13 => _ = test_member.backend.flush().unwrap(),
            14..=17 => test_member.store_step(),
            18 => test_member = test_member.restart(),
            19 | 20 => test_member = test_member.crash().0,
            // Promotions are frequent, since the outcomes must not depend on the member's role.
            21 | 24..=30 => _ = test_member.shared.lessor.lock().promote(now),
            22 => test_member.shared.lessor.lock().demote(),
            23 => {
                let applied = test_member.machine.applied().0;
                let later = snapshots.iter().filter(|(_, meta)| meta.index > applied);
                let Some((body, meta)) = later.take(1 + rng.below(2) as usize).last() else { continue };
                installed += 1;
                let crashes = rng.one_in(3);
                if crashes {
                    // A crash after the log's record and before the new state.
                    test_member = test_member.crash().0;
                    test_member = test_member.restart_installed(body, meta);
                    continue;
                }
                let backend = &test_member.backend;
                let prepared = apply::snapshot::prepare(backend, Cursor::new(body), meta, Target::Beside);
                test_member.machine.install(prepared.unwrap()).unwrap();
                let revision = test_member.shared.store.current_revision();
                assert_eq!(test_member.backend.consistent().index, meta.index.0);
                assert!(test_member.shared.store.hash_kv(revision).is_ok());
            }
            _ => {}
        }
    }
    (finished(test_member), results, installed)
}

#[derive(Debug, PartialEq)]
struct EntryResult {
    outcome: Outcome,
    events: Option<(i64, mvcc::Events)>,
    conf_change: Option<raft::ConfChange>,
}

impl EntryResult {
    fn of(applied: Applied) -> Self {
        EntryResult { outcome: applied.outcome, events: applied.events, conf_change: applied.conf_change }
    }
}

/// The state of a member that must be the same on all.
#[derive(Debug, PartialEq)]
struct State {
    applied: (Index, Term),
    conf_state: raft::ConfState,
    cluster: Arc<Cluster>,
    alarms: Arc<Alarms>,
    hash: mvcc::HashKv,
    tables: Vec<(Table, Vec<u8>, Vec<u8>)>,
    leases: Vec<(Stored, Vec<Vec<u8>>)>,
}

impl State {
    fn of(test_member: &TestMember) -> Self {
        let lessor = test_member.shared.lessor.lock();
        let keys = |id| lessor.keys(id).unwrap().into_iter().map(<[u8]>::to_vec).collect();
        State {
            applied: test_member.machine.applied(),
            conf_state: test_member.machine.conf_state().clone(),
            cluster: test_member.shared.cluster.get(),
            alarms: test_member.shared.alarms.get(),
            hash: test_member.shared.store.hash_kv(0).unwrap(),
            tables: test_member.tables(),
            leases: lessor.stored().into_iter().map(|lease| (lease, keys(lease.id))).collect(),
        }
    }
}

#[test]
fn replicas_reach_the_same_state() {
    let mut effective = 0;
    let mut installed = 0;
    let sample = testkit::seeds::each(0..25, |seed| {
        let mut rng = Rng::new(seed);
        let log = log(&mut rng, 300);
        let (a, results, snapshots) = apply_all(TestMember::new(apply::Options::default()), &log, &mut rng);
        // The other member's quota is exceeded by every write, which affects only the answers.
        let quota = Quota::from_flag(if seed % 2 == 0 { 0 } else { 1 });
        let options = apply::Options { quota, ..apply::Options::default() };
        let (b, results_of_b, installs) =
            apply_with_faults(TestMember::new(options), &log, &mut rng, &snapshots, &a.shared.sums);
        installed += installs;
        let context = format!("seed {seed}");
        for (at, b) in &results_of_b {
            let a = &results[*at];
            assert_eq!((&a.events, &a.conf_change), (&b.events, &b.conf_change), "{context}");
            if quota.limit() != Some(1) {
                assert_eq!(a.outcome, b.outcome, "{context}");
            }
        }
        let state = State::of(&a);
        assert_eq!(State::of(&b), state, "{context}");
        // The state in memory equals the one after a restart.
        let checksum = a.shared.sums.states().pop();
        for restarted in [a.restart(), b.restart()] {
            assert_eq!(State::of(&restarted), state, "{context}");
            assert_eq!(restarted.shared.sums.states().pop(), checksum, "{context}");
        }
        effective += results.iter().filter(|results| results.outcome.is_ok()).count();
    });
    sample.reached("entries with an effect", effective as u64, 25 * 150);
    sample.reached("installed snapshots", installed as u64, 50);
}

/// Applies the log on a new member, with one entry replaced by another one.
fn sums_with(log: &[Entry], at: usize, data: &Arc<[u8]>) -> Vec<Mark> {
    let mut test_member = TestMember::new(apply::Options::default());
    for (number, entry) in log.iter().enumerate() {
        let data = if number == at { data } else { &entry.data };
        test_member
            .machine
            .apply(&Entry { data: Arc::clone(data), ..entry.clone() }, Duration::ZERO)
            .unwrap();
    }
    test_member.shared.sums.marks()
}

#[test]
fn a_member_whose_state_differs_by_one_row_is_found() {
    let put = |key: &'static str, value: &'static str| {
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        encode(InternalRaftRequest { put: Some(put), ..InternalRaftRequest::default() })
    };
    let entry = |(at, data)| Entry { term: Term(1), index: Index(at), kind: EntryKind::Normal, data };
    let nothing: Arc<[u8]> = [].into();
    let log: Vec<Entry> =
        (1..).zip([put("a", "1"), nothing, put("b", "1"), put("a", "2")]).map(entry).collect();
    let sums = sums_with(&log, 0, &log[0].data);
    assert_eq!(compare_sums(&sums, &sums_with(&log, 0, &log[0].data)), Agreement::Same);
    let different = |after, until| Agreement::Different { after, until };
    assert_eq!(compare_sums(&sums, &sums_with(&log, 2, &put("b", "3"))), different(2, 3), "another value");
    assert_eq!(compare_sums(&sums, &sums_with(&log, 1, &put("c", "1"))), different(1, 2), "another row");
    // The first entry has no common index before it, but what follows depends on the row.
    assert_eq!(compare_sums(&sums, &sums_with(&log, 0, &put("c", "1"))), different(3, 4), "a missing key");
}

/// Members of different versions compare their sums during an upgrade. If this number changes, so must
/// [`apply::SUM_FORMAT`], unless only the log of this test has changed.
#[test]
fn the_sum_of_a_log_is_that_of_other_versions() {
    let log = log(&mut Rng::new(1), 300);
    let marks = sums_with(&log, 0, &log[0].data);
    assert_eq!(
        (apply::SUM_FORMAT, marks.last()),
        (1, Some(&Mark { index: 300, sum: 8_400_413_174_544_126_741 }))
    );
}

/// If this number changes, so must [`apply::STATE_FORMAT`], unless only the log of this test has changed.
#[test]
fn the_checksum_of_a_state_is_that_of_other_versions() {
    let mut test_member = TestMember::new(apply::Options::default());
    for entry in log(&mut Rng::new(1), 300) {
        test_member.machine.apply(&entry, Duration::ZERO).unwrap();
    }
    let checksum = test_member.shared.sums.states().pop();
    assert_eq!(
        (apply::STATE_FORMAT, checksum),
        (1, Some(Mark { index: 300, sum: 13_998_479_991_644_045_438 }))
    );
}
