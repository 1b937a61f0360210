//! Limits the wait for a member, for the commands that have no timeout in etcdctl.

use std::time::Duration;

use api::etcdserverpb::StatusRequest;
use futures_util::future::{join_all, select_ok};
use go_compat::show_duration;
use tokio::time::sleep;

use super::link::no_response_text;
use super::lost_quorum;
use super::scan::ClusterScanner;
use crate::base::client::{Client, Error, Settings};
use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::{BAD_CONNECTION, Failure};

/// The default limit of the wait.
const LIMIT: Duration = Duration::from_secs(20);
/// The pause before each diagnosis, and the timeout of its requests.
const DIAGNOSIS_TIME: Duration = Duration::from_secs(2);
/// The pause between attempts to reach an endpoint.
const RETRY: Duration = Duration::from_millis(250);

/// How long a command waits for a member. Call this after the settings are read. Only the aliases of
/// etcdctl's commands under the name `cairn` have a limit, and `--command-timeout=0` removes it.
pub(super) fn limit(call: &Call) -> Option<Duration> {
    let limit = is_etcdctl_alias(call.command()).then(|| match call.flags.is_given("command-timeout") {
        true => call.timeout(),
        false => LIMIT.max(call.flags.duration("dial-timeout")),
    });
    limit.filter(|limit| !limit.is_zero())
}

/// Waits until an endpoint responds, and meanwhile prints why none does. Fails after the [`limit`].
pub(crate) async fn for_member(call: &Call, settings: &Settings) -> Result<(), Failure> {
    let Some(limit) = limit(call).filter(|_| !settings.endpoints.is_empty()) else { return Ok(()) };
    let scanner = ClusterScanner::new(call, settings.clone());
    let attempts =
        settings.endpoints.iter().map(|endpoint| Box::pin(response(scanner.settings.at(endpoint))));
    let mut cause = None;
    let explaining = async {
        loop {
            sleep(DIAGNOSIS_TIME.min(limit / 2)).await;
            let found = diagnose(&scanner).await;
            if cause.as_ref() != Some(&found) {
                eprintln!("Waiting for up to {}: {found}", show_duration(limit));
            }
            cause = Some(found);
        }
    };
    tokio::select! {
        first = select_ok(attempts) => return Ok(first.map(drop)?),
        () = explaining => {}
        () = sleep(limit) => {}
    }
    let cause = cause.unwrap_or_else(|| no_response_text(&settings.endpoints.join(",")));
    Err(Failure::new(BAD_CONNECTION, format!("context deadline exceeded: {cause}")))
}

/// Retries until the endpoint responds. A refusal, such as of a wrong password, counts as a response, because
/// the command reports it later. Fails if no retry can help.
async fn response(settings: Settings) -> Result<(), Error> {
    let attempt = async || Client::connect(&settings).await?.call(StatusRequest {}, None).await;
    loop {
        match attempt().await {
            Err(error) if error.is_unavailable() => sleep(RETRY).await,
            Err(error @ Error::Settings(_)) => return Err(error),
            _ => return Ok(()),
        }
    }
}

/// Why the endpoints do not respond.
pub(super) async fn diagnose(scanner: &ClusterScanner) -> String {
    let settings = &Settings { dial_timeout: DIAGNOSIS_TIME, ..scanner.settings.clone() };
    let causes = settings.endpoints.iter().map(async |endpoint| {
        // A server that is still starting reports what it waits for.
        if let Some(start) = scanner.why_not_serving(endpoint).await {
            return start;
        }
        let quorum = lost_quorum::report(settings, &scanner.http, endpoint);
        let (connection, quorum) = tokio::join!(client::explain(settings, endpoint), quorum);
        connection.or(quorum).unwrap_or_else(|| no_response_text(endpoint))
    });
    join_all(causes).await.join("; ")
}
