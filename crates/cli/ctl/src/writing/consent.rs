//! How a command that has a plan gets the permission to write it: by `--yes`, or by a question on a terminal.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};

use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::{output, sheet};
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;

/// Changes that are not written yet.
pub(crate) trait Plan {
    fn has_writes(&self) -> bool;
    /// The failure for the keys that are asked for and skipped, if there are any.
    fn shortfall(&self) -> Option<Failure>;
    /// Prints the changes.
    fn show(&self) -> Result<(), Failure>;
    /// Refuses a plan that would stop halfway.
    async fn check(&self) -> Result<(), Failure>;
    /// The command that writes it without asking.
    fn command(&self) -> String;
}

/// Whether a plan is to be written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consent {
    /// By `--yes`. The plan was not shown.
    InAdvance,
    /// By an answer to the plan.
    Answered,
    /// The plan was only shown, because of `--dry-run` or because there is nothing to change.
    NotNeeded,
}

/// Checks the flags that all these commands have.
pub(crate) fn check_flags(call: &Call) -> Result<(), Failure> {
    if call.flags.uint("max-txn-ops") < 2 {
        return Err(Failure::args(
            "--max-txn-ops must be at least 2, because each key needs a comparison and a write",
        ));
    }
    if call.flags.is_set("yes") && call.flags.is_set("dry-run") {
        return Err(Failure::args("--yes cannot be combined with --dry-run"));
    }
    Ok(())
}

/// Names the cluster that is about to be changed. Fails unless its data is current.
pub(crate) async fn announce(cluster: &Cluster) -> Result<(), Failure> {
    cluster.require_current()?;
    cluster.remember_revision(cluster.revision).await;
    let members = cluster.link().members().await.map_err(failure)?;
    let names: BTreeSet<String> = members.into_iter().map(|member| member.name).collect();
    let names = sheet::name(&Vec::from_iter(names).join(", "));
    eprintln!("Cluster {:x} ({names}) at {}", cluster.id, cluster.link().endpoint);
    Ok(())
}

/// Prints text for people. It goes to standard error if standard output is for JSON.
pub(crate) fn say(is_json: bool, text: &str) -> Result<(), Failure> {
    if is_json {
        eprint!("{text}");
        return Ok(());
    }
    output::text(text)
}

/// Shows the plan and asks, as far as the flags and the terminal call for it. Fails if changes are asked for and will not be written.
pub(crate) async fn obtain(
    call: &Call,
    cluster: &Cluster,
    is_json: bool,
    plan: &impl Plan,
) -> Result<Consent, Failure> {
    if call.flags.is_set("yes") {
        plan.check().await?;
        return Ok(Consent::InAdvance);
    }
    let can_ask = !is_json && io::stdin().is_terminal() && tty::stdout().is_terminal();
    if !can_ask || !plan.has_writes() || call.flags.is_set("dry-run") {
        plan.show()?;
        plan.check().await?;
        if plan.has_writes() {
            say(is_json, &format!("To write it: {}\n", plan.command()))?;
        }
        if call.flags.is_set("dry-run") {
            return Ok(Consent::NotNeeded);
        }
        if plan.has_writes() {
            let why = "nothing was written: add --yes to write this plan, or --dry-run to only print it";
            return Err(Failure::new(ERROR, why));
        }
        return plan.shortfall().map_or(Ok(Consent::NotNeeded), Err);
    }
    plan.check().await?;
    plan.show()?;
    output::text(&format!("Write this to cluster {:x}? [y/N] ", cluster.id))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        output::text(&format!("To write it: {}\nNothing was written.\n", plan.command()))?;
        return Err(Failure::reported(ERROR));
    }
    // The answer can take any time.
    cluster.verify().await.map_err(|failure| Failure {
        message: failure.message.map(|why| format!("nothing was written: {why}")),
        ..failure
    })?;
    plan.check().await?;
    Ok(Consent::Answered)
}
