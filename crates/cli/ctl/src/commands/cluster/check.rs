//! `check cluster`: tries what a cluster promises, without harm to what it holds.
//!
//! All keys that it writes belong to a lease, so they go even if it is interrupted.

use std::time::{Duration, Instant};

use api::UnaryRequest;
use api::cairnpb::{CertificateExpiry, Certificates, OverviewResponse, Problem};
use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest};
use api::problems::{Kind, Severity, of_certificates};
use futures_util::future::{join, join_all};
use go_compat::json_string;

use super::agreement::Agreement;
use crate::base::client::Client;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::{self, Format, text};
use crate::base::sheet;
use crate::connection::cluster::Cluster;
use crate::connection::comparison::keys::{self, Keys};
use crate::connection::link::{Link, learner_refusal, reason};
use crate::connection::survey::Survey;
use crate::connection::survey::census;
use crate::reading::moment::now;

/// How often each member writes, and all are read.
const ROUNDS: usize = 3;
/// The lease that must end, in seconds.
const SHORT_LEASE: i64 = 2;
/// How much later than after its time a lease may end: the leader looks twice a second, and deletes in batches.
const LEASE_LATE: Duration = Duration::from_secs(3);
/// The lease of all other keys, in seconds.
const LONG_LEASE: i64 = 120;
/// How far clocks may lie apart, in milliseconds.
const CLOCKS: i64 = 500;
/// The 99th percentile of WAL syncs that a disk should reach, in milliseconds.
const SYNC_TARGET: f64 = 16.0;
/// How long members may be behind, or have hashes that cannot be compared.
const PATIENCE: Duration = Duration::from_secs(5);
/// The advice for problems, whose texts have their next steps.
const MANUAL: &str = "docs/monitoring.md explains each problem under its name.";

/// A member that responds.
struct Member {
    name: String,
    /// Whether the user named its endpoint.
    is_named: bool,
    link: Link,
    overview: OverviewResponse,
    /// The time of its clock less this machine's, and how wrong that may be, in milliseconds.
    clock: (i64, i64),
}

/// What one of the checks has found.
struct Finding {
    check: &'static str,
    /// What was seen if nothing is wrong.
    seen: String,
    wrong: Vec<String>,
    advice: &'static str,
}

