//! `--preferred-leaders`: translates the names to member IDs for Raft. A leader leaves out the members that
//! it knows to be *cut off*: they reach no quorum, or lack the key of the backups, and would have to resign
//! again.

use apply::Cluster;
use raft::NodeId;

use crate::MembershipHost;

/// The result of the last translation of the names. The thread that ticks Raft owns this value.
#[derive(Default)]
pub(crate) struct PreferredLeaders {
    /// The IDs that were last passed to Raft.
    ids: Vec<NodeId>,
    /// The names that were last reported as unknown.
    unknown: Vec<String>,
}

impl PreferredLeaders {
    pub(crate) fn tick(&mut self, host: &impl MembershipHost) {
        let names = &host.settings().preferred_leaders;
        if names.is_empty() {
            return;
        }
        let cluster = host.cluster();
        let cut_off = if host.raft().is_leader() {
            host.leadership().placement.cut_off.lock().clone()
        } else {
            Vec::new()
        };
        let ids = names.iter().flat_map(|name| ids_of(&cluster, name));
        let ids: Vec<NodeId> = ids.filter(|id| !cut_off.contains(&id.0)).collect();
        if std::mem::replace(&mut self.ids, ids.clone()) != ids {
            host.engine().inbox().call(move |raft| raft.prefer_leaders(&ids));
        }
        // Until this member has published itself, its member list may be incomplete.
        if host.phases().published.is_set() {
            let is_unknown = |name: &&String| ids_of(&cluster, name).next().is_none();
            let unknown: Vec<String> = names.iter().filter(is_unknown).cloned().collect();
            if !unknown.is_empty() && unknown != self.unknown {
                tracing::warn!(
                    names = unknown.join(","),
                    "--preferred-leaders contains names that no member has"
                );
            }
            self.unknown = unknown;
        }
    }
}

/// The IDs of the members with this name. An empty name matches none, since members that have not started
/// have that name.
fn ids_of<'a>(cluster: &'a Cluster, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
    let named = cluster.members.values().filter(move |member| !name.is_empty() && member.name == name.trim());
    named.map(|member| NodeId(member.id))
}
