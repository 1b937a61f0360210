//! Finds lasting differences in the [settings that clients can notice](crate::settings::noticed_by_clients).
//!
//! A rolling change restarts one process after the other, so settings may differ for a while. A difference is
//! reported only once all members have run for [`SETTLED_SECONDS`] seconds. If a replica differs, all
//! replicas must have run that long too.

use std::collections::BTreeMap;

use super::{Report, leader, listed, overviews, replicas};
use crate::cairnpb::{OverviewResponse, Problem};
use crate::problems::Kind;

/// The longest pause between two restarts of a rolling change, in seconds.
const SETTLED_SECONDS: i64 = 600;

/// A member or a replica.
struct Process<'a> {
    name: &'a str,
    /// The seconds since the process started.
    uptime: i64,
    /// The settings that clients can notice, each as `flag=value`.
    settings: &'a [String],
}

impl<'a> Process<'a> {
    /// Describes a process by `own`, its overview of itself. There, `clock` is the current time in
    /// milliseconds since 1970, and `started` is the start time in seconds since 1970.
    fn of(name: &'a str, own: &'a OverviewResponse) -> Self {
        Process {
            name,
            uptime: (own.clock / 1_000).saturating_sub(own.started),
            settings: &own.client_settings,
        }
    }

    /// The settings as pairs of flag and value.
    fn values(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.settings.iter().filter_map(|setting| setting.split_once('='))
    }
}

/// A problem for each setting in which a process differs from most members, with the name of that process.
pub(super) fn differences<'a>(reports: &[Report<'a>]) -> Vec<(&'a str, Problem)> {
    let responding = |is_replica: bool| {
        let named = reports.iter().filter_map(|report| Some((report.name, report.overview.ok()?)));
        named.filter(move |(_, own)| own.is_replica == is_replica).map(|(name, own)| Process::of(name, own))
    };
    let members = Vec::from_iter(responding(false));
    // Replicas that were not queried are known from the reports that they send to members. Those that are
    // silent or behind are skipped: the uptime in the last report of a stopped replica never grows, so the
    // replicas would never count as settled.
    let reported =
        replicas::not_queried(&Vec::from_iter(overviews(reports))).into_iter().filter(|one| one.is_current);
    let reported =
        reported.map(|one| Process { name: &one.name, uptime: one.uptime, settings: &one.client_settings });
    // A replica of 0.8.0 reports neither settings nor its uptime.
    let replicas = Vec::from_iter(responding(true).chain(reported).filter(|one| !one.settings.is_empty()));
    let is_settled = |group: &&Vec<Process>| group.iter().all(|one| one.uptime >= SETTLED_SECONDS);
    let leader = leader(reports).map(|(name, _)| name);

    let mut found = Vec::new();
    // `take_while` checks nothing until the members have settled, and the replicas only once they have
    // settled too.
    for process in [&members, &replicas].into_iter().take_while(is_settled).flatten() {
        for (flag, value) in process.values() {
            let Some((common_value, owners)) = most_common(flag, &members, leader) else { continue };
            if value != common_value {
                let name = process.name;
                let owners = listed(&owners);
                let fact = format!(
                    "--{flag} is {value} on {name}, but {common_value} on {owners}, so clients are treated differently."
                );
                // `advise` appends the default next step, and `by_setting` a note on where to set flags.
                // `about` sets the subject, and `run` the suggested command.
                let problem = Kind::SettingsDiffer.advise(fact).by_setting();
                found.push((name, problem.about(name).run(format!("cairn settings {flag}"))));
            }
        }
    }
    found
}

/// The value that most members have, with their names. The leader breaks a tie.
fn most_common<'a>(
    flag: &str,
    members: &[Process<'a>],
    leader: Option<&str>,
) -> Option<(&'a str, Vec<&'a str>)> {
    let mut owners: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members {
        if let Some((_, value)) = member.values().find(|(name, _)| *name == flag) {
            owners.entry(value).or_default().push(member.name);
        }
    }
    owners.into_iter().max_by_key(|(_, names)| (names.len(), names.iter().any(|name| Some(*name) == leader)))
}
