//! Fetches the authors of writes directly from replicas, if the member to which the command is connected
//! cannot reach them. An author is the user and the address of the client that wrote.
//!
//! Only the process that served a write knows its author. A replica often has no peer URL that the
//! members can reach, but a command can connect to the replica's client URL.

use api::UnaryRequest;
use futures_util::future::join_all;

use crate::base::human;
use crate::connection::cluster::{Cluster, ServerLink};
use crate::connection::link::reason;

/// One command's connections to the replicas that the member cannot reach.
pub(crate) struct ReplicaAuthors<'a> {
    cluster: &'a Cluster,
    /// The connections are opened only once a response lists a replica as unreachable.
    replicas: Option<Vec<ServerLink>>,
}

impl<'a> ReplicaAuthors<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        ReplicaAuthors { cluster, replicas: None }
    }

    /// Sends `request` directly to replicas. The member has already responded to the same request, and has
    /// listed in `unreachable` the processes that it could not query. Returns the responses of the replicas
    /// on that list, and removes the entry of each replica that has responded.
    pub(crate) async fn send<Q: UnaryRequest + Clone>(
        &mut self,
        unreachable: &mut Vec<String>,
        request: Q,
    ) -> Vec<Q::Response> {
        // A member gives the reason "not asked" for a replica for which it has no peer URL.
        let was_not_queried = |entry: &String| entry.contains(": not asked");
        if !unreachable.iter().any(was_not_queried) {
            return Vec::new();
        }
        if self.replicas.is_none() {
            let mut all = self.cluster.reach_members_and_replicas().await.unwrap_or_default();
            all.retain(|one| one.is_replica);
            self.replicas = Some(all);
        }
        // Whether an entry of `unreachable`, which has the form `name: reason`, is about this replica.
        let is_about = |entry: &str, replica: &ServerLink| {
            human::one_line(entry).starts_with(&format!("{}: ", replica.name))
        };
        let connected = self.replicas.iter_mut().flatten().filter(|one| one.link.is_ok());
        let to_query =
            Vec::from_iter(connected.filter(|one| unreachable.iter().any(|entry| is_about(entry, one))));
        let links = to_query.iter().filter_map(|one| one.link.as_ref().ok());
        let results = join_all(links.map(|link| link.send(request.clone()))).await;
        let mut responses = Vec::new();
        for (replica, result) in to_query.into_iter().zip(results) {
            match result {
                Ok(response) => {
                    unreachable.retain(|entry| !is_about(entry, replica));
                    responses.push(response);
                }
                Err(error) => replica.link = Err(reason(error)),
            }
        }
        responses
    }
}
