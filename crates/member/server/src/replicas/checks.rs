//! The checks before a replica is promoted. A check fails only if the promotion would lose data, leave two
//! clusters that accept writes, or create a cluster that no client can use. Any other finding is a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::cairnpb::promotion_check::Verdict;
use api::cairnpb::{Problem, PromotionCheck};
use api::problems::Kind;
use apply::Fence;
use controllers::scrub::Scrubber;
use datadir::{Action, CompetingReplica};
use futures_util::future::join_all;
use replica::fence::FenceError;
use replica::wire::{Call, ReplicaCheck, Request};
use replica::{Link as _, ReplicaHost as _};
use tokio::time::timeout;

use super::follower::Follower;
use super::hashes::{self, Comparison};
use crate::background::with_files;
use crate::member::Member;
use crate::spawn;

/// The free disk space that the promotion may need for a new WAL.
const REQUIRED_DISK: u64 = 64 << 20;
/// How long an unplanned promotion searches for another cluster that accepts writes. A new connection needs
/// several round trips.
pub(super) const SEARCH: Duration = Duration::from_secs(8);
/// The maximum age of the cluster's hash with which this replica's hash is compared. It is also the timeout
/// of the request with which this replica probes its own peer URL.
const RECENT: Duration = Duration::from_secs(1);

/// The verdict of a check, and its text for the operator.
type Finding = (Verdict, String);

/// The kind of a promotion. A planned promotion is a handover, and an unplanned one is a failover.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Plan {
    Planned,
    Unplanned,
    /// An unplanned promotion that does not check whether another cluster accepts writes.
    Forced,
}

/// Runs all checks. For a planned promotion, it also returns the IDs of the members, which have all confirmed
/// that they honor a fence.
pub(super) async fn run(member: &Member, follower: &Follower, plan: Plan) -> (Vec<PromotionCheck>, Vec<u64>) {
    let is_planned = plan == Plan::Planned;
    let upstream = &follower.upstream;
    let (source, members) = match plan {
        Plan::Planned => match members(member, follower).await {
            Ok(members) => {
                (ok("the cluster has a quorum, and all members support a planned promotion"), members)
            }
            Err(why) => ((Verdict::Failed, why), Vec::new()),
        },
        Plan::Unplanned => (
            verdict(
                find_competing_cluster(member, follower).await,
                "no other known member or replica accepts writes",
            ),
            Vec::new(),
        ),
        Plan::Forced => (ok("not checked, because of --force or --copy"), Vec::new()),
    };
    // The later checks query the source cluster only if it has just responded, because a failover must not
    // wait for a lost cluster. `source` is the finding above. In a planned promotion, the cluster has
    // responded if that finding is `Ok`. In an unplanned one, it has responded if the search has found a
    // running cluster (`Failed`) and this replica is current.
    let is_connected = match plan {
        Plan::Planned => source.0 == Verdict::Ok,
        Plan::Unplanned => source.0 == Verdict::Failed && upstream.is_current(member.now()),
        Plan::Forced => false,
    };
    // The source's view of this replica: which process it reaches at the peer URL, and the cluster's
    // settings.
    let mut replica_check = None;
    let mut hashes = ok("not compared, because this promotion does not contact the cluster");
    if is_connected {
        let url = member.config().duties.peer_urls.first().cloned().unwrap_or_default();
        replica_check = replica::call(member, upstream, Call::ReplicaCheck(url))
            .await
            .ok()
            .and_then(|response| response.replica_check);
        hashes = hash_finding(hashes::compare(member, upstream, RECENT).await);
    }
    let mut unfit = with_files(member, |member| unfit_reason(member, super::follower::of(member))).await;
    if is_planned && unfit.is_none() {
        unfit = check_files(member).await.err();
    }
    let unfit = unfit.map(|why| format!("this replica cannot become a member, because {why}"));
    let findings = [
        ("source", source),
        ("age", freshness(member, follower)),
        ("alarms", alarms(member, is_planned)),
        ("hashes", hashes),
        ("disk", verdict(unfit, "the data fit the disk and the quota")),
        ("peer URL", peer_url(member, replica_check.as_ref(), is_planned).await),
        ("joining", joining(member)),
        (
            "settings",
            differences(
                &follower.as_member,
                replica_check.as_ref().map(|replica_check| &replica_check.settings),
            ),
        ),
    ];
    let check = |(name, (verdict, text)): (&str, Finding)| PromotionCheck {
        name: name.to_owned(),
        verdict: verdict.into(),
        text,
    };
    (findings.map(check).into(), members)
}

fn ok(text: impl Into<String>) -> Finding {
    (Verdict::Ok, text.into())
}

