//! `du`: what takes the space.

use api::cairnpb::{Usage, UsageRequest, UsageResponse};
use go::text;

use super::cluster::{Cluster, failure};
use super::sheet::{self, Sheet};
use crate::command::Call;
use crate::failure::Failure;
use crate::output;

pub(super) async fn du(mut call: Call) -> Result<(), Failure> {
    let prefix = match &call.args[..] {
        [] => "",
        [prefix] => prefix,
        _ => return Err(Failure::args("du takes one prefix, or none for all keys")),
    };
    let mut request = UsageRequest {
        prefix: text::bytes(prefix),
        depth: u32::try_from(call.flags.uint("depth")).unwrap_or(u32::MAX),
        separator: text::bytes(call.flags.text("separator")),
        limit: 10_000,
        folders_only: !call.flags.is_set("all"),
        ..UsageRequest::default()
    };
    let cluster = Cluster::connect(&mut call).await?;
    let mut all = UsageResponse::default();
    loop {
        let answer = cluster.ask(request.clone()).await.map_err(failure)?;
        all.header = all.header.or(answer.header);
        all.total = all.total.or(answer.total);
        all.parts.extend(answer.parts);
        if answer.next.is_empty() {
            break;
        }
        request.from = answer.next;
    }
    let total = all.total.clone().unwrap_or_default();
    let mut sheet = Sheet::new(&["keys", "size", "old", "share", " name"]);
    let row = |usage: &Usage, name: String| {
        let whole = (total.bytes + total.old_bytes).max(1) as f64;
        let share = (usage.bytes + usage.old_bytes) as f64 * 100.0 / whole;
        vec![
            sheet::number(usage.keys),
            sheet::size(usage.bytes),
            sheet::size(usage.old_bytes),
            format!("{share:.1}%"),
            name,
        ]
    };
    let name = if total.name.is_empty() {
        "all keys".to_owned()
    } else {
        format!("all below {}", sheet::key(&total.name))
    };
    sheet.rows.push(row(&total, name));
    sheet.rows.extend(all.parts.iter().map(|part| row(part, sheet::key(&part.name))));
    sheet.show(&cluster.output, || output::message("cairnpb.UsageResponse", &all))?;
    cluster.finish()
}
