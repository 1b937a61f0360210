//! The keys that `log`, `diff` and `undo` work on: a prefix or `--tenant`, narrowed by `--namespace`,
//! `--crd`, `--kind` and `--exclude`.

use std::collections::BTreeSet;

use api::cairnpb::{Difference, Tenant, UsageRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use go_compat::text;
use kubernetes::{Container, Path, ROOT, Selection};

use super::roots::{self, Versions};
use super::usage;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::{human, shell};
use crate::connection::cluster::Cluster;
use crate::connection::differences;
use crate::connection::link::failure;

/// The keys that a command line names.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    pub(crate) prefix: Bytes,
    /// Whether `prefix` is a single key (`--exact`).
    pub(crate) is_exact: bool,
    /// The API server's root, and the values of `--namespace`, `--kind` and `--exclude`.
    pub(crate) selection: Selection,
    /// The value of `--crd`.
    pub(crate) definition: String,
    /// The roots of further API servers, besides `selection.root`. A short prefix can cover the keys of
    /// several API servers.
    pub(crate) other_roots: BTreeSet<Vec<u8>>,
}

impl Scope {
    /// Reads the argument and the flags. None if there are several arguments, or if nothing names keys.
    /// [`Scope::resolve`] completes the result.
    pub(crate) fn of(call: &Call) -> Result<Option<Scope>, Failure> {
        let excluded = call.flags.each("exclude").into_iter().map(|prefix| text::bytes(prefix).to_vec());
        let selection = Selection {
            root: ROOT.into(),
            namespace: call.flags.text("namespace").to_owned(),
            kinds: call.flags.words("kind"),
            excluded: excluded.collect(),
        };
        let definition = call.flags.text("crd").to_owned();
        // `is_of_objects` is true if a namespace or a kind is selected.
        if !definition.is_empty() && selection.is_of_objects() {
            return Err(Failure::args("--crd cannot be used with --namespace or --kind"));
        }
        if !definition.is_empty() && !definition.contains('.') {
            return Err(Failure::args("--crd needs a full name, such as widgets.example.com"));
        }
        let mut scope =
            Scope { is_exact: call.flags.is_set("exact"), selection, definition, ..Scope::default() };
        match &call.args[..] {
            [] if scope.is_of_objects() && !scope.is_exact => scope.prefix = ROOT.into(),
            [] if call.name == "log" || call.flags.is_given("tenant") && !scope.is_exact => {}
            [prefix] => scope.prefix = text::bytes(prefix),
            _ => return Ok(None),
        }
        Ok(Some(scope))
    }

    /// Adds what only the cluster knows: the prefix of `--tenant`, and the API server's root.
    pub(crate) async fn resolve(&mut self, call: &Call, cluster: &Cluster) -> Result<(), Failure> {
        let tenants = match cluster.link().overview().await {
            Err(error) if !call.flags.is_given("tenant") && error.is(api::Error::PermissionDenied) => {
                Vec::new()
            }
            overview => overview.map_err(failure)?.tenants,
        };
        self.locate(call, &tenants, cluster).await?.inspect(|note| eprintln!("{note}"));
        Ok(())
    }

