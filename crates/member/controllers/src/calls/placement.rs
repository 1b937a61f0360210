//! The requests of leader placement, which moves the leadership to the voter with the lowest latency. A
//! leader polls the voters for the measurements by which it ranks them. After a transfer, it sends an
//! [`Appointment`] to the new leader.

use std::time::Duration;

use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{Request, Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::{JSON, TEXT};
use crate::capabilities::{self, CapabilityError};
use crate::leadership::placement::report;
use crate::leadership::ranking::{Patience, Report};
use crate::{MembershipHost, RepairHost};

const LATENCIES: &str = api::access::Route::Latencies.path();
const APPOINTMENT: &str = api::access::Route::Appointment.path();

/// The time limit for a member's report. A longer wait would delay the leader's next poll of the voters.
const TIMEOUT: Duration = Duration::from_secs(4);

/// The backoff state that a leader passes to the next leader, so that the leadership does not keep moving.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Appointment {
    /// The new leader's term. The appointment is void in any other term.
    pub(crate) term: u64,
    /// The number of consecutive polls in which another voter must be much faster before the new leader
    /// transfers the leadership.
    pub(crate) patience: Patience,
    /// The number of recent leadership transfers that bad links have caused.
    #[serde(default)]
    pub(crate) escapes: u32,
}

/// Responds to a [`request`] with this member's measurements.
pub(super) fn respond(host: &impl RepairHost) -> Response<Bytes> {
    reply(StatusCode::OK, JSON, apply::to_json(&report(host)))
}

/// Asks the voter `other` for its measurements: its sync time, its round trips and the quality of its links.
pub(crate) async fn request(
    host: &impl MembershipHost,
    other: &apply::Member,
) -> Result<Report, CapabilityError> {
    let body = capabilities::probe(host, other, client::get(LATENCIES), TIMEOUT).await?;
    let report = serde_json::from_slice::<Report>(&body).ok().filter(|report| report.member == other.id);
    report.ok_or_else(|| CapabilityError::Silent(capabilities::name(other)))
}

pub(super) fn respond_appointment(host: &impl MembershipHost, request: &Request<Bytes>) -> Response<Bytes> {
    let Some(appointment) = apply::from_json(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    accept(host, &appointment);
    reply(StatusCode::OK, TEXT, Bytes::new())
}

/// Stores an appointment for the current term. Of two appointments for one term, the one with the greater
/// `patience` stays. A leader that an operator has chosen gets unlimited patience, so that choice is never
/// overwritten.
fn accept(host: &impl MembershipHost, new: &Appointment) {
    if new.term == host.raft().term() {
        let mut appointment = host.leadership().placement.appointment.lock();
        *appointment = Some(*new).max(*appointment);
    }
}

/// Sends the backoff state to `leader`, which has just been elected, for its current term. An etcd member
/// does not know the request, and needs none, because it never transfers the leadership for latency.
pub(crate) async fn appoint(host: &impl MembershipHost, leader: u64, patience: Patience, escapes: u32) {
    let cluster = host.cluster();
    let appointment = Appointment { term: host.raft().term(), patience, escapes };
    if leader == host.id() {
        return accept(host, &appointment);
    }
    let Some(member) = cluster.members.get(&leader) else { return };
    let request = client::post(APPOINTMENT, JSON, apply::to_json(&appointment));
    if let Err(CapabilityError::Silent(name)) = capabilities::probe(host, member, request, TIMEOUT).await {
        tracing::warn!(
            name,
            "cannot ask the new leader to keep the leadership; it may transfer the leadership to a member \
             with lower latency"
        );
    }
}
