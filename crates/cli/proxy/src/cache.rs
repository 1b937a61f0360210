//! Caches responses to serializable ranges.
//!
//! A serializable response may be stale, but a client must not see the revision go back. So a cached response
//! is used only until this proxy has returned a newer revision for any read, write, compaction or watch.
//! Writes through other endpoints are visible after [`MAX_AGE`] at most.
//!
//! Responses to clients with credentials are not cached, because the cluster must check their permissions
//! each time. Nor are reads of kept history (compacted revisions that `--keep-history` retains), which other
//! clients must see as compacted.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

/// How long a response may be used.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The most cached responses (etcd's figure).
const MAX_RESPONSES: usize = 2048;
/// The most bytes of cached requests and responses.
const MAX_BYTES: usize = 64 << 20;

/// The cached responses, by their encoded requests.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    responses: HashMap<Bytes, CachedResponse>,
    /// The requests by the age of their responses, the oldest first.
    order: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    /// The number of times that the cache was cleared.
    generation: u64,
}

#[derive(Debug)]
struct CachedResponse {
    encoded: Bytes,
    /// The revision in its header.
    revision: i64,
    cached_at: Instant,
}

impl Cache {
    /// The cached response to a request, if the response has at least `revision` and is younger than
    /// [`MAX_AGE`].
    pub(crate) fn get(&self, request: &Bytes, revision: i64) -> Option<Bytes> {
        self.get_at(request, revision, Instant::now())
    }

    fn get_at(&self, request: &Bytes, revision: i64, now: Instant) -> Option<Bytes> {
        let contents = self.0.lock();
        let response = contents.responses.get(request)?;
        let is_usable = response.revision >= revision && now < response.cached_at + MAX_AGE;
        is_usable.then(|| response.encoded.clone())
    }

    /// The number of times that the cache was cleared. Read it before forwarding a request, and pass it to
    /// [`Cache::put`].
    pub(crate) fn generation(&self) -> u64 {
        self.0.lock().generation
    }

    /// Caches a response, unless the cache was cleared since `generation`. Returns the number of cached
    /// responses.
    pub(crate) fn put(&self, request: &Bytes, encoded: &Bytes, revision: i64, generation: u64) -> usize {
        self.put_at(request, encoded, revision, generation, Instant::now())
    }

    fn put_at(
        &self,
        request: &Bytes,
        encoded: &Bytes,
        revision: i64,
        generation: u64,
        now: Instant,
    ) -> usize {
        let mut contents = self.0.lock();
        let size = request.len() + encoded.len();
        // A very large response is not cached, because it would evict many others.
        if size <= MAX_BYTES / 16 && generation == contents.generation {
            // The bytes are copied, since a slice would keep the connection's whole receive buffer alive.
            let request = Bytes::copy_from_slice(request);
            let encoded = Bytes::copy_from_slice(encoded);
            contents.forget(&request);
            contents.bytes += size;
            contents.order.push_back((now, request.clone()));
            contents.responses.insert(request, CachedResponse { encoded, revision, cached_at: now });
        }
        while let Some((cached_at, request)) = contents.order.front().cloned()
            && (contents.order.len() > MAX_RESPONSES
                || contents.bytes > MAX_BYTES
                || cached_at + MAX_AGE <= now)
        {
            contents.order.pop_front();
            // The request may have been cached again since, and that newer response must stay.
            if contents.responses.get(&request).is_some_and(|response| response.cached_at == cached_at) {
                contents.forget(&request);
            }
        }
        contents.responses.len()
    }

    /// Removes all responses, after a compaction or a change of permissions.
    pub(crate) fn clear(&self) {
        let mut contents = self.0.lock();
        *contents = Contents { generation: contents.generation + 1, ..Contents::default() };
    }
}

impl Contents {
    fn forget(&mut self, request: &Bytes) {
        if let Some(response) = self.responses.remove(request) {
            self.bytes -= request.len() + response.encoded.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: Bytes = Bytes::from_static(b"question");
    const RESPONSE: Bytes = Bytes::from_static(b"answer");

    #[test]
    fn a_response_is_cached_until_a_newer_revision_was_returned() {
        let cache = Cache::default();
        let now = Instant::now();
        assert_eq!(cache.put_at(&REQUEST, &RESPONSE, 7, 0, now), 1);
        assert_eq!(cache.get_at(&REQUEST, 7, now), Some(RESPONSE));
        assert_eq!(cache.get_at(&REQUEST, 8, now), None);
        assert_eq!(cache.get_at(&RESPONSE, 7, now), None);
        assert_eq!(cache.get_at(&REQUEST, 7, now + MAX_AGE), None, "others write, too");
        cache.clear();
        assert_eq!(cache.get_at(&REQUEST, 7, now), None);
        assert_eq!(cache.put_at(&REQUEST, &RESPONSE, 7, 0, now), 0, "it was on its way");
        assert_eq!(cache.put_at(&REQUEST, &RESPONSE, 7, cache.generation(), now), 1);
    }

    #[test]
    fn the_number_of_entries_is_bounded() {
        let cache = Cache::default();
        let now = Instant::now();
        let request = |number: usize| Bytes::from(number.to_be_bytes().to_vec());
        for number in 0..2 * MAX_RESPONSES {
            assert!(cache.put_at(&request(number), &RESPONSE, 1, 0, now) <= MAX_RESPONSES);
        }
        assert_eq!(cache.get_at(&request(0), 1, now), None);
        assert_eq!(cache.get_at(&request(2 * MAX_RESPONSES - 1), 1, now), Some(RESPONSE));
        for _ in 0..2 * MAX_RESPONSES {
            cache.put_at(&REQUEST, &RESPONSE, 1, 0, now);
        }
        assert!(cache.0.lock().order.len() <= MAX_RESPONSES);
        assert_eq!(cache.put_at(&REQUEST, &RESPONSE, 1, 0, now + MAX_AGE), 1, "what is old goes");
        assert_eq!(cache.0.lock().order.len(), 1);
        let large = Bytes::from(vec![0; MAX_BYTES / 20]);
        for number in 0..100 {
            cache.put_at(&request(number), &large, 1, 0, now + MAX_AGE);
            assert!(cache.0.lock().bytes <= MAX_BYTES);
        }
        let huge = Bytes::from(vec![0; MAX_BYTES]);
        cache.put_at(&REQUEST, &huge, 1, 0, now + MAX_AGE);
        assert_ne!(cache.get_at(&REQUEST, 1, now + MAX_AGE), Some(huge));
    }
}