fn verdict(failure: Option<String>, otherwise: &str) -> Finding {
    failure.map_or_else(|| ok(otherwise), |why| (Verdict::Failed, why))
}

/// Waits until this replica has all committed entries.
pub(super) async fn catch_up(member: &Member) -> Result<(), String> {
    member.linearize().await.map_err(|error| {
        let why = super::replica_lag_reason(member)
            .unwrap_or_else(|| format!("the source cluster has no quorum ({error})"));
        format!("{why}. If the source cluster is permanently lost, promote without --planned")
    })
}

/// The IDs of the cluster's members, once all have confirmed that they honor a fence.
async fn members(member: &Member, follower: &Follower) -> Result<Vec<u64>, String> {
    catch_up(member).await?;
    let checked = replica::call(member, &follower.upstream, Call::CheckMembers(())).await;
    Ok(checked.map_err(|error| format!("the source {error}"))?.members)
}

/// The message for a promotion that would cause a split brain. `what` describes the other cluster that
/// accepts writes.
pub(super) fn two_sides(what: &str) -> String {
    format!(
        "{what}, so after this promotion two clusters would accept writes. Use --planned to switch over \
         without losing writes, or --copy to create an independent cluster"
    )
}

/// Searches for another cluster that accepts writes, or is about to, and returns the message for it. Queries
/// all sources, all other known replicas, and all members in this replica's data.
async fn find_competing_cluster(member: &Member, follower: &Follower) -> Option<String> {
    let mut urls: BTreeSet<String> = follower.upstream.urls().iter().map(ToString::to_string).collect();
    urls.extend(member.member_urls());
    let other_replicas = &follower.upstream.other_replicas() - &urls;
    urls.extend(other_replicas.iter().cloned());
    // A greeting is an empty request, to which a process responds with its identity and its leader.
    let mut greetings = Vec::new();
    for url in &urls {
        greetings.push(member.send(url, Request::default(), SEARCH));
    }
    let (read_index, greetings) =
        tokio::join!(timeout(SEARCH, follower.upstream.read_index()), join_all(greetings));
    let lineage = member.cluster().lineage.clone();
    match lineage.fence {
        Some(Fence { name, successor: Some(_), .. }) => {
            return Some(FenceError::HandedOver(name).to_string());
        }
        Some(Fence { name, is_failover: true, .. }) => return Some(FenceError::Replaced(name).to_string()),
        Some(Fence { name, replica, .. }) if replica != member.id() => {
            return Some(two_sides(&format!(
                "another promotion is in progress (the cluster is fenced for the promotion of replica {name})"
            )));
        }
        _ => {}
    }
    if let Ok(Some(_)) = read_index {
        return Some(two_sides("the source cluster still has a quorum"));
    }
    match member
        .config()
        .dir()
        .state()
        .map_or(Some(CompetingReplica::UNKNOWN), |state| state.peers.competing_replica)
    {
        Some(rival) if rival == CompetingReplica::UNKNOWN => {
            return Some(
                "another replica may have announced its promotion, but the file member/replica-rival is \
                 damaged or unreadable. If no other replica was promoted, use --force"
                    .to_owned(),
            );
        }
        Some(rival) if rival.incarnation == lineage.incarnation => {
            return Some(two_sides(&format!("replica {} has announced its promotion", rival.name)));
        }
        _ => {}
    }
    urls.iter().zip(greetings).find_map(|(url, greeting)| match greeting.map(|response| response.source) {
        // A process that refuses the greeting may still accept writes, so the check fails. The exception is
        // another replica's URL: it may be a loopback address, which on this machine leads to an unrelated
        // process.
        Err(error @ replica::Error::Refused(_)) if !other_replicas.contains(url) => Some(format!(
            "a source is running and may still accept writes, but cannot be checked: {url} {error}. Correct \
             that, or use --force to promote anyway"
        )),
        Err(_) => None,
        Ok(source) if source.predecessor == lineage.incarnation => Some(two_sides(&format!(
            "{url} belongs to a cluster that has been promoted from this one already"
        ))),
        Ok(source) if source.leader == 0 => None,
        // At another replica's URL, a different cluster ID means an unrelated process. At any other URL it
        // means a restore, which is reported below.
        Ok(source) if source.cluster_id != member.cluster_id() && other_replicas.contains(url) => None,
        // The process belongs to an earlier cluster that has handed over (`is_continuous`) to the cluster
        // that this replica copies. That earlier cluster is fenced permanently.
        Ok(source) if lineage.is_continuous && source.incarnation == lineage.predecessor => None,
        Ok(source) if source.incarnation != lineage.incarnation => Some(format!(
            "{url} accepts writes, but its cluster was restored or recreated after this replica copied it. \
             To continue with this replica's data, stop that cluster and run the command again"
        )),
        // Only a member's report of a leader counts, because a replica still names the leader for a while
        // after it has been cut off. `path`, the chain of a process's sources, is empty exactly for a member.
        Ok(source) => source.path.is_empty().then(|| two_sides(&format!("{url} still has a leader"))),
    })
}

