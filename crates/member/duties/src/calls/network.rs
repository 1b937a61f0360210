//! The requests of a machine without data, or with damaged data, as [`joining`] needs them.

use std::time::Duration;

use clock::Clock;
use http::StatusCode;
use joining::{AdmissionError, Grant, JoinRequest, Network, Probe, RepairError, RepairRequest};
use peer::client::{self, ClientError};

use super::{Signing, Transport, join, members, repair};

/// The interval at which the addresses are probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The time limit of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A [`Network`] over a [`Transport`].
pub struct PeerNetwork<'a, T>(pub &'a T);

impl<T: Transport + Clock> Network for PeerNetwork<'_, T> {
    async fn probe(&self, url: &str) -> Probe {
        match self.0.send(url, client::get(members::MEMBERS), Signing::Unsigned, PROBE_TIMEOUT).await {
            Ok(response) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                apply::from_json(response.body()).map_or(Probe::Unreachable, Probe::Applicant)
            }
            Ok(response) => members::decode(&response).map_or(Probe::Unreachable, Probe::Member),
            Err(ClientError::Io(_)) => self.0.diagnose(url).await,
            Err(_) => Probe::Unreachable,
        }
    }

    async fn request_admission(
        &self,
        url: &str,
        request: &JoinRequest,
    ) -> Option<Result<Vec<apply::Member>, AdmissionError>> {
        join::request(self.0, url, request).await
    }

    async fn request_repair(&self, url: &str, request: &RepairRequest) -> Option<Result<Grant, RepairError>> {
        repair::request(self.0, url, request).await
    }

    async fn pause(&self) {
        self.0.sleep(PROBE_INTERVAL).await;
    }
}
