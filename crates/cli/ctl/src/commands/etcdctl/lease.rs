//! `lease grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use api::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest};
use go_compat::int;

use crate::base::client::lease::KeepAlive;
use crate::base::command::Call;
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::base::output::{Format, Printable, line};

/// Parses the lease ID, which is the only argument. `usage_error` is the error message if there is not
/// exactly one argument.
fn id(call: &Call, usage_error: &str) -> Result<i64, Failure> {
    let [id] = &call.args[..] else { return Err(Failure::args(usage_error)) };
    int(id, 16).map_err(|message| Failure::args(format!("bad lease ID arg ({message}), expecting ID in Hex")))
}

pub(crate) async fn grant(mut call: Call) -> Result<(), Failure> {
    let [ttl] = &call.args[..] else {
        return Err(Failure::args("lease grant command needs TTL argument"));
    };
    let ttl = int(ttl, 10).map_err(|message| Failure::args(format!("bad TTL ({message})")))?;
    let connected = call.connect().await?;
    let response = connected.send(LeaseGrantRequest { ttl, id: 0 }).await;
    let failed = |error| Failure::new(ERROR, format!("failed to grant lease ({error})"));
    connected.show(&Printable::Grant(&response.map_err(failed)?))
}

pub(crate) async fn revoke(mut call: Call) -> Result<(), Failure> {
    let id = id(&call, "lease revoke command needs 1 argument")?;
    let connected = call.connect().await?;
    let response = connected.send(LeaseRevokeRequest { id }).await;
    let failed = |error| Failure::new(ERROR, format!("failed to revoke lease ({error})"));
    connected.show(&Printable::Revoke(id, &response.map_err(failed)?))
}

pub(crate) async fn time_to_live(mut call: Call) -> Result<(), Failure> {
    // etcdctl connects before it checks the argument. Here the argument is checked first.
    let usage_error = "lease timetolive command needs lease ID as argument";
    let id = id(&call, usage_error)?;
    // etcdctl has no timeout for `timetolive`, `list` and `keep-alive`. So these commands use
    // `connect_waiting`, which waits until a member responds.
    let connected = call.connect_waiting().await?;
    let keys = call.flags.is_set("keys");
    let response = connected.send(LeaseTimeToLiveRequest { id, keys }).await;
    let response = response.map_err(|error| Failure::new(BAD_CONNECTION, error))?;
    connected.show(&Printable::TimeToLive(&response, keys))
}

pub(crate) async fn list(mut call: Call) -> Result<(), Failure> {
    let connected = call.connect_waiting().await?;
    let response = connected.send(LeaseLeasesRequest {}).await;
    connected.show(&Printable::Leases(&response.map_err(|error| Failure::new(BAD_CONNECTION, error))?))
}

pub(crate) async fn keep_alive(mut call: Call) -> Result<(), Failure> {
    let id = id(&call, "lease keep-alive command needs lease ID as argument")?;
    let connected = call.connect_waiting().await?;
    if call.flags.is_set("once") {
        let response = connected.client.keep_alive_once(id).await;
        let response = response.map_err(|error| Failure::new(BAD_CONNECTION, error))?;
        return connected.show(&Printable::KeepAlive(&response));
    }
    let mut renewing = KeepAlive::new(&connected.client, id);
    while let Some(response) = renewing.next().await {
        connected.show(&Printable::KeepAlive(&response))?;
    }
    match connected.output.format {
        Format::Simple => line(&format!("lease {id:016x} expired or revoked.")),
        _ => Ok(()),
    }
}
