//! `check cluster`: tests the guarantees of a running cluster, without changing its data.
//!
//! All keys that the test writes have a lease, so they expire even if the command is interrupted.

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
use crate::base::human;
use crate::base::output::{self, Format, text};
use crate::connection::cluster::Cluster;
use crate::connection::comparison::keys::{self, Keys};
use crate::connection::link::{Link, learner_refusal, reason};
use crate::connection::scan::Scan;
use crate::connection::scan::topology;
use crate::reading::point_in_time::now;

/// The number of rounds in the check of reads. In each round, every member gets a write, after which all
/// members are read.
const ROUNDS: usize = 3;
/// The TTL of the lease whose expiry is tested, in seconds.
const SHORT_LEASE: i64 = 2;
/// How long after its TTL a lease may expire. The leader checks leases twice a second, and deletes keys in
/// batches.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(3);
/// The TTL of the lease of all other keys, in seconds.
const LONG_LEASE: i64 = 120;
/// The largest accepted difference between the members' clocks, in milliseconds.
const MAX_CLOCK_DIFFERENCE: i64 = 500;
/// The 99th percentile of WAL syncs that a disk should reach, in milliseconds.
const SYNC_TARGET: f64 = 16.0;
/// The longest time that the comparison of data waits for members to catch up, and for their hashes to become
/// comparable.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The advice for problems that members report. It only refers to the manual, because the text of each
/// problem already names the next steps.
const MANUAL_ADVICE: &str = "docs/monitoring.md explains each problem under its name.";

/// A member that responds.
struct Member {
    name: String,
    /// Whether the member's endpoint is in `--endpoints`.
    is_named: bool,
    link: Link,
    overview: OverviewResponse,
    /// The offset of the member's clock from this machine's, and the uncertainty of that offset, in
    /// milliseconds.
    clock: (i64, i64),
}

/// What one of the checks has found.
struct CheckResult {
    check: &'static str,
    /// The text that is printed if the check passes.
    summary: String,
    /// The failures. The check passes if there are none.
    wrong: Vec<String>,
    advice: &'static str,
}

pub(super) async fn cluster(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("check cluster accepts only flags, not {word:?}")));
    }
    let (cluster, scan) = Cluster::scan(&mut call).await?;
    scan.require_one_cluster()?;
    let output = cluster.output;
    if !matches!(output.format, Format::Simple | Format::Json) {
        return Err(Failure::args("check cluster supports only --write-out=simple or json"));
    }
    // `names_member` is false if the named endpoints lead only to replicas.
    if !scan.topology.names_member {
        return Err(Failure::new(
            ERROR,
            "this is a replica, and check cluster needs a member: add a voting member to --endpoints",
        ));
    }
    let (mut members, reachability) = reach(&cluster, &scan).await;
    let voters: Vec<&Member> = members.iter().filter(|member| !member.overview.is_learner).collect();
    // The lease is granted at a named endpoint. The writes through the other members use that lease, so they
    // fail if an address leads to a twin. `why` explains the error if no named voter responds.
    let why = || match reachability.wrong.first() {
        _ if scan.anchor.is_learner() => learner_refusal(&scan.anchor.endpoint, "write"),
        Some(why) => why.clone(),
        None => "--endpoints lists no voting member: add a voting member to --endpoints".to_owned(),
    };
    let first = voters.iter().find(|member| member.is_named).ok_or_else(|| Failure::new(ERROR, why()))?;
    let write_checks = WriteChecks { call: &call, prefix: prefix()? };
    let mut findings = vec![reachability];
    findings.extend(scan_findings(&scan));
    let agreement = Agreement::of(&scan).await;
    findings.extend((!agreement.findings.is_empty()).then(|| CheckResult {
        check: "agreement",
        summary: String::new(),
        wrong: agreement.findings.iter().map(ToString::to_string).collect(),
        advice: "Do not change members, users or roles until the members agree again.",
    }));
    let granted = write_checks.send(&first.link.client, LeaseGrantRequest { ttl: LONG_LEASE, id: 0 }).await;
    match &granted {
        Ok(lease) => {
            let (reads, leases) =
                join(write_checks.reads(&voters, lease.id), write_checks.lease(first)).await;
            findings.extend([reads, leases]);
        }
        Err(why) => findings.push(CheckResult {
            check: "writes",
            summary: String::new(),
            wrong: vec![format!("{} does not accept writes: {why}", first.name)],
            advice: if cluster.has_quorum() {
                "`cairn status` shows alarms, and what to do about them."
            } else {
                Kind::NoLeader.next_step()
            },
        }),
    }
    // The data is compared while the key from the check of reads still exists. That makes the hashes
    // comparable even if the cluster has no other key.
    let mut data = data(&voters, !findings[0].wrong.is_empty()).await;
    if let Ok(lease) = granted {
        // If the revocation fails, the lease expires by itself.
        let _ = write_checks.send(&first.link.client, LeaseRevokeRequest { id: lease.id }).await;
    }
    // A learner refuses to hash its data.
    if voters.len() < members.len() && data.wrong.is_empty() {
        data.summary += "; learners are not compared";
    }
    data.advice = agreement.next_step().unwrap_or(data.advice);
    findings.push(data);
    // The overviews are fetched again, so that their sync latencies include the writes above.
    let mut rows = scan.topology.members.clone();
    let fresh = join_all(rows.iter().map(async |row| scan.link(row).ok()?.overview().await.ok())).await;
    for (row, own) in rows.iter_mut().zip(fresh).filter_map(|(row, own)| Some((row, own?))) {
        members.iter_mut().filter(|one| one.name == row.name).for_each(|one| one.overview = own.clone());
        row.overview = Ok(own);
    }
    // etcd reports neither its syncs nor its clock.
    let (measured, others): (Vec<&Member>, Vec<&Member>) =
        members.iter().partition(|member| !member.overview.cairn_version.is_empty());
    for mut finding in [syncs(&measured), clocks(&measured)] {
        let names: Vec<&str> = others.iter().map(|member| member.name.as_str()).collect();
        match (measured.is_empty(), names.is_empty()) {
            (true, _) => "not measured: all members run etcd".clone_into(&mut finding.summary),
            (false, false) => finding.summary += &format!("; not measured on etcd ({})", names.join(", ")),
            (false, true) => {}
        }
        findings.push(finding);
    }
    findings.push(certificates(&call, &members).await);
    // `examine` adds the problems of standbys to `rows`, and returns a note about the standbys that did not
    // respond in time.
    let untested = super::standbys::examine(&cluster.settings, &mut rows).await;
    for (check, summary) in [
        ("backups", super::problems::encryption(&rows)),
        ("warning", untested.map(|note| format!("standbys not checked, {note}"))),
    ] {
        findings.extend(summary.map(|summary| CheckResult { check, summary, wrong: Vec::new(), advice: "" }));
    }
    // If the member lists differ, replacing a member could do harm, so that advice is removed.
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

