//! `log --backup-url`: lists the changes in the backups, without a cluster.
//!
//! A *replay* restores a full backup, and applies the increments after it; these files are its *route*. A
//! replay yields the oldest revision first, but the list begins with the newest. So the entries of a replay
//! (one per listed revision) are kept in an unnamed temporary file, in *pages* of at most `PAGE` entries, and
//! printed when the replay has finished. An entry is at first *pending*: it has only its revision, time and
//! author, because listing its keys needs reads of the store. Those reads are postponed until a page is full,
//! a compaction is replayed, or the replay ends. With `--limit`, only the newest pending entries are kept
//! until then, so the keys of most entries are never read.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::net::IpAddr;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt as _;

use api::cairnpb::{LogEntry, LogRequest, LogResponse, Tenant};
use apply::Shared;
use backup::{Error, History, Observer, Until, Wanted, Written, described};
use change_log::Filter;
use futures_util::FutureExt as _;
use mvcc::Store;
use prost::Message as _;

use super::author::AuthorFilter;
use super::printer::Printer;
use super::{PAGE, limit, offer_next_page, request, since_too_late};
use crate::base::client::settings;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::Output;
use crate::base::progress::Line;
use crate::base::shell;
use crate::connection::cluster::wanted_cluster;
use crate::reading::backups::{Location, check_encrypted};
use crate::reading::point_in_time::{self, PointInTime, RevisionFlag};
use crate::reading::scope::Scope;

pub(super) async fn log(call: Call, scope: Scope, location: Location) -> Result<(), Failure> {
    backup::on_thread(async move || Ok(list(call, scope, location).await)).await?
}

async fn list(mut call: Call, scope: Scope, location: Location) -> Result<(), Failure> {
    if call.flags.text("author").parse::<IpAddr>().is_ok() {
        return Err(Failure::args("--author: backups have no addresses of clients; give the name of a user"));
    }
    // The ID in `--cluster`, if that flag is given.
    let named = wanted_cluster(&call)?;
    // The flags are read before the environment is merged into them, so that printed commands repeat only
    // what was typed.
    let connection = shell::connection_flags(&call.flags);
    settings::environment(&mut call.flags, false)?;
    let parse = |flag| {
        RevisionFlag::of(&call, flag).map(|revision_flag| {
            Ok::<_, Failure>((revision_flag, revision_flag.parse_at(point_in_time::now())?))
        })
    };
    let since = parse("since").transpose()?;
    let until = parse("until").transpose()?;
    // The timeline and the point in time for which the backups are chosen.
    let wanted =
        Wanted { timeline: location.timeline, until: until.map_or(Until::Newest, |(_, point)| point.into()) };
    let choice =
        backup::Store { cluster: location.cluster.or(named), ..location.open()? }.choose(wanted).await?;
    let history = History::open(&choice.archive, wanted).await?;
    let id = choice.archive.cluster;
    let timeline = &history.timeline;
    eprintln!("Reading {}, which end with {}.", location.title(id), described(timeline.last()));
    if !timeline.is_latest {
        eprintln!("These are the changes of timeline {}, an earlier history of this cluster.", timeline.id);
    }

    // The printed undo commands address the cluster of `--cluster`, or else the cluster that continues these
    // backups, which has another ID after a restore.
    let target = named.unwrap_or(choice.present_id());
    // Printed commands name the timeline only if the backups have several.
    let timeline = Some(timeline.id).filter(|_| !history.others.is_empty());
    let mut flags = location.with((id != target).then_some(id), timeline).flags();
    flags.push(format!("--cluster {target:x}"));
    if call.flags.is_given("endpoints") {
        let endpoints = call.flags.words("endpoints");
        let endpoints = Vec::from_iter(endpoints.iter().map(|endpoint| settings::without_login(endpoint)));
        flags.push(format!("--endpoints {}", shell::word(endpoints.join(",").as_bytes())));
    }
    let printer = Printer::new(&call, &Output::new(&call.flags)?, flags.join(" ") + &connection)?;

    let last = history.timeline.last().revision;
    check_since(&history, since)?;
    let until = if let Some(until) = until { revision(&history, until).await? } else { last };
    let is_cut_short = until > last;
    let until = until.min(last);
    let after = if let Some(since) = since { revision(&history, since).await? } else { 0 };
    if after > until {
        return Err(since_too_late(after, until));
    }
    let mut listing = Listing { call: &call, history, scope, request: None, printer };
    listing.read_back(after.max(1), until).await?;
    if is_cut_short {
        let why = format!("the backups end with revision {last}, which is before --until");
        return Err(Failure::new(ERROR, format!("the list of changes is incomplete: {why}")));
    }
    Ok(())
}

