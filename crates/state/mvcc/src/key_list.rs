//! A long list of keys without values, which is read from a snapshot of the index while it is sent.
//!
//! The index stores common prefixes once, so a copy of the keys could be many times the size of the index.

use std::ops::{ControlFlow, Range};

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::chunks::Chunks;
use crate::index::Index;
use crate::query::{RangeQuery, Records};
use crate::select::{Source, key_record, passes};

/// The list stores every `STRIDE`th key. A read starts its walk at the nearest stored key.
pub(crate) const STRIDE: usize = 64;

/// The keys that match a query, in ascending order.
pub(crate) struct KeyList {
    pub(crate) index: Index,
    /// The revision at which the keys are read.
    pub(crate) at: i64,
    pub(crate) query: RangeQuery,
    /// The length of each record, in bytes.
    pub(crate) lengths: Vec<u32>,
    /// The key at each multiple of [`STRIDE`].
    pub(crate) starts: Vec<Bytes>,
}

impl KeyList {
    /// The memory that the list occupies without the index, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let starts: usize = self.starts.iter().map(|key| size_of::<Bytes>() + key.len()).sum();
        size_of_val(&self.lengths[..]) + starts
    }

    /// The records at these positions.
    pub(crate) fn read(&self, part: Range<usize>) -> Records {
        let Some(start) = self.starts.get(part.start / STRIDE).filter(|_| !part.is_empty()) else {
            return Vec::new();
        };
        let mut records = Vec::with_capacity(part.len());
        let mut chunks = Chunks::default();
        let mut position = part.start / STRIDE * STRIDE;
        // The walk stops at `part.end`, which lies within the query's range, so the walked range needs no
        // upper bound.
        Source::latest(&self.index, self.at, None).visit(&KeyRange::From(start.clone()), |key, version| {
            // Only keys that pass the query's revision filters have a position in the list.
            if passes(&self.query, version) {
                if position >= part.start {
                    records.push(key_record(&mut chunks, key, version));
                }
                position += 1;
            }
            if position < part.end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        records
    }
}
