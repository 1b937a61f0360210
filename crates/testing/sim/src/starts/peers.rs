//! The other members of a simulated start. They respond to its requests as real ones encode them.

use std::io;

use api::access::Route;
use apply::Member;
use bytes::Bytes;
use controllers::calls::{CLUSTER_ID, hex};
use controllers::joining::Grant;
use http::{Request, Response};
use peer::client::ClientError;

/// What runs at the peer URLs of the members 2 and 3.
#[derive(Clone, Debug, Default)]
pub(super) enum Peers {
    /// Nothing.
    #[default]
    Lost,
    /// A cluster with this ID, which has a place for the successor of a damaged member.
    Repairing { cluster_id: u64, successor: u64 },
    /// A cluster that has a leader, and has come so far.
    Running(Box<server::Log>),
}

/// The member with this number. The simulated machine is number 1.
pub(super) fn member(number: u64) -> Member {
    let peer_urls = vec![format!("http://127.0.0.{number}:2380")];
    Member { id: number, name: format!("m{number}"), peer_urls, ..Member::default() }
}

impl Peers {
    pub(super) fn respond(
        &self,
        url: &str,
        request: &Request<Bytes>,
    ) -> Result<Response<Bytes>, ClientError> {
        let is_route = |route: Route| request.uri().path() == route.path();
        let refused = || ClientError::Io(io::ErrorKind::ConnectionRefused.into());
        match self {
            _ if url == member(1).peer_urls[0] => Err(refused()),
            Peers::Running(log) if is_route(Route::Log) => Ok(Response::new(replica::wire::encode(&**log))),
            Peers::Running(_) | Peers::Repairing { .. } if is_route(Route::DowngradeEnabled) => {
                Ok(Response::new(Bytes::from_static(b"false")))
            }
            Peers::Repairing { cluster_id, successor } => {
                let started = |number| Member { client_urls: vec!["client".to_owned()], ..member(number) };
                let successor = Member { id: *successor, is_learner: true, ..member(1) };
                let members = vec![successor.clone(), started(2), started(3)];
                let body = if is_route(Route::Repair) {
                    apply::to_json(&Grant { successor, members, gets_vote: Some(true) })
                } else if is_route(Route::Version) {
                    Bytes::from_static(br#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0"}"#)
                } else {
                    apply::to_json(&members)
                };
                let mut response = Response::new(body);
                response.headers_mut().insert(CLUSTER_ID, hex(*cluster_id));
                Ok(response)
            }
            Peers::Lost | Peers::Running(_) => Err(refused()),
        }
    }
}
