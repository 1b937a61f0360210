//! Where the API server stores objects, and the selection of keys by namespace and kind.
//!
//! | key below the root | object |
//! |---|---|
//! | `secrets/shop/db` | built-in, in a namespace |
//! | `namespaces/shop` | built-in, of the cluster |
//! | `example.com/widgets/shop/one` | a custom resource; its group always has a dot |

/// The default of the API server's `--etcd-prefix`.
pub const ROOT: &str = "/registry/";

/// The folders that are not named after their resource.
const FOLDERS: [(&str, &str); 5] = [
    ("services/specs/", "services"),
    ("services/endpoints/", "endpoints"),
    ("minions/", "nodes"),
    ("controllers/", "replicationcontrollers"),
    ("ingress/", "ingresses"),
];

/// The resources that running processes keep current. An old Lease can give an election two leaders.
const LEASES: [&str; 3] = ["leases", "masterleases", "peerserverleases"];

/// The parts of an object's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path<'a> {
    /// Empty for most built-in kinds.
    pub group: &'a str,
    /// The plural in lower case, such as `secrets`.
    pub resource: &'a str,
    /// Empty for an object of the whole cluster.
    pub namespace: &'a str,
    /// The object's name.
    pub name: &'a str,
}

impl<'a> Path<'a> {
    /// Splits a key. None unless it is below `root`, which ends with a slash, and has a resource.
    pub fn parse(root: &[u8], key: &'a [u8]) -> Option<Path<'a>> {
        let below = str::from_utf8(key.strip_prefix(root)?).ok()?;
        let renamed =
            FOLDERS.iter().find_map(|(folder, resource)| Some((*resource, below.strip_prefix(folder)?)));
        let (group, (resource, rest)) = match renamed.or(below.split_once('/'))? {
            (group, rest) if group.contains('.') => (group, rest.split_once('/')?),
            built_in => ("", built_in),
        };
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        Some(Path { group, resource, namespace, name })
    }

    /// Whether the object is a Namespace.
    pub fn is_namespace(&self) -> bool {
        (self.group, self.resource) == ("", "namespaces")
    }

    /// Whether the object is a Lease, or the record by which an API server announces itself.
    pub fn is_lease(&self) -> bool {
        self.group.is_empty() && LEASES.contains(&self.resource)
    }

    /// Whether the object is an Event.
    pub fn is_event(&self) -> bool {
        (self.group, self.resource) == ("", "events")
    }

    /// Whether `kind` names the resource: as `secrets`, `Secret`, `deployments.apps` or `widgets.example.com`.
    fn is_of(&self, kind: &str) -> bool {
        let kind = kind.to_ascii_lowercase();
        let (name, group) = kind.split_once('.').unwrap_or((&kind, ""));
        let is_plural = self.resource.strip_prefix(name).is_some_and(|end| ["", "s", "es"].contains(&end))
            || name.strip_suffix('y').is_some_and(|stem| self.resource.strip_prefix(stem) == Some("ies"));
        // The keys of built-in kinds do not have their group.
        let is_built_in = !group.contains('.') || group.ends_with(".k8s.io");
        is_plural && (group.is_empty() || group == self.group || self.group.is_empty() && is_built_in)
    }
}

/// A subset of keys. The default has all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The API server's `--etcd-prefix`, with a slash at its end.
    pub root: Vec<u8>,
    /// Only this Namespace and the objects in it, unless it is empty.
    pub namespace: String,
    /// Only objects of these kinds, unless there is none.
    pub kinds: Vec<String>,
    /// No key with one of these prefixes.
    pub excluded: Vec<Vec<u8>>,
}

impl Selection {
    /// Whether it selects by namespace or kind.
    pub fn is_of_objects(&self) -> bool {
        !self.namespace.is_empty() || !self.kinds.is_empty()
    }

    /// Whether it has every key.
    pub fn is_all(&self) -> bool {
        !self.is_of_objects() && self.excluded.is_empty()
    }

    /// Whether it has this key.
    pub fn contains(&self, key: &[u8]) -> bool {
        let is_wanted = |path: Path<'_>| {
            let namespace = if path.is_namespace() { path.name } else { path.namespace };
            (self.namespace.is_empty() || self.namespace == namespace)
                && (self.kinds.is_empty() || self.kinds.iter().any(|kind| path.is_of(kind)))
        };
        !self.excluded.iter().any(|prefix| key.starts_with(prefix))
            && (!self.is_of_objects() || Path::parse(&self.root, key).is_some_and(is_wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [&str; 12] = [
        "namespaces/shop",
        "namespaces/shopping",
        "secrets/shop/db",
        "secrets/other/shop",
        "services/specs/shop/web",
        "services/endpoints/shop/web",
        "minions/shop",
        "networkpolicies/other/all",
        "deployments/other/web",
        "example.com/widgets/shop/one",
        "example.com/gadgets/shop",
        "serving.knative.dev/services/other/web",
    ];

    #[test]
    fn keys_are_selected_as_kubectl_names_them() {
        for (namespace, kinds, excluded, expected) in [
            ("shop", "", "", &[0, 2, 4, 5, 9][..]),
            ("shop", "", "/registry/services/", &[0, 2, 9]),
            ("shop", "Secret,widgets", "", &[2, 9]),
            ("", "secrets", "", &[2, 3]),
            ("", "node,endpoints", "", &[5, 6]),
            ("", "NetworkPolicy.networking.k8s.io,deployments.apps", "", &[7, 8]),
            ("", "services", "", &[4, 11]),
            ("", "services.serving.knative.dev,widgets.example.org", "", &[11]),
            ("sho", "", "", &[]),
        ] {
            let selection = Selection {
                root: ROOT.into(),
                namespace: namespace.to_owned(),
                kinds: kinds.split_terminator(',').map(str::to_owned).collect(),
                excluded: excluded.split_terminator(',').map(Vec::from).collect(),
            };
            let found =
                (0..KEYS.len()).filter(|at| selection.contains(format!("{ROOT}{}", KEYS[*at]).as_bytes()));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{selection:?}");
            assert!(!selection.contains(b"/other/secrets/shop/db") && !selection.contains(b"/registry/\xff"));
        }
        assert!(Selection::default().contains(b"\xff"));
    }
}
