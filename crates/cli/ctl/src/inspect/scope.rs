//! The keys that `log`, `diff` and `undo` work on: a prefix, narrowed by `--namespace`, `--kind` and `--exclude`.

use api::cairnpb::{Difference, UsageRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use go::text;
use kubernetes::{Path, ROOT, Selection};

use super::cluster::Cluster;
use super::{differences, sheet, shell, usage};
use crate::command::Call;
use crate::failure::Failure;

/// The keys that a command line names.
pub(super) struct Scope {
    pub(super) prefix: Bytes,
    pub(super) is_exact: bool,
    pub(super) selection: Selection,
}

impl Scope {
    /// Reads the argument and the flags. None if there are several arguments, or if nothing names keys.
    pub(super) fn of(call: &Call) -> Result<Option<Scope>, Failure> {
        let excluded = call.flags.each("exclude").into_iter().map(|prefix| text::bytes(prefix).to_vec());
        let mut selection = Selection {
            root: ROOT.into(),
            namespace: call.flags.text("namespace").to_owned(),
            kinds: call.flags.words("kind"),
            excluded: excluded.collect(),
        };
        // An unset shell variable must not widen the selection.
        for flag in ["namespace", "kind", "exclude"] {
            if call.flags.each(flag).contains(&"") {
                return Err(Failure::args(format!("--{flag} is empty: give it a value, or leave it out")));
            }
        }
        let prefix = match &call.args[..] {
            [] if selection.is_of_objects() => Bytes::from_static(ROOT.as_bytes()),
            [] if call.name == "log" => Bytes::new(),
            [prefix] => text::bytes(prefix),
            _ => return Ok(None),
        };
        if selection.is_of_objects()
            && !prefix.starts_with(ROOT.as_bytes())
            && !ROOT.as_bytes().starts_with(&prefix)
        {
            selection.root = [prefix.strip_suffix(b"/").unwrap_or(&prefix), b"/"].concat();
        }
        Ok(Some(Scope { prefix, is_exact: call.flags.is_set("exact"), selection }))
    }

    /// Warns of a namespace or a kind that no stored object has, since a misspelled one would look as if nothing had changed. It is
    /// no error, because a backup may have such objects.
    pub(super) async fn check_names(&self, cluster: &Cluster) {
        let Selection { root, namespace, kinds, .. } = &self.selection;
        if !self.selection.is_of_objects() {
            return;
        }
        let request = UsageRequest {
            prefix: root.clone().into(),
            depth: 3,
            folders_only: true,
            ..UsageRequest::default()
        };
        let ask = async |from| cluster.ask(UsageRequest { from, ..request.clone() }).await;
        // The user may be allowed to read only the prefix.
        let Ok(folders) = usage::pages(ask, |_| false).await else { return };
        let all = Selection { root: root.clone(), ..Selection::default() };
        let is_unknown = |one: Selection| !folders.parts.iter().any(|folder| one.contains(&folder.name));
        if is_unknown(Selection { namespace: namespace.clone(), ..all.clone() }) && !namespace.is_empty() {
            eprintln!("No stored object is in the namespace {}.", sheet::name(namespace));
        }
        for kind in
            kinds.iter().filter(|kind| is_unknown(Selection { kinds: vec![(*kind).clone()], ..all.clone() }))
        {
            let (kind, root) = (sheet::name(kind), shell::word(root));
            eprintln!("No stored object has the kind {kind}; `cairn du {root}` lists those that exist.");
        }
    }

    /// The key and the end of the range to read.
    pub(super) fn range(&self) -> (Bytes, Bytes) {
        differences::range(&self.prefix, self.is_exact)
    }

    /// Whether a difference within the range is selected.
    pub(super) fn has(&self, difference: &Difference) -> bool {
        differences::key(difference).is_some_and(|key| self.selection.contains(key))
    }

    /// The parts of a key, if it is that of a Kubernetes object.
    pub(super) fn path<'k>(&self, pair: &'k KeyValue) -> Option<Path<'k>> {
        Path::find(&self.selection.root, &pair.key, &pair.value)
    }

    /// Whether a selected key is a Lease or an Event that neither `--kind` nor the prefix names.
    pub(super) fn spares(&self, difference: &Difference) -> bool {
        let mut paths = difference.before.iter().chain(&difference.after).filter_map(|pair| self.path(pair));
        self.selection.kinds.is_empty()
            && paths.any(|path| {
                (path.is_lease() || path.is_event()) && Path::parse(path.root, &self.prefix).is_none()
            })
    }

    /// The flags that give a printed command the same selection.
    pub(super) fn flags(&self) -> Vec<String> {
        let Selection { namespace, kinds, excluded, .. } = &self.selection;
        let namespace = Some(("namespace", namespace.as_bytes())).filter(|(_, name)| !name.is_empty());
        let kinds = kinds.iter().map(|kind| ("kind", kind.as_bytes()));
        let all =
            namespace.into_iter().chain(kinds).chain(excluded.iter().map(|prefix| ("exclude", &prefix[..])));
        all.map(|(flag, value)| format!("--{flag} {}", shell::word(value))).collect()
    }
}
