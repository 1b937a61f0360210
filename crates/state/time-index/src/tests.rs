#![allow(clippy::unwrap_used)]

mod age;
mod clock;

use super::*;

/// The contents of a member's file.
fn saved(time_index: &TimeIndex) -> Vec<u8> {
    let (Write::Replace(bytes) | Write::Append(bytes)) =
        Journal::new(1, 1).next_write(time_index, Duration::ZERO, 0);
    bytes
}

/// A member that starts with this file.
fn restored(file: &[u8]) -> TimeIndex {
    let time_index = TimeIndex::default();
    assert!(Journal::new(1, 1).restore(&time_index, file, u64::MAX) || file.is_empty());
    time_index.fall_behind();
    time_index
}

/// A member that writes revision `time / 10` every ten seconds, with a clock that is wrong by `offset`.
fn run_with(time_index: &TimeIndex, seconds: std::ops::Range<i64>, offset: i64) {
    for time in seconds {
        time_index.applied(time as u64 / 10, time / 10);
        time_index.sample(time + offset);
        time_index.catch_up(time + offset);
    }
}

fn run(time_index: &TimeIndex, seconds: std::ops::Range<i64>) {
    run_with(time_index, seconds, 0);
}

fn revision_at(time_index: &TimeIndex, time: i64) -> Option<i64> {
    time_index.at(time).ok().map(|found| found.moment.revision)
}

#[test]
fn a_revision_is_found_by_its_time_and_its_time_by_it() {
    let time_index = TimeIndex::default();
    run(&time_index, 1_000..2_000);
    assert_eq!(time_index.at(1_000), Err((None, Some(1_001))));
    for (time, revision) in [(1_001, 100), (1_010, 100), (1_011, 101), (1_999, 199), (9_999, 199)] {
        assert_eq!(revision_at(&time_index, time), Some(revision), "at {time}");
    }
    assert_eq!(time_index.written(99), None, "it was there before the first note");
    assert_eq!((time_index.written(101), time_index.written(199)), (Some(1_010), Some(1_990)));
    let spans: Vec<_> = time_index.spans(198, 199).iter().map(|span| (span.from, span.until)).collect();
    assert_eq!(spans, [(1_981, 1_990), (1_991, 1_999)]);
    assert_eq!(time_index.spans(198, 198)[0].moment(), Moment { time: 1_981, index: 198, revision: 198 });
}

#[test]
fn an_unsampled_revision_has_a_time_only_without_lag() {
    let time_index = TimeIndex::default();
    assert_eq!(time_index.written(101), None);
    run(&time_index, 1_000..1_005);
    time_index.applied(101, 101);
    assert_eq!(time_index.written(101), Some(1_004));
    time_index.fall_behind();
    assert_eq!(time_index.written(101), None);
}

#[test]
fn revisions_that_a_member_missed_have_no_time() {
    let time_index = TimeIndex::default();
    run(&time_index, 1_000..2_000);
    time_index.close(1_999);
    // It is down for twenty seconds, in which the others write.
    let again = restored(&saved(&time_index));
    run(&again, 2_020..2_100);
    assert_eq!([199, 200, 202, 203].map(|at| again.written(at)), [Some(1_990), None, None, Some(2_030)]);
    assert_eq!(revision_at(&again, 1_999), Some(199));
    assert_eq!(again.at(2_010), Err((Some(2_000), Some(2_021))));
    assert_eq!(revision_at(&again, 2_025), Some(202));
}

#[test]
fn a_write_in_the_second_of_the_start_has_a_time() {
    let time_index = TimeIndex::default();
    for revision in [1, 2, 3] {
        time_index.applied(revision as u64, revision);
        time_index.catch_up(1_000);
    }
    time_index.sample(1_001);
    assert_eq!([1, 2, 3].map(|revision| time_index.written(revision)), [None, Some(1_000), Some(1_000)]);
    assert_eq!((revision_at(&time_index, 1_001), time_index.spans(0, 3).len()), (Some(3), 1));
}

#[test]
fn a_pause_is_unknown_unless_the_revision_is_the_same_after_it() {
    let time_index = TimeIndex::default();
    run(&time_index, 1_000..1_001);
    run(&time_index, 1_008..1_100);
    assert_eq!(revision_at(&time_index, 1_005), Some(100));
    let inferred = time_index.spans(100, 100).into_iter().filter(|span| span.is_inferred);
    assert_eq!(Vec::from_iter(inferred.map(|span| (span.from, span.until))), [(1_002, 1_008)]);
    // The clock thread wakes up before the missed entries arrive.
    time_index.sample(1_150);
    assert_eq!(revision_at(&time_index, 1_140), None);
    run(&time_index, 1_150..1_200);
    assert_eq!((revision_at(&time_index, 1_140), revision_at(&time_index, 1_155)), (None, Some(115)));
}

#[test]
fn a_clock_that_is_temporarily_behind_drops_no_sample() {
    let time_index = TimeIndex::default();
    run(&time_index, 100_000..101_000);
    run_with(&time_index, 101_000..101_300, -100_900);
    run(&time_index, 101_300..101_400);
    for (time, revision) in [(150, None), (100_505, Some(10_050)), (101_100, None), (101_355, Some(10_135))] {
        assert_eq!(revision_at(&time_index, time), revision, "at {time}");
    }
}

#[test]
fn a_clock_that_was_far_ahead_for_a_while_leaves_nothing() {
    let time_index = TimeIndex::default();
    run(&time_index, 1_000..1_100);
    run_with(&time_index, 1_100..1_130, 900_000);
    run(&time_index, 1_130..1_300);
    for (time, revision) in [(1_055, Some(105)), (1_120, None), (1_135, Some(113)), (901_115, None)] {
        assert_eq!(revision_at(&time_index, time), revision, "at {time}");
    }
}

