//! Parses the three file formats of `import`. A file's outer shape, or the fields of its first entry, show
//! which format it has.
//!
//! | written by | shape | key | value |
//! |---|---|---|---|
//! | `cairn export` | `{"keys": […]}` | text, or `key_base64` | text, or `value_base64` |
//! | `etcdctl get -w json` | `{"header": …, "kvs": […]}`, or that list with its revisions | base64 | base64; absent if empty |
//! | `consul kv export`, `/v1/kv/?recurse` | `[…]`, with field names in either case | text | base64; null if empty |
//!
//! A *bare list* is a file that is only a JSON array. The field `flags` identifies such a list as Consul's,
//! but Consul does not require that field. A bare list without it could also have been cut out of a file in
//! one of the other two formats. [`ConsulEvidence`] decides whether the list is read as Consul's.

use std::collections::BTreeSet;
use std::io::Read;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value};

use super::scanner::{ParseError, Scanner};

const EXPECTED: &str = "expected the JSON of `cairn export`, `etcdctl get -w json` or `consul kv export`";

const AMBIGUOUS: &str = r#"cannot determine which fields of this list are base64. For plain keys and values, wrap the list in {"keys": [...]}. For base64 keys and values (etcdctl), wrap it in {"kvs": [...]}. For plain keys with base64 values (Consul), add "flags": 0 to the first entry"#;

/// The flags by which Consul's clients mark the keys of locks and of semaphores.
const CONSUL_LOCKS: [i128; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

/// The two names of the field in which `cairn export` records its prefix.
const PREFIX: [&str; 2] = ["prefix", "prefix_base64"];

/// A key in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The lease that the key had, or 0.
    pub(super) lease: i64,
    /// Whether the key belonged to a lock or an election.
    pub(super) is_lock: bool,
    /// The line of the file on which the entry begins.
    pub(super) line: u64,
}

/// What a file states about its keys as a whole.
#[derive(Default)]
pub(super) struct FileInfo {
    pub(super) prefix: Bytes,
    /// The revision of the export, which only `cairn export` records.
    pub(super) revision: Option<i64>,
    /// False for the output of `etcdctl get --keys-only`.
    pub(super) has_values: bool,
    /// Whether the file states that its range has more keys than it lists.
    pub(super) is_partial: bool,
    /// Remarks for the user about how the file was interpreted.
    pub(super) notes: BTreeSet<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Cairn,
    Etcdctl,
    Consul,
}

type Fields = Map<String, Value>;

/// The evidence that a bare list comes from Consul: a field that only Consul has, or else that all values are
/// base64-encoded text and the keys are not. Plain values such as `8080` and `true` are valid base64, but do
/// not decode to text.
#[derive(Default)]
struct ConsulEvidence {
    /// Whether an entry has a field that only Consul writes.
    has_own_field: bool,
    /// Whether an entry has a key that is not valid base64.
    has_plain_key: bool,
    /// The first line whose key is base64-encoded text.
    encoded_key: Option<u64>,
    /// The first line whose value does not decode to text.
    binary_value: Option<u64>,
}

impl ConsulEvidence {
    fn add(&mut self, entry: &Entry) {
        let is_text = |bytes: &[u8]| {
            str::from_utf8(bytes)
                .is_ok_and(|text| text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace()))
        };
        match STANDARD.decode(&entry.key) {
            Ok(key) => self.encoded_key = self.encoded_key.or(is_text(&key).then_some(entry.line)),
            Err(_) => self.has_plain_key = true,
        }
        self.binary_value = self.binary_value.or((!is_text(&entry.value)).then_some(entry.line));
    }
}

type Visit<'a> = &'a mut dyn FnMut(Entry) -> Result<(), String>;

