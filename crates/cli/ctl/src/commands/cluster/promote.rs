//! `replica promote`: turns a replica into a new cluster, and waits until that cluster serves. A *fence*
//! makes the source cluster refuse writes. A *step* is the request for one action: to fence, promote or
//! revert. A *planned* promotion fences the source cluster first, and loses no writes. An *unplanned* one
//! either replaces the source cluster (a *failover*) or copies it.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use api::cairnpb::promote_replica_request::{Action, Intent};
use api::cairnpb::promotion_check::Verdict;
use api::cairnpb::{PromoteReplicaRequest, PromoteReplicaResponse, Promotion, PromotionCheck};
use api::error::{BACKUPS_UNREADABLE, INTENT_NEEDED};
use client::FailedAttempt;
use tokio::time::{Instant, sleep};

use crate::base::client::{Client, Error, Settings};
use crate::base::command::Call;
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::base::{human, output};
use crate::connection::cluster::wanted_cluster;
use crate::connection::link::failure;
use crate::connection::scan::{ClusterScanner, Scan};

/// The time limit for a step, and for the restart that follows it, unless `--command-timeout` is given.
const MAX_WAIT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);

/// The pause between two attempts at a failover whose backups cannot be read.
const BACKUPS_RETRY: Duration = Duration::from_secs(3);

pub(super) async fn promote(mut call: Call) -> Result<(), Failure> {
    let action = action(&call)?;
    let force = call.flags.is_set("force");
    // The cluster ID in `--cluster`, if the flag is given.
    let wanted = wanted_cluster(&call)?;
    let intent = intent(&call)?;
    let drop_writes = call.flags.is_set("drop-writes");
    let (settings, output) = call.settings().await?;
    let is_json = output.is_json("replica promote")?;
    let mut scanner = ClusterScanner::new(&call, settings.clone());
    let endpoint = match &settings.endpoints[..] {
        [endpoint] => endpoint.clone(),
        _ if action == Action::Revert => {
            let scan = scanner.scan().await?;
            scan.require_one_cluster()?;
            scan.anchor.endpoint
        }
        _ => return Err(Failure::args("--endpoints must name exactly one replica".to_owned())),
    };
    // A login needs a quorum, so the client does not log in. The request carries the password, and the
    // replica checks it itself.
    let user = settings.user.clone();
    let password = settings.password.clone();
    let report = |_: &FailedAttempt<'_>| {};
    let settings = Settings {
        user: String::new(),
        password: String::new(),
        report,
        single_connection: true,
        ..settings.at(&endpoint)
    };
    let request = |action: Action| PromoteReplicaRequest {
        action: action.into(),
        force,
        user: user.clone(),
        password: password.clone(),
        dry_run: Action::Get.into(),
        intent: intent.into(),
        drop_writes,
        ignore_unreadable_backups: call.flags.is_set("ignore-unreadable-backups"),
    };
    // A request with the action `Get` changes nothing. Its field `dry_run` names the kind of promotion whose
    // checks the replica runs. `dry_run: Get`, as in `request` above, runs no checks.
    let dry_run = if call.flags.is_set("planned") { Action::Planned } else { Action::Unplanned };
    let step = PromoteReplicaRequest { dry_run: dry_run.into(), ..request(action) };
    let max_wait = if call.flags.is_given("command-timeout") { call.timeout() } else { MAX_WAIT };

    // `explain` returns why the endpoint cannot be used, or `None` if a server responds there.
    if let Some(cause) = client::explain(&settings, &endpoint).await {
        return Err(Failure::new(BAD_CONNECTION, scanner.why_not_serving(&endpoint).await.unwrap_or(cause)));
    }
    let client = Client::connect(&settings).await.map_err(failure)?;
    let before = client.call(request(Action::Get), Some(Instant::now() + max_wait)).await.map_err(failure)?;
    let header = before.header.unwrap_or_default();
    if let Some(wanted) = wanted.filter(|wanted| *wanted != header.cluster_id) {
        let found = header.cluster_id;
        return Err(Failure::new(
            ERROR,
            format!("{endpoint} belongs to cluster {found:x}, but this command is for cluster {wanted:x}"),
        ));
    }
    let mut result = take_step(&client, &step, max_wait).await;
    let can_prompt = !is_json && io::stdin().is_terminal() && tty::stdout().is_terminal();
    if can_prompt && matches!(&result, Err(Error::Refused(status)) if status.message() == INTENT_NEEDED) {
        let step = PromoteReplicaRequest { intent: prompt_for_intent()?.into(), ..step };
        result = take_step(&client, &step, max_wait).await;
    }
    let mut response = result.map_err(|error| match error {
        _ if error.is_unavailable() || matches!(error, Error::Late) => Failure::new(
            ERROR,
            format!(
                "the request got no result ({error}), so it may or may not have taken effect. Run the \
                     command again; `cairn status` shows the state"
            ),
        ),
        Error::Refused(status) => Failure::new(ERROR, status.message()),
        error => failure(error),
    })?;
    drop(client);
    // Only a dry run checks the source cluster's members, because a promotion in an emergency must not wait
    // for them, or for a login.
    if action == Action::Get && response.promotion.is_none() {
        scanner.waits_full_timeout = false;
        let scan = scanner.scan_without_quorum(None).await;
        if scan.as_ref().is_ok_and(|scan| scan.topology.names_member) && response.checks.is_empty() {
            return Err(Failure::new(
                ERROR,
                "the promotion would be refused: this is a member, not a replica; give a replica in \
                 --endpoints",
            ));
        }
        response.checks.push(members(scan));
    }

    // The replica restarts as the new cluster. Poll until it reports the finished promotion.
    let until = Instant::now() + max_wait;
    while matches!(action, Action::Planned | Action::Unplanned) && response.promotion.is_none() {
        if Instant::now() > until {
            let advice = "Check its server log. The replica finishes the promotion at its next start; run \
                          the command again to see the result";
            return Err(Failure::new(
                ERROR,
                format!(
                    "the promotion has been recorded, but {endpoint} does not serve as the new cluster yet. \
                     {advice}"
                ),
            ));
        }
        sleep(POLL).await;
        let Ok(client) = Client::connect(&settings).await else { continue };
        let now =
            client.call(request(Action::Get), Some(Instant::now() + 10 * POLL + call.timeout())).await.ok();
        let is_same =
            |now: &PromoteReplicaResponse| now.header.is_some_and(|now| now.member_id == header.member_id);
        response.promotion = now.filter(is_same).and_then(|now| now.promotion);
    }
    output::line(&if is_json {
        output::message("cairnpb.PromoteReplicaResponse", &response)
    } else {
        checks(&response.checks, action == Action::Get) + &describe(action, &response)
    })?;
    match action == Action::Get && response.checks.iter().any(|check| check.verdict() == Verdict::Failed) {
        true => Err(Failure::new(ERROR, "the promotion would be refused")),
        false => Ok(()),
    }
}

