//! Connects to a cluster with the settings of a command line.

use std::time::Duration;

use api::UnaryRequest;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::survey::Surveyor;
use super::waiting;
use crate::base::client::{Client, Error, Settings, settings};
use crate::base::command::{Call, is_borrowed};
use crate::base::failure::{BAD_CONNECTION, Failure};
use crate::base::output::{Output, Printable};

/// A connected client, with the output format.
pub(crate) struct Connected {
    pub(crate) client: Client,
    pub(crate) output: Output,
    pub(crate) settings: Settings,
    /// The deadline from `--command-timeout`.
    pub(crate) until: Option<Instant>,
    /// How long a command that lasts waits for a member when it ends. `etcdctl` has no limit.
    pub(crate) patience: Option<Duration>,
}

impl Call {
    /// Reads the settings and the format from flags and environment.
    ///
    /// # Errors
    /// They are invalid.
    pub(crate) async fn settings(&mut self) -> Result<(Settings, Output), Failure> {
        let settings = settings::read(self).await?;
        Ok((settings, Output::new(&self.flags)?))
    }

    /// `--command-timeout`.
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
        Ok(Connected { client, output, settings, until, patience: None })
    }

    /// As [`Call::connect`], for a command that has no timeout in etcdctl. Only `cairn` gives it a deadline.
    pub(crate) async fn connect_patiently(&mut self) -> Result<Connected, Failure> {
        let (settings, output) = self.settings().await?;
        waiting::for_member(self, &settings).await?;
        let client = self.client(&settings).await?;
        let patience = waiting::limit(self);
        let until = patience.map(|limit| Instant::now() + limit);
        Ok(Connected { client, output, settings, until, patience })
    }

    /// As [`connect`]. `cairn` adds why a login got no response.
    pub(crate) async fn client(&self, settings: &Settings) -> Result<Client, Failure> {
        match Client::connect(settings).await {
            Err(error) if error.is_unavailable() && is_borrowed(self.command()) => {
                let cause = Box::pin(waiting::diagnose(&Surveyor::new(self, settings.clone()))).await;
                Err(Failure::new(BAD_CONNECTION, format!("{error}: {cause}")))
            }
            connected => connected.map_err(|error| Failure::new(BAD_CONNECTION, error)),
        }
    }
}

/// Connects with other settings.
///
/// # Errors
/// Those of [`Client::connect`], with their exit code.
pub(crate) async fn connect(settings: &Settings) -> Result<Client, Failure> {
    Client::connect(settings).await.map_err(|error| Failure::new(BAD_CONNECTION, error))
}

impl Connected {
    /// Sends a request with the timeout of the command.
    ///
    /// # Errors
    /// Those of [`Client::ask`].
    pub(crate) async fn ask<Q: UnaryRequest>(&self, question: Q) -> Result<Q::Response, Error> {
        self.client.ask(question, self.until).await
    }

    /// Prints a response.
    ///
    /// # Errors
    /// Those of [`Output::show`].
    pub(crate) fn show(&self, answer: &Printable<'_>) -> Result<(), Failure> {
        self.output.show(answer)
    }
}

/// [`Call::connect`] for the commands for keys, which check the cluster.
async fn connect_checked(call: &mut Call) -> Result<Connected, Failure> {
    let cluster = Cluster::connect_to_voter(call).await?;
    cluster.require_current()?;
    let client = match call.name {
        // It continues at another endpoint if its member fails.
        "watch" => connect(&cluster.settings).await?,
        _ => cluster.link().client,
    };
    let until = Some(Instant::now() + cluster.timeout);
    Ok(Connected { client, output: cluster.output, settings: cluster.settings, until, patience: None })
}
