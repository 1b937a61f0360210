//! Finds *authors*: the client that wrote a revision or was granted a lease. Only the member or replica that
//! served the client knows the author, so other processes are queried too.

use std::collections::BTreeMap;

use api::cairnpb::Author;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use server::{AuthorQuery, Member, Process};
use service::Call;

use super::cluster;

/// The lookups of one call. A process that has failed is not queried again, so it delays the call only once.
pub(super) struct Search<'a> {
    member: &'a Member,
    call: &'a Call,
    members: Vec<Process>,
    /// The replicas, or None until a lookup needs them. Finding them costs a request to each member.
    replicas: Option<Vec<Process>>,
    /// The processes that have failed, by ID, each as `name: reason`.
    failures: BTreeMap<u64, String>,
    /// Whether the last lookup has found all clients.
    is_complete: bool,
}

impl<'a> Search<'a> {
    pub(super) fn new(member: &'a Member, call: &'a Call) -> Self {
        let members = Process::other_members(member);
        let lost = members.iter().filter(|one| !cluster::may_be_connected(member, one));
        let failures = lost.map(|one| (one.id, format!("{}: not connected", one.name))).collect();
        Search { member, call, members, replicas: None, failures, is_complete: true }
    }

    /// Returns the clients that this or any other process knows, by revision or lease ID. Returns as soon as
    /// all are found.
    pub(super) async fn find(&mut self, query: &AuthorQuery) -> BTreeMap<i64, Author> {
        let mut found = query.run_locally(self.member);
        self.query_remote(self.members.clone(), query, &mut found).await;
        // `without` returns the part of the query that is still unanswered. Replicas are queried only for
        // that.
        if query.without(&found).is_some() {
            if self.replicas.is_none() {
                let sources = self.members.iter().filter(|one| !self.failures.contains_key(&one.id));
                let replicas = cluster::replicas(self.member, self.call, sources).await;
                // A replica is *silent* if it has stopped reporting to its source. Silent replicas are not
                // queried, because a replica that is gone stays listed for a day, and would delay each call.
                let silent = replicas.iter().filter(|one| one.is_silent);
                self.failures.extend(silent.map(|one| (one.id, format!("{}: not reporting", one.name))));
                self.replicas = Some(replicas);
            }
            self.query_remote(self.replicas.clone().unwrap_or_default(), query, &mut found).await;
        }
        self.is_complete = query.without(&found).is_none();
        found
    }

    /// The processes that could not be queried, each as `name: reason`. Empty if the last lookup has found
    /// all clients anyway.
    pub(super) fn unreachable(self) -> Vec<String> {
        let cluster = self.member.cluster();
        // A learner's failure is not reported, because a learner serves no writes.
        let is_needed = |id| !self.is_complete && cluster.members.get(&id).is_none_or(|one| !one.is_learner);
        self.failures.iter().filter(|(id, _)| is_needed(**id)).map(|(_, failure)| failure.clone()).collect()
    }

    async fn query_remote(
        &mut self,
        processes: Vec<Process>,
        query: &AuthorQuery,
        found: &mut BTreeMap<i64, Author>,
    ) {
        let Some(rest) = &query.without(found) else { return };
        let Search { member, call, .. } = *self;
        let usable = processes.into_iter().filter(|one| !self.failures.contains_key(&one.id));
        let query_remote = |process: Process| async move {
            let limit = cluster::timeout_for(member, call, &process);
            (rest.query_remote(member, &process, call.credentials.token.as_deref(), limit).await, process)
        };
        let mut pending = FuturesUnordered::from_iter(usable.map(query_remote));
        while rest.without(found).is_some()
            && let Some((result, Process { id, name, .. })) = pending.next().await
        {
            match result {
                Ok(authors) => found.extend(authors),
                Err(error) => _ = self.failures.insert(id, format!("{name}: {error}")),
            }
        }
    }
}
