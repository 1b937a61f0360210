//! Renews leases.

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
use crate::{Answers, Client, Error};

/// The assumed time to live before the first renewal.
const FIRST: Duration = Duration::from_secs(5);
/// The pause after the cluster has refused a renewal.
const RETRY: Duration = Duration::from_millis(500);
/// How long a session that is given up waits for the end of its lease.
const GIVE_UP: Duration = Duration::from_secs(2);

/// Renews a lease each time after a third of its time to live. A renewal without a response after another sixth is also sent to the next
/// endpoint, so four members can be tried in time.
pub struct KeepAlive {
    client: Client,
    attempts: Attempts,
    id: i64,
    open: Option<Open>,
    ttl: Duration,
    next: Instant,
    end: Instant,
}

type Open = (mpsc::UnboundedSender<LeaseKeepAliveRequest>, Answers<LeaseKeepAliveResponse>);

impl KeepAlive {
    /// The first renewal is due at once.
    pub fn new(client: &Client, id: i64) -> KeepAlive {
        KeepAlive::with_ttl(client, id, FIRST)
    }

    fn with_ttl(client: &Client, id: i64, ttl: Duration) -> KeepAlive {
        let attempts = Attempts::new(client, Method::LeaseKeepAlive, Repeat::Always, None);
        let now = Instant::now();
        KeepAlive { client: client.clone(), attempts, id, open: None, ttl, next: now, end: now + ttl }
    }

    /// Waits for the next renewal, and sends it. None if the lease has ended.
    pub async fn next(&mut self) -> Option<LeaseKeepAliveResponse> {
        sleep_until(self.next).await;
        loop {
            let connection = self.open.as_ref().map(|(_, answers)| answers.connection.clone());
            let attempt = |connection| self.client.renew(connection, self.open.take(), self.id);
            let renewal = self.attempts.race(self.ttl / 6, connection, attempt);
            match timeout_at(self.end, renewal).await.ok()? {
                Ok((_, answer)) if answer.ttl <= 0 => return None,
                Ok((open, answer)) => {
                    let (now, ttl) = (Instant::now(), seconds(answer.ttl));
                    (self.open, self.ttl, self.next, self.end) = (Some(open), ttl, now + ttl / 3, now + ttl);
                    return Some(answer);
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
        let (_, answer) = attempts.run(|connection| self.renew(connection, None, id)).await?;
        if answer.ttl <= 0 {
            return Err(Error::Refused(Status::not_found(api::Error::LeaseNotFound.message())));
        }
        Ok(answer)
    }

    /// Renews a lease on the stream `open`, or on a new one.
    async fn renew(
        &self,
        connection: Connection,
        open: Option<Open>,
        id: i64,
    ) -> Result<(Open, LeaseKeepAliveResponse), Status> {
        let question = LeaseKeepAliveRequest { id };
        let (questions, mut answers) = match open {
            Some(open) => {
                // If the stream has ended, its answers have the reason.
                let _ = open.0.send(question);
                open
            }
            None => self.converse(connection, Method::LeaseKeepAlive, question, false).await?,
        };
        let answer = answers.expect().await?;
        Ok(((questions, answers), answer))
    }
}

/// A lease that lives as long as this process renews it.
pub struct Session {
    /// Its id.
    pub lease: i64,
    ended: watch::Receiver<bool>,
}

impl Session {
    /// Grants a lease, and renews it until this process ends.
    ///
    /// # Errors
    /// The cluster refuses.
    pub async fn start(client: &Client, ttl: i64) -> Result<Session, Error> {
        let granted = client.ask(LeaseGrantRequest { ttl, id: 0 }, None).await?;
        let (end, ended) = watch::channel(false);
        let mut renewing = KeepAlive::with_ttl(client, granted.id, seconds(granted.ttl).max(FIRST));
        tokio::spawn(async move {
            while renewing.next().await.is_some() {}
            let _ = end.send(true);
        });
        Ok(Session { lease: granted.id, ended })
    }

    /// Ends the lease, and with it all of its keys, also one whose creation had no answer. If the cluster does not answer
    /// either, the lease ends by itself, since it is no longer renewed once this process has ended.
    pub async fn give_up(&self, client: &Client) {
        let _ = client.ask(LeaseRevokeRequest { id: self.lease }, Some(Instant::now() + GIVE_UP)).await;
    }

    /// Returns once the lease has ended.
    pub async fn ended(&mut self) {
        let _ = self.ended.wait_for(|ended| *ended).await;
    }
}
