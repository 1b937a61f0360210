//! Lease grants and keep-alives.

use anyhow::Result;
use api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::subject::{Settings, Subject};
use crate::client::Connection;
use crate::load::{Caller, Step, closed_loop};
use crate::metric::Sample;

/// Long enough that no lease expires while a row runs.
pub(super) const GRANT: LeaseGrantRequest = LeaseGrantRequest { ttl: 3600, id: 0 };

pub(super) fn grant(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.probe.reset_peak();
    let load =
        closed_loop(&subject.plan(settings), &subject.probe, settings.many(), async |caller: Caller| {
            let mut lease = caller.connection.lease();
            Ok(async move || {
                lease.lease_grant(GRANT).await?;
                Ok(Step::Completed)
            })
        })?;
    subject.sample(&load)
}

pub(super) fn keep_alive(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.probe.reset_peak();
    let load =
        closed_loop(&subject.plan(settings), &subject.probe, settings.many(), async |caller: Caller| {
            renewer(caller.connection).await
        })?;
    subject.sample(&load)
}

/// Grants a lease, and returns a call that renews it on a stream of its own.
pub(super) async fn renewer(connection: Connection) -> Result<impl AsyncFnMut() -> Result<Step, Status>> {
    let mut lease = connection.lease();
    let granted = lease.lease_grant(GRANT).await?.into_inner();
    let (send, requests) = mpsc::unbounded_channel();
    let renewal = LeaseKeepAliveRequest { id: granted.id };
    // etcd sends a stream's headers with its first answer, so the first request must be on its
    // way before the call returns.
    let _ = send.send(renewal);
    let mut answers = lease.lease_keep_alive(UnboundedReceiverStream::new(requests)).await?.into_inner();
    answers.message().await?;
    Ok(async move || {
        send.send(renewal).map_err(|_| Status::unavailable("the keep-alive stream has ended"))?;
        match answers.message().await? {
            Some(answer) if answer.ttl > 0 => Ok(Step::Completed),
            Some(_) => Err(Status::not_found("the lease no longer exists")),
            None => Err(Status::unavailable("the keep-alive stream has ended")),
        }
    })
}
