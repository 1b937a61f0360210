//! Runs rows on several servers in turn, for several rounds, and computes medians.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context, Result};

use crate::metric::{Metric, Sample, Target, Verdict, median};
use crate::process::{First, Program, Server};
use crate::procfs::Probe;
use crate::rows::{Members, OF_SEVERAL, Row, Settings, Subject};

/// A server to measure.
#[derive(Clone, Debug)]
pub(crate) struct System {
    /// The name in the table: `etcd`, `t4`, `cairn` or `endpoint`.
    pub(crate) name: &'static str,
    /// Its `--version`, where it has one.
    pub(crate) version: Option<String>,
    /// Where it comes from.
    pub(crate) source: Source,
}

/// How to reach a server.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    /// It is started for every row and round.
    Start(Program),
    /// It is already running, and may have data.
    Running(SocketAddr, Probe),
}

/// Servers with stores of the chosen size, by the system's name. They wait there for the next row, and do not
/// run.
pub(crate) type Stores = BTreeMap<&'static str, Server>;

/// Cairn's name.
pub(crate) const CAIRN: &str = "cairn";
/// etcd's name.
pub(crate) const ETCD: &str = "etcd";
/// t4's name.
pub(crate) const T4: &str = "t4";
/// The servers that Cairn is compared with. Each target is relative to the better one.
pub(crate) const RIVALS: [&str; 2] = [ETCD, T4];

impl System {
    fn takes(&self, row: &Row) -> bool {
        if self.name == T4 && (self.members() > 1 || row.starts_server || row.shares_store) {
            // These rows need Raft, or etcd's flags and data directory.
            return false;
        }
        let started = matches!(self.source, Source::Start(_));
        let has_feature = self.name == CAIRN || !row.cairn_only;
        has_feature && (started || !row.starts_server) && row.members.include(self.members())
    }

    /// The number of members. For a running endpoint only one is known.
    fn members(&self) -> usize {
        match &self.source {
            Source::Start(program) => program.members,
            Source::Running(..) => 1,
        }
    }

    fn run(&self, row: &Row, settings: &Settings, stores: &mut Stores) -> Result<Sample> {
        let run = |mut subject: Subject<'_>| (row.run)(&mut subject, settings);
        match &self.source {
            Source::Running(address, probe) => {
                let addresses = vec![*address];
                let probe = probe.clone();
                run(Subject { addresses, probe, server: None, is_cairn: false })
            }
            Source::Start(program) => {
                let mut server = match stores.remove(self.name) {
                    Some(mut server) => server.start_again(First::Read).map(|_| server)?,
                    None => Server::start(program)?,
                };
                let addresses = server.addresses()?;
                let probe = server.probe();
                let is_cairn = self.name == CAIRN;
                let result = run(Subject { addresses, probe, server: Some(&mut server), is_cairn })?;
                if settings.gigabytes.is_some() {
                    // Cairn postpones a job during which it was killed.
                    if is_cairn {
                        server.stop()?;
                    }
                    server.kill();
                    server.change_program(program);
                    stores.insert(self.name, server);
                }
                Ok(result)
            }
        }
    }
}

/// The results of a row.
pub(crate) struct Outcome {
    /// The row.
    pub(crate) row: &'static Row,
    /// The results of each server.
    pub(crate) results: Vec<SystemResult>,
    /// True if the size was reduced.
    pub(crate) reduced: bool,
    /// The size of the store, if it was chosen.
    pub(crate) gigabytes: Option<f64>,
    /// True for clusters, which have stricter targets.
    pub(crate) several: bool,
}

/// The results of a server in one row.
pub(crate) struct SystemResult {
    /// The system's name.
    pub(crate) system: &'static str,
    /// The successful rounds.
    pub(crate) rounds: Vec<Sample>,
    /// Their medians.
    pub(crate) median: Sample,
    /// The error of a failed round. The row is not judged then.
    pub(crate) failure: Option<String>,
}

/// One judged target.
pub(crate) struct Judged {
    /// The target.
    pub(crate) target: Target,
    /// The name of the best rival, and its median.
    pub(crate) rival: Option<(&'static str, f64)>,
    /// Cairn's median.
    pub(crate) cairn: Option<f64>,
    /// Cairn's median divided by the rival's.
    pub(crate) ratio: Option<f64>,
    /// The verdict.
    pub(crate) verdict: Verdict,
}

impl Outcome {
    /// The results of a server, if it took part.
    pub(crate) fn of(&self, system: &str) -> Option<&SystemResult> {
        self.results.iter().find(|result| result.system == system)
    }