    /// As [`Scope::resolve`], but the tenants are given, and `versions` looks up the current and past
    /// versions of keys, in a cluster or in its backups. Returns a note for the user if the prefix was
    /// changed.
    pub(crate) async fn locate(
        &mut self,
        call: &Call,
        tenants: &[Tenant],
        versions: &impl Versions,
    ) -> Result<Option<String>, Failure> {
        let name = call.flags.text("tenant");
        let tenant = named(tenants, name)?;
        let mut note = None;
        if let Some(tenant) = tenant.filter(|_| call.args.is_empty()) {
            self.prefix = tenant.prefix.clone();
        }
        let folder = [self.prefix.strip_suffix(b"/").unwrap_or(&self.prefix), b"/"].concat();
        let root = self.root_above(versions, &folder).await?;
        // A root or a tenant's prefix gets its trailing slash: `--etcd-prefix=/cp1` means /cp1/, and not
        // /cp10/ too. `--plan` marks a command that Cairn has printed for the user to paste, and has the
        // checksum of the planned undo. The prefix of such a command is used unchanged.
        let is_root_or_tenant = root == Some(&folder[..]) || tenants.iter().any(|one| one.prefix == folder);
        let is_literal = self.is_exact || self.prefix.is_empty() || call.flags.is_given("plan");
        if is_root_or_tenant && !is_literal && self.prefix != folder {
            note = Some(format!(
                "Using the prefix {}, with a trailing slash, because that is the prefix of a tenant or a \
                 Kubernetes API server.",
                human::key(&folder)
            ));
            self.prefix = folder.clone().into();
        }
        if tenant.is_some_and(|tenant| !self.prefix.starts_with(&tenant.prefix)) {
            let prefix = human::key(&self.prefix);
            return Err(Failure::args(format!(
                "the prefix {prefix} is outside of tenant {}; `cairn tenant list` shows the tenant's prefix",
                human::one_line(name)
            )));
        }
        // If Kubernetes objects are selected but no root was found, the prefix itself is taken as the root.
        // The exception (`is_default`) is a prefix above or below the default root, `ROOT`, which then stays
        // in use.
        let is_default =
            self.prefix.starts_with(ROOT.as_bytes()) || ROOT.as_bytes().starts_with(&self.prefix);
        match root {
            Some(root) => self.selection.root = root.to_vec(),
            None if self.is_of_objects() && !is_default => self.selection.root = folder,
            None => {}
        }
        Ok(note)
    }

