//! Requests the member list from other members, for a member that does not run yet. The requests block the
//! calling thread, each up to its timeout.

use std::time::Duration;

use controllers::calls::members::{MEMBERS, decode};
pub(crate) use controllers::joining::ClusterInfo;
use controllers::{Signing, Transport as _};
use peer::client;

use crate::controller_host::PeerClient;

/// Whether failed requests are logged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failures {
    /// Failures are not logged, because most likely no other member runs yet.
    Expected,
    /// Failures are logged, because at least one other member should be running.
    Logged,
}

/// Runs a future on a temporary thread and runtime, and blocks until it is done. Returns None if the runtime
/// cannot be built, or if the future panics.
pub(crate) fn wait<T: Send>(request: impl Future<Output = T> + Send) -> Option<T> {
    std::thread::scope(|scope| {
        let requesting = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
            Some(runtime.block_on(request))
        });
        requesting.join().ok().flatten()
    })
}

/// Requests the member list from each of `urls` in turn. A member may not have applied the last membership
/// change yet, so this returns the first list that `is_acceptable` accepts, or else the first list received.
/// `limit` is the timeout of each request.
///
/// # Errors
/// No member responds, or one returns an empty list. The messages are etcd's.
pub(crate) fn request_from_any(
    peers: &PeerClient<'_>,
    urls: Vec<String>,
    limit: Duration,
    failures: Failures,
    is_acceptable: impl Fn(&ClusterInfo) -> bool + Send,
) -> Result<ClusterInfo, String> {
    const NONE: &str = "could not retrieve cluster information from the given URLs";
    let requesting = async move {
        let mut first = None;
        for url in urls {
            let address = format!("{url}{MEMBERS}");
            let response = peers
                .send(&url, client::get(MEMBERS), Signing::Unsigned, limit)
                .await
                .map_err(|error| format!("{error:?}"));
            match response.and_then(|response| decode(&response).map_err(|error| error.to_string())) {
                Ok(known) if known.members.is_empty() => {
                    return Err("failed to get raft cluster member(s) from the given URLs".to_owned());
                }
                Ok(known) if is_acceptable(&known) => return Ok(known),
                Ok(known) => drop(first.get_or_insert(known)),
                Err(error) if failures == Failures::Logged => {
                    tracing::warn!(address, error, "failed to get cluster response");
                }
                Err(_) => {}
            }
        }
        first.ok_or_else(|| NONE.to_owned())
    };
    wait(requesting).unwrap_or_else(|| Err(NONE.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use apply::Member;

    use super::*;

    /// Starts a server that responds to one request with a list of `count` members.
    fn server_with_members(count: u64) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                request.extend(byte);
            }
            let members: Vec<Member> = (1..=count).map(|id| Member { id, ..Member::default() }).collect();
            let body = apply::to_json(&members);
            let head =
                format!("HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 7\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
        });
        url
    }

    #[test]
    fn all_peers_are_queried_for_a_current_member_list() {
        let ask = |wanted: usize| {
            let urls = vec![server_with_members(3), server_with_members(4)];
            let is_acceptable = |known: &ClusterInfo| known.members.len() == wanted;
            let config = crate::Config::default();
            let limit = Duration::from_secs(10);
            request_from_any(&PeerClient::of(&config), urls, limit, Failures::Logged, is_acceptable)
                .unwrap()
                .members
                .len()
        };
        assert_eq!(ask(3), 3);
        assert_eq!(ask(4), 4);
        assert_eq!(ask(5), 3, "nobody suits");
    }
}
