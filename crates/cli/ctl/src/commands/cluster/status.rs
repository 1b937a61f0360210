//! `status`: all members of a cluster on one screen.

use std::collections::BTreeSet;

use api::cairnpb::{Backup, Cause, KeptHistory, OverviewResponse, Problem};
use api::etcdserverpb::{AlarmRequest, AlarmType};
use api::problems::Severity;
use go_compat::json_string;
use timespec::Time;

use super::agreement::Agreement;
use super::budget::Budgets;
use super::problems::{answers, encryption, leader};
use super::replicas::{self, Tree};
use super::{standbys, tenant};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::{self, Format, text};
use crate::base::sheet::{self, Sheet};
use crate::base::terminal;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::connection::survey::census::{Census, Finding, Row};
use crate::reading::moment;

pub(super) async fn status(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("status accepts only flags, not {word:?}")));
    }
    let (cluster, survey) = Cluster::survey(&mut call).await?;
    if matches!(cluster.output.format, Format::Fields | Format::Protobuf) {
        return Err(sheet::unsupported());
    }
    // A missing permission is an error of the command, not the silence of every member.
    let first = cluster.link().overview().await.map_err(failure)?;
    let Census { members, replicas, names_member, findings } = &survey.census;
    let mut rows = [&members[..], replicas].concat();
    let untested = standbys::examine(&cluster.settings, &mut rows).await;
    replicas::add_versions(&cluster, &mut rows).await;
    let agreement = Agreement::of(&survey).await;
    agreement.correct_advice(&mut rows);
    let findings = &[&agreement.findings[..], findings].concat();
    let (members, replicas) = rows.split_at(members.len());
    let (mut asked, beside) = match names_member {
        true => (members.to_vec(), replicas),
        // The members' client ports may be closed to the site of a replica.
        false if members.iter().all(|row| row.absence.is_some()) => (replicas.to_vec(), &[][..]),
        false => (replicas.to_vec(), members),
    };
    let outage = outage(&cluster, &first, &asked).await;
    if cluster.output.format == Format::Json {
        output::line(&json(&asked, findings))?;
    } else {
        let width = terminal::width().filter(|_| cluster.output.format == Format::Simple);
        width.inspect(|width| shorten_names(&mut asked, *width));
        text(&head(&asked))?;
        match width {
            Some(width) => text(&fitted_table(&asked, width))?,
            None => table(&asked).show(&cluster.output, String::new)?,
        }
        let all = [&asked[..], beside].concat();
        if let Some(replicas) = Tree::new(answers(&all)).table() {
            text("\n")?;
            replicas.show(&cluster.output, String::new)?;
        }
        if let Some(note) = untested {
            text(&format!("Standbys not checked, {note}\n"))?;
        }
        if !names_member {
            text(&members_behind(members))?;
        }
        tenant::show_fullest(&cluster, &Vec::from_iter(answers(&asked)))?;
        let notes = backups(&asked) + &history(&asked) + &round_trips(&asked, width.is_some());
        let budget = |one: &Row| Some((one.name.clone(), one.said.as_ref().ok()?.budget.clone()?));
        let budgets = Budgets(asked.iter().filter_map(budget).collect());
        // A terminal has no room for a table of zeros.
        let (table, line) = match budgets.are_short() || terminal::width().is_none() {
            true => (budgets.members() + &budgets.clients(), String::new()),
            false => (String::new(), budgets.summary()),
        };
        // etcdctl's commands lack --cluster, which comes first.
        let connection = cluster.flags.find(" --endpoints").map_or("", |at| &cluster.flags[at..]);
        text(&(table + &notes + &line + &problems(&all, findings, outage.as_deref(), connection)))?;
    }
    survey.require_one_cluster()?;
    outage.map_or(Ok(()), |why| Err(Failure::new(ERROR, format!("the cluster cannot serve: {why}"))))
}

/// A line with the members of the cluster that a replica follows. After a move they are not those that the operator knows.
fn members_behind(members: &[Row]) -> String {
    let describe = |row: &Row| {
        let note = if row.absence.is_some() { " (not reached)" } else { "" };
        format!("{} at {}{note}", row.name, sheet::name(&row.listed.client_ur_ls.join(",")))
    };
    let named: Vec<String> = members.iter().map(describe).collect();
    if named.is_empty() {
        String::new()
    } else {
        format!("\nThe members of the replica's source cluster: {}.\n", named.join("; "))
    }
}

