//! Reads the keys with a prefix in responses of a bounded size.

use std::time::{Duration, Instant};

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::key_range::prefix_end;
use bytes::Bytes;

use super::point_in_time;
use crate::base::client::Error;
use crate::base::failure::Failure;
use crate::base::human;
use crate::connection::cluster::Cluster;
use crate::connection::differences;

/// The number of keys in the first page. Later pages double, up to [`MAX_KEYS`] keys or about [`PAGE_BYTES`]
/// bytes.
const FIRST_KEYS: i64 = 16;
/// The most keys in a page. The limit is high because etcd counts all remaining keys for each page, which
/// makes many short pages slow.
const MAX_KEYS: i64 = 10_000;
const PAGE_BYTES: i64 = 2 << 20;

/// The size in bytes of the next page, after a page of `bytes` that needed the time `took`. On a slow
/// network, the size is reduced to what can arrive in half of the timeout.
fn next_bytes(bytes: usize, took: Duration, timeout: Duration) -> i64 {
    ((bytes as f64 * timeout.div_duration_f64(2 * took)) as i64).clamp(PAGE_BYTES / 8, PAGE_BYTES)
}

/// Whether an error means that the response exceeded `--max-recv-bytes`. tonic reports that only in the
/// error's text.
pub(crate) fn is_too_long(error: &Error) -> bool {
    matches!(error, Error::Refused(status) if status.message().contains("decoded message length too large"))
}

/// A reader of all keys with a prefix, which adapts the page size to the values and the network.
pub(crate) struct Pages<'a> {
    cluster: &'a Cluster,
    prefix: Bytes,
    /// The request for the next page.
    pub(crate) request: RangeRequest,
    has_more: bool,
    /// Whether the next page has twice the keys of the last.
    is_growing: bool,
}

impl<'a> Pages<'a> {
    pub(crate) fn new(cluster: &'a Cluster, prefix: &Bytes) -> Pages<'a> {
        // The range of all keys with the prefix.
        let (key, range_end) = differences::range(prefix, false);
        // A learner refuses linearizable reads, but it has just confirmed with a quorum that it is up to
        // date.
        let serializable = cluster.link().is_learner();
        let request = RangeRequest { key, range_end, limit: FIRST_KEYS, serializable, ..Default::default() };
        Pages { cluster, prefix: prefix.clone(), request, has_more: true, is_growing: true }
    }

    /// Reads the next page, or returns `None` after the last one. The first page may be empty.
    pub(crate) async fn read(&mut self) -> Result<Option<RangeResponse>, Error> {
        if !self.has_more {
            return Ok(None);
        }
        let began = Instant::now();
        let page = loop {
            match self.cluster.send(self.request.clone()).await {
                // The limit was raised while the values were small, and this page has large values. So the
                // page is requested again with fewer keys.
                Err(error) if is_too_long(&error) && self.request.limit > 1 => {
                    self.request.limit = (self.request.limit / 16).max(1);
                }
                // On a slow link, large values cause a timeout instead. The duration of a page with one key
                // then shows how many keys can arrive in time.
                Err(Error::Late) if self.request.limit > 1 => self.request.limit = 1,
                response => break response?,
            }
        };
        self.has_more = page.more && !page.kvs.is_empty();
        if let Some(last) = page.kvs.last() {
            let bytes: usize = page.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
            let fitting = next_bytes(bytes, began.elapsed(), self.cluster.timeout) * page.kvs.len() as i64
                / bytes.max(1) as i64;
            let doubled = 2 * self.request.limit;
            self.request.limit = fitting.min(doubled).clamp(1, MAX_KEYS);
            self.is_growing = self.request.limit == doubled;
            self.request.key = [&last.key[..], b"\0"].concat().into();
        }
        Ok(Some(page))
    }

    /// Continues after all keys in a folder.
    pub(crate) fn skip(&mut self, folder: &[u8]) {
        self.request.key = prefix_end(folder);
        self.has_more &= self.request.key != self.request.range_end;
    }

    /// Continues with a small page that begins at `key`.
    pub(crate) fn restart_at(&mut self, key: Bytes) {
        (self.request.key, self.request.limit, self.has_more) = (key, FIRST_KEYS, true);
    }

    /// Limits the next page to [`FIRST_KEYS`] times `used` keys. `used` is the number of entries that the
    /// caller has taken from the last page.
    pub(crate) fn limit_to(&mut self, used: usize) {
        self.request.limit = self.request.limit.min(FIRST_KEYS * used as i64);
    }

    /// If the page size has stopped doubling, reduces the next page to at most [`FIRST_KEYS`] keys.
    pub(crate) fn shrink_if_grown(&mut self) {
        if !self.is_growing {
            self.request.limit = self.request.limit.min(FIRST_KEYS);
        }
    }

    /// Explains an error of [`Pages::read`].
    pub(crate) async fn failure(&self, error: Error) -> Failure {
        if !error.is(api::Error::PermissionDenied) {
            return point_in_time::out_of_range(self.cluster, error).await;
        }
        let why = format!("this user may not read all keys that begin with {}", human::key(&self.prefix));
        Failure::from(format!("permission denied: {why}; give a prefix that the user's roles may read"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_fit_into_the_timeout_on_a_slow_link() {
        let next = |bytes, millis| next_bytes(bytes, Duration::from_millis(millis), Duration::from_secs(5));
        assert_eq!([next(1_000_000, 100), next(1_000_000, 4_000)], [PAGE_BYTES, 625_000]);
        assert_eq!(next(100, 4_000), PAGE_BYTES / 8, "a slow member is no reason for tiny pages");
    }
}
