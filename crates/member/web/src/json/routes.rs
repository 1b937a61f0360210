//! The method and the message types of each JSON path.

use std::collections::HashMap;
use std::sync::LazyLock;

use api::Method;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use protojson::Kind;

/// Every path below `/v3/`, with its method.
fn paths() -> impl Iterator<Item = (&'static str, Method)> {
    Method::ALL.iter().flat_map(|&method| method.json_paths().iter().map(move |&path| (path, method)))
}

/// A method of the API.
pub(super) struct Route {
    pub(super) method: Method,
    /// The type of the method's requests.
    pub(super) input: MessageDescriptor,
    /// The type of the method's responses.
    pub(super) output: Kind,
}

/// The routes. The first JSON request builds them, because decoding the descriptors would slow down every
/// start.
pub(super) static ROUTES: LazyLock<Routes> = LazyLock::new(Routes::new);

/// All routes, by path.
pub(super) struct Routes(HashMap<&'static str, Route>);

impl Routes {
    /// The routes of the method table.
    fn new() -> Self {
        let pool =
            DescriptorPool::decode(api::DESCRIPTORS).expect("descriptors as the build has written them");
        let route = |method: Method| {
            let found = pool
                .get_service_by_name(method.service())?
                .methods()
                .find(|one| one.name() == method.name())?;
            Some(Route { method, input: found.input(), output: Kind::named(found.output().full_name()) })
        };
        Self(paths().map(|(path, method)| (path, route(method).expect("a method of `proto/`"))).collect())
    }

    /// The route with this number, modulo the number of routes.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn nth(&self, number: usize) -> &Route {
        &self.0[paths().nth(number % self.0.len()).expect("each route has a path").0]
    }

    /// The route of a path below `/v3/`.
    pub(super) fn find(&self, path: &str) -> Option<&Route> {
        self.0.get(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_has_a_method() {
        let routes = Routes::new();
        assert_eq!(routes.0.len(), paths().count(), "a path is listed twice");
        let method = |path: &str| routes.find(path).map(|route| route.method);
        assert_eq!(
            (method("kv/put"), method("kv/lease/revoke")),
            (Some(Method::Put), Some(Method::LeaseRevoke))
        );
        assert_eq!(method("kv/guess"), None);
    }
}
