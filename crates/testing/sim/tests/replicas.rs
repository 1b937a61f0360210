//! Simulated trees of replicas under faults.

use std::time::Duration;

use sim::replicas::distance::{self, Distance};
use sim::replicas::run;

/// 40 MB behind, at 80 ms and 100 Mbit/s.
const FAR: Distance = Distance {
    round_trip: Duration::from_millis(80),
    bytes_per_second: 12_500_000,
    sync: Duration::from_millis(10),
    backlog: 40_000_000,
    entry_bytes: 10_000,
    is_snapshot: false,
};

#[test]
fn a_distant_replica_fills_its_link_within_a_bounded_window() {
    for (entry_bytes, is_snapshot) in
        [(10_000, false), (1_000_000, false), (4_000_000, false), (10_000, true)]
            .into_iter()
            .step_by(crate::stride())
    {
        for (bytes_per_second, seconds) in [(12_500_000, 4), (125_000_000, 2)] {
            let far = Distance { entry_bytes, is_snapshot, bytes_per_second, ..FAR };
            let measures = distance::run(1, far).unwrap();
            assert!(measures.catch_up < Duration::from_secs(seconds), "{far:?} {measures:?}");
            // The window of a simulated replica, which the last entry may exceed.
            assert!(measures.in_flight < (16 << 20) + entry_bytes, "{far:?} {measures:?}");
        }
    }
}

#[test]
fn steady_requests_at_a_distant_replica_do_not_wait_for_earlier_ones() {
    let measures = distance::run(1, Distance { backlog: 0, sync: Duration::ZERO, ..FAR }).unwrap();
    assert!(measures.read.max(measures.write) < FAR.round_trip * 3 / 2, "{measures:?}");
}

#[test]
fn replication_sends_each_byte_over_a_link_only_once() {
    testkit::seeds::each(0..20, |seed| {
        let mut random = testkit::Random::new(seed);
        let far = Distance {
            round_trip: Duration::from_millis(1 + random.below(400u64)),
            bytes_per_second: 125_000 << random.below(10u64),
            sync: Duration::from_millis(700 >> random.below(10u64)),
            backlog: 4_000_000,
            entry_bytes: 1_000 << random.below(11u64),
            is_snapshot: seed % 2 == 0,
        };
        let measures = distance::run(seed, far).unwrap();
        assert!(measures.sent < far.backlog * 11 / 10, "{far:?} {measures:?}");
    });
}

#[test]
fn a_restore_abandons_the_whole_tree_and_an_outage_abandons_no_replica() {
    testkit::seeds::each(1..20, |seed| sim::replicas::restored(seed).unwrap());
}

#[test]
fn replicas_follow_their_cluster_under_faults() {
    let mut snapshots = 0;
    let sample = testkit::seeds::each(1..5, |seed| {
        let report = run(seed, 20).unwrap();
        assert!(report.reads > 100 && report.writes > 20, "{report:?}");
        snapshots += report.snapshots;
    });
    sample.pursue("snapshots", snapshots, 0, |seed| run(seed, 20).unwrap().snapshots);
}

/// The suite `simulate` runs a thousand.
#[test]
fn a_tree_of_four_levels_follows_three_members() {
    let report = run(1, 120).unwrap();
    assert!(report.reads > 100 && report.snapshots > 0, "{report:?}");
}

#[test]
fn a_replica_behind_a_slow_link_catches_up_with_one_snapshot() {
    testkit::seeds::each(0..10, |seed| _ = sim::replicas::slow_link(seed).unwrap());
}

#[test]
fn a_return_to_the_preferred_source_loses_no_write() {
    testkit::seeds::each(0..10, |seed| _ = sim::replicas::change_of_source(seed).unwrap());
}

#[test]
fn the_same_seed_reproduces_the_same_run() {
    assert_eq!(run(3, 10).unwrap(), run(3, 10).unwrap());
}

#[test]
fn promotions_and_reverts_that_crash_at_any_step_leave_one_side_with_all_writes() {
    let mut promoted = 0;
    let mut resumed = 0;
    let mut reverts = 0;
    let mut crashes = 0;
    let sample = testkit::seeds::each(0..500, |seed| {
        let report = sim::replicas::promotion::run(seed).unwrap();
        promoted += u64::from(report.is_promoted);
        resumed += u64::from(report.is_resumed);
        (reverts, crashes) = (reverts + report.reverts, crashes + report.crashes);
    });
    sample.reached("promotions", promoted, 19);
    sample.reached("resumptions", resumed, 19);
    sample.reached("reverts", reverts, 19);
    sample.reached("crashes", crashes, 19);
}