/// Reads a list of entries. `format` is `None` if the list is the whole file; its first entry then decides
/// the format.
fn list(
    scanner: &mut Scanner<'_>,
    mut format: Option<Format>,
    info: &mut FileInfo,
    visit: Visit<'_>,
) -> Result<(), ParseError> {
    let mut evidence = ConsulEvidence::default();
    scanner.list(*b"[]", |scanner| {
        let line = scanner.line;
        let parse_error = |why: String| ParseError { line, why };
        let Value::Object(mut fields) = scanner.value()? else {
            return Err(parse_error("an entry must be an object with a key and a value".into()));
        };
        let has_revision =
            || ["create_revision", "mod_revision"].iter().any(|name| fields.contains_key(*name));
        let format =
            *format.get_or_insert_with(|| if has_revision() { Format::Etcdctl } else { Format::Consul });
        if format == Format::Consul {
            for (name, value) in std::mem::take(&mut fields) {
                if fields.insert(name.to_ascii_lowercase(), value).is_some() {
                    return Err(parse_error("this entry has the same field twice".into()));
                }
            }
            evidence.has_own_field |= fields.contains_key("flags") || fields.contains_key("modifyindex");
        }
        let mut entry = entry(&fields, format, line, info);
        if format == Format::Consul && !evidence.has_own_field {
            entry = entry.inspect(|entry| evidence.add(entry)).map_err(|why| format!("{why}; {AMBIGUOUS}"));
        }
        entry.and_then(&mut *visit).map_err(parse_error)
    })?;
    if format == Some(Format::Consul) && !evidence.has_own_field {
        // The list may be from another format if a value is not base64-encoded text, or if all keys are valid
        // base64 and one decodes to text.
        if let Some(line) = evidence.binary_value.or(evidence.encoded_key.filter(|_| !evidence.has_plain_key))
        {
            return Err(ParseError { line, why: AMBIGUOUS.into() });
        }
        info.notes.insert("the list is read as a Consul export, so its values are decoded from base64");
    }
    Ok(())
}

/// Passes each key of a file to `visit`.
pub(super) fn read(input: &mut dyn Read, visit: Visit<'_>) -> Result<FileInfo, ParseError> {
    let mut scanner = Scanner::new(input);
    let mut info = FileInfo::default();
    let mut listed = 0;
    let mut counted = |entry| {
        listed += 1;
        visit(entry)
    };
    let mut entries = |scanner: &mut Scanner<'_>, format| list(scanner, format, &mut info, &mut counted);
    let mut outer = Fields::new();
    match scanner.peek()? {
        Some(b'[') => entries(&mut scanner, None)?,
        Some(b'{') => {
            scanner.list(*b"{}", |scanner| {
                let name = scanner.value()?;
                scanner.require(b':')?;
                let name = name.as_str().unwrap_or_default();
                let value = match name {
                    "keys" => entries(scanner, Some(Format::Cairn)).map(|()| Value::Null),
                    "kvs" => entries(scanner, Some(Format::Etcdctl)).map(|()| Value::Null),
                    "prefix" | "prefix_base64" | "revision" | "header" | "count" | "more" => scanner.value(),
                    _ => Err(scanner.parse_error(format!("unknown field {name:?}; {EXPECTED}"))),
                };
                outer.insert(name.to_owned(), value?);
                // An invalid prefix is reported here, while the line is known.
                either(&outer, PREFIX).map(drop).map_err(|why| scanner.parse_error(why))
            })?;
            if !["keys", "kvs", "header"].into_iter().any(|name| outer.contains_key(name)) {
                return Err(scanner.parse_error(EXPECTED));
            }
        }
        Some(b'n') if scanner.value().is_ok_and(|value| value.is_null()) => {
            info.notes.insert("the file is `null`, which `jq .kvs` prints if it finds no keys");
        }
        Some(byte) => {
            return Err(scanner
                .parse_error(format!("the file begins with {}; {EXPECTED}", go_compat::quote(&[byte]))));
        }
        None => return Err(scanner.parse_error("the file is empty")),
    }
    if scanner.peek()?.is_some() {
        return Err(scanner.parse_error("there is text after the end of the export"));
    }
    if !outer.contains_key("kvs") && !outer.contains_key("keys") && integer(outer.get("count")) > Some(0) {
        return Err(
            scanner.parse_error("the file has only a count and no keys; export again without --count-only")
        );
    }
    info.is_partial =
        outer.get("more") == Some(&Value::Bool(true)) || integer(outer.get("count")) > Some(listed);
    info.prefix = either(&outer, PREFIX).ok().flatten().unwrap_or_default();
    info.revision = outer.get("revision").and_then(Value::as_i64);
    Ok(info)
}

