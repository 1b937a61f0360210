//! The keys that `log`, `diff` and `undo` work on: a prefix, narrowed by `--namespace`, `--kind` and `--exclude`.

use api::cairnpb::Difference;
use bytes::Bytes;
use go::text;
use kubernetes::{Path, ROOT, Selection};

use super::{differences, shell};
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

    /// The key and the end of the range to read.
    pub(super) fn range(&self) -> (Bytes, Bytes) {
        differences::range(&self.prefix, self.is_exact)
    }

    /// Whether a difference within the range is selected.
    pub(super) fn has(&self, difference: &Difference) -> bool {
        differences::key(difference).is_some_and(|key| self.selection.contains(key))
    }

    /// The parts of a key, if it is that of a Kubernetes object.
    pub(super) fn path<'k>(&self, key: &'k [u8]) -> Option<Path<'k>> {
        Path::parse(&self.selection.root, key)
    }

    /// Whether a selected key is a Lease or an Event that neither `--kind` nor the prefix names.
    pub(super) fn spares(&self, key: &[u8]) -> bool {
        let is_named = !self.selection.kinds.is_empty() || self.path(&self.prefix).is_some();
        !is_named && self.path(key).is_some_and(|path| path.is_lease() || path.is_event())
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
