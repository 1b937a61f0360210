//! Decides which watchers can share one watch on the cluster: those with an equal [`Kind`].

use api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use api::key_range::KeyRange;
use bytes::Bytes;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use crate::namespace::Namespace;
use crate::upstream::CREDENTIALS;

/// The settings that watchers must have in common to share a watch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Kind {
    pub(super) watch_metadata: WatchMetadata,
    /// The first key, with the namespace's prefix.
    key: Bytes,
    range_end: Bytes,
    filters: Vec<i32>,
    prev_kv: bool,
}

/// The metadata that affect a client's watches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WatchMetadata(Vec<(&'static str, Bytes)>);

/// The name of the metadata entry with which a client requires a leader.
const HAS_LEADER: &str = "hasleader";

impl WatchMetadata {
    pub(super) fn new(metadata: &MetadataMap) -> WatchMetadata {
        let names = CREDENTIALS.into_iter().chain([HAS_LEADER]);
        let present = names.filter_map(|name| {
            let value = metadata.get(name)?;
            Some((name, Bytes::copy_from_slice(value.as_bytes())))
        });
        WatchMetadata(present.collect())
    }

    /// The metadata for the proxy's own requests to the cluster, on behalf of these watchers.
    pub(super) fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert("client-api-version", MetadataValue::from_static(client::VERSION));
        for (name, value) in &self.0 {
            // This cannot fail, since the values were copied from valid metadata.
            if let Ok(value) = MetadataValue::<Ascii>::try_from(&value[..]) {
                metadata.insert(*name, value);
            }
        }
        metadata
    }
}

impl Kind {
    pub(super) fn new(
        watch_metadata: &WatchMetadata,
        create: &WatchCreateRequest,
        namespace: &Namespace,
    ) -> Kind {
        // For a watch an empty key means the smallest key.
        let smallest = Bytes::from_static(b"\0");
        let key = if create.key.is_empty() { &smallest } else { &create.key };
        // The keys are copied, since a slice would keep the connection's whole receive buffer alive.
        let mut key = Bytes::copy_from_slice(key);
        let mut range_end = Bytes::copy_from_slice(&create.range_end);
        namespace.add_range_prefix(&mut key, &mut range_end);
        let mut filters = create.filters.clone();
        filters.sort_unstable();
        filters.dedup();
        Kind { watch_metadata: watch_metadata.clone(), key, range_end, filters, prev_kv: create.prev_kv }
    }

    /// Whether the watched range can contain no key.
    pub(super) fn is_empty(&self) -> bool {
        KeyRange::from_request(&self.key, &self.range_end).is_empty()
    }

    /// The request for the cluster.
    pub(super) fn create(&self, start_revision: i64) -> WatchCreateRequest {
        WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            start_revision,
            progress_notify: true,
            filters: self.filters.clone(),
            prev_kv: self.prev_kv,
            ..WatchCreateRequest::default()
        }
    }

    /// A range request that needs the same permission as the watch. Its response shows whether the client may
    /// watch these keys.
    pub(super) fn permission_check(&self, serializable: bool) -> RangeRequest {
        RangeRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            limit: 1,
            count_only: true,
            serializable,
            ..RangeRequest::default()
        }
    }
}
