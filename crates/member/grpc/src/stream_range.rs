//! RangeStream: a long list in chunks, all of one revision.

use std::sync::Arc;

use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::range_request::SortTarget;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use mvcc::Selected;
use server::Member;
use service::Call;
use service::access::LongCall;
use service::flow::Flow;
use service::range::{self, Selection};
use tonic::Status;
use tonic::body::Body;

use crate::long_response::LongResponse;
use crate::sections::Sections;
use crate::{outgoing, status};

/// The number of the field `range_response` of a `RangeStreamResponse`.
const RANGE_RESPONSE: u8 = 1;

/// The number of keys in the first chunk (etcd's number). It is small, so that the chunk arrives soon.
const FIRST_CHUNK: i64 = 10;

/// The state of a stream between two chunks.
struct Progress {
    member: Arc<Member>,
    /// The caller's permission, which is checked again for each chunk.
    caller: LongCall,
    call: Call,
    flow: Flow,
    /// The request for the next chunk. Its key and its limit change after each chunk.
    request: RangeRequest,
    /// The maximum number of keys in the whole stream.
    limit: i64,
    /// The number of keys in the chunks so far.
    sent: i64,
    /// The revision of the first chunk, or 0 before it.
    revision: i64,
    done: bool,
}

/// The chunks of a checked request. Only the last one has the header, `more` and the count.
pub(crate) fn chunks(member: Arc<Member>, caller: LongCall, call: Call, mut request: RangeRequest) -> Body {
    let limit = if request.limit == 0 { i64::MAX } else { request.limit };
    if is_divisible(&request) {
        request.limit = FIRST_CHUNK.min(limit);
    }
    let flow = Flow::of(&*member, &call, &request.key);
    let progress = Progress { member, caller, call, flow, request, limit, sent: 0, revision: 0, done: false };
    let chunks = futures_util::stream::try_unfold(progress, |mut progress| async move {
        Ok::<_, Status>(if progress.done { None } else { Some((progress.next().await?, progress)) })
    });
    outgoing::body(chunks.map_ok(LongResponse::into_pieces).try_flatten())
}

impl Progress {
    async fn next(&mut self) -> Result<LongResponse, Status> {
        let member = &*self.member;
        let flow = &self.flow;
        let selection = range::select(member, &self.request, || flow.clone(), &mut member.now()).await;
        let Selection { selected: mut chunk, permit } = selection.map_err(status::of)?;
        if self.revision == 0 {
            // Later chunks have the revision of the first.
            self.revision = chunk.revision;
            if self.request.revision <= 0 {
                self.request.revision = self.revision;
            }
        }
        self.caller.check_again(member).map_err(status::of)?;
        // The intended size of a chunk in bytes.
        let target = self.member.config().max_request_bytes;
        if is_divisible(&self.request) && shorten(&mut chunk, target) {
            self.request.limit = chunk.records.len() as i64;
        }
        let keys = chunk.records.len();
        let before = self.sent;
        self.sent += keys as i64;
        self.done = !chunk.more || self.sent >= self.limit;
        if self.done {
            // `count` must cover the whole range. The selection began at this chunk's first key, so the keys
            // of earlier chunks are added.
            chunk.count += before;
        } else {
            (chunk.more, chunk.count) = (false, 0);
            // The next chunk begins after this chunk's last key, which has to be read from the store.
            // `read_rows` runs the read, with a size estimate of 0 bytes, and returns `chunk` with the
            // result.
            let read_last = move |chunk: &mut Selected| chunk.records.read(keys.saturating_sub(1)..keys);
            let last;
            (last, chunk) = flow.read_rows(0, chunk, read_last).await.map_err(status::of)?;
            if let Some(last) = last.map_err(status::store)?.last() {
                self.request.key = key_after(&last.key());
            }
        }
        let header = self.done.then(|| self.member.header(self.revision));
        let message = Sections::of(&range::long_body(chunk, header));
        let size = message.length();
        self.call.record(|details| details.bytes += size);
        self.request.limit =
            next_chunk_limit(self.request.limit, size, target).min(self.limit - self.sent).max(1);
        // The budget may still refuse the first chunk. Later chunks use a started flow, which it can only
        // delay.
        let flow = self.flow.clone();
        self.flow = flow.clone().started();
        LongResponse::admit(message.nested(RANGE_RESPONSE), flow, permit).await
    }
}

/// Whether a list can be split into chunks. Each chunk continues after the last key of the previous one, so
/// the list must be sorted by key.
fn is_divisible(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key
}

/// If a chunk has more than twice `target` bytes, shortens it to about `target` by dropping its last keys.
/// Those keys are selected again for the next chunk. Returns false if nothing was dropped.
fn shorten(chunk: &mut Selected, target: usize) -> bool {
    if chunk.records.bytes() <= target.saturating_mul(2) {
        return false;
    }
    let fits = chunk.records.part(0, target).len();
    let is_shorter = fits < chunk.records.len();
    chunk.records.truncate(fits);
    chunk.more |= is_shorter;
    is_shorter
}

/// The smallest key that is greater than `key`.
fn key_after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// The limit of the next chunk: twice or half as many keys if this one was far from the target size.
fn next_chunk_limit(limit: i64, size: usize, target: usize) -> i64 {
    if size < target / 2 {
        limit.saturating_mul(2)
    } else if size > target.saturating_mul(2) {
        (limit / 2).max(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_of_large_values_is_shortened() {
        let chunk = |sizes: &[usize]| {
            let records: Vec<_> = sizes.iter().map(|size| mvcc::Record(vec![0; *size].into())).collect();
            let mut chunk = Selected { revision: 1, records: records.into(), count: 0, more: false };
            assert_eq!(shorten(&mut chunk, 1_000), chunk.more);
            (chunk.records.len(), chunk.more)
        };
        assert_eq!(chunk(&[400; 4]), (4, false));
        assert_eq!(chunk(&[400; 10]), (2, true));
        assert_eq!(chunk(&[9_000, 1]), (1, true));
        assert_eq!(chunk(&[9_000]), (1, false));
    }

    #[test]
    fn chunks_grow_and_shrink_towards_the_target() {
        assert_eq!(next_chunk_limit(10, 10, 100), 20);
        assert_eq!(next_chunk_limit(10, 60, 100), 10);
        assert_eq!(next_chunk_limit(10, 201, 100), 5);
        assert_eq!(next_chunk_limit(1, 1_000, 100), 1);
    }
}
