//! `status`: all members of a cluster on one screen.
//!
//! Servers report *problems*, and a *cause* is a root problem, which is shown once for all servers that have
//! it. A *finding* is a fault that this command detects itself, by scanning and comparing the servers. A
//! row's `absence` is the reason why its server did not respond at its endpoint. *Kept history* is history
//! that clients have compacted, but that `--keep-history` retains.

use std::collections::BTreeSet;

use api::cairnpb::{Backup, Cause, KeptHistory, OverviewResponse, Problem};
use api::etcdserverpb::{AlarmRequest, AlarmType};
use api::problems::Severity;
use go_compat::json_string;
use timespec::Time;

use super::agreement::Agreement;
use super::budget::Budgets;
use super::problems::{encryption, leader, overviews};
use super::replicas::{self, Tree};
use super::{standbys, tenant};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::base::output::{self, Format, text};
use crate::base::table::Table;
use crate::base::terminal;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::connection::scan::topology::{Finding, ServerRow, Topology};
use crate::reading::point_in_time;

pub(super) async fn status(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("status accepts only flags, not {word:?}")));
    }
    let (cluster, scan) = Cluster::scan(&mut call).await?;
    if matches!(cluster.output.format, Format::Fields | Format::Protobuf) {
        return Err(Table::unsupported_format());
    }
    // The overview is requested first, so that a missing permission fails the command, instead of making
    // every member look unresponsive.
    let first = cluster.link().overview().await.map_err(failure)?;
    let Topology { members, replicas, names_member, findings } = &scan.topology;
    let mut rows = [&members[..], replicas].concat();
    // Adds problems of standbys to `rows`, and returns a note about those that did not respond in time.
    let untested = standbys::examine(&cluster.settings, &mut rows).await;
    replicas::add_versions(&cluster, &mut rows).await;
    let agreement = Agreement::of(&scan).await;
    // If the servers disagree about the member list, replacing a member could do harm. So any advice to
    // replace one is removed from the problems in `rows`.
    agreement.correct_advice(&mut rows);
    let findings = &[&agreement.findings[..], findings].concat();
    let (members, replicas) = rows.split_at(members.len());
    // `servers` fill the main table: the members, or the replicas if only those are named. The rows in
    // `beside` contribute only their problems and replicas.
    let (mut servers, beside) = match names_member {
        true => (members.to_vec(), replicas),
        // Only replicas are named, and no member responds. The members are not reported as down, because
        // their client ports may be closed to the replica's site.
        false if members.iter().all(|row| row.absence.is_some()) => (replicas.to_vec(), &[][..]),
        false => (replicas.to_vec(), members),
    };
    let outage = outage(&cluster, &first, &servers).await;
    if cluster.output.format == Format::Json {
        output::line(&json(&servers, findings))?;
    } else {
        let width = terminal::width().filter(|_| cluster.output.format == Format::Simple);
        width.inspect(|width| shorten_names(&mut servers, *width));
        text(&head(&servers))?;
        match width {
            Some(width) => text(&fitted_table(&servers, width))?,
            None => table(&servers).show(&cluster.output, String::new)?,
        }
        let all = [&servers[..], beside].concat();
        if let Some(replicas) = Tree::new(overviews(&all)).table() {
            text("\n")?;
            replicas.show(&cluster.output, String::new)?;
        }
        if let Some(note) = untested {
            text(&format!("Standbys not checked, {note}\n"))?;
        }
        if !names_member {
            text(&source_members(members))?;
        }
        tenant::show_fullest(&cluster, &Vec::from_iter(overviews(&servers)))?;
        let notes = backups(&servers) + &history(&servers) + &round_trips(&servers, width.is_some());
        let budget = |one: &ServerRow| Some((one.name.clone(), one.overview.as_ref().ok()?.budget.clone()?));
        let budgets = Budgets(servers.iter().filter_map(budget).collect());
        // Each server reports the use of its memory budget. While no server is short of memory, the table of
        // budgets has only zeros, so a terminal gets a summary line instead.
        let (table, line) = match budgets.are_short() || terminal::width().is_none() {
            true => (budgets.members() + &budgets.clients(), String::new()),
            false => (String::new(), budgets.summary()),
        };
        // `cluster.flags` is the text of the connection flags for printed commands, and begins with
        // `--cluster`. Some suggested commands are etcdctl's, which do not accept that flag, so the text
        // before `--endpoints` is cut off.
        let connection = cluster.flags.find(" --endpoints").map_or("", |at| &cluster.flags[at..]);
        text(&(table + &notes + &line + &problems(&all, findings, outage.as_deref(), connection)))?;
    }
    scan.require_one_cluster()?;
    outage.map_or(Ok(()), |why| Err(Failure::new(ERROR, format!("the cluster cannot serve: {why}"))))
}