    /// The row's targets with their verdicts; empty without Cairn.
    pub(crate) fn judge(&self) -> Vec<Judged> {
        let Some(cairn) = self.of(CAIRN) else { return Vec::new() };
        let whole = |result: &SystemResult| result.failure.is_none();
        let rivals: Vec<&SystemResult> = RIVALS.iter().filter_map(|name| self.of(name)).collect();
        let is_compared =
            !self.row.shares_store && !self.row.cairn_only && !self.row.name.starts_with("update-");
        let is_for_memory = self.row.targets.iter().any(|target| target.metric == Metric::PeakRss);
        let for_any = self.row.members == Members::Any && is_compared && !is_for_memory;
        let targets = if self.several && for_any { OF_SEVERAL } else { self.row.targets };
        targets
            .iter()
            .map(|target| {
                let ours = cairn.median.get(target.metric).filter(|_| whole(cairn));
                let medians =
                    rivals.iter().filter_map(|rival| Some((rival.system, rival.median.get(target.metric)?)));
                let best = medians
                    .reduce(|one, other| if (other.1 > one.1) == target.wants_more() { other } else { one });
                // A rival that has failed might have been the better one.
                let rival = best.filter(|_| rivals.iter().all(|rival| whole(rival)));
                let theirs = rival.map(|(_, median)| median);
                let mut verdict = target.judge(ours, theirs);
                if self.reduced && self.row.sized && verdict != Verdict::Unknown {
                    verdict = Verdict::Reduced;
                }
                let ratio =
                    ours.zip(theirs).filter(|(_, theirs)| *theirs > 0.0).map(|(ours, theirs)| ours / theirs);
                Judged { target: *target, rival, cairn: ours, ratio, verdict }
            })
            .collect()
    }

    /// The lowest and the highest ratio to a rival in a round, which show the spread.
    pub(crate) fn round_ratios(&self, rival: &str, metric: Metric) -> Option<(f64, f64)> {
        let pairs = self.of(CAIRN)?.rounds.iter().zip(&self.of(rival)?.rounds);
        let ratios = pairs.filter_map(|(ours, theirs)| Some(ours.get(metric)? / theirs.get(metric)?));
        let ratios: Vec<f64> = ratios.filter(|ratio| ratio.is_finite()).collect();
        let low = ratios.iter().copied().reduce(f64::min)?;
        let high = ratios.iter().copied().reduce(f64::max)?;
        Some((low, high))
    }
}

/// Runs a row `rounds` times on each server that supports it.
///
/// The servers alternate, in an order that is reversed from round to round, so that other load on the machine
/// affects them alike.
pub(crate) fn run_row(
    row: &'static Row,
    systems: &[System],
    rounds: usize,
    settings: &Settings,
    stores: &mut Stores,
) -> Option<Outcome> {
    let taking: Vec<&System> = systems.iter().filter(|system| system.takes(row)).collect();
    if taking.is_empty() {
        return None;
    }
    let mut runs: Vec<(Vec<Sample>, Option<String>)> = taking.iter().map(|_| Default::default()).collect();
    for round in 0..rounds {
        let mut order: Vec<usize> = (0..taking.len()).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        // A row with a failed round is not judged.
        order.retain(|at| runs[*at].1.is_none());
        for at in order {
            let result =
                taking[at].run(row, settings, stores).with_context(|| format!("round {}", round + 1));
            match result {
                Ok(sample) => runs[at].0.push(sample),
                Err(error) => runs[at].1 = Some(format!("{error:#}")),
            }
        }
    }
    let results = taking.iter().zip(runs).map(|(system, (rounds, failure))| SystemResult {
        system: system.name,
        median: median(&rounds),
        rounds,
        failure,
    });
    let several = taking.iter().any(|system| system.members() > 1);
    let Settings { reduced, gigabytes, .. } = *settings;
    Some(Outcome { row, results: results.collect(), reduced, gigabytes, several })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::rows::ROWS;

    #[test]
    fn the_spread_is_over_rounds_of_one_run() {
        let result = |system, cpus: &[f64]| SystemResult {
            system,
            rounds: cpus.iter().map(|cpu| Sample([(Metric::Cpu, *cpu)].into())).collect(),
            median: Sample::default(),
            failure: None,
        };
        let results = vec![result(ETCD, &[2.0, 4.0, 1.0]), result(CAIRN, &[1.0, 1.0, 2.0])];
        let outcome = Outcome { row: &ROWS[0], results, reduced: false, gigabytes: None, several: false };
        assert_eq!(outcome.round_ratios(ETCD, Metric::Cpu), Some((0.25, 2.0)));
        assert_eq!(outcome.round_ratios(ETCD, Metric::P99), None);
    }

    #[test]
    fn a_running_endpoint_takes_no_row_that_starts_a_server() {
        let source = Source::Running("127.0.0.1:1".parse().unwrap(), Probe::default());
        let running = System { name: "endpoint", version: None, source };
        let takers = |system: &System| {
            let names = ROWS.iter().filter(|row| system.takes(row)).map(|row| row.name);
            names.collect::<Vec<_>>()
        };
        let single = ROWS.iter().filter(|row| row.members.include(1)).count();
        let starting = [
            "first-put",
            "start-2k",
            "pages-zstd",
            "many-keys",
            "put-backup",
            "put-scrub",
            "put-drill",
            "put-prune",
            "rollouts",
            "steady-2k",
            "steady-10k",
            "backup-lag",
            "backup-backlog",
            "last-key",
            "leased-put",
            "long-keys-put",
            "long-keys-compact",
            "hash-10k",
            "hash-400",
            "resumed-watches",
            "paged-list-400k",
            "paged-list-4m",
            "idle-leases",
            "shared-role",
            "cold-readers",
            "catch-up",
            "replica-tree",
            "replica-lag",
            "replica-lag-light",
            "replica-watchers",
        ];
        assert_eq!(takers(&running).len(), single - starting.len());
        assert!(!takers(&running).iter().any(|name| starting.contains(name)));
    }
}