/// Adds a problem to the check that it belongs to. A warning does not make any check fail.
fn add(findings: &mut Vec<CheckResult>, names: &str, problem: &Problem) {
    let text = format!("{names}: {}", problem.text);
    if problem.rank() == Severity::Warning {
        return findings.push(CheckResult { check: "warning", summary: text, wrong: Vec::new(), advice: "" });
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
        None => findings.push(CheckResult {
            check,
            summary: String::new(),
            wrong: vec![text],
            advice: MANUAL_ADVICE,
        }),
    }
}

/// A random prefix for the keys of this run.
fn prefix() -> Result<String, Failure> {
    let random = getrandom::u64().map_err(|error| Failure::new(ERROR, error))?;
    Ok(format!("cairn-check/{random:016x}/"))
}

/// Combines the findings of the scan into one check, if there are any. A named endpoint without a server is
/// only mentioned, because it does no harm.
fn scan_findings(scan: &Scan) -> Option<CheckResult> {
    let all = &scan.topology.findings;
    let (unresponsive, wrong): (Vec<_>, Vec<_>) =
        all.iter().partition(|one| one.kind == topology::Kind::Unresponsive);
    let wrong: Vec<String> = wrong.iter().map(ToString::to_string).collect();
    (!unresponsive.is_empty() || !wrong.is_empty()).then(|| CheckResult {
        check: "survey",
        summary: Vec::from_iter(unresponsive.iter().map(|one| one.text.as_str())).join("; "),
        wrong,
        advice: "For details, run `cairn status` with the same --endpoints.",
    })
}

/// Reads the overview and the clock of every member. Returns the members that respond, and the result of that
/// check.
async fn reach(cluster: &Cluster, scan: &Scan) -> (Vec<Member>, CheckResult) {
    let read = join_all(scan.topology.members.iter().map(|row| async move {
        let reading = async { read_member(cluster, &row.name, scan.link(row)?).await };
        reading.await.map_err(|why| format!("{}: {why}", row.name))
    }))
    .await;
    let wrong: Vec<String> = read.iter().filter_map(|one| one.as_ref().err().cloned()).collect();
    let all = read.len();
    let members: Vec<Member> = read.into_iter().flatten().collect();
    let finding = CheckResult {
        check: "members",
        summary: format!("{} of {all} respond", members.len()),
        wrong,
        advice: Kind::MemberDown.next_step(),
    };
    (members, finding)
}

