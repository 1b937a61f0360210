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

use super::{ANSWER, apart, flow};
use crate::messages::{RpcOutput, stream_body};
use crate::{outgoing, status};

/// The memory of a call while it is sent: a response as it is read, decoded and encoded, and the one before it.
const WINDOW: usize = 4 << 20;

/// Serves the stream within one window of the budget.
pub(crate) async fn diff(
    member: &Arc<Member>,
    call: &Call,
    request: DiffRequest,
) -> Result<RpcOutput, Status> {
    let sending = flow(member, call);
    let permit = sending.reserve(Resource::Responses, WINDOW, 0).await?;
    let caller = LongCall::of(&**member, call, Right::Root).map_err(status::of)?;
    if request.key.is_empty() {
        return Err(status::etcd(Etcd::EmptyKey));
    }
    let current = member.store().current_revision();
    let revision = |asked: i64| if asked <= 0 { current } else { asked };
    let query = DifferencesQuery {
        range: KeyRange::from_request(&request.key, &request.range_end),
        from: revision(request.from_revision),
        to: revision(request.to_revision),
        keys_only: request.keys_only,
        bytes: ANSWER,
    };
    let differing = Differing {
        member: Arc::clone(member),
        caller,
        flow: flow(member, call).started(),
        range_end: request.range_end,
        next: Some(query),
    };
    let body = stream_body(futures_util::stream::unfold(differing, |mut differing| async move {
        let query = differing.next.take()?;
        let answer = differing.answer(query).await;
        Some((answer, differing))
    }));
    Ok(RpcOutput::Body(outgoing::within(member, &sending, Resource::Responses, permit, body)))
}

/// A call of `Diff` between two answers.
struct Differing {
    member: Arc<Member>,
    caller: LongCall,
    flow: Flow,
    range_end: Bytes,
    /// None after the last answer.
    next: Option<DifferencesQuery>,
}

impl Differing {
    async fn answer(&mut self, query: DifferencesQuery) -> Result<DiffResponse, Status> {
        self.caller.check_again(&*self.member).map_err(status::of)?;
        let store = self.member.store().clone();
        let (query, found) = apart(&self.flow, move || {
            let found = store.differences(&query);
            (query, found)
        })
        .await?;
        let found = found.map_err(status::store)?;
        let decoded = |record: Option<Record>| record.map(|record| record.decode());
        let differences = found.found.into_iter();
        let answer = DiffResponse {
            header: Some(self.member.header(0)),
            differences: differences
                .map(|one| Difference { before: decoded(one.before), after: decoded(one.after) })
                .collect(),
            from_revision: query.from,
            to_revision: query.to,
        };
        let range = |from| KeyRange::from_request(&from, &self.range_end);
        self.next = found.next.map(|from| DifferencesQuery { range: range(from), ..query });
        Ok(answer)
    }
}
