//! `ls`: one level of folders and keys.
//!
//! A page that ends inside a folder is followed by one that begins after it, so each entry costs at most one request.

use std::collections::{BTreeMap, BTreeSet};

use api::etcdserverpb::LeaseTimeToLiveRequest;
use api::mvccpb::KeyValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use go::text;

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::output;
use crate::base::sheet::{self, Sheet};
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::reading::pages::{FIRST_KEYS, Pages};

/// The leases whose TTL is requested at once.
const CONCURRENT: usize = 64;
/// The characters of a value that `-l` shows.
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
    let is_json = sheet::is_json(&cluster.output, "ls")?;
    cluster.require_current()?;
    let open = |prefix: &Bytes| {
        let mut pages = Pages::new(&cluster, prefix);
        pages.request.keys_only = !is_long;
        pages
    };
    let mut pages = open(&prefix);
    let mut response = pages.read().await;
    // A role usually grants `/app/`, which is less than `/app`.
    let is_denied = response.as_ref().is_err_and(|error| error.is(api::Error::PermissionDenied));
    if is_denied && !prefix.ends_with(&separator) {
        pages = open(&Bytes::from([&prefix[..], &separator[..]].concat()));
        response = pages.read().await;
    }
    let mut table = Sheet::new(&[" name", "size", "ttl", " value"]);
    let mut is_empty = true;
    loop {
        let entries = match response {
            Ok(Some(page)) => entries(page.kvs, &prefix, &separator),
            Ok(None) => break,
            Err(error) => return Err(pages.failure(error).await),
        };
        is_empty &= entries.is_empty();
        if let Some(Entry::Folder(folder)) = entries.last() {
            pages.skip(folder);
        }
        pages.request.limit = pages.request.limit.min(FIRST_KEYS * entries.len() as i64);
        let ttls = if is_long { Some(ttls(&cluster, &entries).await?) } else { None };
        let all = entries.iter();
        match ttls.as_ref() {
            ttls if is_json => output::text(&String::from_iter(all.map(|entry| entry.json(ttls))))?,
            Some(ttls) => table.rows.extend(all.map(|entry| entry.row(ttls))),
            None => output::text(&String::from_iter(all.map(|entry| entry.name() + "\n")))?,
        }
        response = pages.read().await;
    }
    if is_empty {
        eprintln!("No key begins with {}.", sheet::key(&prefix));
    }
    if table.rows.is_empty() { Ok(()) } else { output::text(&table.plain()) }
}

/// The entries of a page. A separator that the prefix lacks is no level, so `/app` lists the contents of `/app/`.
fn entries(pairs: Vec<KeyValue>, prefix: &[u8], separator: &[u8]) -> Vec<Entry> {
    let start = prefix.len() + usize::from(!prefix.ends_with(separator));
    let mut entries = Vec::new();
    for pair in pairs {
        if matches!(entries.last(), Some(Entry::Folder(folder)) if pair.key.starts_with(folder)) {
            continue;
        }
        let rest = pair.key.get(start..).unwrap_or_default();
        let found = rest.windows(separator.len()).position(|window| window == separator);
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
        let response = cluster.ask(LeaseTimeToLiveRequest { id, keys: false }).await;
        // A lease that has just expired has -1.
        response.map(|lease| (id, lease.ttl.max(0))).map_err(failure)
    });
    stream::iter(requests).buffer_unordered(CONCURRENT).try_collect().await
}

impl Entry {
    fn name(&self) -> String {
        let (Entry::Folder(key) | Entry::Key(KeyValue { key, .. })) = self;
        sheet::key(key)
    }

    fn row(&self, ttls: &Ttls) -> Vec<String> {
        let Entry::Key(pair) = self else { return vec![self.name(), "-".into(), "-".into(), String::new()] };
        let ttl = ttls.get(&pair.lease).map(|ttl| go::duration::show(ttl.saturating_mul(1_000_000_000)));
        let size = sheet::size(pair.value.len() as i64);
        vec![self.name(), size, ttl.unwrap_or_else(|| "-".to_owned()), one_line(&pair.value)]
    }

    /// A line of JSON. Keys and values are in base64, as from the other commands.
    fn json(&self, ttls: Option<&Ttls>) -> String {
        let fields = match (self, ttls) {
            (Entry::Folder(name), _) => format!("\"folder\":\"{}\"", STANDARD.encode(name)),
            (Entry::Key(pair), None) => format!("\"key\":\"{}\"", STANDARD.encode(&pair.key)),
            (Entry::Key(pair), Some(ttls)) => {
                let [key, value] = [&pair.key, &pair.value].map(|bytes| STANDARD.encode(bytes));
                let ttl = ttls.get(&pair.lease).map(|ttl| format!(",\"ttl\":{ttl}")).unwrap_or_default();
                format!("\"key\":\"{key}\",\"value\":\"{value}\",\"size\":{}{ttl}", pair.value.len())
            }
        };
        format!("{{{fields}}}\n")
    }
}

/// The beginning of a value. That of a Kubernetes object could show a Secret.
fn one_line(value: &[u8]) -> String {
    if kubernetes::render(value, kubernetes::Show::default()).is_some() {
        return "(Kubernetes object)".to_owned();
    }
    // A character has at most four bytes.
    let head = &value[..value.len().min(4 * (VALUE_WIDTH + 1))];
    let line = sheet::name(&sheet::printable(head));
    match line.char_indices().nth(VALUE_WIDTH) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}
