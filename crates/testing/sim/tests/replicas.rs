//! Simulated trees of replicas under faults.

use sim::replicas::run;

#[test]
fn replicas_follow_their_cluster_under_faults() {
    testkit::seeds::each(1..5, |seed| {
        let report = run(seed, 20).unwrap();
        assert!(report.reads > 100 && report.writes > 20 && report.snapshots > 0, "{report:?}");
    });
}

/// `scripts/soak` runs a thousand.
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
fn the_same_seed_is_the_same_run() {
    assert_eq!(run(3, 10).unwrap(), run(3, 10).unwrap());
}

#[test]
fn promotions_and_reverts_that_crash_at_any_step_leave_one_side_with_all_writes() {
    let (mut promoted, mut resumed, mut reverts, mut crashes) = (0, 0, 0, 0);
    let all = testkit::seeds::each(0..500, |seed| {
        let report = sim::replicas::promotion::run(seed).unwrap();
        promoted += u64::from(report.is_promoted);
        resumed += u64::from(report.is_resumed);
        (reverts, crashes) = (reverts + report.reverts, crashes + report.crashes);
    });
    let counts = [promoted, resumed, reverts, crashes];
    assert!(!all || counts.iter().all(|count| *count >= 20), "{counts:?}");
}
