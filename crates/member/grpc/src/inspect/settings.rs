//! The `Settings` RPC: the flags of this process, or those of the whole cluster.

use api::cairnpb::{SettingsRequest, SettingsResponse};
use server::Member;
use service::Call;
use tonic::Status;

use super::cluster::{self, SETTINGS};

/// The flags that are not shown on a replica. A replica uses them only after its promotion, and its defaults
/// for them differ from a member's.
const MEMBER_ONLY_FLAGS: [&str; 2] = ["auto-promote", "auto-replace"];

pub(crate) async fn settings(
    member: &Member,
    call: &Call,
    request: SettingsRequest,
) -> Result<SettingsResponse, Status> {
    let mut response = of(member);
    if request.whole_cluster {
        let all =
            cluster::gather_reports(member, call, SETTINGS, &SettingsRequest::default(), response).await;
        response = api::settings::compare(all.reports, all.missing);
    }
    Ok(SettingsResponse { header: Some(member.header(0)), ..response })
}

/// The flags of this process. Some values are read from the running member, because a start can change them
/// after the flags are parsed, as when it joins a cluster.
pub(super) fn of(member: &Member) -> SettingsResponse {
    let config = member.config();
    let duties = &member.config().duties;
    let mut settings = config.flags.0.clone();
    settings
        .retain(|one| !member.replication.is_replica() || !MEMBER_ONLY_FLAGS.contains(&one.name.as_str()));
    for setting in &mut settings {
        // A setting lists each value with the processes that have it. Here there is only this process's
        // value.
        let Some(own) = setting.values.first_mut() else { continue };
        own.processes = vec![duties.name.clone()];
        own.value = match setting.name.as_str() {
            "name" => duties.name.clone(),
            "data-dir" => config.data_dir.display().to_string(),
            "wal-dir" => config.wal_dir.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default(),
            // `shown` hides a value that contains a secret. Its first argument, the flag's name, is empty, so
            // only the value decides.
            "advertise-client-urls" => api::secrets::shown("", &duties.client_urls.join(",")).to_owned(),
            "initial-advertise-peer-urls" => api::secrets::shown("", &duties.peer_urls.join(",")).to_owned(),
            "auto-promote" => duties.auto_promote.to_string(),
            "auto-replace" => duties.auto_replace.to_string(),
            _ => continue,
        };
    }
    SettingsResponse { settings, processes: vec![duties.name.clone()], ..SettingsResponse::default() }
}
