//! Serves `Range`, from the cache if the request is serializable.

use std::sync::Arc;

use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::cache::Cache;
use crate::metrics::Metrics;
use crate::namespace::decode;
use crate::seen::header_of;
use crate::upstream::{Upstream, has_credentials};

/// The number of retries, for each endpoint, of a range whose response has an older revision than the proxy
/// has already seen.
const ATTEMPTS_PER_ENDPOINT: usize = 5;

/// Serves `Range`.
#[derive(Clone)]
pub(crate) struct Ranges {
    pub(crate) upstream: Upstream,
    pub(crate) cache: Arc<Cache>,
    pub(crate) metrics: Metrics,
    /// `--experimental-serializable-ordering`: no response may have an older revision than an earlier
    /// response.
    pub(crate) in_order: bool,
}

impl Ranges {
    /// Returns the encoded response to an encoded range request.
    ///
    /// # Errors
    /// The cluster returns an error, or no member has reached the newest revision that the proxy has seen.
    pub(crate) async fn range(
        &self,
        metadata: &MetadataMap,
        encoded_request: Bytes,
    ) -> Result<Bytes, Status> {
        let request: RangeRequest = decode(encoded_request.clone())?;
        if !request.serializable {
            return self.upstream.forward_with_keys::<RangeRequest>(metadata, encoded_request).await;
        }
        // Two kinds of request bypass the cache. If a request has credentials, the cluster must check its
        // permissions. If it has `KEPT_HISTORY_HEADER`, it may read compacted revisions that Cairn has kept,
        // which other clients must not get from the cache.
        let may_cache =
            !has_credentials(metadata) && !metadata.contains_key(api::tenants::KEPT_HISTORY_HEADER);
        if let Some(response) =
            self.cache.get(&encoded_request, self.upstream.seen.revision()).filter(|_| may_cache)
        {
            self.metrics.cache_hits.inc();
            return Ok(response);
        }
        self.metrics.cache_misses.inc();
        // The generation changes when the cache is cleared. If the cache is cleared while this request is in
        // flight, `put` sees the old generation and does not store the response.
        let generation = self.cache.generation();
        let response = self.forward_serializable(metadata, &encoded_request).await?;
        if may_cache {
            let cached_count =
                self.cache.put(&encoded_request, &response, header_of(&response).revision, generation);
            self.metrics.cache_keys.set(i64::try_from(cached_count).unwrap_or(i64::MAX));
        }
        Ok(response)
    }

    /// Forwards a serializable range. With `in_order`, retries while the responding member is behind an
    /// earlier response.
    async fn forward_serializable(
        &self,
        metadata: &MetadataMap,
        encoded_request: &Bytes,
    ) -> Result<Bytes, Status> {
        let newest = if self.in_order { self.upstream.seen.revision() } else { 0 };
        for _ in 0..=ATTEMPTS_PER_ENDPOINT * self.upstream.client.endpoints().len() {
            let response =
                self.upstream.forward_with_keys::<RangeRequest>(metadata, encoded_request.clone()).await?;
            if header_of(&response).revision >= newest {
                return Ok(response);
            }
        }
        Err(Status::unknown(
            "etcdclient: no cluster members have a revision higher than the previously received revision",
        ))
    }

    /// Clears the cache.
    pub(crate) fn clear_cache(&self) {
        self.cache.clear();
        self.metrics.cache_keys.set(0);
    }
}
