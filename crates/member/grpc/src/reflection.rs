//! gRPC's standard reflection service, which describes the API to generic clients such as grpcurl. etcd has
//! none.
//!
//! The descriptors are public, so a call needs no authentication. Both versions are served: v1, and v1alpha
//! for older clients.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic_reflection::server::Builder;
use tower::util::BoxCloneSyncService;

/// The prefix of the service's name in both versions.
pub(crate) const PREFIX: &str = "grpc.reflection.";

/// The size limit of a request, in bytes. A valid request has only a name, or a few numbers.
const MAX_REQUEST_BYTES: usize = 64 * 1024;

type Service = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Infallible>;

/// The service. The descriptors are decoded at its first request, so that a member starts sooner.
#[derive(Clone)]
pub(crate) struct Reflection(Arc<LazyLock<Versions>>);

struct Versions {
    v1: Service,
    v1alpha: Service,
}

impl Versions {
    fn new() -> Self {
        let builder = || Builder::configure().register_encoded_file_descriptor_set(api::DESCRIPTORS);
        let v1 = builder().build_v1().expect("descriptors as the build has written them");
        let v1alpha = builder().build_v1alpha().expect("descriptors as the build has written them");
        Self {
            v1: Service::new(v1.max_decoding_message_size(MAX_REQUEST_BYTES)),
            v1alpha: Service::new(v1alpha.max_decoding_message_size(MAX_REQUEST_BYTES)),
        }
    }
}

impl Reflection {
    /// Creates the service, which describes everything in `proto/`.
    pub(crate) fn new() -> Self {
        Self(Arc::new(LazyLock::new(Versions::new)))
    }

    /// Serves a call of either version. The generated service refuses unknown versions and methods.
    pub(crate) async fn call(&self, service: &str, request: http::Request<Body>) -> http::Response<Body> {
        let version =
            if service.starts_with("grpc.reflection.v1alpha.") { &self.0.v1alpha } else { &self.0.v1 };
        match version.clone().call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}
