//! A model of members that measure with noise, and of leaders that follow the ranking.

use testkit::{Random, seeds};

use super::*;

const MS: u64 = 1_000;
const MINUTE: u64 = 12;

struct Model {
    random: Random,
    /// The members are on a line, and a round trip is their distance plus `base`.
    places: Vec<u64>,
    base: u64,
    syncs: Vec<u64>,
    down: Option<u64>,
    unfit: Option<u64>,
    /// Adds jitter and pauses to the samples, and more of both at the leader.
    is_noisy: bool,
    /// Added to every sample that involves the leader.
    burden: u64,
    /// The last three probes, by direction.
    probes: BTreeMap<(u64, u64), [u64; 3]>,
    is_idle: bool,
    leader: u64,
    gains: Gains,
}

impl Model {
    fn new(seed: u64, places: &[u64]) -> Model {
        Model {
            random: Random::new(seed),
            places: places.iter().map(|place| place * MS).collect(),
            base: 100,
            syncs: vec![MS; places.len()],
            down: None,
            unfit: None,
            is_noisy: false,
            burden: 0,
            probes: BTreeMap::new(),
            is_idle: false,
            leader: 0,
            gains: Gains::default(),
        }
    }

    fn up(&self) -> Vec<u64> {
        (0..self.places.len() as u64).filter(|id| Some(*id) != self.down).collect()
    }

    fn distance(&self, one: u64, other: u64) -> u64 {
        self.base + self.places[one as usize].abs_diff(self.places[other as usize])
    }

    /// The first moment at which the leader and a majority have an entry, in steps of a millisecond.
    fn true_time(&self, id: u64) -> u64 {
        let up = self.up();
        let has =
            |at: u64, time| self.syncs[at as usize] + u64::from(at != id) * self.distance(id, at) <= time;
        let is_quorum = |time| 2 * up.iter().filter(|at| has(**at, time)).count() > self.places.len();
        (0..).map(|step| step * MS).find(|time| has(id, *time) && is_quorum(*time)).expect("a quorum runs")
    }

    fn sample(&mut self, time: u64, leads: bool) -> u64 {
        let is_paused = self.random.percent(if leads { 50 } else { 10 });
        let jitter = self.random.below(if is_paused { 500 * MS } else { MS + time / 4 });
        let noise = jitter + if leads { 3 * MS + time / 4 } else { 0 };
        time + u64::from(self.is_noisy) * noise + u64::from(leads) * self.burden
    }

    fn report(&mut self, member: u64) -> Report {
        let leads = member == self.leader;
        let sync = (0..8).map(|_| self.sample(self.syncs[member as usize], leads)).fold(u64::MAX, u64::min);
        let mut report = Report { member, is_fit: Some(member) != self.unfit, sync, ..Report::default() };
        for other in self.up().into_iter().filter(|other| *other != member) {
            let probe = self.sample(self.distance(member, other), leads || other == self.leader);
            let probes = self.probes.entry((member, other)).or_insert([probe; 3]);
            *probes = [probe, probes[0], probes[1]];
            report.round_trips.insert(other, probe.min(probes[1]).min(probes[2]));
        }
        report
    }

    fn poll(&mut self) -> VoterPoll {
        let reports = self.up().into_iter().map(|id| (id, self.report(id))).collect();
        let voters = (0..self.places.len() as u64).collect();
        VoterPoll { leader: self.leader, voters, connected: self.up(), reports, is_idle: self.is_idle }
    }

    /// Returns the number of moves.
    fn run(&mut self, polls: u64) -> usize {
        let moves = (0..polls).filter_map(|_| {
            let poll = self.poll();
            let lasting = self.gains.add(&poll);
            self.leader = poll.ranking().into_iter().find(|id| lasting.contains(id))?;
            self.gains = Gains { patience: self.gains.patience.after_move(), ..Gains::default() };
            Some(())
        });
        moves.count()
    }
}

#[test]
fn leadership_does_not_move_between_equal_members() {
    seeds::each(0..40, |seed| {
        let mut model = Model::new(seed, &vec![0; 2 + seed as usize % 4]);
        model.base = model.random.pick(&[50, 2 * MS, 40 * MS, 300 * MS]);
        model.syncs.fill(model.random.pick(&[100, 2 * MS, 40 * MS, 700 * MS]));
        (model.is_noisy, model.is_idle) = (true, model.random.one_in(3));
        assert_eq!(model.run(30 * MINUTE), 0);
    });
}

#[test]
fn one_move_within_a_minute_reaches_the_fastest_member() {
    seeds::each(0..200, |seed| {
        let mut model = Model::new(seed, &vec![0; 3 + seed as usize % 3]);
        model.places.fill_with(|| model.random.pick(&[0, 0, 2, 30, 80, 200]) * MS);
        model.syncs.fill_with(|| model.random.pick(&[0, 1, 2, 10, 400]) * MS);
        model.down = model.random.one_in(3).then_some(1);
        model.unfit = model.random.one_in(3).then_some(2);
        let fit = model.up().into_iter().filter(|id| Some(*id) != model.unfit);
        let best = fit.map(|id| model.true_time(id)).fold(u64::MAX, u64::min);
        match model.run(MINUTE) {
            0 => assert!(model.true_time(0) <= best + best.max(10 * MS)),
            moves => assert_eq!((moves, model.true_time(model.leader)), (1, best)),
        }
        assert_ne!(Some(model.leader), model.unfit);
        model.gains = Gains::default();
        assert_eq!(model.run(MINUTE), 0);
    });
}

