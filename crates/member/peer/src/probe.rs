//! Measures the round-trip time to a peer, and the difference of its clock, every few seconds.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use futures_util::FutureExt as _;
use futures_util::future::Fuse;
use http::{HeaderMap, Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::{Instant, sleep_until, timeout};

use crate::connect::Address;
use crate::connection::{Content, Driver, Requests, drive_with};
use crate::events::Measured;
use crate::hub::Hub;
use crate::identity::FROM;
use crate::link::Link;
use crate::paths;

/// The difference of clocks above which there is a warning.
const DRIFT: Duration = Duration::from_secs(1);

/// The choice of the leader needs recent probes, however long the read timeout is.
const MAX_INTERVAL: Duration = Duration::from_secs(5);

/// The answer to a probe.
pub(crate) fn answer() -> String {
    let now = Utc::now().to_rfc3339_opts(SecondsFormat::Nanos, true);
    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")
}

/// Probes a peer until it is removed.
pub(crate) async fn run(hub: Arc<Hub>, link: Arc<Link>) {
    let read_timeout = hub.settings.read_timeout;
    let mut wrong_clock = false;
    let mut open = None;
    loop {
        let now = Instant::now();
        sleep_until(hub.last_beat(now + read_timeout).min(now + MAX_INTERVAL)).await;
        let Some(address) = link.address() else { return };
        let asked = ask(&hub, &address, &mut open);
        let asked = timeout(hub.settings.dial_timeout + read_timeout, asked).await;
        let asked = asked.unwrap_or_else(|_| Err("timed out".to_owned()));
        // Streams outlive a change of the peer's URLs, so nothing else tries the new ones.
        if link.has_moved() {
            link.dialed(&address, asked.as_ref().err());
        }
        let Ok((took, theirs)) = asked else { continue };
        // etcd's smoothing.
        let round_trip = match link.round_trip() {
            Some(before) => before.mul_f64(0.875) + took.mul_f64(0.125),
            None => took,
        };
        let there = theirs + round_trip / 2;
        let apart = (Utc::now() - there).abs().to_std().unwrap_or_default();
        link.measured(took, round_trip, apart);
        hub.events.measured(link.id, Measured::RoundTrip(round_trip));
        if apart > DRIFT && !wrong_clock {
            tracing::warn!(
                "remote-peer-id" = format!("{:x}", link.id),
                "clock-drift" = ?apart,
                rtt = ?round_trip,
                "prober found high clock drift"
            );
        }
        wrong_clock = apart > DRIFT;
    }
}

/// A connection that is kept for the next probe: each new one costs a handshake.
struct Line {
    address: Address,
    requests: Requests,
    driver: Pin<Box<Fuse<Driver>>>,
}

/// Asks on the open connection, or on a new one if there is none or the peer has closed it.
async fn ask(
    hub: &Hub,
    address: &Address,
    open: &mut Option<Line>,
) -> Result<(Duration, DateTime<Utc>), String> {
    if let Some(mut line) = open.take().filter(|line| line.address == *address)
        && let Ok(answer) = line.ask(hub.settings.id).await
    {
        *open = Some(line);
        return Ok(answer);
    }
    let settings = &hub.settings;
    let connected = Requests::connect(address, settings.credentials(), settings.limits()).await;
    let (requests, driver) = connected.map_err(|error| error.to_string())?;
    let mut line = Line { address: address.clone(), requests, driver: Box::pin(driver.fuse()) };
    let answer = line.ask(settings.id).await?;
    *open = Some(line);
    Ok(answer)
}

impl Line {
    /// The time of a request, and the peer's clock.
    async fn ask(&mut self, from: u64) -> Result<(Duration, DateTime<Utc>), String> {
        const LONGEST: usize = 4096;
        let Line { requests, driver, .. } = self;
        let answer = async {
            // By this header, the proxies of fault tests delay a probe like the streams of its link.
            let from = format!("{from:x}").parse().expect("digits are a valid header value");
            let headers = HeaderMap::from_iter([(FROM, from)]);
            let start = Instant::now();
            let nothing = Content::Whole(Bytes::new());
            let response = requests.send(Method::GET, paths::PROBING, headers, nothing).await;
            let response = response.map_err(|error| error.to_string())?;
            let status = response.status();
            let text = Limited::new(response.into_body(), LONGEST).collect().await;
            let text = text.map_err(|error| error.to_string())?.to_bytes();
            if status != StatusCode::OK {
                return Err(format!("status {status}"));
            }
            let took = start.elapsed();
            let health: serde_json::Value =
                serde_json::from_slice(&text).map_err(|error| error.to_string())?;
            let now = health["Now"].as_str().and_then(|now| DateTime::parse_from_rfc3339(now).ok());
            Ok((took, now.filter(|_| health["OK"] == true).ok_or("not a healthy answer")?.to_utc()))
        };
        drive_with(driver.as_mut(), answer).await
    }
}
