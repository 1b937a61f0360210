//! Range queries and their results.

use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::key_range::KeyRange;

use crate::index::Direction;
use crate::record::Record;

/// The records of a result.
pub type Records = Vec<Record>;

/// A range query. The fields have the meaning of those in etcd's `RangeRequest`; a revision filter of 0 is
/// turned off.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    /// The keys to read.
    pub range: KeyRange,
    /// The revision to read at; the current one if 0 or less.
    pub revision: i64,
    /// Maximum number of records after filters and sorting; unlimited if 0 or less.
    pub limit: i64,
    /// The order of the result. `None` is key order; [`SortOrder::None`] with a target other than the key is
    /// ascending. Records that compare equal stay in key order.
    pub sort: Option<(SortTarget, SortOrder)>,
    /// Leaves out keys last changed before this revision.
    pub min_mod_revision: i64,
    /// Leaves out keys last changed after this revision.
    pub max_mod_revision: i64,
    /// Leaves out keys created before this revision.
    pub min_create_revision: i64,
    /// Leaves out keys created after this revision.
    pub max_create_revision: i64,
    /// Leaves out the values. Only the index is read then, unless the order is by value.
    pub keys_only: bool,
    /// Returns only the count.
    pub count_only: bool,
}

impl RangeQuery {
    /// All keys in the range at the current revision.
    pub fn new(range: KeyRange) -> RangeQuery {
        RangeQuery {
            range,
            revision: 0,
            limit: 0,
            sort: None,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
            keys_only: false,
            count_only: false,
        }
    }

    /// Whether the result is in the order of the index.
    pub(crate) fn is_key_order(&self) -> bool {
        self.target() == SortTarget::Key && self.order() != SortOrder::Descend
    }

    /// The order in which the index is read.
    pub(crate) fn direction(&self) -> Direction {
        match self.sort {
            Some((SortTarget::Key, SortOrder::Descend)) => Direction::Descending,
            _ => Direction::Ascending,
        }
    }

    pub(crate) fn target(&self) -> SortTarget {
        self.sort.map_or(SortTarget::Key, |(target, _)| target)
    }

    pub(crate) fn order(&self) -> SortOrder {
        self.sort.map_or(SortOrder::None, |(_, order)| order)
    }

    /// The maximum number of records; `usize::MAX` if the query has no limit.
    pub(crate) fn max_records(&self) -> usize {
        usize::try_from(self.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX)
    }

    pub(crate) fn has_filters(&self) -> bool {
        self.min_mod_revision != 0
            || self.max_mod_revision != 0
            || self.min_create_revision != 0
            || self.max_create_revision != 0
    }

    /// The most live keys that the query must visit. With a limit, sorted by key and without filters, that is
    /// the limit plus one: the extra key shows whether more keys follow. Otherwise it is unbounded.
    pub fn keys_to_visit(&self) -> usize {
        match usize::try_from(self.limit) {
            Ok(limit) if limit > 0 && self.target() == SortTarget::Key && !self.has_filters() => {
                limit.saturating_add(1)
            }
            _ => usize::MAX,
        }
    }
}

/// The result of a [`RangeQuery`].
#[derive(Clone, Debug)]
pub struct RangeResult {
    /// The current revision when the read began, whatever revision was read.
    pub revision: i64,
    /// The requested records, in order.
    pub records: Records,
    /// The number of keys in the range at the requested revision, before filters and limit.
    pub count: i64,
    /// Whether the limit left records out.
    pub more: bool,
}
