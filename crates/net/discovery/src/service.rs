//! Joins a cluster at a discovery service: checks that it is not full, registers, and waits for the other
//! members.

use std::fmt;
use std::time::Duration;

use clock::Backoff;

use crate::Settings;
use crate::calls::{Client, Failure};
use crate::registry::{self, Keys, Members};

/// The pauses between attempts, as in etcd.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(256));

/// Why a member cannot join. The messages are etcd's, for the errors that etcd has too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The cluster has all its members.
    Full,
    /// The service has no key with the expected number of members.
    NoSize,
    /// The expected number of members is invalid.
    BadSize,
    /// The URLs of another member are invalid.
    BadUrl,
    /// The settings are invalid, or the password is wrong.
    Settings(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Full => f.write_str("discovery: cluster is full"),
            Error::NoSize => f.write_str("discovery: size key not found"),
            Error::BadSize => f.write_str("discovery: size key is bad"),
            Error::BadUrl => f.write_str("discovery: invalid peer URL"),
            Error::Settings(message) => f.write_str(message),
        }
    }
}

impl std::error::Error for Error {}

/// Registers the member `id` with `own`, which has the form `name=url,…`. Returns the cluster in the form of
/// `--initial-cluster` once all its members are registered. Waits without a limit for members, and for the
/// service.
///
/// A member that was registered before, with the same id, keeps its position in the order of registration,
/// which decides who belongs to a full cluster. `has_valid_urls` checks the URLs in the resulting list.
///
/// # Errors
/// The member cannot join.
pub async fn join(
    settings: &Settings,
    id: u64,
    own: &str,
    has_valid_urls: impl Fn(&str) -> bool,
) -> Result<String, Error> {
    Joining::new(settings, id)?.join_and_log(own, has_valid_urls).await
}

/// One member's attempt to join.
pub(crate) struct Joining {
    client: Client,
    keys: Keys,
    own_key: String,
    /// The token and the endpoints, for the log.
    service: (String, String),
    backoff: Backoff,
}

/// The expected size and the registered members, as the service has them at a revision.
struct Registration {
    size: usize,
    members: Members,
    revision: i64,
}

impl Joining {
    pub(crate) fn new(settings: &Settings, id: u64) -> Result<Joining, Error> {
        let client = Client::new(settings).map_err(Error::Settings)?;
        let keys = Keys::of(&settings.token);
        let own_key = keys.member(id);
        let service = (settings.token.clone(), settings.shown_endpoints().join(","));
        Ok(Joining { client, keys, own_key, service, backoff: BACKOFF })
    }

    /// Joins, and logs the result.
    pub(crate) async fn join_and_log(
        mut self,
        own: &str,
        has_valid_urls: impl Fn(&str) -> bool,
    ) -> Result<String, Error> {
        let joined = match self.join(own).await {
            Ok(cluster) if !has_valid_urls(&cluster) => Err((cluster, Error::BadUrl)),
            Ok(cluster) => Ok(cluster),
            Err(error) => Err((String::new(), error)),
        };
        let (token, endpoints) = &self.service;
        match joined {
            Ok(cluster) => {
                tracing::info!(
                    "discovery-token" = token,
                    "discovery-endpoints" = endpoints,
                    cluster,
                    "discovery joined cluster successfully"
                );
                Ok(cluster)
            }
            Err((cluster, error)) => {
                tracing::error!(
                    "discovery-token" = token,
                    "discovery-endpoints" = endpoints,
                    cluster,
                    error = %error,
                    "discovery failed to join cluster"
                );
                Err(error)
            }
        }
    }

    async fn join(&mut self, own: &str) -> Result<String, Error> {
        // This first read only checks that the cluster is not full.
        self.read().await?;
        self.register(own).await?;
        // The members are read again, since others may have registered just before this one.
        let mut known = self.read().await?;
        while known.members.count() < known.size {
            if !self.wait(&mut known).await? {
                known = self.read().await?;
            }
        }
        tracing::info!(
            clusterSize = known.size,
            "found-peers" = known.members.count(),
            "found all needed peers from discovery service"
        );
        Ok(known.members.cluster(known.size))
    }

    /// Reads the expected size and the registered members, and retries after transient failures.
    ///
    /// # Errors
    /// The cluster is full, or its size is invalid.
    async fn read(&mut self) -> Result<Registration, Error> {
        loop {
            match self.read_once().await {
                Ok(known) if known.members.is_full_without(&self.own_key, known.size) => {
                    return Err(Error::Full);
                }
                Ok(known) => {
                    self.backoff.reset();
                    return Ok(known);
                }
                Err(Handling::Permanent(error)) => return Err(error),
                Err(Handling::Transient) => self.back_off("cluster status check").await,
            }
        }
    }

