//! Lists the tasks of a member that are blocked until an operator acts, for `cairn status` and a metric.

use api::cairnpb::Problem;
use api::problems::Kind;

use crate::member::Member;

/// One problem for each [task that keeps failing](controllers::waits), each recent panic, and each condition
/// that blocks the peer or backup thread. Each message ends with the operator's next step.
pub fn waits(member: &Member) -> Vec<Problem> {
    let mut waits = controllers::waits::current(member);
    let cluster = member.cluster();
    // The members that have not registered at the leader's backup location, and so seem to use another one.
    let unregistered = member.scheduled_backups.status().unregistered;
    for other in cluster.members.values().filter(|other| member.peers().active_since(other.id).is_some()) {
        let apply::Member { id, name, peer_urls, .. } = other;
        // The member is connected, but new connections to it fail.
        if let Some(error) = member.peers().dial_failure(*id) {
            waits.push(format!(
                "Member {name} does not respond at its new peer URL {} ({error}); only connections to its \
                 previous URL still work. Restart {name} so that it listens on the new URL, or restore the \
                 previous URL with `cairn member update {id:x} --peer-urls=URL`.",
                peer_urls.join(",")
            ));
        }
        if unregistered.contains(id) {
            waits.push(format!(
                "Member {name} does not seem to use the same backup location as the leader, so backups will \
                 go elsewhere or stop if it becomes the leader. Give all members the same --backup-url. For \
                 a directory, mount the same shared file system on all of them."
            ));
        }
    }
    let panics = member.panics.reports().into_iter().map(|text| Kind::TaskPanicked.with(text));
    waits.into_iter().map(|text| Kind::TaskBlocked.with(text)).chain(panics).collect()
}