    /// Finds the longest API server's root that is a prefix of `folder`. The folder itself counts as a root
    /// if the container that `--namespace` or `--crd` names is or was stored in it.
    async fn root_above<'f>(
        &self,
        versions: &impl Versions,
        folder: &'f [u8],
    ) -> Result<Option<&'f [u8]>, Failure> {
        if let Some(selected) = self.container() {
            let key = Container { root: folder.to_vec(), ..selected }.key();
            // The second argument is the revision before which to search. 0 means no limit.
            if versions.newest(&key, 0).await?.is_some() {
                return Ok(Some(folder));
            }
        }
        for candidate in roots::candidates(folder) {
            if roots::is_root(versions, candidate).await? {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Adds to `other_roots` the roots of the objects among `pairs` that lie under no known root.
    pub(crate) async fn find_roots(
        &mut self,
        cluster: &Cluster,
        pairs: impl Iterator<Item = &KeyValue>,
    ) -> Result<(), Failure> {
        let mut tried = BTreeSet::new();
        for pair in pairs {
            // An object's name has no slash, so a slash in it shows that the key was parsed with the wrong
            // root.
            let has_known_root = self.path(pair).is_some_and(|path| !path.name.contains('/'));
            let mut folders = roots::candidates(&pair.key);
            folders.retain(|folder| !tried.contains(folder));
            if has_known_root || folders.is_empty() || !roots::is_object(&pair.value) {
                continue;
            }
            for folder in folders {
                tried.insert(folder);
                if roots::is_root(cluster, folder).await? {
                    self.other_roots.insert(folder.to_vec());
                }
            }
        }
        Ok(())
    }

    /// Whether `--namespace`, `--kind` or `--crd` limits the scope to Kubernetes objects.
    fn is_of_objects(&self) -> bool {
        self.selection.is_of_objects() || !self.definition.is_empty()
    }

    /// The container that `--namespace` or `--crd` names.
    pub(crate) fn container(&self) -> Option<Container> {
        match (self.selection.namespace.as_str(), self.definition.as_str()) {
            ("", "") => None,
            ("", name) => Some(Container::definition(&self.selection.root, name)),
            (name, _) => Some(Container::namespace(&self.selection.root, name)),
        }
    }

    /// Warns if no stored object has the selected namespace or kind, since a misspelled name would look as if
    /// nothing had changed. This is not an error, because a backup may have such objects.
    pub(crate) async fn check_names(&self, cluster: &Cluster) {
        let Selection { root, namespace, kinds, .. } = &self.selection;
        if !self.selection.is_of_objects() {
            return;
        }
        // Three levels of folders cover the API group, the kind and the namespace.
        let request = UsageRequest {
            prefix: root.clone().into(),
            depth: 3,
            folders_only: true,
            ..UsageRequest::default()
        };
        let fetch_page = async |from| cluster.send(UsageRequest { from, ..request.clone() }).await;
        // An error is ignored, because the user may have permission for the scope's prefix, but not for the
        // whole root.
        let Ok(folders) = usage::pages(fetch_page, |_| false).await else { return };
        let all = Selection { root: root.clone(), ..Selection::default() };
        let is_unknown = |one: Selection| !folders.parts.iter().any(|folder| one.contains(&folder.name));
        if is_unknown(Selection { namespace: namespace.clone(), ..all.clone() }) && !namespace.is_empty() {
            eprintln!("No stored object is in the namespace {}.", human::one_line(namespace));
            eprintln!(
                "If the API server's --etcd-prefix is not {}, give it as the argument, or use --tenant.",
                human::key(root)
            );
        }
        for kind in
            kinds.iter().filter(|kind| is_unknown(Selection { kinds: vec![(*kind).clone()], ..all.clone() }))
        {
            let kind = human::one_line(kind);
            let root = shell::word(root);
            eprintln!("No stored object has the kind {kind}; `cairn du {root}` lists the kinds that exist.");
        }
    }

    /// The key and the end of the range to read.
    pub(crate) fn range(&self) -> (Bytes, Bytes) {
        differences::range(&self.prefix, self.is_exact)
    }

    /// Whether a key within the range is selected.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let definition = self.container().filter(|one| !one.is_namespace);
        self.selection.contains(key) && definition.is_none_or(|one| one.holds(key) || one.key() == key)
    }

    /// Whether a difference within the range is selected.
    pub(crate) fn has(&self, difference: &Difference) -> bool {
        differences::key(difference).is_some_and(|key| self.contains(key))
    }

    /// Parses the key of a Kubernetes object into its parts. Returns `None` for any other key.
    pub(crate) fn path<'k>(&self, pair: &'k KeyValue) -> Option<Path<'k>> {
        let roots = self.other_roots.iter().chain([&self.selection.root]);
        let root = roots.filter(|root| pair.key.starts_with(root)).max_by_key(|root| root.len());
        Path::find(root.unwrap_or(&self.selection.root), &pair.key, &pair.value)
    }

    /// The container that is stored at a key.
    pub(crate) fn container_at(&self, pair: &KeyValue) -> Option<Container> {
        Container::at(&pair.key).filter(|one| self.path(pair).is_some_and(|path| path.root == one.root))
    }

    /// Whether an undo leaves a selected key alone, because it is a Kubernetes Lease or Event that neither
    /// `--kind` nor the prefix names.
    pub(crate) fn spares(&self, difference: &Difference) -> bool {
        let mut paths = difference.before.iter().chain(&difference.after).filter_map(|pair| self.path(pair));
        self.selection.kinds.is_empty()
            && paths.any(|path| {
                // A prefix that parses as an object's path includes the kind, and so names it.
                (path.is_lease() || path.is_event()) && Path::parse(path.root, &self.prefix).is_none()
            })
    }

    /// The flags that give a printed command the same selection.
    pub(crate) fn flags(&self) -> Vec<String> {
        let Selection { namespace, kinds, excluded, .. } = &self.selection;
        let names = [("namespace", namespace.as_bytes()), ("crd", self.definition.as_bytes())];
        let names = names.into_iter().filter(|(_, name)| !name.is_empty());
        let kinds = kinds.iter().map(|kind| ("kind", kind.as_bytes()));
        let all = names.chain(kinds).chain(excluded.iter().map(|prefix| ("exclude", &prefix[..])));
        all.map(|(flag, value)| format!("--{flag} {}", shell::word(value))).collect()
    }
}

/// The tenant of `--tenant`; none without that flag.
fn named<'t>(tenants: &'t [Tenant], name: &str) -> Result<Option<&'t Tenant>, Failure> {
    let tenant = tenants.iter().find(|tenant| tenant.name == name);
    if tenant.is_none() && !name.is_empty() {
        let message = format!("there is no tenant {}; `cairn tenant list` shows all", human::one_line(name));
        return Err(Failure::new(ERROR, message));
    }
    Ok(tenant)
}
