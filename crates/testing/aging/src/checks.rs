//! The model, and what is compared with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use api::etcdserverpb::PutRequest;
use api::key_range::KeyRange;
use backup::{Catalog, Retention, Until};
use futures_util::FutureExt as _;
use time_index::time_text;

use crate::cluster::Cluster;
use crate::{BEGIN, Calendar, DAY, DAYS, HOUR, Load};

pub(crate) const KEEP_HISTORY: i64 = DAY;
pub(crate) const AUTO_COMPACTIONS: [i64; 2] = [DAY, 30 * DAY];

const KEYS: i64 = 16;

/// The write that makes a revision.
pub(crate) fn put(revision: i64) -> PutRequest {
    let key = vec![b'a' + (revision % KEYS) as u8];
    let value = revision.to_le_bytes().to_vec();
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

/// What has happened, by the true time.
#[derive(Default)]
pub(crate) struct Model {
    /// The second of each revision from 2 on.
    pub writes: Vec<i64>,
    /// When no member ran, and the times that may be refused.
    pub outages: Vec<Range<i64>>,
    pub unknown: Vec<Range<i64>>,
    pub leases_end: i64,
    pub expiries: usize,
    /// The last event that costs more than the load.
    disturbed_at: i64,
}

impl Model {
    pub(crate) fn revision(&self) -> i64 {
        self.writes.len() as i64 + 1
    }

    /// The revision at the beginning of a second.
    fn revision_at(&self, time: i64) -> i64 {
        self.writes.partition_point(|written| *written < time) as i64 + 1
    }

    pub(crate) fn disturb(&mut self, until: i64) {
        self.disturbed_at = self.disturbed_at.max(until);
    }

    fn may_refuse(&self, time: i64) -> bool {
        self.unknown.iter().any(|times| times.contains(&time))
    }

    /// Checks that a compaction keeps the states from `time` on, and returns its revision.
    pub(crate) fn expire(&self, revision: i64, time: i64) -> i64 {
        assert!(revision <= self.revision_at(time + 1), "history after {} is deleted early", time_text(time));
        revision
    }
}

/// No retention falls behind. Compactions wait for an hour or an eighth, and a crash loses up to an eighth of
/// the uptime.
pub(crate) fn retentions(cluster: &Cluster) {
    let all = AUTO_COMPACTIONS.into_iter().zip(cluster.compacted).chain([(KEEP_HISTORY, cluster.kept_from)]);
    for (period, compacted) in all {
        let expired = cluster.now() - period * 5 / 4 - 3 * HOUR;
        assert!(
            compacted.max(1) >= cluster.model.revision_at(expired),
            "a retention of {period} s keeps {}",
            time_text(expired)
        );
    }
}

/// Times of all ages select the state of a time that is near and not later. Those of an outage are not
/// rounded.
pub(crate) fn times(cluster: &mut Cluster) {
    for (age, resolution) in [(13 * HOUR, 1), (20 * DAY, 60), (365 * DAY, HOUR), (i64::MAX, DAY)].repeat(2) {
        let time = cluster.now() - 1 - cluster.below(age.min(cluster.now() - BEGIN));
        for member in cluster.running() {
            let Ok(found) = member.host.moments.at(time) else {
                assert!(cluster.model.may_refuse(time), "{} is refused", time_text(time));
                continue;
            };
            let used = found.rounded_to.unwrap_or(time);
            assert!((time - resolution..=time).contains(&used), "{time} is rounded to {used}");
            assert_eq!(found.moment.revision, cluster.model.revision_at(used), "at {}", time_text(used));
        }
    }
    let outage = cluster.below(cluster.model.outages.len() as i64) as usize;
    let time = cluster.model.outages[outage].end - 1;
    for found in cluster.running().filter_map(|member| member.host.moments.at(time).ok()) {
        assert_eq!((found.rounded_to, found.moment.revision), (None, cluster.model.revision_at(time)));
    }
}

/// The backups have the newest keys and those of a time within the retention, and neither too few nor too
/// many full backups.
pub(crate) fn restores(cluster: &mut Cluster) {
    let now = cluster.now();
    let archive = cluster.state.bucket.archive();
    let kept = Retention::default();
    let counts = cluster.state.bucket.counts.lock().clone();
    for age in [HOUR, HOUR + cluster.below(kept.all - HOUR), kept.all] {
        let time = (now - age).max(BEGIN + 4 * HOUR);
        match backup::get(&archive, Until::Time(time).into(), &KeyRange::all()).now_or_never().unwrap() {
            Ok((_, pairs)) => {
                let last = cluster.model.revision_at(time);
                let expected = (last - KEYS + 1..=last).map(put).map(|put| (put.key, put.value));
                let found = pairs.into_iter().map(|pair| (pair.key, pair.value));
                assert_eq!(
                    BTreeMap::from_iter(found),
                    BTreeMap::from_iter(expected),
                    "at {}",
                    time_text(time)
                );
            }
            Err(error) => assert!(cluster.model.may_refuse(time), "{error}"),
        }
    }
    let timelines = Catalog::load(&archive).now_or_never().unwrap().unwrap().timelines();
    let [timeline] = &timelines[..] else { panic!("{} timelines", timelines.len()) };
    assert!(timeline.last().revision >= cluster.model.revision_at(now - 30), "the backups lag");
    let fulls: BTreeMap<_, _> = timeline.manifests().map(|one| (one.full.index, one.full.revision)).collect();
    assert!(
        fulls.len() <= (kept.all / HOUR) as usize * 5 / 4 + kept.days + kept.weeks,
        "{} full backups",
        fulls.len()
    );
    let oldest = *fulls.values().next().unwrap();
    assert!(
        oldest <= cluster.model.revision_at((now - 14 * DAY).max(BEGIN + 7 * DAY) + 1),
        "the weekly backups are gone"
    );
    assert!(oldest >= cluster.model.revision_at(now - 35 * DAY), "an old backup stays");
    cluster.running().for_each(|member| assert_eq!(member.host.control.status().problem(), None));
    *cluster.state.bucket.counts.lock() = counts;
}

/// What each load costs in a day.
#[derive(Default)]
pub(crate) struct Costs {
    /// For each load: the days without a disturbance, and the highest costs of the first ones.
    baselines: BTreeMap<Load, (usize, BTreeMap<&'static str, u64>)>,
    compared: BTreeSet<Load>,
    logged: u64,
}

impl Costs {
    /// Some work is due less often than daily.
    const BASELINE: usize = 6;

    pub(crate) fn check(&mut self, cluster: &Cluster, day: i64) {
        let state = &cluster.state;
        let load_of_day = cluster.calendar.load(day);
        let counts = std::mem::take(&mut *state.bucket.counts.lock());
        let logged = state.logged.load(Relaxed) - self.logged;
        self.logged += logged;
        let costs = match cluster.calendar {
            Calendar::Times => {
                vec![("logged bytes", logged), ("bytes of times", state.saved.swap(0, Relaxed))]
            }
            Calendar::Backups => vec![
                ("requests", counts.requests),
                ("uploaded bytes", counts.uploaded),
                ("objects", counts.most_objects),
            ],
        };
        println!("{:?}, day {day}, {load_of_day:?}: {costs:?}", cluster.calendar);
        assert!(cluster.files.iter().all(|file| file.len() < 9 << 20), "a file of times grows");
        // The retention of the backups still has another load, or the objects of a disturbance.
        let aftermath = if cluster.calendar == Calendar::Backups { 84 * HOUR } else { 36 * HOUR };
        if cluster.calendar.load(day - 3) != load_of_day
            || cluster.now() - cluster.model.disturbed_at < aftermath
        {
            return;
        }
        if load_of_day == Load::Idle {
            assert!(counts.writes < 700, "an idle cluster writes {} objects", counts.writes);
            assert!(logged < 10_000, "an idle cluster logs {logged} bytes");
        } else if load_of_day == Load::Batch {
            assert!(counts.requests < 15_000, "a day with one batch needs too many requests");
        } else if load_of_day == Load::Busy {
            assert!(2 * counts.requests <= 13 * counts.increments, "an increment needs too many requests");
            assert!(counts.uploaded <= 10_000 * counts.increments, "an increment needs too many bytes");
        }
        let longest = 7 * Retention::default().weeks as i64;
        // The kept backups of a heavier load outweigh all that an idle cluster has.
        let is_heavier = |ago| cluster.calendar.load(day - ago) != Load::Idle;
        if day < longest || load_of_day == Load::Idle && (0..=longest).any(is_heavier) {
            return;
        }
        let (days, baseline) = self.baselines.entry(load_of_day).or_default();
        let is_first = *days < Self::BASELINE && day < DAYS / 2;
        *days += 1;
        self.compared.extend((!is_first).then_some(load_of_day));
        for (name, cost) in costs {
            let most = baseline.entry(name).or_default();
            if is_first {
                *most = cost.max(*most);
            }
            assert!(cost * 5 <= *most * 6, "{name} have grown from {most} to {cost}");
        }
    }

    pub(crate) fn finish(&self, cluster: &Cluster) {
        assert_eq!(self.compared.len(), 3, "only {:?} were compared", self.compared);
        assert!(cluster.model.expiries >= 12, "leases have expired {} times", cluster.model.expiries);
    }
}
