//! The requests of an import that change nothing: reads of the current keys, and checks of permissions and
//! sizes. They all work without a permission for the keys that lie between the file's keys.

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;

use super::formats::Entry;
use super::source::Source;
use crate::base::failure::Failure;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::reading::pages::is_too_long;
use crate::writing::write::{self, operation};

/// The requests that are in flight at once.
const CONCURRENT: usize = 8;

/// The state in the cluster of a key in the file. The value is not kept, since it can be much longer than the
/// value in the file.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) has_same_value: bool,
    /// The size of the key and its value, in bytes.
    pub(super) size: usize,
    pub(super) mod_revision: i64,
    pub(super) lease: i64,
}

/// Sends the reads and the checks for the keys of the file `source`.
pub(super) struct Probe<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) source: &'a Source,
    /// The most keys in a request.
    pub(super) batch: usize,
    /// Whether the user is assumed to have the permission to read all keys. Only then is a single range
    /// request tried first, in `is_vacant`.
    pub(super) may_read_all: bool,
}

impl Probe<'_> {
    /// Reads the current state of these keys.
    pub(super) async fn read(&self, entries: &[Entry]) -> Result<Vec<Option<Found>>, Failure> {
        if self.may_read_all && self.is_vacant(entries).await {
            return Ok(vec![None; entries.len()]);
        }
        let request = |entries: &[Entry]| {
            let reads =
                entries.iter().map(|entry| RangeRequest { key: entry.key.clone(), ..Default::default() });
            TxnRequest {
                success: reads.map(Request::RequestRange).map(operation).collect(),
                ..Default::default()
            }
        };
        let found = self.send_all(entries, "read", request).await?;
        if found.len() != entries.len() {
            return Err(Failure::from(
                "nothing was written: the member's response to a read transaction lacks results for some \
                 keys; run the import again"
                    .to_owned(),
            ));
        }
        Ok(found)
    }

    /// Whether the range from the least to the greatest of these keys is empty, as in an import to a new
    /// prefix.
    async fn is_vacant(&self, entries: &[Entry]) -> bool {
        let keys = || entries.iter().map(|entry| &entry.key);
        let Some((least, greatest)) = keys().min().zip(keys().max()) else { return true };
        let key = least.clone();
        let range_end = [greatest, &b"\0"[..]].concat().into();
        let count = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        self.cluster.send(count).await.is_ok_and(|range| range.count == 0)
    }

    /// Fails unless the user may write these keys.
    pub(super) async fn check_permissions(&self, entries: &[Entry]) -> Result<(), Failure> {
        let request = |entries: &[Entry]| {
            let puts =
                entries.iter().map(|entry| PutRequest { key: entry.key.clone(), ..Default::default() });
            never_run(puts.map(Request::RequestPut).map(operation).collect())
        };
        self.send_all(entries, "write", request).await.map(drop)
    }

    /// Fails unless the members accept a request as large as the one that writes this key.
    pub(super) async fn check_size(&self, entry: &Entry, real: TxnRequest) -> Result<(), Failure> {
        // `real`, the transaction that will write the key, has a comparison, a write (`success`) and a read
        // (`failure`). The test request has the write in the branch that never runs, and no comparison. A
        // second copy of the read makes up for the comparison's bytes, so that both requests are about
        // equally large.
        let request = |_: &[Entry]| TxnRequest {
            success: vec![real.failure.clone(); 2].concat(),
            ..never_run(real.success.clone())
        };
        self.send_first(1, std::slice::from_ref(entry), "write", request).await.map(drop)
    }

    /// Sends the requests for all keys, several at once. Returns what they have read, or the failure of the
    /// first key that has one.
    async fn send_all(
        &self,
        entries: &[Entry],
        verb: &str,
        request: impl Fn(&[Entry]) -> TxnRequest,
    ) -> Result<Vec<Option<Found>>, Failure> {
        let request = &request;
        let in_flight = entries.len().div_ceil(self.batch).min(CONCURRENT);
        let batches = entries.chunks(self.batch).map(|mut rest| async move {
            let mut all = Vec::new();
            while !rest.is_empty() {
                let (count, responses) = self.send_first(in_flight, rest, verb, request).await?;
                all.extend(rest.iter().zip(responses).map(|(entry, response)| found(entry, response)));
                rest = &rest[count..];
            }
            Ok(all)
        });
        stream::iter(batches).buffered(CONCURRENT).try_concat().await
    }

    /// Sends the request for as many of the first keys as the members accept, and returns their number with
    /// the responses. `in_flight` is the number of concurrent requests, and `verb` names the permission in an
    /// error message.
    async fn send_first(
        &self,
        in_flight: usize,
        entries: &[Entry],
        verb: &str,
        request: impl Fn(&[Entry]) -> TxnRequest,
    ) -> Result<(usize, Vec<ResponseOp>), Failure> {
        let mut count = entries.len();
        loop {
            let encoded = request(&entries[..count]).encode_to_vec();
            let why = match write::send::<TxnRequest>(self.cluster, in_flight, encoded).await {
                Ok(Some(response)) => return Ok((count, response.responses)),
                Ok(None) => "is too large for --max-request-bytes".to_owned(),
                Err(error) if is_too_long(&error) => {
                    "has a value in the cluster that is larger than --max-recv-bytes; raise that flag"
                        .to_owned()
                }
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

fn found(entry: &Entry, response: ResponseOp) -> Option<Found> {
    let Response::ResponseRange(range) = response.response? else { return None };
    range.kvs.first().map(|now| Found {
        has_same_value: now.value == entry.value,
        size: now.key.len() + now.value.len(),
        mod_revision: now.mod_revision,
        lease: now.lease,
    })
}

/// Builds a transaction whose operations the members check, but never run. Members check both branches, and a
/// transaction without comparisons always takes the success branch.
fn never_run(failure: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { failure, ..TxnRequest::default() }
}