/// Requests a step. A failover whose backups cannot be read is retried for as long as `max_wait`.
async fn take_step(
    client: &Client,
    step: &PromoteReplicaRequest,
    max_wait: Duration,
) -> Result<PromoteReplicaResponse, Error> {
    let until = Instant::now() + max_wait;
    let mut is_reported = false;
    loop {
        match client.call(step.clone(), Some(Instant::now() + max_wait)).await {
            Err(Error::Refused(status))
                if step.intent() == Intent::Failover
                    && status.message().contains(BACKUPS_UNREADABLE)
                    && Instant::now() + BACKUPS_RETRY < until =>
            {
                if !std::mem::replace(&mut is_reported, true) {
                    eprintln!("retrying for {} s; {}", max_wait.as_secs(), tty::one_line(status.message()));
                }
                sleep(BACKUPS_RETRY).await;
            }
            result => return result,
        }
    }
}

/// Turns a scan into the check that reports how many members of the source cluster respond to this machine.
/// The verdict is at worst a warning, because only the replica can refuse a promotion.
fn members(scan: Result<Scan, Failure>) -> PromotionCheck {
    let (verdict, text) = match scan {
        Err(failure) => (
            Verdict::Warning,
            format!(
                "cannot check the members of the source cluster: {}",
                failure.message.unwrap_or_default()
            ),
        ),
        Ok(Scan { topology, .. }) => {
            let all = topology.members.len();
            let mut parts =
                vec![format!("{} of {all} respond to this machine", all - topology.absences().count())];
            parts.extend(topology.absences().chain(topology.findings.iter().map(ToString::to_string)));
            (if parts.len() > 1 { Verdict::Warning } else { Verdict::Ok }, parts.join("; "))
        }
    };
    PromotionCheck { name: "members".to_owned(), verdict: verdict.into(), text }
}

/// Formats a line for each check. Unless `all` is set, the checks that have passed are left out.
fn checks(checks: &[PromotionCheck], all: bool) -> String {
    let line = |check: &PromotionCheck| {
        let verdict = match check.verdict() {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Failed => "FAILED",
        };
        format!("{verdict:<8} {:<9} {}\n", check.name, check.text)
    };
    checks.iter().filter(|check| all || check.verdict() != Verdict::Ok).map(line).collect()
}

