//! Field names and types of the built-in kinds, parsed on first use from `fields.txt`, which
//! `scripts/dev/kubernetes-fields` generates.
//!
//! ```text
//! [apps/v1]                                  the apiVersion of the following messages
//! DeploymentStatus 2:replicas?:int 6:conditions:[]DeploymentCondition
//! ```
//!
//! A field is `number:name:type`. A field without a name is inlined into its parent, and one with `?` is
//! omitted when it has its zero value, although Go does encode that value in protobuf. `[]` marks a list and
//! `{}` a map with string keys. A line in brackets begins a *section*. A type from another section has that
//! section as a prefix, as in `v1.PodSpec`.

use std::collections::HashMap;
use std::sync::LazyLock;

/// Messages by section and name.
type Table = HashMap<&'static str, HashMap<&'static str, Vec<Field>>>;

static MESSAGES: LazyLock<Table> = LazyLock::new(|| parse(include_str!("fields.txt")));

/// The section and the name of a message.
pub(crate) type Name = (&'static str, &'static str);

/// The fields of a kind that is not in the table: every kind begins with its metadata.
pub(crate) const UNKNOWN_KIND: &[Field] = &[Field {
    number: 1,
    name: "metadata",
    omit_zero: false,
    shape: Shape::One,
    kind: Type::Message(("meta", "ObjectMeta")),
}];

pub(crate) struct Field {
    pub(crate) number: u32,
    /// Empty if the field is inlined.
    pub(crate) name: &'static str,
    pub(crate) omit_zero: bool,
    pub(crate) shape: Shape,
    /// The type of the field's value, or of the items of its list or map. It is not a Kubernetes kind.
    pub(crate) kind: Type,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    One,
    List,
    Map,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    String,
    Bytes,
    Int,
    Bool,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A message with JSON text in field 1.
    Json,
    /// A message with a list of strings in field 1.
    Strings,
    Message(Name),
}

/// The fields of a message; None if it is not in the table.
pub(crate) fn message(section: &str, name: &str) -> Option<&'static [Field]> {
    MESSAGES.get(section)?.get(name).map(Vec::as_slice)
}

fn parse(table: &'static str) -> Table {
    let mut messages = Table::new();
    let mut section = "";
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
            continue;
        }
        let (name, fields) = line.split_once(' ').unwrap_or((line, ""));
        let fields = fields.split_whitespace().map(|text| field(section, text).expect("a generated field"));
        messages.entry(section).or_default().insert(name, fields.collect());
    }
    messages
}

fn field(section: &'static str, text: &'static str) -> Option<Field> {
    let (number, rest) = text.split_once(':')?;
    let (name, kind) = rest.split_once(':')?;
    let (shape, kind) = match kind.split_at_checked(2)? {
        ("[]", item) => (Shape::List, item),
        ("{}", value) => (Shape::Map, value),
        _ => (Shape::One, kind),
    };
    let kind = match kind {
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "int" => Type::Int,
        "bool" => Type::Bool,
        "time" => Type::Time,
        "microtime" => Type::MicroTime,
        "quantity" => Type::Quantity,
        "intorstring" => Type::IntOrString,
        "json" => Type::Json,
        "strings" => Type::Strings,
        message => Type::Message(message.rsplit_once('.').unwrap_or((section, message))),
    };
    let omit_zero = name.ends_with('?');
    Some(Field { number: number.parse().ok()?, name: name.trim_end_matches('?'), omit_zero, shape, kind })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_referenced_message_is_in_the_table() {
        let fields = MESSAGES.values().flat_map(HashMap::values).flatten();
        for field in fields.chain(UNKNOWN_KIND) {
            if let Type::Message((section, name)) = field.kind {
                assert!(message(section, name).is_some(), "{section}.{name}");
            }
        }
    }
}
