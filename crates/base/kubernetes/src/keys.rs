//! Where the API server stores objects, and the selection of keys by namespace and kind.
//!
//! | key below the root | object |
//! |---|---|
//! | `secrets/shop/db` | built-in, in a namespace |
//! | `namespaces/shop` | built-in, of the cluster |
//! | `example.com/widgets/shop/one` | a custom resource; its group always has a dot |

use serde_json::Value;

use crate::{Owner, Stored};

/// The default of the API server's `--etcd-prefix`.
pub const ROOT: &str = "/registry/";

/// A *folder* is the key prefix, below the root, of all objects of one resource. These are the folders that
/// are not named after their resource, each with that resource.
const FOLDERS: [(&str, &str); 5] = [
    ("services/specs/", "services"),
    ("services/endpoints/", "endpoints"),
    ("minions/", "nodes"),
    ("controllers/", "replicationcontrollers"),
    ("ingress/", "ingresses"),
];

/// kubectl's short names of built-in resources, and its category `all`.
const SHORT_NAMES: &str = "all=cronjobs all=daemonsets all=deployments all=horizontalpodautoscalers all=jobs all=pods \
    all=replicasets all=replicationcontrollers all=services all=statefulsets cj=cronjobs cm=configmaps \
    crd=customresourcedefinitions crds=customresourcedefinitions csr=certificatesigningrequests deploy=deployments ds=daemonsets \
    ep=endpoints ev=events hpa=horizontalpodautoscalers ing=ingresses ip=ipaddresses limits=limitranges netpol=networkpolicies \
    no=nodes ns=namespaces pc=priorityclasses pdb=poddisruptionbudgets po=pods pv=persistentvolumes pvc=persistentvolumeclaims \
    quota=resourcequotas rc=replicationcontrollers rs=replicasets sa=serviceaccounts sc=storageclasses sts=statefulsets \
    svc=services vac=volumeattributesclasses";

/// The resources that running processes keep renewing. Restoring an old Lease can give an election two
/// leaders.
const LEASES: [&str; 3] = ["leases", "masterleases", "peerserverleases"];

/// The resources that are recognized below any root, each with the number of parts that follow it in a key.
const FOUND_BELOW_ANY_ROOT: [(&str, usize); 5] =
    [("leases", 2), ("events", 2), ("masterleases", 1), ("peerserverleases", 1), ("namespaces", 1)];

