//! What keeps a running member from voting, for `cairn status` and a metric.

use crate::member::Member;

/// Explains why this member withholds a vote that the cluster may need, and what the operator can do about
/// it.
pub fn withheld_vote_reason(member: &Member) -> Option<String> {
    let raft = member.raft();
    if raft.is_recovering() {
        return Some(
            "This member has lost log entries that it had acknowledged, and does not vote until it has \
             caught up. Start the other members: catching up needs a quorum of members that have lost no \
             entries, or else all members. As a last resort, delete member/lost-entries in its data \
             directory and restart this member, which can lose acknowledged writes."
                .to_owned(),
        );
    }
    if member.peers().is_copy() {
        return Some(
            "This process was refused as a copy of a running member with the same ID, and does not vote. \
             Stop this process. If you have moved the member to this machine, run `cairn member update` with \
             its new peer URL instead."
                .to_owned(),
        );
    }
    if let Some(conflict) = member.identity.conflict() {
        return Some(format!("This member may belong to a second cluster: {conflict}."));
    }
    // `leader()` is 0 while this member knows no leader.
    if let Some(advice) = changed_scheme(member).filter(|_| raft.leader() == 0) {
        return Some(advice);
    }
    let names = |ids: Vec<u64>| {
        let cluster = member.cluster();
        let name =
            |id: &u64| cluster.members.get(id).map_or_else(|| format!("{id:x}"), |other| other.name.clone());
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    };
    // The members that were recently refused because their data directory, or this member's, has changed.
    let mut others = controllers::identity::with(member, |identity, view| identity.disputed(view));
    // Raft also disputes a leader whose log conflicts with entries that are committed here. That leader is
    // added to the list while this member follows no other leader.
    others.extend(raft.disputed_leader().filter(|id| !others.contains(id) && raft.leader() == 0));
    (!others.is_empty()).then(|| {
        format!(
            "This member does not take part in elections with {}, because the data directory of one side was \
             emptied, or comes from another cluster with the same IDs. Start all members, and delete no \
             data. The side without a majority then stops and logs the reason.",
            names(others)
        )
    })
}

/// Advice for a member whose flags have switched peer TLS on or off, while the cluster still has its former
/// peer URLs.
pub(crate) fn changed_scheme(member: &Member) -> Option<String> {
    let cluster = member.cluster();
    let stored = &cluster.members.get(&member.id()).filter(|_| cluster.members.len() > 1)?.peer_urls;
    let given = &member.config().duties.peer_urls;
    // The URL without its scheme.
    let rest = |url: &String| url.split_once("://").map(|(_, rest)| rest.to_owned());
    let has_changed =
        stored.iter().all(|url| !given.contains(url) && given.iter().any(|new| rest(new) == rest(url)));
    has_changed.then(|| {
        format!(
            "The other members still use the stored peer URL {} for this member, but its flags now have \
             another scheme (peer TLS was turned on or off). Run `cairn member update {:x} --peer-urls={}`. \
             That needs a quorum; if there is none, first restart the members with their previous settings.",
            stored.join(","),
            member.id(),
            tty::shell::quoted(&given.join(","))
        )
    })
}