/// Refuses a `--since` with a time after the end of the backups. An empty list would mean that nothing has
/// changed since.
fn check_since(history: &History, since: Option<(RevisionFlag<'_>, PointInTime)>) -> Result<(), Failure> {
    let last = history.timeline.last();
    let Some((revision_flag, PointInTime::Time(time))) = since else { return Ok(()) };
    if time.seconds <= last.time {
        return Ok(());
    }
    let why = format!(
        "the backups end before that, with {}, so they cannot show whether keys have changed since. To list recent \
         changes, leave out --backup-url and --from-backup, or run `cairn backup now` first",
        described(last)
    );
    Err(revision_flag.unknown(time, &why))
}

/// The revision that `--since` or `--until` names. If the backups do not have the revision at a given time,
/// the nearest known revision that widens the listing is used: an earlier one for `--since`, and a later one
/// for `--until`.
async fn revision(
    history: &History,
    (revision_flag, point): (RevisionFlag<'_>, PointInTime),
) -> Result<i64, Failure> {
    let time = match point {
        PointInTime::Revision(revision) => return Ok(revision),
        PointInTime::Time(_) if revision_flag.is_now() => return Ok(history.timeline.last().revision),
        PointInTime::Time(time) => time,
    };
    if let Some(revision) = history.revision_at(time.seconds).await? {
        revision_flag.echo(time, &format!("revision {revision}"));
        return Ok(revision);
    }
    // `history.listed()` has the revision and time at the end of each backup file.
    let listed = |is_later| history.listed().filter(move |state| (state.time >= time.seconds) == is_later);
    let revision = match revision_flag.flag {
        "since" => listed(false).map(|state| state.revision).max().unwrap_or(1),
        _ => listed(true).map(|state| state.revision).min().unwrap_or(history.timeline.last().revision),
    };
    revision_flag.echo(
        time,
        &format!("the backups do not have the revision at that time, so revision {revision} is used"),
    );
    Ok(revision)
}

struct Listing<'a> {
    call: &'a Call,
    history: History,
    /// The selected keys as the command line gives them, before tenants and roots are resolved.
    scope: Scope,
    /// The request for `scope`, resolved in the newest state. It is `None` until a replay has reached that
    /// state.
    request: Option<LogRequest>,
    printer: Printer,
}

impl Listing<'_> {
    /// Prints the entries after revision `after` and up to `until`, and names the periods that are missing.
    async fn read_back(&mut self, after: i64, mut until: i64) -> Result<(), Failure> {
        let has_since = self.call.flags.is_given("since");
        let first = self.history.first();
        let mut left = limit(self.call);
        // `earlier` is the number of full backups by which the next replay begins earlier than it must. It
        // grows with each replay. Without `--limit` all entries are needed, and one replay from the oldest
        // full backup is quicker than several replays.
        let mut earlier = if left == usize::MAX { usize::MAX } else { 0 };
        // The reasons why the list is incomplete. The first reasons are the backup files that cannot be read.
        let mut missing = self.history.broken.clone();
        missing.iter().for_each(|why| eprintln!("Changes may be missing: {why}."));
        while until > after.max(first.revision) && left > 0 {
            // The newest revision up to `until` whose changes the backups have. If that revision is before
            // `until`, there is a gap.
            let reached = self.history.last_change(until).unwrap_or(first.revision).max(after);
            if reached < until {
                let gap = self.history.gap(reached, until);
                eprintln!("Not listed: {gap}.");
                // A gap between old backups is a normal result of retention. It makes the list incomplete
                // only with `--since`, or if damage has caused it.
                let is_from_damage = self.history.damage(reached, until).is_some();
                missing.extend((has_since || is_from_damage).then_some(gap));
                until = reached;
                continue;
            }
            let route = self.history.route(until - 1, until, earlier, after)?;
            let begin = route.full.revision.max(after);
            if self.print(&route, begin + 1..=until, &mut left).await? {
                (until, earlier) = (begin, earlier.saturating_mul(2).saturating_add(1));
            }
        }
        if left > 0 && until <= first.revision {
            if first.revision > after {
                let beginning = format!("the backups begin with {}", described(first));
                eprintln!("Older changes are not listed: {beginning}.");
                missing.extend(has_since.then_some(beginning));
            }
            if first.revision > after || after == 1 {
                self.offer_timelines();
            }
        }
        match missing.first() {
            Some(why) => Err(Failure::new(ERROR, format!("the list of changes is incomplete: {why}"))),
            None => Ok(()),
        }
    }

    fn offer_timelines(&self) {
        for (id, end) in &self.history.others {
            eprintln!(
                "For the changes of another timeline, which ends with {}, add --timeline {id}",
                described(*end)
            );
        }
        let parent = self.history.timeline.newest().parent.map(|parent| parent.timeline);
        if let Some(id) = parent.filter(|parent| self.history.others.iter().all(|(id, _)| id != parent)) {
            eprintln!("For the changes before the cluster was restored, add --timeline {id}");
        }
    }

    /// Replays a route, and prints at most `left` entries of these revisions. Returns false, without printing
    /// entries, if the replay must be repeated because of a damaged file or a wrong filter.
    async fn print(
        &mut self,
        route: &backup::Route,
        revisions: RangeInclusive<i64>,
        left: &mut usize,
    ) -> Result<bool, Failure> {
        let call = self.call;
        let request = self.request.clone();
        let (filter, pending, pages) = Default::default();
        let author = AuthorFilter::of(call);
        let mut search = Search {
            call,
            scope: &self.scope,
            request,
            filter,
            author,
            revisions,
            limit: *left,
            pending,
            pages,
        };
        let mut line = Line::new();
        let replayed = self
            .history
            .replay(route, &mut search, &mut |what, done, total| line.draw(what, done, total))
            .await;
        drop(line);
        let state = match replayed {
            Ok(state) => state,
            // `avoid` excludes the damaged file from later routes, and fails for any other error.
            Err(error) => {
                eprintln!("{}; continuing without that file.", self.history.avoid(error)?);
                return Ok(false);
            }
        };
        if self.request.is_none() {
            let mut scope = self.scope.clone();
            scope.locate(call, &tenants(&state), &state.store).await?.inspect(|note| eprintln!("{note}"));
            self.printer.assume_roots(&scope, tenants(&state));
            self.request = Some(super::request(call, &scope));
            // The replay has filtered with a request that was resolved in the state of the full backup. That
            // request differs if the tenant or the API server's root was created later, and the replay is
            // then repeated.
            if self.request != search.request {
                return Ok(false);
            }
        }
        check_encrypted(&self.history, route);
        search.author.warn();
        // No compaction follows here: `before_compaction` reads the keys of the pending entries, and stores
        // them as a page.
        search.before_compaction(&state.store)?;
        while let Some(entries) = search.pages.pop()? {
            self.printer.find_roots(&state.store, &entries).await?;
            for entry in entries.iter().rev() {
                self.printer.print(entry)?;
                *left -= 1;
                if *left == 0 {
                    offer_next_page(entry.revision - 1);
                    return Ok(true);
                }
            }
        }
        Ok(true)
    }
}