/// One start with a wrong clock between two with a right one, for all combinations of error, length and
/// downtime.
#[test]
fn a_start_with_a_wrong_clock_gives_no_wrong_revision() {
    const BEGIN: i64 = 100_000_000;
    for offset in [10, 15, 100, 5_000, 31_000_000].into_iter().flat_map(|offset| [offset, -offset]) {
        for (first, length, down) in [0, 20].into_iter().flat_map(|first| {
            [4, 40].into_iter().flat_map(move |length| [0, 3].map(|down| (first, length, down)))
        }) {
            // Nothing contradicts a first start that is behind.
            if first == 0 && offset < 0 {
                continue;
            }
            let mut samples = Vec::new();
            let mut truth = Vec::new();
            let mut time = BEGIN;
            let mut time_index = TimeIndex::default();
            for (seconds, offset) in [(first, 0), (length, offset), (150, 0)] {
                time_index = restored(&samples);
                for _ in 0..seconds {
                    time += 1;
                    truth.push(time);
                    time_index.applied(truth.len() as u64, truth.len() as i64);
                    time_index.catch_up(time + offset);
                }
                samples = saved(&time_index);
                time += down;
            }
            let case = format!("{first} s right, {length} s wrong by {offset}, down for {down}");
            let end = time - down;
            for time in (BEGIN - 20..=end).step_by(3) {
                let expected = truth.partition_point(|written| *written < time) as i64;
                let found = revision_at(&time_index, time);
                assert!(found.is_none_or(|found| found == expected), "{case}: {found:?} at {time}");
            }
            for (revision, time) in (1..).zip(&truth) {
                let found = time_index.written(revision);
                assert!(found.is_none_or(|found| found == *time), "{case}: {revision} at {found:?}");
            }
            assert!(offset == 5_000 || revision_at(&time_index, end).is_some(), "{case}: it never recovers");
        }
    }
}

#[test]
fn a_lagging_member_records_no_times() {
    let time_index = TimeIndex::default();
    run(&time_index, 1_000..1_010);
    time_index.confirm(Some(1_009));
    // Its clock runs, but revision 101 of second 1,010 arrives four seconds late.
    (1_010..=1_014).for_each(|time| time_index.sample(time));
    assert_eq!(revision_at(&time_index, 1_011), None);
    time_index.confirm(Some(1_014));
    run(&time_index, 1_014..1_016);
    assert_eq!((revision_at(&time_index, 1_012), time_index.written(101)), (None, None));
    assert_eq!((revision_at(&time_index, 1_009), revision_at(&time_index, 1_015)), (Some(100), Some(101)));
}

/// A member that runs in these periods.
fn present_in(periods: &[(i64, i64)]) -> TimeIndex {
    let time_index = TimeIndex::default();
    for &(from, until) in periods {
        time_index.fall_behind();
        run(&time_index, from..until);
    }
    time_index
}

#[test]
fn a_member_inherits_the_times_that_any_other_has_observed_and_invents_none() {
    let others =
        [present_in(&[(1_000, 1_205), (1_400, 1_705)]), present_in(&[(1_103, 1_305), (1_600, 2_000)])];
    for order in [[0, 1], [1, 0]] {
        let new = present_in(&[(1_655, 1_755), (1_855, 2_000)]);
        for other in order {
            assert!(new.inherit(&others[other].share(0)));
            assert!(!new.inherit(&others[other].share(0)), "nothing is new the second time");
        }
        for time in 990..2_000 {
            // The first one takes any time after its last for the present.
            let known = others.iter().rev().find_map(|other| revision_at(other, time));
            assert_eq!(revision_at(&new, time), known, "at {time} after {order:?}");
        }
        for revision in 90..200 {
            let known = others.iter().rev().find_map(|other| other.written(revision));
            assert_eq!(new.written(revision), known, "revision {revision} after {order:?}");
        }
    }
}

#[test]
fn times_that_contradict_a_members_own_are_not_inherited() {
    for offset in [-500, 500] {
        let other = TimeIndex::default();
        run_with(&other, 1_000..1_300, offset);
        let own = present_in(&[(1_000, 1_100), (1_200, 1_300)]);
        own.inherit(&other.share(100));
        assert_eq!([1_055, 1_155].map(|time| revision_at(&own, time)), [Some(105), None]);
        assert_eq!(own.written(115), None);
    }
}

#[test]
fn idle_seconds_that_a_wrong_clock_has_skipped_are_not_inherited() {
    let own = TimeIndex::default();
    let other = TimeIndex::default();
    own.applied(7, 7);
    other.applied(7, 7);
    (1_000..1_100).chain(500..510).chain(1_110..1_200).for_each(|time| own.catch_up(time));
    (500..1_200).for_each(|time| other.catch_up(time));
    assert!(!own.inherit(&other.share(0)));
    assert_eq!(own.revision_ago(Duration::from_secs(210)), None);
}

#[test]
fn an_entry_between_samples_gets_the_later_time() {
    let time_index = TimeIndex::default();
    for index in 1..=9 {
        time_index.applied(index, 10 + index as i64);
        time_index.sample(1_000 + index as i64 / 3);
        time_index.catch_up(1_000 + index as i64 / 3);
    }
    assert_eq!(
        time_index.first_known(4, time_index.newest(1_003)),
        Moment { time: 1_001, index: 4, revision: 14 }
    );
}