/// The parts of an object's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path<'a> {
    /// The API server's `--etcd-prefix`, with a slash at its end.
    pub root: &'a [u8],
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
        let special_folder =
            FOLDERS.iter().find_map(|(folder, resource)| Some((*resource, below.strip_prefix(folder)?)));
        let (group, (resource, rest)) = match special_folder.or(below.split_once('/'))? {
            (group, rest) if group.contains('.') => (group, rest.split_once('/')?),
            built_in => ("", built_in),
        };
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        Some(Path { root: &key[..root.len()], group, resource, namespace, name })
    }

    /// Like [`Path::parse`], but it also finds a Lease, an Event or a Namespace below another root, if the
    /// API server has written its value.
    pub fn find(root: &[u8], key: &'a [u8], value: &[u8]) -> Option<Path<'a>> {
        let below_given_root = Path::parse(root, key);
        // Object names have no slash. If the parsed name has one, the real root is longer than `root`.
        if below_given_root.is_some_and(|path| !path.name.contains('/')) {
            return below_given_root;
        }
        let mut from_the_end = key.rsplitn(4, |byte| *byte == b'/');
        let parts: [Option<&[u8]>; 3] = std::array::from_fn(|_| from_the_end.next());
        // If the resource's name is at its place near the end of the key, everything before it is taken as
        // the root.
        let parse_from_end = |(resource, following): &(&str, usize)| {
            parts[*following].filter(|folder| *folder == resource.as_bytes())?;
            let before_resource = key.rsplitn(following + 2, |byte| *byte == b'/').nth(following + 1)?;
            let path = Path::parse(&key[..=before_resource.len()], key)?;
            let version = match Stored::parse(value)? {
                Stored::Object(object) => object.get("apiVersion").and_then(Value::as_str).map(str::to_owned),
                Stored::Encrypted(_) | Stored::Damaged(_) => None,
            };
            // A custom resource can have the same plural. It is recognized by its API group, which precedes
            // the plural in the key.
            let group = version.as_deref().and_then(|version| version.split_once('/'));
            let is_custom =
                group.is_some_and(|(group, _)| before_resource.ends_with(format!("/{group}").as_bytes()));
            (!is_custom).then_some(path)
        };
        FOUND_BELOW_ANY_ROOT.iter().find_map(parse_from_end).or(below_given_root)
    }

    /// The prefix of all objects of this resource.
    pub fn folder(&self) -> Vec<u8> {
        let folder = match FOLDERS.iter().find(|(_, resource)| *resource == self.resource) {
            _ if !self.group.is_empty() => format!("{}/{}/", self.group, self.resource),
            Some((special_folder, _)) => (*special_folder).to_owned(),
            None => format!("{}/", self.resource),
        };
        [self.root, folder.as_bytes()].concat()
    }

    /// Whether the object is of one of these built-in resources.
    pub fn is_one_of(&self, resources: &[&str]) -> bool {
        self.group.is_empty() && resources.contains(&self.resource)
    }

    /// Whether the object is a Namespace.
    pub fn is_namespace(&self) -> bool {
        (self.group, self.resource) == ("", "namespaces")
    }

    /// Whether the object is a Lease, or the record by which an API server announces itself.
    pub fn is_lease(&self) -> bool {
        self.is_one_of(&LEASES)
    }

    /// Whether the object is an Event.
    pub fn is_event(&self) -> bool {
        (self.group, self.resource) == ("", "events")
    }

    /// The keys at which an owner of this object can be. An entry of `ownerReferences` gives neither the
    /// plural of the owner's kind, nor whether the owner is in a namespace. So the plural is guessed, and the
    /// owner may be at none of the returned keys.
    pub fn keys_of(&self, owner: &Owner) -> Vec<Vec<u8>> {
        let kind = owner.kind.to_ascii_lowercase();
        let plural = match kind.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
            Some(stem) => format!("{stem}ies"),
            None if kind.ends_with(['s', 'x']) || kind.ends_with("ch") || kind.ends_with("sh") => kind + "es",
            None => kind + "s",
        };
        let special_folder = FOLDERS.iter().find(|(_, resource)| *resource == plural);
        // A group with a dot may be that of a custom resource, whose keys include it. So the keys with and
        // without the group are returned.
        let group = owner.api_version.split_once('/').filter(|(group, _)| group.contains('.'));
        let custom = group.map(|(group, _)| format!("{group}/{plural}/"));
        let folders = custom
            .into_iter()
            .chain([special_folder.map_or(format!("{plural}/"), |(folder, _)| (*folder).to_owned())]);
        let names = [format!("{}/{}", self.namespace, owner.name), owner.name.clone()];
        let keys = folders.flat_map(|folder| {
            names.clone().map(|name| [self.root, folder.as_bytes(), name.as_bytes()].concat())
        });
        keys.collect()
    }

    /// Whether `kind` names the resource: as `secrets`, `Secret`, `pvc`, `deployments.apps` or
    /// `widgets.example.com`.
    fn is_of(&self, kind: &str) -> bool {
        let kind = kind.to_ascii_lowercase();
        let (name, group) = kind.split_once('.').unwrap_or((&kind, ""));
        // Whether the resource is `name` itself, or the plural of `name`.
        let matches_name = self.resource.strip_prefix(name).is_some_and(|end| ["", "s", "es"].contains(&end))
            || name.strip_suffix('y').is_some_and(|stem| self.resource.strip_prefix(stem) == Some("ies"));
        // The keys of built-in kinds do not have their group.
        let is_built_in = !group.contains('.') || group.ends_with(".k8s.io");
        let is_short_name = || {
            (self.group.is_empty() || self.group.ends_with(".k8s.io"))
                && SHORT_NAMES.split(' ').any(|pair| pair.split_once('=') == Some((name, self.resource)))
        };
        (matches_name || is_short_name())
            && (group.is_empty() || group == self.group || self.group.is_empty() && is_built_in)
    }
}

