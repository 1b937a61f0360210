//! Finds the causes of slow requests that lie in the requests of clients.
//!
//! A *window* has the measurements of all processes for 30 seconds. Each process sums its notable requests in
//! *groups*, by client, key or error, and by the [`Reason`] for recording them. Once a check has found a
//! cause at a process, that process is *explained*. The checks that judge by the duration of requests skip
//! such a process.

use super::{Measured, Window};
use crate::activity::shown_duration;
use crate::binary_size;
use crate::cairnpb::RequestGroup;
use crate::cairnpb::request_group::Reason;

/// Large lists are reported from this many bytes per second, or if they keep a process busy for
/// [`NOTABLE_SHARE`] of the time.
const LIST_BYTES_PER_SECOND: f64 = 2e6;

/// Slow requests of one kind are reported if their total duration is at least this share of the window.
const NOTABLE_SHARE: f64 = 0.1;

/// A key with at least this many writes per second is hot. Kubernetes writes none of its keys more than a few
/// times per second.
const HOT_WRITES_PER_SECOND: f64 = 15.0;
/// A key with at least this many reads per second is hot.
const HOT_READS_PER_SECOND: f64 = 500.0;

/// An error is reported if it occurs this often in a window. Fewer are part of ordinary use, such as a read
/// of a revision that was just compacted.
const NOTABLE_ERRORS: i64 = 5;

/// A client counts as frozen if it has left a response unread for so many seconds.
const FROZEN_SECONDS: f64 = 3.0;

/// The most clients or keys that one kind of cause names.
const MAX_SUBJECTS: usize = 3;

fn client(group: &RequestGroup) -> String {
    group.client.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn address(group: &RequestGroup) -> &str {
    group.client.as_ref().map_or("", |client| client.shown_address())
}

fn key(group: &RequestGroup) -> String {
    String::from_utf8_lossy(&group.key).into_owned()
}

/// The words ` for KEY`, if the group has a key.
fn key_phrase(group: &RequestGroup) -> String {
    if group.key.is_empty() { String::new() } else { format!(" for {}", key(group)) }
}

/// A group with the processes that have served its requests.
struct SummedGroup<'a> {
    group: RequestGroup,
    by: Vec<Measured<'a>>,
}

impl SummedGroup<'_> {
    /// An amount as a rate. If the processes' windows differ in length, the longest one counts.
    fn per_second(&self, amount: f64) -> f64 {
        self.by.iter().map(|one| one.per_second(amount)).fold(f64::MAX, f64::min)
    }

    /// The processes that served the group, formatted for a sentence.
    fn process_names(&self) -> String {
        match &self.by[..] {
            [only] => only.title(),
            all => Vec::from_iter(all.iter().map(Measured::name)).join(", "),
        }
    }
}

/// The groups of a reason, summed over `processes`, the heaviest first. Depending on the reason, a group's
/// weight is its number of requests, its bytes or its total duration.
fn sum_groups<'a>(processes: &[Measured<'a>], reason: Reason) -> Vec<SummedGroup<'a>> {
    let mut all: Vec<SummedGroup<'a>> = Vec::new();
    for &process in processes {
        for group in process.activity.groups_of(reason).cloned() {
            match all.iter_mut().find(|known| known.group.is_same_group(&group)) {
                Some(known) => {
                    known.group.add(group);
                    known.by.push(process);
                }
                None => all.push(SummedGroup { group, by: vec![process] }),
            }
        }
    }
    all.sort_by(|a, b| b.group.weight().total_cmp(&a.group.weight()));
    all
}

/// Finds clients whose lists are large and frequent. The bytes of all clients count together, and the report
/// names the client that has listed the most bytes.
pub(super) fn find_large_lists(window: &mut Window<'_>) {
    for (reason, manner, next_step) in [
        (
            Reason::UnpagedList,
            "without a limit",
            "Let that client list in pages, or watch instead of listing again.",
        ),
        (
            Reason::LargePage,
            "in large pages",
            "Let that client watch instead of listing again, or move it to a replica.",
        ),
    ] {
        let all = sum_groups(&window.all, reason);
        let Some(heaviest) = all.first() else { continue };
        let bytes: i64 = all.iter().map(|one| one.group.bytes).sum();
        let keeps_busy = |one: &SummedGroup<'_>| {
            let is_explained = one.by.iter().all(|process| window.explained.contains(process.name()));
            !is_explained && one.per_second(one.group.seconds) >= NOTABLE_SHARE
        };
        if heaviest.per_second(bytes as f64) < LIST_BYTES_PER_SECOND && !keeps_busy(heaviest) {
            continue;
        }
        let group = &heaviest.group;
        let others = if 2 * group.bytes < bytes { " Other clients list as much." } else { "" };
        let text = format!(
            "client {} lists {} {manner}: {} lists of {} each at {}.{others}",
            client(group),
            // In etcd's API, a range from the key `\0` begins at the first key.
            if group.key[..] == [0] || group.key.is_empty() { "all keys".to_owned() } else { key(group) },
            group.requests,
            binary_size((group.bytes / group.requests.max(1)).unsigned_abs()),
            heaviest.process_names()
        );
        window.report("large-lists", address(group), text, next_step);
        window.explained.extend(heaviest.by.iter().map(Measured::name));
    }
}

