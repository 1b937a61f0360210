//! `gateway`: forwards TCP connections to a cluster, whatever their protocol.
//!
//! Each connection goes to an active endpoint. Endpoints from SRV records are chosen by weight among those
//! with the best priority, and other endpoints in turn. An endpoint that fails to connect is inactive until
//! it accepts a connection again, which is retried every `--retry-delay`. If a client connects while all
//! endpoints are inactive, the gateway tries each of them at once.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use discovery::{ClientEndpoint, Resolver, Service};
use go_compat::flags::Flags;
use tls::{ConnectionLimit, Listener, Socket};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use transport::bind;

use crate::discover::Discovery;
use crate::relay::Relay;
use crate::{Running, address};

/// How long an endpoint has to accept a connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The retry delay if `--retry-delay` is zero, as in etcd.
const DEFAULT_DELAY: Duration = Duration::from_secs(5 * 60);

/// The settings of `gateway`, from its flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    listen: String,
    endpoints: Vec<Service>,
    discovery: Discovery,
    retry_delay: Duration,
}

impl Config {
    pub(crate) fn new(flags: &Flags) -> Result<Config, String> {
        let delay = flags.duration("retry-delay");
        let endpoints = flags.words("endpoints").into_iter().map(|endpoint| record(&endpoint));
        Ok(Config {
            listen: flags.text("listen-addr").to_owned(),
            endpoints: endpoints.collect::<Result<_, String>>()?,
            discovery: Discovery::new(flags, "trusted-ca-file"),
            retry_delay: if delay.is_zero() { DEFAULT_DELAY } else { delay },
        })
    }

    /// Serves until the process stops.
    ///
    /// # Errors
    /// There is no endpoint, or listening fails.
    pub(crate) async fn serve(self, resolver: &Resolver, running: Running) -> Result<(), String> {
        let discovered = self.discovery.endpoints(resolver).await?;
        let records: Vec<Service> = if discovered.is_empty() {
            self.endpoints
        } else {
            // Each endpoint becomes an SRV record whose target is a plain host name. Endpoints from the flag
            // have that form already.
            let with_plain_host =
                |endpoint: ClientEndpoint| Service { target: endpoint.record.host(), ..endpoint.record };
            discovered.into_iter().map(with_plain_host).collect()
        };
        if records.is_empty() {
            return Err("no endpoints found".to_owned());
        }
        let at = address(&self.listen).await?;
        refuse_loop(at, &records).await?;
        // The two `false` arguments are for the socket options `SO_REUSEADDR` and `SO_REUSEPORT`.
        let listener = bind(at, false, false).map_err(|error| crate::bind_error(at, &error))?;
        // Each client needs two connections, its own and one to the cluster, so the limit is halved.
        let limit = ConnectionLimit::new((running.connections / 2).max(1));
        let listener = Listener::from(listener).limited(limit).listen().map_err(|error| error.to_string())?;
        let remotes = Arc::new(Remotes::new(records));
        let relay = Arc::new(Relay::new());
        let endpoints: Vec<&str> = remotes.all.iter().map(|remote| remote.address.as_str()).collect();
        tracing::info!(address = %at, ?endpoints, "ready to proxy client requests");
        (running.ready)();
        let monitor = tokio::spawn(Arc::clone(&remotes).monitor(self.retry_delay));
        let serve = |incoming: tls::Incoming| match incoming.into_tokio() {
            Ok((client, _)) => {
                let remotes = Arc::clone(&remotes);
                let relay = Arc::clone(&relay);
                tokio::spawn(async move { remotes.serve(client, &relay).await });
            }
            Err(error) => tracing::warn!(%error, "failed to accept a connection"),
        };
        listener.accept_each(running.stopping, serve).await;
        monitor.abort();
        Ok(())
    }
}

