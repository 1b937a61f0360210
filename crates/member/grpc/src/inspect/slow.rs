//! The `Slow` RPC: the slowest recent requests of this process or of the whole cluster, with their causes.

use std::sync::Arc;

use api::cairnpb::{SlowRequest, SlowResponse};
use api::slowness::explain;
use service::Call;
use tonic::Status;

use super::cluster::{self, Gathered, SLOW};
use crate::services::Handlers;

pub(crate) async fn slow(
    handlers: &Handlers,
    call: &Call,
    request: SlowRequest,
) -> Result<SlowResponse, Status> {
    let member = &*handlers.member;
    let observers = Arc::clone(&handlers.observers);
    let own =
        server::report(member, move |member| observers.history.report(member, &observers.load, &request))
            .await;
    let header = Some(member.header(0));
    // `explain` merges reports and derives the causes. Its second argument lists the processes without a
    // report.
    if !request.whole_cluster {
        return Ok(SlowResponse { header, ..explain([own], Vec::new(), request.request_limit()) });
    }
    let Gathered { reports, missing } = cluster::gather_reports(member, call, SLOW, &request, own).await;
    let all = explain(reports.into_iter().map(|(_, report)| report), missing, request.request_limit());
    // For the whole cluster, the raw measurements of the processes are left out.
    Ok(SlowResponse { header, processes: Vec::new(), ..all })
}
