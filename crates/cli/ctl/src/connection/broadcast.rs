//! Sends one request to all members and replicas of a cluster, over the connections that
//! [`Cluster::reach_members_and_replicas`] has opened.

use api::UnaryRequest;

use super::cluster::{Cluster, ServerLink};
use super::link::{failure, reason};
use crate::base::client::Error;
use crate::base::failure::{ERROR, Failure};

/// The responses of the whole cluster to one request.
pub(crate) struct Responses<R> {
    /// The responses, each with the name of its server, members first. There is at least one.
    pub(crate) by_name: Vec<(String, R)>,
    /// The members and replicas that did not respond, each as `name: reason`.
    pub(crate) missing: Vec<String>,
    /// Whether a member is among `missing`. A missing replica is no failure: it may have been removed on
    /// purpose, since the cluster still lists a removed replica for a day.
    pub(crate) lacks_member: bool,
}

impl<R> Responses<R> {
    /// Sends the request to all connected `processes` concurrently. A process that fails loses its
    /// connection, so that it does not delay a later request.
    ///
    /// # Errors
    /// No process responds.
    pub(crate) async fn of<Q: UnaryRequest<Response = R> + Clone>(
        cluster: &Cluster,
        processes: &mut [ServerLink],
        request: Q,
    ) -> Result<Self, Failure> {
        let links = processes.iter().filter_map(|one| one.link.as_ref().ok());
        // A result is `None` if its process is much slower than the fastest one.
        let results = cluster.gather(links.map(|link| link.send(request.clone()))).await;
        let mut by_name = Vec::new();
        let mut last_error = None;
        for (process, result) in processes.iter_mut().filter(|one| one.link.is_ok()).zip(results) {
            match result.unwrap_or(Err(Error::Late)) {
                Ok(response) => by_name.push((process.name.clone(), response)),
                Err(error) => process.link = Err(reason(last_error.insert(error).clone())),
            }
        }
        if by_name.is_empty() {
            return Err(last_error.map_or_else(|| Failure::new(ERROR, "no member responds"), failure));
        }
        let missing =
            processes.iter().filter_map(|one| Some(format!("{}: {}", one.name, one.link.as_ref().err()?)));
        let lacks_member = processes.iter().any(|one| !one.is_replica && one.link.is_err());
        Ok(Responses { by_name, missing: missing.collect(), lacks_member })
    }
}

/// Returns the result of a command that has printed its output. It lists the `missing` processes on standard
/// error, and fails if `lacks_member` is set.
pub(crate) fn finish(missing: &[String], lacks_member: bool) -> Result<(), Failure> {
    for process in missing {
        eprintln!("Not included: {process}");
    }
    if lacks_member { Err(Failure::new(ERROR, "this output leaves out a member")) } else { Ok(()) }
}
