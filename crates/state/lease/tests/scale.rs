//! Limits with many leases and renewals.

use std::collections::HashSet;
use std::time::Duration;

use lease::{Config, LeaseId, Lessor, Renewal};

/// Time passes in leaps here.
fn config() -> Config {
    Config { longest_gap: Duration::MAX, ..Config::default() }
}

fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

#[test]
fn many_simultaneous_leases_expire_in_bounded_batches() {
    let mut lessor = Lessor::new(config());
    lessor.promote(Duration::ZERO);
    for id in 1..=100_000 {
        let at = Duration::from_micros(10 * id as u64);
        lessor.grant(LeaseId(id), 60, at).unwrap();
    }
    let mut seen = HashSet::new();
    let mut now = seconds(61);
    let mut calls = 0;
    loop {
        let batch = lessor.expired(now, 500);
        calls += 1;
        assert!(batch.len() <= 500);
        if batch.is_empty() {
            break;
        }
        for id in batch {
            assert!(seen.insert(id), "{id} twice");
            lessor.revoke(id).unwrap();
        }
        now += Duration::from_millis(1);
    }
    assert_eq!((seen.len(), calls), (100_000, 201));
    assert!(lessor.is_empty());
    assert!(lessor.queued() <= 2_048, "{} slots of dead leases are left", lessor.queued());
}

#[test]
fn a_new_leader_spreads_the_expiry_of_many_leases_and_shortens_none() {
    let rate = 10_000;
    let mut lessor = Lessor::new(Config { revoke_rate: rate, ..config() });
    for id in 1..=100_000 {
        lessor.grant(LeaseId(id), 30 + id % 3, Duration::ZERO).unwrap();
    }
    lessor.promote(seconds(5));
    let mut now = seconds(5);
    let mut left = 100_000;
    while left > 0 {
        now += seconds(1);
        let ended = lessor.expired(now, usize::MAX);
        assert!(ended.len() <= rate * 3 / 4, "{} in one second", ended.len());
        for id in ended {
            let granted = lessor.granted_ttl(id).unwrap();
            assert!(now >= seconds(5 + granted as u64), "{id} ended early, at {now:?}");
            lessor.revoke(id).unwrap();
            left -= 1;
        }
        assert!(now < seconds(60), "{left} leases linger");
    }
}

#[test]
fn renewals_do_not_use_more_memory() {
    let mut lessor = Lessor::new(config());
    let primary_term = lessor.promote(Duration::ZERO);
    for id in 1..=1_000 {
        lessor.grant(LeaseId(id), 600, Duration::ZERO).unwrap();
    }
    let before = lessor.queued();
    for round in 0..1_000u64 {
        for id in 1..=1_000 {
            let renewal = lessor.renew(primary_term, LeaseId(id), Duration::from_millis(round)).unwrap();
            assert_eq!(renewal, Renewal::Renewed(600));
        }
    }
    assert_eq!(lessor.queued(), before);
}

#[test]
fn grants_and_revocations_do_not_use_more_memory() {
    let mut lessor = Lessor::new(config());
    lessor.promote(Duration::ZERO);
    for id in 1..=100_000 {
        lessor.grant(LeaseId(id), 1_000_000, Duration::ZERO).unwrap();
        lessor.revoke(LeaseId(id)).unwrap();
        assert!(lessor.queued() <= 2_048, "{} slots for no leases", lessor.queued());
    }
}

#[test]
fn no_checkpoint_is_queued_after_that_of_the_last_second() {
    let mut lessor = Lessor::new(config());
    lessor.promote(Duration::ZERO);
    lessor.grant(LeaseId(1), 10, Duration::ZERO).unwrap();
    assert_eq!(lessor.queued(), 2, "its expiry and its checkpoint");
    assert_eq!(lessor.checkpoints_due(seconds(9), 10), [(LeaseId(1), 1)]);
    assert_eq!(lessor.queued(), 1);
}

