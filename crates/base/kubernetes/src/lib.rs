//! Kubernetes objects as YAML, the way `kubectl get -o yaml` prints them.
//!
//! The API server stores built-in kinds as protobuf, which has field numbers but no names, and custom
//! resources as JSON. This crate converts both to one tree and prints it:
//!
//! | module | job |
//! |---|---|
//! | `compression` | unpacks compressed values |
//! | `wire` | splits a protobuf message into fields |
//! | `schema` | field names and types, from the generated table `fields.txt` |
//! | `decode` | protobuf and schema to a JSON tree; unknown fields keep their numbers |
//! | `mask` | hides the contents of Secrets |
//! | `yaml` | prints the tree |
//! | `metadata` | reads only the UID, the owners and the deletion mark |
//! | `keys` | splits keys, and selects them by namespace and kind |
//! | `container` | Namespaces and CustomResourceDefinitions, and the keys of their objects |
//!
//! Values come from clients, so any bytes are accepted, and the output has no control characters except line
//! breaks.

mod compression;
mod container;
mod decode;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod keys;
mod mask;
mod metadata;
mod schema;
#[cfg(test)]
mod tests;
mod wire;
mod yaml;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Map, Value};
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline, group_diff_ops};

pub use container::Container;
pub use keys::{Path, ROOT, Selection};
pub use metadata::{Metadata, Owner, metadata};

/// The prefix of a value that the API server has encrypted. The provider's name follows.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// Unchanged lines around a change in a diff.
const CONTEXT: usize = 3;

/// The time limit of the search for a minimal diff. After that time, the diff may show more changed lines
/// than necessary.
const DIFF_TIME: Duration = Duration::from_secs(1);

/// Which of the parts that are hidden by default should be shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Show {
    /// The contents of Secrets.
    pub secrets: bool,
    /// `metadata.managedFields`, which is often longer than the rest. `kubectl` hides it too.
    pub managed_fields: bool,
}

/// An object as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendered {
    /// The object. Each line ends with a line break.
    pub yaml: String,
    /// Whether the object is a Secret, masked or not. Its raw bytes should be hidden too.
    pub has_secrets: bool,
}

/// Whether the API server has encrypted a value, which hides its metadata.
pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED)
}

/// The provider, version and name of the key that encrypts a value, such as `aescbc:v1:key1`. With the
/// provider KMS, the last part is the plugin's name instead.
pub fn encryption_key(value: &[u8]) -> Option<&[u8]> {
    let rest = value.strip_prefix(ENCRYPTED)?;
    let (end, _) = rest.iter().enumerate().filter(|(_, byte)| **byte == b':').nth(2)?;
    Some(&rest[..end])
}

/// The cluster IPs and node ports of a Service, which no other Service may have, such as `IP 10.96.0.7` and
/// `node port 30080`. Empty unless the value is a readable Service.
pub fn service_addresses(value: &[u8]) -> BTreeSet<String> {
    let Some(Stored::Object(object)) = Stored::parse(value) else { return BTreeSet::new() };
    let spec = object.get("spec").unwrap_or(&Value::Null);
    let list = |name: &str| spec[name].as_array().into_iter().flatten();
    let ips = list("clusterIPs").chain([&spec["clusterIP"]]).filter_map(Value::as_str);
    let ips = ips.filter(|ip| !["", "None"].contains(ip)).map(|ip| format!("IP {ip}"));
    let ports = list("ports").map(|port| &port["nodePort"]).chain([&spec["healthCheckNodePort"]]);
    let ports = ports.filter_map(Value::as_i64).filter(|port| *port != 0);
    ips.chain(ports.map(|port| format!("node port {port}"))).collect()
}

/// Whether [`render`] returns a text for this value while secrets are hidden.
pub fn can_render(value: &[u8]) -> bool {
    Stored::parse(value).is_some()
}

/// Renders a stored value. Returns `None` if the value is not a Kubernetes object. Also returns `None` for a
/// damaged value if `show.secrets` is set, because its only rendering is a line that hides it.
pub fn render(value: &[u8], show: Show) -> Option<Rendered> {
    Stored::parse(value)?.render(None, show)
}

/// Renders two versions of a key for comparison. In the second one, masked values that differ from the first
/// are marked as changed. A side that is not an object is None.
pub fn render_pair(before: &[u8], after: &[u8], show: Show) -> [Option<Rendered>; 2] {
    let old = Stored::parse(before);
    let new = Stored::parse(after);
    let new = new.and_then(|new| new.render(old.as_ref(), show));
    [old.and_then(|old| old.render(None, show)), new]
}

