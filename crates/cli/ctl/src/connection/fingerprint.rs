//! Fingerprints: checksums of parts of a cluster's history, by which a command recognizes the same cluster on
//! another connection.
//!
//! The cluster ID is not enough: clusters with default settings and restored copies share it. The state at a
//! past revision never changes, so a member that reports a different state has a different history.

use api::cairnpb::{DiffRequest, Difference};
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use api::undo::PlanSum;
use bytes::Bytes;

use super::differences::{self, range};
use super::link::Link;
use crate::base::client::Error;

/// The number of keys in one response.
const PAGE: i64 = 500;

/// A request for a past state, with the checksum of its response. A [`PlanSum`] is a checksum of keys and
/// their versions, and also identifies the plan of an undo.
#[derive(Clone)]
pub(crate) enum Fingerprint {
    /// The first key that a revision changed.
    Change(i64, PlanSum),
    /// The differences between two revisions.
    Differences(DiffRequest, PlanSum),
    /// The keys at a revision.
    Keys(RangeRequest, PlanSum),
}

impl Fingerprint {
    /// Reads the fingerprint of the first change in a revision. Returns `None` if it cannot be read.
    pub(crate) async fn change(link: &Link, revision: i64) -> Option<Fingerprint> {
        // Revision 1 has no changes.
        if revision < 2 {
            return None;
        }
        first_change(link, revision).await.ok().map(|sum| Fingerprint::Change(revision, sum))
    }

    /// Whether a write depends on this fingerprint. Once the revisions of a fingerprint are compacted, it
    /// cannot be checked. A new connection is then refused if the fingerprint is required; otherwise the
    /// check is skipped.
    pub(crate) fn is_required(&self) -> bool {
        !matches!(self, Fingerprint::Change(..))
    }

    /// Whether the member behind `link` returns the same checksum.
    pub(crate) async fn is_matched_by(&self, link: &Link) -> Result<bool, Error> {
        let mut found = PlanSum::default();
        let expected = match self {
            Fingerprint::Change(revision, expected) => {
                found = first_change(link, *revision).await?;
                expected
            }
            Fingerprint::Differences(request, expected) => {
                let add = |part: Vec<Difference>| {
                    part.iter().for_each(|difference| add_difference(&mut found, difference));
                    Ok::<(), ()>(())
                };
                let _ = differences::read(link, request.clone(), add).await?;
                expected
            }
            Fingerprint::Keys(request, expected) => {
                found = read_keys(link, request.clone(), drop).await?;
                expected
            }
        };
        Ok(found == *expected)
    }
}

/// Adds a difference to the checksum of a plan. The diff of an undo runs backwards in time, so
/// `difference.before` is the newer version, at revision `seen`, and `difference.after` is the older version
/// that the undo restores (`wanted`).
pub(crate) fn add_difference(sum: &mut PlanSum, difference: &Difference) {
    let [seen, wanted] = [&difference.before, &difference.after]
        .map(|pair| pair.as_ref().map(|pair| (&pair.value[..], pair.mod_revision)));
    if let Some(key) = differences::key(difference) {
        sum.add(key, seen, wanted);
    }
}

/// Passes the keys of a range to `visit` in their order, and returns their checksum.
pub(crate) async fn read_keys(
    link: &Link,
    request: RangeRequest,
    mut visit: impl FnMut(KeyValue),
) -> Result<PlanSum, Error> {
    let mut request = RangeRequest { limit: PAGE, ..request };
    let mut sum = PlanSum::default();
    loop {
        let page = link.send(request.clone()).await?;
        request.key = page.kvs.last().map(|last| [&last.key[..], b"\0"].concat().into()).unwrap_or_default();
        for pair in page.kvs {
            sum.add(&pair.key, Some((&pair.value, pair.mod_revision)), None);
            visit(pair);
        }
        if !page.more {
            return Ok(sum);
        }
    }
}

async fn first_change(link: &Link, revision: i64) -> Result<PlanSum, Error> {
    let (key, range_end) = range(&Bytes::new(), false);
    // The diff runs backwards, as for an undo of this revision, and covers all keys.
    let request =
        DiffRequest { key, range_end, from_revision: revision, to_revision: revision - 1, keys_only: false };
    let mut sum = PlanSum::default();
    // The `Err` of this closure is no failure: it stops the reading after the first difference.
    let stop_at_first = |part: Vec<Difference>| {
        let Some(first) = part.first() else { return Ok(()) };
        add_difference(&mut sum, first);
        Err(())
    };
    let _ = differences::read(link, request, stop_at_first).await?;
    Ok(sum)
}
