//! The fields of all messages in `proto/`.
//!
//! The table is built from the plain descriptors, because the pool of `prost-reflect` would need longer to
//! build than a short command runs.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type as Declared};
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
};

/// A field that etcd adds only in 3.8, as (message, field). It is never written, because JSON readers, unlike
/// protobuf readers, refuse unknown fields.
const FIELD_OF_ETCD_3_8: (&str, &str) = ("etcdserverpb.ResponseHeader", "leader_id");

/// The fields with IDs, which the commands' flag `--hex` prints in hexadecimal.
const ID_FIELDS: [&str; 3] = ["cluster_id", "member_id", "ID"];

/// The full name and the fields of each message, sorted by name.
static MESSAGES: LazyLock<Vec<(String, Vec<Field>)>> = LazyLock::new(|| {
    let files =
        FileDescriptorSet::decode(api::DESCRIPTORS).expect("descriptors as the build has written them");
    let mut all = Declarations::default();
    for file in &files.file {
        all.add(file.package(), (&file.message_type, &file.enum_type), file.syntax() != "proto3");
    }
    all.messages.sort_by(|one, other| one.name.cmp(&other.name));
    all.messages.iter().map(|message| (message.name.clone(), all.fields(message))).collect()
});

/// A message type, as its index in the table of all messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind(usize);

impl Kind {
    /// The type with a full name such as `mvccpb.KeyValue`.
    ///
    /// # Panics
    /// `proto/` has no such message.
    pub fn named(name: &str) -> Kind {
        let found = MESSAGES.binary_search_by(|(known, _)| known.as_str().cmp(name));
        Kind(found.unwrap_or_else(|_| panic!("{name} is not a message in proto/")))
    }

    pub(crate) fn fields(self) -> &'static [Field] {
        &MESSAGES[self.0].1
    }
}

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) number: u64,
    /// The JSON text before the field's first value, such as `"kvs":[`.
    pub(crate) opening: String,
    pub(crate) kind: Type,
    pub(crate) is_list: bool,
    /// Whether a zero or an empty value is written too, because it differs from an absent value.
    pub(crate) keeps_default: bool,
    /// Whether the field is one of [`ID_FIELDS`].
    pub(crate) is_id: bool,
}

/// The types that `proto/` uses.
#[derive(Debug)]
pub(crate) enum Type {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Fixed64,
    Double,
    /// An enum, with the quoted name of each number.
    Enum(BTreeMap<i32, String>),
    Text,
    Bytes,
    Message(Kind),
}

impl Type {
    /// The wire type of the elements of a packed list: 0 for varints, and 1 for fixed 64 bits. `None` if
    /// lists of this type are not packed.
    pub(crate) fn packed_wire_type(&self) -> Option<u64> {
        match self {
            Type::Text | Type::Bytes | Type::Message(_) => None,
            Type::Fixed64 | Type::Double => Some(1),
            _ => Some(0),
        }
    }
}

#[derive(Default)]
struct Declarations<'a> {
    messages: Vec<Message<'a>>,
    enums: BTreeMap<String, &'a EnumDescriptorProto>,
}

struct Message<'a> {
    name: String,
    fields: &'a [FieldDescriptorProto],
    is_proto2: bool,
}

impl<'a> Declarations<'a> {
    /// Adds what a package or a message declares.
    fn add(
        &mut self,
        scope: &str,
        (messages, enums): (&'a [DescriptorProto], &'a [EnumDescriptorProto]),
        is_proto2: bool,
    ) {
        self.enums.extend(enums.iter().map(|one| ([scope, ".", one.name()].concat(), one)));
        for message in messages {
            let name = [scope, ".", message.name()].concat();
            self.add(&name, (&message.nested_type, &message.enum_type), is_proto2);
            self.messages.push(Message { name, fields: &message.field, is_proto2 });
        }
    }

    fn fields(&self, message: &Message<'_>) -> Vec<Field> {
        let written =
            message.fields.iter().filter(|field| (message.name.as_str(), field.name()) != FIELD_OF_ETCD_3_8);
        let fields = written.map(|field| {
            let is_list = field.label() == Label::Repeated;
            let has_presence =
                message.is_proto2 || field.oneof_index.is_some() || field.r#type() == Declared::Message;
            Field {
                number: field.number().unsigned_abs().into(),
                opening: ["\"", field.name(), if is_list { "\":[" } else { "\":" }].concat(),
                kind: self.kind(field),
                is_list,
                keeps_default: is_list || has_presence,
                is_id: ID_FIELDS.contains(&field.name()),
            }
        });
        fields.collect()
    }

    fn kind(&self, field: &FieldDescriptorProto) -> Type {
        let name = field.type_name().trim_start_matches('.');
        match field.r#type() {
            Declared::Bool => Type::Bool,
            Declared::Int32 => Type::Int32,
            Declared::Int64 => Type::Int64,
            Declared::Uint32 => Type::Uint32,
            Declared::Uint64 => Type::Uint64,
            Declared::Fixed64 => Type::Fixed64,
            Declared::Double => Type::Double,
            Declared::String => Type::Text,
            Declared::Bytes => Type::Bytes,
            Declared::Enum => {
                let values = self.enums[name].value.iter();
                Type::Enum(
                    values.map(|value| (value.number(), ["\"", value.name(), "\""].concat())).collect(),
                )
            }
            Declared::Message => {
                let found = self.messages.binary_search_by(|message| message.name.as_str().cmp(name));
                Type::Message(Kind(found.expect("a field has a declared type")))
            }
            other => unreachable!("no field in proto/ has the type {other:?}"),
        }
    }
}
