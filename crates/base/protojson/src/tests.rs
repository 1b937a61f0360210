//! Compares the text of generated messages with what reflection gives.
#![allow(clippy::unwrap_used)]

use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind as Reflected, MessageDescriptor, ReflectMessage as _,
    SerializeOptions, Value,
};
use testkit::Random;

use super::*;

fn generated(kind: &MessageDescriptor, depth: usize, random: &mut Random) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields().filter(|field| field.name() != "leader_id") {
        if random.one_in(3) || depth == 0 && field.kind().as_message().is_some() {
            continue;
        }
        let value = match field.is_list() {
            true => {
                Value::List((0..random.below(4_usize)).map(|_| value(&field.kind(), depth, random)).collect())
            }
            false => value(&field.kind(), depth, random),
        };
        message.set_field(&field, value);
    }
    message
}

fn value(kind: &Reflected, depth: usize, random: &mut Random) -> Value {
    let any = random.next_u64() >> random.below(64_u64);
    let number = random.pick(&[0, 1, u64::MAX, 1 << 63, any, any]);
    let length = random.below(8_usize);
    let letters = ['a', '"', '\\', '\n', '\0', '\x7f', '<', 'é', '\u{2028}', '🪨'];
    match kind {
        Reflected::Bool => Value::Bool(number != 0),
        Reflected::Int32 => Value::I32(number as i32),
        Reflected::Int64 => Value::I64(number.cast_signed()),
        Reflected::Uint32 => Value::U32(number as u32),
        Reflected::Uint64 | Reflected::Fixed64 => Value::U64(number),
        Reflected::Double => Value::F64(random.pick(&[
            0.0,
            2.0,
            1e-9,
            1e21,
            any as f64 / 7.0,
            f64::NAN,
            f64::INFINITY,
            f64::NEG_INFINITY,
        ])),
        Reflected::Enum(_) => Value::EnumNumber(random.pick(&[0, 1, 2, 77, -1])),
        Reflected::String => Value::String((0..length).map(|_| random.pick(&letters)).collect()),
        Reflected::Bytes => Value::Bytes(random.bytes(length).into()),
        Reflected::Message(kind) => Value::Message(generated(kind, depth - 1, random)),
        other => panic!("{other:?} is not supported"),
    }
}

/// What Go's `encoding/json` writes.
fn in_go(value: &Value, hex: bool) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) | Value::EnumNumber(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F64(value) => value.to_string(),
        Value::String(value) => go_compat::json_string(value),
        Value::Bytes(value) => format!("\"{}\"", STANDARD.encode(value)),
        Value::List(values) => {
            format!("[{}]", Vec::from_iter(values.iter().map(|one| in_go(one, hex))).join(","))
        }
        Value::Message(message) => {
            let fields = message.fields().map(|(field, value)| match (field.name(), value) {
                (name @ ("cluster_id" | "member_id" | "ID"), Value::U64(id)) if hex => {
                    format!("\"{name}\":\"{id:x}\"")
                }
                (name, value) => format!("\"{name}\":{}", in_go(value, hex)),
            });
            format!("{{{}}}", Vec::from_iter(fields).join(","))
        }
        other => panic!("{other:?} is not supported"),
    }
}

fn text(name: &str, style: Style, message: &[u8]) -> Result<String, Malformed> {
    let mut text = Vec::new();
    write(Kind::named(name), style, message, &mut text)?;
    Ok(String::from_utf8(text).unwrap())
}

#[test]
fn every_type_of_message_has_the_text_that_reflection_gives() {
    let pool = DescriptorPool::decode(api::DESCRIPTORS).unwrap();
    assert!(pool.all_messages().all(|kind| !kind.is_map_entry()), "maps are not supported");
    testkit::seeds::each(0..20, |seed| {
        let random = &mut Random::new(seed);
        for kind in pool.all_messages() {
            let message = generated(&kind, 4, random);
            let encoded = message.encode_to_vec();
            let written = |style| text(message.descriptor().full_name(), style, &encoded).unwrap();
            let mut expected = serde_json::Serializer::new(Vec::new());
            let options = SerializeOptions::new().use_proto_field_name(true);
            message.serialize_with_options(&mut expected, &options).unwrap();
            assert_eq!(written(Style::Protobuf), String::from_utf8(expected.into_inner()).unwrap());
            assert_eq!(written(Style::Go), in_go(&Value::Message(message.clone()), false));
            assert_eq!(written(Style::GoWithHexIds), in_go(&Value::Message(message.clone()), true));
            // A message that is cut is refused, or has fewer fields.
            if let Ok(cut) =
                text(kind.full_name(), Style::Protobuf, &encoded[..random.below(encoded.len() + 1)])
            {
                serde_json::from_str::<serde_json::Value>(&cut).unwrap();
            }
        }
    });
}

#[test]
fn zeros_and_unknown_and_later_fields_are_left_out() {
    // A header with a revision of 0, a term and a leader; a key; the unknown field 15; another key.
    let range = b"\x0a\x06\x18\x00\x20\x02\x28\x07\x12\x03\x0a\x01a\x7a\x01\x00\x12\x00";
    let expected = r#"{"header":{"raft_term":2},"kvs":[{"key":"YQ=="},{}]}"#;
    assert_eq!(text("etcdserverpb.RangeResponse", Style::Go, range).unwrap(), expected);
    assert_eq!(text("etcdserverpb.Member", Style::Go, b"\x12\x01\xff"), Err(Malformed));
    assert_eq!(text("etcdserverpb.Member", Style::Go, b"\x10\x01"), Err(Malformed));
}
