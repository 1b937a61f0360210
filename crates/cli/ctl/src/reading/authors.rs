//! Gets the authors of writes from the replicas that a member cannot ask.
//!
//! Only the process that served a write knows its author. A read replica often has no peer URL that the members can reach, but
//! a command can use its client URL.

use api::UnaryRequest;
use futures_util::future::join_all;

use crate::base::sheet;
use crate::connection::cluster::{Cluster, Reached};
use crate::connection::link::reason;

/// The connections of one command to such replicas.
pub(crate) struct Unasked<'a> {
    cluster: &'a Cluster,
    /// None until a response names a process as unreachable.
    replicas: Option<Vec<Reached>>,
}

impl<'a> Unasked<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Unasked { cluster, replicas: None }
    }

    /// Repeats a request at the replicas among the `unreachable` of its response, and removes those that respond from that list.
    pub(crate) async fn ask<Q: UnaryRequest + Clone>(
        &mut self,
        unreachable: &mut Vec<String>,
        request: Q,
    ) -> Vec<Q::Response> {
        // A member gives this reason for the replicas to which it knows no way.
        let is_unasked = |entry: &String| entry.contains(": not asked");
        if !unreachable.iter().any(is_unasked) {
            return Vec::new();
        }
        if self.replicas.is_none() {
            let mut all = self.cluster.reach_everyone().await.unwrap_or_default();
            all.retain(|one| one.is_replica);
            self.replicas = Some(all);
        }
        let names =
            |entry: &str, replica: &Reached| sheet::name(entry).starts_with(&format!("{}: ", replica.name));
        let connected = self.replicas.iter_mut().flatten().filter(|one| one.link.is_ok());
        let wanted =
            Vec::from_iter(connected.filter(|one| unreachable.iter().any(|entry| names(entry, one))));
        let links = wanted.iter().filter_map(|one| one.link.as_ref().ok());
        let results = join_all(links.map(|link| link.ask(request.clone()))).await;
        let mut responses = Vec::new();
        for (replica, result) in wanted.into_iter().zip(results) {
            match result {
                Ok(response) => {
                    unreachable.retain(|entry| !names(entry, replica));
                    responses.push(response);
                }
                Err(error) => replica.link = Err(reason(error)),
            }
        }
        responses
    }
}
