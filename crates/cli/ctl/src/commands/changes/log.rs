//! `log`: who changed what, revision by revision.

use std::collections::BTreeSet;
use std::time::Duration;

use api::cairnpb::{Author, LogEntry, LogFilter, LogRequest, LogResponse};
use api::tenants::is_compaction_counter;
use bytes::Bytes;
use go::json_string;
use kubernetes::{Container, ROOT};
use when::Time;

use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::{self, line};
use crate::base::signals::Signals;
use crate::base::{sheet, shell};
use crate::connection::cluster::Cluster;
use crate::reading::moment::{self, KEEP_HISTORY, Moment, Typed};
use crate::reading::scope::Scope;
use crate::reading::{roots, tenants};
use crate::writing::undo_line::UndoLine;

/// Entries in one response.
const PAGE: usize = 1_000;

/// The entries that a terminal gets, and that `--follow` begins with, unless a flag says otherwise.
const RECENT: usize = 10;

/// How often `--follow` polls.
const POLL: Duration = Duration::from_millis(250);

pub(super) async fn log(mut call: Call) -> Result<(), Failure> {
    let Some(mut scope) = Scope::of(&call)? else {
        return Err(Failure::args("log accepts one prefix, or none for all keys"));
    };
    let follows = call.flags.is_set("follow");
    if scope.is_exact && scope.prefix.is_empty() {
        return Err(Failure::args("--exact needs a key"));
    }
    if follows && call.flags.is_given("until") {
        return Err(Failure::args("--follow cannot be combined with --until"));
    }
    let cluster = Cluster::connect(&mut call).await?;
    cluster.require_current()?;
    scope.resolve(&call, &cluster).await?;
    let (key, range_end) = scope.range();
    let typed =
        |flag| Some(Typed { flag, text: call.flags.text(flag) }).filter(|typed| !typed.text.is_empty());
    let since = match typed("since") {
        Some(typed) => Some(since(&cluster, typed).await?),
        None => None,
    };
    let to_revision = match typed("until") {
        Some(typed) => typed.last_revision(&cluster).await?,
        None => cluster.revision,
    };
    if let Some(Moment::Revision(after)) = since
        && after > to_revision
        && typed("since")
            .is_some_and(|typed| typed.text.parse::<i64>().is_ok() || call.flags.is_given("until"))
    {
        return Err(Failure::args(format!(
            "--since: revision {after} is later than the last revision to list, which is {to_revision}; give \
             an earlier --since"
        )));
    }
    let limit = match usize::try_from(call.flags.uint("limit")).unwrap_or(usize::MAX) {
        _ if !call.flags.is_given("limit") && since.is_none() && (follows || tty::stdout().is_terminal()) => {
            RECENT
        }
        0 => usize::MAX,
        limit => limit,
    };
    let mut printer = Printer {
        cluster: &cluster,
        is_json: sheet::is_json(&cluster.output, "log")?,
        with_keys: call.flags.is_set("keys"),
        day: String::new(),
        unreachable: BTreeSet::new(),
        roots: vec![ROOT.into(), scope.selection.root.clone().into()],
    };
    let prefixes = tenants::known(&cluster).await.into_iter().map(|tenant| tenant.prefix);
    printer
        .roots
        .extend(prefixes.filter(|prefix| prefix.ends_with(b"/") && !prefix.starts_with(ROOT.as_bytes())));
    let filter = filter(scope, call.flags.is_set("deletions"));
    let request = LogRequest { key, range_end, to_revision, filter, ..LogRequest::default() };
    if follows {
        cluster.remember_revision(cluster.revision).await;
    }
    let mut backlog = Vec::new();
    let end = read_back(&mut printer, request.clone(), since, limit, follows.then_some(&mut backlog)).await?;
    backlog.iter().rev().try_for_each(|entry| printer.print(entry))?;
    let result = match end {
        End::Compacted(revision) if since.is_some() => Err(compacted(revision)),
        End::Compacted(revision) if !follows => {
            eprintln!("Revisions up to {revision} are compacted. {KEEP_HISTORY}.");
            Ok(())
        }
        End::Limit(revision) if !follows => {
            eprintln!(
                "There may be older changes. Add --until {revision} for the next page, or --limit 0 for all."
            );
            Ok(())
        }
        _ => Ok(()),
    };
    if !follows {
        return result;
    }
    result.as_ref().err().inspect(|failure| failure.print());
    follow(&mut printer, request).await.and(result)
}