/// The line diff of two versions of a key, as [`diff_lines`] prints it. An empty value means that the key did
/// not exist. `None` if both values are empty, or a non-empty one is not an object. Managed fields are
/// included if nothing else differs.
pub fn diff(before: &[u8], after: &[u8], show: Show) -> Option<String> {
    let [old, new] = render_pair(before, after, show);
    if old.is_none() && new.is_none() {
        return None;
    }
    let text = |side: Option<Rendered>, value: &[u8]| {
        side.map(|side| side.yaml).or_else(|| value.is_empty().then(String::new))
    };
    let lines = diff_lines(&text(old, before)?, &text(new, after)?);
    if lines.is_empty() && before != after && !show.managed_fields {
        return diff(before, after, Show { managed_fields: true, ..show });
    }
    Some(lines)
}

/// The changed lines of two texts after `- ` and `+ `, with a few unchanged lines around them and `…` between
/// hunks. Empty if the lines are equal.
pub fn diff_lines(before: &str, after: &str) -> String {
    let (old, new): (Vec<&str>, Vec<&str>) = (before.lines().collect(), after.lines().collect());
    let operations =
        capture_diff_slices_deadline(Algorithm::Myers, &old, &new, Some(Instant::now() + DIFF_TIME));
    let mut text = String::new();
    for hunk in group_diff_ops(operations, CONTEXT) {
        if !text.is_empty() {
            text.push_str("…\n");
        }
        for change in hunk.iter().flat_map(|operation| operation.iter_changes(&old, &new)) {
            let sign = match change.tag() {
                ChangeTag::Equal => "  ",
                ChangeTag::Delete => "- ",
                ChangeTag::Insert => "+ ",
            };
            text.extend([sign, change.value(), "\n"]);
        }
    }
    text
}

/// A value that the API server has written.
enum Stored<'a> {
    Object(Map<String, Value>),
    /// The bytes after [`ENCRYPTED`].
    Encrypted(&'a [u8]),
    /// A value that cannot be decoded, and may be the remains of a Secret.
    Damaged(&'a [u8]),
}

impl<'a> Stored<'a> {
    fn parse(value: &'a [u8]) -> Option<Self> {
        if let Some(rest) = value.strip_prefix(ENCRYPTED) {
            return Some(Self::Encrypted(rest));
        }
        if !value.starts_with(compression::MAGIC) {
            return Self::parse_plain(value);
        }
        let plain = compression::unpack(value).unwrap_or_default();
        match Stored::parse_plain(&plain) {
            Some(Stored::Object(object)) => Some(Self::Object(object)),
            _ => Some(Self::Damaged(value)),
        }
    }

    fn parse_plain(value: &'a [u8]) -> Option<Self> {
        let object = match value.strip_prefix(decode::MAGIC) {
            Some(envelope) => decode::object(envelope),
            None if value.trim_ascii_start().starts_with(b"{") => serde_json::from_slice(value).ok(),
            None => None,
        };
        let Some(object) = object else { return mask::may_be_secret(value).then_some(Self::Damaged(value)) };
        let has = |name, is: fn(&Value) -> bool| object.get(name).is_some_and(is);
        // Other clients store JSON too, so JSON counts as a Kubernetes object only if it has metadata.
        // Anything of the kind Secret counts, so that it is masked.
        let is_object = has("apiVersion", Value::is_string)
            && has("kind", Value::is_string)
            && (has("metadata", Value::is_object) || value.starts_with(decode::MAGIC));
        let is_object = is_object || mask::is_secret(&object);
        is_object.then_some(Self::Object(object))
    }

    /// Renders this value. Hidden contents that differ from those of `previous` are marked as changed.
    fn render(self, previous: Option<&Self>, show: Show) -> Option<Rendered> {
        let mut object = match self {
            Self::Object(object) => object,
            Self::Encrypted(bytes) => {
                let provider = bytes.iter().take(20).take_while(|byte| byte.is_ascii_alphanumeric());
                let provider: String = provider.copied().map(char::from).collect();
                let has_changed = matches!(previous, Some(Self::Encrypted(old)) if *old != bytes);
                // `size` is a text such as `120 bytes, changed`.
                let size = mask::describe(bytes.len(), has_changed);
                let yaml = format!("# Encrypted by the Kubernetes API server with {provider} ({size})\n");
                return Some(Rendered { yaml, has_secrets: false });
            }
            Self::Damaged(bytes) => {
                let has_changed = matches!(previous, Some(Self::Damaged(old)) if *old != bytes);
                let size = mask::describe(bytes.len(), has_changed);
                let yaml = format!("# A damaged Kubernetes object that may be a Secret (hidden, {size})\n");
                return (!show.secrets).then_some(Rendered { yaml, has_secrets: true });
            }
        };
        let has_secrets = mask::is_secret(&object);
        if has_secrets && !show.secrets {
            let previous = match previous {
                Some(Self::Object(previous)) => Some(previous),
                _ => None,
            };
            mask::secret(&mut object, previous);
        }
        if !show.managed_fields
            && let Some(Value::Object(metadata)) = object.get_mut("metadata")
        {
            metadata.remove("managedFields");
        }
        Some(Rendered { yaml: yaml::document(&object), has_secrets })
    }
}