/// Formats a line with the members of a replica's source cluster. After a promotion, they may be other
/// members than the operator expects.
fn source_members(members: &[ServerRow]) -> String {
    let describe = |row: &ServerRow| {
        let note = if row.absence.is_some() { " (not reached)" } else { "" };
        format!("{} at {}{note}", row.name, human::one_line(&row.listed.client_ur_ls.join(",")))
    };
    let named: Vec<String> = members.iter().map(describe).collect();
    if named.is_empty() {
        String::new()
    } else {
        format!("\nThe members of the replica's source cluster: {}.\n", named.join("; "))
    }
}

/// Why the cluster cannot serve reads and writes through the named endpoints; none if it can.
async fn outage(cluster: &Cluster, first: &OverviewResponse, servers: &[ServerRow]) -> Option<String> {
    if let Some(fence) = &first.fence {
        return Some(format!(
            "it is fenced for the promotion of replica {}, so it refuses writes",
            human::one_line(&fence.replica_name)
        ));
    }
    if !cluster.has_quorum() && first.is_replica {
        return Some(format!(
            "the replica {} cannot reach its source cluster, or has fallen behind",
            cluster.link().endpoint
        ));
    }
    if !cluster.has_quorum() {
        let why = if leader(servers).is_none() { "there is no leader, and " } else { "" };
        return Some(format!("{why}{} cannot reach a quorum", cluster.link().endpoint));
    }
    // The overview of an etcd member has no alarms.
    let alarms = match first.cairn_version.is_empty() {
        true => cluster.send(AlarmRequest::default()).await.map(|list| list.alarms).unwrap_or_default(),
        false => first.alarms.clone(),
    };
    let kinds = [
        (AlarmType::Corrupt, "a member's data is corrupt"),
        (AlarmType::Nospace, "a member has reached its quota"),
    ];
    let (kind, why) =
        kinds.into_iter().find(|(kind, _)| alarms.iter().any(|alarm| alarm.alarm() == *kind))?;
    Some(format!("writes are refused because {why} (alarm {})", kind.as_str_name()))
}

fn is_etcd(overview: &OverviewResponse) -> bool {
    overview.cairn_version.is_empty()
}

/// Formats the lines above the table: the cluster, its leader and its revision.
fn head(servers: &[ServerRow]) -> String {
    // Only Cairn's members report the numbers of keys and leases.
    let newest = overviews(servers).max_by_key(|one| (!is_etcd(one), one.applied_index));
    let Some(newest) = newest else { return String::new() };
    let header = newest.header.unwrap_or_default();
    let all = match servers.len() {
        1 if newest.is_replica => "a replica".to_owned(),
        count if newest.is_replica => format!("{count} replicas"),
        count => human::count(count, "member", "members"),
    };
    let unresponsive = servers.iter().filter(|server| server.overview.is_err()).count();
    let unresponsive =
        if unresponsive > 0 { format!(" ({unresponsive} silent: no response)") } else { String::new() };
    let leader = match leader(servers) {
        Some((name, _)) => format!("{name} leads in term {}", header.raft_term),
        None if newest.leader == 0 => "there is no leader".to_owned(),
        None => format!("{:x} leads in term {}", newest.leader, header.raft_term),
    };
    let start = format!(
        "Cluster {:x}: {all}{unresponsive}, {leader}\nRevision {}",
        header.cluster_id, header.revision
    );
    if is_etcd(newest) {
        return start + "\n\n";
    }
    format!(
        "{start}, compacted to {}: {}, {}\n\n",
        // With kept history, `floor` is the oldest revision that clients can read. The store's real
        // `compact_revision` is older.
        newest.history.as_ref().map_or(newest.compact_revision, |history| history.floor),
        human::count(usize::try_from(newest.keys).unwrap_or(0), "key", "keys"),
        human::count(usize::try_from(newest.leases).unwrap_or(0), "lease", "leases"),
    )
}