/// The seconds since the replica was last known to be current, or -1 if that is unknown.
pub(super) fn age(member: &Member, follower: &Follower) -> i64 {
    let current_at = follower.upstream.current_at();
    let observed_age =
        current_at.and_then(|at| i64::try_from(member.now().saturating_sub(at).as_secs()).ok());
    // If the replica has not been current since its start, the time stored in its data directory is used.
    observed_age.or_else(|| super::stored_age(member.config()).ok()?).unwrap_or(-1)
}

fn freshness(member: &Member, follower: &Follower) -> Finding {
    let revision = member.store().current_revision();
    match (age(member, follower), super::stored_age(member.config())) {
        // A negative age means that it is unknown.
        (..0, Err(error)) => (
            Verdict::Warning,
            format!(
                "revision {revision}; the time when this replica was last up to date cannot be read: {error}"
            ),
        ),
        (..0, Ok(_)) => {
            ok(format!("revision {revision}; it is unknown when this replica was last up to date"))
        }
        (age, _) => ok(format!("revision {revision}, up to date {age} s ago")),
    }
}

fn alarms(member: &Member, is_planned: bool) -> Finding {
    let alarms = member.alarms();
    let (verdict, text) = match (alarms.corrupt(), is_planned) {
        (true, true) => (
            Verdict::Failed,
            "the alarm CORRUPT is raised, so it is unknown which member's data is correct. Resolve the alarm \
             first; `cairn status` shows how",
        ),
        (true, false) => (
            Verdict::Warning,
            "the alarm CORRUPT stays active after the promotion, because this replica may have copied \
             corrupt data. Writes are refused until you run `cairn alarm disarm`",
        ),
        _ if alarms.no_space() => (Verdict::Ok, "the promotion clears the NOSPACE alarm"),
        _ => (Verdict::Ok, "no alarm blocks writes"),
    };
    (verdict, text.to_owned())
}

fn hash_finding(comparison: Comparison) -> Finding {
    match comparison {
        Comparison::Equal(revision) => {
            ok(format!("this replica's hash matches a majority of the voters at revision {revision}"))
        }
        Comparison::Differs => (
            Verdict::Failed,
            "this replica's data differs from the cluster's, so the replica is fetching the data again. Run \
             the command again when it has caught up"
                .to_owned(),
        ),
        Comparison::Unknown(why) => (
            Verdict::Failed,
            format!("cannot compare this replica's data with the cluster's: {why}. Run the command again"),
        ),
    }
}

/// Why this replica's data, quota or disk do not allow it to become a member, if that is so.
fn unfit_reason(member: &Member, follower: &Follower) -> Option<String> {
    if let Some(damage) = member.damage() {
        return Some(format!("its data is damaged: {damage}"));
    }
    let dir = member.config().dir();
    match dir.state().map(|state| state.permits(Action::Promote)) {
        Ok(Ok(())) => {}
        Ok(Err(denied)) => return Some(denied.explain(&dir).to_string()),
        Err(error) => return Some(format!("its state cannot be read: {error}")),
    }
    let used = member.backend().size_in_use();
    if let Some(quota) = follower.quota.limit().filter(|quota| used >= *quota) {
        let used = api::binary_size(used);
        let quota = api::binary_size(quota);
        return Some(format!(
            "its database size of {used} has reached its quota of {quota}. Restart it with a higher \
             --quota-backend-bytes"
        ));
    }
    let free = crate::disk_free(member).filter(|free| *free < REQUIRED_DISK)?;
    Some(format!(
        "its disk has only {} free, and the promotion needs {}. Free some disk space",
        api::binary_size(free),
        api::binary_size(REQUIRED_DISK)
    ))
}

/// Scrubs the database and the WAL, because the cluster must not hand over to a replica that cannot start.
async fn check_files(member: &Member) -> Result<(), String> {
    let log = member.replication.log();
    let (member, log) = member.this().zip(log).ok_or("it is stopping")?;
    let checked = spawn::blocking(move || Scrubber::new(log, Duration::MAX).check_all(&*member)).await;
    checked.map_err(|error| error.to_string())?.map_err(|error| {
        format!(
            "the check of its database and WAL has failed: {error}. If a file is damaged, start the replica \
             with an empty data directory, or promote another replica"
        )
    })
}

