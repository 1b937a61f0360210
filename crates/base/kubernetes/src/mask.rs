//! Hides the contents of Secrets. Only the fields that are known to be harmless stay, so unknown and damaged
//! ones are hidden too.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

/// The annotation in which `kubectl apply` keeps a copy of the object, data included.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The name prefixes of the annotations that are shown. Any other annotation is hidden, because deployment
/// tools keep copies of a Secret's data in annotations.
const HARMLESS_ANNOTATIONS: [&str; 3] =
    ["kubernetes.io/service-account.", "meta.helm.sh/", "cert-manager.io/"];

pub(crate) fn is_secret(object: &Map<String, Value>) -> bool {
    object.get("kind").is_some_and(|kind| kind == "Secret")
}

/// Whether a value that cannot be decoded may be a damaged Secret. The damage may have destroyed the field
/// `kind`, so all protobuf counts, and so does JSON that looks like an object with Secret data.
pub(crate) fn may_be_secret(value: &[u8]) -> bool {
    let has =
        |text: &[u8]| value.contains(&text[0]) && value.windows(text.len()).any(|window| window == text);
    // `MAGIC` begins Kubernetes' protobuf values, and `\x12\x06Secret` is the field `kind: "Secret"` in
    // protobuf.
    let is_protobuf = value.starts_with(crate::decode::MAGIC) || has(b"\x12\x06Secret");
    let has_data = || has(b"\"data\"") || has(b"\"stringData\"") || has(LAST_APPLIED.as_bytes());
    is_protobuf || (has(b"\"apiVersion\"") || has(b"\"Secret\"")) && has_data()
}

/// Replaces each confidential value of a Secret by its size. `previous` is an earlier version of the Secret.
/// A value that differs from the one in `previous` is marked, so that a diff shows it.
pub(crate) fn secret(object: &mut Map<String, Value>, previous: Option<&Map<String, Value>>) {
    for (name, value) in object {
        let old = previous.and_then(|previous| previous.get(name));
        match (name.as_str(), value) {
            ("apiVersion" | "kind" | "type" | "immutable", _) => {}
            ("metadata", Value::Object(metadata)) => {
                for (name, value) in metadata {
                    let old = old.and_then(|old| old.get(name));
                    // A numeric name is a protobuf field that the schema lacks.
                    if name.parse::<u32>().is_ok() {
                        hide(value, old, false);
                    } else if name == "annotations" {
                        hide_annotations(value, old);
                    }
                }
            }
            ("data" | "stringData", Value::Object(entries)) => {
                for (key, value) in entries {
                    hide(value, old.and_then(|old| old.get(key)), name == "data");
                }
            }
            (_, value) => hide(value, old, false),
        }
    }
}

fn hide_annotations(annotations: &mut Value, previous: Option<&Value>) {
    let Value::Object(entries) = annotations else { return hide(annotations, previous, false) };
    for (name, value) in entries {
        if !HARMLESS_ANNOTATIONS.iter().any(|start| name.starts_with(start)) {
            hide(value, previous.and_then(|previous| previous.get(name)), false);
        }
    }
}

/// Replaces a value by its size, which for base64 is the decoded size, and marks it if it differs from
/// `previous`.
fn hide(value: &mut Value, previous: Option<&Value>, is_base64: bool) {
    let size = match &*value {
        Value::String(text) if is_base64 => {
            BASE64_STANDARD.decode(text).map_or(text.len(), |bytes| bytes.len())
        }
        Value::String(text) => text.len(),
        other => other.to_string().len(),
    };
    let has_changed = previous.is_some_and(|previous| previous != value);
    *value = format!("(hidden, {})", describe(size, has_changed)).into();
}

/// Describes a hidden value by its size, and by whether it has changed.
pub(crate) fn describe(size: usize, has_changed: bool) -> String {
    format!("{size} byte{}{}", if size == 1 { "" } else { "s" }, if has_changed { ", changed" } else { "" })
}
