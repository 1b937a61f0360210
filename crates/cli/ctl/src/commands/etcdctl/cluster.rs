//! `alarm`, `defrag`, `move-leader` and `downgrade`.

use std::time::Instant;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DowngradeRequest, MoveLeaderRequest, StatusRequest,
};
use go_compat::show_duration;
use tokio::time::Instant as Until;

use super::endpoint::endpoints;
use super::member;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::{Printable, line};
use crate::connection::connected::{Connected, connect};

async fn alarms(connected: &Connected) -> Result<AlarmResponse, Failure> {
    let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
    Ok(connected.send(request).await?)
}

pub(crate) async fn alarm_list(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("alarm list command accepts no arguments"));
    }
    let connected = call.connect().await?;
    connected.show(&Printable::Alarm(&alarms(&connected).await?))
}

pub(crate) async fn alarm_disarm(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("alarm disarm command accepts no arguments"));
    }
    let connected = call.connect().await?;
    let mut all = AlarmResponse::default();
    let active = alarms(&connected).await?;
    for alarm in &active.alarms {
        let action = AlarmAction::Deactivate.into();
        let request = AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        all.alarms.extend(connected.send(request).await?.alarms);
    }
    connected.show(&Printable::Alarm(&all))
}

pub(crate) async fn defrag(mut call: Call) -> Result<(), Failure> {
    let (settings, _) = call.settings().await?;
    let mut failed = false;
    for endpoint in endpoints(&call, &settings).await? {
        let client = connect(&settings.at(&endpoint)).await?;
        let start = Instant::now();
        let response = client.call(DefragmentRequest {}, Some(Until::now() + call.timeout())).await;
        let took = show_duration(start.elapsed());
        match response {
            Ok(_) => line(&format!("Finished defragmenting etcd member[{endpoint}]. took {took}"))?,
            Err(error) => {
                eprintln!("Failed to defragment etcd member[{endpoint}]. took {took}. ({error})");
                failed = true;
            }
        }
    }
    if failed { Err(Failure::reported(ERROR)) } else { Ok(()) }
}

/// Runs `move-leader`. The request goes to the leader among the endpoints, since only the leader can transfer
/// leadership.
pub(crate) async fn move_leader(mut call: Call) -> Result<(), Failure> {
    let [target] = &call.args.clone()[..] else {
        return Err(Failure::args("move-leader command needs 1 argument"));
    };
    let (settings, output) = call.settings().await?;
    let until = Some(Until::now() + call.timeout());
    for endpoint in &settings.endpoints {
        let client = connect(&settings.at(endpoint)).await?;
        let status = client.call(StatusRequest {}, until).await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            // The target is given by its ID or by its name.
            let found = member::find(&call, &client, until, target).await?;
            let target_id = found.ok_or_else(|| member::unknown(&call, target))?;
            let response = client.call(MoveLeaderRequest { target_id }, until).await?;
            return output.show(&Printable::MoveLeader(status.leader, target_id, &response));
        }
    }
    Err(Failure::args(format!("no leader endpoint given at [{}]", settings.endpoints.join(" "))))
}

fn target_version(call: &Call) -> Result<String, Failure> {
    match &call.args[..] {
        [] => Err(Failure::args("TARGET_VERSION not provided")),
        [version] if version.is_empty() => Err(Failure::args("target version not provided")),
        [version] => Ok(version.clone()),
        _ => Err(Failure::args("too many arguments")),
    }
}

/// Sends a downgrade request, and prints the response. `what` is the name of the action in the output.
async fn downgrade(
    mut call: Call,
    action: DowngradeAction,
    what: &'static str,
    version: String,
) -> Result<(), Failure> {
    let connected = call.connect().await?;
    let response = connected.send(DowngradeRequest { action: action.into(), version }).await?;
    connected.show(&Printable::Downgrade(what, &response))
}

pub(crate) async fn downgrade_validate(call: Call) -> Result<(), Failure> {
    let version = target_version(&call)?;
    downgrade(call, DowngradeAction::Validate, "validate", version).await
}

pub(crate) async fn downgrade_enable(call: Call) -> Result<(), Failure> {
    let version = target_version(&call)?;
    downgrade(call, DowngradeAction::Enable, "enable", version).await
}

pub(crate) async fn downgrade_cancel(call: Call) -> Result<(), Failure> {
    downgrade(call, DowngradeAction::Cancel, "cancel", String::new()).await
}
