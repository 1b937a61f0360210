//! The format `table`. The format `simple` uses the same rows. etcdctl has only one style of table, and
//! drawing it here needs less code than configuring a table library.

use api::etcdserverpb::{HashKvResponse, MemberListResponse, StatusResponse};
use api::human_size;

use super::printable::{Health, Printable};
use crate::base::terminal::columns;

/// A table with borders: headings are centred, cells are right-aligned.
pub fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    // As in etcdctl's tables, headings are in upper case, with spaces for underscores.
    let header: Vec<String> = header.iter().map(|name| name.replace('_', " ").to_uppercase()).collect();
    let lines = rows.iter().chain([&header]);
    // `columns` is the width of a text on a terminal.
    let widths: Vec<usize> = (0..header.len())
        .map(|at| lines.clone().map(|cells| columns(&cells[at])).max().unwrap_or(0))
        .collect();
    let rule = |left: char, between: &str, right: char| {
        let dashes: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", dashes.join(between))
    };
    let line = |cells: Vec<String>| format!("│ {} │\n", cells.join(" │ "));
    // Padding is built by hand, because `format!` panics at widths above 65,535.
    let padding = |cell: &str, width: usize| " ".repeat(width - columns(cell));
    let head = header.iter().zip(&widths).map(|(name, width)| {
        let padding = padding(name, *width);
        let (left, right) = padding.split_at(padding.len() / 2);
        format!("{left}{name}{right}")
    });
    let mut text = rule('┌', "┬", '┐') + &line(head.collect());
    if !rows.is_empty() {
        text += &rule('├', "┼", '┤');
    }
    for row in rows {
        text += &line(row.iter().zip(&widths).map(|(cell, width)| padding(cell, *width) + cell).collect());
    }
    text + &rule('└', "┴", '┘')
}

/// Formats a response as a table. Returns `None` if etcdctl has no table for this kind of response.
pub(super) fn show(response: &Printable<'_>) -> Option<String> {
    Some(match response {
        Printable::MemberList(response) => {
            table(&["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"], &members(response))
        }
        Printable::Health(all) => table(&["endpoint", "health", "took", "error"], &health(all)),
        Printable::Status(all) => table(&STATUS, &status(all)),
        Printable::HashKv(all) => table(&["endpoint", "hash", "hash revision"], &hash_kv(all)),
        _ => return None,
    })
}

pub(super) fn members(response: &MemberListResponse) -> Vec<Vec<String>> {
    let row = |member: &api::etcdserverpb::Member| {
        vec![
            format!("{:x}", member.id),
            if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    response.members.iter().map(row).collect()
}

fn health(all: &[Health]) -> Vec<Vec<String>> {
    let row = |one: &Health| {
        vec![one.endpoint.clone(), one.healthy.to_string(), one.took.clone(), one.error.clone()]
    };
    all.iter().map(row).collect()
}

const STATUS: [&str; 16] = [
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

pub(super) fn status(all: &[(String, StatusResponse)]) -> Vec<Vec<String>> {
    let size = |bytes: i64| human_size(u64::try_from(bytes).unwrap_or(0));
    let row = |(endpoint, status): &(String, StatusResponse)| {
        let id = status.header.as_ref().map_or(0, |header| header.member_id);
        let used_percent =
            status.db_size_in_use.saturating_mul(100).checked_div(status.db_size).unwrap_or(100);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            size(status.db_size),
            size(status.db_size_in_use),
            format!("{}%", 100 - used_percent),
            size(status.db_size_quota),
            (status.leader == id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    };
    all.iter().map(row).collect()
}

pub(super) fn hash_kv(all: &[(String, HashKvResponse)]) -> Vec<Vec<String>> {
    let row = |(endpoint, hash): &(String, HashKvResponse)| {
        vec![endpoint.clone(), hash.hash.to_string(), hash.hash_revision.to_string()]
    };
    all.iter().map(row).collect()
}