pub(super) async fn cluster(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("check cluster accepts only flags, not {word:?}")));
    }
    let (cluster, survey) = Cluster::survey(&mut call).await?;
    survey.require_one_cluster()?;
    let output = cluster.output;
    if !matches!(output.format, Format::Simple | Format::Json) {
        return Err(Failure::args("check cluster supports only --write-out=simple or json"));
    }
    if !survey.census.names_member {
        return Err(Failure::new(
            ERROR,
            "this is a replica, and check cluster needs a member: add a voting member to --endpoints",
        ));
    }
    let (mut members, answers) = reach(&cluster, &survey).await;
    let voters: Vec<&Member> = members.iter().filter(|member| !member.overview.is_learner).collect();
    // The lease is granted at a named endpoint. All other writes need it, so they fail in another cluster with the same IDs.
    let why = || match answers.wrong.first() {
        _ if survey.anchor.is_learner() => learner_refusal(&survey.anchor.endpoint, "write"),
        Some(why) => why.clone(),
        None => "--endpoints lists no voting member: add a voting member to --endpoints".to_owned(),
    };
    let first = voters.iter().find(|member| member.is_named).ok_or_else(|| Failure::new(ERROR, why()))?;
    let trial = Trial { call: &call, prefix: prefix()? };
    let mut findings = vec![answers];
    findings.extend(surveyed(&survey));
    let agreement = Agreement::of(&survey).await;
    findings.extend((!agreement.findings.is_empty()).then(|| Finding {
        check: "agreement",
        seen: String::new(),
        wrong: agreement.findings.iter().map(ToString::to_string).collect(),
        advice: "Do not change members, users or roles until the members agree again.",
    }));
    let granted = trial.ask(&first.link.client, LeaseGrantRequest { ttl: LONG_LEASE, id: 0 }).await;
    match &granted {
        Ok(lease) => {
            let (reads, leases) = join(trial.reads(&voters, lease.id), trial.lease(first)).await;
            findings.extend([reads, leases]);
        }
        Err(why) => findings.push(Finding {
            check: "writes",
            seen: String::new(),
            wrong: vec![format!("{} does not accept writes: {why}", first.name)],
            advice: if cluster.has_quorum() {
                "`cairn status` shows alarms, and what to do about them."
            } else {
                Kind::NoLeader.next_step()
            },
        }),
    }
    // The key of the reads still exists, which makes the hashes comparable even if the cluster has no other key.
    let mut data = data(&voters, !findings[0].wrong.is_empty()).await;
    if let Ok(lease) = granted {
        // It ends by itself otherwise.
        let _ = trial.ask(&first.link.client, LeaseRevokeRequest { id: lease.id }).await;
    }
    // A learner refuses to hash its data.
    if voters.len() < members.len() && data.wrong.is_empty() {
        data.seen += "; learners are not compared";
    }
    data.advice = agreement.next_step().unwrap_or(data.advice);
    findings.push(data);
    // The writes above count among the recent syncs.
    let mut rows = survey.census.members.clone();
    let fresh = join_all(rows.iter().map(async |row| survey.link(row).ok()?.overview().await.ok())).await;
    for (row, own) in rows.iter_mut().zip(fresh).filter_map(|(row, own)| Some((row, own?))) {
        members.iter_mut().filter(|one| one.name == row.name).for_each(|one| one.overview = own.clone());
        row.said = Ok(own);
    }
    // etcd reports neither its syncs nor its clock.
    let (measured, others): (Vec<&Member>, Vec<&Member>) =
        members.iter().partition(|member| !member.overview.cairn_version.is_empty());
    for mut finding in [syncs(&measured), clocks(&measured)] {
        let names: Vec<&str> = others.iter().map(|member| member.name.as_str()).collect();
        match (measured.is_empty(), names.is_empty()) {
            (true, _) => "not measured: all members run etcd".clone_into(&mut finding.seen),
            (false, false) => finding.seen += &format!("; not measured on etcd ({})", names.join(", ")),
            (false, true) => {}
        }
        findings.push(finding);
    }
    findings.push(certificates(&call, &members).await);
    let untested = super::standbys::examine(&cluster.settings, &mut rows).await;
    for (check, seen) in [
        ("backups", super::problems::encryption(&rows)),
        ("warning", untested.map(|note| format!("standbys not checked, {note}"))),
    ] {
        findings.extend(seen.map(|seen| Finding { check, seen, wrong: Vec::new(), advice: "" }));
    }
    agreement.correct_advice(&mut rows);
    super::problems::of(&rows).iter().for_each(|(names, problem)| add(&mut findings, names, problem));
    match output.format {
        Format::Json => output::line(&json(&findings))?,
        _ => text(&plain(&findings))?,
    }
    if findings.iter().all(|finding| finding.wrong.is_empty()) {
        Ok(())
    } else {
        Err(Failure::reported(ERROR))
    }
}

/// Adds a problem to the check that it belongs to. A warning fails none.
fn add(findings: &mut Vec<Finding>, names: &str, problem: &Problem) {
    let text = format!("{names}: {}", problem.text);
    if problem.rank() == Severity::Warning {
        return findings.push(Finding { check: "warning", seen: text, wrong: Vec::new(), advice: "" });
    }
    let check = match Kind::ALL.iter().find(|kind| problem.is(**kind)) {
        Some(Kind::DiskSlow | Kind::DiskStalled | Kind::DiskNearlyFull) => "disks",
        Some(Kind::KeyUnsafe | Kind::CertificateExpires | Kind::CertificateReloadFails) => "certificates",
        Some(Kind::DataDiffers | Kind::DataDamaged) => "alarms",
        Some(Kind::MemberListsDiffer) => "agreement",
        Some(Kind::TaskBlocked | Kind::TaskPanicked) => "survey",
        _ => "problems",
    };
    let text = format!("{text} [{}: {}]", problem.severity, problem.name);
    match findings.iter_mut().find(|finding| finding.check == check) {
        Some(finding) => finding.wrong.push(text),
        None => findings.push(Finding { check, seen: String::new(), wrong: vec![text], advice: MANUAL }),
    }
}

/// Where the keys of this run are.
fn prefix() -> Result<String, Failure> {
    let random = getrandom::u64().map_err(|error| Failure::new(ERROR, error))?;
    Ok(format!("cairn-check/{random:016x}/"))
}

