//! etcd's v2 store as JSON, which carries the members in a snapshot's message.
//!
//! Up to 3.5, etcd reads its members from this JSON when it installs a snapshot, and stops without it. Cairn
//! needs the JSON when it receives a snapshot from etcd too: the snapshot's database has a row for each
//! member, but 3.5 writes that row only when the member is added, so names, client URLs, new peer URLs and
//! promotions are only in the JSON.
//!
//! The store is a tree. A directory has a map of children, even if that map is empty. A value has `null`
//! instead. These are the paths:
//!
//! ```text
//! /0/version                          3.5.0
//! /0/members/8e9e05c52164694d/raftAttributes   {"peerURLs":["http://10.0.0.1:2380"]}
//! /0/members/8e9e05c52164694d/attributes       {"name":"m1","clientURLs":["http://10.0.0.1:2379"]}
//! /0/removed_members/a3b1…            (an empty value)
//! /1                                  users' keys, ignored
//! ```

use std::collections::BTreeMap;

use backend::{Table, TableOp};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, is_version, member_row};
use crate::member::{Member, from_json, to_json};

const RAFT_ATTRIBUTES: &str = "raftAttributes";
const ATTRIBUTES: &str = "attributes";
const MEMBERS: &str = "members";
const REMOVED: &str = "removed_members";
const VERSION: &str = "version";

/// Go's zero time, for nodes that never expire.
const NEVER: &str = "0001-01-01T00:00:00Z";
/// The version of the store's format.
const FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Store<Children> {
    root: Node<Children>,
    #[serde(default)]
    current_index: u64,
    #[serde(default)]
    current_version: u32,
}

/// A directory or a value of the v2 store. The parameter `Children` is either a map of all children, or a
/// struct with the known ones.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node<Children> {
    #[serde(default)]
    path: String,
    #[serde(default)]
    created_index: u64,
    #[serde(default)]
    modified_index: u64,
    #[serde(default)]
    expire_time: String,
    #[serde(default)]
    value: String,
    children: Option<Children>,
}

/// The children of an arbitrary directory, by name.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Children(BTreeMap<String, Node<Children>>);

/// The root directory without `/1`.
#[derive(Deserialize)]
struct RootChildren {
    #[serde(rename = "0")]
    cluster: Node<Children>,
}

#[derive(Serialize, Deserialize)]
struct RaftAttributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

#[derive(Serialize, Deserialize)]
struct Attributes {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Option::is_none")]
    client_urls: Option<Vec<String>>,
}

fn value(path: String, value: String) -> Node<Children> {
    Node { path, created_index: 0, modified_index: 0, expire_time: NEVER.to_owned(), value, children: None }
}

fn directory(path: &str, children: BTreeMap<String, Node<Children>>) -> Node<Children> {
    Node { children: Some(Children(children)), ..value(path.to_owned(), String::new()) }
}

fn text(json: &bytes::Bytes) -> String {
    String::from_utf8_lossy(json).into_owned()
}

/// Encodes the store of a cluster at `index`.
pub(crate) fn write(cluster: &Cluster, index: u64) -> Vec<u8> {
    let members = cluster.members.values().map(|member| {
        let name = format!("{:x}", member.id);
        (name.clone(), write_member(&format!("/0/{MEMBERS}/{name}"), member))
    });
    let removed = cluster.removed.iter().map(|id| {
        let name = format!("{id:x}");
        (name.clone(), value(format!("/0/{REMOVED}/{name}"), String::new()))
    });
    let mut cluster_entries = BTreeMap::new();
    cluster_entries.insert(MEMBERS.to_owned(), directory("/0/members", members.collect()));
    cluster_entries.insert(REMOVED.to_owned(), directory("/0/removed_members", removed.collect()));
    if let Some(version) = &cluster.version {
        cluster_entries.insert(VERSION.to_owned(), value("/0/version".to_owned(), version.clone()));
    }
    let mut top = BTreeMap::new();
    top.insert("0".to_owned(), directory("/0", cluster_entries));
    top.insert("1".to_owned(), directory("/1", BTreeMap::new()));
    let store = Store { root: directory("/", top), current_index: index, current_version: FORMAT };
    to_json(&store).into()
}

fn write_member(path: &str, member: &Member) -> Node<Children> {
    let raft = RaftAttributes { peer_urls: Some(member.peer_urls.clone()), is_learner: member.is_learner };
    let raft = value(format!("{path}/{RAFT_ATTRIBUTES}"), text(&to_json(&raft)));
    let mut children = BTreeMap::from([(RAFT_ATTRIBUTES.to_owned(), raft)]);
    // A member publishes its attributes at its first start.
    if !member.client_urls.is_empty() {
        let client_urls = Some(member.client_urls.clone());
        let attributes = to_json(&Attributes { name: member.name.clone(), client_urls });
        let attributes = value(format!("{path}/{ATTRIBUTES}"), text(&attributes));
        children.insert(ATTRIBUTES.to_owned(), attributes);
    }
    directory(path, children)
}

