//! Reads only the UID, the owners and the deletion mark of a stored object. `cairn undo` needs them for every
//! key that it restores, so the rest is not decoded.

use serde::Deserialize;

use crate::wire::{self, Wire};
use crate::{compression, decode};

/// The part of an object's metadata that decides whether Kubernetes keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The object's UID, which differs between objects that had the same name at different times.
    pub uid: String,
    /// The garbage collector deletes the object when all of these are gone.
    pub owners: Vec<Owner>,
    /// Whether the object has a `deletionTimestamp`.
    pub is_terminating: bool,
}

/// An entry of `ownerReferences`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(default, rename_all = "camelCase")]
pub struct Owner {
    /// The owner's [`Metadata::uid`].
    pub uid: String,
    /// The owner's API version, such as `apps/v1`.
    pub api_version: String,
    /// The owner's kind, such as `ReplicaSet`.
    pub kind: String,
    /// The owner's name. If the owner's kind is namespaced, the owner is in the namespace of the owned
    /// object.
    pub name: String,
}

/// The metadata of a stored object. None for any other value, and for an encrypted one.
pub fn metadata(value: &[u8]) -> Option<Metadata> {
    let unpacked;
    let mut plain = value;
    if value.starts_with(compression::MAGIC) {
        unpacked = compression::unpack(value)?;
        plain = &unpacked;
    }
    let mut metadata = plain.strip_prefix(decode::MAGIC).map_or_else(|| of_json(plain), of_protobuf)?;
    metadata.owners.retain(|owner| !owner.uid.is_empty());
    Some(metadata)
}

/// Reads the metadata of an object in protobuf. The field numbers are those of `ObjectMeta` and
/// `OwnerReference`. Every stored kind has its metadata in field 1.
fn of_protobuf(envelope: &[u8]) -> Option<Metadata> {
    // The envelope holds the API version, the kind and the encoded object.
    let (_, _, content) = decode::envelope(envelope)?;
    let content = wire::fields(content)?;
    let metadata = wire::fields(messages(&content, 1).last()?)?;
    let text = |fields: &[_], number| String::from_utf8_lossy(wire::bytes(fields, number)).into_owned();
    let owner = |fields: Vec<_>| {
        let [uid, api_version, kind, name] = [4, 5, 1, 3].map(|number| text(&fields, number));
        Owner { uid, api_version, kind, name }
    };
    Some(Metadata {
        // In `ObjectMeta`, 5 is `uid`, 13 `ownerReferences`, and 9 `deletionTimestamp`.
        uid: text(&metadata, 5),
        owners: messages(&metadata, 13).filter_map(wire::fields).map(owner).collect(),
        // Go encodes the zero time as an empty message.
        is_terminating: !wire::bytes(&metadata, 9).is_empty(),
    })
}

/// The contents of every occurrence of the field with the number `wanted`.
fn messages<'a>(fields: &[(u32, Wire<'a>)], wanted: u32) -> impl Iterator<Item = &'a [u8]> {
    fields.iter().filter_map(move |field| match field {
        (number, Wire::Bytes(bytes)) if *number == wanted => Some(*bytes),
        _ => None,
    })
}

fn of_json(value: &[u8]) -> Option<Metadata> {
    // The two unused fields make parsing fail for JSON that is not a Kubernetes object.
    #[derive(Deserialize)]
    struct Object {
        #[serde(rename = "apiVersion")]
        _api_version: String,
        #[serde(rename = "kind")]
        _kind: String,
        metadata: ObjectMeta,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct ObjectMeta {
        uid: Option<String>,
        owner_references: Option<Vec<Owner>>,
        deletion_timestamp: Option<String>,
    }
    // Other clients store JSON too. A substring search rejects their values much faster than the parser
    // would.
    let text = str::from_utf8(value).ok().filter(|text| text.contains("\"apiVersion\""))?;
    let Object { metadata, .. } = serde_json::from_str(text).ok()?;
    Some(Metadata {
        uid: metadata.uid.unwrap_or_default(),
        owners: metadata.owner_references.unwrap_or_default(),
        is_terminating: metadata.deletion_timestamp.is_some(),
    })
}
