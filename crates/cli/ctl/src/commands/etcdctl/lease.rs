//! `lease grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use api::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest};
use go_compat::int;

use crate::base::client::lease::KeepAlive;
use crate::base::command::Call;
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::base::output::{Format, Printable, line};

/// The lease id, which is the only argument.
fn id(call: &Call, few: &str) -> Result<i64, Failure> {
    let [id] = &call.args[..] else { return Err(Failure::args(few)) };
    int(id, 16).map_err(|message| Failure::args(format!("bad lease ID arg ({message}), expecting ID in Hex")))
}

pub(crate) async fn grant(mut call: Call) -> Result<(), Failure> {
    let [ttl] = &call.args[..] else {
        return Err(Failure::args("lease grant command needs TTL argument"));
    };
    let ttl = int(ttl, 10).map_err(|message| Failure::args(format!("bad TTL ({message})")))?;
    let connected = call.connect().await?;
    let answer = connected.ask(LeaseGrantRequest { ttl, id: 0 }).await;
    let failed = |error| Failure::new(ERROR, format!("failed to grant lease ({error})"));
    connected.show(&Printable::Grant(&answer.map_err(failed)?))
}

pub(crate) async fn revoke(mut call: Call) -> Result<(), Failure> {
    let id = id(&call, "lease revoke command needs 1 argument")?;
    let connected = call.connect().await?;
    let answer = connected.ask(LeaseRevokeRequest { id }).await;
    let failed = |error| Failure::new(ERROR, format!("failed to revoke lease ({error})"));
    connected.show(&Printable::Revoke(id, &answer.map_err(failed)?))
}

pub(crate) async fn time_to_live(mut call: Call) -> Result<(), Failure> {
    // etcdctl connects before it checks the argument.
    let few = "lease timetolive command needs lease ID as argument";
    let id = id(&call, few)?;
    let connected = call.connect_patiently().await?;
    let keys = call.flags.is_set("keys");
    let answer = connected.ask(LeaseTimeToLiveRequest { id, keys }).await;
    let answer = answer.map_err(|error| Failure::new(BAD_CONNECTION, error))?;
    connected.show(&Printable::TimeToLive(&answer, keys))
}

pub(crate) async fn list(mut call: Call) -> Result<(), Failure> {
    let connected = call.connect_patiently().await?;
    let answer = connected.ask(LeaseLeasesRequest {}).await;
    connected.show(&Printable::Leases(&answer.map_err(|error| Failure::new(BAD_CONNECTION, error))?))
}

pub(crate) async fn keep_alive(mut call: Call) -> Result<(), Failure> {
    let id = id(&call, "lease keep-alive command needs lease ID as argument")?;
    let connected = call.connect_patiently().await?;
    if call.flags.is_set("once") {
        let answer = connected.client.keep_alive_once(id).await;
        let answer = answer.map_err(|error| Failure::new(BAD_CONNECTION, error))?;
        return connected.show(&Printable::KeepAlive(&answer));
    }
    let mut renewing = KeepAlive::new(&connected.client, id);
    while let Some(answer) = renewing.next().await {
        connected.show(&Printable::KeepAlive(&answer))?;
    }
    match connected.output.format {
        Format::Simple => line(&format!("lease {id:016x} expired or revoked.")),
        _ => Ok(()),
    }
}
