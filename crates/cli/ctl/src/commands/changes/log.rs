//! `log`: who changed what, revision by revision. This file reads a cluster's history.

mod author;
mod backups;
mod printer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::cairnpb::{LogEntry, LogFilter, LogRequest, LogResponse};

use self::author::AuthorFilter;
use self::printer::Printer;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::base::signals::Signals;
use crate::connection::cluster::Cluster;
use crate::reading::authors::ReplicaAuthors;
use crate::reading::backups::Location;
use crate::reading::point_in_time::{self, KEEP_HISTORY, PointInTime, RevisionFlag};
use crate::reading::scope::Scope;
use crate::reading::tenants;

/// The number of entries in one response.
const PAGE: usize = 1_000;

/// The default number of past entries that are listed, if the output is a terminal or `--follow` is set.
const RECENT: usize = 10;

/// The advice for compacted revisions.
const FROM_BACKUPS: &str = "To list them from the backups, add --backup-url";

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
    if let Some(location) = Location::of(&call)? {
        if follows {
            return Err(Failure::args("--follow cannot be combined with --backup-url or --from-backup"));
        }
        return backups::log(call, scope, location).await;
    }
    let cluster = Cluster::connect(&mut call).await?;
    // Fails if the connected member's data may be stale.
    cluster.require_current()?;
    scope.resolve(&call, &cluster).await?;
    scope.check_names(&cluster).await;
    let revision_flag = |flag| RevisionFlag::of(&call, flag);
    let since = match revision_flag("since") {
        Some(revision_flag) => Some(since(&cluster, revision_flag).await?),
        None => None,
    };
    let to_revision = match revision_flag("until") {
        Some(revision_flag) => revision_flag.last_revision(&cluster).await?,
        None => cluster.revision,
    };
    // A `--since` after the end of the listing is refused, unless it is a time and there is no `--until`:
    // such a time can resolve to a revision that was written after the command began.
    if let Some(PointInTime::Revision(after)) = since
        && after > to_revision
        && revision_flag("since").is_some_and(|revision_flag| {
            revision_flag.text.parse::<i64>().is_ok() || call.flags.is_given("until")
        })
    {
        return Err(since_too_late(after, to_revision));
    }
    let mut printer = Printer::new(&call, &cluster.output, cluster.flags.clone())?;
    // The printer needs the API servers' roots to recognize the deletion of a container.
    printer.assume_roots(&scope, tenants::known(&cluster).await);
    let mut reader = Reader {
        cluster: &cluster,
        printer,
        author: AuthorFilter::of(&call),
        replica_authors: ReplicaAuthors::new(&cluster),
        unreachable: BTreeSet::new(),
    };
    let request = LogRequest { to_revision, ..request(&call, &scope) };
    if follows {
        // Records the revision's fingerprint, so that a twin is recognized after a reconnect.
        cluster.remember_revision(cluster.revision).await;
    }
    // `--follow` prints the oldest entry first, so the past entries are collected and then reversed.
    let mut backlog = Vec::new();
    let end =
        read_back(&mut reader, request.clone(), since, limit(&call), follows.then_some(&mut backlog)).await?;
    backlog.iter().rev().try_for_each(|entry| reader.printer.print(entry))?;
    // Warns if `--author` has left out entries whose author is unknown.
    reader.author.warn();
    let result = match end {
        End::Compacted(revision) if since.is_some() => Err(compacted(revision)),
        End::Compacted(revision) if !follows => {
            eprintln!("Revisions up to {revision} are compacted. {FROM_BACKUPS}. {KEEP_HISTORY}.");
            Ok(())
        }
        End::Limit(revision) if !follows => {
            offer_next_page(revision);
            Ok(())
        }
        _ => Ok(()),
    };
    if !follows {
        return result;
    }
    result.as_ref().err().inspect(|failure| failure.print());
    follow(&mut reader, request).await.and(result)
}

/// The request for the selected changes, without its revisions.
fn request(call: &Call, scope: &Scope) -> LogRequest {
    let selection = scope.selection.clone();
    let deletions_only = call.flags.is_set("deletions");
    let filter = (deletions_only || !selection.is_all()).then(|| LogFilter {
        deletions_only,
        excluded: selection.excluded.into_iter().map(Into::into).collect(),
        namespace: selection.namespace,
        kinds: selection.kinds,
        root: selection.root.into(),
    });
    let (key, range_end) = scope.range();
    LogRequest { key, range_end, filter, ..LogRequest::default() }
}

/// The most entries to list.
fn limit(call: &Call) -> usize {
    let is_given = call.flags.is_given("limit") || call.flags.is_given("since");
    match usize::try_from(call.flags.uint("limit")).unwrap_or(usize::MAX) {
        _ if !is_given && (call.flags.is_set("follow") || tty::stdout().is_terminal()) => RECENT,
        0 => usize::MAX,
        limit => limit,
    }
}

fn offer_next_page(revision: i64) {
    eprintln!("There may be older changes. Add --until {revision} for the next page, or --limit 0 for all.");
}

fn since_too_late(after: i64, last: i64) -> Failure {
    Failure::args(format!(
        "--since: revision {after} is later than the last revision to list, which is {last}; give an earlier --since"
    ))
}

/// Resolves `--since` to a revision. The result stays a time if no member knows the revision at that time, as
/// for a time before the cluster's first start.
async fn since(cluster: &Cluster, revision_flag: RevisionFlag<'_>) -> Result<PointInTime, Failure> {
    let point = revision_flag.parse(cluster).await?;
    let PointInTime::Time(time) = point else { return Ok(point) };
    let found = revision_flag.resolve(cluster, time).await;
    if found.is_err() {
        revision_flag.echo(
            time,
            "no member has recorded the revision at that time, so changes with an unknown time are listed \
             too",
        );
    }
    Ok(found.map_or(point, PointInTime::Revision))
}

