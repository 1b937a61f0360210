//! The three formats of a file. Its outer shape tells which one it is, so base64 is never guessed from a value.
//!
//! | written by | shape | key | value |
//! |---|---|---|---|
//! | `cairn export` | `{"keys": […]}` | text, or `key_base64` | text, or `value_base64` |
//! | `etcdctl get -w json` | `{"header": …, "kvs": […]}` | base64 | base64; absent if empty |
//! | `consul kv export` | `[…]`, each with `flags` | text | base64 |

use std::collections::BTreeSet;
use std::io::Read;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value};

use super::scanner::{Flaw, Scanner};

const EXPECTED: &str = "expected the JSON of `cairn export`, `etcdctl get -w json` or `consul kv export`";

/// A key in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The lease that it had, or 0.
    pub(super) lease: i64,
    pub(super) line: u64,
}

/// What a file says about all its keys.
#[derive(Default)]
pub(super) struct About {
    pub(super) prefix: Bytes,
    /// That of an export of Cairn.
    pub(super) revision: Option<i64>,
    /// False for the output of `etcdctl get --keys-only`.
    pub(super) has_values: bool,
    pub(super) notes: BTreeSet<&'static str>,
}

#[derive(Clone, Copy)]
enum Format {
    Cairn,
    Etcdctl,
    Consul,
}

type Fields = Map<String, Value>;

/// Passes each key of a file to `visit`.
pub(super) fn read(
    input: &mut dyn Read,
    visit: &mut dyn FnMut(Entry) -> Result<(), String>,
) -> Result<About, Flaw> {
    let mut scanner = Scanner::new(input)?;
    let mut about = About::default();
    let mut entries = |scanner: &mut Scanner<'_>, format: Format| {
        scanner.list(*b"[]", |scanner| {
            let line = scanner.line;
            let entry = entry(scanner.value()?, format, line, &mut about);
            entry.and_then(&mut *visit).map_err(|why| Flaw { line, why })
        })
    };
    let mut outer = Fields::new();
    match scanner.peek()? {
        Some(b'[') => entries(&mut scanner, Format::Consul)?,
        Some(b'{') => {
            scanner.list(*b"{}", |scanner| {
                let name = scanner.value()?;
                scanner.require(b':')?;
                let name = name.as_str().unwrap_or_default();
                let value = match name {
                    "keys" => entries(scanner, Format::Cairn).map(|()| Value::Null),
                    "kvs" => entries(scanner, Format::Etcdctl).map(|()| Value::Null),
                    "prefix" | "prefix_base64" | "revision" | "header" | "count" | "more" => scanner.value(),
                    _ => Err(scanner.flaw(format!("unknown field {name:?}; {EXPECTED}"))),
                };
                outer.insert(name.to_owned(), value?);
                either(&outer, "prefix").map(drop).map_err(|why| scanner.flaw(why))
            })?;
            if !["keys", "kvs", "header"].into_iter().any(|name| outer.contains_key(name)) {
                return Err(scanner.flaw(EXPECTED));
            }
        }
        Some(byte) => return Err(scanner.flaw(format!("it begins with {}; {EXPECTED}", go::quote(&[byte])))),
        None => return Err(scanner.flaw("the file is empty")),
    }
    if scanner.peek()?.is_some() {
        return Err(scanner.flaw("there is text after the end of the export"));
    }
    if outer.get("more") == Some(&Value::Bool(true)) {
        about.notes.insert("the file was written with --limit, and lacks the keys beyond it");
    }
    about.prefix = either(&outer, "prefix").ok().flatten().unwrap_or_default();
    about.revision = outer.get("revision").and_then(Value::as_i64);
    Ok(about)
}

fn entry(item: Value, format: Format, line: u64, about: &mut About) -> Result<Entry, String> {
    let Value::Object(fields) = item else {
        return Err("an entry must be an object with a key and a value".into());
    };
    let known: &[&str] = match format {
        Format::Cairn => &["key", "value", "lease", "key_base64", "value_base64"],
        Format::Etcdctl => &["key", "value", "lease", "create_revision", "mod_revision", "version"],
        Format::Consul => &["key", "value", "flags", "namespace", "partition"],
    };
    if let Some(name) = fields.keys().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("unknown field {name:?}; an entry can have {}", known.join(", ")));
    }
    about.has_values |= fields.contains_key("value") || fields.contains_key("value_base64");
    let (key, value) = match format {
        Format::Cairn => (either(&fields, "key")?, either(&fields, "value")?),
        Format::Etcdctl => (decoded(&fields, "key")?, decoded(&fields, "value")?.or(Some(Bytes::new()))),
        Format::Consul => {
            let flags = fields.get("flags").ok_or(
                "an entry of `consul kv export` has \"flags\"; for values in plain text, write {\"keys\": [...]}",
            )?;
            if flags.as_u64() != Some(0) {
                about.notes.insert("Consul's flags are not imported");
            }
            (text(&fields, "key")?, decoded(&fields, "value")?)
        }
    };
    let lease = match (fields.get("lease"), format) {
        (None | Some(Value::Null), _) => Some(0),
        (Some(Value::String(id)), Format::Cairn) => u64::from_str_radix(id, 16).ok().map(u64::cast_signed),
        // The JSON gateway quotes long numbers, and some tools round them.
        (Some(Value::String(id)), _) => id.parse().ok(),
        (Some(id), _) => id.as_i64().or(id.as_f64().map(|rounded| rounded as i64)),
    };
    Ok(Entry {
        key: key.filter(|key| !key.is_empty()).ok_or("this entry has no key")?,
        value: value.ok_or("this entry has no value")?,
        lease: lease.ok_or("\"lease\" is not the ID of a lease")?,
        line,
    })
}

