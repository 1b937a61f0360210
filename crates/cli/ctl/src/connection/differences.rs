//! Requests from a member the keys that differ between two revisions, with Cairn's `Diff` RPC.

use api::Method;
use api::cairnpb::{DiffRequest, DiffResponse, Difference};
use api::key_range::prefix_end;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use futures_util::stream;
use tokio::time::timeout;

use super::link::Link;
use crate::base::client::Error;

/// Returns the key and the range end for all keys with a prefix. With `is_exact`, the range has only the key
/// `prefix` itself.
pub(crate) fn range(prefix: &Bytes, is_exact: bool) -> (Bytes, Bytes) {
    const ZERO: Bytes = Bytes::from_static(b"\0");
    match (is_exact, prefix.is_empty()) {
        (true, _) => (prefix.clone(), Bytes::new()),
        (false, true) => (ZERO, ZERO),
        (false, false) => (prefix.clone(), prefix_end(prefix)),
    }
}

/// Passes each part of the response to `visit`, in the order of keys. The inner result is that of `visit`,
/// whose first error stops the reading.
pub(crate) async fn read<E>(
    link: &Link,
    request: DiffRequest,
    mut visit: impl FnMut(Vec<Difference>) -> Result<(), E>,
) -> Result<Result<(), E>, Error> {
    // `false` means that the call does not require a leader.
    let opening = link.client.open::<_, DiffResponse>(Method::Diff, stream::iter([request]), false);
    let mut parts = timeout(link.timeout, opening).await.map_err(|_| Error::Late)??;
    loop {
        let next = timeout(link.timeout, parts.message()).await.map_err(|_| Error::Late)?;
        let Some(part) = next.map_err(Error::Refused)? else { return Ok(Ok(())) };
        if let Err(stop) = visit(part.differences) {
            return Ok(Err(stop));
        }
    }
}

/// The key that differs.
pub(crate) fn key(difference: &Difference) -> Option<&Bytes> {
    difference.before.as_ref().or(difference.after.as_ref()).map(|pair| &pair.key)
}

/// Whether two versions of a key have the same value and lease, even if their revisions differ.
pub(crate) fn is_same(before: &KeyValue, after: &KeyValue) -> bool {
    (&before.value, before.lease) == (&after.value, after.lease)
}
