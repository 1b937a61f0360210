//! The `Clients` RPC: the connections of this process or of the whole cluster, with their watches.

use std::sync::Arc;

use api::KeyRange;
use api::cairnpb::{ClientsRequest, ClientsResponse};
use server::Member;
use service::Call;
use tonic::Status;

use super::cluster::{self, CLIENTS, Gathered};
use crate::record::Observers;
use crate::services::Handlers;

pub(crate) async fn clients(
    handlers: &Handlers,
    call: &Call,
    request: ClientsRequest,
) -> Result<ClientsResponse, Status> {
    let member = &*handlers.member;
    let observers = Arc::clone(&handlers.observers);
    let own_request = request.clone();
    let mut all = server::report(member, move |member| of(member, &observers, &own_request)).await;
    if request.whole_cluster {
        // This process's report is moved out of `all`. It comes back among the gathered reports, and must not
        // be added twice.
        let own = std::mem::take(&mut all);
        let Gathered { reports, missing } =
            cluster::gather_reports(member, call, CLIENTS, &request, own).await;
        reports.into_iter().for_each(|(_, report)| all.add(report, request.connection_limit()));
        all.missing = missing;
    }
    Ok(ClientsResponse { header: Some(member.header(0)), ..all })
}

/// The connections of this process. It visits every watch, so do not call it on a shard.
pub(super) fn of(member: &Member, observers: &Observers, request: &ClientsRequest) -> ClientsResponse {
    // Updating the load history also marks the clients that do not read their responses. `describe` reports
    // that mark below.
    observers.history.update(member, &observers.load);
    let range = KeyRange::prefix(&request.prefix);
    let limit = request.connection_limit();
    let mut found = ClientsResponse::default();
    for connection in member.clients.all() {
        let described = connection.describe(member, &range, request.watch_limit(), usize::MAX);
        if request.prefix.is_empty() || described.watch_count > 0 {
            found.connection_count += 1;
            found.watch_count += described.watch_count;
            found.connections.push(described);
        }
        // The list is cut whenever it has twice the limit, so that its memory stays bounded.
        if found.connections.len() == 2 * limit {
            found.keep_first(limit);
        }
    }
    found.keep_first(limit);
    found
}
