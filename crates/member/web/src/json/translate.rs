//! Converts messages to and from JSON, by protobuf's mapping: 64-bit numbers are strings, bytes are base64,
//! enums are names. In the input, a field may have its name from the `.proto` file, or the lowerCamelCase
//! form of that name. The output uses the names from the `.proto` file, and omits fields that have their
//! default value.

use hyper::body::Bytes;
use prost_reflect::prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor};
use protojson::{Kind, Malformed, Style};
use serde_json::{Deserializer, Value};
use serde_path_to_error::{Segment, Track};
use tonic::Status;

use crate::json::lenient;
use crate::json::long::malformed;

/// Unknown fields and unknown names of enum values are ignored: they may be from a later version.
const PARSE_OPTIONS: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);

/// Converts a JSON value to an encoded message. `serde_json` limits the depth of its nesting.
///
/// # Errors
/// `InvalidArgument` if the value is not a valid message of the type `kind`.
pub(super) fn to_protobuf(kind: &MessageDescriptor, text: &[u8]) -> Result<Bytes, Status> {
    Ok(from_json(kind, text)?.encode_to_vec().into())
}

fn from_json(kind: &MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    if text == b"null" {
        return Ok(DynamicMessage::new(kind.clone()));
    }
    let mut source = Deserializer::from_slice(text);
    let read = DynamicMessage::deserialize_with_options(kind.clone(), &mut source, &PARSE_OPTIONS)
        .and_then(|message| source.end().map(|()| message))
        .or_else(|error| parse_leniently(kind, text).unwrap_or(Err(error)));
    read.map_err(|error| {
        // Zero bytes suggest UTF-16, in which every second byte of Latin text is zero.
        let hint = if text.contains(&0) {
            "; the request contains zero bytes, as UTF-16 does, but must be UTF-8"
        } else {
            ""
        };
        let field = describe_invalid_field(kind, text).unwrap_or_default();
        Status::invalid_argument(format!("{field}{error}{hint}"))
    })
}

/// Parses `text` again to find the field whose value is invalid. Returns the beginning of an error message
/// with that field's path and, if it is short, its value. Returns `None` if the field cannot be determined.
fn describe_invalid_field(kind: &MessageDescriptor, text: &[u8]) -> Option<String> {
    /// The longest value that is shown, in bytes.
    const MAX_SHOWN_BYTES: usize = 100;
    let mut track = Track::new();
    let mut source = Deserializer::from_slice(text);
    let tracked = serde_path_to_error::Deserializer::new(&mut source, &mut track);
    DynamicMessage::deserialize_with_options(kind.clone(), tracked, &PARSE_OPTIONS).err()?;
    let path = track.path();
    if path.iter().len() == 0 || path.iter().any(|part| matches!(part, Segment::Unknown)) {
        return None;
    }
    let mut value = serde_json::from_slice::<Value>(text).ok();
    for part in &path {
        value = match (part, value) {
            (Segment::Map { key }, Some(Value::Object(mut fields))) => fields.remove(key),
            (Segment::Seq { index }, Some(Value::Array(mut items))) => {
                (*index < items.len()).then(|| items.swap_remove(*index))
            }
            _ => None,
        };
    }
    let value = value.map(|value| value.to_string());
    let shown = value.filter(|value| value.len() <= MAX_SHOWN_BYTES).map(|value| format!(" {value}"));
    Some(format!("invalid value{} for field {path}: ", shown.unwrap_or_default()))
}

/// Rewrites values that `prost-reflect` refuses (base64 with line breaks, and whole numbers such as `"1e3"`),
/// and parses the message again. `None` if there is no such value.
fn parse_leniently(
    kind: &MessageDescriptor,
    text: &[u8],
) -> Option<Result<DynamicMessage, serde_json::Error>> {
    let mut value = serde_json::from_slice(text).ok()?;
    let was_rewritten = lenient::rewrite(kind, &mut value);
    was_rewritten.then(|| DynamicMessage::deserialize_with_options(kind.clone(), value, &PARSE_OPTIONS))
}

