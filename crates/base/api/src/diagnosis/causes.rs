//! Groups problems for display, so that one cause gives one entry.
//!
//! A problem's *reporter* is the process that has listed it, and its *subjects* are the members or replicas
//! that it is about. Its `name` identifies its [`Kind`], and its `rank` is its severity. A [`Report`] holds
//! the overview of one process, or the reason why there is none. A process *is up* if it has responded, or if
//! any member has a working link to it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Report, all, dial_failure, leader, overviews, subjects};
use crate::cairnpb::{Cause, Problem};
use crate::etcdserverpb::AlarmType;
use crate::problems::{Kind, Severity};

/// States of the whole cluster, of which each member reports its own view.
const CLUSTER_WIDE: [Kind; 9] = [
    Kind::NoLeader,
    Kind::MemberListsDiffer,
    Kind::Fenced,
    Kind::QuotaReached,
    Kind::QuotaNearlyReached,
    Kind::NotCompacted,
    Kind::TenantShortOfSpace,
    Kind::AuthenticationOff,
    Kind::PeerCredentialMissing,
];

/// The problems that members report about a peer.
const ABOUT_PEER: [Kind; 3] = [Kind::MemberDisconnected, Kind::BadLink, Kind::MemberBehind];

/// Returns one entry for each cause, the most severe first. A missing leader and a full quota absorb the
/// problems that accompany them.
pub fn causes(reports: &[Report]) -> Vec<Cause> {
    let mut found = merged(reports);
    for report in reports {
        add_missing_overview(&mut found, report, reports);
    }
    if let Some(at) =
        found.iter().position(|one| one.is(&[Kind::NoLeader])).filter(|_| leader(reports).is_none())
    {
        let mut outage = found.remove(at);
        let absorbed_kinds = [Kind::MemberDisconnected, Kind::MemberDown, Kind::ReplicaBehind];
        for part in found.extract_if(.., |one| one.is(&absorbed_kinds)) {
            // The text about a member that is down gives advice that assumes a quorum. So that text is left
            // out if `part` has details that can be shown instead.
            let is_down = reports.iter().any(|one| one.name == part.problem.subject && !one.is_up(reports));
            outage.details.extend((!is_down || part.details.is_empty()).then(|| part.line()));
            outage.details.extend(part.details);
        }
        found.insert(0, outage);
    }
    if let Some(at) = found.iter().position(|one| one.is(&[Kind::QuotaReached])) {
        let mut quota = found.remove(at);
        found.retain(|one| !one.is(&[Kind::QuotaNearlyReached]));
        quota.details.extend(describe_quota_alarms(reports));
        let absorbed_kinds = [Kind::NotCompacted, Kind::TenantShortOfSpace];
        quota.details.extend(found.extract_if(.., |one| one.is(&absorbed_kinds)).map(|one| one.line()));
        found.insert(0, quota);
    }
    // A missing leader comes first within its severity, because nothing else can be repaired without a
    // leader.
    found.sort_by_key(|one| (one.problem.rank(), !one.is(&[Kind::NoLeader])));
    found.into_iter().map(Entry::finish).collect()
}

/// A [`Cause`] while it is being assembled.
struct Entry<'a> {
    problem: Problem,
    /// The members and replicas that the problem is about. Empty if it is about its reporters or the whole
    /// cluster.
    subjects: BTreeSet<String>,
    reporters: Vec<&'a str>,
    details: Vec<String>,
}

impl<'a> Entry<'a> {
    fn new(problem: Problem, reporters: Vec<&'a str>) -> Self {
        Entry { problem, subjects: BTreeSet::new(), reporters, details: Vec::new() }
    }

    fn is(&self, kinds: &[Kind]) -> bool {
        is_among(&self.problem, kinds)
    }

    /// This entry as one line among the details of another entry.
    fn line(&self) -> String {
        let subjects = Vec::from_iter(self.subjects.iter().map(String::as_str));
        let names = if subjects.is_empty() { &self.reporters } else { &subjects };
        format!("{}: {}", names.join(", "), self.problem.text)
    }

    fn finish(self) -> Cause {
        let Entry { mut problem, subjects, reporters, details } = self;
        // Fill in defaults: problems that were inferred for an etcd member have no command, and etcd's
        // unknown errors have no severity.
        problem.severity = problem.rank().name().to_owned();
        if problem.command.is_empty() {
            let kind = Kind::ALL.iter().find(|kind| problem.is(**kind));
            kind.map_or("cairn status", |kind| kind.command()).clone_into(&mut problem.command);
        }
        Cause {
            problem: Some(problem),
            reporters: reporters.into_iter().map(str::to_owned).collect(),
            details,
            subjects: subjects.into_iter().collect(),
        }
    }
}

impl Cause {
    /// The names under which the cause is listed: its subjects, or else its reporters.
    pub fn names(&self) -> &[String] {
        if self.subjects.is_empty() { &self.reporters } else { &self.subjects }
    }
}

fn is_among(problem: &Problem, kinds: &[Kind]) -> bool {
    kinds.iter().any(|kind| problem.is(*kind))
}