/// Finds single keys with very many writes or reads.
pub(super) fn find_hot_keys(window: &mut Window<'_>) {
    for (reason, kind, min_rate, next_step) in [
        (
            Reason::FrequentWrite,
            "write",
            HOT_WRITES_PER_SECOND,
            "Look for a loop in that client. `cairn log KEY` lists all authors.",
        ),
        (
            Reason::FrequentRead,
            "read",
            HOT_READS_PER_SECOND,
            "Let that client watch the key instead of polling it.",
        ),
    ] {
        let all = sum_groups(&window.all, reason);
        let Some(hottest) = all.first() else { continue };
        let group = &hottest.group;
        let rate = hottest.per_second(group.requests as f64);
        // A key is hot only if it stands out: many keys that are about equally busy are an even load.
        // So the busiest key needs twice the requests of the key that follows the `MAX_SUBJECTS` busiest.
        let stands_out = all.get(MAX_SUBJECTS).is_none_or(|other| group.requests >= 2 * other.group.requests);
        if rate >= min_rate && stands_out {
            let text = format!(
                "the key {} is hot: it gets {rate:.0} {kind} requests per second, such as those of client {}.",
                key(group),
                client(group)
            );
            window.report("hot-key", &key(group), text, next_step);
            window.explained.extend(hottest.by.iter().map(Measured::name));
        }
    }
}

/// Finds requests that spend long in one stage of their processing, such as applying, reading or sending.
/// Only processes that are not explained yet are checked.
pub(super) fn find_slow_stages(window: &mut Window<'_>) {
    let unexplained = window.unexplained();
    for (reason, cause, what, next_step) in [
        (
            Reason::Throttled,
            "tenant-limit",
            "wait for a limit of their tenant",
            "Run `cairn tenant list`. Unless the database is nearly full, the limit is the tenant's write rate.",
        ),
        (
            Reason::Applying,
            "applying",
            "are slow to apply, and delay all other writes",
            "Let that client change fewer keys in one request.",
        ),
        (
            Reason::DiskRead,
            "disk-reads",
            "wait for the disk of the database",
            "Give the machine more memory for its page cache, or a faster disk.",
        ),
        (
            Reason::Reading,
            "reading",
            "are slow to serve",
            "Let that client send fewer or smaller requests of this kind.",
        ),
        (
            Reason::Waiting,
            "memory",
            "wait for memory or for their turn",
            "Run `cairn top --by client`, which shows the memory budget.",
        ),
        (
            Reason::Sending,
            "slow-client",
            "wait for the client to read the responses",
            "Check that client and its network.",
        ),
    ] {
        let all = sum_groups(&unexplained, reason);
        let Some(heaviest) = all.first() else { continue };
        let group = &heaviest.group;
        if heaviest.per_second(group.seconds) < NOTABLE_SHARE {
            continue;
        }
        let text = format!(
            "the {} requests of client {}{} {what}: {} of them lasted {} on average, at {}.",
            group.method,
            client(group),
            key_phrase(group),
            group.requests,
            shown_duration(group.seconds / group.requests.max(1) as f64),
            heaviest.process_names()
        );
        window.report(cause, address(group), text, next_step);
        window.explained.extend(heaviest.by.iter().map(Measured::name));
    }
}

/// Finds errors that repeat.
pub(super) fn find_errors(window: &mut Window<'_>) {
    let mut all = sum_groups(&window.all, Reason::Failed);
    all.retain(|one| one.group.requests >= NOTABLE_ERRORS);
    for one in all.iter().take(MAX_SUBJECTS) {
        let group = &one.group;
        let text = format!(
            "{} {} requests failed at {} with \"{}\", such as one of client {}{}.",
            group.requests,
            group.method,
            one.process_names(),
            group.error,
            client(group),
            key_phrase(group)
        );
        match &one.by[..] {
            // If only one of several processes returns the error, that process is the subject, and not the
            // client.
            [only] if window.all.len() > 1 => {
                let next_step =
                    "Check that client. If the same requests succeed at other members, run `cairn settings`.";
                window.report("errors", only.name(), text, next_step);
            }
            _ => window.report("errors", address(group), text, "Check that client, and run `cairn status`."),
        }
    }
}

/// Finds clients that have stopped reading.
pub(super) fn find_unread(window: &mut Window<'_>) {
    let mut all = sum_groups(&window.all, Reason::Unread);
    all.retain(|one| one.group.seconds >= FROZEN_SECONDS);
    for one in all.iter().take(MAX_SUBJECTS) {
        let group = &one.group;
        let what = match group.key.is_empty() {
            true => "its responses".to_owned(),
            false => format!("the events of its watch on {}", key(group)),
        };
        let text = format!(
            "client {} has not read {what} for {}, at {}.",
            client(group),
            shown_duration(group.seconds),
            one.process_names()
        );
        let next_step = "Check whether that process is frozen, or restart it. `cairn clients` shows how far it is behind.";
        window.report("slow-client", address(group), text, next_step);
    }
}
