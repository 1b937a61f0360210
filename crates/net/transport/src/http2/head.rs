//! The heads of requests. A client repeats the same few heads, so equal ones are shared, with all that is
//! derived from them.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::HeaderValue;
use http::request::Parts;

use crate::calls::{self, deadline};

/// The most heads that a connection caches.
const MAX_CACHED_HEADS: usize = 8;
/// A head that occupies more bytes than this is not cached.
const MAX_CACHED_BYTES: usize = 4 << 10;

/// What a header occupies beside its name and value.
const HEADER_BYTES: usize = 100;

/// The method, the target and the headers of a gRPC call, without `grpc-timeout`.
pub struct RequestHead {
    /// The method, the URI and the headers, without extensions.
    pub parts: Parts,
    derived: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl RequestHead {
    /// Returns a value that the handler computes from this head and its connection. `derive` runs only for
    /// the first request with this head, and later requests get the cached value.
    ///
    /// # Panics
    /// An earlier call of this method used another type `T`.
    pub fn derived<T: Any + Send + Sync>(&self, derive: impl FnOnce() -> T) -> &T {
        self.derived.get_or_init(|| Box::new(derive())).downcast_ref().expect("a handler derives one type")
    }
}

/// The memory of a head.
pub(crate) fn head_bytes(uri: &http::Uri, headers: &http::HeaderMap) -> usize {
    let headers = headers.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
    uri.path_and_query().map_or(0, |target| target.as_str().len()) + headers.sum::<usize>()
}

/// The recent heads of a connection, the newest first.
#[derive(Default)]
pub(super) struct Heads(Vec<Arc<RequestHead>>);

impl Heads {
    /// Returns the shared head of a call, and its timeout. Fails if `grpc-timeout` is malformed.
    pub(super) fn share(
        &mut self,
        mut parts: Parts,
    ) -> Result<(Arc<RequestHead>, Option<Duration>), tonic::Status> {
        debug_assert!(calls::is_grpc(&parts.headers));
        // `grpc-timeout` differs from call to call, so it is removed before heads are compared.
        let timeout = deadline::take(&mut parts.headers)?;
        let is_same = |head: &&Arc<RequestHead>| {
            let Parts { method, uri, headers, .. } = &head.parts;
            uri.path() == parts.uri.path() && *method == parts.method && headers.iter().eq(&parts.headers)
        };
        if let Some(head) = self.0.iter().find(is_same) {
            return Ok((Arc::clone(head), timeout));
        }
        let is_cacheable = head_bytes(&parts.uri, &parts.headers) <= MAX_CACHED_BYTES;
        if is_cacheable {
            // Copy the URI and the header values, since each may be a slice that keeps a whole read buffer of
            // h2 alive.
            parts.uri = parts.uri.path().parse().unwrap_or(parts.uri);
            for value in parts.headers.values_mut() {
                if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
                    *value = copy;
                }
            }
        }
        let head = Arc::new(RequestHead { parts, derived: OnceLock::new() });
        if is_cacheable {
            self.0.truncate(MAX_CACHED_HEADS - 1);
            self.0.insert(0, Arc::clone(&head));
        }
        Ok((head, timeout))
    }
}
