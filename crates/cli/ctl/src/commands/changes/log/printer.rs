//! Prints the entries of `log`, each with the command that undoes it.

use api::cairnpb::{Author, LogEntry, Tenant};
use bytes::Bytes;
use change_log::undo::{Command, Keys, deleted_container, key_count};
use go_compat::json_string;
use kubernetes::{Container, ROOT};
use timespec::Time;

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::human;
use crate::base::output::{self, Output, line};
use crate::reading::roots::{self, Versions};
use crate::reading::scope::Scope;

pub(super) struct Printer {
    /// The flags that each printed undo command gets. They name the cluster, and also the backups if the
    /// entries were read from backups.
    flags: String,
    is_json: bool,
    with_keys: bool,
    /// The date and zone in the heading that was printed last.
    day: String,
    /// The prefixes that may be the `--etcd-prefix` of an API server.
    roots: Vec<Bytes>,
}

impl Printer {
    pub(super) fn new(call: &Call, output: &Output, flags: String) -> Result<Printer, Failure> {
        let is_json = output.is_json("log")?;
        let with_keys = call.flags.is_set("keys");
        Ok(Printer { flags, is_json, with_keys, day: String::new(), roots: vec![ROOT.into()] })
    }

    /// Adds the roots that the command line and the tenants suggest.
    pub(super) fn assume_roots(&mut self, scope: &Scope, tenants: Vec<Tenant>) {
        let prefixes = tenants.into_iter().map(|tenant| tenant.prefix);
        self.roots
            .extend(prefixes.filter(|prefix| prefix.ends_with(b"/") && !prefix.starts_with(ROOT.as_bytes())));
        self.roots.push(scope.selection.root.clone().into());
    }

    /// Adds the roots of the containers that these entries delete.
    pub(super) async fn find_roots(
        &mut self,
        versions: &impl Versions,
        entries: &[LogEntry],
    ) -> Result<(), Failure> {
        for Container { root, .. } in entries.iter().filter_map(deleted_container) {
            let root = Bytes::from(root);
            if !self.roots.contains(&root) && roots::is_root(versions, &root).await? {
                self.roots.push(root);
            }
        }
        Ok(())
    }

    pub(super) fn print(&mut self, entry: &LogEntry) -> Result<(), Failure> {
        let undo = self.undo(entry);
        if self.is_json {
            let json = output::message("cairnpb.LogEntry", entry);
            let undo = undo.map(|undo| format!(",\"undo\":{}", json_string(&undo))).unwrap_or_default();
            return line(&format!("{}{undo}}}", json.strip_suffix('}').unwrap_or(&json)));
        }
        let mut text = String::new();
        let time = (entry.time > 0).then(|| Time::local(entry.time));
        if let Some(day) =
            time.map(|time| format!("{} {}", time.date(), time.zone())).filter(|day| *day != self.day)
        {
            text += &format!("{day}\n");
            self.day = day;
        }
        let clock = time.map_or("--:--:--".to_owned(), |time| time.clock());
        text += &format!("{clock} revision {}, {}\n", entry.revision, sentence(entry));
        if self.with_keys && key_count(entry) > 1 {
            for one in &entry.keys {
                // A deleted key (`-`) has version 0, a created key (`+`) version 1, and a changed key (`~`) a
                // higher one.
                let sign = ['-', '+', '~'][one.version.clamp(0, 2) as usize];
                text += &format!("    {sign} {}\n", human::key(&one.key));
            }
            let more = key_count(entry) - entry.keys.len() as i64;
            text.extend((more > 0).then(|| format!("    and {} more\n", human::number(more))));
        }
        // `entry.lease` is the lease whose revocation or expiry deleted the keys.
        if undo.is_some() && entry.lease != 0 {
            text += "    These keys had a lease, and may be locks. The undo restores them only if you add \
                     --without-lease, and they then never expire.\n";
        }
        text.extend(undo.map(|undo| format!("    undo: {undo}\n")));
        output::text(&text)
    }