/// The action that the flags select. A dry run is [`Action::Get`].
fn action(call: &Call) -> Result<Action, Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!(
            "replica promote accepts no argument, but got {word:?}; name the replica in --endpoints"
        )));
    }
    match ["planned", "fence-only", "revert", "force"].map(|flag| call.flags.is_set(flag)) {
        [_, false, false, false] if call.flags.is_set("dry-run") => Ok(Action::Get),
        _ if call.flags.is_set("dry-run") => Err(Failure::args(
            "--dry-run cannot be combined with --fence-only, --revert or --force".to_owned(),
        )),
        [false, false, false, _] => Ok(Action::Unplanned),
        [true, false, false, false] => Ok(Action::Planned),
        [true, true, false, false] => Ok(Action::Fence),
        [_, false, true, false] => Ok(Action::Revert),
        [_, _, _, true] => Err(Failure::args(
            "--force cannot be combined with --planned, --fence-only or --revert".to_owned(),
        )),
        _ => Err(Failure::args(
            "--fence-only needs --planned, and cannot be combined with --revert".to_owned(),
        )),
    }
}

/// Reads the purpose of an unplanned promotion: to replace the source cluster (`--failover`), or to copy it
/// (`--copy`).
fn intent(call: &Call) -> Result<Intent, Failure> {
    let has_other = ["planned", "revert"].into_iter().any(|flag| call.flags.is_set(flag));
    match (call.flags.is_set("failover"), call.flags.is_set("copy"), has_other) {
        (.., true) if call.flags.is_set("drop-writes") => {
            Err(Failure::args("--drop-writes cannot be combined with --planned or --revert"))
        }
        (false, false, _) => Ok(Intent::Unstated),
        (true, false, false) => Ok(Intent::Failover),
        (false, true, false) => Ok(Intent::Copy),
        _ => Err(Failure::args(
            "--failover and --copy cannot be combined with each other, --planned or --revert",
        )),
    }
}

fn prompt_for_intent() -> Result<Intent, Failure> {
    output::text(
        "The source cluster does not respond with a quorum. What is this promotion for?\n  \
         failover  The new cluster replaces the old one, which stops serving as soon as it reaches the new one.\n  \
         copy      A drill or a test. The old cluster is not affected.\n\
         Type failover or copy: ",
    )?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim() {
        "failover" => Ok(Intent::Failover),
        "copy" => Ok(Intent::Copy),
        _ => Err(Failure::new(ERROR, INTENT_NEEDED)),
    }
}

fn describe(action: Action, response: &PromoteReplicaResponse) -> String {
    let name = human::one_line(&response.name);
    let revision = response.header.unwrap_or_default().revision;
    let Promotion { is_planned, last_revision, age, first_revision, peer_urls, is_failover } =
        match (action, &response.promotion) {
            (Action::Get, _) => return format!("{name} has revision {revision}. Nothing was changed."),
            (Action::Revert, _) if response.has_changed => {
                return "The fence is lifted, and the cluster accepts writes again.".to_owned();
            }
            (Action::Revert, _) => {
                return "The cluster is not fenced, and no promotion is under way.".to_owned();
            }
            (_, Some(promotion)) => promotion,
            (_, None) => {
                return format!(
                    "The cluster is fenced at revision {revision}: it refuses writes, and {name} has all its \
                     data.\n\
                     Finish with `cairn replica promote --planned`, or allow writes again with `cairn \
                     replica promote --revert`."
                );
            }
        };
    let urls = peer_urls.join(",");
    let head = match response.has_changed {
        true => format!("Promoted {name}. It is a new cluster of one member, with the peer URL {urls}."),
        false => format!("{name} was already promoted. Its peer URL is {urls}."),
    };
    let age =
        if *age < 0 { "of unknown age".to_owned() } else { format!("current {age} s before the promotion") };
    let old_members = match is_failover {
        true => {
            "The old members stop serving as soon as they reach the new cluster. Stop any that cannot reach it."
        }
        false => "The old members are not fenced, and may still accept writes.",
    };
    let result = match is_planned {
        true => format!(
            "The last revision of the source is {last_revision}, {age}. Nothing was lost, and revisions \
             continue.\n\
             The old members automatically become replicas of the new cluster."
        ),
        false => format!(
            "The last revision from the source is {last_revision}, {age}. Later writes of the source are \
             lost.\n\
             Revisions continue at {first_revision}, and earlier ones are compacted. Clients have lost their \
             locks.\n\
             {old_members}"
        ),
    };
    format!(
        "{head}\n\
         {result}\n\
         All leases restart with their full TTL. To add members, start other machines with --join and the \
         peer URL above."
    )
}
