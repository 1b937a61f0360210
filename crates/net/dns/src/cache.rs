//! Lookups for hosts that are dialed repeatedly, while name servers may be slow or down.
//!
//! A lookup runs on a thread of its own and finishes even if its caller has given up, so the next caller gets
//! the result. There is one lookup per host at a time. The last good result is used while a lookup is slow,
//! or if it fails.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long a lookup may run before callers get the last good result instead.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// If this many hosts are cached when a new one is looked up, all hosts without a running lookup are evicted.
const MAX_HOSTS: usize = 1024;

type Resolve = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;
type Outcome = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;

static SYSTEM: LazyLock<Arc<Cache>> =
    LazyLock::new(|| Cache::new(Box::new(|host| crate::addresses(host, 0))));

/// As [`crate::lookup`], but returns the last good result if the lookup fails or is slow.
///
/// # Errors
/// The lookup has failed, and the cache has no good result for this host.
pub async fn lookup_cached(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![(address, port).into()]);
    }
    let mut addresses = SYSTEM.lookup(host).await?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

struct Cache {
    resolve: Box<Resolve>,
    hosts: Mutex<BTreeMap<String, Host>>,
}

#[derive(Default)]
struct Host {
    last_good: Option<Vec<SocketAddr>>,
    running: Option<Lookup>,
}

#[derive(Clone)]
struct Lookup {
    started: Instant,
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Cache {
    fn new(resolve: Box<Resolve>) -> Arc<Cache> {
        Arc::new(Cache { resolve, hosts: Mutex::default() })
    }

    async fn lookup(self: &Arc<Self>, name: &str) -> io::Result<Vec<SocketAddr>> {
        let (last_good, lookup) = self.start(name);
        // Waits for the result of a running lookup.
        let fresh = async |Lookup { mut outcome, .. }: Lookup| {
            let outcome = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
            let outcome =
                outcome.ok_or_else(|| io::Error::other("the DNS lookup thread stopped unexpectedly"))?;
            outcome.map_err(|(kind, text)| io::Error::new(kind, text))
        };
        match (last_good, lookup) {
            (None, lookup) => fresh(lookup?).await,
            (Some(last_good), Err(_)) => Ok(last_good),
            (Some(last_good), Ok(lookup)) => {
                let fresh = timeout_at(lookup.started + MAX_WAIT, fresh(lookup)).await;
                Ok(fresh.ok().and_then(Result::ok).unwrap_or(last_good))
            }
        }
    }

    /// Returns the last good result, and the running lookup, which it starts if necessary.
    fn start(self: &Arc<Self>, name: &str) -> (Option<Vec<SocketAddr>>, io::Result<Lookup>) {
        let mut hosts = self.hosts.lock();
        if hosts.len() >= MAX_HOSTS && !hosts.contains_key(name) {
            hosts.retain(|_, host| host.running.is_some());
        }
        let host = hosts.entry(name.to_owned()).or_default();
        let lookup = host.running.clone().map_or_else(|| self.spawn(name), Ok);
        host.running = lookup.as_ref().ok().cloned();
        (host.last_good.clone(), lookup)
    }

    /// Starts a lookup on a thread of its own. A runtime's blocking pool is not used, since its shutdown
    /// would wait for the lookup.
    fn spawn(self: &Arc<Self>, name: &str) -> io::Result<Lookup> {
        let (sender, outcome) = watch::channel(None);
        let cache = Arc::clone(self);
        let name = name.to_owned();
        std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            let outcome = (cache.resolve)(&name).map_err(|error| (error.kind(), error.to_string()));
            let mut hosts = cache.hosts.lock();
            let earlier = hosts.remove(&name).and_then(|host| host.last_good);
            if let Some(addresses) = outcome.clone().ok().or(earlier) {
                hosts.insert(name, Host { last_good: Some(addresses), running: None });
            }
            sender.send_replace(Some(outcome));
        })?;
        Ok(Lookup { started: Instant::now(), outcome })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::mpsc;

    use super::*;

    /// A cache whose lookups each wait for their result from the channel.
    fn cache() -> (Arc<Cache>, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (sender, results) = mpsc::channel();
        let results = Mutex::new(results);
        let resolve = move |_: &str| results.lock().recv().unwrap_or_else(|_| Err(io::Error::other("ended")));
        (Cache::new(Box::new(resolve)), sender)
    }

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 0).into()]
    }

    /// Ends the running lookup with this result.
    async fn finish(
        cache: &Arc<Cache>,
        server: &mpsc::Sender<io::Result<Vec<SocketAddr>>>,
        result: io::Result<Vec<SocketAddr>>,
    ) {
        let mut lookup = cache.hosts.lock()["a"].running.clone().unwrap();
        server.send(result).unwrap();
        lookup.outcome.wait_for(Option::is_some).await.unwrap();
    }

    #[tokio::test]
    async fn a_lookup_survives_canceled_callers_and_name_server_outages() {
        let (cache, server) = cache();
        for _ in 0..3 {
            assert!(timeout_at(Instant::now(), cache.lookup("a")).await.is_err(), "the dial gives up");
        }
        finish(&cache, &server, Ok(at(1))).await;
        assert_eq!(cache.lookup("a").await.unwrap(), at(1), "the next lookup is slow too");
        finish(&cache, &server, Err(io::Error::other("no server"))).await;
        assert_eq!(cache.lookup("a").await.unwrap(), at(1), "a failure evicts nothing");
        finish(&cache, &server, Ok(at(2))).await;
        assert_eq!(cache.lookup("a").await.unwrap(), at(2), "a new address replaces the old one");
    }

    #[tokio::test]
    async fn a_host_that_was_never_found_is_an_error_and_is_not_kept() {
        let (cache, server) = cache();
        server.send(Err(io::Error::other("no such host"))).unwrap();
        assert_eq!(cache.lookup("a").await.unwrap_err().to_string(), "no such host");
        assert!(cache.hosts.lock().is_empty());
    }

    #[tokio::test]
    async fn a_full_cache_makes_room_for_another_host() {
        let cache = Cache::new(Box::new(|_| Ok(at(1))));
        let host = |number: usize| (number.to_string(), Host { last_good: Some(at(2)), running: None });
        cache.hosts.lock().extend((0..MAX_HOSTS).map(host));
        assert_eq!(cache.lookup("a").await.unwrap(), at(1));
        assert_eq!(cache.hosts.lock().len(), 1);
    }
}