    async fn read_once(&mut self) -> Result<Registration, Handling> {
        let key = self.keys.size();
        let size = self.client.get(&key, false).await.map_err(|failure| {
            tracing::warn!(clusterSizeKey = key, error = %failure, "failed to get cluster size from discovery service");
            Handling::from(failure)
        })?;
        let size = size.kvs.first().ok_or(Handling::Permanent(Error::NoSize))?;
        let size = registry::size(&size.value).ok_or(Handling::Permanent(Error::BadSize))?;
        let prefix = self.keys.members();
        let found = self.client.get(&prefix, true).await.map_err(|failure| {
            tracing::warn!(membersKeyPrefix = prefix, error = %failure, "failed to get cluster members from discovery service");
            Handling::from(failure)
        })?;
        let mut members = Members::default();
        for pair in &found.kvs {
            add(&mut members, &self.keys, &pair.key, &pair.value, pair.create_revision);
        }
        let revision = found.header.unwrap_or_default().revision;
        Ok(Registration { size, members, revision })
    }

    async fn register(&mut self, own: &str) -> Result<(), Error> {
        let key = self.own_key.clone();
        loop {
            match self.client.put(&key, own).await.map_err(|failure| {
                tracing::warn!(memberKey = key, error = %failure, "failed to register members itself to the discovery service");
                Handling::from(failure)
            }) {
                Ok(()) => {
                    self.backoff.reset();
                    tracing::info!(memberKey = key, memberInfo = own, "register member itself successfully");
                    return Ok(());
                }
                Err(Handling::Permanent(error)) => return Err(error),
                Err(Handling::Transient) => self.back_off("register member itself").await,
            }
        }
    }

    /// Waits until all members are registered. False if events were missed, so that the members are to be
    /// read again.
    async fn wait(&mut self, known: &mut Registration) -> Result<bool, Error> {
        tracing::info!(
            clusterSize = known.size,
            "found-peers" = known.members.count(),
            "waiting for peers from discovery service"
        );
        let handling = match self.follow(known).await {
            Ok(saw_all) => return Ok(saw_all),
            Err(failure) => {
                tracing::warn!(error = %failure, "failed to watch the discovery service");
                Handling::from(failure)
            }
        };
        match handling {
            Handling::Permanent(error) => Err(error),
            Handling::Transient => {
                self.back_off("wait for peers").await;
                Ok(false)
            }
        }
    }

    /// Watches for registrations until the cluster is complete. Returns false if a compaction has removed
    /// events.
    async fn follow(&mut self, known: &mut Registration) -> Result<bool, Failure> {
        let mut watch = self.client.watch(&self.keys.members(), known.revision + 1).await?;
        while known.members.count() < known.size {
            let response = watch.next().await?;
            if response.canceled {
                tracing::warn!(
                    reason = response.cancel_reason,
                    compact_revision = response.compact_revision,
                    "the discovery service canceled a watch"
                );
                // After a compaction the members are read again at once, and after any other cancellation
                // with backoff.
                return match response.compact_revision {
                    0 => Err(Failure::Transient(response.cancel_reason)),
                    _ => Ok(false),
                };
            }
            self.backoff.reset();
            for event in &response.events {
                let Some(pair) = &event.kv else { continue };
                add(&mut known.members, &self.keys, &pair.key, &pair.value, pair.create_revision);
                known.revision = known.revision.max(pair.mod_revision);
            }
        }
        Ok(true)
    }

    async fn back_off(&mut self, reason: &str) {
        let wait = self.backoff.next_delay();
        tracing::warn!(reason, backoff = wait.as_secs_f64(), "retry connecting to discovery service");
        tokio::time::sleep(wait).await;
    }
}

/// How to handle a failure.
enum Handling {
    /// Give up.
    Permanent(Error),
    /// Retry with backoff.
    Transient,
}

impl From<Failure> for Handling {
    fn from(failure: Failure) -> Handling {
        match failure {
            Failure::Denied(message) => Handling::Permanent(Error::Settings(message)),
            Failure::Transient(_) => Handling::Transient,
        }
    }
}

/// Adds a member, and logs the result.
fn add(members: &mut Members, keys: &Keys, key: &[u8], value: &[u8], created: i64) {
    let key = String::from_utf8_lossy(key);
    let value = String::from_utf8_lossy(value);
    let key = key.trim();
    let value = value.trim();
    match members.add(keys, key, value, created) {
        Ok(()) => {
            tracing::info!(memberKey = key, memberInfo = value, "found peer from discovery service");
        }
        Err(message) => tracing::warn!(memberKey = key, memberInfo = value, "{message}"),
    }
}
