//! `cairn migrate finish`: raises the cluster version, after which the cluster cannot go back to an older
//! etcd.
//!
//! The request is that of `etcdctl downgrade cancel`, after which the cluster version rises to the highest
//! that all members support.

use std::io::{self, IsTerminal as _};

use api::etcdserverpb::DowngradeRequest;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use tokio::time::Instant;

use super::members::{Kind, Member, Members};
use crate::base::command::{Call, Command, Run};
use crate::base::failure::{ERROR, Failure};
use crate::base::flags::switch;
use crate::base::output::{Printable, line};
use crate::connection::connected::Connected;

/// `cairn migrate finish`.
pub const MIGRATE_FINISH: Command = Command {
    usage: "finish",
    short: "Finishes a migration from etcd by raising the cluster version",
    long: LONG,
    flags: &[switch("dry-run", "only print what would change"), switch("yes", "do not ask for confirmation")],
    run: Some(Run::Client(|call| Box::pin(finish(call)))),
    ..Command::NONE
};

const LONG: &str = r#"Finishes a migration from etcd by raising the cluster version to the highest one
that all members support. Older etcd versions can then no longer join.

It first prints the members and the cluster version, and asks on a terminal."#;

async fn finish(mut call: Call) -> Result<(), Failure> {
    let connected = call.connect().await?;
    // `Kind::Cairn` is the kind of server that the migration leads to.
    let mut members = Members::of(&call, connected.settings.clone(), Kind::Cairn).await?;
    let all = members.query_all().await?;
    // The cluster version, from the first member that reports it.
    let mut version = None;
    for member in all.iter().filter(|member| member.info.is_ok()) {
        if version.is_none() {
            version = members.cluster_version(&member.listed).await;
        }
    }
    let plan = plan(&all, version.as_deref().unwrap_or("unknown"));
    if call.flags.is_set("dry-run") {
        return line(&plan);
    }
    eprintln!("{plan}");
    if !call.flags.is_set("yes") && io::stdin().is_terminal() && tty::stderr().is_terminal() {
        eprint!("Finish the migration? [y/N] ");
        let mut response = String::new();
        io::stdin().read_line(&mut response)?;
        if !["y", "yes"].contains(&response.trim().to_lowercase().as_str()) {
            return Err(Failure::new(ERROR, "nothing was changed"));
        }
    }
    // The prompt may have been open for a long time, so the request gets a new deadline.
    let connected = Connected { until: Some(Instant::now() + call.timeout()), ..connected };
    let request = DowngradeRequest { action: DowngradeAction::Cancel.into(), version: String::new() };
    connected.show(&Printable::Downgrade("cancel", &connected.send(request).await?))?;
    line(
        "Within seconds, the cluster version rises to the highest that all members support. An older etcd \
         can no longer join.",
    )
}

/// The text that shows the operator the members, the cluster version, and what the command will change.
fn plan(all: &[Member], version: &str) -> String {
    let names: Vec<String> = all.iter().map(Member::described).collect();
    let downgrade = all.iter().find_map(Member::downgrade);
    let downgrade = downgrade.map(|target| format!("This cancels the downgrade to {target}.\n"));
    format!(
        "Members: {}\n\
         The cluster version is {version}.\n\
         {}Finishing the migration raises the cluster version to the highest that all members support. An \
         older etcd can then no longer join.",
        names.join(", "),
        downgrade.unwrap_or_default()
    )
}