/// The names and prefixes of the tenants in a replayed state.
fn tenants(state: &Shared) -> Vec<Tenant> {
    let cluster = state.cluster.get();
    let all = cluster.tenancy.tenants().iter();
    all.map(|one| Tenant { name: one.name.clone(), prefix: one.prefix.clone(), ..Tenant::default() })
        .collect()
}

/// Collects the newest entries of one replay.
struct Search<'a> {
    call: &'a Call,
    scope: &'a Scope,
    /// The request that selects the entries. If it is not known yet, it is resolved in the state of the full
    /// backup.
    request: Option<LogRequest>,
    filter: Option<Filter>,
    author: AuthorFilter,
    revisions: RangeInclusive<i64>,
    limit: usize,
    /// The entries whose keys have not been read yet.
    pending: VecDeque<LogEntry>,
    pages: Pages,
}

impl Observer for Search<'_> {
    fn begin(&mut self, state: &Shared) -> Result<(), Error> {
        let mut scope = self.scope.clone();
        // Reads of a local store never wait, so the future is ready at once.
        if self.request.is_none()
            && let Some(Ok(_)) = scope.locate(self.call, &tenants(state), &state.store).now_or_never()
        {
            self.request = Some(request(self.call, &scope));
        }
        self.filter = self.request.as_ref().map(Filter::of);
        Ok(())
    }

    fn written(&mut self, store: &Store, written: Written<'_>) -> Result<(), Error> {
        let passes =
            |filter: &Filter| written.events.iter().any(|event| filter.passes(&event.key, event.tombstone));
        if self.revisions.contains(&written.revision) && self.filter.as_ref().is_some_and(passes) {
            // `circumstances` is an entry with the revision, time, author and lease, but without keys.
            self.pending.extend(Some(written.circumstances()).filter(|entry| self.author.passes(entry)));
            if self.pending.len() > self.limit {
                self.pending.pop_front();
            }
        }
        // A full page is completed and stored in the same way as before a compaction.
        if self.pending.len() == PAGE { self.before_compaction(store) } else { Ok(()) }
    }

    fn before_compaction(&mut self, store: &Store) -> Result<(), Error> {
        let Some(filter) = self.filter.as_ref().filter(|_| !self.pending.is_empty()) else { return Ok(()) };
        let complete = |LogEntry { revision, time, author, lease, lease_expired, .. }| {
            let entry = filter.entry(store, revision).map_err(|error| Error::Local(error.to_string()))?;
            Ok(LogEntry { time, author, lease, lease_expired, ..entry })
        };
        let entries = self.pending.drain(..).map(complete).collect::<Result<_, Error>>()?;
        self.pages
            .push(entries)
            .map_err(|error| Error::Local(format!("cannot write a temporary file: {error}")))
    }
}

/// A stack of pages of entries, in an unnamed temporary file.
#[derive(Default)]
struct Pages {
    file: Option<File>,
    /// The byte range of each page in the file.
    places: Vec<Range<u64>>,
}

impl Pages {
    fn push(&mut self, entries: Vec<LogEntry>) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile()?),
        };
        let start = file.stream_position()?;
        file.write_all(&LogResponse { entries, ..LogResponse::default() }.encode_to_vec())?;
        self.places.push(start..file.stream_position()?);
        Ok(())
    }

    fn pop(&mut self) -> io::Result<Option<Vec<LogEntry>>> {
        let Some((file, place)) = self.file.as_ref().zip(self.places.pop()) else { return Ok(None) };
        let mut bytes = vec![0; (place.end - place.start) as usize];
        file.read_exact_at(&mut bytes, place.start)?;
        Ok(Some(LogResponse::decode(&bytes[..])?.entries))
    }
}