    /// The command that undoes an entry. If it is printed to a terminal, it lacks `--yes`, and so prompts
    /// first.
    fn undo(&self, entry: &LogEntry) -> Option<String> {
        let mut command = Command::of_entry(entry, |root| self.roots.iter().any(|known| known == root))?;
        // In two cases the operator must decide, so the command never has `--yes`. If the entry deletes a
        // container, the undo restores more keys than the entry shows. If it deletes the keys of a lease,
        // they come back without that lease and never expire.
        let needs_decision = matches!(command.keys, Keys::Container(_)) || entry.lease != 0;
        // A confirmed command has `--yes`.
        command.is_confirmed = !needs_decision && !tty::stdout().is_terminal();
        Some(command.text(&self.flags))
    }
}

/// Describes an entry, for example as `ann from 10.0.0.7 deleted 30 keys under /shop/orders/`.
fn sentence(entry: &LogEntry) -> String {
    let counts = [("created", entry.created), ("changed", entry.changed), ("deleted", entry.deleted)];
    let done = counts.into_iter().filter(|(_, count)| *count > 0);
    let mut what: Vec<String> =
        done.clone().map(|(verb, count)| format!("{verb} {}", human::number(count))).collect();
    let prefix = human::key(&entry.prefix);
    let what = match (key_count(entry), done.clone().next()) {
        (1, Some((verb, _))) => format!("{verb} {prefix}"),
        _ => {
            let last = what.pop().unwrap_or_default();
            let first = if what.is_empty() { String::new() } else { format!("{} and ", what.join(", ")) };
            let noun =
                if done.clone().next_back().is_some_and(|(_, count)| count == 1) { "key" } else { "keys" };
            let place = if entry.prefix.is_empty() { String::new() } else { format!(" under {prefix}") };
            format!("{first}{last} {noun}{place}")
        }
    };
    let Author { user, address, user_agent } = entry.author.clone().unwrap_or_default();
    let who = match (human::one_line(&user).as_str(), human::one_line(&address).as_str()) {
        ("", "") => String::new(),
        (one, "") | ("", one) => format!("{one} "),
        (user, address) => format!("{user} from {address} "),
    };
    let cause = match entry.lease {
        0 => String::new(),
        lease if entry.lease_expired => format!("lease {lease:016x} expired and "),
        lease => format!("revoked lease {lease:016x} and "),
    };
    let agent = user_agent.split(' ').next().filter(|agent| !agent.is_empty()).map(human::one_line);
    let notes: Vec<String> = entry.only_locks.then(|| "lock".to_owned()).into_iter().chain(agent).collect();
    let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
    format!("{who}{cause}{what}{notes}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_one_sentence() {
        let entry = |[created, changed, deleted]: [i64; 3], prefix: &'static str, by: [&str; 3]| {
            let [user, address, user_agent] = by.map(str::to_owned);
            let author = Some(Author { user, address, user_agent });
            LogEntry { created, changed, deleted, prefix: prefix.into(), author, ..LogEntry::default() }
        };
        let expired =
            LogEntry { lease: 10, lease_expired: true, only_locks: true, ..entry([0, 0, 1], "l/a", [""; 3]) };
        for (entry, expected) in [
            (
                entry([0, 0, 30], "/shop/", ["ann", "10.0.0.7", ""]),
                "ann from 10.0.0.7 deleted 30 keys under /shop/",
            ),
            (entry([0, 1, 0], "a b", ["", "::1", "x/1 y/2"]), "::1 changed \"a b\" (x/1)"),
            (
                entry([2, 1_000, 1], "", ["\x1b[2J", "", ""]),
                "\\x1b[2J created 2, changed 1,000 and deleted 1 key",
            ),
            (expired, "lease 000000000000000a expired and deleted l/a (lock)"),
        ] {
            assert_eq!(sentence(&entry), expected);
        }
    }
}
