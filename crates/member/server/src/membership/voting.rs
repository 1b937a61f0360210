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
             moved here, run `etcdctl member update`."
                .to_owned(),
        );
    }
    let names = |ids: Vec<u64>| {
        let cluster = member.cluster();
        let name =
            |id: &u64| cluster.members.get(id).map_or_else(|| format!("{id:x}"), |other| other.name.clone());
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    };
    let mut others = super::identity::with(member, |identity, view| identity.disputed(view));
    others.extend(raft.disputed_leader().filter(|id| !others.contains(id) && raft.leader() == 0));
    (!others.is_empty()).then(|| {
        format!(
            "This member does not vote with {}: one side has an emptied data directory, or the disk of another cluster with \
             the same IDs. Start all members and remove no data; the side without a majority then stops with the reason.",
            names(others)
        )
    })
}
