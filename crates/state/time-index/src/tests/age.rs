//! Thinning, and uptime.

use testkit::Random;

use super::*;
use crate::sample::Sample;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
const BEGIN: i64 = 20_000 * DAY;

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds as u64)
}

/// A sample whose revision and index equal its second.
fn sample(time: i64, since: i64) -> Sample {
    Sample::new(Moment { time, index: time as u64, revision: time }, since)
}

fn with_samples(samples: impl Iterator<Item = Sample>) -> TimeIndex {
    restored(&[saved(&TimeIndex::default()), file::encode_all(&Vec::from_iter(samples))].concat())
}

#[test]
fn old_times_are_rounded_down_and_gaps_stay_refused() {
    let time_index = TimeIndex::default();
    let gap = BEGIN + 6_010..BEGIN + 6_030;
    let end = BEGIN + KEPT as i64 + 100;
    for time in (BEGIN..=end).filter(|time| !gap.contains(time)) {
        time_index.applied(time as u64, time);
        time_index.catch_up(time);
    }
    assert_eq!(time_index.written(end + 1), Some(end), "the search that thins the notes knows the present");
    for time_index in [&restored(&saved(&time_index)), &time_index] {
        assert!(time_index.map().samples().len() < KEPT * 3 / 5);
        let old = BEGIN + 12_000;
        let moment = sample(old - 1, 0).moment;
        assert_eq!(time_index.at(old), Ok(Found { moment, rounded_to: None }));
        assert_eq!(time_index.at(old + 59), Ok(Found { moment, rounded_to: Some(old) }));
        assert_eq!(time_index.written(old + 10), Some(old + 59));
        assert_eq!(time_index.revision_ago(seconds(end - old - 30)), Some(old - 1));
        assert_eq!(time_index.at(gap.start + 5), Err((Some(gap.start), Some(gap.end + 2))));
        assert_eq!(revision_at(time_index, end - 13 * HOUR), Some(end - 13 * HOUR - 1));
    }
}

#[test]
fn times_get_coarser_by_tiers_and_only_those_of_decades_ago_are_dropped() {
    let steps = [(12 * HOUR, 20_000), (HOUR / 2, 16_000), (30, 60_000), (1, 50_000)];
    let mut end = BEGIN;
    let time_index =
        with_samples(steps.into_iter().flat_map(|(step, count)| vec![step; count]).map(|step| {
            end += step;
            sample(end, end)
        }));
    assert_eq!(time_index.map().samples().len(), 95_000);
    for (age, resolution) in [(20 * DAY, 60), (300 * DAY, HOUR), (3_650 * DAY, DAY)] {
        let time = (end - age) / resolution * resolution + 10;
        let found = time_index.at(time).unwrap();
        assert_eq!(found.rounded_to, Some(time - 10), "{age}");
        assert_eq!(time_index.revision_ago(seconds(end - time)), Some(found.moment.revision));
        assert_eq!(time_index.written(found.moment.revision), Some(found.moment.time));
    }
    assert!(time_index.at(BEGIN + 10 * DAY).is_err());
    assert_eq!(time_index.written(BEGIN + 10 * DAY), None);
}

#[test]
fn entries_that_change_no_key_cost_no_precision() {
    let quiet = |time| Sample::new(Moment { revision: time / 7_200, ..sample(time, 0).moment }, time);
    let time_index = with_samples((0..=KEPT as i64).map(|at| quiet(BEGIN + 30 * at)));
    assert!(time_index.map().samples().len() < map::UNMERGED_SAMPLES + 300);
    assert_eq!(
        time_index.at(BEGIN + 7_215),
        Ok(Found { moment: quiet(BEGIN + 7_200).moment, rounded_to: None })
    );
}

#[test]
fn samples_of_one_minute_are_merged_unless_time_goes_back() {
    let times = [0, 10, 10, 20, 18, 19].into_iter().chain(60..).map(|second| BEGIN + second);
    let numbered = |(at, time)| Sample::new(Moment { time, ..sample(at, 0).moment }, time);
    let mut map = map::Map::default();
    map.replace((1..).zip(times).take(KEPT + 1).map(numbered).collect());
    assert_eq!([0, 1, 2].map(|at| map.samples()[at].moment.time - BEGIN), [20, 19, 119]);
}

/// Release 0.4.0 has written it in two starts, with one put in each.
#[test]
fn a_file_of_the_last_release_is_read() {
    let time_index = TimeIndex::default();
    let journal = Journal::new(0xcdf8_1819_4e3a_8c32, 0x8e9e_05c5_2164_694d);
    assert!(journal.restore(&time_index, include_bytes!("6a416eec.moments"), 7));
    assert_eq!(
        [2, 3].map(|revision| time_index.written(revision)),
        [Some(1_798_823_911), Some(1_798_823_925)]
    );
    assert_eq!([1, 8, 9].map(|ago| time_index.revision_ago(seconds(ago))), [Some(3), Some(2), Some(1)]);
}