fn entry(fields: &Fields, format: Format, line: u64, info: &mut FileInfo) -> Result<Entry, String> {
    let known: &[&str] = match format {
        Format::Cairn => &["key", "value", "lease", "key_base64", "value_base64"],
        Format::Etcdctl => &["key", "value", "lease", "create_revision", "mod_revision", "version"],
        Format::Consul => &[
            "key",
            "value",
            "flags",
            "namespace",
            "partition",
            "session",
            "lockindex",
            "createindex",
            "modifyindex",
        ],
    };
    if let Some(name) = fields.keys().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("unknown field {name:?}; an entry can have {}", known.join(", ")));
    }
    let is_null = fields.get("value").is_some_and(Value::is_null);
    let (key, value) = match format {
        Format::Cairn => (either(fields, ["key", "key_base64"])?, either(fields, ["value", "value_base64"])?),
        Format::Etcdctl if is_null => (decoded(fields, "key")?, None),
        Format::Etcdctl => (decoded(fields, "key")?, decoded(fields, "value")?),
        Format::Consul if is_null => (text(fields, "key")?, Some(Bytes::new())),
        Format::Consul => (text(fields, "key")?, decoded(fields, "value")?),
    };
    info.has_values |= value.is_some();
    let key = key.filter(|key| !key.is_empty()).ok_or("this entry has no key")?;
    let value = value.or((format == Format::Etcdctl).then(Bytes::new)).ok_or("this entry has no value")?;
    let lease = match (fields.get("lease"), format) {
        (Some(Value::String(id)), Format::Cairn) => u64::from_str_radix(id, 16).ok().map(u64::cast_signed),
        (id, _) => integer(id).map(|id| id.clamp(i64::MIN.into(), i64::MAX.into()) as i64),
    };
    let lease = lease.ok_or("the field \"lease\" is not a valid lease ID")?;
    let flags = integer(fields.get("flags"));
    let is_lock = lease != 0 && names_lease(&key, lease)
        || fields.get("session").and_then(Value::as_str).is_some_and(|session| !session.is_empty())
        || flags.is_some_and(|flags| {
            flags != 0 && CONSUL_LOCKS.iter().any(|exact| is_rounded_from(flags, *exact))
        });
    if flags != Some(0) && !is_lock {
        info.notes.insert("Consul's flags are not imported");
    }
    Ok(Entry { key, value, lease, is_lock, line })
}

/// Reads an integer field, which is 0 if it is absent. etcd's JSON gateway writes 64-bit numbers as strings,
/// and some tools write them as floats with an exponent.
fn integer(field: Option<&Value>) -> Option<i128> {
    match field {
        None | Some(Value::Null) => Some(0),
        Some(Value::String(number)) => number.parse().ok(),
        Some(number) => number.as_i64().map(i128::from).or(number.as_f64().map(|rounded| rounded as i128)),
    }
}

/// Whether the number `found` in a file equals `exact`, or is `exact` as rounded by a tool such as jq, which
/// prints a float with 14 digits or more.
fn is_rounded_from(found: i128, exact: i128) -> bool {
    // A rounded number either ends in a decimal zero, or is exactly the value of a float.
    let may_be_rounded = found % 10 == 0 || found as f64 as i128 == found;
    found == exact || may_be_rounded && found.abs_diff(exact) <= exact.unsigned_abs() / 10_u128.pow(13)
}