fn text(fields: &Fields, name: &str) -> Result<Option<Bytes>, String> {
    match fields.get(name) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(Bytes::from(text.clone()))),
        Some(_) => Err(format!("{name:?} must be a string in quotes")),
    }
}

fn decoded(fields: &Fields, name: &str) -> Result<Option<Bytes>, String> {
    let bytes = text(fields, name)?.map(|text| STANDARD.decode(text).map(Bytes::from));
    bytes.transpose().map_err(|_| format!("{name:?} is not base64"))
}

/// The field `name` or `name_base64`.
fn either(fields: &Fields, name: &str) -> Result<Option<Bytes>, String> {
    match (text(fields, name)?, decoded(fields, &format!("{name}_base64"))?) {
        (Some(_), Some(_)) => Err(format!("there is both \"{name}\" and \"{name}_base64\"")),
        (text, decoded) => Ok(text.or(decoded)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::mvccpb::KeyValue;

    use super::*;
    use crate::commands::keys::export;

    fn entries(mut file: &[u8]) -> Result<Vec<Entry>, Flaw> {
        let mut all = Vec::new();
        read(&mut file, &mut |entry| {
            all.push(entry);
            Ok(())
        })?;
        Ok(all)
    }

    #[test]
    fn any_bytes_survive_an_export_in_every_encoding() {
        let mut samples: Vec<Bytes> = (0..=255).map(|byte| Bytes::from(vec![b'\\', byte])).collect();
        // One of the two has a surrogate pair across the end of a chunk.
        samples.push(format!("{0}x{0}", "🪨".repeat(17_000)).into());
        let mut expected = Vec::new();
        let mut file = "{\"keys\": [\r\n".to_owned();
        for (key, line) in samples.into_iter().zip(2..) {
            let pair = KeyValue { key: key.clone(), value: key, lease: -7, ..KeyValue::default() };
            file += &format!("{},\r\n", export::entry(&pair));
            expected.push(Entry { key: pair.key, value: pair.value, lease: -7, line });
        }
        for mark in ["", "\u{feff}"] {
            let file = format!("{mark}{file}]}}");
            let little: Vec<u8> = file.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = file.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [file.into_bytes(), little, big] {
                assert!(entries(&bytes).unwrap() == expected);
            }
        }
    }

    #[test]
    fn each_format_is_read_whole_or_not_at_all() {
        for (file, lease) in [
            (r#"{"keys": [{"value": "test", "key": "abcd", "lease": "10"}], "revision": 7}"#, 16),
            (
                r#"{"header":{"revision":2},"kvs":[{"key":"YWJjZA==","value":"dGVzdA==","lease":10}],"count":1}"#,
                10,
            ),
            (r#"[{"key": "abcd", "flags": 0, "value": "dGVzdA=="}]"#, 0),
        ] {
            let expected = Entry { key: "abcd".into(), value: "test".into(), lease, line: 1 };
            assert_eq!(entries(file.as_bytes()).unwrap(), [expected]);
            assert!((0..file.len()).all(|end| entries(&file.as_bytes()[..end]).is_err()));
            assert!(entries(file.repeat(2).as_bytes()).is_err());
        }
        assert!(entries(br#"{"header":{"revision":2}}"#).unwrap().is_empty());
        assert!(entries(br#"[{"key": "abcd", "value": "test"}]"#).is_err());
    }

    #[test]
    fn a_flaw_has_its_line() {
        for (entry, line, why) in [
            (&br#"{"key": "b", "value": 5},"#[..], 4, "must be a string"),
            (br#"{"key": "b", "vaule": ""},"#, 4, "unknown field \"vaule\""),
            (b"// b", 4, "no comments"),
            (br#"{"key": "b"},"#, 4, "no value"),
            (br#"{"key": "", "value": ""},"#, 4, "no key"),
            (br#"{"key": "b", "value": "x},"#, 4, "does not end"),
            (br#"{"key": "b", "value": "C:\dir"},"#, 4, "invalid escape"),
            (br#"{"key": "b", "value_base64": "?"},"#, 4, "not base64"),
            (br#"{"key": "b", "value": "", "value_base64": ""},"#, 4, "both"),
            (br#"{"key": "b", "value": "", "key": "d"},"#, 4, "twice"),
            (br#"{"key": "b", "value": ""}"#, 5, "`,` is missing"),
            (b"{\"key\": \"b\",\n\"value\": \"\xe9\"},", 5, "neither UTF-8"),
        ] {
            let head = b"{\"keys\": [\n{\"key\": \"a\",\n\"value\": \"\"},\n";
            let file = [&head[..], entry, b"\n{\"key\": \"c\", \"value\": \"\"}]}"].concat();
            let flaw = entries(&file).unwrap_err();
            assert!(flaw.line == line && flaw.why.contains(why), "{why}: {flaw:?}");
        }
    }
}
