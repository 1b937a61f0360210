//! The requests of an import that change nothing. They name single keys, so they need no permission for the keys in between.

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest};
use api::mvccpb::KeyValue;

use super::formats::Entry;
use super::source::Source;
use crate::failure::Failure;
use crate::inspect::cluster::{Cluster, failure};
use crate::inspect::keys::pages::is_too_long;
use crate::inspect::write::{self, operation};

pub(super) struct Probe<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) source: &'a Source,
    /// The most keys in a request.
    pub(super) batch: usize,
}

impl Probe<'_> {
    /// What the first of these keys are now: as many as fit into a request, and at least one.
    pub(super) async fn read(&self, entries: &[Entry]) -> Result<Vec<Option<KeyValue>>, Failure> {
        let request = |entries: &[Entry]| {
            let reads =
                entries.iter().map(|entry| RangeRequest { key: entry.key.clone(), ..Default::default() });
            TxnRequest {
                success: reads.map(Request::RequestRange).map(operation).collect(),
                ..Default::default()
            }
        };
        let (count, responses) = self.send_first(entries, "read", request).await?;
        if responses.len() != count {
            return Err(Failure::from("the response to a transaction is incomplete".to_owned()));
        }
        let found = responses.into_iter().map(|one| match one.response {
            Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
            _ => None,
        });
        Ok(found.collect())
    }

    /// Fails unless the user may write these keys.
    pub(super) async fn check_permissions(&self, mut entries: &[Entry]) -> Result<(), Failure> {
        let request = |entries: &[Entry]| {
            let puts =
                entries.iter().map(|entry| PutRequest { key: entry.key.clone(), ..Default::default() });
            never_run(puts.map(Request::RequestPut).map(operation).collect())
        };
        while !entries.is_empty() {
            entries = &entries[self.send_first(entries, "write", request).await?.0..];
        }
        Ok(())
    }

    /// Fails unless the members accept a request as large as the one that writes this key.
    pub(super) async fn check_size(&self, entry: &Entry, real: TxnRequest) -> Result<(), Failure> {
        // The same operations, with a read that is as long as the comparison.
        let request = |_: &[Entry]| TxnRequest {
            success: vec![real.failure.clone(); 2].concat(),
            ..never_run(real.success.clone())
        };
        self.send_first(std::slice::from_ref(entry), "write", request).await.map(drop)
    }

    /// Sends the request for as many of the first keys as the members accept, and returns their number with the responses.
    async fn send_first(
        &self,
        entries: &[Entry],
        verb: &str,
        request: impl Fn(&[Entry]) -> TxnRequest,
    ) -> Result<(usize, Vec<ResponseOp>), Failure> {
        let mut count = entries.len().min(self.batch);
        loop {
            let why = match write::send(self.cluster, request(&entries[..count])).await {
                Ok(Some(response)) => return Ok((count, response.responses)),
                Ok(None) => "is too large for --max-request-bytes".to_owned(),
                Err(error) if is_too_long(&error) => "has a value above --max-recv-bytes".to_owned(),
                Err(error) if error.is(api::Error::PermissionDenied) => {
                    format!("is a key that this user has no permission to {verb}")
                }
                Err(error) => return Err(failure(error)),
            };
            if count == 1 {
                return Err(self.source.refusal(&entries[0], &why));
            }
            count /= 2;
        }
    }
}

/// Members check both branches of a transaction. One without comparisons always succeeds.
fn never_run(failure: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { failure, ..TxnRequest::default() }
}