/// None if every revision of the range is wanted.
fn filter(Scope { selection, .. }: Scope, deletions_only: bool) -> Option<LogFilter> {
    (deletions_only || !selection.is_all()).then(|| LogFilter {
        deletions_only,
        excluded: selection.excluded.into_iter().map(Into::into).collect(),
        namespace: selection.namespace,
        kinds: selection.kinds,
        root: selection.root.into(),
    })
}

/// What `--since` names. It stays a time if no member knows its revision, as for a time before the cluster's first start.
async fn since(cluster: &Cluster, typed: Typed<'_>) -> Result<Moment, Failure> {
    let moment = typed.parse(cluster).await?;
    let Moment::Time(time) = moment else { return Ok(moment) };
    let found = typed.resolve(cluster, time).await;
    if found.is_err() {
        typed.echo(
            time,
            "no member has recorded the revision at that time, so changes with an unknown time are listed \
             too",
        );
    }
    Ok(found.map_or(moment, Moment::Revision))
}

/// Why there are no older entries.
enum End {
    Complete,
    /// Older entries may exist at this revision and before it.
    Limit(i64),
    Compacted(i64),
}

/// Reads entries from the newest to the oldest, and prints them, or adds them to `backlog`.
async fn read_back(
    printer: &mut Printer<'_>,
    mut request: LogRequest,
    since: Option<Moment>,
    mut limit: usize,
    mut backlog: Option<&mut Vec<LogEntry>>,
) -> Result<End, Failure> {
    let (after, not_before) = match since {
        Some(Moment::Revision(revision)) => (revision, 0),
        Some(Moment::Time(time)) => (0, time.seconds),
        None => (0, 0),
    };
    request.from_revision = after.saturating_add(1);
    loop {
        request.limit = limit.min(PAGE) as u32;
        let page = printer.ask(request.clone()).await?;
        for entry in page.entries {
            if (1..not_before).contains(&entry.time) {
                return Ok(End::Complete);
            }
            limit = limit.saturating_sub(1);
            match &mut backlog {
                Some(backlog) => backlog.push(entry),
                None => printer.print(&entry)?,
            }
        }
        match page.next_revision {
            // Revision 1 has no changes.
            0 if page.compact_revision > after.max(1) => return Ok(End::Compacted(page.compact_revision)),
            0 => return Ok(End::Complete),
            next if limit == 0 => return Ok(End::Limit(next)),
            next => request.to_revision = next,
        }
    }
}

/// Prints the entries after `request.to_revision` as they are written, until a signal arrives.
async fn follow(printer: &mut Printer<'_>, mut request: LogRequest) -> Result<(), Failure> {
    let mut signals = Signals::catch()?;
    let mut result = Ok(());
    request.from_revision = request.to_revision + 1;
    request.oldest_first = true;
    let polling = async {
        loop {
            printer.cluster.refresh().await?;
            let page = printer.ask(request.clone()).await?;
            if page.compact_revision >= request.from_revision {
                let gap = compacted(page.compact_revision);
                gap.print();
                result = Err(gap);
                request.from_revision = page.compact_revision + 1;
            }
            page.entries.iter().try_for_each(|entry| printer.print(entry))?;
            if page.next_revision > 0 {
                request.from_revision = page.next_revision;
                continue;
            }
            // New revisions are read one poll later, when the members that served them have recorded their authors.
            request.from_revision = request.from_revision.max(request.to_revision + 1);
            let newest = page.header.unwrap_or_default().revision;
            if newest > request.to_revision {
                printer.cluster.remember_revision(newest).await;
            }
            request.to_revision = newest;
            tokio::time::sleep(POLL).await;
        }
    };
    let ended: Result<(), Failure> = tokio::select! {
        failed = polling => failed,
        () = signals.come() => Ok(()),
    };
    ended.and(result)
}

fn compacted(revision: i64) -> Failure {
    Failure::new(
        ERROR,
        format!(
            "the list of changes is incomplete: revisions up to {revision} are compacted. {KEEP_HISTORY}"
        ),
    )
}