/// Why the cluster cannot serve reads and writes through the named endpoints; none if it can.
async fn outage(cluster: &Cluster, first: &OverviewResponse, asked: &[Row]) -> Option<String> {
    if let Some(fence) = &first.fence {
        return Some(format!(
            "it is fenced for the promotion of replica {}, so it refuses writes",
            sheet::name(&fence.replica_name)
        ));
    }
    if !cluster.has_quorum() && first.is_replica {
        return Some(format!(
            "the replica {} cannot reach its source cluster, or has fallen behind",
            cluster.link().endpoint
        ));
    }
    if !cluster.has_quorum() {
        let why = if leader(asked).is_none() { "there is no leader, and " } else { "" };
        return Some(format!("{why}{} cannot reach a quorum", cluster.link().endpoint));
    }
    // The overview of an etcd member has no alarms.
    let alarms = match first.cairn_version.is_empty() {
        true => cluster.ask(AlarmRequest::default()).await.map(|list| list.alarms).unwrap_or_default(),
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

fn head(asked: &[Row]) -> String {
    // Only Cairn's members report the numbers of keys and leases.
    let newest = answers(asked).max_by_key(|one| (!is_etcd(one), one.applied_index));
    let Some(newest) = newest else { return String::new() };
    let header = newest.header.unwrap_or_default();
    let all = match asked.len() {
        1 if newest.is_replica => "a replica".to_owned(),
        count if newest.is_replica => format!("{count} replicas"),
        count => sheet::count(count, "member", "members"),
    };
    let silent = asked.iter().filter(|asked| asked.said.is_err()).count();
    let silent = if silent > 0 { format!(" ({silent} silent: no response)") } else { String::new() };
    let leader = match leader(asked) {
        Some((name, _)) => format!("{name} leads in term {}", header.raft_term),
        None if newest.leader == 0 => "there is no leader".to_owned(),
        None => format!("{:x} leads in term {}", newest.leader, header.raft_term),
    };
    let start =
        format!("Cluster {:x}: {all}{silent}, {leader}\nRevision {}", header.cluster_id, header.revision);
    if is_etcd(newest) {
        return start + "\n\n";
    }
    format!(
        "{start}, compacted to {}: {}, {}\n\n",
        newest.history.as_ref().map_or(newest.compact_revision, |history| history.floor),
        sheet::count(usize::try_from(newest.keys).unwrap_or(0), "key", "keys"),
        sheet::count(usize::try_from(newest.leases).unwrap_or(0), "lease", "leases"),
    )
}

fn table(asked: &[Row]) -> Sheet {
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
    let newest = answers(asked).map(|one| one.committed_index).max().unwrap_or(0);
    let mut sheet = Sheet::new(&heads);
    sheet.rows = asked.iter().map(|asked| row(asked, newest)).collect();
    sheet
}

/// Shortens the members' names if the table would need more than two parts, unless they could no longer be told apart. Host
/// names lose their domain first.
fn shorten_names(asked: &mut [Row], width: usize) {
    // The width that the other columns need in each part.
    const BESIDE: usize = 65;
    let most = width.max(80) - BESIDE;
    let short = |Row { name, .. }: &Row| match name.split_once('.') {
        Some((host, _)) if terminal::columns(name) > most => sheet::shortened(host, most).into_owned(),
        _ => sheet::shortened(name, most).into_owned(),
    };
    if asked.iter().map(short).collect::<BTreeSet<_>>().len() == asked.len() {
        asked.iter_mut().for_each(|one| one.name = short(one));
    }
}

/// The table for a terminal. The addresses come last, where they can be shortened, and Cairn's version stands alone.
fn fitted_table(asked: &[Row], width: usize) -> String {
    let mut sheet = table(asked);
    sheet.heads[1..].rotate_left(1);
    for row in &mut sheet.rows {
        if let Some(version) = row.last_mut() {
            version.truncate(version.find(" (").unwrap_or(version.len()));
        }
        row[1..].rotate_left(1);
    }
    sheet.fitted(width)
}

fn row(asked: &Row, newest: u64) -> Vec<String> {
    let Ok(one) = &asked.said else {
        let mut row = vec![asked.name.clone(), asked.endpoint.clone(), "silent".to_owned()];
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
        asked.name.clone(),
        asked.endpoint.clone(),
        role.to_owned(),
        sheet::number(i64::try_from(behind).unwrap_or(i64::MAX)),
        sheet::size(one.db_size),
        sheet::size(one.db_size_in_use),
        match one.quota {
            // etcd 3.5 has a quota, but does not report it.
            0 => of_cairn("none".to_owned()),
            ..0 => "none".to_owned(),
            quota => sheet::size(quota),
        },
        of_cairn(sheet::size(one.disk_free)),
        of_cairn(sheet::number(one.connections)),
        of_cairn(sheet::number(one.watchers)),
        of_cairn(up(one.started)),
        match is_etcd(one) {
            true => format!("etcd {}", one.etcd_version),
            false => format!("{} (etcd {})", one.cairn_version, one.etcd_version),
        },
    ]
}

/// How long ago, in its two largest units.
fn up(since: i64) -> String {
    span((moment::now() - since).max(0))
}

fn span(seconds: i64) -> String {
    match (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, minutes) => format!("{minutes}m{}s", seconds % 60),
        (0, hours, minutes) => format!("{hours}h{minutes}m"),
        (days, hours, _) => format!("{days}d{hours}h"),
    }
}

/// The range of the round trips between members, and a line for each member. A terminal gets those lines only if a member is far.
fn round_trips(asked: &[Row], is_terminal: bool) -> String {
    const FAR: i64 = 10_000;
    let millis = |micros: i64| format!("{:.1}", micros as f64 / 1e3);
    let (mut times, mut lines) = (BTreeSet::new(), String::new());
    for from in asked {
        let links = asked.iter().filter_map(|to| {
            let peer = to
                .seen_by(&from.said)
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
fn backups(asked: &[Row]) -> String {
    let Some((name, leader)) = leader(asked) else { return "\n".to_owned() };
    let state = match &leader.backup {
        None if is_etcd(leader) => {
            format!("\nBackups: none are written, because the leader {name} runs etcd\n")
        }
        None if answers(asked).any(|one| one.backup.is_some()) => {
            format!("\nBackups: none are written, because the leader {name} has no --backup-url\n")
        }
        None => "\nBackups: none are scheduled (set --backup-url to enable them)\n".to_owned(),
        Some(backup) if backup.time == 0 && !backup.error.is_empty() => {
            "\nBackups: none is known to be restorable\n".to_owned()
        }
        Some(backup) if backup.time == 0 => "\nBackups: this leader has written none yet\n".to_owned(),
        Some(backup) => restorable(backup),
    };
    state + &encryption(asked).map(|words| format!("  {words}\n")).unwrap_or_default()
}

/// What can be restored, and whether a drill has proved it.
fn restorable(backup: &Backup) -> String {
    let (to, size) = (Time::local(backup.time), sheet::size(backup.size));
    let drill = match backup.drill_time {
        _ if backup.has_drill_failed => "the last restore drill failed".to_owned(),
        0 => "no restore drill yet".to_owned(),
        time => format!("restore drill passed {} ago", up(time)),
    };
    let (from, first, last) = (Time::local(backup.oldest_time), backup.oldest_revision, backup.revision);
    format!("\nBackups: from {from} to {to}\n  revisions {first} to {last}; size {size}; {drill}\n")
}

/// The report of the member that asks for the most history, since it knows why it gets less.
fn kept(asked: &[Row]) -> Option<(&OverviewResponse, &KeptHistory)> {
    let reports = answers(asked).filter_map(|one| Some((one, one.history.as_ref()?)));
    reports
        .max_by_key(|(one, history)| (history.asked_seconds, one.compact_revision, history.oldest_time > 0))
}

/// How far the kept history reaches, and why not further. Empty if none is kept or asked for.
fn history(asked: &[Row]) -> String {
    let Some((one, history)) = kept(asked) else { return String::new() };
    let reach = match (one.compact_revision, history.oldest_time) {
        (..=0, _) => "complete".to_owned(),
        (revision, 0) => format!("back to revision {revision}"),
        (revision, time) => format!("back to revision {revision}, {} ago", up(time)),
    };
    let wanted = match history.seconds.max(history.asked_seconds) {
        // The floors of tenants keep versions too.
        0 => "off".to_owned(),
        seconds => span(seconds),
    };
    let why =
        if history.shortfall.is_empty() { String::new() } else { format!(", but {}", history.shortfall) };
    // Commands ask all members for a time.
    let times_since = answers(asked).filter_map(|one| Some(one.history.as_ref()?.times_since)).min();
    let times = match times_since {
        Some(time @ 1..) => format!(" (times are known only for the last {})", up(time)),
        _ => String::new(),
    };
    let heaviest = one.tenants.iter().find(|tenant| tenant.name == history.shortened_by);
    let heaviest = heaviest.map_or(String::new(), |tenant| {
        format!(
            "  tenant {} has most of the old key versions: {}\n",
            tenant.name,
            sheet::size(tenant.old_bytes)
        )
    });
    let reach = if one.compact_revision <= 0 && !times.is_empty() { "all revisions" } else { reach.as_str() };
    format!("History: {reach}{times}; --keep-history is {wanted}{why}\n{heaviest}")
}

/// What needs attention: critical causes, findings, the other causes. An outage is the verdict above them.
fn problems(asked: &[Row], findings: &[Finding], outage: Option<&str>, connection: &str) -> String {
    let causes = super::problems::causes(asked);
    let critical = causes
        .partition_point(|one| one.problem.as_ref().is_some_and(|one| one.rank() == Severity::Critical));
    let mut lines = Vec::from_iter(causes.into_iter().map(|cause| entry(cause, connection)));
    lines.splice(critical..critical, findings.iter().map(ToString::to_string));
    lines.extend(asked.iter().filter(|row| row.said.is_ok()).filter_map(|row| {
        Some(format!(
            "{}: The member is running, but cannot be reached directly by this command: {}",
            row.name,
            row.absence.as_ref()?
        ))
    }));
    let verdict = outage.map(|why| format!("The cluster cannot serve: {why}.\n"));
    match (verdict, lines.is_empty()) {
        (None, true) => "Nothing needs to be looked at.\n".to_owned(),
        (Some(verdict), true) => format!("To be looked at:\n- {verdict}"),
        (verdict, false) => {
            format!("{}To be looked at:\n- {}\n", verdict.unwrap_or_default(), lines.join("\n- "))
        }
    }
}

/// A cause with its details, and with its command unless that is this one or is in the text. A command of Cairn gets the flags of
/// `connection`, or it would act on the default endpoint.
fn entry(cause: Cause, connection: &str) -> String {
    let names = cause.names().join(", ");
    let Cause { problem, details, .. } = cause;
    let Problem { name, severity, text, command, .. } = problem.unwrap_or_default();
    let tag = if name.is_empty() { String::new() } else { format!(" [{severity}: {name}]") };
    let details = String::from_iter(details.iter().map(|line| format!("\n  - {line}")));
    // `ctl defrag` has a timeout of its own, and is for one member.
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

/// An entry for each row, with its findings among the advice, and an error for each other finding.
fn json(rows: &[Row], findings: &[Finding]) -> String {
    let mut asked = rows.to_vec();
    for row in &mut asked {
        let problems = super::problems::filed_under(&row.name, rows);
        if let Ok(own) = &mut row.said {
            for replica in own.replicas.iter_mut().filter(|one| rows.iter().all(|row| row.name != one.name)) {
                replica.problems = super::problems::filed_under(&replica.name, rows);
            }
            own.advice = problems.iter().map(|one| one.text.clone()).collect();
            own.problems = problems;
        }
    }
    for Finding { name, endpoint, text, .. } in findings.iter().cloned() {
        match asked
            .iter_mut()
            .find(|row| row.name == name && row.endpoint == endpoint)
            .map(|row| &mut row.said)
        {
            Some(Ok(overview)) => overview.advice.push(text),
            Some(Err(why)) => *why += &format!("; {text}"),
            None => {
                asked.push(Row { listed: Default::default(), name, endpoint, absence: None, said: Err(text) })
            }
        }
    }
    let members = asked.iter().map(|asked| {
        let said = match &asked.said {
            Ok(overview) => format!("\"overview\":{}", output::message("cairnpb.OverviewResponse", overview)),
            Err(why) => format!("\"error\":{}", json_string(why)),
        };
        format!(
            "{{\"name\":{},\"endpoint\":{},{said}}}",
            json_string(&asked.name),
            json_string(&asked.endpoint)
        )
    });
    format!("[{}]", members.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_that_only_a_follower_would_write_are_a_problem() {
        let member = |id: u64, version: &str, has_url: bool| Row {
            name: format!("m{id}"),
            endpoint: String::new(),
            said: Ok(OverviewResponse {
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
            let asked = [member(1, version, on_leader), member(2, "1", on_follower)];
            assert!(backups(&asked).contains(line), "{line}");
            assert_eq!(
                problems(&asked, &[], None, "").contains("- m1: The leader m1 writes no backups"),
                on_follower && !on_leader
            );
        }
    }

    #[test]
    fn five_healthy_members_fit_a_terminal_of_24_lines_and_80_columns() {
        let (time, size) = (moment::now() - 4_000, 900 << 20);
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
        let member = |id: u64| Row {
            name: format!("ip-10-0-12-10{id}.eu-west-1.compute.internal"),
            endpoint: format!("https://cairn-{id}.cairn-headless.default.svc.cluster.local:2379"),
            said: Ok(OverviewResponse {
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
        let mut twins = [1, 2].map(|id| Row { name: format!("etcd.zone-{id}.example.com"), ..member(id) });
        shorten_names(&mut twins, 80);
        assert_eq!(twins[1].name, "etcd.zone-2.example.com");
        let mut asked = [1, 2, 3, 4, 5].map(member);
        shorten_names(&mut asked, 80);
        assert_eq!(asked[4].name, "ip-10-0-12-105");
        let budget = Budgets(vec![Default::default()]).summary();
        let page = head(&asked)
            + &fitted_table(&asked, 80)
            + &backups(&asked)
            + &round_trips(&asked, true)
            + &budget
            + &problems(&asked, &[], None, "");
        let all = "Round trips: 0.4 to 2.0 ms\n  from ip-10-0-12-101, 0.4 ms to ip-10-0-12-102\n";
        assert!(round_trips(&asked, false).starts_with(all));
        // One line is left for the prompt.
        assert!(page.lines().count() < 24 && page.lines().all(|line| line.chars().count() <= 80), "{page}");
        assert!(
            page.contains("revisions 11345678 to 12345678") && page.contains("drill passed 1h6m ago"),
            "{page}"
        );
    }

    #[test]
    fn a_full_tenant_is_one_problem_although_members_measure_it_differently() {
        let member = |percent: u32| Row {
            name: format!("m{percent}"),
            endpoint: String::new(),
            said: Ok(OverviewResponse {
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
            [("", 0, "-"), ("", -1, "none"), ("0.7.0", 0, "none"), ("", 2 << 30, &sheet::size(2 << 30))]
        {
            let member = Row {
                name: String::new(),
                endpoint: String::new(),
                said: Ok(OverviewResponse {
                    cairn_version: cairn_version.to_owned(),
                    quota,
                    ..Default::default()
                }),
                absence: None,
                listed: Default::default(),
            };
            let sheet = table(&[member]);
            let column = sheet.heads.iter().position(|head| *head == "quota");
            assert_eq!(column.map(|column| sheet.rows[0][column].as_str()), Some(shown));
        }
    }

    #[test]
    fn times_have_two_units() {
        let now = moment::now();
        let shown = [5, 65, 3_725, 90_000].map(|ago| up(now - ago));
        assert!(["5s", "6s"].contains(&shown[0].as_str()), "{shown:?}");
        assert_eq!(shown[2..], ["1h2m", "1d1h"]);
    }
}
