//! `export`: the keys of one revision as JSON, one line each.
//!
//! The closing brackets are printed last, so the output of a failed export is not valid JSON.

use api::mvccpb::KeyValue;

use super::meter::Meter;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::human;
use crate::base::output::Printer;
use crate::connection::cluster::Cluster;
use crate::reading::pages::Pages;
use crate::reading::point_in_time::RevisionFlag;

pub(super) async fn export(mut call: Call) -> Result<(), Failure> {
    let [prefix] = &call.args[..] else {
        return Err(Failure::args(
            "export needs exactly one prefix, and prints to standard output; the prefix \"\" means all keys",
        ));
    };
    let prefix = go_compat::text::bytes(prefix);
    let cluster = Cluster::connect(&mut call).await?;
    // The output is always JSON. This call only refuses formats such as `table`.
    cluster.output.is_json("export")?;
    // Fails if the data of the connected member may be stale or corrupt.
    cluster.require_current()?;
    let mut pages = Pages::new(&cluster, &prefix);
    if call.flags.is_given("at") {
        pages.request.revision =
            RevisionFlag { flag: "at", text: call.flags.text("at") }.revision(&cluster).await?;
    }
    let mut meter = Meter::new("Exporting");
    let mut total = None;
    let out = &mut Printer::new();
    let mut done = 0;
    loop {
        let page = match pages.read().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(error) => return Err(pages.failure(error).await),
        };
        // All further pages are read at the revision of the first.
        if pages.request.revision == 0 {
            pages.request.revision = page.header.unwrap_or_default().revision;
        }
        if total.is_none() {
            total = Some(page.count as usize);
            field("prefix", &prefix, out.text("{\n  "));
            out.text(",\n  \"revision\": ").number(pages.request.revision).text(",\n  \"keys\": [");
        }
        for pair in &page.kvs {
            entry(pair, out.text(if done == 0 { "\n    " } else { ",\n    " }));
            out.end_record();
            done += 1;
        }
        out.flush()?;
        // The meter shows the progress. It is left out if the JSON goes to a terminal.
        if !tty::stdout().is_terminal() {
            meter.show(done, total);
        }
    }
    out.text("\n  ]\n}\n").flush()?;
    if done == 0 {
        eprintln!("No key begins with {}.", human::key(&prefix));
    }
    Ok(())
}

/// Prints one key as a JSON object.
pub(super) fn entry(pair: &KeyValue, out: &mut Printer) {
    field("key", &pair.key, out.text("{"));
    field("value", &pair.value, out.text(", "));
    if pair.lease != 0 {
        write!(out, ", \"lease\": \"{:016x}\"", pair.lease);
    }
    out.text("}");
}

/// Prints a field as `"name": "text"`, or as `"name_base64": "…"` for bytes that are not text.
fn field(name: &str, bytes: &[u8], out: &mut Printer) {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\r' | '\t');
    out.text("\"").text(name);
    match std::str::from_utf8(bytes) {
        Ok(text) if go_compat::text::is_printable_ascii(bytes) || !text.contains(is_binary) => {
            // Writing to a `Vec` cannot fail.
            let _ = serde_json::to_writer(&mut out.text("\": ").buffer, text);
        }
        _ => _ = out.text("_base64\": ").base64(bytes),
    }
}