/// Why a listing has stopped.
enum End {
    Complete,
    /// The limit is reached. Older entries may exist at this revision and before it.
    Limit(i64),
    /// The revisions up to this one are compacted.
    Compacted(i64),
}

/// Reads entries from the newest to the oldest, and prints them, or adds them to `backlog`.
async fn read_back(
    reader: &mut Reader<'_>,
    mut request: LogRequest,
    since: Option<PointInTime>,
    mut limit: usize,
    mut backlog: Option<&mut Vec<LogEntry>>,
) -> Result<End, Failure> {
    let (after, not_before) = match since {
        Some(PointInTime::Revision(revision)) => (revision, 0),
        Some(PointInTime::Time(time)) => (0, time.seconds),
        None => (0, 0),
    };
    request.from_revision = after.saturating_add(1);
    loop {
        // `--author` is applied here and not by the member, so the number of entries to request is unknown.
        request.limit = if reader.author.is_set() { PAGE } else { limit.min(PAGE) } as u32;
        let page = reader.send(request.clone()).await?;
        for entry in page.entries {
            // The entry is older than `--since`. The time 0 means unknown, and such an entry is listed.
            if (1..not_before).contains(&entry.time) {
                return Ok(End::Complete);
            }
            if limit == 0 {
                return Ok(End::Limit(entry.revision));
            }
            if !reader.author.passes(&entry) {
                continue;
            }
            limit -= 1;
            match &mut backlog {
                Some(backlog) => backlog.push(entry),
                None => reader.printer.print(&entry)?,
            }
        }
        match page.next_revision {
            // 0 means that there is no further page. Revision 1 has no changes, so its compaction loses
            // nothing.
            0 if page.compact_revision > after.max(1) => return Ok(End::Compacted(page.compact_revision)),
            0 => return Ok(End::Complete),
            next if limit == 0 => return Ok(End::Limit(next)),
            next => request.to_revision = next,
        }
    }
}

/// Prints the entries after `request.to_revision` as they are written, until a signal arrives.
async fn follow(reader: &mut Reader<'_>, mut request: LogRequest) -> Result<(), Failure> {
    let mut signals = Signals::catch()?;
    let mut result = Ok(());
    request.from_revision = request.to_revision + 1;
    request.oldest_first = true;
    let polling = async {
        loop {
            reader.cluster.refresh().await?;
            let page = reader.send(request.clone()).await?;
            if page.compact_revision >= request.from_revision {
                let gap = compacted(page.compact_revision);
                gap.print();
                result = Err(gap);
                request.from_revision = page.compact_revision + 1;
            }
            let mut entries = page.entries.iter().filter(|entry| reader.author.passes(entry));
            entries.try_for_each(|entry| reader.printer.print(entry))?;
            reader.author.warn();
            if page.next_revision > 0 {
                request.from_revision = page.next_revision;
                continue;
            }
            // The revisions after `request.to_revision`, up to the current revision `newest`, are left for
            // the next poll. By then the members that served those writes have recorded their authors.
            request.from_revision = request.from_revision.max(request.to_revision + 1);
            let newest = page.header.unwrap_or_default().revision;
            if newest > request.to_revision {
                reader.cluster.remember_revision(newest).await;
            }
            request.to_revision = newest;
            tokio::time::sleep(POLL).await;
        }
    };
    let ended: Result<(), Failure> = tokio::select! {
        failed = polling => failed,
        () = signals.recv() => Ok(()),
    };
    ended.and(result)
}

fn compacted(revision: i64) -> Failure {
    Failure::new(
        ERROR,
        format!(
            "the list of changes is incomplete: revisions up to {revision} are compacted. {FROM_BACKUPS}. {KEEP_HISTORY}"
        ),
    )
}

/// Gets the entries from a cluster.
struct Reader<'a> {
    cluster: &'a Cluster,
    printer: Printer,
    author: AuthorFilter,
    replica_authors: ReplicaAuthors<'a>,
    /// The members and replicas that have already been reported to the user as unreachable.
    unreachable: BTreeSet<String>,
}

impl Reader<'_> {
    async fn send(&mut self, request: LogRequest) -> Result<LogResponse, Failure> {
        let mut page = match self.cluster.send(request.clone()).await {
            Ok(page) => page,
            Err(error) => return Err(point_in_time::out_of_range(self.cluster, error).await),
        };
        self.printer.find_roots(self.cluster, &page.entries).await?;
        // Only the server that served a write knows its author. So the replicas that the member cannot reach
        // are queried directly.
        for other in self.replica_authors.send(&mut page.unreachable, request).await {
            let mut authors =
                BTreeMap::from_iter(other.entries.into_iter().map(|one| (one.revision, one.author)));
            for entry in page.entries.iter_mut().filter(|entry| entry.author.is_none()) {
                entry.author = authors.remove(&entry.revision).flatten();
            }
        }
        let lacks_author = page.entries.iter().any(|entry| entry.author.is_none() && !entry.lease_expired);
        for process in page.unreachable.iter().filter(|_| lacks_author) {
            let (name, why) = process.split_once(": ").unwrap_or((process, "no response"));
            if self.unreachable.insert(name.to_owned()) {
                eprintln!(
                    "Cannot get the authors of writes from {} ({}), so the writes that it served are listed \
                     without an author.",
                    human::one_line(name),
                    human::one_line(why)
                );
            }
        }
        Ok(page)
    }
}
