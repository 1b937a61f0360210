//! The `Diff` RPC: the keys that differ between two revisions, as a stream.

use std::sync::Arc;

use admission::Resource;
use api::cairnpb::{DiffRequest, DiffResponse, Difference};
use api::error::Error as Etcd;
use bytes::Bytes;
use mvcc::{DifferencesQuery, KeyRange, Record};
use server::Member;
use service::Call;
use service::access::{LongCall, Right};
use service::flow::Flow;
use tonic::Status;

use super::{RESPONSE_BYTES, flow, read_on_worker};
use crate::messages::{RpcOutput, framed};
use crate::{outgoing, status};

/// The memory that is reserved for one response, which is read, decoded and encoded.
const RESPONSE_MEMORY: usize = 4 << 20;

/// Serves the stream one response at a time, each once there is memory for it.
pub(crate) async fn diff(
    member: &Arc<Member>,
    call: &Call,
    request: DiffRequest,
) -> Result<RpcOutput, Status> {
    // The caller needs the role `root`. A `LongCall` can repeat that check while the stream lasts.
    let caller = LongCall::of(&**member, call, Right::Root).map_err(status::of)?;
    if request.key.is_empty() {
        return Err(status::etcd(Etcd::EmptyKey));
    }
    let current = member.store().current_revision();
    let revision = |requested: i64| if requested <= 0 { current } else { requested };
    let query = DifferencesQuery {
        range: KeyRange::from_request(&request.key, &request.range_end),
        from: revision(request.from_revision),
        to: revision(request.to_revision),
        keys_only: request.keys_only,
        bytes: RESPONSE_BYTES,
    };
    for revision in [query.from, query.to] {
        // Refuses a revision that never existed, because a restore or a promotion has skipped it.
        service::floors::check_not_skipped(&**member, revision).map_err(status::of)?;
    }
    let state = DiffStream {
        member: Arc::clone(member),
        caller,
        flow: flow(member, call),
        range_end: request.range_end,
        next: Some(query),
    };
    let body = outgoing::body(futures_util::stream::unfold(state, |mut state| async move {
        let query = state.next.take()?;
        let response = state.part(query).await;
        Some((response, state))
    }));
    Ok(RpcOutput::Body(body))
}

/// The state of a `Diff` stream between two responses.
struct DiffStream {
    member: Arc<Member>,
    caller: LongCall,
    flow: Flow,
    range_end: Bytes,
    /// The query for the next response, or None after the last one.
    next: Option<DifferencesQuery>,
}

impl DiffStream {
    /// Reserves memory, and returns the next response as a gRPC frame that holds the reservation.
    async fn part(&mut self, query: DifferencesQuery) -> Result<Bytes, Status> {
        let permit = self.flow.reserve(Resource::Parts, RESPONSE_MEMORY, 0).await?;
        self.flow = self.flow.clone().started();
        Ok(outgoing::charge(framed(&self.response(query).await?)?, permit))
    }

    async fn response(&mut self, query: DifferencesQuery) -> Result<DiffResponse, Status> {
        // The caller may have lost the role root since the last response.
        self.caller.check_again(&*self.member).map_err(status::of)?;
        let store = self.member.store().clone();
        let (query, found) = read_on_worker(&self.flow, move || {
            let found = store.differences(&query);
            (query, found)
        })
        .await?;
        let found = found.map_err(status::store)?;
        let decoded = |record: Option<Record>| record.map(|record| record.decode());
        let differences = found.found.into_iter();
        let response = DiffResponse {
            header: Some(self.member.header(0)),
            differences: differences
                .map(|one| Difference { before: decoded(one.before), after: decoded(one.after) })
                .collect(),
            from_revision: query.from,
            to_revision: query.to,
        };
        // `found.next` is the key at which the next response begins, if any keys remain.
        let range = |from| KeyRange::from_request(&from, &self.range_end);
        self.next = found.next.map(|from| DifferencesQuery { range: range(from), ..query });
        Ok(response)
    }
}
