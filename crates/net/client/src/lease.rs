//! Renews leases.

use std::time::Duration;

use api::Method;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use futures_util::stream;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Code;

use super::{Answers, Client, Error};

/// The assumed time to live before the first renewal.
const FIRST: Duration = Duration::from_secs(5);
/// The pause before a stream is opened again.
const RETRY: Duration = Duration::from_millis(500);
/// How long a session that is given up waits for the end of its lease.
const GIVE_UP: Duration = Duration::from_secs(2);

/// Renews a lease each time after a third of its time to live.
pub struct KeepAlive {
    client: Client,
    id: i64,
    open: Option<Open>,
    next: Instant,
    end: Instant,
}

struct Open {
    questions: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    answers: Answers<LeaseKeepAliveResponse>,
}

impl KeepAlive {
    /// The first renewal is due at once.
    pub fn new(client: &Client, id: i64) -> KeepAlive {
        let now = Instant::now();
        KeepAlive { client: client.clone(), id, open: None, next: now, end: now + FIRST }
    }

    /// Waits for the next renewal, and sends it. None if the lease has ended.
    pub async fn next(&mut self) -> Option<LeaseKeepAliveResponse> {
        sleep_until(self.next).await;
        loop {
            match timeout_at(self.end, self.renew()).await {
                Err(_) => return None,
                Ok(Ok(answer)) if answer.ttl <= 0 => return None,
                Ok(Ok(answer)) => {
                    let now = Instant::now();
                    let ttl = Duration::from_secs(u64::try_from(answer.ttl).unwrap_or(0));
                    (self.next, self.end) = (now + ttl / 3, now + ttl);
                    return Some(answer);
                }
                Ok(Err(_)) => {
                    self.open = None;
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// Renews it now.
    async fn renew(&mut self) -> Result<LeaseKeepAliveResponse, Error> {
        if self.open.is_none() {
            let (questions, asked) = mpsc::unbounded_channel();
            let asked =
                stream::unfold(asked, |mut asked| async { asked.recv().await.map(|next| (next, asked)) });
            let _ = questions.send(LeaseKeepAliveRequest { id: self.id });
            let answers = self.client.open(Method::LeaseKeepAlive, asked, false).await?;
            self.open = Some(Open { questions, answers });
        } else if let Some(open) = &self.open {
            let _ = open.questions.send(LeaseKeepAliveRequest { id: self.id });
        }
        let Some(open) = &mut self.open else { return Err(Error::Late) };
        let answer = open.answers.message().await.map_err(Error::Refused)?;
        answer.ok_or_else(|| Error::Refused(tonic::Status::unavailable("EOF")))
    }
}

impl Client {
    /// Renews a lease once.
    ///
    /// # Errors
    /// The lease does not exist, or the cluster refuses.
    pub async fn keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        loop {
            match KeepAlive::new(self, id).renew().await {
                Ok(answer) if answer.ttl <= 0 => {
                    let error = api::Error::LeaseNotFound;
                    return Err(Error::Refused(tonic::Status::not_found(error.message())));
                }
                Ok(answer) => return Ok(answer),
                Err(Error::Refused(status))
                    if matches!(status.code(), Code::Unavailable | Code::Internal) =>
                {
                    sleep(RETRY).await;
                }
                Err(error) => return Err(error),
            }
        }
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
        let mut renewing = KeepAlive::new(client, granted.id);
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
