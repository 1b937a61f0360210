//! Compares the metrics of both servers after the same calls: names, types, labels, buckets and values must
//! be equal, except for those in `differences.txt`.

use anyhow::{Context as _, Result};
use tests::support::get;

use crate::call::Side;
use crate::fields::Fields;
use crate::pair::{Pair, TestedSystem};
use crate::rules::Rules;
use crate::workload;

/// Returns the number of differences, and prints them.
pub(crate) async fn run(rules: &Rules) -> Result<usize> {
    let pair = tokio::task::spawn_blocking(|| Pair::start(&["--metrics", "extensive"])).await??;
    let mut open = Vec::new();
    for system in [&pair.etcd, &pair.cairn] {
        open.push(workload::run(&mut Side::connect(system.clone()).await?).await?);
    }
    let mut differences = Vec::new();
    // Both servers count a disconnected stream a moment later, so the metrics are read until they agree.
    let agreed = tests::wait_for("the metrics agree", async || {
        differences = rules.compare(&scrape(&pair.etcd).ok()?, &scrape(&pair.cairn).ok()?);
        differences.is_empty().then_some(())
    })
    .await;
    if differences.is_empty() {
        agreed?;
    }
    differences.iter().for_each(|difference| println!("{difference}"));
    Ok(differences.len())
}

/// The metrics at `/metrics`. Only the bounds of buckets are compared, since durations differ from run to
/// run.
fn scrape(system: &TestedSystem) -> Result<Fields> {
    let port = system.endpoints[0].rsplit_once(':').context("a port")?.1.parse()?;
    let mut fields = Fields::new();
    for line in get(port, "/metrics")?.body.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            let (name, kind) = family.split_once(' ').context("a type")?;
            fields.push((format!("metrics: {name}"), kind.to_owned()));
        } else if !line.starts_with('#') {
            let (sample, value) = line.rsplit_once(' ').context("a value")?;
            let (name, labels) = sample.split_once('{').unwrap_or((sample, ""));
            if let Some((labels, bound)) = labels.split_once("le=\"") {
                let bound = bound.trim_end_matches("\"}");
                let bound = bound.parse::<f64>().map_or_else(|_| bound.to_owned(), |bound| bound.to_string());
                fields.push((format!("metrics: {name}{{{labels}le={bound}}}"), String::new()));
            } else if !name.ends_with("_sum") {
                fields.push((format!("metrics: {sample}"), value.parse::<f64>()?.to_string()));
            }
        }
    }
    Ok(fields)
}
