//! `--preferred-leaders`: translates the names to ids for raft, whenever the member list changes.

use std::sync::Arc;

use apply::Cluster;
use raft::NodeId;

use crate::LocalMember;

/// The last translation, which the clock thread owns.
#[derive(Default)]
pub(crate) struct PreferredLeaders {
    cluster: Option<Arc<Cluster>>,
    /// The names that were last reported as unknown.
    unknown: Vec<String>,
}

impl PreferredLeaders {
    pub(crate) fn tick(&mut self, host: &impl LocalMember) {
        let names = &host.settings().preferred_leaders;
        if names.is_empty() {
            return;
        }
        let cluster = host.cluster();
        if self.cluster.replace(Arc::clone(&cluster)).is_none_or(|before| !Arc::ptr_eq(&before, &cluster)) {
            let ids: Vec<NodeId> = names.iter().flat_map(|name| ids_of(&cluster, name)).collect();
            host.engine().inbox().call(move |raft| raft.prefer_leaders(&ids));
        }
        // Before that, the member list may be incomplete.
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

/// A member that has not started yet has an empty name.
fn ids_of<'a>(cluster: &'a Cluster, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
    let named = cluster.members.values().filter(move |member| !name.is_empty() && member.name == name.trim());
    named.map(|member| NodeId(member.id))
}