/// Converts an endpoint to an SRV record ([`Service`]) with its host and port. Its scheme is ignored.
fn record(endpoint: &str) -> Result<Service, String> {
    let place = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let place = place.split(['/', '?', '#']).next().unwrap_or_default();
    let place = place.rsplit_once('@').map_or(place, |(_, place)| place);
    let parts = place.rsplit_once(':').and_then(|(host, port)| {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Some((host.to_owned(), port.parse().ok().filter(|port| *port > 0)?))
    });
    let (target, port) = parts.ok_or_else(|| format!("error parsing endpoint {endpoint:?}"))?;
    Ok(Service { priority: 0, weight: 0, target, port })
}

/// Refuses this gateway as an endpoint: each connection would open another one.
///
/// # Errors
/// An endpoint is this gateway, or cannot be resolved.
async fn refuse_loop(own: SocketAddr, records: &[Service]) -> Result<(), String> {
    // A socket for all addresses also listens on the loopback.
    let is_own = |address: &SocketAddr| {
        let reaches_wildcard = own.ip().is_unspecified() && address.ip().is_loopback();
        own.port() == address.port() && (reaches_wildcard || own.ip() == address.ip())
    };
    for Service { target, port, .. } in records {
        let found = dns::lookup(target, *port).await;
        let found = found.map_err(|_| format!("failed to resolve endpoint host: {target}"))?;
        if let Some(address) = found.into_iter().find(is_own) {
            return Err(format!(
                "SRV or endpoint ({target}:{port}->{address}) should not resolve to the gateway listen addr ({own})"
            ));
        }
    }
    Ok(())
}

/// An endpoint, active or not.
struct Remote {
    record: Service,
    address: String,
    is_active: AtomicBool,
}

