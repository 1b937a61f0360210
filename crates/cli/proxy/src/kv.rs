//! `Range`, with cached answers.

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

/// How often each endpoint is tried for an answer that is new enough.
const ROUNDS: usize = 5;

/// Answers `Range`.
#[derive(Clone)]
pub(crate) struct Ranges {
    pub(crate) upstream: Upstream,
    pub(crate) cache: Arc<Cache>,
    pub(crate) metrics: Metrics,
    /// `--experimental-serializable-ordering`.
    pub(crate) in_order: bool,
}

impl Ranges {
    /// Answers an encoded range.
    ///
    /// # Errors
    /// Those of the cluster, or no member is new enough.
    pub(crate) async fn range(&self, metadata: &MetadataMap, question: Bytes) -> Result<Bytes, Status> {
        let request: RangeRequest = decode(question.clone())?;
        if !request.serializable {
            return self.upstream.ask::<RangeRequest>(metadata, question).await;
        }
        let may_cache =
            !has_credentials(metadata) && !metadata.contains_key(api::tenants::KEPT_HISTORY_HEADER);
        if let Some(answer) = self.cache.get(&question, self.upstream.seen.revision()).filter(|_| may_cache) {
            self.metrics.cache_hits.inc();
            return Ok(answer);
        }
        self.metrics.cache_misses.inc();
        let generation = self.cache.generation();
        let answer = self.ask_serializable(metadata, &question).await?;
        if may_cache {
            let kept = self.cache.put(&question, &answer, header_of(&answer).revision, generation);
            self.metrics.cache_keys.set(i64::try_from(kept).unwrap_or(i64::MAX));
        }
        Ok(answer)
    }

    /// With `in_order`, skips members that are behind earlier answers.
    async fn ask_serializable(&self, metadata: &MetadataMap, question: &Bytes) -> Result<Bytes, Status> {
        let newest = if self.in_order { self.upstream.seen.revision() } else { 0 };
        for _ in 0..=ROUNDS * self.upstream.client.endpoints().len() {
            let answer = self.upstream.ask::<RangeRequest>(metadata, question.clone()).await?;
            if header_of(&answer).revision >= newest {
                return Ok(answer);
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
