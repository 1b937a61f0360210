//! Revisions by their time.

use std::time::{SystemTime, UNIX_EPOCH};

use api::cairnpb::{MomentRequest, OverviewRequest};
use tokio::time::Instant;

use crate::client::Error;
use crate::command::Call;
use crate::connected::{Connected, connect};
use crate::failure::{ERROR, Failure};
use crate::when;

/// Seconds since 1970.
pub(super) fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// The revision that a flag names by its number or by a time.
///
/// # Errors
/// It is neither, or no member knows what was current then.
pub(super) async fn revision(
    call: &Call,
    connected: &Connected,
    flag: &str,
    text: &str,
) -> Result<i64, Failure> {
    if let Ok(revision) = text.parse::<i64>() {
        return match revision {
            1.. => Ok(revision),
            _ => Err(Failure::args(format!("--{flag}: revisions begin at 1"))),
        };
    }
    let time = when(text, now()).map_err(|message| Failure::args(format!("--{flag}: {message}")))?;
    if time > now() {
        return Err(Failure::args(format!("--{flag}: {text} is yet to come")));
    }
    let question = MomentRequest { time, revision: 0 };
    let first = match connected.ask_anew(call, question).await {
        Ok(answer) => return Ok(answer.revision),
        Err(error) => failure(error),
    };
    // A member knows the times at which it ran. Another one may have run then.
    for endpoint in connected.client.endpoints().iter().skip(1) {
        if let Ok(client) = connect(&connected.settings.at(endpoint)).await
            && let Ok(answer) = client.ask(question, Some(Instant::now() + call.timeout())).await
        {
            return Ok(answer.revision);
        }
    }
    Err(first)
}

/// An error of a call that etcd does not have.
pub(super) fn failure(error: Error) -> Failure {
    match &error {
        Error::Refused(status) if status.message().starts_with("unknown service cairnpb") => Failure::new(
            ERROR,
            "this server does not know the call: it is etcd, or an earlier version of Cairn",
        ),
        _ if error.is(api::Error::UserEmpty) => {
            Failure::new(ERROR, "authentication is on: say who you are, such as --user root")
        }
        _ if error.is(api::Error::PermissionDenied) => {
            Failure::new(ERROR, "permission denied: this takes the role root")
        }
        // Cairn's own words need no code beside them.
        Error::Refused(status) if status.message().starts_with("this member ") => {
            Failure::new(ERROR, status.message())
        }
        _ => error.into(),
    }
}

/// As [`failure`], for a revision that may be compacted: says which one is the oldest.
pub(super) async fn compacted(call: &Call, connected: &Connected, error: Error) -> Failure {
    if !error.is(api::Error::Compacted) {
        return failure(error);
    }
    match connected.ask_anew(call, OverviewRequest {}).await {
        Ok(overview) => Failure::new(
            ERROR,
            format!(
                "what was there before revision {} is compacted; a backup may have it, see `cairn backup get --help`",
                overview.compact_revision
            ),
        ),
        Err(_) => error.into(),
    }
}
