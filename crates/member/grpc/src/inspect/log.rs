//! The `Log` RPC, which lists who changed what, with one *entry* for each revision. [`change_log`] reads the
//! entries from the store. This file adds the time of each entry and its *author*, the client that wrote it,
//! as far as members and replicas remember them.

use std::sync::Arc;

use api::cairnpb::{LogRequest, LogResponse};
use api::error::Error as Etcd;
use server::{AuthorQuery, Member};
use service::Call;
use tonic::Status;

use super::authors::Search;
use super::{RESPONSE_BYTES, flow, limit, read_on_worker};
use crate::status;

/// The most excluded prefixes and kinds in a filter. There is a limit because each is compared with every key
/// that is read.
const MAX_CONDITIONS: usize = 256;

pub(crate) async fn log(
    member: &Arc<Member>,
    call: &Call,
    request: LogRequest,
) -> Result<LogResponse, Status> {
    let flow = flow(member, call);
    member.linearize().await.map_err(status::server)?;
    let store = member.store().clone();
    let current = store.current_revision();
    if request
        .filter
        .as_ref()
        .is_some_and(|filter| filter.excluded.len() + filter.kinds.len() > MAX_CONDITIONS)
    {
        return Err(Status::invalid_argument(format!(
            "a filter may have at most {MAX_CONDITIONS} excluded prefixes and kinds together"
        )));
    }
    if request.to_revision > current {
        return Err(status::etcd(Etcd::FutureRev));
    }
    let read = move || change_log::page(&store, &request, current, (limit(request.limit), RESPONSE_BYTES));
    let mut response = read_on_worker(&flow, read).await?.map_err(status::store)?;
    for entry in &mut response.entries {
        entry.time = member.time_index().written(entry.revision).unwrap_or(0);
        // If the revocation or the expiry of a lease has created this revision, the entry names that lease.
        if let Some(end) = member.authors.lease_end(entry.revision) {
            (entry.lease, entry.lease_expired) = (end.lease, end.has_expired);
        }
    }
    let by_clients = response.entries.iter().filter(|entry| !entry.lease_expired);
    let revisions: Vec<i64> = by_clients.map(|entry| entry.revision).collect();
    // Only the process that served a write knows its author, so the search queries the other processes too.
    let mut search = Search::new(member, call);
    let mut authors = search.find(&AuthorQuery::writers(member, revisions)).await;
    for entry in &mut response.entries {
        entry.author = authors.remove(&entry.revision);
    }
    Ok(LogResponse { header: Some(member.header(current)), unreachable: search.unreachable(), ..response })
}
