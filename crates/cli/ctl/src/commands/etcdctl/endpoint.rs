//! `endpoint health`, `status` and `hashkv`: requests to each endpoint.

use std::time::Instant;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{
    AlarmRequest, AlarmType, HashKvRequest, Member, MemberListRequest, RangeRequest, StatusRequest,
};
use futures_util::future::join_all;
use go_compat::show_duration;
use tokio::time::Instant as Until;

use crate::base::client::{Client, Settings};
use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::{ERROR, Failure};
use crate::base::output::{Health, Printable};

/// The endpoints of the flags or, with `--cluster`, those of all members.
///
/// # Errors
/// The member list is not available.
pub(crate) async fn endpoints(call: &Call, settings: &Settings) -> Result<Vec<String>, Failure> {
    if !call.flags.is_set("cluster") {
        return Ok(settings.endpoints.clone());
    }
    Ok(client_urls(members(call, settings).await?))
}

fn client_urls(members: Vec<Member>) -> Vec<String> {
    members.into_iter().flat_map(|member| member.client_ur_ls).collect()
}

async fn members(call: &Call, settings: &Settings) -> Result<Vec<Member>, Failure> {
    let client = Client::connect(settings).await?;
    let until = Some(Until::now() + call.timeout());
    let members = client.call(MemberListRequest { linearizable: true }, until).await.map_err(|error| {
        let message = "failed to fetch endpoints from etcd cluster member list";
        Failure::new(ERROR, format!("{message}: {error}"))
    })?;
    Ok(members.members)
}

/// Returns an unhealthy result if `member` is a voter that has never started, and otherwise `None`. Such a
/// voter counts towards the quorum, but has no client URL to check.
fn unstarted(member: &Member) -> Option<Health> {
    (member.client_ur_ls.is_empty() && !member.is_learner).then(|| Health {
        endpoint: member.peer_ur_ls.join(","),
        healthy: false,
        took: String::new(),
        error: format!("member {:x} is a voter, but has never started; start it or remove it", member.id),
    })
}

pub(crate) async fn health(mut call: Call) -> Result<(), Failure> {
    let (settings, output) = call.settings().await?;
    // Only `cairn` reports voters that have never started; etcdctl skips them.
    let (endpoints, absent) = if call.flags.is_set("cluster") && is_etcdctl_alias(call.command()) {
        let members = members(&call, &settings).await?;
        let absent = Vec::from_iter(members.iter().filter_map(unstarted));
        (client_urls(members), absent)
    } else {
        (endpoints(&call, &settings).await?, Vec::new())
    };
    let timeout = call.timeout();
    let settings = &settings;
    let queries = endpoints.into_iter().map(|endpoint| async move {
        let settings = settings.at(&endpoint);
        let mut health = Health { endpoint, healthy: false, took: String::new(), error: String::new() };
        match Client::connect(&settings).await {
            Ok(client) => {
                let start = Instant::now();
                let until = Until::now() + timeout;
                let found = check_health(&client, until).await;
                health.took = show_duration(found.0.unwrap_or_else(|| start.elapsed()));
                health.error = found.1;
            }
            Err(error) => health.error = error.to_string(),
        }
        health.healthy = health.error.is_empty();
        health
    });
    let mut all = join_all(queries).await;
    all.extend(absent);
    // Healthy endpoints come first.
    all.sort_by_key(|health| !health.healthy);
    output.show(&Printable::Health(&all))?;
    match all.iter().all(|health| health.healthy) {
        true => Ok(()),
        false => Err(Failure::new(ERROR, "unhealthy cluster")),
    }
}

/// Returns the latency of a read, and a description of the endpoint's problem, which is empty if it is
/// healthy.
async fn check_health(client: &Client, until: Until) -> (Option<std::time::Duration>, String) {
    let start = Instant::now();
    // This is a linearizable read. A denied read also shows that the member is healthy.
    let read =
        client.call(RangeRequest { key: "health".into(), ..RangeRequest::default() }, Some(until)).await;
    let took = start.elapsed();
    if let Err(error) = read
        && !error.is(api::Error::PermissionDenied)
    {
        return (Some(took), error.to_string());
    }
    let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
    let message = match client.call(request, Some(until)).await {
        Ok(response) if response.alarms.is_empty() => String::new(),
        Ok(response) => {
            let names = response.alarms.iter().map(|alarm| match AlarmType::try_from(alarm.alarm) {
                Ok(AlarmType::Nospace) => "NOSPACE ",
                Ok(AlarmType::Corrupt) => "CORRUPT ",
                _ => "UNKNOWN ",
            });
            format!("Active Alarm(s): {}", names.collect::<String>())
        }
        Err(_) => "Unable to fetch the alarm list".to_owned(),
    };
    (Some(took), message)
}

pub(crate) async fn status(mut call: Call) -> Result<(), Failure> {
    let (settings, output) = call.settings().await?;
    let mut all = Vec::new();
    let mut failed = false;
    for endpoint in endpoints(&call, &settings).await? {
        let client = call.client(&settings.at(&endpoint)).await?;
        match client.call(StatusRequest {}, Some(Until::now() + call.timeout())).await {
            Ok(response) => all.push((endpoint, response)),
            Err(error) => {
                eprintln!("Failed to get the status of endpoint {endpoint} ({error})");
                failed = true;
            }
        }
    }
    output.show(&Printable::Status(&all))?;
    if failed { Err(Failure::reported(ERROR)) } else { Ok(()) }
}

pub(crate) async fn hashkv(mut call: Call) -> Result<(), Failure> {
    let (settings, output) = call.settings().await?;
    let revision = call.flags.int("rev");
    let mut all = Vec::new();
    // The last error of any endpoint. The command fails with it, after it has printed the other hashes.
    let mut last = None;
    for endpoint in endpoints(&call, &settings).await? {
        let client = call.client(&settings.at(&endpoint)).await?;
        match client.call(HashKvRequest { revision }, Some(Until::now() + call.timeout())).await {
            Ok(response) => all.push((endpoint, response)),
            Err(error) => {
                eprintln!("Failed to get the hash of endpoint {endpoint} ({error})");
                last = Some(error);
            }
        }
    }
    output.show(&Printable::HashKv(&all))?;
    last.map_or(Ok(()), |error| Err(error.into()))
}