fn table(servers: &[ServerRow]) -> Table {
    let heads = [
        " member",
        " address",
        " role",
        "behind",
        "store",
        "in use",
        "quota",
        "disk free",
        "clients",
        "watchers",
        "up",
        " version",
    ];
    let newest = overviews(servers).map(|one| one.committed_index).max().unwrap_or(0);
    let mut table = Table::new(&heads);
    table.rows = servers.iter().map(|server| row(server, newest)).collect();
    table
}

/// Shortens the members' names for a terminal of this `width`. A table that is too wide is printed in several
/// parts, and long names would require more than two. A long host name first loses its domain. If the short
/// names would be ambiguous, all names stay as they are.
fn shorten_names(servers: &mut [ServerRow], width: usize) {
    // The width that the other columns need in each part.
    const OTHER_COLUMNS_WIDTH: usize = 65;
    let max_width = width.max(80) - OTHER_COLUMNS_WIDTH;
    let short = |ServerRow { name, .. }: &ServerRow| match name.split_once('.') {
        Some((host, _)) if terminal::columns(name) > max_width => {
            human::shortened(host, max_width).into_owned()
        }
        _ => human::shortened(name, max_width).into_owned(),
    };
    if servers.iter().map(short).collect::<BTreeSet<_>>().len() == servers.len() {
        servers.iter_mut().for_each(|one| one.name = short(one));
    }
}

/// Formats the table for a terminal. The addresses move to the last column, where they can be shortened, and
/// Cairn's version is shown without etcd's.
fn fitted_table(servers: &[ServerRow], width: usize) -> String {
    let mut table = table(servers);
    table.heads[1..].rotate_left(1);
    for row in &mut table.rows {
        if let Some(version) = row.last_mut() {
            version.truncate(version.find(" (").unwrap_or(version.len()));
        }
        row[1..].rotate_left(1);
    }
    table.fitted(width)
}

/// The cells of one server in the main table. `newest` is the highest commit index of all servers.
fn row(server: &ServerRow, newest: u64) -> Vec<String> {
    let Ok(one) = &server.overview else {
        let mut row = vec![server.name.clone(), server.endpoint.clone(), "silent".to_owned()];
        row.resize(12, String::new());
        return row;
    };
    let id = one.header.as_ref().map_or(0, |header| header.member_id);
    let role = match one {
        one if one.leader == id => "leader",
        one if one.is_learner => "learner",
        one if one.is_replica => "replica",
        _ => "follower",
    };
    let behind = newest.saturating_sub(one.applied_index);
    let of_cairn = |cell: String| if is_etcd(one) { "-".to_owned() } else { cell };
    vec![
        server.name.clone(),
        server.endpoint.clone(),
        role.to_owned(),
        human::number(i64::try_from(behind).unwrap_or(i64::MAX)),
        human::size(one.db_size),
        human::size(one.db_size_in_use),
        match one.quota {
            // etcd 3.5 has a quota, but does not report it.
            0 => of_cairn("none".to_owned()),
            ..0 => "none".to_owned(),
            quota => human::size(quota),
        },
        of_cairn(human::size(one.disk_free)),
        of_cairn(human::number(one.connections)),
        of_cairn(human::number(one.watchers)),
        of_cairn(time_since(one.started)),
        match is_etcd(one) {
            true => format!("etcd {}", one.etcd_version),
            false => format!("{} (etcd {})", one.cairn_version, one.etcd_version),
        },
    ]
}

