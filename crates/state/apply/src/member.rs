//! A member of the cluster, and etcd's JSON for it in the store and in configuration changes.

use std::io;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// One member. The order of the fields, and which ones are left out of the JSON, is etcd's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id, never zero.
    #[serde(default)]
    pub id: u64,
    /// URLs for other members.
    #[serde(
        rename = "peerURLs",
        default,
        serialize_with = "null_if_empty",
        deserialize_with = "null_is_empty"
    )]
    pub peer_urls: Vec<String>,
    /// Whether it is a learner, which has no vote.
    #[serde(rename = "isLearner", default, skip_serializing_if = "is_false")]
    pub is_learner: bool,
    /// The member's human-readable name; empty until its first start.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// URLs for clients; empty until the member's first start.
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "null_is_empty"
    )]
    pub client_urls: Vec<String>,
}

/// The context of a configuration change that adds or promotes a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeContext {
    /// The member; only its id for a promotion.
    #[serde(flatten)]
    pub member: Member,
    /// Whether a learner becomes a voter.
    #[serde(rename = "isPromote", default)]
    pub is_promote: bool,
}

/// A downgrade of the cluster version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    /// The target version; empty if no downgrade is active.
    #[serde(rename = "target-version", default)]
    pub target_version: String,
    /// Whether a downgrade is active.
    #[serde(default)]
    pub enabled: bool,
}

impl Member {
    /// Whether the member has published its name or client URLs, which it does at its first start.
    pub fn has_started(&self) -> bool {
        !self.name.is_empty() || !self.client_urls.is_empty()
    }

    /// The key of a member's row: its ID in hexadecimal, without leading zeros.
    pub fn row_key(id: u64) -> Bytes {
        Bytes::from(format!("{id:x}"))
    }

    /// The id in a row's key.
    pub fn parse_row_key(key: &[u8]) -> Option<u64> {
        u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()
    }
}

impl From<&Member> for api::etcdserverpb::Member {
    fn from(member: &Member) -> Self {
        api::etcdserverpb::Member {
            id: member.id,
            name: member.name.clone(),
            peer_ur_ls: member.peer_urls.clone(),
            client_ur_ls: member.client_urls.clone(),
            is_learner: member.is_learner,
        }
    }
}

/// Encodes a value as Go's encoder does, which also escapes characters with a meaning in HTML.
pub fn to_json<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = Vec::new();
    let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, GoFormatter);
    value.serialize(&mut serializer).expect("members are plain strings and numbers, which always serialize");
    bytes.into()
}

/// Decodes a value from JSON.
pub fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

struct GoFormatter;

impl serde_json::ser::Formatter for GoFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let mut rest = fragment;
        while let Some(at) = rest.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            let (plain, tail) = rest.split_at(at);
            let mut chars = tail.chars();
            let special = chars.next().map_or(0, u32::from);
            write!(writer, "{plain}\\u{special:04x}")?;
            rest = chars.as_str();
        }
        writer.write_all(rest.as_bytes())
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

fn null_if_empty<S: Serializer>(urls: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    if urls.is_empty() { serializer.serialize_none() } else { urls.serialize(serializer) }
}

fn null_is_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn members_are_written_as_etcd_writes_them() {
        let mut member = Member { id: 0x8e9e_05c5_2164_694d, ..Member::default() };
        assert_eq!(to_json(&member), r#"{"id":10276657743932975437,"peerURLs":null}"#);
        member.peer_urls = vec!["http://localhost:2380".into()];
        member.is_learner = true;
        member.name = "a<b>&\u{2028}\"\n".into();
        member.client_urls = vec!["http://localhost:2379".into()];
        let json = r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"isLearner":true,"name":"a\u003cb\u003e\u0026\u2028\"\n","clientURLs":["http://localhost:2379"]}"#;
        assert_eq!(to_json(&member), json);
        assert_eq!(from_json::<Member>(json.as_bytes()).unwrap(), member);
        assert_eq!(Member::row_key(member.id), "8e9e05c52164694d");
        assert_eq!(Member::parse_row_key(b"8e9e05c52164694d"), Some(member.id));
    }

    #[test]
    fn the_context_of_a_promotion_is_read_and_written() {
        let member = Member { id: 7, ..Member::default() };
        let context = ChangeContext { member, is_promote: true };
        let json = r#"{"id":7,"peerURLs":null,"isPromote":true}"#;
        assert_eq!(to_json(&context), json);
        assert_eq!(from_json::<ChangeContext>(json.as_bytes()).unwrap(), context);
        // The context of an addition has no `isPromote`.
        let added: ChangeContext = from_json(br#"{"id":7,"peerURLs":["x"],"name":"n"}"#).unwrap();
        assert!(!added.is_promote);
        assert_eq!((added.member.id, added.member.name.as_str()), (7, "n"));
    }
}