#[test]
fn leases_that_are_kept_alive_are_not_checkpointed() {
    let mut lessor = Lessor::new(config());
    let primary_term = lessor.promote(Duration::ZERO);
    for id in 1..=1_000 {
        lessor.grant(LeaseId(id), 60, Duration::ZERO).unwrap();
    }
    for second in 1..600 {
        assert_eq!(lessor.checkpoints_due(seconds(second), 10), [], "after {second} s");
        for id in (1..=1_000).filter(|id| (id + second as i64) % 20 == 0) {
            assert_eq!(lessor.renew(primary_term, LeaseId(id), seconds(second)), Ok(Renewal::Renewed(60)));
        }
    }
}

#[test]
fn the_largest_times_do_not_overflow() {
    let mut lessor = Lessor::new(config());
    lessor.promote(Duration::ZERO);
    lessor.grant(LeaseId(1), lease::MAX_TTL, Duration::MAX).unwrap();
    lessor.promote(Duration::MAX - seconds(2));
    assert_eq!(lessor.expired(Duration::MAX - seconds(1), 10), []);
}

#[test]
fn a_long_lease_gets_few_checkpoints_and_a_leader_change_adds_at_most_a_hundredth() {
    for ttl in [3_600, 86_400, 30 * 86_400] {
        let mut lessor = Lessor::new(config());
        lessor.grant(LeaseId(1), ttl, Duration::ZERO).unwrap();
        lessor.promote(Duration::ZERO);
        let mut checkpoints = 0;
        let mut logged = ttl;
        while let Some(now) = lessor.next_event().filter(|now| *now < seconds(ttl as u64)) {
            let left = ttl - now.as_secs() as i64;
            assert!((0..=300.max(ttl / 100)).contains(&(logged - left)), "{logged} s logged, {left} s left");
            for (id, remaining) in lessor.checkpoints_due(now, 1) {
                lessor.checkpoint(id, remaining);
                (checkpoints, logged) = (checkpoints + 1, remaining);
            }
        }
        assert!((20..125).contains(&checkpoints), "{checkpoints} checkpoints in {ttl} s");
    }
}

/// Runs a term of so many seconds, applies its checkpoints and revocations, and returns the number of
/// checkpoints.
fn lead(lessor: &mut Lessor, began: Duration, length: u64) -> usize {
    lessor.promote(began);
    let mut written = 0;
    for now in (1..=length).map(|second| began + seconds(second)) {
        lessor.expired(now, usize::MAX).into_iter().for_each(|id| _ = lessor.revoke(id));
        for (id, left) in lessor.checkpoints_due(now, usize::MAX) {
            lessor.checkpoint(id, left);
            written += 1;
        }
    }
    written
}

fn with_leases(count: i64, ttl: i64) -> Lessor {
    let mut lessor = Lessor::new(config());
    (1..=count).for_each(|id| _ = lessor.grant(LeaseId(id), ttl, Duration::ZERO));
    lessor
}

#[test]
fn the_first_minute_of_a_term_costs_the_same_for_any_number_of_leases() {
    let [few, many] = [2_000, 20_000].map(|count| lead(&mut with_leases(count, 3_600), Duration::ZERO, 60));
    assert!(few == many && few > 0, "{few} and {many} checkpoints");
}

#[test]
fn each_of_many_leases_has_a_checkpoint_after_half_its_time_or_five_minutes() {
    for (ttl, length) in [(60, 30), (3_600, 300)] {
        let mut lessor = with_leases(9_000, ttl);
        lead(&mut lessor, Duration::ZERO, length);
        assert!(lessor.stored().iter().all(|lease| (1..ttl).contains(&lease.remaining_ttl)), "{ttl}");
    }
}

#[test]
fn many_leases_expire_although_each_leader_crashes_after_seconds() {
    let mut lessor = with_leases(300, 36_000);
    let mut random = testkit::Random::new(1);
    (301..1_000).for_each(|id| _ = lessor.grant(LeaseId(id), 20, Duration::ZERO));
    (0..80).for_each(|_| _ = lead(&mut lessor, Duration::from_nanos(random.below(1_000_000)), 5));
    assert_eq!(lessor.len(), 300);
}