/// Updates the members, the removed IDs and the version in `cluster` from a v2 store, and returns the changes
/// of the tables; `None` if `json` is not a v2 store.
///
/// A member or a removed ID that the store does not mention stays in `cluster`, since the Raft configuration
/// decides who is a member.
pub(crate) fn update(cluster: &mut Cluster, json: &[u8]) -> Option<Vec<TableOp>> {
    let store: Store<RootChildren> = from_json(json)?;
    let mut cluster_entries = store.root.children?.cluster.children?.0;
    let mut ops = Vec::new();
    for (name, node) in entries(cluster_entries.remove(MEMBERS)) {
        let id = Member::parse_row_key(name.as_bytes())?;
        let mut member = cluster.members.get(&id).cloned().unwrap_or_default();
        member.id = id;
        read_member(node, &mut member)?;
        if cluster.members.get(&id) != Some(&member) {
            ops.push(member_row(&member));
            cluster.members.insert(id, member);
        }
    }
    for (name, _) in entries(cluster_entries.remove(REMOVED)) {
        let id = Member::parse_row_key(name.as_bytes())?;
        if !cluster.removed.contains(&id) {
            ops.extend(cluster.remove(id));
        }
    }
    if let Some(version) = cluster_entries.remove(VERSION).map(|node| node.value)
        && cluster.version.as_ref() != Some(&version)
    {
        // A malformed version makes the whole store unreadable.
        ops.push(is_version(&version).then(|| cluster.set_version(version))?);
    }
    Some(ops)
}

fn entries(directory: Option<Node<Children>>) -> BTreeMap<String, Node<Children>> {
    directory.and_then(|node| node.children).map(|children| children.0).unwrap_or_default()
}

fn read_member(node: Node<Children>, member: &mut Member) -> Option<()> {
    let mut children = node.children?.0;
    let raft: RaftAttributes = from_json(children.remove(RAFT_ATTRIBUTES)?.value.as_bytes())?;
    member.peer_urls = raft.peer_urls.unwrap_or_default();
    member.is_learner = raft.is_learner;
    if let Some(node) = children.remove(ATTRIBUTES) {
        let attributes: Attributes = from_json(node.value.as_bytes())?;
        member.name = attributes.name;
        member.client_urls = attributes.client_urls.unwrap_or_default();
    }
    Some(())
}

/// The table and key in the error for a store that cannot be read.
pub(crate) const ERROR_LOCATION: (Table, &[u8]) = (Table::Members, b"v2 store");

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn cluster() -> Cluster {
        let one = Member {
            id: 0x8e9e_05c5_2164_694d,
            peer_urls: vec!["http://10.0.0.1:2380".into()],
            name: "m<1>".into(),
            client_urls: vec!["http://10.0.0.1:2379".into()],
            ..Member::default()
        };
        let two = Member {
            id: 0x2a,
            peer_urls: vec!["http://10.0.0.2:2380".into()],
            is_learner: true,
            ..Member::default()
        };
        let mut cluster = Cluster { version: Some("3.5.0".into()), ..Cluster::default() };
        cluster.members = [one, two].map(|member| (member.id, member)).into();
        cluster.removed = [0x17].into();
        cluster
    }

    #[test]
    fn the_v2_store_is_encoded_as_by_etcd() {
        let json = String::from_utf8(write(&cluster(), 9)).unwrap();
        let value: serde_json::Value = serde_json::from_str(&json).unwrap();
        let at = |path: &str| value.pointer(&format!("/Root/Children/0/Children{path}")).unwrap().clone();
        assert_eq!(at("/version/Value"), "3.5.0");
        // `Children` is null for a value and a map for a directory.
        assert_eq!(at("/version/Children"), serde_json::Value::Null);
        assert_eq!(value.pointer("/Root/Children/1/Children").unwrap(), &serde_json::json!({}));
        let member = "/members/Children/8e9e05c52164694d";
        assert_eq!(at(&format!("{member}/Path")), "/0/members/8e9e05c52164694d");
        assert_eq!(
            at(&format!("{member}/Children/raftAttributes/Value")),
            r#"{"peerURLs":["http://10.0.0.1:2380"]}"#
        );
        assert_eq!(
            at(&format!("{member}/Children/attributes/Value")),
            "{\"name\":\"m\\u003c1\\u003e\",\"clientURLs\":[\"http://10.0.0.1:2379\"]}"
        );
        assert_eq!(at("/members/Children/2a/Children").as_object().unwrap().len(), 1);
        assert_eq!(at("/removed_members/Children/17/Children"), serde_json::Value::Null);
        assert_eq!(at("/version/ExpireTime"), NEVER);
        assert_eq!(value["CurrentVersion"], 2);
    }

    #[test]
    fn the_encoded_v2_store_has_the_whole_cluster() {
        let json = write(&cluster(), 9);
        let mut same = cluster();
        assert!(update(&mut same, &json).unwrap().is_empty());
        assert_eq!(same, cluster());
        let mut empty = Cluster::default();
        assert_eq!(update(&mut empty, &json).unwrap().len(), 2 + 2 + 1);
        assert_eq!(empty, cluster());
    }

    #[test]
    fn stale_members_are_updated_from_the_v2_store() {
        let mut stale = cluster();
        let one = stale.members.get_mut(&0x8e9e_05c5_2164_694d).unwrap();
        (one.name, one.client_urls) = (String::new(), Vec::new());
        one.peer_urls = vec!["http://before:2380".into()];
        let ops = update(&mut stale, &write(&cluster(), 9)).unwrap();
        assert_eq!(ops.len(), 1);
        assert_eq!(stale, cluster());
    }

    #[test]
    fn keys_of_v2_clients_are_ignored() {
        let mut json: serde_json::Value = serde_json::from_slice(&write(&cluster(), 9)).unwrap();
        json["Root"]["Children"]["1"]["Children"] = serde_json::json!({"foo": {"Anything": [1, 2]}});
        json["WatcherHub"] = serde_json::json!({"EventHistory": {}});
        let json = serde_json::to_vec(&json).unwrap();
        assert!(update(&mut cluster(), &json).unwrap().is_empty());
        for damaged in [&b""[..], b"{}", b"[]", b"{\"Root\":null}", &json[..json.len() - 1]] {
            assert!(update(&mut cluster(), damaged).is_none());
        }
    }
}
