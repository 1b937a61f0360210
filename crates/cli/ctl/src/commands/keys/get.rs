//! `cairn get`: etcdctl's `get`, with `--at` and with human-readable values.

use tokio::time::Instant;

use crate::base::command::Call;
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::base::human;
use crate::base::output::Format;
use crate::commands::etcdctl::kv;
use crate::connection::cluster::Cluster;
use crate::connection::connected::Connected;
use crate::reading::point_in_time::RevisionFlag;

pub(super) async fn get(mut call: Call) -> Result<(), Failure> {
    let at = call.flags.text("at").to_owned();
    if !at.is_empty() && call.flags.int("rev") != 0 {
        return Err(Failure::args("--at cannot be combined with --rev; leave out one of them"));
    }
    let mut request = kv::get_request(&call.args, &call.flags)?;
    let cluster = match Cluster::connect(&mut call).await {
        // `etcdctl get` exits with `BAD_CONNECTION` only if its login fails. Without `--user` there is no
        // login, so a failed connection exits with `ERROR`, as it does there. etcdctl has no `--at`, so with
        // that flag the code is not changed.
        Err(failure)
            if failure.code == BAD_CONNECTION && at.is_empty() && call.flags.text("user").is_empty() =>
        {
            return Err(Failure { code: ERROR, ..failure });
        }
        connected => connected?,
    };
    if !at.is_empty() {
        request.revision = RevisionFlag { flag: "at", text: &at }.revision(&cluster).await?;
    }
    if !request.serializable {
        cluster.require_current()?;
        // A learner refuses linearizable reads, so it gets a serializable one. That is safe, because
        // `require_current` has just checked that the learner reaches a quorum and has current data.
        request.serializable = cluster.link().is_learner();
    }
    let client = cluster.link().client;
    let until = Some(Instant::now() + cluster.timeout);
    let connected = Connected {
        client,
        output: cluster.output,
        settings: cluster.settings.clone(),
        until,
        max_wait: None,
    };
    let mut response = kv::read(&call, &connected, request).await?;
    // A pipe gets the bytes as they are, unless `--yaml` is given.
    let is_readable = tty::stdout().is_terminal() || call.flags.is_set("yaml");
    if is_readable && cluster.output.format == Format::Simple && !call.flags.is_set("hex") {
        for pair in &mut response.kvs {
            let value = match call.flags.is_set("raw") {
                true => human::printable(&pair.value),
                false => human::readable(&pair.value, call.flags.is_set("show-secrets")),
            };
            (pair.key, pair.value) = (human::printable(&pair.key).into(), value.into());
        }
    }
    kv::show_get(&call, &connected, &response)?;
    // Fails, after the output, if the member's data may be stale or corrupt.
    cluster.finish()
}
