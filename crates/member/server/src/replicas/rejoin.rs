//! Turns a replica into a member, once the cluster has moved to the machines that the replica's `--join`
//! lists.
//!
//! The replica finds out who runs on those machines with *greetings*: empty requests, to which a member or
//! replica responds with its identity. The replica's *record* is the state about its role that it stores in
//! its data directory.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use replica::wire::Request;
use replica::{Link as _, ReplicaHost as _};

use super::follower::{self, INTERVAL};
use super::{change_record, directory};
use crate::member::Member;
use crate::spawn;

/// The timeout of a greeting to the machines of `--join`.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between greetings while the member list stays the same.
const GREETING_INTERVAL: Duration = Duration::from_secs(10);

/// Restarts the replica so that it joins the cluster, once one address of `--join` leads to this process and
/// another one to a member. Never returns.
pub(super) async fn monitor(member: &Member) {
    let follower = follower::of(member);
    // The first incarnation that this replica follows is recorded, so that a later change shows that the
    // cluster has moved.
    let lacks_first_incarnation =
        super::read_record(member).is_ok_and(|record| record.first_incarnation.is_none());
    if lacks_first_incarnation && !member.config().duties.join.is_empty() {
        let incarnation = member.cluster().lineage.incarnation;
        // If the write fails, the process stays a replica until its flags change.
        let _ = change_record(member, move |record| record.first_incarnation = Some(incarnation)).await;
    }
    // The time of the last greetings, and the members' peer URLs at that time.
    let mut greeted: Option<(Duration, Vec<String>)> = None;
    while !member.config().duties.join.is_empty() {
        controllers::sleep_until_aligned_tick(member, INTERVAL).await;
        let may_join =
            || follower.upstream.is_current(member.now()) && member.cluster().lineage.fence.is_none();
        let members = member.member_urls();
        let is_greeting_due = greeted
            .as_ref()
            .is_none_or(|(at, known)| member.now() >= *at + GREETING_INTERVAL || *known != members);
        if !is_greeting_due || !may_join() {
            continue;
        }
        greeted = Some((member.now(), members));
        if !is_meant_as_replica(member)
            && is_among_its_machines(member).await
            && may_join()
            && let Ok(_promoting) = follower.promoting.try_lock()
            && record_join(member).await.is_ok()
        {
            member.replication.restart.set();
            break;
        }
    }
    std::future::pending().await
}

/// Whether the operator has deliberately started this process with `--replica-of`, beside the current
/// members. The flag counts as left over instead if the cluster has moved since, or if this machine has been
/// a member, including one that has lost its disk.
fn is_meant_as_replica(member: &Member) -> bool {
    let config = member.config();
    let Ok(record) = super::read_record(member) else { return true };
    let has_moved =
        record.first_incarnation.is_some_and(|first| first != member.cluster().lineage.incarnation);
    // The member list has this machine's peer URL, so the machine was a member and has lost its disk.
    let has_place = member.member_urls().iter().any(|url| config.duties.peer_urls.contains(url));
    !(config.replica_of.is_empty() || record.was_member || has_moved || has_place)
}

/// Whether both this process and a member respond at the addresses of `--join`. They are greeted, because
/// these addresses may be spelled differently from the peer URLs. A standby that shares the members' settings
/// is not in its own `--join`, and so does not join.
async fn is_among_its_machines(member: &Member) -> bool {
    let greet = |url| member.send(url, Request::default(), GREETING_TIMEOUT);
    let responses = join_all(member.config().duties.join.iter().map(String::as_str).map(greet)).await;
    let cluster = member.cluster();
    let sources = responses.iter().flatten().map(|response| &response.source);
    let mut ours = sources.filter(|source| source.incarnation == cluster.lineage.incarnation);
    ours.clone().any(|source| source.id == member.id())
        && ours.any(|source| cluster.members.contains_key(&source.id))
}

/// Clears the two reasons for which the next start would run as a replica. `keep_former_sources` records the
/// present `--replica-of` as outdated, so that later starts ignore it. `was_member`, which makes a former
/// member run as a replica without that flag, is reset.
async fn record_join(member: &Member) -> io::Result<()> {
    let this = member.this().ok_or(io::ErrorKind::Interrupted)?;
    spawn::blocking(move || directory::keep_former_sources(this.config())).await??;
    change_record(member, |record| record.was_member = false).await
}