/// A subset of keys. The default has all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The API server's `--etcd-prefix`, with a slash at its end.
    pub root: Vec<u8>,
    /// Selects only this Namespace and the objects in it. An empty string selects regardless of the
    /// namespace.
    pub namespace: String,
    /// Selects only objects of these kinds. An empty list selects all kinds.
    pub kinds: Vec<String>,
    /// Keys with one of these prefixes are never selected.
    pub excluded: Vec<Vec<u8>>,
}

impl Selection {
    /// Whether the selection filters by namespace or kind.
    pub fn is_of_objects(&self) -> bool {
        !self.namespace.is_empty() || !self.kinds.is_empty()
    }

    /// Whether the selection includes every key.
    pub fn is_all(&self) -> bool {
        !self.is_of_objects() && self.excluded.is_empty()
    }

    /// Whether the selection includes `key`.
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
            ("", "svc,ns,netpol", "", &[0, 1, 4, 7]),
            ("", "all", "", &[4, 8]),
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

    #[test]
    fn the_key_of_an_owner_is_among_those_guessed() {
        let pod = Path::parse(ROOT.as_bytes(), b"/registry/pods/shop/web").expect("a pod");
        for (api_version, kind, key) in [
            ("apps/v1", "ReplicaSet", "replicasets/shop/a"),
            ("v1", "Service", "services/specs/shop/a"),
            ("v1", "Node", "minions/a"),
            ("networking.k8s.io/v1", "Ingress", "ingress/shop/a"),
            ("gateway.networking.k8s.io/v1", "Gateway", "gateway.networking.k8s.io/gateways/shop/a"),
            ("example.com/v1", "Policy", "example.com/policies/a"),
        ] {
            let [uid, api_version, kind, name] = ["1", api_version, kind, "a"].map(str::to_owned);
            let keys = pod.keys_of(&Owner { uid, api_version, kind, name });
            assert!(keys.contains(&format!("{ROOT}{key}").into_bytes()), "{key}");
        }
    }

    #[test]
    fn leases_events_and_namespaces_are_found_below_any_root() {
        let object = |version: &str| format!(r#"{{"apiVersion":"{version}","kind":"Any","metadata":{{}}}}"#);
        let lease = object("coordination.k8s.io/v1");
        let core = object("v1");
        let custom = object("example.com/v1");
        for root in [ROOT, "/kubernetes.io/", "/registry/second/", "/a/b/", "/"] {
            for (below, value, expected) in [
                ("leases/kube-system/kube-scheduler", &lease[..], true),
                ("leases/kube-system/kube-scheduler", "k8s:enc:aescbc:v1:key:", true),
                // Below a longer root it looks like an object in a namespace. It also has a lease of etcd,
                // which protects it.
                ("masterleases/10.0.0.1", &core, root != "/registry/second/"),
                ("events/shop/web.1", &core, true),
                ("secrets/leases/db", &core, false),
                ("secrets/events/leases", &core, false),
                ("example.com/leases/shop/one", &custom, false),
            ] {
                let key = format!("{root}{below}");
                let path = Path::find(ROOT.as_bytes(), key.as_bytes(), value.as_bytes());
                let found = path.filter(|path| path.is_lease() || path.is_event());
                assert_eq!(found.map(|path| path.root), expected.then_some(root.as_bytes()), "{key}");
            }
        }
        let find =
            |key: &'static str, value: &str| Path::find(ROOT.as_bytes(), key.as_bytes(), value.as_bytes());
        assert!(find("/kubernetes.io/namespaces/shop", &core).is_some_and(|path| path.is_namespace()));
        assert_eq!(find("/rentals/leases/2026/7", r#"{"tenant":"ann"}"#), None);
    }
}