async fn read_member(cluster: &Cluster, name: &str, link: Link) -> Result<Member, String> {
    let before = millis();
    let started = Instant::now();
    let overview = link.overview().await.map_err(reason)?;
    let took = i64::try_from(started.elapsed().as_millis()).unwrap_or(i64::MAX);
    let clock = (overview.clock - before - took / 2, took / 2 + 1);
    let is_named = cluster.settings.endpoints.contains(&link.endpoint);
    Ok(Member { name: name.to_owned(), is_named, link, overview, clock })
}

fn millis() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// The checks that write.
struct WriteChecks<'a> {
    call: &'a Call,
    prefix: String,
}

impl WriteChecks<'_> {
    async fn send<Q: UnaryRequest>(&self, client: &Client, request: Q) -> Result<Q::Response, String> {
        client.call(request, Some(tokio::time::Instant::now() + self.call.timeout())).await.map_err(reason)
    }

    async fn value(&self, member: &Member, key: &str) -> Result<Option<String>, String> {
        let found = self
            .send(&member.link.client, RangeRequest { key: key.to_owned().into(), ..Default::default() })
            .await?;
        Ok(found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
    }

    /// Writes through each member, and reads through all.
    async fn reads(&self, members: &[&Member], lease: i64) -> CheckResult {
        let key = format!("{}reads", self.prefix);
        let mut current_reads = 0;
        let mut wrong = Vec::new();
        let mut has_stale_read = false;
        for round in 0..ROUNDS {
            for writer in members {
                let value = format!("{round} {}", writer.name);
                let put = PutRequest {
                    key: key.clone().into(),
                    value: value.clone().into(),
                    lease,
                    ..Default::default()
                };
                if let Err(why) = self.send(&writer.link.client, put).await {
                    wrong.push(format!("a write through {} failed: {why}", writer.name));
                    continue;
                }
                for reader in members {
                    match self.value(reader, &key).await {
                        Ok(Some(found)) if found == value => current_reads += 1,
                        Ok(found) => {
                            has_stale_read = true;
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
        // Several rounds may report the same failure.
        wrong.sort();
        wrong.dedup();
        CheckResult {
            check: "reads",
            summary: format!("{} saw the newest write", human::count(current_reads, "read", "reads")),
            wrong,
            advice: if has_stale_read {
                "A linearizable read must never be stale. Save the server logs of all members, and report \
                 this bug."
            } else {
                "A leader election can cause this, so run the check again. If it fails again, run `cairn \
                 status`."
            },
        }
    }

    /// Grants a short lease with a key, and waits until the key is gone.
    async fn lease(&self, member: &Member) -> CheckResult {
        let (summary, wrong) = match self.end_of_lease(member).await {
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
        CheckResult {
            check: "leases",
            summary,
            wrong,
            advice: "The leader is overloaded, or has just changed. Check its server log, CPU and disk.",
        }
    }

    /// Returns the TTL of a new lease, how long its key existed, and by how much that time may exceed the
    /// TTL.
    async fn end_of_lease(&self, member: &Member) -> Result<(Duration, Duration, Duration), String> {
        let key = format!("{}lease", self.prefix);
        let started = Instant::now();
        let granted = self.send(&member.link.client, LeaseGrantRequest { ttl: SHORT_LEASE, id: 0 }).await?;
        // The revocation, and the read that finds it, take about as long as the grant.
        let slack = MAX_EXPIRY_DELAY + 3 * started.elapsed();
        let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
        let put = PutRequest { key: key.clone().into(), lease: granted.id, ..Default::default() };
        self.send(&member.link.client, put).await?;
        // The wait ends after twice the slack, because the lease is then late in any case.
        while self.value(member, &key).await?.is_some() && started.elapsed() < ttl + 2 * slack {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok((ttl, started.elapsed(), slack))
    }
}

/// Compares the keys of all voters.
async fn data(members: &[&Member], lacks_members: bool) -> CheckResult {
    let passed = |summary| CheckResult { check: "data", summary, wrong: Vec::new(), advice: "" };
    let failed =
        |wrong, advice| CheckResult { check: "data", summary: String::new(), wrong: vec![wrong], advice };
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
    match keys::compare(&links, MAX_WAIT).await {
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

fn syncs(members: &[&Member]) -> CheckResult {
    let p99s =
        Vec::from_iter(members.iter().map(|member| (member.name.as_str(), member.overview.log_sync_p99)));
    CheckResult { check: "disks", summary: describe_syncs(&p99s), wrong: Vec::new(), advice: MANUAL_ADVICE }
}

/// Formats each member's 99th percentile of WAL syncs, given in seconds, beside the target. Missing the
/// target does not fail the check; only a problem that the member itself reports does.
fn describe_syncs(p99s: &[(&str, f64)]) -> String {
    let mut each = Vec::new();
    let mut slow = Vec::new();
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

fn clocks(members: &[&Member]) -> CheckResult {
    let slowest = members.iter().min_by_key(|member| member.clock.0);
    let fastest = members.iter().max_by_key(|member| member.clock.0);
    let mut summary = String::new();
    let mut wrong = Vec::new();
    if let (Some(slow), Some(fast)) = (slowest, fastest) {
        let apart = fast.clock.0 - slow.clock.0;
        let uncertainty = fast.clock.1 + slow.clock.1;
        if apart - uncertainty > MAX_CLOCK_DIFFERENCE {
            wrong.push(format!(
                "the clock of {} is {apart} ms ahead of the clock of {}",
                fast.name, slow.name
            ));
        }
        summary = format!("the members' clocks differ by at most {} ms", apart + uncertainty);
    }
    CheckResult { check: "clocks", summary, wrong, advice: Kind::ClocksDiffer.next_step() }
}

/// Checks the certificates that no member reports: those that a proxy or etcd presents, and the files of this
/// command.
async fn certificates(call: &Call, members: &[Member]) -> CheckResult {
    let presented = join_all(members.iter().map(|member| member.link.client.certificate_end())).await;
    let uses_tls = presented.iter().any(Option::is_some);
    let mut served = Vec::new();
    // `served` has the expiry times that the members report; the members warn about these themselves. `known`
    // has the expiry times that only this command sees. `unreported` has the names of the members that report
    // no certificates.
    let mut known = Vec::new();
    let mut unreported = Vec::new();
    for (Member { name, overview, .. }, presented) in members.iter().zip(presented) {
        let reported = overview.certificates.as_ref().map_or(&[][..], |all| &all.expiries);
        served.extend(reported.iter().map(|one| (one.time, format!("{} on {name}", one.description))));
        // A proxy in front of the member can present another certificate than the member reports.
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
        |(time, name): &(i64, String)| format!("{}, of the {}", human::time(*time), human::one_line(name));
    let of_servers = served.iter().chain(&known[..known.len() - own.len()]).min();
    let mut summary = match (served.iter().chain(&known).min(), of_servers) {
        // If the command's own certificate expires first, the members' date is shown too, because an operator
        // who has renewed the members' certificates looks for that date.
        (Some(first), Some(other)) if first.0 < other.0 => {
            format!("the earliest expiry is {}; on the members it is {}", describe(first), describe(other))
        }
        (_, Some(first)) | (Some(first), None) => format!("the earliest expiry is {}", describe(first)),
        (None, None) => "clients connect without TLS".to_owned(),
    };
    if !unreported.is_empty() {
        summary += &format!("; peer certificates and CAs are not reported by {}", unreported.join(", "));
    }
    let expiries =
        known.into_iter().map(|(time, description)| CertificateExpiry { description, time }).collect();
    let problems = of_certificates(&Certificates { expiries, ..Default::default() }, now());
    CheckResult {
        check: "certificates",
        summary,
        wrong: problems.into_iter().map(|one| one.text).collect(),
        advice: Kind::CertificateExpires.next_step(),
    }
}

fn plain(findings: &[CheckResult]) -> String {
    let mut lines = String::new();
    for CheckResult { check, summary, wrong, advice } in findings {
        if wrong.is_empty() {
            lines += &format!("ok     {check}: {summary}\n");
            continue;
        }
        wrong.iter().for_each(|wrong| lines += &format!("WRONG  {check}: {wrong}\n"));
        lines += &format!("       {advice}\n");
    }
    lines
}

fn json(findings: &[CheckResult]) -> String {
    let each = findings.iter().map(|CheckResult { check, summary, wrong, advice }| {
        let wrong: Vec<String> = wrong.iter().map(|wrong| json_string(wrong)).collect();
        let advice = if wrong.is_empty() { "" } else { advice };
        format!(
            r#"{{"check":{},"ok":{},"seen":{},"wrong":[{}],"advice":{}}}"#,
            json_string(check),
            wrong.is_empty(),
            json_string(summary),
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
