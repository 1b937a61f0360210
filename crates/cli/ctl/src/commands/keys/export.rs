//! `export`: the keys of one revision as JSON, one line each.
//!
//! The brackets are closed last, so the output of an export that fails is no valid file.

use api::mvccpb::KeyValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::meter::Meter;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::{output, sheet};
use crate::connection::cluster::Cluster;
use crate::reading::moment::Typed;
use crate::reading::pages::Pages;

pub(super) async fn export(mut call: Call) -> Result<(), Failure> {
    let [prefix] = &call.args[..] else {
        return Err(Failure::args(
            "export needs exactly one prefix, and prints to standard output; the prefix \"\" means all keys",
        ));
    };
    let prefix = go::text::bytes(prefix);
    let cluster = Cluster::connect(&mut call).await?;
    sheet::is_json(&cluster.output, "export")?;
    cluster.require_current()?;
    let mut pages = Pages::new(&cluster, &prefix);
    if call.flags.is_given("at") {
        pages.request.revision = Typed { flag: "at", text: call.flags.text("at") }.revision(&cluster).await?;
    }
    let mut meter = Meter::new("Exporting");
    let mut total = None;
    let mut done = 0;
    loop {
        let page = match pages.read().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(error) => return Err(pages.failure(error).await),
        };
        if pages.request.revision == 0 {
            pages.request.revision = page.header.unwrap_or_default().revision;
        }
        let mut text = String::new();
        if total.is_none() {
            total = Some(page.count as usize);
            let revision = pages.request.revision;
            text = format!("{{\n  {},\n  \"revision\": {revision},\n  \"keys\": [", field("prefix", &prefix));
        }
        for pair in &page.kvs {
            text += if done == 0 { "\n    " } else { ",\n    " };
            text += &entry(pair);
            done += 1;
        }
        output::text(&text)?;
        if !tty::stdout().is_terminal() {
            meter.show(done, total);
        }
    }
    output::text("\n  ]\n}\n")?;
    if done == 0 {
        eprintln!("No key begins with {}.", sheet::key(&prefix));
    }
    Ok(())
}

pub(super) fn entry(pair: &KeyValue) -> String {
    let lease = if pair.lease == 0 { String::new() } else { format!(", \"lease\": \"{:016x}\"", pair.lease) };
    format!("{{{}, {}{lease}}}", field("key", &pair.key), field("value", &pair.value))
}

/// `"name": "text"`, or `"name_base64": "…"` for bytes that are not text.
fn field(name: &str, bytes: &[u8]) -> String {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\r' | '\t');
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(is_binary) => format!("\"{name}\": {}", Value::from(text)),
        _ => format!("\"{name}_base64\": \"{}\"", STANDARD.encode(bytes)),
    }
}