/// Whether `key` is the key of a lock, and its last path segment is `lease` in hexadecimal. `lease` comes
/// from the file, where it may be rounded.
fn names_lease(key: &[u8], lease: i64) -> bool {
    let name = key.rsplit(|byte| *byte == b'/').next().and_then(|name| str::from_utf8(name).ok());
    let named = name.and_then(|name| i64::from_str_radix(name, 16).ok());
    named.is_some_and(|named| is_rounded_from(lease.into(), named.into()) && api::undo::is_lock(key, named))
}

fn string<'a>(fields: &'a Fields, name: &str) -> Result<Option<&'a str>, String> {
    match fields.get(name) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(_) => Err(format!("the field {name:?} must be a string in quotes")),
    }
}

fn text(fields: &Fields, name: &str) -> Result<Option<Bytes>, String> {
    Ok(string(fields, name)?.map(|text| Bytes::copy_from_slice(text.as_bytes())))
}

fn decoded(fields: &Fields, name: &str) -> Result<Option<Bytes>, String> {
    let bytes = string(fields, name)?.map(|text| STANDARD.decode(text).map(Bytes::from));
    bytes.transpose().map_err(|_| format!("the field {name:?} is not base64"))
}

/// Reads a value that is given either as text in the field `plain`, or as base64 in the field `encoded`.
fn either(fields: &Fields, [plain, encoded]: [&str; 2]) -> Result<Option<Bytes>, String> {
    match (text(fields, plain)?, decoded(fields, encoded)?) {
        (Some(_), Some(_)) => {
            Err(format!("both \"{plain}\" and \"{encoded}\" are given; remove one of the two fields"))
        }
        (text, decoded) => Ok(text.or(decoded)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::mvccpb::KeyValue;

    use super::*;
    use crate::base::output::Printer;
    use crate::commands::keys::export;

    fn entries(mut file: &[u8]) -> Result<Vec<Entry>, ParseError> {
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
            let mut out = Printer::new();
            export::entry(&pair, &mut out);
            file += &format!("{},\r\n", String::from_utf8(out.buffer).unwrap());
            expected.push(Entry { key: pair.key, value: pair.value, lease: -7, is_lock: false, line });
        }
        for mark in ["", "\u{feff}"] {
            let file = format!("{mark}{file}]}}");
            let little: Vec<u8> = file.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = file.encode_utf16().flat_map(u16::to_be_bytes).collect();
            assert!(entries(file.as_bytes()).unwrap() == expected);
            for bytes in [little, big] {
                match mark {
                    "" => assert!(entries(&bytes).unwrap_err().why.contains("without a byte-order mark")),
                    _ => assert!(entries(&bytes).unwrap() == expected),
                }
            }
        }
    }

    #[test]
    fn invalid_utf16_is_refused_at_every_position() {
        let file =
            Vec::from_iter("\u{feff}{\"keys\": [\n{\"key\": \"a\", \"value\": \"b\"}]}\n".encode_utf16());
        let bytes = |units: &[u16]| Vec::from_iter(units.iter().flat_map(|unit| unit.to_le_bytes()));
        assert_eq!(entries(&bytes(&file)).unwrap().len(), 1);
        assert!(entries(&[bytes(&file), vec![b' ']].concat()).is_err(), "half a unit at the end");
        for at in 1..=file.len() {
            for surrogate in [0xd800, 0xdc00] {
                let parse_error =
                    entries(&bytes(&[&file[..at], &[surrogate], &file[at..]].concat())).unwrap_err();
                assert_eq!(
                    parse_error.line,
                    file[..at].split(|unit| *unit == 10).count() as u64,
                    "{at}: {parse_error:?}"
                );
            }
        }
    }

    #[test]
    fn each_format_is_parsed_and_truncated_files_are_refused() {
        for (file, lease) in [
            (r#"{"keys": [{"value": "test", "key": "abcd", "lease": "10"}], "revision": 7}"#, 16),
            (
                r#"{"header":{"revision":2},"kvs":[{"key":"YWJjZA==","value":"dGVzdA==","lease":10}],"count":1}"#,
                10,
            ),
            (r#"[{"key": "abcd", "flags": 0, "value": "dGVzdA=="}]"#, 0),
            (r#"[{"key": "abcd", "value": "dGVzdA=="}]"#, 0),
            (
                r#"[{"LockIndex":0,"Key":"abcd","Flags":0,"Value":"dGVzdA==","CreateIndex":5,"ModifyIndex":5}]"#,
                0,
            ),
            (r#"[{"key": "YWJjZA==", "mod_revision": "2", "value": "dGVzdA==", "lease": "10"}]"#, 10),
        ] {
            let expected = Entry { key: "abcd".into(), value: "test".into(), lease, is_lock: false, line: 1 };
            assert_eq!(entries(file.as_bytes()).unwrap(), [expected]);
            assert!((0..file.len()).all(|end| entries(&file.as_bytes()[..end]).is_err()));
            assert!(entries(file.repeat(2).as_bytes()).is_err());
        }
        assert!(entries(br#"{"header":{"revision":2}}"#).unwrap().is_empty());
        assert!(entries(br#"{"header":{"revision":2},"count":3}"#).is_err());
        assert!(entries(b"null\n").unwrap().is_empty());
        assert!(entries(b"name: a\n").is_err());
    }

    #[test]
    fn the_fields_more_and_count_mark_a_partial_file() {
        for keys in 0..3 {
            let list = vec![r#"{"key":"YQ==","value":"YQ=="}"#; keys].join(",");
            for (count, more) in (0..4).flat_map(|count| [(count, false), (count, true)]) {
                for file in [
                    format!(r#"{{"kvs":[{list}],"more":{more},"count":{count}}}"#),
                    format!(r#"{{"count":"{count}","more":{more},"kvs":[{list}]}}"#),
                ] {
                    let info = read(&mut file.as_bytes(), &mut |_| Ok(())).unwrap();
                    assert_eq!(info.is_partial, more || count > keys, "{file}");
                }
            }
        }
    }

    #[test]
    fn an_ambiguous_list_is_refused() {
        for (key, value) in [("/port", "8080"), ("/mode", "on"), ("L2E=", "b24=")] {
            let entry = format!(r#"{{"key": "{key}", "value": "{value}"}}"#);
            assert!(entries(format!("[{entry}]").as_bytes()).unwrap_err().why.ends_with(AMBIGUOUS));
            let marked = format!(r#"[{entry}, {{"Key": "folder/", "Flags": 0, "Value": null}}]"#);
            assert_eq!(entries(marked.as_bytes()).is_ok(), value != "on");
        }
    }

    #[test]
    fn locks_are_recognized_also_by_rounded_numbers() {
        let id = 7_587_869_165_432_101_899_i64;
        let key = STANDARD.encode(format!("/lock/{id:x}"));
        for (fields, is_lock) in [
            (r#""mod_revision": 2, "lease": 7587869165432101899"#, true),
            (r#""mod_revision": 2, "lease": 7587869165432102000"#, true),
            (r#""mod_revision": 2, "lease": 7.5878691654321e+18"#, true),
            (r#""mod_revision": 2, "lease": 7587869165432101897"#, false),
            (r#""mod_revision": 2, "lease": 7587869165000000000"#, false),
            (r#""mod_revision": 2"#, false),
            (r#""flags": 3304740253564472344"#, true),
            (r#""flags": 3304740253564472300"#, true),
            (r#""flags": 16210313421097356768"#, true),
            (r#""Flags": 0, "Session": "adf4238a""#, true),
            (r#""Flags": 42, "Session": "", "LockIndex": 1"#, false),
        ] {
            let file = format!(r#"[{{"key": "{key}", "value": "", {fields}}}]"#);
            assert_eq!(entries(file.as_bytes()).unwrap()[0].is_lock, is_lock, "{fields}");
        }
    }

    #[test]
    fn a_parse_error_has_its_line_number() {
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
            let parse_error = entries(&file).unwrap_err();
            assert!(parse_error.line == line && parse_error.why.contains(why), "{why}: {parse_error:?}");
        }
    }
}
