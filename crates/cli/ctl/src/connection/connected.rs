//! Connects to a cluster with the settings of a command line.

use std::time::Duration;

use api::UnaryRequest;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::scan::ClusterScanner;
use super::waiting;
use crate::base::client::{Client, Error, Settings, settings};
use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::{BAD_CONNECTION, Failure};
use crate::base::output::{Output, Printable};

/// A connected client, with the output format.
pub(crate) struct Connected {
    pub(crate) client: Client,
    pub(crate) output: Output,
    pub(crate) settings: Settings,
    /// The deadline from `--command-timeout`.
    pub(crate) until: Option<Instant>,
    /// How long a long-running command, such as `lock`, waits for the responses to the requests that it sends
    /// before it exits. `None` means no limit, as under the name `etcdctl`.
    pub(crate) max_wait: Option<Duration>,
}

impl Call {
    /// Reads the settings and the format from flags and environment.
    ///
    /// # Errors
    /// A flag or an environment variable is invalid.
    pub(crate) async fn settings(&mut self) -> Result<(Settings, Output), Failure> {
        let settings = settings::read(self).await?;
        Ok((settings, Output::new(&self.flags)?))
    }

    /// The value of `--command-timeout`.
    pub(crate) fn timeout(&self) -> Duration {
        self.flags.duration("command-timeout")
    }

    /// Connects to the cluster.
    ///
    /// # Errors
    /// The settings are invalid, or the connection or the login fails.
    pub(crate) async fn connect(&mut self) -> Result<Connected, Failure> {
        if self.is_for_keys() {
            return Box::pin(connect_checked(self)).await;
        }
        let (settings, output) = self.settings().await?;
        let until = Some(Instant::now() + self.timeout());
        let client = self.client(&settings).await?;
        Ok(Connected { client, output, settings, until, max_wait: None })
    }

    /// As [`Call::connect`], for a command that has no timeout in etcdctl. It waits until a member responds.
    /// Only under the name `cairn` is that wait limited.
    pub(crate) async fn connect_waiting(&mut self) -> Result<Connected, Failure> {
        let (settings, output) = self.settings().await?;
        // Under the name `cairn`, this prints why no endpoint responds, and fails after the limit.
        waiting::for_member(self, &settings).await?;
        let client = self.client(&settings).await?;
        let max_wait = waiting::limit(self);
        let until = max_wait.map(|limit| Instant::now() + limit);
        Ok(Connected { client, output, settings, until, max_wait })
    }

    /// As [`connect`]. Under the name `cairn`, a login that gets no response fails with a diagnosis of the
    /// cause.
    pub(crate) async fn client(&self, settings: &Settings) -> Result<Client, Failure> {
        match Client::connect(settings).await {
            Err(error) if error.is_unavailable() && is_etcdctl_alias(self.command()) => {
                let cause = Box::pin(waiting::diagnose(&ClusterScanner::new(self, settings.clone()))).await;
                Err(Failure::new(BAD_CONNECTION, format!("{error}: {cause}")))
            }
            connected => connected.map_err(|error| Failure::new(BAD_CONNECTION, error)),
        }
    }
}

/// Connects with the given settings, such as those for a single endpoint.
///
/// # Errors
/// The errors of [`Client::connect`], with their exit code.
pub(crate) async fn connect(settings: &Settings) -> Result<Client, Failure> {
    Client::connect(settings).await.map_err(|error| Failure::new(BAD_CONNECTION, error))
}

impl Connected {
    /// Sends a request with the timeout of the command.
    ///
    /// # Errors
    /// The errors of [`Client::call`].
    pub(crate) async fn send<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.client.call(request, self.until).await
    }

    /// Prints a response.
    ///
    /// # Errors
    /// The errors of [`Output::show`].
    pub(crate) fn show(&self, response: &Printable<'_>) -> Result<(), Failure> {
        self.output.show(response)
    }
}

/// Implements [`Call::connect`] for the plain key commands of `cairn`, such as `get` and `put`
/// ([`Call::is_for_keys`]). It checks the cluster's ID, and that the member's data is current.
async fn connect_checked(call: &mut Call) -> Result<Connected, Failure> {
    let cluster = Cluster::connect_to_voter(call).await?;
    cluster.require_current()?;
    let client = match call.name {
        // A watch continues at another endpoint if its member fails, so it needs a client for all endpoints.
        "watch" => connect(&cluster.settings).await?,
        _ => cluster.link().client,
    };
    let until = Some(Instant::now() + cluster.timeout);
    Ok(Connected { client, output: cluster.output, settings: cluster.settings, until, max_wait: None })
}
