//! *Containers* are the Kubernetes objects whose deletion first deletes other objects: Namespaces, and
//! CustomResourceDefinitions (*definitions* for short). This module maps between a container and the keys of
//! its objects.

use crate::Path;

const NAMESPACES: &str = "namespaces/";
const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";

/// The built-in API groups that appear in keys. They have no CustomResourceDefinitions.
const BUILT_IN: [&str; 2] = ["apiextensions.k8s.io", "apiregistration.k8s.io"];

/// A Namespace or a CustomResourceDefinition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Container {
    /// The API server's `--etcd-prefix`, with a slash at its end.
    pub root: Vec<u8>,
    /// True for a Namespace, and false for a CustomResourceDefinition.
    pub is_namespace: bool,
    /// The object's name, such as `shop` or `widgets.example.com`.
    pub name: String,
}

impl Container {
    /// The Namespace with this name.
    pub fn namespace(root: &[u8], name: &str) -> Container {
        Container { root: root.to_vec(), is_namespace: true, name: name.to_owned() }
    }

    /// The definition with this name.
    pub fn definition(root: &[u8], name: &str) -> Container {
        Container { root: root.to_vec(), is_namespace: false, name: name.to_owned() }
    }

    /// The container that is stored at `key`, if the key ends like that of a container. The start of the key
    /// becomes `root`, and the caller must check that it really is an API server's prefix.
    pub fn at(key: &[u8]) -> Option<Container> {
        let (folder, name) = key.split_at(key.iter().rposition(|byte| *byte == b'/')? + 1);
        let name = str::from_utf8(name).ok()?;
        let root = |end: &str| folder.strip_suffix(end.as_bytes()).filter(|root| root.ends_with(b"/"));
        let namespace = root(NAMESPACES).map(|root| Container::namespace(root, name));
        namespace.or_else(|| root(DEFINITIONS).map(|root| Container::definition(root, name)))
    }

    /// The containers of the object at `path`: its Namespace and its definition, if it has them.
    pub fn around(path: &Path<'_>) -> Vec<Container> {
        let mut all = Vec::new();
        if !path.namespace.is_empty() {
            all.push(Container::namespace(path.root, path.namespace));
        }
        if !path.group.is_empty() && !BUILT_IN.contains(&path.group) {
            all.push(Container::definition(path.root, &format!("{}.{}", path.resource, path.group)));
        }
        all
    }

    /// The key at which the container itself is stored.
    pub fn key(&self) -> Vec<u8> {
        let folder = if self.is_namespace { NAMESPACES } else { DEFINITIONS };
        self.below_root(&format!("{folder}{}", self.name))
    }

    /// The longest key prefix that all objects in the container share.
    pub fn prefix(&self) -> Vec<u8> {
        match self.name.split_once('.').filter(|_| !self.is_namespace) {
            Some((resource, group)) => self.below_root(&format!("{group}/{resource}/")),
            None => self.root.clone(),
        }
    }

    /// Whether `key` is the key of an object in this container.
    pub fn holds(&self, key: &[u8]) -> bool {
        Path::parse(&self.root, key).is_some_and(|path| Container::around(&path).contains(self))
    }

    /// The key of a Namespace's default ServiceAccount. Kubernetes recreates this ServiceAccount unless the
    /// Namespace is terminating.
    pub fn default_account(&self) -> Option<Vec<u8>> {
        self.is_namespace.then(|| self.below_root(&format!("serviceaccounts/{}/default", self.name)))
    }

    fn below_root(&self, rest: &str) -> Vec<u8> {
        [&self.root[..], rest.as_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_holds_its_objects_and_no_others() {
        let shop = Container::namespace(b"/a/b/", "shop");
        let widgets = Container::definition(b"/a/b/", "widgets.example.com");
        for (key, expected) in [
            ("/a/b/secrets/shop/db", [true, false]),
            ("/a/b/example.com/widgets/shop/one", [true, true]),
            ("/a/b/example.com/widgets/shop", [false, true]),
            ("/a/b/example.com/widgetsets/shopping/one", [false, false]),
            ("/a/b/namespaces/shop", [false, false]),
            ("/a/secrets/shop/db", [false, false]),
        ] {
            assert_eq!([&shop, &widgets].map(|one| one.holds(key.as_bytes())), expected, "{key}");
        }
        assert_eq!(widgets.prefix(), b"/a/b/example.com/widgets/");
        for one in [shop, widgets] {
            let key = one.key();
            assert!(Container::around(&Path::parse(&one.root, &key).expect("a path")).is_empty());
            assert_eq!(Container::at(&key), Some(one));
        }
        assert_eq!(Container::at(b"/a/subnamespaces/shop"), None);
    }
}
