//! Keeps leases alive, across the failure of a member.

use std::time::Duration;

use api::Method;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

use crate::attempts::{Attempts, Repeat};
use crate::connection::Connection;
use crate::{Client, Error, Responses};

/// The assumed time to live before the first renewal.
const INITIAL_TTL: Duration = Duration::from_secs(5);
/// The pause after the cluster has refused a renewal.
const RETRY: Duration = Duration::from_millis(500);
/// How long [`Session::give_up`] waits for the revocation of its lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Renews a lease whenever a third of its TTL has passed. If a renewal gets no response within a sixth of the
/// TTL, it is also sent to the next endpoint. So four members can be tried before the lease expires.
pub struct KeepAlive {
    client: Client,
    attempts: Attempts,
    id: i64,
    open: Option<OpenStream>,
    ttl: Duration,
    /// When the next renewal is due.
    next: Instant,
    /// When the lease expires without another renewal.
    end: Instant,
}

/// An open keep-alive stream: the sender of its requests, and its responses.
type OpenStream = (mpsc::UnboundedSender<LeaseKeepAliveRequest>, Responses<LeaseKeepAliveResponse>);

impl KeepAlive {
    /// Begins to renew the lease `id`. The first renewal is due at once.
    pub fn new(client: &Client, id: i64) -> KeepAlive {
        KeepAlive::with_ttl(client, id, INITIAL_TTL)
    }

    fn with_ttl(client: &Client, id: i64, ttl: Duration) -> KeepAlive {
        let attempts = Attempts::new(client, Method::LeaseKeepAlive, Repeat::Always, None);
        let now = Instant::now();
        KeepAlive { client: client.clone(), attempts, id, open: None, ttl, next: now, end: now + ttl }
    }

    /// Waits until the next renewal is due, sends it, and returns the response. Returns `None` if the lease
    /// has expired or was revoked.
    pub async fn next(&mut self) -> Option<LeaseKeepAliveResponse> {
        sleep_until(self.next).await;
        loop {
            let connection = self.open.as_ref().map(|(_, responses)| responses.connection.clone());
            let attempt = |connection| self.client.renew(connection, self.open.take(), self.id);
            let renewal = self.attempts.race(self.ttl / 6, connection, attempt);
            // `race` starts another attempt after each sixth of the TTL without ending the earlier ones, and
            // returns the first success. A response with a TTL of 0 means that the lease no longer exists.
            match timeout_at(self.end, renewal).await.ok()? {
                Ok((_, response)) if response.ttl <= 0 => return None,
                Ok((open, response)) => {
                    let now = Instant::now();
                    let ttl = seconds(response.ttl);
                    (self.open, self.ttl, self.next, self.end) = (Some(open), ttl, now + ttl / 3, now + ttl);
                    return Some(response);
                }
                Err(_) if self.end <= Instant::now() => return None,
                Err(_) => sleep(RETRY).await,
            }
        }
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

impl Client {
    /// Renews a lease once.
    ///
    /// # Errors
    /// The lease does not exist, or the cluster refuses.
    pub async fn keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        let mut attempts = Attempts::new(self, Method::LeaseKeepAlive, Repeat::Always, None);
        let (_, response) = attempts.run(|connection| self.renew(connection, None, id)).await?;
        if response.ttl <= 0 {
            return Err(Error::Refused(Status::not_found(api::Error::LeaseNotFound.message())));
        }
        Ok(response)
    }

    /// Renews a lease on the stream `open`, or on a new one.
    async fn renew(
        &self,
        connection: Connection,
        open: Option<OpenStream>,
        id: i64,
    ) -> Result<(OpenStream, LeaseKeepAliveResponse), Status> {
        let request = LeaseKeepAliveRequest { id };
        let (requests, mut responses) = match open {
            Some(open) => {
                // If the stream has ended, reading its responses below returns the reason.
                let _ = open.0.send(request);
                open
            }
            None => self.open_with_sender(connection, Method::LeaseKeepAlive, request, false).await?,
        };
        let response = responses.expect().await?;
        Ok(((requests, responses), response))
    }
}

/// A lease that lives as long as this process renews it.
pub struct Session {
    /// The lease's ID.
    pub lease: i64,
    ended: watch::Receiver<bool>,
}

impl Session {
    /// Grants a lease, and renews it until this process exits.
    ///
    /// # Errors
    /// The cluster refuses.
    pub async fn start(client: &Client, ttl: i64) -> Result<Session, Error> {
        let granted = client.call(LeaseGrantRequest { ttl, id: 0 }, None).await?;
        let (end, ended) = watch::channel(false);
        let mut renewing = KeepAlive::with_ttl(client, granted.id, seconds(granted.ttl).max(INITIAL_TTL));
        tokio::spawn(async move {
            while renewing.next().await.is_some() {}
            let _ = end.send(true);
        });
        Ok(Session { lease: granted.id, ended })
    }

    /// Revokes the lease. That deletes all its keys, even a key whose put got no response but took effect. If
    /// the revocation fails, the lease expires once this process has exited and no longer renews it.
    pub async fn give_up(&self, client: &Client) {
        let _ =
            client.call(LeaseRevokeRequest { id: self.lease }, Some(Instant::now() + REVOKE_TIMEOUT)).await;
    }

    /// Returns once the lease has expired or was revoked.
    pub async fn ended(&mut self) {
        let _ = self.ended.wait_for(|ended| *ended).await;
    }
}
