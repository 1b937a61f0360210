//! The seconds of three members, and their faults.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseRevokeRequest,
};
use api::raft_request::Command;
use apply::StateChange;
use apply::tenancy::TenancyChange;
use backup::Source as _;
use controllers::compaction::kept_history;
use lease::LeaseId;
use testkit::Random;

use crate::checks::{self, AUTO_COMPACTIONS, KEEP_HISTORY, Model};
use crate::member::Member;
use crate::state::{State, seconds};
use crate::{BEGIN, Calendar, DAY, HOUR, Load};

/// Leases that no client renews. They are granted again when they expire.
const LEASES: i64 = 100;
const TTL: i64 = 30 * DAY;

/// The seconds between two turns of the periodic work. Writers skip some turns, so their timers are late.
const TURN: i64 = 5;

pub(crate) struct Cluster {
    pub calendar: Calendar,
    pub state: Arc<State>,
    /// None while it is down.
    pub members: [Option<Member>; 3],
    pub files: [Vec<u8>; 3],
    pub model: Model,
    /// What `--keep-history` and each of [`AUTO_COMPACTIONS`] have compacted.
    pub kept_from: i64,
    pub compacted: [i64; 2],
    random: Random,
}

impl Cluster {
    pub(crate) fn new(calendar: Calendar, seed: u64) -> Cluster {
        let (members, files, model, kept_from, compacted) = Default::default();
        let state = Arc::new(State::new());
        let random = Random::new(seed);
        let mut cluster = Cluster { calendar, state, members, files, model, kept_from, compacted, random };
        cluster.restart(0..3, 0);
        cluster.commit(StateChange::from(TenancyChange::KeepHistory(KEEP_HISTORY as u64)));
        cluster.grant_leases();
        cluster
    }

    pub(crate) fn now(&self) -> i64 {
        self.state.now()
    }

    pub(crate) fn leader(&self) -> usize {
        self.state.term.load(Relaxed) as usize % 3
    }

    pub(crate) fn below(&mut self, limit: i64) -> i64 {
        self.random.below(limit as u64) as i64
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().flatten()
    }

    pub(crate) fn run(&mut self, seconds: i64) {
        for now in self.now()..self.now() + seconds {
            match self.calendar.load((now - BEGIN) / DAY) {
                Load::Busy => self.put(),
                Load::Quiet if now % (2 * HOUR) == 0 => self.put(),
                Load::Quiet if now % 30 == 0 => self.change_nothing(),
                Load::Batch if now % DAY / 900 == 12 => self.put(),
                Load::Idle if now % DAY == 12 * HOUR => self.put(),
                _ => {}
            }
            self.tick_leases();
            self.running().for_each(|member| member.host.moments.catch_up(member.host.time()));
            if now % TURN == 0 {
                self.apply_retentions();
                for (member, file) in self.members.iter_mut().zip(&mut self.files) {
                    let Some(member) = member else { continue };
                    member.save_times(file);
                    let pause = if member.host.leading_term().is_some() { 4 * TURN } else { 60 * TURN };
                    if self.calendar == Calendar::Backups && now % pause == 0 {
                        member.back_up();
                    }
                }
            }
            self.state.time.store(now + 1, Relaxed);
        }
    }

    fn commit(&self, command: impl Command) {
        let index = self.state.commit(&command);
        let revision = self.model.revision();
        self.running().for_each(|member| member.host.moments.applied(index, revision));
    }

    fn change_nothing(&self) {
        self.commit(DeleteRangeRequest { key: "absent".into(), ..DeleteRangeRequest::default() });
    }

    fn put(&mut self) {
        self.model.writes.push(self.now());
        let revision = self.model.revision();
        self.commit(checks::put(revision));
        if self.now() % 600 == 0 && revision > 2 {
            self.commit(self.state.shared.cluster.get().tenancy.raise_floor("", revision).unwrap());
            self.commit(CompactionRequest { revision: revision - 1, physical: false });
            self.state.flush();
        }
    }

    fn grant_leases(&mut self) {
        (1..=LEASES).for_each(|id| self.commit(LeaseGrantRequest { id, ttl: TTL }));
        self.model.leases_end = self.now() + TTL;
    }

