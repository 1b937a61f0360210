//! `history`: the versions of a key.

use api::cairnpb::{HistoryRequest, HistoryResponse, Version};
use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use go_compat::text;
use timespec::Time;

use super::diff::{object_diff, value};
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::human;
use crate::base::output::{self, Format};
use crate::base::shell;
use crate::base::table::Table;
use crate::connection::cluster::Cluster;
use crate::connection::differences::range;
use crate::connection::link::failure;
use crate::reading::point_in_time::KEEP_HISTORY;

/// The number of versions in one response.
const PAGE: u32 = 1_000;

pub(super) async fn history(mut call: Call) -> Result<(), Failure> {
    let [key] = &call.args[..] else { return Err(Failure::args("history needs one key")) };
    let wanted = match usize::try_from(call.flags.int("limit")) {
        Ok(0) => usize::MAX,
        Ok(limit) => limit,
        Err(_) => return Err(Failure::args("--limit cannot be negative")),
    };
    let mut request = HistoryRequest {
        key: text::bytes(key),
        with_values: call.flags.is_set("values"),
        limit: PAGE,
        before: 0,
    };
    let cluster = Cluster::connect(&mut call).await?;
    let mut all = HistoryResponse::default();
    loop {
        request.limit = PAGE.min(u32::try_from(wanted - all.versions.len()).unwrap_or(PAGE));
        let response = cluster.send(request.clone()).await.map_err(failure)?;
        all.versions.extend(response.versions);
        all = HistoryResponse { versions: all.versions, ..response };
        request.before = all.versions.last().map_or(0, |last| last.revision);
        if !all.more || all.versions.len() >= wanted {
            break;
        }
    }
    all.versions.truncate(wanted);
    let mut table = Table::new(&["revision", " time", " change", "size", " lease", " value"]);
    if !request.with_values {
        table.heads.pop();
    }
    table.rows = all.versions.iter().map(|version| row(version, &call)).collect();
    table.show(&cluster.output, || output::message("cairnpb.HistoryResponse", &all))?;
    if cluster.output.format != Format::Json {
        if request.with_values {
            print_objects(&cluster, &call, request.clone(), &all).await?;
        }
        notes(&all).iter().for_each(|note| eprintln!("{note}"));
        // The user may have given a prefix instead of a key.
        if all.versions.is_empty() && cluster.has_quorum() {
            point_to_log(&cluster, &request.key).await;
        }
    }
    // Fails, after the output, if the member's data may be stale or corrupt.
    cluster.finish()
}

/// Prints what each version changed in a Kubernetes object.
async fn print_objects(
    cluster: &Cluster,
    call: &Call,
    request: HistoryRequest,
    all: &HistoryResponse,
) -> Result<(), Failure> {
    // The oldest listed version is compared with its predecessor, which must be fetched if the list was cut
    // short.
    let older = match all.more {
        true => cluster.send(HistoryRequest { limit: 1, ..request }).await.map_err(failure)?.versions,
        false => Vec::new(),
    };
    for (at, version) in all.versions.iter().enumerate().filter(|(_, version)| !version.deleted) {
        let before = all.versions.get(at + 1).or(older.first()).map_or(&[][..], |before| &before.value);
        // If the previous value cannot be compared as a Kubernetes object, this version is shown whole, as a
        // diff against an empty value.
        let lines =
            object_diff(before, &version.value, call).or_else(|| object_diff(&[], &version.value, call));
        if let Some(lines) = lines.filter(|lines| !lines.is_empty() && !version.value.is_empty()) {
            output::text(&format!("\nRevision {}:\n{lines}", version.revision))?;
        }
    }
    Ok(())
}

/// For a name that is not a key itself, prints how many keys have it as a prefix, and the `log` command that
/// lists their changes.
async fn point_to_log(cluster: &Cluster, prefix: &Bytes) {
    let (key, range_end) = range(prefix, false);
    let below =
        cluster.send(RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }).await;
    let start = match below.map_or(0, |below| below.count) {
        0 => "To list deleted keys with this prefix".to_owned(),
        count => {
            format!(
                "{} with this prefix. To list the changes under the prefix",
                human::count(count as usize, "key begins", "keys begin")
            )
        }
    };
    eprintln!("{start}: cairn log {} -- {}", cluster.flags, shell::word(prefix));
}

fn row(version: &Version, call: &Call) -> Vec<String> {
    let (change, size) = match version {
        Version { deleted: true, .. } => ("deleted", String::new()),
        Version { version: 1, .. } => ("created", human::size(version.size)),
        _ => ("changed", human::size(version.size)),
    };
    let lease = if version.lease == 0 { String::new() } else { format!("{:016x}", version.lease) };
    let value = if version.deleted { String::new() } else { value(&version.value, call) };
    let mut row =
        vec![version.revision.to_string(), human::time(version.time), change.to_owned(), size, lease];
    row.extend(call.flags.is_set("values").then_some(value));
    row
}

/// The notes below the table: the time zone, and why versions or times are missing.
fn notes(all: &HistoryResponse) -> Vec<String> {
    let mut notes = Vec::new();
    if all.versions.is_empty() {
        notes.push("The history has no version of this key.".to_owned());
    }
    if let Some(newest) = all.versions.iter().find(|version| version.time > 0) {
        notes.push(format!("Times are in this machine's time zone ({}).", Time::local(newest.time).zone()));
    }
    // Whether the list reaches back to the key's creation.
    let has_creation = all.versions.last().is_some_and(|oldest| oldest.version == 1);
    if !all.more && !has_creation && all.compact_revision > 0 {
        notes.push(format!(
            "The history before revision {} is compacted, so older versions cannot be shown.",
            all.compact_revision
        ));
        notes.push(format!("{}.", KEEP_HISTORY));
    }
    if all.versions.iter().any(|version| version.time == 0) {
        notes.push(match all.times_since {
            0 => "Times are missing, because this member has not yet recorded when any revision was written."
                .to_owned(),
            since => format!(
                "Some times are missing: this member has recorded the times of revisions only since {}, and \
                 only while it was running. Another member in --endpoints may have them.",
                Time::local(since)
            ),
        });
    }
    if all.more {
        notes.push("There are older versions; --limit 0 lists all.".to_owned());
    }
    notes
}