#[test]
fn noise_does_not_hide_a_distant_leader() {
    seeds::each(0..40, |seed| {
        let mut model = Model::new(seed, &[80, 0, 2, 1, 81][..3 + seed as usize % 2 * 2]);
        model.is_noisy = true;
        assert_eq!((model.run(MINUTE), model.run(11 * MINUTE)), (1, 0));
        assert!(model.true_time(model.leader) < 5 * MS);
    });
}

#[test]
fn latency_caused_by_leading_causes_no_endless_transfers() {
    let mut model = Model::new(1, &[0, 0, 0]);
    let burst = |model: &mut Model, polls| {
        model.burden = 100 * MS;
        let moves = model.run(polls);
        model.burden = 0;
        moves + model.run(MINUTE)
    };
    let bursts = [4, 4, 5 * MINUTE, 5 * MINUTE, 5 * MINUTE, 200 * MINUTE];
    assert_eq!(bursts.map(|polls| burst(&mut model, polls)), [0, 0, 1, 0, 0, 1]);
    for (patience, moves) in [(model.gains.patience, 1), (Patience::UNLIMITED, 0)] {
        model.gains.patience = patience;
        (0..DAY).for_each(|_| drop(model.gains.add(&VoterPoll::default())));
        assert_eq!(burst(&mut model, MINUTE), moves, "after a calm day");
    }
}

#[test]
fn a_slow_disk_counts_only_while_the_leader_writes() {
    let mut model = Model::new(1, &[0, 0, 0]);
    (model.syncs[0], model.is_idle) = (400 * MS, true);
    assert_eq!(model.run(MINUTE), 0);
    model.is_idle = false;
    assert_eq!(model.run(MINUTE), 1);
}

#[test]
fn a_member_without_a_report_is_ranked_by_the_probes_of_the_others() {
    let mut poll = Model::new(1, &[0, 80, 2]).poll();
    poll.reports.remove(&2);
    assert_eq!(poll.ranking(), [0, 2, 1]);
    poll.connected.pop();
    assert_eq!(poll.ranking()[0], 2, "it may be back before the next survey");
}

/// Member 0 leads, and is far from the others. The qualities are those of the links 0–1, 0–2 and 1–2, each
/// judged at one end.
fn with_links(qualities: [Quality; 3]) -> VoterPoll {
    let mut poll = Model::new(1, &[30, 0, 2]).poll();
    for ((from, to), quality) in [(1, 0), (0, 2), (1, 2)].into_iter().zip(qualities) {
        poll.reports.entry(from).or_default().links.insert(to, quality);
    }
    poll
}

#[test]
fn reach_counts_before_speed_and_only_a_certain_gain_counts() {
    use Quality::{Bad, Good, Uncertain, Unsteady};
    for (links, first, better, is_faster) in [
        ([Good, Good, Good], 1, &[][..], true),
        ([Good, Good, Bad], 0, &[], false),
        ([Good, Good, Uncertain], 1, &[], false),
        ([Bad, Good, Good], 2, &[2], false),
        ([Good, Unsteady, Good], 1, &[], true),
        // Member 2 fails or returns.
        ([Good, Bad, Uncertain], 1, &[], true),
        ([Bad, Bad, Uncertain], 1, &[1, 2], false),
    ] {
        let poll = with_links(links);
        assert_eq!((poll.ranking()[0], &poll.better_connected()[..]), (first, better), "{links:?}");
        assert_eq!(poll.has_large_gain(1), is_faster, "{links:?}");
    }
}

#[test]
fn a_bad_link_that_follows_the_leader_does_not_keep_it_moving() {
    let poll = with_links([Quality::Good, Quality::Bad, Quality::Good]);
    let mut escapes = Escapes::default();
    let mut moves = |seconds: std::ops::Range<u64>| {
        let moves = |second: &u64| {
            escapes.add(&poll, Duration::from_secs(*second)).pop().inspect(|_| escapes.back_off()).is_some()
        };
        seconds.filter(moves).collect::<Vec<_>>()
    };
    assert_eq!(moves(0..3_600), [1, 6, 23, 88, 345, 1_370]);
    assert_eq!(moves(4_200..4_205), [4_201]);
}

#[test]
fn a_distant_member_takes_over_only_after_a_longer_fault() {
    let poll = VoterPoll { leader: 1, ..with_links([Quality::Good, Quality::Good, Quality::Bad]) };
    let mut escapes = Escapes::default();
    assert_eq!((1..9).find(|_| escapes.add(&poll, Duration::ZERO) == [0]), Some(5));
}
