//! Probes a peer several times a second for the [health](crate::health) of its link, and measures its round
//! trip and its clock. A *miss* is a probe whose response is so late that a packet was probably lost.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use futures_util::FutureExt as _;
use futures_util::future::Fuse;
use http::{HeaderMap, HeaderName, Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::{Instant, sleep, timeout};

use crate::connect::Address;
use crate::connection::{Content, Driver, Requests, drive_with};
use crate::events::Measured;
use crate::hub::Hub;
use crate::identity::{self, FROM};
use crate::link::Link;
use crate::paths;

/// The difference of clocks above which there is a warning.
const MAX_CLOCK_DRIFT: Duration = Duration::from_secs(1);

/// The interval of the probes that measure the round trip. The choice of the best leader needs recent
/// measurements, so a long read timeout does not lengthen this interval.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// The header that pads some probes to a full packet, since a path with a wrong MTU drops only large packets.
const PADDING: HeaderName = HeaderName::from_static("x-cairn-padding");
const PACKET_BYTES: usize = 1500;

/// The response header with the bytes of Raft messages that have arrived from the probing member.
pub(crate) const RECEIVED: HeaderName = HeaderName::from_static("x-cairn-received");

/// The body of the response to a probe, in etcd's JSON.
pub(crate) fn response_body() -> String {
    let now = Utc::now().to_rfc3339_opts(SecondsFormat::Nanos, true);
    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")
}

/// Probes a peer until it is removed.
pub(crate) async fn run(hub: Arc<Hub>, link: Arc<Link>) {
    let measure_interval = MEASURE_INTERVAL.min(hub.settings.read_timeout);
    let mut open = None;
    let mut had_drift = false;
    let mut measure_at = Duration::ZERO;
    for turn in (0..3).cycle() {
        // The sleep ends at a multiple of the interval, so that the probes of all links share a wake-up.
        let interval = link.health.lock().interval().min(measure_interval);
        sleep(interval - Duration::from_nanos((hub.now().as_nanos() % interval.as_nanos().max(1)) as u64))
            .await;
        let Some(address) = link.address() else { return };
        // Every third probe is padded. After a recent miss, all probes are padded.
        let is_padded = turn == 0 || link.health.lock().is_suspect();
        let result = probe(&hub, &link, &address, &mut open, is_padded).await;
        // After a change of the peer's URLs, its streams stay connected to the old address. Only the probe
        // tests the new address, so its result is recorded as an attempt to connect.
        if link.has_moved() {
            link.dialed(&address, result.as_ref().err());
        }
        let Some(ProbeResponse { took, clock: theirs, .. }) = result.ok().filter(|_| hub.now() >= measure_at)
        else {
            continue;
        };
        // Half an interval is subtracted, so that jitter does not postpone the measurement by a whole probe.
        measure_at = hub.now() + measure_interval - interval / 2;
        // The round trip is a moving average, with etcd's weights.
        let round_trip = match link.round_trip() {
            Some(before) => before.mul_f64(0.875) + took.mul_f64(0.125),
            None => took,
        };
        // The peer's clock by now: its response has been in transit for half a round trip.
        let there = theirs + round_trip / 2;
        let apart = (Utc::now() - there).abs().to_std().unwrap_or_default();
        link.measured(took, round_trip, apart);
        hub.events.measured(link.id, Measured::RoundTrip(round_trip));
        if apart > MAX_CLOCK_DRIFT && !had_drift {
            tracing::warn!(
                "remote-peer-id" = format!("{:x}", link.id),
                "clock-drift" = ?apart,
                rtt = ?round_trip,
                "prober found high clock drift"
            );
        }
        had_drift = apart > MAX_CLOCK_DRIFT;
    }
}

/// A connection that is kept for the next probe: each new one costs a handshake.
struct ProbeConnection {
    address: Address,
    requests: Requests,
    driver: Pin<Box<Fuse<Driver>>>,
}

/// The result of a probe.
struct ProbeResponse {
    took: Duration,
    clock: DateTime<Utc>,
    /// See [`RECEIVED`]. etcd does not send it.
    received: Option<u64>,
}

/// Probes on the open connection, and on a new one if the open one is closed or silent. Records the result in
/// the link's health.
async fn probe(
    hub: &Hub,
    link: &Link,
    address: &Address,
    open: &mut Option<ProbeConnection>,
    is_padded: bool,
) -> Result<ProbeResponse, String> {
    let settings = &hub.settings;
    // A probe that is slower than this counts as a miss.
    let limit = link.health.lock().limit();
    let mut is_silent = false;
    let mut was_missed = false;
    let on_new_connection = async {
        let connected = Requests::connect(address, settings.credentials(), settings.limits()).await;
        let (requests, driver) = connected.map_err(|error| error.to_string())?;
        ProbeConnection { address: address.clone(), requests, driver: Box::pin(driver.fuse()) }
            .send_probe(settings.id, is_padded)
            .await
    };
    let send_probe = async {
        let Some(connection) = open.take().filter(|connection| connection.address == *address) else {
            return on_new_connection.await;
        };
        let mut on_new_connection = pin!(on_new_connection);
        tokio::select! {
            biased;
            result = connection.send_probe(settings.id, is_padded) => if result.is_ok() { result } else { on_new_connection.await },
            // If only the new connection responds, the old one is dead: a queue or a pause of the peer would
            // delay both.
            result = sleep(limit + settings.election_timeout / 3).then(|()| on_new_connection.as_mut()) => {
                is_silent = true;
                result
            }
        }
    };
    // Records a miss when the limit has passed, and more while the response is still missing.
    let count_misses = async {
        sleep(limit).await;
        loop {
            was_missed = true;
            link.health.lock().missed(hub.now());
            sleep(limit.max(settings.election_timeout / 4)).await;
        }
    };
    let result =
        timeout(settings.dial_timeout + settings.read_timeout, drive_with(count_misses, send_probe)).await;
    let result = result.unwrap_or_else(|_| Err("timed out".to_owned()));
    link.probe_counts.lock().add(result.as_ref().ok().map(|(response, _)| response.took), was_missed);
    let status = link.status();
    let mut health = link.health.lock();
    let (response, connection) = result.inspect_err(|_| health.failed(hub.now()))?;
    *open = Some(connection);
    health.responded(hub.now(), response.took, was_missed);
    let has_snapshot = status.snapshots_sending + status.snapshots_receiving > 0;
    // The total bytes that have arrived in both directions. A link that carries much data counts as working
    // despite misses.
    health.carried(
        hub.now(),
        status.received_bytes.saturating_add(response.received.unwrap_or(status.sent_bytes)),
        has_snapshot,
    );
    if is_silent {
        // The streams may be as dead as the old connection, so their readers dial again.
        link.replace.notify_waiters();
    }
    Ok(response)
}

impl ProbeConnection {
    async fn send_probe(
        mut self,
        from: u64,
        is_padded: bool,
    ) -> Result<(ProbeResponse, ProbeConnection), String> {
        const MAX_BODY_BYTES: usize = 4096;
        let ProbeConnection { requests, driver, .. } = &mut self;
        let response = async {
            // This header names the sender, so that a proxy in a fault test can delay the probe as much as
            // the streams of the same link.
            let from = format!("{from:x}").parse().expect("digits are a valid header value");
            let mut headers = HeaderMap::from_iter([(FROM, from)]);
            if is_padded {
                headers.insert(PADDING, "0".repeat(PACKET_BYTES).parse().expect("so are these"));
            }
            let start = Instant::now();
            let nothing = Content::Whole(Bytes::new());
            let response = requests.send(Method::GET, paths::PROBING, headers, nothing).await;
            let response = response.map_err(|error| error.to_string())?;
            let status = response.status();
            let received = identity::text(response.headers(), &RECEIVED).parse().ok();
            let text = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await;
            let text = text.map_err(|error| error.to_string())?.to_bytes();
            if status != StatusCode::OK {
                return Err(format!("status {status}"));
            }
            let took = start.elapsed();
            let health: serde_json::Value =
                serde_json::from_slice(&text).map_err(|error| error.to_string())?;
            let now = health["Now"].as_str().and_then(|now| DateTime::parse_from_rfc3339(now).ok());
            let clock = now
                .filter(|_| health["OK"] == true)
                .ok_or("the peer's response to the health probe is invalid")?
                .to_utc();
            Ok(ProbeResponse { took, clock, received })
        };
        Ok((drive_with(driver.as_mut(), response).await?, self))
    }
}
