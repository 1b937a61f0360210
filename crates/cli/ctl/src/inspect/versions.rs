//! `history`, and `get` with `--at`.

use std::io::{self, IsTerminal as _};

use api::cairnpb::{HistoryRequest, HistoryResponse, Version};
use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use go::text;
use tokio::time::Instant;
use when::Time;

use super::cluster::{Cluster, failure};
use super::differences::{object_diff, range, value};
use super::moment::Typed;
use super::sheet::{self, Sheet};
use super::shell;
use crate::command::Call;
use crate::connected::Connected;
use crate::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::output::Format;
use crate::{kv, output};

/// Versions in one answer.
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
        let answer = cluster.ask(request.clone()).await.map_err(failure)?;
        all.versions.extend(answer.versions);
        all = HistoryResponse { versions: all.versions, ..answer };
        request.before = all.versions.last().map_or(0, |last| last.revision);
        if !all.more || all.versions.len() >= wanted {
            break;
        }
    }
    all.versions.truncate(wanted);
    let mut sheet = Sheet::new(&["revision", " time", " change", "size", " lease", " value"]);
    if !request.with_values {
        sheet.heads.pop();
    }
    sheet.rows = all.versions.iter().map(|version| row(version, &call)).collect();
    sheet.show(&cluster.output, || output::message("cairnpb.HistoryResponse", &all))?;
    if cluster.output.format != Format::Json {
        if request.with_values {
            print_objects(&cluster, &call, request.clone(), &all).await?;
        }
        notes(&all).iter().for_each(|note| eprintln!("{note}"));
        if all.versions.is_empty() && cluster.has_quorum() {
            point_to_log(&cluster, &request.key).await;
        }
    }
    cluster.finish()
}

/// Prints what each version changed in a Kubernetes object.
async fn print_objects(
    cluster: &Cluster,
    call: &Call,
    request: HistoryRequest,
    all: &HistoryResponse,
) -> Result<(), Failure> {
    // The last version that is listed may have one before it.
    let older = match all.more {
        true => cluster.ask(HistoryRequest { limit: 1, ..request }).await.map_err(failure)?.versions,
        false => Vec::new(),
    };
    for (at, version) in all.versions.iter().enumerate().filter(|(_, version)| !version.deleted) {
        let before = all.versions.get(at + 1).or(older.first()).map_or(&[][..], |before| &before.value);
        let lines =
            object_diff(before, &version.value, call).or_else(|| object_diff(&[], &version.value, call));
        if let Some(lines) = lines.filter(|lines| !lines.is_empty() && !version.value.is_empty()) {
            output::text(&format!("\nRevision {}:\n{lines}", version.revision))?;
        }
    }
    Ok(())
}

/// Mentions the keys that begin with a name that is not a key itself.
async fn point_to_log(cluster: &Cluster, prefix: &Bytes) {
    let (key, range_end) = range(prefix, false);
    let below =
        cluster.ask(RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }).await;
    let start = match below.map_or(0, |below| below.count) {
        0 => "For deleted keys that begin with it".to_owned(),
        count => {
            format!("{} with it. For their changes", sheet::count(count as usize, "key begins", "keys begin"))
        }
    };
    eprintln!("{start}: cairn log {} -- {}", cluster.flags, shell::word(prefix));
}

fn row(version: &Version, call: &Call) -> Vec<String> {
    let (change, size) = match version {
        Version { deleted: true, .. } => ("deleted", String::new()),
        Version { version: 1, .. } => ("created", sheet::size(version.size)),
        _ => ("changed", sheet::size(version.size)),
    };
    let lease = if version.lease == 0 { String::new() } else { format!("{:016x}", version.lease) };
    let value = if version.deleted { String::new() } else { value(&version.value, call) };
    let mut row =
        vec![version.revision.to_string(), sheet::time(version.time), change.to_owned(), size, lease];
    row.extend(call.flags.is_set("values").then_some(value));
    row
}

/// What the table does not say by itself.
fn notes(all: &HistoryResponse) -> Vec<String> {
    let mut notes = Vec::new();
    if all.versions.is_empty() {
        notes.push("There is no version of this key.".to_owned());
    }
    if let Some(newest) = all.versions.iter().find(|version| version.time > 0) {
        notes.push(format!("Times are in this machine's zone ({}).", Time::local(newest.time).zone()));
    }
    let begins = all.versions.last().is_some_and(|oldest| oldest.version == 1);
    if !all.more && !begins && all.compact_revision > 0 {
        notes.push(format!("What was before revision {} is compacted.", all.compact_revision));
        notes.push(format!("{}.", super::moment::KEEP_HISTORY));
    }
    if all.versions.iter().any(|version| version.time == 0) {
        notes.push(match all.times_since {
            0 => "This member knows no times yet.".to_owned(),
            since => format!(
                "This member knows times since {}, as long as it ran; others may know more.",
                Time::local(since)
            ),
        });
    }
    if all.more {
        notes.push("There are older versions; --limit 0 lists all.".to_owned());
    }
    notes
}

pub(super) async fn get(mut call: Call) -> Result<(), Failure> {
    let at = call.flags.text("at").to_owned();
    if !at.is_empty() && call.flags.int("rev") != 0 {
        return Err(Failure::args("--at and --rev name two revisions; leave out one of them"));
    }
    let mut request = kv::get_request(&call.args, &call.flags)?;
    let cluster = match Cluster::connect(&mut call).await {
        // The exit code of `etcdctl get`, which is 2 only if a login fails.
        Err(failure)
            if failure.code == BAD_CONNECTION && at.is_empty() && call.flags.text("user").is_empty() =>
        {
            return Err(Failure { code: ERROR, ..failure });
        }
        connected => connected?,
    };
    if !at.is_empty() {
        request.revision = Typed { flag: "at", text: &at }.revision(&cluster).await?;
    }
    if !request.serializable {
        cluster.require_current()?;
        // A learner refuses linearizable reads, but it has just confirmed with a quorum that it is up to date.
        request.serializable = cluster.link().is_learner();
    }
    let (client, until) = (cluster.link().client, Some(Instant::now() + cluster.timeout));
    let connected = Connected { client, output: cluster.output, settings: cluster.settings.clone(), until };
    let mut response = kv::read(&call, &connected, request).await?;
    // A pipe gets the bytes as they are, unless it asks for YAML.
    let is_readable = io::stdout().is_terminal() || call.flags.is_set("yaml");
    if is_readable && cluster.output.format == Format::Simple && !call.flags.is_set("hex") {
        for pair in &mut response.kvs {
            let value = match call.flags.is_set("raw") {
                true => sheet::printable(&pair.value),
                false => sheet::readable(&pair.value, call.flags.is_set("show-secrets")),
            };
            (pair.key, pair.value) = (sheet::printable(&pair.key).into(), value.into());
        }
    }
    kv::show_get(&call, &connected, &response)?;
    cluster.finish()
}
