//! `cairn backup get`: prints keys as they were at a point in time, without a restore.

use std::io::{self, BufWriter, ErrorKind, Write};

use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ctl::{Call, Failure};
use serde_json::{Value, json};

use super::{argument, block_on, described, store, wanted};
use crate::tool::print::Format;

/// Writes the keys to standard output itself, and so returns an empty text for the caller to print.
pub(super) fn get(call: &Call) -> Result<String, Failure> {
    let key = argument(call)?;
    let is_set = |flag| call.flags.is_set(flag);
    let is_json = Format::parse(call.flags.text("write-out"))? == Format::Json;
    if is_set("raw") && (is_json || ["prefix", "keys-only", "yaml"].into_iter().any(is_set)) {
        return Err(Failure::args("--raw cannot be combined with --prefix, --keys-only, --yaml or -w json"));
    }
    let bytes = go_compat::text::bytes(key);
    let range = if is_set("prefix") { KeyRange::prefix(&bytes) } else { KeyRange::Key(bytes) };
    // The state that `--at` and `--timeline` select.
    let wanted = wanted(call)?;
    // The directory or bucket of the backups.
    let store = store(call)?;
    // `report_caveats` prints why the selected state may not be the expected one.
    let (cluster, state, pairs) = block_on(async || {
        let choice = store.choose(wanted).await?;
        let (found, pairs) = backup::get(&choice.archive, wanted, &range).await?;
        Ok((choice.archive.cluster, choice.report_caveats(found).moment, pairs))
    })?;
    eprintln!("{}", described(state));
    let Some(first) = pairs.first() else {
        return Err(Failure::from(format!("there was no key {key:?} at that point in time")));
    };
    let mut stdout = BufWriter::new(tty::stdout());
    let written = if is_json {
        let kvs: Vec<Value> = pairs.iter().map(|pair| as_json(pair, is_set("keys-only"))).collect();
        let header = json!({ "cluster_id": cluster, "revision": state.revision });
        writeln!(stdout, "{}", json!({ "header": header, "kvs": kvs, "count": pairs.len() }))
    } else if is_set("raw") {
        stdout.write_all(&first.value)
    } else {
        write_lines(call, &pairs, &mut stdout)
    };
    match written.and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::from(format!("write standard output: {}", go_compat::system_words(&error))))
        }
        _ => Ok(String::new()),
    }
}

/// Formats a pair as `etcdctl get -w json` does, which omits empty fields.
fn as_json(pair: &KeyValue, is_key_only: bool) -> Value {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = pair;
    let mut fields = json!({
        "key": STANDARD.encode(key), "create_revision": create_revision, "mod_revision": mod_revision, "version": version
    });
    if !is_key_only && !value.is_empty() {
        fields["value"] = STANDARD.encode(value).into();
    }
    if *lease != 0 {
        fields["lease"] = (*lease).into();
    }
    fields
}

/// Prints each key and each value on a line. A pipe gets the stored bytes, as from etcdctl. A terminal, or
/// `--yaml`, gets a human-readable form.
fn write_lines(call: &Call, pairs: &[KeyValue], to: &mut impl Write) -> io::Result<()> {
    let is_human_readable = call.flags.is_set("yaml") || tty::stdout().is_terminal();
    let shown = |bytes: &Bytes| match is_human_readable {
        true => Bytes::from(ctl::readable(bytes, call.flags.is_set("show-secrets"))),
        false => bytes.clone(),
    };
    let (keys, values) = (!call.flags.is_set("print-value-only"), !call.flags.is_set("keys-only"));
    let lines = pairs.iter().flat_map(|pair| [keys.then_some(&pair.key), values.then_some(&pair.value)]);
    lines.flatten().try_for_each(|line| to.write_all(&shown(line)).and_then(|()| to.write_all(b"\n")))
}
