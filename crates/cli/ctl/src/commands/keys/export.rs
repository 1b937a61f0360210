//! `export`: the keys of one revision as JSON, one line each.
//!
//! The brackets are closed last, so the output of an export that fails is no valid file.

use api::mvccpb::KeyValue;

use super::meter::Meter;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::output::Printer;
use crate::base::sheet;
use crate::connection::cluster::Cluster;
use crate::reading::moment::Typed;
use crate::reading::pages::Pages;

pub(super) async fn export(mut call: Call) -> Result<(), Failure> {
    let [prefix] = &call.args[..] else {
        return Err(Failure::args(
            "export needs exactly one prefix, and prints to standard output; the prefix \"\" means all keys",
        ));
    };
    let prefix = go_compat::text::bytes(prefix);
    let cluster = Cluster::connect(&mut call).await?;
    sheet::is_json(&cluster.output, "export")?;
    cluster.require_current()?;
    let mut pages = Pages::new(&cluster, &prefix);
    if call.flags.is_given("at") {
        pages.request.revision = Typed { flag: "at", text: call.flags.text("at") }.revision(&cluster).await?;
    }
    let mut meter = Meter::new("Exporting");
    let mut total = None;
    let (out, mut done) = (&mut Printer::new(), 0);
    loop {
        let page = match pages.read().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(error) => return Err(pages.failure(error).await),
        };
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
        if !tty::stdout().is_terminal() {
            meter.show(done, total);
        }
    }
    out.text("\n  ]\n}\n").flush()?;
    if done == 0 {
        eprintln!("No key begins with {}.", sheet::key(&prefix));
    }
    Ok(())
}

pub(super) fn entry(pair: &KeyValue, out: &mut Printer) {
    field("key", &pair.key, out.text("{"));
    field("value", &pair.value, out.text(", "));
    if pair.lease != 0 {
        write!(out, ", \"lease\": \"{:016x}\"", pair.lease);
    }
    out.text("}");
}

/// `"name": "text"`, or `"name_base64": "…"` for bytes that are not text.
fn field(name: &str, bytes: &[u8], out: &mut Printer) {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\r' | '\t');
    out.text("\"").text(name);
    match std::str::from_utf8(bytes) {
        Ok(text) if go_compat::text::is_printable_ascii(bytes) || !text.contains(is_binary) => {
            // A vector accepts all bytes.
            let _ = serde_json::to_writer(&mut out.text("\": ").buffer, text);
        }
        _ => _ = out.text("_base64\": ").base64(bytes),
    }
}
