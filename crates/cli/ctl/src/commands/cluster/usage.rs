//! `du` and `find`: keys by their size and by their name.
//!
//! A response lists its `parts`, each of which is the [`Usage`] of one key or folder. In a `Usage`, `bytes`
//! is the size of the current versions, and `old_bytes` that of the older versions.

use std::cmp::Reverse;

use api::cairnpb::{LargestRequest, SearchRequest, Usage, UsageRequest, UsageResponse};
use bytes::Bytes;
use go_compat::text;

use super::tenant;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::human;
use crate::base::output;
use crate::base::table::Table;
use crate::connection::cluster::Cluster;
use crate::reading::usage::pages;

/// The maximum number of parts in one response.
const PAGE: u32 = 10_000;

/// The number of keys that `--largest` lists by default.
const LARGEST: u32 = 20;

pub(super) async fn du(mut call: Call) -> Result<(), Failure> {
    let prefix = match &call.args[..] {
        [] => Bytes::new(),
        [prefix] => text::bytes(prefix),
        _ => return Err(Failure::args("du accepts one prefix, or none for all keys")),
    };
    let limit = u32::try_from(call.flags.uint("limit")).unwrap_or(u32::MAX);
    if call.flags.is_set("largest") {
        if let Some(flag) = ["depth", "separator", "all"].iter().find(|flag| call.flags.is_given(flag)) {
            return Err(Failure::args(format!(
                "--largest cannot be combined with --{flag}, because it lists single keys"
            )));
        }
        if limit > PAGE {
            return Err(Failure::args(format!("with --largest, --limit must be at most {PAGE}")));
        }
        let limit = match limit {
            0 if call.flags.is_given("limit") => PAGE,
            0 => LARGEST,
            limit => limit,
        };
        return largest(&Cluster::connect(&mut call).await?, prefix, limit).await;
    }
    let request = UsageRequest {
        prefix,
        depth: u32::try_from(call.flags.uint("depth")).unwrap_or(u32::MAX),
        separator: text::bytes(call.flags.text("separator")),
        limit: PAGE,
        from: Bytes::new(),
        folders_only: !call.flags.is_set("all"),
        // Without `--separator`, the member also groups keys that do not use slashes, by prefixes such as
        // `session:` or `user-`.
        guess_folders: !call.flags.is_given("separator"),
    };
    let cluster = Cluster::connect(&mut call).await?;
    let fetch_page = async |from| cluster.send(UsageRequest { from, ..request.clone() }).await;
    // `pages` joins the responses. After each one it passes the parts so far to its second argument, and
    // stops early if that returns true.
    let mut all = pages(fetch_page, |_| false).await?;
    let total = all.total.clone().unwrap_or_default();
    let rest = outside(&total, &all.parts);
    let rows = all.parts.len();
    if limit > 0 {
        all.parts.sort_by_key(|part| Reverse(part.bytes + part.old_bytes));
        all.parts.truncate(limit as usize);
    }
    let name = if total.name.is_empty() {
        "all keys".to_owned()
    } else {
        format!("all below {}", human::key(&total.name))
    };
    let mut table = table(&total, &all.parts);
    table.rows.insert(0, row(&total, &total, name));
    if request.folders_only && rest.keys > 0 && rows > 0 {
        table.rows.push(row(&total, &rest, "(other keys: see --all or --largest)".to_owned()));
    }
    show(&cluster, &table, &all)?;
    // The second table: the tenants at or below the prefix.
    tenant::show_below(&cluster, &request.prefix).await?;
    if request.folders_only && rest.keys > 0 && rows == 0 {
        eprintln!(
            "The keys have no deeper prefixes to group by. Add --all to list all keys, or --largest for the \
             biggest."
        );
    }
    if all.parts.len() < rows {
        eprintln!("These are the {} biggest of {} rows.", all.parts.len(), human::number(rows as i64));
    }
    cluster.finish()
}

