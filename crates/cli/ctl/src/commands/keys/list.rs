//! `ls`: one level of folders and keys.
//!
//! Keys are read in *pages*, one range request each. If a page ends inside a folder, the next page begins
//! after that folder. Each page has up to twice the keys of the previous page, so one request covers many
//! small folders. Once the pages have stopped growing and one lies entirely within a folder, the pages start
//! small again, so that little of a large folder is read. `-l` shows the values of the keys at the listed
//! level, but none from inside its folders. So values are requested only while the pages have keys at the
//! listed level.

use std::collections::{BTreeMap, BTreeSet};

use api::etcdserverpb::LeaseTimeToLiveRequest;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use go_compat::text;

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::human;
use crate::base::output::Printer;
use crate::base::table::Table;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::reading::pages::Pages;

/// The number of leases whose TTL is requested concurrently.
const CONCURRENT: usize = 64;
/// The most characters of a value that `-l` shows.
const VALUE_WIDTH: usize = 200;

enum Entry {
    Folder(Bytes),
    Key(KeyValue),
}

/// The remaining seconds by lease.
type Ttls = BTreeMap<i64, i64>;

pub(super) async fn list(mut call: Call) -> Result<(), Failure> {
    let prefix = match &call.args[..] {
        [] => Bytes::new(),
        [prefix] => text::bytes(prefix),
        _ => return Err(Failure::args("ls accepts one prefix")),
    };
    let separator = text::bytes(call.flags.text("separator"));
    if separator.is_empty() {
        return Err(Failure::args("--separator must not be empty"));
    }
    let is_long = call.flags.is_set("long");
    let cluster = Cluster::connect(&mut call).await?;
    let is_json = cluster.output.is_json("ls")?;
    // Fails if the data of the connected member may be stale.
    cluster.require_current()?;
    let open = |prefix: &Bytes| {
        let mut pages = Pages::new(&cluster, prefix);
        pages.request.keys_only = !is_long;
        pages
    };
    let mut pages = open(&prefix);
    let mut response = pages.read().await;
    // If the prefix is denied, it is retried with the separator, because a role usually grants `/app/`, which
    // covers less than `/app`.
    let is_denied = response.as_ref().is_err_and(|error| error.is(api::Error::PermissionDenied));
    if is_denied && !prefix.ends_with(&separator) {
        pages = open(&Bytes::from([&prefix[..], &separator[..]].concat()));
        response = pages.read().await;
    }
    let mut table = Table::new(&[" name", "size", "ttl", " value"]);
    let mut out = Printer::new();
    let mut is_empty = true;
    loop {
        let mut entries = match response {
            Ok(Some(page)) => entries(page.kvs, &prefix, &separator),
            Ok(None) => break,
            Err(error) => return Err(pages.failure(error).await),
        };
        is_empty &= entries.is_empty();
        plan_next_page(&mut pages, &mut entries, is_long);
        let ttls = if is_long { Some(ttls(&cluster, &entries).await?) } else { None };
        for entry in &entries {
            match ttls.as_ref() {
                ttls if is_json => entry.print_json(ttls, &mut out),
                Some(ttls) => table.rows.push(entry.row(ttls)),
                None => human::print_key(entry.name(), &mut out).end_line(),
            }
        }
        out.flush()?;
        response = pages.read().await;
    }
    if is_empty {
        eprintln!("No key begins with {}.", human::key(&prefix));
    }
    if table.rows.is_empty() { Ok(()) } else { table.print() }
}

/// Chooses the start and the size of the next page, and whether that page has values. `entries` are those of
/// the current page; any that the next page will read again are removed.
fn plan_next_page(pages: &mut Pages<'_>, entries: &mut Vec<Entry>, is_long: bool) {
    let first_key = entries.iter().enumerate().find_map(|(at, entry)| match entry {
        Entry::Key(pair) => Some((at, pair.key.clone())),
        Entry::Folder(_) => None,
    });
    let had_values = !pages.request.keys_only;
    pages.request.keys_only = !is_long || first_key.is_none();
    // If this page was read without values, but has a key whose value `-l` must show, the next page reads
    // again from that key, with values.
    if let Some((at, key)) = first_key.filter(|_| is_long && !had_values) {
        entries.truncate(at);
        return pages.restart_at(key);
    }
    if let Some(Entry::Folder(folder)) = entries.last() {
        pages.skip(folder);
    }
    if !pages.request.keys_only {
        // Values are large, so the next page is limited to a multiple of the entries that this page has
        // yielded.
        pages.limit_to(entries.len());
    } else if let [Entry::Folder(_)] = entries[..] {
        pages.shrink_if_grown();
    }
}