/// The findings of the survey, if there are any. A spare endpoint without a server harms nothing.
fn surveyed(survey: &Survey) -> Option<Finding> {
    let all = &survey.census.findings;
    let (spare, wrong): (Vec<_>, Vec<_>) = all.iter().partition(|one| one.kind == census::Kind::Silent);
    let wrong: Vec<String> = wrong.iter().map(ToString::to_string).collect();
    (!spare.is_empty() || !wrong.is_empty()).then(|| Finding {
        check: "survey",
        seen: Vec::from_iter(spare.iter().map(|one| one.text.as_str())).join("; "),
        wrong,
        advice: "For details, run `cairn status` with the same --endpoints.",
    })
}

/// Reads the clock of every member.
async fn reach(cluster: &Cluster, survey: &Survey) -> (Vec<Member>, Finding) {
    let greeted = join_all(survey.census.members.iter().map(|row| async move {
        let greeting = async { greet(cluster, &row.name, survey.link(row)?).await };
        greeting.await.map_err(|why| format!("{}: {why}", row.name))
    }))
    .await;
    let wrong: Vec<String> = greeted.iter().filter_map(|one| one.as_ref().err().cloned()).collect();
    let all = greeted.len();
    let members: Vec<Member> = greeted.into_iter().flatten().collect();
    let finding = Finding {
        check: "members",
        seen: format!("{} of {all} respond", members.len()),
        wrong,
        advice: Kind::MemberDown.next_step(),
    };
    (members, finding)
}

async fn greet(cluster: &Cluster, name: &str, link: Link) -> Result<Member, String> {
    let (before, asked) = (millis(), Instant::now());
    let overview = link.overview().await.map_err(reason)?;
    let took = i64::try_from(asked.elapsed().as_millis()).unwrap_or(i64::MAX);
    let clock = (overview.clock - before - took / 2, took / 2 + 1);
    let is_named = cluster.settings.endpoints.contains(&link.endpoint);
    Ok(Member { name: name.to_owned(), is_named, link, overview, clock })
}

fn millis() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// The checks that write.
struct Trial<'a> {
    call: &'a Call,
    prefix: String,
}