/// Formats the time since `since`, given in seconds since 1970, in its two largest units.
fn time_since(since: i64) -> String {
    span((point_in_time::now() - since).max(0))
}

fn span(seconds: i64) -> String {
    match (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, minutes) => format!("{minutes}m{}s", seconds % 60),
        (0, hours, minutes) => format!("{hours}h{minutes}m"),
        (days, hours, _) => format!("{days}d{hours}h"),
    }
}

/// Formats the range of the round-trip times between members, and a line for each member. A terminal gets the
/// members' lines only if a round trip needs at least `FAR` microseconds.
fn round_trips(servers: &[ServerRow], is_terminal: bool) -> String {
    const FAR: i64 = 10_000;
    let millis = |micros: i64| format!("{:.1}", micros as f64 / 1e3);
    let mut times = BTreeSet::new();
    let mut lines = String::new();
    for from in servers {
        let links = servers.iter().filter_map(|to| {
            let peer = to
                .seen_by(&from.overview)
                .filter(|peer| peer.is_connected && peer.round_trip_microseconds > 0)?;
            times.insert(peer.round_trip_microseconds);
            Some(format!("{} ms to {}", millis(peer.round_trip_microseconds), to.name))
        });
        let links = Vec::from_iter(links).join(", ");
        if !links.is_empty() {
            lines += &format!("  from {}, {links}\n", from.name);
        }
    }
    let Some((&shortest, &longest)) = times.first().zip(times.last()) else { return String::new() };
    let lines = if is_terminal && longest < FAR { "" } else { &lines };
    format!("Round trips: {} to {} ms\n{lines}", millis(shortest), millis(longest))
}

/// The state of the backups, which only a leader that runs Cairn knows.
fn backups(servers: &[ServerRow]) -> String {
    let Some((name, leader)) = leader(servers) else { return "\n".to_owned() };
    let state = match &leader.backup {
        None if is_etcd(leader) => {
            format!("\nBackups: none are written, because the leader {name} runs etcd\n")
        }
        None if overviews(servers).any(|one| one.backup.is_some()) => {
            format!("\nBackups: none are written, because the leader {name} has no --backup-url\n")
        }
        None => "\nBackups: none are scheduled (set --backup-url to enable them)\n".to_owned(),
        Some(backup) if backup.time == 0 && !backup.error.is_empty() => {
            "\nBackups: none is known to be restorable\n".to_owned()
        }
        Some(backup) if backup.time == 0 => "\nBackups: this leader has written none yet\n".to_owned(),
        Some(backup) => restorable(backup),
    };
    state + &encryption(servers).map(|words| format!("  {words}\n")).unwrap_or_default()
}

/// Describes the range that the backups can restore, and the result of the last drill (a test restore).
fn restorable(backup: &Backup) -> String {
    let to = Time::local(backup.time);
    let size = human::size(backup.size);
    let drill = match backup.drill_time {
        _ if backup.has_drill_failed => "the last restore drill failed".to_owned(),
        0 => "no restore drill yet".to_owned(),
        time => format!("restore drill passed {} ago", time_since(time)),
    };
    let from = Time::local(backup.oldest_time);
    let first = backup.oldest_revision;
    let last = backup.revision;
    format!("\nBackups: from {from} to {to}\n  revisions {first} to {last}; size {size}; {drill}\n")
}

/// The overview and the report on kept history of the member with the longest `--keep-history`. If the
/// cluster keeps less history than that flag requests, this member knows the reason.
fn kept_history(servers: &[ServerRow]) -> Option<(&OverviewResponse, &KeptHistory)> {
    let reports = overviews(servers).filter_map(|one| Some((one, one.history.as_ref()?)));
    reports
        .max_by_key(|(one, history)| (history.asked_seconds, one.compact_revision, history.oldest_time > 0))
}

