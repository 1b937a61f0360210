//! The list of members. One that does not run yet asks for it, and blocks the calling thread in limited time.

use std::time::Duration;

use controllers::calls::members::{MEMBERS, decode};
pub(crate) use controllers::joining::Known;
use controllers::{Signing, Transport as _};
use peer::client;

use crate::duty_host::PeerClient;

/// Whether members that do not answer are logged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failures {
    /// Not logged: most likely none runs yet.
    Expected,
    /// Logged: at least one should run.
    Logged,
}

/// Runs a request on a runtime of its own, from any thread.
pub(crate) fn wait<T: Send>(question: impl Future<Output = T> + Send) -> Option<T> {
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
            Some(runtime.block_on(question))
        });
        asking.join().ok().flatten()
    })
}

/// The members of the cluster that the members at `urls` belong to. One of these may not know the last change yet: the
/// first answer that `suits` is taken, or else the first answer.
///
/// # Errors
/// None answers, in etcd's words.
pub(crate) fn ask_any(
    peers: &PeerClient<'_>,
    urls: Vec<String>,
    limit: Duration,
    failures: Failures,
    suits: impl Fn(&Known) -> bool + Send,
) -> Result<Known, String> {
    const NONE: &str = "could not retrieve cluster information from the given URLs";
    let asking = async move {
        let mut first = None;
        for url in urls {
            let address = format!("{url}{MEMBERS}");
            let answer = peers
                .send(&url, client::get(MEMBERS), Signing::Unsigned, limit)
                .await
                .map_err(|error| format!("{error:?}"));
            match answer.and_then(|answer| decode(&answer).map_err(|error| error.to_string())) {
                Ok(known) if known.members.is_empty() => {
                    return Err("failed to get raft cluster member(s) from the given URLs".to_owned());
                }
                Ok(known) if suits(&known) => return Ok(known),
                Ok(known) => drop(first.get_or_insert(known)),
                Err(error) if failures == Failures::Logged => {
                    tracing::warn!(address, error, "failed to get cluster response");
                }
                Err(_) => {}
            }
        }
        first.ok_or_else(|| NONE.to_owned())
    };
    wait(asking).unwrap_or_else(|| Err(NONE.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use apply::Member;

    use super::*;

    /// A server that returns so many members, once.
    fn one_that_knows(count: u64) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut asked, _) = listener.accept().unwrap();
            let mut question = Vec::new();
            while !question.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                asked.read_exact(&mut byte).unwrap();
                question.extend(byte);
            }
            let members: Vec<Member> = (1..=count).map(|id| Member { id, ..Member::default() }).collect();
            let body = apply::to_json(&members);
            let head =
                format!("HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 7\r\nContent-Length: {}\r\n\r\n", body.len());
            asked.write_all(&[head.as_bytes(), &body].concat()).unwrap();
        });
        url
    }

    #[test]
    fn all_peers_are_asked_since_one_may_have_an_old_member_list() {
        let ask = |wanted: usize| {
            let urls = vec![one_that_knows(3), one_that_knows(4)];
            let suits = |known: &Known| known.members.len() == wanted;
            let (config, limit) = (crate::Config::default(), Duration::from_secs(10));
            ask_any(&PeerClient::of(&config), urls, limit, Failures::Logged, suits).unwrap().members.len()
        };
        assert_eq!(ask(3), 3);
        assert_eq!(ask(4), 4);
        assert_eq!(ask(5), 3, "nobody suits");
    }
}
