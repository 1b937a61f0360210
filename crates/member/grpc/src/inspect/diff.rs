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
use crate::messages::{RpcOutput, framed};
use crate::{outgoing, status};

/// The memory of a response as it is read, decoded and encoded.
const PART: usize = 4 << 20;

/// Serves the stream one response at a time, each once there is memory for it.
pub(crate) async fn diff(
    member: &Arc<Member>,
    call: &Call,
    request: DiffRequest,
) -> Result<RpcOutput, Status> {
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
    for revision in [query.from, query.to] {
        service::floors::check_not_skipped(&**member, revision).map_err(status::of)?;
    }
    let differing = Differing {
        member: Arc::clone(member),
        caller,
        flow: flow(member, call),
        range_end: request.range_end,
        next: Some(query),
    };
    let body = outgoing::body(futures_util::stream::unfold(differing, |mut differing| async move {
        let query = differing.next.take()?;
        let answer = differing.part(query).await;
        Some((answer, differing))
    }));
    Ok(RpcOutput::Body(body))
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
    async fn part(&mut self, query: DifferencesQuery) -> Result<Bytes, Status> {
        let permit = self.flow.reserve(Resource::Parts, PART, 0).await?;
        self.flow = self.flow.clone().started();
        Ok(outgoing::charge(framed(&self.answer(query).await?)?, permit))
    }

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
