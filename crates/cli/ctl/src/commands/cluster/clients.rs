//! `clients`: who is connected, and who watches what.

use api::activity::shown_duration;
use api::cairnpb::{ClientConnection, ClientWatch, ClientsRequest, ClientsResponse};
use api::clients::MAX_ROWS;
use api::key_range::prefix_end;
use bytes::Bytes;
use go_compat::flags::Kind;

use crate::base::command::{Call, Command, Run, group};
use crate::base::failure::Failure;
use crate::base::flags::{flag, switch};
use crate::base::human;
use crate::base::output::{self, Format, line};
use crate::base::table::Table;
use crate::connection::broadcast::{self, Responses};
use crate::connection::cluster::Cluster;
use crate::reading::point_in_time;

const HELP: &str = r#"Lists the connections to all members and replicas. With a key or a prefix, it
lists only the connections that watch it, and counts only those watches.

Clients that have stopped reading or are behind come first. BEHIND is the number
of revisions since the oldest event that was not sent to a watcher, with that
event's age. KEYS is what the watch that is furthest behind covers; a * ends a
prefix. NOTE marks a client that does not read, or whose certificate expires
within 30 days."#;

pub(super) const COMMAND: Command = Command {
    usage: "clients [key or prefix]",
    group: group::CLUSTER,
    short: "Shows who is connected, and who watches what",
    long: HELP,
    flags: &[
        switch("watches", "print a row for each watch, up to 100 per connection"),
        flag("limit", Kind::Uint32, "50", "maximum number of connections, or 0 for up to 10000"),
    ],
    run: Some(Run::Client(|call| Box::pin(clients(call)))),
    ..Command::NONE
};

/// The width of the column of keys. Longer keys lose their middle, since one long key would widen all rows.
/// The JSON output has up to 256 bytes of each key.
const KEYS_WIDTH: usize = 80;

async fn clients(mut call: Call) -> Result<(), Failure> {
    let prefix = match &call.args[..] {
        [] => Bytes::new(),
        [prefix] => go_compat::text::bytes(prefix),
        _ => return Err(Failure::args("clients accepts one key or prefix, or none for all connections")),
    };
    let limit = match call.flags.uint("limit") {
        0 => MAX_ROWS as u32,
        limit => u32::try_from(limit).unwrap_or(u32::MAX),
    };
    // The command queries every server itself, so no server is to collect the others' responses.
    let request = ClientsRequest { prefix, limit, whole_cluster: false };
    let lists_watches = call.flags.is_set("watches");
    let cluster = Cluster::connect_without_quorum(&mut call).await?;
    let mut processes = cluster.reach_members_and_replicas().await?;
    // `missing` lists the processes that have not responded. `lacks_member` is true if a member is among
    // them, which makes the command fail after its output.
    let Responses { by_name, missing, lacks_member } =
        Responses::of(&cluster, &mut processes, request.clone()).await?;
    let mut all = ClientsResponse { missing, ..ClientsResponse::default() };
    by_name.into_iter().for_each(|(_, response)| all.add(response, request.connection_limit()));

    if cluster.output.format == Format::Simple {
        line(&headline(&all, &request.prefix))?;
    }
    if cluster.output.format != Format::Simple || !all.connections.is_empty() {
        let json = || output::message("cairnpb.ClientsResponse", &all);
        table(&all.connections, lists_watches).show(&cluster.output, json)?;
    }
    broadcast::finish(&all.missing, lacks_member)
}

/// The line above the table, such as `3 connections with 12 watches.`
fn headline(all: &ClientsResponse, prefix: &[u8]) -> String {
    let connections = human::count(all.connection_count as usize, "connection", "connections");
    let watches = human::count(all.watch_count as usize, "watch", "watches");
    let of_keys = if prefix.is_empty() { String::new() } else { format!(" of {}", human::key(prefix)) };
    let cut = match all.connections.len() {
        shown if (shown as i64) < all.connection_count => {
            format!(" The list ends after {shown}: raise --limit.")
        }
        _ => String::new(),
    };
    format!("{connections} with {watches}{of_keys}.{cut}")
}

fn table(connections: &[ClientConnection], lists_watches: bool) -> Table {
    let mut table = Table::new(&[
        " address", " at", " user", "age", "requests", "watches", " behind", " note", " keys", " agent",
    ]);
    let now = point_in_time::now();
    for connection in connections {
        let client = connection.client.clone().unwrap_or_default();
        let rows = if lists_watches { connection.watches.len().max(1) } else { 1 };
        for watch in (0..rows).map(|at| connection.watches.get(at)) {
            table.rows.push(vec![
                client.shown_address().to_owned(),
                human::one_line(&connection.process),
                human::one_line(&client.user),
                shown_duration(connection.age.max(1.0)),
                human::number(connection.requests),
                human::number(connection.watch_count),
                watch.map(behind).unwrap_or_default(),
                note(connection, now),
                watch.map(|watch| shown_range(&watch.key, &watch.range_end)).unwrap_or_default(),
                human::one_line(&client.user_agent),
            ]);
        }
    }
    table
}

fn behind(watch: &ClientWatch) -> String {
    match watch.behind_seconds {
        ..1.0 => human::number(watch.behind),
        seconds => format!("{} ({})", human::number(watch.behind), shown_duration(seconds)),
    }
}

fn note(connection: &ClientConnection, now: i64) -> String {
    // `connection.unread` is the seconds for which the client has not read what was sent to it.
    let unread =
        (connection.unread > 0.0).then(|| format!("not reading for {}", shown_duration(connection.unread)));
    let expiry = Some(connection.certificate_expiry).filter(|expiry| *expiry != 0);
    let expiring = expiry.and_then(|expiry| api::problems::expiry_in_words(expiry, now));
    let notes = unread.into_iter().chain(expiring.map(|when| format!("certificate {when}")));
    Vec::from_iter(notes).join(", ")
}

/// A key, a prefix with a `*`, or the two ends of a range.
pub(super) fn shown_range(key: &[u8], end: &[u8]) -> String {
    let whole = match (key, end) {
        (_, []) => human::key(key),
        ([] | [0], [0]) => "*".to_owned(),
        _ if prefix_end(key) == end => human::key(key) + "*",
        (_, [0]) => format!("from {}", human::key(key)),
        _ => format!("{} to {}", human::key(key), human::key(end)),
    };
    human::shortened(&whole, KEYS_WIDTH).into_owned()
}
