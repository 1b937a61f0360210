//! The printed command that reverses or resumes a change.

use crate::base::shell::word;

/// An `undo` command. It is bound to a cluster, to fixed revisions, and to the keys that differ between them.
pub(crate) struct UndoLine<'a> {
    pub(crate) prefix: &'a [u8],
    pub(crate) is_exact: bool,
    pub(crate) to: i64,
    pub(crate) seen: i64,
    pub(crate) plan: u32,
    /// Other flags, each with its value.
    pub(crate) flags: Vec<String>,
    /// Whether it writes without asking.
    pub(crate) is_confirmed: bool,
}

impl UndoLine<'_> {
    /// `connection` has the flags that lead to the cluster.
    pub(crate) fn text(&self, connection: &str) -> String {
        // No argument can contain a NUL. The part before it is a prefix of the same keys.
        let prefix = self.prefix.split(|byte| *byte == 0).next().unwrap_or_default();
        let mut flags = vec![format!("--to {} --seen {} --plan {:08x}", self.to, self.seen, self.plan)];
        flags.extend((self.is_exact && prefix == self.prefix).then(|| "--exact".to_owned()));
        flags.extend(self.flags.iter().cloned().chain([connection.to_owned()]));
        flags.extend(self.is_confirmed.then(|| "--yes".to_owned()));
        match prefix.starts_with(b"-") {
            true => format!("cairn undo {} -- {}", flags.join(" "), word(prefix)),
            false => format!("cairn undo {} {}", word(prefix), flags.join(" ")),
        }
    }
}