impl Trial<'_> {
    async fn ask<Q: UnaryRequest>(&self, client: &Client, question: Q) -> Result<Q::Response, String> {
        client.ask(question, Some(tokio::time::Instant::now() + self.call.timeout())).await.map_err(reason)
    }

    async fn value(&self, member: &Member, key: &str) -> Result<Option<String>, String> {
        let found = self
            .ask(&member.link.client, RangeRequest { key: key.to_owned().into(), ..Default::default() })
            .await?;
        Ok(found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
    }

    /// Writes through each member, and reads through all.
    async fn reads(&self, members: &[&Member], lease: i64) -> Finding {
        let key = format!("{}reads", self.prefix);
        let (mut seen, mut wrong, mut is_old) = (0, Vec::new(), false);
        for round in 0..ROUNDS {
            for writer in members {
                let value = format!("{round} {}", writer.name);
                let put = PutRequest {
                    key: key.clone().into(),
                    value: value.clone().into(),
                    lease,
                    ..Default::default()
                };
                if let Err(why) = self.ask(&writer.link.client, put).await {
                    wrong.push(format!("a write through {} failed: {why}", writer.name));
                    continue;
                }
                for reader in members {
                    match self.value(reader, &key).await {
                        Ok(Some(found)) if found == value => seen += 1,
                        Ok(found) => {
                            is_old = true;
                            wrong.push(format!(
                                "stale read: {} returned {found:?} after {} had acknowledged the write of \
                                 {value:?}",
                                reader.name, writer.name
                            ));
                        }
                        Err(why) => wrong.push(format!("a read through {} failed: {why}", reader.name)),
                    }
                }
            }
        }
        // Each round may say the same.
        wrong.sort();
        wrong.dedup();
        Finding {
            check: "reads",
            seen: format!("{} saw the newest write", sheet::count(seen, "read", "reads")),
            wrong,
            advice: if is_old {
                "A linearizable read must never be stale. Save the server logs of all members, and report \
                 this bug."
            } else {
                "A leader election can cause this, so run the check again. If it fails again, run `cairn \
                 status`."
            },
        }
    }

    /// Grants a short lease with a key, and waits until the key is gone.
    async fn lease(&self, member: &Member) -> Finding {
        let (seen, wrong) = match self.end_of_lease(member).await {
            Ok((ttl, lived, _)) if lived < ttl => (
                String::new(),
                vec![format!("a lease with a TTL of {ttl:?} expired early, after {lived:.1?}")],
            ),
            Ok((ttl, lived, slack)) if lived > ttl + slack => (
                String::new(),
                vec![format!(
                    "a lease with a TTL of {ttl:?} expired late: its key still existed after about \
                     {lived:.1?}"
                )],
            ),
            Ok((ttl, lived, _)) => {
                (format!("a lease with a TTL of {ttl:?} expired after {lived:.1?}"), Vec::new())
            }
            Err(why) => (
                String::new(),
                vec![format!("the test of a lease's expiry failed on {}: {why}", member.name)],
            ),
        };
        Finding {
            check: "leases",
            seen,
            wrong,
            advice: "The leader is overloaded, or has just changed. Check its server log, CPU and disk.",
        }
    }

    /// Returns the time to live of a lease, how long it lived, and how much longer than the former that may be.
    async fn end_of_lease(&self, member: &Member) -> Result<(Duration, Duration, Duration), String> {
        let key = format!("{}lease", self.prefix);
        let asked = Instant::now();
        let granted = self.ask(&member.link.client, LeaseGrantRequest { ttl: SHORT_LEASE, id: 0 }).await?;
        // The revocation, and the read that finds it, take about as long as the grant.
        let slack = LEASE_LATE + 3 * asked.elapsed();
        let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
        let put = PutRequest { key: key.clone().into(), lease: granted.id, ..Default::default() };
        self.ask(&member.link.client, put).await?;
        // Longer than that it is late in any case.
        while self.value(member, &key).await?.is_some() && asked.elapsed() < ttl + 2 * slack {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok((ttl, asked.elapsed(), slack))
    }
}

/// Compares the keys of all voters.
async fn data(members: &[&Member], lacks_members: bool) -> Finding {
    let passed = |seen| Finding { check: "data", seen, wrong: Vec::new(), advice: "" };
    let failed = |wrong, advice| Finding { check: "data", seen: String::new(), wrong: vec![wrong], advice };
    if members.len() < 2 {
        return match lacks_members {
            true => failed(
                "not compared: no other member responds".to_owned(),
                "Run the check again when the other members can be reached.",
            ),
            false => passed("there is no other voting member to compare with".to_owned()),
        };
    }
    let links = Vec::from_iter(members.iter().map(|member| (member.name.clone(), member.link.clone())));
    match keys::compare(&links, PATIENCE).await {
        Keys::Same { revision } => {
            passed(format!("{} members have the same data at revision {revision}", members.len()))
        }
        Keys::Different(what) => failed(
            what,
            "Replace the member whose hash differs from the majority's: remove it from the cluster, and add \
             it again with an empty data directory (docs/reference/corruption.md).",
        ),
        Keys::CompactedDifferently => failed(
            "not compared: a compaction is under way".to_owned(),
            "Run the check again when the compaction has finished.",
        ),
        Keys::NotCompared(why) => failed(
            format!("not compared: {why}"),
            "Run the check again. With authentication enabled, log in as a user with the role root.",
        ),
    }
}

fn syncs(members: &[&Member]) -> Finding {
    let p99s =
        Vec::from_iter(members.iter().map(|member| (member.name.as_str(), member.overview.log_sync_p99)));
    Finding { check: "disks", seen: describe_syncs(&p99s), wrong: Vec::new(), advice: MANUAL }
}

/// Each member's 99th percentile, which is given in seconds, beside the target. Only a member's own problem fails the check.
fn describe_syncs(p99s: &[(&str, f64)]) -> String {
    let (mut each, mut slow) = (Vec::new(), Vec::new());
    for &(name, seconds) in p99s {
        let millis = (seconds * 1e3).ceil();
        each.push(format!("{millis:.0} ms on {name}"));
        if millis > SYNC_TARGET {
            slow.push(name);
        }
    }
    let measured = format!("WAL sync p99: {} (target: {SYNC_TARGET:.0} ms)", each.join(", "));
    if slow.is_empty() {
        return measured;
    }
    let slow = slow.join(", ");
    format!("{measured}; above the target on {slow}, but this check fails only if syncs are often slow")
}

fn clocks(members: &[&Member]) -> Finding {
    let slowest = members.iter().min_by_key(|member| member.clock.0);
    let fastest = members.iter().max_by_key(|member| member.clock.0);
    let (mut seen, mut wrong) = (String::new(), Vec::new());
    if let (Some(slow), Some(fast)) = (slowest, fastest) {
        let apart = fast.clock.0 - slow.clock.0;
        let unsure = fast.clock.1 + slow.clock.1;
        if apart - unsure > CLOCKS {
            wrong.push(format!(
                "the clock of {} is {apart} ms ahead of the clock of {}",
                fast.name, slow.name
            ));
        }
        seen = format!("the members' clocks differ by at most {} ms", apart + unsure);
    }
    Finding { check: "clocks", seen, wrong, advice: Kind::ClocksDiffer.next_step() }
}

/// Checks the certificates that no member reports: those that a proxy or etcd presents, and the files of this command.
async fn certificates(call: &Call, members: &[Member]) -> Finding {
    let presented = join_all(members.iter().map(|member| member.link.client.certificate_end())).await;
    let uses_tls = presented.iter().any(Option::is_some);
    let (mut served, mut known, mut unreported) = (Vec::new(), Vec::new(), Vec::new());
    for (Member { name, overview, .. }, presented) in members.iter().zip(presented) {
        let reported = overview.certificates.as_ref().map_or(&[][..], |all| &all.expiries);
        served.extend(reported.iter().map(|one| (one.time, format!("{} on {name}", one.description))));
        // A proxy can present another one.
        let other = presented.filter(|time| reported.iter().all(|one| one.time != *time));
        known.extend(other.map(|time| (time, format!("certificate at the client address of {name}"))));
        unreported.extend(overview.certificates.is_none().then_some(name.as_str()));
    }
    let file = |flag| Some(call.flags.text(flag)).filter(|file| uses_tls && !file.is_empty()).map(Into::into);
    let own =
        tls::Settings { cert_file: file("cert"), trusted_ca_file: file("cacert"), ..Default::default() };
    let own = tls::CertificateFiles::of(&own).expiries(now());
    known.extend(own.iter().map(|one| (one.time, format!("command's own {one}"))));
    let describe =
        |(time, name): &(i64, String)| format!("{}, of the {}", sheet::time(*time), sheet::name(name));
    let of_servers = served.iter().chain(&known[..known.len() - own.len()]).min();
    let mut seen = match (served.iter().chain(&known).min(), of_servers) {
        // An operator who has renewed the members' certificates looks for their new date.
        (Some(first), Some(other)) if first.0 < other.0 => {
            format!("the earliest expiry is {}; on the members it is {}", describe(first), describe(other))
        }
        (_, Some(first)) | (Some(first), None) => format!("the earliest expiry is {}", describe(first)),
        (None, None) => "clients connect without TLS".to_owned(),
    };
    if !unreported.is_empty() {
        seen += &format!("; peer certificates and CAs are not reported by {}", unreported.join(", "));
    }
    let expiries =
        known.into_iter().map(|(time, description)| CertificateExpiry { description, time }).collect();
    let problems = of_certificates(&Certificates { expiries, ..Default::default() }, now());
    Finding {
        check: "certificates",
        seen,
        wrong: problems.into_iter().map(|one| one.text).collect(),
        advice: Kind::CertificateExpires.next_step(),
    }
}

fn plain(findings: &[Finding]) -> String {
    let mut lines = String::new();
    for Finding { check, seen, wrong, advice } in findings {
        if wrong.is_empty() {
            lines += &format!("ok     {check}: {seen}\n");
            continue;
        }
        wrong.iter().for_each(|wrong| lines += &format!("WRONG  {check}: {wrong}\n"));
        lines += &format!("       {advice}\n");
    }
    lines
}

fn json(findings: &[Finding]) -> String {
    let each = findings.iter().map(|Finding { check, seen, wrong, advice }| {
        let wrong: Vec<String> = wrong.iter().map(|wrong| json_string(wrong)).collect();
        let advice = if wrong.is_empty() { "" } else { advice };
        format!(
            r#"{{"check":{},"ok":{},"seen":{},"wrong":[{}],"advice":{}}}"#,
            json_string(check),
            wrong.is_empty(),
            json_string(seen),
            wrong.join(","),
            json_string(advice)
        )
    });
    format!("[{}]", each.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
#[test]
fn a_slow_disk_is_named_beside_the_target() {
    assert_eq!(describe_syncs(&[("m1", 0.0155)]), "WAL sync p99: 16 ms on m1 (target: 16 ms)");
    let line = describe_syncs(&[("m1", 0.0025), ("m2", 0.2735)]);
    let expected = "WAL sync p99: 3 ms on m1, 274 ms on m2 (target: 16 ms); above the target on m2, but";
    assert!(line.starts_with(expected), "{line}");
}
