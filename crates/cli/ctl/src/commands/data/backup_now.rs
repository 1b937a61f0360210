//! `backup now`: makes the leader write a full backup.

use std::convert::Infallible;
use std::time::Duration;

use api::cairnpb::{BackUpRequest, BackUpResponse};
use go_compat::json_string;
use tokio::time::Instant;

use crate::base::command::{Call, Command, Run};
use crate::base::failure::{ERROR, Failure, is_terminal};
use crate::base::flags::switch;
use crate::base::{human, output};
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;

/// `cairn backup now`.
pub const BACKUP_NOW: Command = Command {
    usage: "now",
    short: "Makes the leader write a full backup",
    long: "Makes the leader write a full backup, and waits until it can be restored.\n\n\
           Any member's endpoint works. There is no timeout unless --command-timeout is given.",
    flags: &[switch(
        "start-over",
        "write to --backup-url although this cluster's earlier backups are not there, as after a share was lost",
    )],
    run: Some(Run::Client(|call| Box::pin(now(call)))),
    ..Command::NONE
};

async fn now(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("backup now accepts no argument, but got {word:?}")));
    }
    let cluster = Cluster::connect(&mut call).await?;
    cluster.require_quorum()?;
    let is_json = cluster.output.is_json("backup now")?;
    let overview = cluster.link().overview().await.map_err(failure)?;
    if overview.is_replica {
        return Err(Failure::new(
            ERROR,
            "this is a replica, which writes no backups: give a member in --endpoints",
        ));
    }
    let leader = overview.leader;
    let mut links = cluster.reach_all().await?.into_iter().filter_map(|member| member.link.ok());
    let link = links.find(|link| link.header().member_id == leader);
    let link = link.ok_or_else(|| {
        Failure::new(
            ERROR,
            format!(
                "cannot reach the leader {leader:x}, which writes the backups; check it with `cairn status`"
            ),
        )
    })?;
    // `--start-over` allows a backup to a location that lacks this cluster's earlier backups.
    let start_over = call.flags.is_set("start-over");
    let until = call.flags.is_given("command-timeout").then(|| Instant::now() + cluster.timeout);
    let response = tokio::select! {
        biased;
        never = show_progress(link.status.db_size_in_use), if is_terminal() => match never {},
        response = link.client.call(BackUpRequest { start_over }, until) => response,
    };
    if is_terminal() {
        eprintln!();
    }
    let BackUpResponse { name, backup, .. } = response.map_err(failure)?;
    let backup = backup.unwrap_or_default();
    let time = backup.time;
    let revision = backup.revision;
    let size = backup.size;
    output::line(&match is_json {
        true => {
            format!(r#"{{"name":{},"time":{time},"revision":{revision},"size":{size}}}"#, json_string(&name))
        }
        false => format!("wrote {name}: revision {revision}, {}", human::size(size)),
    })
}

/// Shows the elapsed seconds as progress, since the leader responds only when the backup is complete.
async fn show_progress(size: i64) -> Infallible {
    let began = Instant::now();
    loop {
        tty::stderr().progress(&format!(
            "backing up a database of {}: {} s",
            human::size(size),
            began.elapsed().as_secs()
        ));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
