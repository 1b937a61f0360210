//! Simulated clusters: no invariant breaks for many seeds, and a seed always gives the same history.

use std::collections::BTreeSet;
use std::ops::Range;

use sim::cluster::{DoubtCounts, MissCounts, beside_etcd, cache_misses, seeds};
use testkit::seeds::{Bounds, Sample, of};

use crate::core_links::link_mask;

#[test]
fn no_invariant_breaks_under_faults() {
    let sample = Sample::of(1..31);
    let bounds = Bounds { failures: 3, ..Bounds::of(sample.seeds.clone()) };
    let summary = seeds::run(bounds);
    println!("{summary}");
    assert!(summary.failures.is_empty(), "{summary}");
    assert_eq!(summary.seeds, bounds.seeds);
    let storm = |seed| sim::cluster::storm(seed).unwrap().dictionaries;
    sample.pursue("snapshots with dictionaries", summary.totals.dictionaries, 0, storm);
    assert!(summary.fewest_kinds >= 6, "a run had too few kinds of faults: {summary}");
}

/// Panics if one of these seeds of a scenario fails.
fn run_scenario(name: &str, seeds: Range<u64>) {
    let mut wrong = Vec::new();
    let run = |seed| sim::cluster::run_scenario(name, seed);
    testkit::seeds::run(Bounds::of(of(seeds)), run, |seed, result, _| {
        wrong.extend(result.err().map(|error| format!("cargo sim only {name} {seed}: {error}")));
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn clusters_survive_slow_rolled_back_and_cloned_disks() {
    for name in ["slow-disks", "slow-everything", "rolled-back-disk", "cloned-disk"] {
        run_scenario(name, 1..9);
    }
}

#[test]
fn only_members_with_the_same_history_form_a_quorum() {
    let sample = Sample::of(1..301);
    let run = |seed| sim::identity::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let stops = sample.seeds.clone().map(run).sum();
    sample.pursue("members that had to stop", stops, 0, run);
}

#[test]
fn a_recovery_keeps_the_writes_that_have_survived_and_repeats_no_revision() {
    use sim::recovery::Outcome;
    let run = |seed| sim::recovery::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let outcomes = Vec::from_iter(Sample::of(1..401).seeds.map(run));
    for wanted in
        [Outcome::Stopped, Outcome::Superseded, Outcome::Continued, Outcome::Raised, Outcome::TookWrites]
    {
        let count = outcomes.iter().filter(|outcome| **outcome == wanted).count() as u64;
        Sample::of(1..401).pursue(&format!("{wanted:?}"), count, 0, |seed| u64::from(run(seed) == wanted));
    }
}

#[test]
fn no_operator_procedure_causes_a_split_brain() {
    run_scenario("operator", 1..21);
    run_scenario("incomplete-restore", 1..5);
    run_scenario("growth", 1..5);
}

#[test]
fn no_start_order_bootstraps_an_empty_cluster_despite_backups() {
    run_scenario("empty-start", 1..41);
}

#[test]
fn no_order_of_starts_restores_two_clusters() {
    run_scenario("restore-if-empty", 1..9);
}

#[test]
fn a_standby_replaces_a_lost_region_and_drills_cause_no_outage() {
    run_scenario("failover", 0..60);
}

#[test]
fn each_of_three_members_responds_in_one_round_trip() {
    run_scenario("round-trips", 1..5);
}

#[test]
fn the_alarm_names_the_member_whose_data_differ() {
    run_scenario("wrong-hashes", 1..9);
}

#[test]
fn a_long_diverged_member_serves_no_keys_while_the_others_continue() {
    run_scenario("old-difference", 1..11);
}

#[test]
fn compacting_an_empty_store_reports_no_divergence() {
    run_scenario("emptied-store", 1..9);
}

#[test]
fn only_dead_members_are_replaced_and_one_at_a_time() {
    run_scenario("replacements", 1..5);
}

#[test]
fn a_removed_member_returns_in_a_new_pod_and_only_there() {
    run_scenario("scaling", 1..7);
}

#[test]
fn members_that_return_late_lose_no_event_and_shorten_no_lease() {
    run_scenario("late-snapshot", 1..5);
    run_scenario("deposed-leaders", 1..5);
}

#[test]
fn the_scrub_finds_damage_that_no_request_reads() {
    run_scenario("cold-damage", 1..9);
}

#[test]
fn a_distant_member_leads_only_if_the_operator_wants_it() {
    run_scenario("placement", 1..5);
}

#[test]
fn the_leadership_goes_to_a_member_with_the_key_of_the_backups() {
    run_scenario("backup-key", 1..7);
}

#[test]
fn all_members_serve_if_one_reaches_them_all() {
    run_scenario("bad-links", 1..41);
    // Each cut of a flapping link closes its connection.
    sim::cluster::run_scenario("bad-links", 1_798_863_230_866).unwrap();
}

#[test]
fn backups_restore_what_was_committed() {
    run_scenario("backups", 1..5);
}

#[test]
fn no_order_of_stops_keeps_an_acknowledged_write_out_of_the_backups() {
    run_scenario("planned-stop", 1..25);
}

#[test]
fn locks_and_elections_have_one_holder() {
    run_scenario("locks", 1..11);
}

#[test]
fn a_canceled_client_leaves_no_lock_and_no_pending_work() {
    run_scenario("abandoned", 1..7);
}

#[test]
fn blocked_shards_stop_the_clock_of_leases() {
    run_scenario("blocked-shards", 1..7);
}

#[test]
fn a_forwarded_renewal_goes_to_a_new_leader_at_once() {
    run_scenario("forwarded-renewals", 1..5);
}

#[test]
fn compaction_floors_never_decrease_and_bound_each_clients_reads() {
    let mut all = sim::cluster::FloorCounts::default();
    let mut wrong = Vec::new();
    let sample = Sample::of(1..7);
    testkit::seeds::run(Bounds::of(sample.seeds.clone()), sim::cluster::tenants, |seed, result, _| {
        match result {
            Ok(counts) => {
                all.hidden += counts.hidden;
                all.spared += counts.spared;
                all.expired += counts.expired;
            }
            Err(error) => wrong.push(format!("cargo sim only tenants {seed}: {error}")),
        }
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    sample.reached("reads that a floor refused", all.hidden, 50);
    sample.reached("reads below the floor of another user", all.spared, 50);
    sample.reached("compactions", all.expired, 5);
}

/// The results of these seeds of a scenario. Panics if one fails.
fn results<T: Send>(name: &str, seeds: Range<u64>, run: fn(u64) -> Result<T, String>) -> Vec<T> {
    let mut results = Vec::new();
    let mut wrong = Vec::new();
    testkit::seeds::run(Bounds::of(of(seeds)), run, |seed, result, _| match result {
        Ok(result) => results.push(result),
        Err(error) => wrong.push(format!("cargo sim only {name} {seed}: {error}")),
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    results
}

#[test]
fn a_read_retried_after_a_cache_miss_returns_one_revision() {
    let runs = results("cache-misses", 1..21, cache_misses);
    let pursue = |what, count: fn(&MissCounts) -> u64| {
        Sample::of(1..21)
            .pursue(what, runs.iter().map(count).sum(), 0, |seed| count(&cache_misses(seed).unwrap()));
    };
    pursue("misses before a write", |run| run.before_write);
    pursue("misses before a compaction", |run| run.before_compaction);
    pursue("misses before a snapshot", |run| run.before_snapshot);
    pursue("misses before a crash", |run| run.before_crash);
    pursue("misses of watches", |run| run.of_watches);
}

#[test]
fn all_members_add_the_learners_that_etcd_adds_whether_it_responds_or_not() {
    let runs = results("beside-etcd", 1..26, beside_etcd);
    let pursue = |what, count: fn(&DoubtCounts) -> u64| {
        Sample::of(1..26)
            .pursue(what, runs.iter().map(count).sum(), 0, |seed| count(&beside_etcd(seed).unwrap()));
    };
    pursue("responses with a refusal", |run| run.refused);
    pursue("responses with a learner", |run| run.added);
    pursue("decisions beside a silent etcd", |run| run.beside_silent_etcd);
    pursue("decisions before etcd connects", |run| run.before_etcd_connects);
}

#[test]
fn no_tenant_stops_another_and_a_full_database_recovers() {
    run_scenario("quotas", 1..5);
}

#[test]
fn a_lease_expires_although_leaders_keep_changing() {
    run_scenario("lease-expiry", 1..5);
}

#[test]
fn a_short_pause_of_an_idle_leader_causes_no_election() {
    run_scenario("short-pauses", 1..6);
}

/// Cuts each subset of the six links of three members, for three different times.
#[test]
fn all_64_link_masks_heal_to_one_leader_within_ten_election_timeouts() {
    const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
    const LASTS: [u64; 3] = [700_000, 3_000_000, 12_000_000];
    let heal = |mask: u64| {
        let cut: Vec<_> = (0..6).filter(|bit| mask >> bit & 1 == 1).map(|bit| LINKS[bit]).collect();
        let times = LASTS.map(|lasts| sim::cluster::links::heal(mask * 3 + lasts, 3, &cut, lasts));
        times.into_iter().collect::<Result<Vec<u64>, String>>()
    };
    let mut longest = 0;
    let mut wrong = Vec::new();
    testkit::seeds::run(
        Bounds::of(of(0..64)),
        |seed| heal(link_mask(seed)),
        |seed, result, _| match result {
            Ok(times) => longest = times.into_iter().fold(longest, u64::max),
            Err(error) => wrong.push(format!("mask {:06b}: {error}", link_mask(seed))),
        },
    );
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!("the longest took {} ms", longest / 1000);
}

/// In this seed, a leader is deposed while it waits to admit a machine, and the next leader admits another
/// one.
#[test]
fn a_deposed_leader_admits_no_machine() {
    sim::cluster::join(24).unwrap();
}

/// Whatever a disk turns over in log or store, its member starts with all that it had, or comes back without
/// its data.
#[test]
fn members_detect_corrupt_data_and_rejoin_after_a_repair() {
    let mut repaired = 0;
    let mut wrong = Vec::new();
    // The range begins near a seed with a repair, which saves time.
    let sample = Sample::of(7..47);
    testkit::seeds::run(
        Bounds::of(sample.seeds.clone()),
        sim::cluster::join,
        |seed, result, _| match result {
            Ok(members) => repaired += members,
            Err(error) => wrong.push(format!("seed {seed}: {error}")),
        },
    );
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    sample.pursue("repairs", repaired, 5, |seed| sim::cluster::join(seed).unwrap());
}

#[test]
fn repairs_make_nothing_worse_under_two_faults_at_once() {
    let mut all = sim::cluster::RepairCounts::default();
    let mut wrong = Vec::new();
    let sample = Sample::of(1..41);
    testkit::seeds::run(
        Bounds::of(sample.seeds.clone()),
        sim::cluster::repair,
        |seed, result, _| match result {
            Ok(counts) => {
                all.granted += counts.granted;
                all.beside_another += counts.beside_another;
                all.blocked += counts.blocked;
                all.refused += counts.refused;
            }
            Err(error) => wrong.push(format!("seed {seed}: {error}")),
        },
    );
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    sample.reached("repairs", all.granted, 20);
    sample.reached("blocked repairs", all.blocked, 0);
    sample.reached("refused repairs", all.refused, 0);
    let repair = |seed| sim::cluster::repair(seed).unwrap().beside_another;
    sample.pursue("repairs beside other damage", all.beside_another, 5, repair);
}

#[test]
fn the_same_seed_reproduces_the_same_history() {
    let mut traces = BTreeSet::new();
    let mut wrong = Vec::new();
    let bounds = Bounds::of(of(1..5));
    let twice = |seed| Ok((sim::cluster::storm(seed)?, sim::cluster::storm(seed)?));
    testkit::seeds::run(bounds, twice, |seed, result, _| match result {
        Ok((one, other)) if one == other => _ = traces.insert(one.trace),
        Ok(_) => wrong.push(format!("seed {seed} gave two histories")),
        Err(error) => wrong.push(format!("seed {seed}: {error}")),
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(traces.len() as u64, bounds.seeds, "two seeds gave the same history");
}