#[test]
fn the_unmarked_minutes_of_earlier_releases_are_not_gaps() {
    let minutes = (1..=100).map(|at| BEGIN + 60 * at - 1).map(|time| sample(time, time - 60));
    let exact = (BEGIN + 6_000..).take(map::UNMERGED_SAMPLES + 1).map(|time| sample(time, time - 1));
    let time_index = with_samples(minutes.chain(exact));
    assert_eq!(time_index.at(BEGIN + 630).unwrap().rounded_to, Some(BEGIN + 600));
    assert_eq!(time_index.revision_ago(seconds(56_000 - 630)), Some(BEGIN + 599));
}

#[test]
fn recording_does_not_wait_for_a_search() {
    let time_index = TimeIndex::default();
    let searching = time_index.map();
    time_index.fall_behind();
    time_index.confirm(None);
    run(&time_index, 1_000..1_100);
    assert!(Journal::new(1, 1).is_due(&time_index, Duration::ZERO) && !time_index.is_behind());
    assert_eq!((time_index.newest(0).revision, time_index.gaps()), (109, 1));
    drop(searching);
    assert_eq!(revision_at(&time_index, 1_055), Some(105));
}

/// A member with its file.
struct Member {
    time_index: TimeIndex,
    journal: Journal,
    file: Vec<u8>,
    uptime: i64,
}

impl Member {
    fn start(file: &[u8]) -> Member {
        Member { time_index: restored(file), journal: Journal::new(1, 1), file: file.to_vec(), uptime: 0 }
    }

    /// Runs for a second.
    fn tick(&mut self, time: i64, revision: i64) {
        self.uptime += 1;
        self.time_index.applied(revision as u64, revision);
        self.time_index.catch_up(time);
        if self.journal.is_due(&self.time_index, seconds(self.uptime)) {
            match self.journal.next_write(&self.time_index, seconds(self.uptime), time) {
                Write::Append(bytes) => self.file.extend(bytes),
                Write::Replace(bytes) => self.file = bytes,
            }
        }
    }
}

#[test]
fn idle_time_survives_crashes_and_costs_one_sample_an_hour() {
    let mut member = Member::start(&[]);
    for time in BEGIN..BEGIN + 2 * HOUR {
        if time % 120 == 0 {
            member = Member::start(&member.file);
        }
        member.tick(time, 7);
    }
    assert_eq!(
        [HOUR * 3 / 2, 2 * HOUR].map(|ago| member.time_index.revision_ago(seconds(ago))),
        [Some(7), None]
    );
    (2 * HOUR..12 * HOUR).for_each(|time| member.tick(BEGIN + time, 7));
    let before = member.file.len();
    (12 * HOUR..22 * HOUR).for_each(|time| member.tick(BEGIN + time, 7));
    assert_eq!(member.file.len() - before, 10 * 36);
}

#[test]
fn the_file_is_rewritten_when_long_but_not_per_gap() {
    let mut member = Member::start(&[]);
    (BEGIN..BEGIN + KEPT as i64 + 10).for_each(|time| member.tick(time, time));
    assert!(member.file.len() < KEPT * 3 / 5 * 36);
    member.journal.rewrite_from(Duration::ZERO);
    let mut write_after =
        |pause| member.journal.next_write(&member.time_index, seconds(member.uptime + pause), 0);
    assert!(matches!((write_after(60), write_after(1_000)), (Write::Append(_), Write::Replace(_))));
}

/// Three members crash, lose their files and share their samples, while one clock or all of them jump by
/// hours or years.
#[test]
fn no_jump_of_a_clock_ages_a_revision() {
    testkit::seeds::each(0..300, |seed| {
        let mut random = Random::new(seed);
        let mut members = [(); 3].map(|()| Member::start(&[]));
        let mut offsets = [0; 3];
        let mut down_until = [0; 3];
        let mut revision = 1;
        let writes = [2, 50, 10_000][random.below(3) as usize];
        for time in 0..700 {
            revision += i64::from(random.one_in(writes));
            let one = random.below(3) as usize;
            let other = random.below(3) as usize;
            let offset = [0, 0, 0, 8 * HOUR, -8 * HOUR, 1_800 * DAY, -BEGIN][random.below(7) as usize];
            match random.below(150) {
                _ if time > 600 => {}
                0..3 => offsets[one] = offset,
                3 => offsets = [offset; 3],
                4 => members[one] = Member::start(&[]),
                5 | 6 => (members[one], down_until[one]) = (Member::start(&members[one].file), time + 20),
                7..40 if offsets[one] == offsets[other] && one != other => {
                    members[one].time_index.inherit(&members[other].time_index.share(0));
                    members[one].journal.rewrite_from(Duration::ZERO);
                }
                _ => {}
            }
            for at in (0..3).filter(|at| time >= down_until[*at]) {
                members[at].tick(BEGIN + time + offsets[at], revision);
                // While two clocks disagree, their members observe each second under two times, and both can
                // be inherited.
                let too_old = members[at].time_index.revision_ago(seconds(2 * time + 20));
                assert_eq!(too_old, None, "at {time}: {:?}", members[at].time_index.map().samples());
            }
        }
        assert!(members.iter().all(|member| member.time_index.revision_ago(seconds(60)).is_some()));
    });
}
