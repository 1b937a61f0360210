//! What keeps a running member from voting, for `cairn status` and a metric.

use crate::member::Member;

/// Why this member gives no vote that the cluster may need, and what to do about it.
pub fn voting_obstacle(member: &Member) -> Option<String> {
    let raft = member.raft();
    if raft.is_recovering() {
        return Some(
            "This member has lost log entries, and does not vote until it has caught up. That needs a quorum of the other \
             members that have lost none, or else all members: start them. If that is not possible or does not help, delete \
             member/lost-entries and restart this one. That can lose acknowledged writes."
                .to_owned(),
        );
    }
    if member.peers().is_copy() {
        return Some(
            "This process was refused as a copy of a running member, and does not vote. Stop it; or, if the member has \
             moved here, run `cairn member update`."
                .to_owned(),
        );
    }
    if let Some(conflict) = member.identity.conflict() {
        return Some(format!("This member may belong to a second cluster: {conflict}."));
    }
    if let Some(advice) = changed_scheme(member).filter(|_| raft.leader() == 0) {
        return Some(advice);
    }
    let names = |ids: Vec<u64>| {
        let cluster = member.cluster();
        let name =
            |id: &u64| cluster.members.get(id).map_or_else(|| format!("{id:x}"), |other| other.name.clone());
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    };
    let mut others = duties::identity::with(member, |identity, view| identity.disputed(view));
    others.extend(raft.disputed_leader().filter(|id| !others.contains(id) && raft.leader() == 0));
    (!others.is_empty()).then(|| {
        format!(
            "This member does not vote with {}: one side has an emptied data directory, or the disk of another cluster with \
             the same IDs. Start all members and remove no data; the side without a majority then stops with the reason.",
            names(others)
        )
    })
}

/// Advice for a member whose flags have switched peer TLS on or off, while the cluster still has its former peer URLs.
pub(crate) fn changed_scheme(member: &Member) -> Option<String> {
    let cluster = member.cluster();
    let stored = &cluster.members.get(&member.id()).filter(|_| cluster.members.len() > 1)?.peer_urls;
    let given = &member.config().duties.peer_urls;
    let rest = |url: &String| url.split_once("://").map(|(_, rest)| rest.to_owned());
    let has_changed =
        stored.iter().all(|url| !given.contains(url) && given.iter().any(|new| rest(new) == rest(url)));
    has_changed.then(|| {
        format!(
            "The other members use the stored peer URL {} for this one. While there is a quorum, run `cairn member update \
             {:x} --peer-urls={}`. If there is none, first start the members with their former settings.",
            stored.join(","),
            member.id(),
            given.join(",")
        )
    })
}
