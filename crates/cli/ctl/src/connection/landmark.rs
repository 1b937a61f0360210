//! Parts of a cluster's history by which a command recognizes it on another connection.
//!
//! The cluster ID is not enough: clusters with default settings and restored copies share it. The state at a past revision never
//! changes, so a member that reports another one has another history.

use api::cairnpb::{DiffRequest, Difference};
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use api::undo::PlanSum;
use bytes::Bytes;

use super::differences::{self, range};
use super::link::Link;
use crate::base::client::Error;

/// The keys in one response.
const PAGE: i64 = 500;

/// A request for the past, with the checksum of its response.
#[derive(Clone)]
pub(crate) enum Landmark {
    /// The first key that a revision changed.
    Change(i64, PlanSum),
    /// The differences between two revisions.
    Differences(DiffRequest, PlanSum),
    /// The keys at a revision.
    Keys(RangeRequest, PlanSum),
}

impl Landmark {
    /// The landmark of a revision; none if it cannot be read.
    pub(crate) async fn change(link: &Link, revision: i64) -> Option<Landmark> {
        // Revision 1 has no changes.
        if revision < 2 {
            return None;
        }
        first_change(link, revision).await.ok().map(|sum| Landmark::Change(revision, sum))
    }

    /// Whether a write depends on it. Otherwise it may be compacted before it is checked.
    pub(crate) fn is_required(&self) -> bool {
        !matches!(self, Landmark::Change(..))
    }

    /// Whether the member has it.
    pub(crate) async fn is_at(&self, link: &Link) -> Result<bool, Error> {
        let mut found = PlanSum::default();
        let expected = match self {
            Landmark::Change(revision, expected) => {
                found = first_change(link, *revision).await?;
                expected
            }
            Landmark::Differences(request, expected) => {
                let add = |part: Vec<Difference>| {
                    part.iter().for_each(|difference| add_difference(&mut found, difference));
                    Ok::<(), ()>(())
                };
                let _ = differences::read(link, request.clone(), add).await?;
                expected
            }
            Landmark::Keys(request, expected) => {
                found = read_keys(link, request.clone(), drop).await?;
                expected
            }
        };
        Ok(found == *expected)
    }
}

/// Adds a difference from the revision that was seen to the checksum of a plan.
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
    let (mut request, mut sum) = (RangeRequest { limit: PAGE, ..request }, PlanSum::default());
    loop {
        let page = link.ask(request.clone()).await?;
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
    let request =
        DiffRequest { key, range_end, from_revision: revision, to_revision: revision - 1, keys_only: false };
    let mut sum = PlanSum::default();
    let stop_at_first = |part: Vec<Difference>| {
        let Some(first) = part.first() else { return Ok(()) };
        add_difference(&mut sum, first);
        Err(())
    };
    let _ = differences::read(link, request, stop_at_first).await?;
    Ok(sum)
}