/// Describes how far back the kept history reaches, and why not further. Empty if no history is kept or
/// requested.
fn history(servers: &[ServerRow]) -> String {
    let Some((one, history)) = kept_history(servers) else { return String::new() };
    let reach = match (one.compact_revision, history.oldest_time) {
        (..=0, _) => "complete".to_owned(),
        (revision, 0) => format!("back to revision {revision}"),
        (revision, time) => format!("back to revision {revision}, {} ago", time_since(time)),
    };
    let wanted = match history.seconds.max(history.asked_seconds) {
        // Versions can be kept even without `--keep-history`, because each tenant has a compaction revision
        // of its own.
        0 => "off".to_owned(),
        seconds => span(seconds),
    };
    let why =
        if history.shortfall.is_empty() { String::new() } else { format!(", but {}", history.shortfall) };
    // `times_since` is the time from which a member can map times to revisions. A command that needs this
    // mapping queries all members, so the earliest `times_since` counts.
    let times_since = overviews(servers).filter_map(|one| Some(one.history.as_ref()?.times_since)).min();
    let times = match times_since {
        Some(time @ 1..) => format!(" (times are known only for the last {})", time_since(time)),
        _ => String::new(),
    };
    // `shortened_by` names the tenant whose old versions are the main reason why less history is kept than
    // requested.
    let heaviest = one.tenants.iter().find(|tenant| tenant.name == history.shortened_by);
    let heaviest = heaviest.map_or(String::new(), |tenant| {
        format!(
            "  tenant {} has most of the old key versions: {}\n",
            tenant.name,
            human::size(tenant.old_bytes)
        )
    });
    let reach = if one.compact_revision <= 0 && !times.is_empty() { "all revisions" } else { reach.as_str() };
    format!("History: {reach}{times}; --keep-history is {wanted}{why}\n{heaviest}")
}

/// Formats what needs attention: the critical causes, then the findings, then the other causes. An outage is
/// reported above them.
fn problems(servers: &[ServerRow], findings: &[Finding], outage: Option<&str>, connection: &str) -> String {
    let causes = super::problems::causes(servers);
    let critical = causes
        .partition_point(|one| one.problem.as_ref().is_some_and(|one| one.rank() == Severity::Critical));
    let mut lines = Vec::from_iter(causes.into_iter().map(|cause| entry(cause, connection)));
    lines.splice(critical..critical, findings.iter().map(ToString::to_string));
    lines.extend(servers.iter().filter(|row| row.overview.is_ok()).filter_map(|row| {
        Some(format!(
            "{}: The member is running, but cannot be reached directly by this command: {}",
            row.name,
            row.absence.as_ref()?
        ))
    }));
    let headline = outage.map(|why| format!("The cluster cannot serve: {why}.\n"));
    match (headline, lines.is_empty()) {
        (None, true) => "Nothing needs to be looked at.\n".to_owned(),
        (Some(headline), true) => format!("To be looked at:\n- {headline}"),
        (headline, false) => {
            format!("{}To be looked at:\n- {}\n", headline.unwrap_or_default(), lines.join("\n- "))
        }
    }
}

/// Formats a cause with its details, and with the command that it suggests, unless that is `cairn status` or
/// is already in the text. A `cairn` command gets the flags in `connection`, because it would otherwise act
/// on the default endpoint.
fn entry(cause: Cause, connection: &str) -> String {
    let names = cause.names().join(", ");
    let Cause { problem, details, .. } = cause;
    let Problem { name, severity, text, command, .. } = problem.unwrap_or_default();
    let tag = if name.is_empty() { String::new() } else { format!(" [{severity}: {name}]") };
    let details = String::from_iter(details.iter().map(|line| format!("\n  - {line}")));
    // `cairn ctl defrag` gets no flags, because it has its own timeout, and is meant for one member.
    let takes_flags = command.starts_with("cairn ") && !command.starts_with("cairn ctl ");
    let line = format!("{command}{}", if takes_flags { connection } else { "" });
    let (text, command) = match command.as_str() {
        "cairn status" => (text, String::new()),
        _ if text.contains(&format!("`{command}`")) => {
            (text.replace(&format!("`{command}`"), &format!("`{line}`")), String::new())
        }
        _ => (text, format!("\n  Run: {line}")),
    };
    format!("{names}: {text}{tag}{details}{command}")
}