/// Groups the keys of a page into entries. A separator directly after the prefix does not count as a level,
/// so `/app` lists the contents of `/app/`.
fn entries(pairs: Vec<KeyValue>, prefix: &[u8], separator: &[u8]) -> Vec<Entry> {
    let start = prefix.len() + usize::from(!prefix.ends_with(separator));
    let mut entries = Vec::with_capacity(pairs.len());
    for pair in pairs {
        if matches!(entries.last(), Some(Entry::Folder(folder)) if pair.key.starts_with(folder)) {
            continue;
        }
        let rest = pair.key.get(start..).unwrap_or_default();
        let found =
            rest.windows(separator.len()).position(|window| window[0] == separator[0] && window == separator);
        entries.push(match found {
            Some(at) => Entry::Folder(pair.key.slice(..start + at + separator.len())),
            None => Entry::Key(pair),
        });
    }
    entries
}

async fn ttls(cluster: &Cluster, entries: &[Entry]) -> Result<Ttls, Failure> {
    let lease = |entry: &Entry| match entry {
        Entry::Key(pair) if pair.lease != 0 => Some(pair.lease),
        _ => None,
    };
    let leases: BTreeSet<i64> = entries.iter().filter_map(lease).collect();
    let requests = leases.into_iter().map(|id| async move {
        let response = cluster.send(LeaseTimeToLiveRequest { id, keys: false }).await;
        // A lease that has just expired has the TTL -1.
        response.map(|lease| (id, lease.ttl.max(0))).map_err(failure)
    });
    stream::iter(requests).buffer_unordered(CONCURRENT).try_collect().await
}

impl Entry {
    fn name(&self) -> &[u8] {
        let (Entry::Folder(key) | Entry::Key(KeyValue { key, .. })) = self;
        key
    }

    fn row(&self, ttls: &Ttls) -> Vec<String> {
        let name = human::key(self.name());
        let Entry::Key(pair) = self else { return vec![name, "-".into(), "-".into(), String::new()] };
        let ttl =
            ttls.get(&pair.lease).map(|ttl| go_compat::duration::show(ttl.saturating_mul(1_000_000_000)));
        let size = human::size(pair.value.len() as i64);
        vec![name, size, ttl.unwrap_or_else(|| "-".to_owned()), one_line(&pair.value)]
    }

    /// Prints a line of JSON. Keys and values are in base64, as from the other commands.
    fn print_json(&self, ttls: Option<&Ttls>, out: &mut Printer) {
        out.text(if matches!(self, Entry::Folder(_)) { "{\"folder\":" } else { "{\"key\":" })
            .base64(self.name());
        if let (Entry::Key(pair), Some(ttls)) = (self, ttls) {
            out.text(",\"value\":").base64(&pair.value).text(",\"size\":").number(pair.value.len() as i64);
            if let Some(ttl) = ttls.get(&pair.lease) {
                out.text(",\"ttl\":").number(*ttl);
            }
        }
        out.text("}").end_line();
    }
}

/// Formats the beginning of a value on one line. A Kubernetes object gets only a placeholder, because it
/// could show a Secret.
fn one_line(value: &[u8]) -> String {
    if kubernetes::can_render(value) {
        return "(Kubernetes object)".to_owned();
    }
    // A character has at most four bytes.
    let head = &value[..value.len().min(4 * (VALUE_WIDTH + 1))];
    let line = human::one_line(&human::printable(head));
    match (line.len() > VALUE_WIDTH).then(|| line.char_indices().nth(VALUE_WIDTH)).flatten() {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}
