//! How a command that has a plan gets the permission to write it: by `--yes`, or by a question on a terminal.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};

use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::{human, output};
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;

/// Changes that are not written yet.
pub(crate) trait Plan {
    fn has_writes(&self) -> bool;
    /// The failure to report if the plan skips keys that the user has selected.
    fn shortfall(&self) -> Option<Failure>;
    /// Prints the changes.
    fn show(&self) -> Result<(), Failure>;
    /// Fails if the plan could be written only in part, for example because of the quota.
    async fn check(&self) -> Result<(), Failure>;
    /// The command line that writes the plan without a prompt.
    fn command(&self) -> String;
}

/// How the user has consented to a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consent {
    /// The user gave `--yes`. The plan was not shown.
    InAdvance,
    /// The user saw the plan, and confirmed it at the prompt.
    Answered,
    /// The plan was only shown, because of `--dry-run` or because there is nothing to change.
    NotNeeded,
}

/// Checks the flags that all commands with a plan have.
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

/// Prints which cluster is about to be changed. Fails unless the connected server's data is up to date.
pub(crate) async fn announce(cluster: &Cluster) -> Result<(), Failure> {
    cluster.require_current()?;
    // Record a fingerprint, so that a reconnect cannot lead to a twin of the announced cluster.
    cluster.remember_revision(cluster.revision).await;
    let members = cluster.link().members().await.map_err(failure)?;
    let names: BTreeSet<String> = members.into_iter().map(|member| member.name).collect();
    let names = human::one_line(&Vec::from_iter(names).join(", "));
    eprintln!("Cluster {:x} ({names}) at {}", cluster.id, cluster.link().endpoint);
    Ok(())
}

/// Prints human-readable text. It goes to standard error if standard output is reserved for JSON.
pub(crate) fn print_text(is_json: bool, text: &str) -> Result<(), Failure> {
    if is_json {
        eprint!("{text}");
        return Ok(());
    }
    output::text(text)
}

/// Shows the plan and prompts for consent, depending on the flags and the terminal. Fails if the plan has
/// changes that will not be written, except in a dry run.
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
    let can_prompt = !is_json && io::stdin().is_terminal() && tty::stdout().is_terminal();
    if !can_prompt || !plan.has_writes() || call.flags.is_set("dry-run") {
        plan.show()?;
        plan.check().await?;
        if plan.has_writes() {
            print_text(is_json, &format!("To write it: {}\n", plan.command()))?;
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
    // The prompt may have been open for a long time, so the cluster and the plan are checked again.
    cluster.verify().await.map_err(|failure| Failure {
        message: failure.message.map(|why| format!("nothing was written: {why}")),
        ..failure
    })?;
    plan.check().await?;
    Ok(Consent::Answered)
}