impl Remote {
    async fn dial(&self) -> io::Result<TcpStream> {
        let dialling = async {
            let addresses = dns::lookup(&self.record.target, self.record.port).await?;
            TcpStream::connect(&addresses[..]).await
        };
        let stream =
            timeout(DIAL_TIMEOUT, dialling).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

struct Remotes {
    all: Vec<Remote>,
    /// The number of picks so far, of all endpoints together. Each pick is one *turn*.
    turn: AtomicUsize,
}

impl Remotes {
    fn new(records: Vec<Service>) -> Remotes {
        let remote = |record: Service| {
            let Service { target, port, .. } = &record;
            let address =
                if target.contains(':') { format!("[{target}]:{port}") } else { format!("{target}:{port}") };
            Remote { address, record, is_active: AtomicBool::new(true) }
        };
        Remotes { all: records.into_iter().map(remote).collect(), turn: AtomicUsize::new(0) }
    }

    /// The next of the active endpoints.
    fn pick(&self) -> Option<&Remote> {
        let active = || self.all.iter().filter(|remote| remote.is_active.load(Ordering::Relaxed));
        let best = active().map(|remote| remote.record.priority).min()?;
        let best: Vec<&Remote> = active().filter(|remote| remote.record.priority == best).collect();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        Some(best[chosen(&best.iter().map(|remote| remote.record.weight).collect::<Vec<_>>(), turn)])
    }

    async fn serve(&self, mut client: Socket, relay: &Relay) {
        // The gateway listens only for TCP.
        let Socket::Tcp(client, ..) = &mut client else { return };
        let Some(mut server) = self.connect().await else { return };
        // An error only means that one side has disconnected.
        let _ = relay.join(client, &mut server).await;
    }

    async fn connect(&self) -> Option<TcpStream> {
        while let Some(remote) = self.pick() {
            match remote.dial().await {
                Ok(stream) => return Some(stream),
                Err(error) => {
                    remote.is_active.store(false, Ordering::Relaxed);
                    tracing::warn!(address = remote.address, %error, "deactivated endpoint");
                }
            }
        }
        for remote in &self.all {
            if let Ok(stream) = remote.dial().await {
                remote.activate();
                return Some(stream);
            }
        }
        None
    }

    /// Retries the inactive endpoints at each interval.
    async fn monitor(self: Arc<Remotes>, interval: Duration) {
        loop {
            sleep(interval).await;
            for remote in self.all.iter().filter(|remote| !remote.is_active.load(Ordering::Relaxed)) {
                match remote.dial().await {
                    Ok(_) => remote.activate(),
                    Err(error) => tracing::warn!(
                        address = remote.address,
                        ?interval,
                        %error,
                        "failed to activate endpoint (stay inactive for another interval)"
                    ),
                }
            }
        }
    }
}

impl Remote {
    fn activate(&self) {
        if !self.is_active.swap(true, Ordering::Relaxed) {
            tracing::info!(address = self.address, "activated");
        }
    }
}

/// The index of the endpoint for a turn. An endpoint's *share* is its weight, or 1 if the weight is 0. A
/// *round* has as many turns as the sum of the shares, and each endpoint gets its share of them on average.
fn chosen(weights: &[u16], turn: usize) -> usize {
    let shares: Vec<usize> = weights.iter().map(|weight| usize::from(*weight).max(1)).collect();
    let round: usize = shares.iter().sum();
    // Multiplying by 2^32 divided by the golden ratio spreads the turns, so that an endpoint with a high
    // weight does not get them in a row.
    const STRIDE: usize = 0x9e37_79b1;
    // `place` is a position within the round. Without weights, the endpoints simply take turns.
    let mut place = if shares.iter().all(|share| *share == 1) {
        turn % round
    } else {
        ((turn.wrapping_mul(STRIDE) % (1 << 32)) * round) >> 32
    };
    for (at, share) in shares.iter().enumerate() {
        match place.checked_sub(*share) {
            Some(rest) => place = rest,
            None => return at,
        }
    }
    0
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn endpoints_are_hosts_with_ports() {
        let read = |text: &str| record(text).map(|record| (record.target, record.port));
        assert_eq!(read("127.0.0.1:2379"), Ok(("127.0.0.1".to_owned(), 2379)));
        assert_eq!(read("https://[::1]:7/x"), Ok(("::1".to_owned(), 7)));
        assert_eq!(read("http://ann:pw@a:7"), Ok(("a".to_owned(), 7)));
        // etcd accepts these, and then waits for ever.
        for text in ["etcd.example", "http://etcd.example", "a:0", "a:x", ""] {
            assert_eq!(read(text), Err(format!("error parsing endpoint {text:?}")));
        }
    }

    #[test]
    fn endpoints_are_chosen_by_weight() {
        let counts = |weights: &[u16], turns: usize| {
            let mut counts = vec![0; weights.len()];
            (0..turns).for_each(|turn| counts[chosen(weights, turn)] += 1);
            counts
        };
        assert_eq!(counts(&[0, 0, 0], 300), [100, 100, 100]);
        let weighted = counts(&[30, 10, 0], 4_100);
        assert!((2_900..3_100).contains(&weighted[0]) && (900..1_100).contains(&weighted[1]), "{weighted:?}");
        assert!((50..150).contains(&weighted[2]), "{weighted:?}");
        let first: Vec<usize> = (0..4).map(|turn| chosen(&[2, 2], turn)).collect();
        assert!(first.contains(&0) && first.contains(&1), "{first:?}");
    }

    #[test]
    fn the_best_priority_that_works_is_used() {
        let record = |priority, port| Service { priority, weight: 0, target: "127.0.0.1".to_owned(), port };
        let remotes = Remotes::new(vec![record(1, 1), record(0, 2), record(0, 3)]);
        let port = || remotes.pick().map(|remote| remote.record.port);
        assert_eq!([port(), port(), port()], [Some(2), Some(3), Some(2)]);
        remotes.all[1].is_active.store(false, Ordering::Relaxed);
        assert_eq!([port(), port()], [Some(3), Some(3)]);
        remotes.all[2].is_active.store(false, Ordering::Relaxed);
        assert_eq!(port(), Some(1));
        remotes.all[0].is_active.store(false, Ordering::Relaxed);
        assert_eq!(port(), None);
    }
}
