//! Sends one request to all members and replicas of [`Cluster::reach_everyone`].

use api::UnaryRequest;

use super::cluster::{Cluster, Reached};
use super::link::{failure, reason};
use crate::base::client::Error;
use crate::base::failure::{ERROR, Failure};

/// The responses of the whole cluster to one request.
pub(crate) struct Responses<R> {
    /// Each with the name of its process, members first. There is at least one.
    pub(crate) by_name: Vec<(String, R)>,
    /// The members and replicas that have sent none, each as `name: reason`.
    pub(crate) missing: Vec<String>,
    /// Whether a member is among the missing. A replica may have been removed on purpose, and is still listed for a day.
    pub(crate) lacks_member: bool,
}

impl<R> Responses<R> {
    /// Asks all `processes` that are connected, at once. One that fails loses its connection, so that it does not delay a
    /// later request.
    ///
    /// # Errors
    /// No process responds.
    pub(crate) async fn of<Q: UnaryRequest<Response = R> + Clone>(
        cluster: &Cluster,
        processes: &mut [Reached],
        request: Q,
    ) -> Result<Self, Failure> {
        let links = processes.iter().filter_map(|one| one.link.as_ref().ok());
        let results = cluster.gather(links.map(|link| link.ask(request.clone()))).await;
        let (mut by_name, mut refusal) = (Vec::new(), None);
        for (process, result) in processes.iter_mut().filter(|one| one.link.is_ok()).zip(results) {
            match result.unwrap_or(Err(Error::Late)) {
                Ok(response) => by_name.push((process.name.clone(), response)),
                Err(error) => process.link = Err(reason(refusal.insert(error).clone())),
            }
        }
        if by_name.is_empty() {
            return Err(refusal.map_or_else(|| Failure::new(ERROR, "no member responds"), failure));
        }
        let missing =
            processes.iter().filter_map(|one| Some(format!("{}: {}", one.name, one.link.as_ref().err()?)));
        let lacks_member = processes.iter().any(|one| !one.is_replica && one.link.is_err());
        Ok(Responses { by_name, missing: missing.collect(), lacks_member })
    }
}

/// The result of a command that has printed its answer. It names the `missing` processes, and fails if it `lacks_member`.
pub(crate) fn finish(missing: &[String], lacks_member: bool) -> Result<(), Failure> {
    for process in missing {
        eprintln!("Not included: {process}");
    }
    if lacks_member { Err(Failure::new(ERROR, "this output leaves out a member")) } else { Ok(()) }
}