struct Printer<'a> {
    cluster: &'a Cluster,
    is_json: bool,
    with_keys: bool,
    /// The heading above the last entry.
    day: String,
    /// The members that were reported as unreachable.
    unreachable: BTreeSet<String>,
    /// What may be the `--etcd-prefix` of an API server.
    roots: Vec<Bytes>,
}

impl Printer<'_> {
    async fn ask(&mut self, request: LogRequest) -> Result<LogResponse, Failure> {
        let page = match self.cluster.ask(request).await {
            Ok(page) => page,
            Err(error) => return Err(moment::out_of_range(self.cluster, error).await),
        };
        for Container { root, .. } in page.entries.iter().filter_map(deleted_container) {
            let root = Bytes::from(root);
            if !self.roots.contains(&root) && roots::is_root(self.cluster, &root).await? {
                self.roots.push(root);
            }
        }
        for name in &page.unreachable {
            if self.unreachable.insert(name.clone()) {
                eprintln!(
                    "Cannot get the authors of writes from member {name}, so the writes that it served are \
                     listed without an author."
                );
            }
        }
        Ok(page)
    }

    fn print(&mut self, entry: &LogEntry) -> Result<(), Failure> {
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
        if self.with_keys && keys(entry) > 1 {
            for one in &entry.keys {
                let sign = ['-', '+', '~'][one.version.clamp(0, 2) as usize];
                text += &format!("    {sign} {}\n", sheet::key(&one.key));
            }
            let more = keys(entry) - entry.keys.len() as i64;
            text.extend((more > 0).then(|| format!("    and {} more\n", sheet::number(more))));
        }
        if undo.is_some() && entry.lease != 0 {
            text += "    These keys had a lease, and may be locks. The undo restores them only if you add \
                     --without-lease, and they then never expire.\n";
        }
        text.extend(undo.map(|undo| format!("    undo: {undo}\n")));
        output::text(&text)
    }

    /// The command that undoes an entry. On a terminal it asks first.
    fn undo(&self, entry: &LogEntry) -> Option<String> {
        // The contents of a container were deleted in earlier revisions. `undo` finds the first of them, and shows its plan.
        if let Some(container) = deleted_container(entry)
            && self.roots.iter().any(|root| *root == container.root)
        {
            let undo = shell::undo_container(&container);
            return Some(format!("{undo} --to {} {}", entry.revision - 1, self.cluster.flags));
        }
        let line = UndoLine {
            prefix: &entry.prefix,
            is_exact: keys(entry) == 1,
            to: entry.revision - 1,
            seen: entry.revision,
            plan: entry.plan,
            flags: Vec::new(),
            // Keys that come back without their lease stay forever, which needs a decision.
            is_confirmed: entry.lease == 0 && !tty::stdout().is_terminal(),
        };
        let is_counter = keys(entry) == 1 && is_compaction_counter(&entry.prefix);
        (!entry.only_locks && !is_counter).then(|| line.text(self.cluster))
    }
}

fn deleted_container(entry: &LogEntry) -> Option<Container> {
    Container::at(&entry.prefix).filter(|_| (entry.deleted, keys(entry)) == (1, 1))
}

fn keys(entry: &LogEntry) -> i64 {
    entry.created + entry.changed + entry.deleted
}

/// For example `ann from 10.0.0.7 deleted 30 keys under /shop/orders/`.
fn sentence(entry: &LogEntry) -> String {
    let counts = [("created", entry.created), ("changed", entry.changed), ("deleted", entry.deleted)];
    let done = counts.into_iter().filter(|(_, count)| *count > 0);
    let mut what: Vec<String> =
        done.clone().map(|(verb, count)| format!("{verb} {}", sheet::number(count))).collect();
    let prefix = sheet::key(&entry.prefix);
    let what = match (keys(entry), done.clone().next()) {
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
    let who = match (sheet::name(&user).as_str(), sheet::name(&address).as_str()) {
        ("", "") => String::new(),
        (one, "") | ("", one) => format!("{one} "),
        (user, address) => format!("{user} from {address} "),
    };
    let cause = match entry.lease {
        0 => String::new(),
        lease if entry.lease_expired => format!("lease {lease:016x} expired and "),
        lease => format!("revoked lease {lease:016x} and "),
    };
    let agent = user_agent.split(' ').next().filter(|agent| !agent.is_empty()).map(sheet::name);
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