/// Formats a JSON array with an entry for each row. A finding about a row is added to that entry's `advice`,
/// or to its `error` if it has no overview. A finding that matches no row becomes an entry of its own, with
/// an `error`.
fn json(rows: &[ServerRow], findings: &[Finding]) -> String {
    let mut servers = rows.to_vec();
    for row in &mut servers {
        let problems = super::problems::filed_under(&row.name, rows);
        if let Ok(own) = &mut row.overview {
            for replica in own.replicas.iter_mut().filter(|one| rows.iter().all(|row| row.name != one.name)) {
                replica.problems = super::problems::filed_under(&replica.name, rows);
            }
            // `advice` repeats the problems as plain texts.
            own.advice = problems.iter().map(|one| one.text.clone()).collect();
            own.problems = problems;
        }
    }
    for Finding { name, endpoint, text, .. } in findings.iter().cloned() {
        match servers
            .iter_mut()
            .find(|row| row.name == name && row.endpoint == endpoint)
            .map(|row| &mut row.overview)
        {
            Some(Ok(overview)) => overview.advice.push(text),
            Some(Err(why)) => *why += &format!("; {text}"),
            None => servers.push(ServerRow {
                listed: Default::default(),
                name,
                endpoint,
                absence: None,
                overview: Err(text),
            }),
        }
    }
    let members = servers.iter().map(|server| {
        let overview = match &server.overview {
            Ok(overview) => format!("\"overview\":{}", output::message("cairnpb.OverviewResponse", overview)),
            Err(why) => format!("\"error\":{}", json_string(why)),
        };
        format!(
            "{{\"name\":{},\"endpoint\":{},{overview}}}",
            json_string(&server.name),
            json_string(&server.endpoint)
        )
    });
    format!("[{}]", members.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_that_only_a_follower_would_write_are_a_problem() {
        let member = |id: u64, version: &str, has_url: bool| ServerRow {
            name: format!("m{id}"),
            endpoint: String::new(),
            overview: Ok(OverviewResponse {
                header: Some(api::etcdserverpb::ResponseHeader { member_id: id, ..Default::default() }),
                leader: 1,
                cairn_version: version.to_owned(),
                backup: has_url.then(Default::default),
                ..OverviewResponse::default()
            }),
            absence: None,
            listed: Default::default(),
        };
        for (version, on_leader, on_follower, line) in [
            ("", false, true, "m1 runs etcd"),
            ("", false, false, "m1 runs etcd"),
            ("1", false, true, "m1 has no --backup-url"),
            ("1", false, false, "none are scheduled"),
            ("1", true, true, "none yet"),
        ] {
            let servers = [member(1, version, on_leader), member(2, "1", on_follower)];
            assert!(backups(&servers).contains(line), "{line}");
            assert_eq!(
                problems(&servers, &[], None, "").contains("- m1: The leader m1 writes no backups"),
                on_follower && !on_leader
            );
        }
    }

    #[test]
    fn five_healthy_members_fit_a_terminal_of_24_lines_and_80_columns() {
        let time = point_in_time::now() - 4_000;
        let size = 900 << 20;
        let backup = Backup {
            time,
            revision: 12_345_678,
            size,
            oldest_time: 1,
            oldest_revision: 11_345_678,
            drill_time: time,
            is_encrypted: Some(false),
            ..Backup::default()
        };
        let member = |id: u64| ServerRow {
            name: format!("ip-10-0-12-10{id}.eu-west-1.compute.internal"),
            endpoint: format!("https://cairn-{id}.cairn-headless.default.svc.cluster.local:2379"),
            overview: Ok(OverviewResponse {
                header: Some(api::etcdserverpb::ResponseHeader { member_id: id, ..Default::default() }),
                leader: 1,
                cairn_version: "0.7.0".to_owned(),
                etcd_version: "3.7.5".to_owned(),
                started: time,
                db_size: size,
                db_size_in_use: size,
                quota: 8 << 30,
                disk_free: 500 << 30,
                backup: Some(backup.clone()),
                peers: vec![api::cairnpb::Peer {
                    id: id % 5 + 1,
                    is_connected: true,
                    round_trip_microseconds: 400 * id as i64,
                    ..Default::default()
                }],
                ..OverviewResponse::default()
            }),
            absence: None,
            listed: api::etcdserverpb::Member { id, ..Default::default() },
        };
        let mut twins =
            [1, 2].map(|id| ServerRow { name: format!("etcd.zone-{id}.example.com"), ..member(id) });
        shorten_names(&mut twins, 80);
        assert_eq!(twins[1].name, "etcd.zone-2.example.com");
        let mut servers = [1, 2, 3, 4, 5].map(member);
        shorten_names(&mut servers, 80);
        assert_eq!(servers[4].name, "ip-10-0-12-105");
        let budget = Budgets(vec![Default::default()]).summary();
        let page = head(&servers)
            + &fitted_table(&servers, 80)
            + &backups(&servers)
            + &round_trips(&servers, true)
            + &budget
            + &problems(&servers, &[], None, "");
        let all = "Round trips: 0.4 to 2.0 ms\n  from ip-10-0-12-101, 0.4 ms to ip-10-0-12-102\n";
        assert!(round_trips(&servers, false).starts_with(all));
        // One line is left for the prompt.
        assert!(page.lines().count() < 24 && page.lines().all(|line| line.chars().count() <= 80), "{page}");
        assert!(
            page.contains("revisions 11345678 to 12345678") && page.contains("drill passed 1h6m ago"),
            "{page}"
        );
    }

    #[test]
    fn a_full_tenant_is_reported_once_for_all_members() {
        let member = |percent: u32| ServerRow {
            name: format!("m{percent}"),
            endpoint: String::new(),
            overview: Ok(OverviewResponse {
                problems: ["a", "b"]
                    .map(|name| {
                        let text = format!("Tenant {name} has used {percent}%.");
                        api::problems::Kind::TenantNearlyFull.with(text).about(name)
                    })
                    .to_vec(),
                lists_problems: true,
                ..OverviewResponse::default()
            }),
            absence: None,
            listed: Default::default(),
        };
        let page = problems(&[81, 82].map(member), &[], None, "");
        let expected = ["a", "b"]
            .map(|name| format!("- m81, m82: Tenant {name} has used 81%. [warning: TenantNearlyFull]"));
        assert_eq!(Vec::from_iter(page.lines().filter(|line| line.starts_with('-'))), expected);
    }

    #[test]
    fn a_quota_that_etcd_does_not_report_is_not_shown_as_none() {
        for (cairn_version, quota, shown) in
            [("", 0, "-"), ("", -1, "none"), ("0.7.0", 0, "none"), ("", 2 << 30, &human::size(2 << 30))]
        {
            let member = ServerRow {
                name: String::new(),
                endpoint: String::new(),
                overview: Ok(OverviewResponse {
                    cairn_version: cairn_version.to_owned(),
                    quota,
                    ..Default::default()
                }),
                absence: None,
                listed: Default::default(),
            };
            let table = table(&[member]);
            let column = table.heads.iter().position(|head| *head == "quota");
            assert_eq!(column.map(|column| table.rows[0][column].as_str()), Some(shown));
        }
    }

    #[test]
    fn times_have_two_units() {
        let now = point_in_time::now();
        let shown = [5, 65, 3_725, 90_000].map(|ago| time_since(now - ago));
        assert!(["5s", "6s"].contains(&shown[0].as_str()), "{shown:?}");
        assert_eq!(shown[2..], ["1h2m", "1d1h"]);
    }
}
