//! Requests of the v2 API, which members up to etcd 3.5 write into the log.
//!
//! These versions publish members' attributes and the cluster version through the v2 store. Both are
//! translated into the commands of later versions. All other v2 requests are rejected on every member, since
//! they do not affect the state kept here.

use std::sync::Arc;

use api::etcdserverpb::Request;
use api::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest};
use serde::Deserialize;

use crate::cluster;
use crate::command::Command;
use crate::member::{Member, from_json};

const MEMBERS: &str = "/0/members/";
const ATTRIBUTES: &str = "/attributes";
const VERSION: &str = "/0/version";

/// The methods of v2 requests.
const METHODS: [&str; 5] = ["PUT", "POST", "DELETE", "QGET", "SYNC"];

/// A member's name and client URLs, as JSON in the v2 store.
#[derive(Deserialize)]
struct V2Attributes {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// Decodes an entry whose data is a v2 request itself, not wrapped in an `InternalRaftRequest`. Returns
/// `None` for any other entry.
pub(crate) fn decode_plain(data: &Arc<[u8]>) -> Option<Request> {
    api::raft_request::decode_v2(data).filter(|request| METHODS.contains(&request.method()))
}

/// The command for a v2 request.
///
/// # Errors
/// The request has an unsupported cluster version, or attributes that cannot be decoded.
pub(crate) fn command(request: &Request) -> Result<Command, String> {
    // etcd publishes attributes and versions by plain puts, never by compare-and-swap.
    let conditional =
        request.prev_exist.is_some() || request.prev_index() > 0 || !request.prev_value().is_empty();
    if request.method() != "PUT" || conditional {
        return Ok(Command::Unsupported("V2"));
    }
    if request.path() == VERSION {
        cluster::check_version(request.val())?;
        return Ok(Command::ClusterVersionSet(ClusterVersionSetRequest { ver: request.val().to_owned() }));
    }
    let id = request.path().strip_prefix(MEMBERS).and_then(|rest| rest.strip_suffix(ATTRIBUTES));
    let Some(member_id) = id.and_then(|id| Member::parse_row_key(id.as_bytes())) else {
        return Ok(Command::Unsupported("V2"));
    };
    let decoded: Option<V2Attributes> = from_json(request.val().as_bytes());
    let V2Attributes { name, client_urls } = decoded.ok_or("member attributes that cannot be decoded")?;
    let attributes = Attributes { name, client_urls: client_urls.unwrap_or_default() };
    Ok(Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
        member_id,
        member_attributes: Some(attributes),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(path: &str, val: &str) -> Request {
        let text = |text: &str| Some(text.to_owned());
        Request { id: Some(9), method: text("PUT"), path: text(path), val: text(val), ..Request::default() }
    }

    #[test]
    fn v2_attributes_of_a_member_are_decoded() {
        let request =
            put("/0/members/8e9e05c52164694d/attributes", r#"{"name":"m1","clientURLs":["http://a:1"]}"#);
        let Ok(Command::ClusterMemberAttrSet(request)) = command(&request) else { panic!("{request:?}") };
        assert_eq!(request.member_id, 0x8e9e_05c5_2164_694d);
        let attributes = Attributes { name: "m1".into(), client_urls: vec!["http://a:1".into()] };
        assert_eq!(request.member_attributes, Some(attributes));
    }

    #[test]
    fn the_version_is_set() {
        let Ok(Command::ClusterVersionSet(request)) = command(&put("/0/version", "3.5.0")) else { panic!() };
        assert_eq!(request.ver, "3.5.0");
    }

    #[test]
    fn other_v2_requests_have_no_effect() {
        let refused = [
            put("/0/members/1/raftAttributes", "{}"),
            put("/0/members/xyz/attributes", "{}"),
            put("/0/members//attributes", "{}"),
            put("/1/foo", "bar"),
            Request { method: Some("DELETE".into()), ..put("/0/version", "3.5.0") },
            Request { prev_exist: Some(false), ..put("/0/version", "3.5.0") },
            Request { prev_value: Some("3.4.0".into()), ..put("/0/version", "3.5.0") },
            Request::default(),
        ];
        for request in refused {
            assert!(matches!(command(&request), Ok(Command::Unsupported("V2"))), "{request:?}");
        }
        assert!(command(&put("/0/members/1/attributes", "no json")).is_err());
    }
}