    fn tick_leases(&mut self) {
        let now = self.now();
        let mut lessor = self.state.shared.lessor.lock();
        let expired = lessor.expired(seconds(now), usize::MAX);
        let due = lessor.checkpoints_due(seconds(now), usize::MAX);
        drop(lessor);
        if !due.is_empty() {
            let checkpoints =
                due.iter().map(|&(id, remaining_ttl)| LeaseCheckpoint { id: id.0, remaining_ttl });
            self.commit(LeaseCheckpointRequest { checkpoints: checkpoints.collect() });
            // Checkpoints get more frequent towards the end. Beside a write in each second, that costs
            // nothing.
            if self.model.leases_end < now + DAY && self.calendar.load((now - BEGIN) / DAY) != Load::Busy {
                self.model.disturb(now);
            }
        }
        assert_eq!(expired.is_empty(), now != self.model.leases_end, "leases expire on time");
        if !expired.is_empty() {
            expired.iter().for_each(|id| self.commit(LeaseRevokeRequest { id: id.0 }));
            self.model.expiries += 1;
            self.grant_leases();
        }
    }

    fn apply_retentions(&mut self) {
        let now = self.now();
        let revision = self.model.revision();
        for Member { host, schedules, .. } in self.members.iter_mut().flatten() {
            let leads = host.leading_term().is_some();
            let revision_ago = |ago| host.moments.revision_ago(ago);
            if leads
                && let Some(due) = kept_history::due(
                    &self.state.shared.cluster.get().tenancy,
                    self.kept_from,
                    true,
                    revision_ago,
                )
            {
                self.kept_from = self.model.expire(due, now - KEEP_HISTORY);
            }
            if host.elapsed().as_secs() % schedules[0].pause().as_secs() >= TURN as u64 {
                continue;
            }
            for (at, schedule) in schedules.iter_mut().enumerate() {
                if let Some(due) = schedule.due(host.elapsed(), leads, revision, revision_ago) {
                    self.compacted[at] =
                        self.model.expire(due, now - AUTO_COMPACTIONS[at]).max(self.compacted[at]);
                    schedule.done(host.elapsed(), due);
                }
                schedule.sample(revision);
            }
        }
    }

    /// Begins a term, without last checkpoints of the old leader.
    pub(crate) fn elect(&mut self, leader: usize) {
        let now = self.now();
        self.state.term.store((self.state.term.load(Relaxed) / 3 + 1) * 3 + leader as u64, Relaxed);
        self.change_nothing();
        self.model.disturb(now);
        let mut lessor = self.state.shared.lessor.lock();
        lessor.promote(seconds(now));
        if let Ok(left) = lessor.time_to_live(LeaseId(1), seconds(now)) {
            let added = now + left.remaining - self.model.leases_end;
            assert!((0..=TTL / 100).contains(&added), "a leader change adds {added} s to a lease");
            self.model.leases_end += added;
        }
    }

    /// Kills one member or all, and starts them after so many seconds.
    pub(crate) fn restart(&mut self, members: Range<usize>, downtime: i64) {
        let began = self.now();
        let successor = (self.leader() + 1) % 3;
        members.clone().for_each(|at| self.members[at] = None);
        if members.len() == 3 {
            self.state.time.fetch_add(downtime, Relaxed);
            self.model.leases_end += downtime;
            self.model.outages.push(began..self.now());
            // The last notes were not saved.
            self.model.unknown.push(began - HOUR - TURN..self.now() + TURN);
        } else {
            self.elect(successor);
            self.run(downtime);
        }
        members
            .for_each(|at| self.members[at] = Some(Member::start(at as u64, &self.state, &self.files[at])));
        self.elect(successor);
        self.share_times();
    }

    /// Makes clocks wrong for a minute.
    pub(crate) fn shift_clocks(&mut self, members: Range<usize>, error: i64) {
        let now = self.now();
        self.model.unknown.extend([now, now + error].map(|time| time - HOUR - 100..time + HOUR + 100));
        self.model.disturb(now);
        for error in [error, 0] {
            self.members[members.clone()]
                .iter()
                .flatten()
                .for_each(|member| member.host.clock_error.store(error, Relaxed));
            self.share_times();
            self.run(60);
        }
    }

    pub(crate) fn interrupt_bucket(&mut self, seconds: i64) {
        self.model.disturb(self.now());
        self.state.bucket.is_down.store(true, Relaxed);
        self.run(seconds);
        self.state.bucket.is_down.store(false, Relaxed);
    }

    /// Once they have noted their gaps, members ask those whose clocks agree.
    fn share_times(&mut self) {
        self.run(3);
        let index = self.state.log.lock()[0].index.0;
        let shared: Vec<_> = self
            .running()
            .map(|member| (member.host.id(), member.host.time(), member.host.moments.share(index)))
            .collect();
        for Member { host, journal, .. } in self.members.iter_mut().flatten() {
            for (id, time, notes) in &shared {
                if *id != host.id() && *time == host.time() && host.moments.inherit(notes) {
                    journal.rewrite_from(host.elapsed());
                }
            }
        }
    }
}