async fn peer_url(member: &Member, replica_check: Option<&ReplicaCheck>, is_planned: bool) -> Finding {
    let url = member.config().duties.peer_urls.first().map_or("", String::as_str);
    // `reached` is the ID of the process that responds at the URL, or 0 if none does.
    let (reached, from) = match replica_check {
        Some(replica_check) => (replica_check.reached, "the cluster"),
        None => {
            let greeting = member.send(url, Request::default(), RECENT).await;
            (greeting.map_or(0, |response| response.source.id), "its own machine")
        }
    };
    if reached == member.id() {
        return match standby_advice(member) {
            Some(advice) => (Verdict::Warning, advice.text),
            None => ok(format!("this replica is reachable from {from} at {url}")),
        };
    }
    let text = format!("this replica is not reachable from {from} at {url}");
    // An unreachable URL is normally a warning: a firewall can be opened later, and the member's URL can be
    // updated. But a handover records this URL permanently, so a planned promotion fails if the URL is
    // certainly wrong.
    match is_planned && (reached != 0 || is_local(url)) {
        true => (
            Verdict::Failed,
            format!(
                "{text}. Restart the replica with --initial-advertise-peer-urls set to a URL that the \
                 members can reach"
            ),
        ),
        false => (
            Verdict::Warning,
            format!(
                "{text}. After the promotion, members and replicas can join or follow it only if they can \
                 reach this URL"
            ),
        ),
    }
}

/// A warning for a replica whose default peer URL is on localhost, so that members on other machines cannot
/// check whether it was promoted.
pub fn standby_advice(member: &Member) -> Option<Problem> {
    // Only a replica has an upstream, so a member gets no warning.
    member.replication.upstream()?;
    default_url_advice(&member.config().duties.peer_urls, &member.member_urls())
}

fn default_url_advice(own: &[String], members: &[String]) -> Option<Problem> {
    let text = "The members cannot reach this replica at its default peer URL on localhost, so they would \
        not notice if it were promoted. Set --listen-peer-urls to an address that they can reach. If you \
        will never promote this replica, use an address with 127.0.0.1 to silence this warning.";
    let is_hidden = own == controllers::ControllerSettings::default().peer_urls
        && !members.iter().all(|url| is_local(url));
    is_hidden.then(|| Kind::StandbyUnreachable.with(text))
}

/// Whether the host of a URL is `localhost`, a loopback address or the unspecified address, which other
/// machines cannot use.
pub(crate) fn is_local(url: &str) -> bool {
    let Some(host) = url.parse::<http::Uri>().ok().and_then(|url| Some(url.host()?.to_owned())) else {
        return false;
    };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
}

/// Checks whether new members can use `--join` after the promotion.
fn joining(member: &Member) -> Finding {
    if controllers::calls::lacks_credential(member) {
        let text = "new members cannot use --join after the promotion: clients need a credential, and this \
            replica has no cluster secret. Give all machines the same --cluster-secret-file, or run `cairn \
            member add` for each new member";
        return (Verdict::Warning, text.to_owned());
    }
    ok("machines with this replica's peer credentials can join")
}

/// Compares the settings that this replica would have as a member with the members' settings.
fn differences(own: &BTreeMap<String, String>, members: Option<&BTreeMap<String, String>>) -> Finding {
    let Some(members) = members else {
        return ok("not compared, because no member has reported its settings");
    };
    let differing = own.iter().filter_map(|(flag, value)| {
        let theirs = members.get(flag).filter(|theirs| *theirs != value)?;
        Some(format!("--{flag} is {value} on this replica, but {theirs} in the cluster"))
    });
    match differing.collect::<Vec<_>>().join("; ") {
        text if text.is_empty() => {
            ok("the settings for limits, tokens, compaction, repair and backups match the cluster's")
        }
        text => (Verdict::Warning, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_default_url_beside_other_machines_gets_advice() {
        let [default, chosen, remote] =
            ["localhost", "127.0.0.1", "10.0.0.1"].map(|host| [format!("http://{host}:2380")]);
        assert!(default_url_advice(&default, &remote).is_some_and(|one| one.is(Kind::StandbyUnreachable)));
        assert_eq!(default_url_advice(&chosen, &remote), None);
        assert_eq!(default_url_advice(&default, &chosen), None);
    }

    #[test]
    fn only_loopback_and_unspecified_addresses_are_local() {
        for url in ["http://localhost:2380", "https://[::1]:2380", "http://0.0.0.0:1", "http://127.0.0.2:1"] {
            assert!(is_local(url), "{url}");
        }
        for url in ["http://standby:2380", "https://10.0.0.1:2380", "http://localhost.example:1", ""] {
            assert!(!is_local(url), "{url}");
        }
    }
}
