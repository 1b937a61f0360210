//! Reads any bytes as a stored object, for the fuzz target and for the test that replays its corpus.

use libyaml_safer::{Document, NodeData, Parser, ScalarStyle};
use serde_json::{Value, json};

use crate::{Container, Path, ROOT, Show, Stored, compression, metadata, render, service_addresses};

/// Reads `input` as a value, as the body of a compressed one, as a key, and as text within objects.
///
/// # Panics
/// If libyaml reads another object from the output, or if the output depends on the contents of a Secret.
pub fn object(input: &[u8]) {
    check(input);
    // Wrap the input in a compression frame with a valid checksum, so that it reaches the decompressor.
    if let Some((algorithm, body)) = input.split_at_checked(1) {
        let head = [compression::MAGIC, algorithm].concat();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), body);
        check(&[&head[..], &checksum.to_le_bytes(), body].concat());
    }
    let _ = Path::find(ROOT.as_bytes(), input, b"k8s:enc:").map(|path| Container::around(&path));
    assert!(Container::at(input).is_none_or(|container| container.key() == input));

    let Ok(text) = str::from_utf8(input) else { return };
    let custom = json!({"apiVersion": "a/v1", "kind": "A", "metadata": {text: [text, {text: text}]}});
    check(custom.to_string().as_bytes());
    let masked = |text: &str| {
        let copy = json!({"annotations": {"copy": text}});
        let secret = json!({"kind": "Secret", "metadata": copy, "stringData": {"a": text}, "new": text});
        render(secret.to_string().as_bytes(), Show::default())
    };
    assert_eq!(masked(text), masked(&"x".repeat(text.len())));
}

/// Checks that the YAML for `value` has no control characters, and that libyaml parses it back to the same
/// object.
fn check(value: &[u8]) {
    let _ = (metadata(value), service_addresses(value));
    let [masked, whole] = [false, true].map(|all| render(value, Show { secrets: all, managed_fields: all }));
    for rendered in masked.iter().chain(&whole) {
        assert!(
            rendered.yaml.chars().all(|char| !char.is_control() || "\n\t".contains(char)),
            "{rendered:?}"
        );
    }
    if let Some(Stored::Object(object)) = Stored::parse(value) {
        let yaml = whole.expect("an object is rendered").yaml;
        let mut parser = Parser::new();
        parser.set_input(yaml.as_bytes());
        let document = Document::load(&mut parser).unwrap_or_else(|error| panic!("{error}\n{yaml}"));
        assert!(is_same(&document, 1, &Value::Object(object)), "{yaml}");
    }
}

/// Whether the YAML node with the ID `node` equals `expected`. The root has the ID 1.
fn is_same(document: &Document, node: i32, expected: &Value) -> bool {
    let same = |node, expected: &Value| is_same(document, node, expected);
    match (&document.get_node(node).expect("a node").data, expected) {
        (NodeData::Mapping { pairs, .. }, Value::Object(fields)) => {
            let mut both = pairs.iter().zip(fields);
            pairs.len() == fields.len()
                && both.all(|(pair, (key, value))| same(pair.key, &json!(key)) && same(pair.value, value))
        }
        (NodeData::Sequence { items, .. }, Value::Array(values)) => {
            items.len() == values.len() && items.iter().zip(values).all(|(item, value)| same(*item, value))
        }
        // libyaml returns every scalar as text. So check that a string which would parse as a JSON number,
        // boolean or null is quoted, since every YAML schema has those types.
        (NodeData::Scalar { value, style }, Value::String(text)) => {
            value == text && (*style != ScalarStyle::Plain || value.parse::<Value>().is_err())
        }
        (NodeData::Scalar { value, style: ScalarStyle::Plain }, other) => *value == format!("{other}"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn libyaml_reads_the_objects_of_the_corpus_back() {
        testkit::corpus("kubernetes", super::object);
    }
}