/// Returns the key under which problems of one name are merged, and whether the texts of further reporters
/// add facts and should be kept as details.
fn merge_key(problem: &Problem, subjects: &[&str], reports: &[Report]) -> (String, bool) {
    let subject = problem.subject.as_str();
    // If the subject is up, the fault is in a link to it, and the problems of both ends are merged.
    let is_link = || reports.iter().any(|one| one.name == subject && one.is_up(reports));
    if is_among(problem, &CLUSTER_WIDE) {
        (String::new(), false)
    } else if is_among(problem, &[Kind::SecretDiffers, Kind::DataDiffers]) {
        (String::new(), true)
    } else if subject.is_empty() || problem.is(Kind::SettingsDiffer) {
        (problem.text.clone(), false)
    } else if is_among(problem, &[Kind::MemberDisconnected, Kind::BadLink]) && is_link() {
        (subjects.join(" "), true)
    } else {
        (subject.to_owned(), !is_among(problem, &ABOUT_PEER) && !problem.is(Kind::TenantNearlyFull))
    }
}

/// Merges the problems into one entry for each name, severity and [`merge_key`]. Severity counts because a
/// read replica reports as a warning what is an error elsewhere.
fn merged<'a>(reports: &[Report<'a>]) -> Vec<Entry<'a>> {
    let mut problems = all(reports);
    // Each entry shows the text of its first problem, so the best advice is sorted first. A problem with a
    // command has the most exact advice. `cairn alarm disarm` comes after other commands: a member advises it
    // once its own database has room again, but the other members may still be full.
    problems.sort_by_key(|(_, one)| (one.command.is_empty(), one.command == "cairn alarm disarm"));
    let mut entry_indexes: BTreeMap<(String, Severity, String), usize> = BTreeMap::new();
    let mut found = Vec::new();
    let mut seen_texts = BTreeSet::new();
    for (reporter, problem) in problems {
        let subjects = subjects(reporter, &problem, reports);
        let (merge_key, adds_facts) = merge_key(&problem, &subjects, reports);
        let at =
            *entry_indexes.entry((problem.name.clone(), problem.rank(), merge_key)).or_insert(found.len());
        let is_new_text = seen_texts.insert((at, problem.text.clone()));
        if at == found.len() {
            found.push(Entry::new(problem.clone(), Vec::new()));
        } else if adds_facts && is_new_text {
            // A text without subjects is about its reporter, whose name is put in front. Any other text
            // already names its subjects.
            let head = if subjects.is_empty() { format!("{reporter}: ") } else { String::new() };
            found[at].details.push(head + &problem.text);
        }
        let entry = &mut found[at];
        entry.subjects.extend(subjects.into_iter().map(str::to_owned));
        if let Err(place) = entry.reporters.binary_search(&reporter) {
            entry.reporters.insert(place, reporter);
        }
    }
    found
}

/// If a member has sent no overview, adds the reason: to the entry about its lost connection, or else as an
/// entry of its own. Does nothing if `report` has an overview.
fn add_missing_overview<'a>(found: &mut Vec<Entry<'a>>, report: &Report<'a>, reports: &[Report]) {
    let Err(why) = report.overview else { return };
    let is_about = |one: &Entry| one.is(&ABOUT_PEER) && one.subjects.contains(report.name);
    let is_disconnected = |one: &Entry| is_about(one) && one.is(&[Kind::MemberDisconnected]);
    if !report.is_up(reports) {
        // A hanging member's links stall before they close. Drop those symptoms, and keep only the
        // disconnection.
        found.retain(|one| !is_about(one) || is_disconnected(one));
    }
    if let Some(entry) = found.iter_mut().find(|one| is_disconnected(one)) {
        let name = report.name;
        let urls = report.peer_urls.join(",");
        // Prefer the error that other members got when they dialed this one, which includes the address.
        let peer = dial_failure(report.peer_entries(reports)).unwrap_or(&urls);
        return entry.details.push(format!("{name}: {why} (peer URL {peer})"));
    }
    let problem = match report.is_reachable {
        true => Problem { text: why.to_owned(), ..Problem::default() },
        false => Kind::MemberDown.with(why),
    };
    let subjects = BTreeSet::from([report.name.to_owned()]);
    found.push(Entry { subjects, ..Entry::new(problem.about(report.name), vec![report.name]) });
}

/// Names the members that have reached their quota, if there are several.
fn describe_quota_alarms(reports: &[Report]) -> Option<String> {
    let alarms = overviews(reports).flat_map(|one| &one.alarms);
    let name = |id: u64| {
        reports.iter().find(|one| one.id == id).map_or(format!("{id:x}"), |one| one.name.to_owned())
    };
    let names = BTreeSet::from_iter(
        alarms.filter(|one| one.alarm() == AlarmType::Nospace).map(|one| name(one.member_id)),
    );
    (names.len() > 1).then(|| format!("The alarm is raised for {}.", Vec::from_iter(names).join(", ")))
}