async fn largest(cluster: &Cluster, prefix: Bytes, limit: u32) -> Result<(), Failure> {
    let fetch_page = async |from| {
        cluster.send(LargestRequest { prefix: prefix.clone(), limit, from, children: false }).await
    };
    // Each response has the biggest keys of one section of the key range. `merge` keeps the biggest of all so
    // far, and returns false so that all pages are read.
    let merge = |parts: &mut Vec<Usage>| {
        parts.sort_by_key(|part| Reverse(part.bytes));
        parts.truncate(limit as usize);
        false
    };
    let all = pages(fetch_page, merge).await?;
    let total = all.total.clone().unwrap_or_default();
    show(cluster, &table(&total, &all.parts), &all)?;
    if all.parts.len() == limit as usize && total.keys > i64::from(limit) {
        eprintln!(
            "These are the {} biggest of {} keys.",
            human::number(limit.into()),
            human::number(total.keys)
        );
    }
    cluster.finish()
}

pub(super) async fn find(mut call: Call) -> Result<(), Failure> {
    let (needle, prefix) = match &call.args[..] {
        [needle] if !needle.is_empty() => (text::bytes(needle), Bytes::new()),
        [needle, prefix] if !needle.is_empty() => (text::bytes(needle), text::bytes(prefix)),
        _ => {
            return Err(Failure::args(
                "find needs the text to search for in key names, optionally followed by a prefix",
            ));
        }
    };
    let limit =
        usize::try_from(call.flags.uint("limit")).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let cluster = Cluster::connect(&mut call).await?;
    // One more key than the limit is requested, which shows whether there are more.
    let page = u32::try_from(limit.saturating_add(1)).map_or(PAGE, |wanted| wanted.min(PAGE));
    let fetch_page = async |from| {
        cluster.send(SearchRequest { prefix: prefix.clone(), text: needle.clone(), limit: page, from }).await
    };
    let mut all = pages(fetch_page, |parts| parts.len() > limit).await?;
    all.next = all.parts.get(limit).map(|next| next.name.clone()).unwrap_or_default();
    all.parts.truncate(limit);
    let mut table = Table::new(&["size", " key"]);
    table.rows = all.parts.iter().map(|key| vec![human::size(key.bytes), human::key(&key.name)]).collect();
    show(&cluster, &table, &all)?;
    let needle = human::key(&needle);
    let prefix = (!prefix.is_empty()).then(|| human::key(&prefix));
    match (all.parts.is_empty(), prefix) {
        (true, None) => eprintln!("No key contains {needle}."),
        (true, Some(prefix)) => {
            eprintln!(
                "No key contains {needle} after the prefix {prefix}. The prefix itself is not searched."
            )
        }
        (false, _) => {}
    }
    if !all.next.is_empty() {
        eprintln!("These are the first {limit} keys; --limit 0 lists all.");
    }
    cluster.finish()
}

/// The usage in `total` that lies outside of all `folders`. In `folders`, each folder must come before its
/// subfolders.
fn outside(total: &Usage, folders: &[Usage]) -> Usage {
    let mut rest = total.clone();
    // The last folder that was subtracted. Its usage includes its subfolders, so they are skipped.
    let mut top = None::<&Bytes>;
    for folder in folders {
        if top.is_none_or(|top| !folder.name.starts_with(top)) {
            top = Some(&folder.name);
            rest.keys -= folder.keys;
            rest.bytes -= folder.bytes;
            rest.old_bytes -= folder.old_bytes;
        }
    }
    rest
}

fn table(total: &Usage, parts: &[Usage]) -> Table {
    let rows = parts.iter().map(|part| row(total, part, human::key(&part.name))).collect();
    Table { rows, ..Table::new(&["keys", "size", "old", "share", " name"]) }
}

fn row(total: &Usage, part: &Usage, name: String) -> Vec<String> {
    let share = (part.bytes + part.old_bytes) as f64 * 100.0 / (total.bytes + total.old_bytes).max(1) as f64;
    vec![
        human::number(part.keys),
        human::size(part.bytes),
        human::size(part.old_bytes),
        format!("{share:.1}%"),
        name,
    ]
}

fn show(cluster: &Cluster, table: &Table, all: &UsageResponse) -> Result<(), Failure> {
    table.show(&cluster.output, || output::message("cairnpb.UsageResponse", all))
}
