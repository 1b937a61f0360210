//! Adds to each entry of the console's change log the `cairn undo` command that reverts it. The page adds
//! only the flags for the connection.

use api::cairnpb::{LogEntry, LogResponse};
use change_log::undo::{Command, Keys, key_count};
use http::{Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::endpoints::error;

const SKIPS_LOCKS: &str = "It skips the keys of locks and elections, and keys whose lease has expired.";
const SKIPS_LEASED: &str = "It skips keys with a lease, which may be locks, unless you add --include-leased.";

/// Adds the field `undo` to each entry in the gateway's response to `Log`. An error response passes
/// unchanged.
pub(crate) async fn with_commands(response: Response<Body>) -> Response<Body> {
    if response.status() != StatusCode::OK {
        return response;
    }
    let (head, body) = response.into_parts();
    match body.collect().await.ok().and_then(|body| add_commands(&body.to_bytes())) {
        Some(text) => Response::from_parts(head, Body::new(Full::new(bytes::Bytes::from(text)))),
        None => error(StatusCode::INTERNAL_SERVER_ERROR, "the response of the Log RPC is incomplete")
            .map(|text| Body::new(Full::new(text))),
    }
}

fn add_commands(text: &[u8]) -> Option<String> {
    let log: LogResponse = crate::json::parse_response(api::Method::Log, text)?;
    let mut page: Value = serde_json::from_slice(text).ok()?;
    let shown = page.get_mut("entries").and_then(Value::as_array_mut).into_iter().flatten();
    for (shown, entry) in shown.filter_map(Value::as_object_mut).zip(&log.entries) {
        shown.extend(undo(entry).map(|undo| ("undo".to_owned(), undo)));
    }
    Some(page.to_string())
}

fn undo(entry: &LogEntry) -> Option<Value> {
    // The closure decides whether a key prefix is the `--etcd-prefix` of a Kubernetes API server. Only the
    // default, `/registry/`, counts here.
    let mut command = Command::of_entry(entry, |root| root == kubernetes::ROOT.as_bytes())?;
    let note = match command.keys {
        // The command restores a whole Kubernetes Namespace or CustomResourceDefinition, and needs no note.
        Keys::Container(_) => None,
        // The entry is the revocation or expiry of a lease, and needs no note.
        _ if entry.lease != 0 => None,
        // All changes of the entry are deletions. As with the console's Undo button, the command restores the
        // keys with their leases, if those leases are still alive.
        _ if entry.deleted == key_count(entry) => {
            command.flags.push("--include-leased".to_owned());
            Some(SKIPS_LOCKS)
        }
        _ => Some(SKIPS_LEASED),
    };
    // The page inserts the flags for the connection between these two parts of the command line.
    let (before, after) = command.around_connection();
    Some(json!({ "before": before, "after": after, "note": note }))
}