/// Converts a message to JSON.
///
/// # Errors
/// `Internal` if the message is malformed.
pub(super) fn to_json(kind: Kind, message: &[u8]) -> Result<Vec<u8>, Status> {
    let mut text = Vec::with_capacity(4 * message.len());
    protojson::write(kind, Style::Protobuf, message, &mut text).map_err(|Malformed| malformed())?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use prost_reflect::DescriptorPool;
    use serde_json::{Value, json};
    use tonic::Code;

    use super::*;

    fn kind(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(api::DESCRIPTORS).unwrap();
        pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
    }

    /// Converts JSON to protobuf and back.
    fn round(name: &str, text: &str) -> Value {
        let message = from_json(&kind(name), text.as_bytes()).unwrap();
        let text = to_json(Kind::named(kind(name).full_name()), &message.encode_to_vec()).unwrap();
        serde_json::from_slice(&text).unwrap()
    }

    #[test]
    fn all_accepted_json_forms_give_the_canonical_output() {
        for (name, text, written) in [
            ("RangeRequest", "{}", json!({})),
            ("RangeRequest", "null", json!({})),
            ("RangeRequest", r#"{"key":""}"#, json!({})),
            ("RangeRequest", r#"{"key":null,"limit":null}"#, json!({})),
            // Both names; both alphabets; with and without padding.
            ("RangeRequest", r#"{"rangeEnd":"Zm9v"}"#, json!({"range_end": "Zm9v"})),
            ("RangeRequest", r#"{"range_end":"-_8"}"#, json!({"range_end": "+/8="})),
            ("RangeRequest", r#"{"key":"+/8="}"#, json!({"key": "+/8="})),
            // Numbers as numbers or strings.
            ("RangeRequest", r#"{"limit":7}"#, json!({"limit": "7"})),
            ("RangeRequest", r#"{"limit":"-7"}"#, json!({"limit": "-7"})),
            (
                "RangeRequest",
                r#"{"revision":"9223372036854775807"}"#,
                json!({"revision": "9223372036854775807"}),
            ),
            // As other languages write them.
            ("RangeRequest", "{\"key\":\"Zm9v\\n\"}", json!({"key": "Zm9v"})),
            ("RangeRequest", "{\"key\":\"Zm\\r\\n9v\\r\\n\"}", json!({"key": "Zm9v"})),
            ("RangeRequest", "{\"key\":\"_-8\\n\"}", json!({"key": "/+8="})),
            ("RangeRequest", r#"{"key":"YQ"}"#, json!({"key": "YQ=="})),
            ("RangeRequest", r#"{"limit":"1e0"}"#, json!({"limit": "1"})),
            ("RangeRequest", r#"{"revision":"-1.20e1"}"#, json!({"revision": "-12"})),
            (
                "TxnRequest",
                "{\"success\":[{\"requestPut\":{\"key\":\"YQ\\n\",\"lease\":\"7.0\"}}]}",
                json!({"success": [{"request_put": {"key": "YQ==", "lease": "7"}}]}),
            ),
            // Enums by name or number, also one that is not known.
            ("RangeRequest", r#"{"sort_order":"DESCEND"}"#, json!({"sort_order": "DESCEND"})),
            ("RangeRequest", r#"{"sortOrder":1}"#, json!({"sort_order": "ASCEND"})),
            ("RangeRequest", r#"{"sort_target":77}"#, json!({"sort_target": 77})),
            // Unknown fields and enum names, as from a later version, are ignored.
            ("RangeRequest", r#"{"sort_order":"LATER"}"#, json!({})),
            ("RangeRequest", r#"{"later":{"a":[1]},"serializable":true}"#, json!({"serializable": true})),
            // A field of a `oneof` is written even if it is zero.
            (
                "Compare",
                r#"{"key":"YQ==","target":"VERSION","version":0}"#,
                json!({"key": "YQ==", "version": "0"}),
            ),
            ("LeaseGrantRequest", r#"{"TTL":"5","ID":6}"#, json!({"TTL": "5", "ID": "6"})),
        ] {
            assert_eq!(round(name, text), written, "{name} {text}");
        }
    }

    #[test]
    fn invalid_json_for_a_message_is_refused() {
        let deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(60), "}]}".repeat(60));
        for text in [
            "[]",
            "7",
            r#""text""#,
            "{,}",
            "{]",
            r#"{"key":"!!"}"#,
            r#"{"key":7}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":"1.5"}"#,
            r#"{"limit":"1e19"}"#,
            "{\"key\":\"!!\\n\"}",
            r#"{"limit":9223372036854775808}"#,
            r#"{"serializable":"true"}"#,
            r#"{"compare":[{"version":1,"lease":2}]}"#,
            deep.as_str(),
            "\u{feff}{}",
        ] {
            let name = if text.contains("compare") || text.contains("success") {
                "TxnRequest"
            } else {
                "RangeRequest"
            };
            let refused = from_json(&kind(name), text.as_bytes()).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{text}");
        }
        assert!(from_json(&kind("RangeRequest"), b"{\"key\":\"\xff\"}").is_err());
    }

    #[test]
    fn an_error_names_the_field_and_its_value() {
        for (name, text, expected) in [
            ("LeaseGrantRequest", r#"{"TTL":"ten"}"#, "invalid value \"ten\" for field TTL: "),
            ("RangeRequest", r#"{"key":"YQ==","limit":"many"}"#, "invalid value \"many\" for field limit: "),
            ("PutRequest", r#"{"value":"not base64!"}"#, "invalid value \"not base64!\" for field value: "),
            ("PutRequest", r#"{"lease":1.5}"#, "invalid value 1.5 for field lease: "),
            (
                "TxnRequest",
                r#"{"success":[{},{"requestPut":{"lease":"x"}}]}"#,
                "invalid value \"x\" for field success[1].requestPut.lease: ",
            ),
        ] {
            let refused = from_json(&kind(name), text.as_bytes()).unwrap_err();
            assert!(refused.message().starts_with(expected), "{}", refused.message());
        }
        let long = format!(r#"{{"value":"{}!"}}"#, "a".repeat(1_000));
        let refused = from_json(&kind("PutRequest"), long.as_bytes()).unwrap_err();
        assert!(refused.message().starts_with("invalid value for field value: "), "{}", refused.message());
        let no_json = from_json(&kind("PutRequest"), b"{,}").unwrap_err();
        assert!(!no_json.message().contains("field"), "{}", no_json.message());
    }
}
