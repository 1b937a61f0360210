//! Reads `--config-file`: a YAML mapping of flags, some of them in sections.
//!
//! A file that etcd accepts is never read differently here: it either has the same meaning, or is refused
//! with an error that names the line (`tree.rs`). Values that etcd rejects are accepted if their meaning is
//! clear (`value.rs`). Keys are case-insensitive, and a key without a value counts as absent. An unknown key
//! causes only a warning, since etcd ignores it. In the sections for certificates and passwords it is an
//! error, since access would not be restricted as intended.

mod text;
mod tree;
pub(super) mod value;

use crate::flags::{self, Flag, Given, nearest::nearest, retired::Retired};
use crate::note::{Ignored, Level, Note};
use tree::{Data, Documents, Entry, Node};

/// The paths of the keys whose value is a section.
const SECTIONS: [&str; 7] = [
    CLIENT,
    PEER,
    "socket-options",
    "discovery-config",
    "discovery-config.client",
    "discovery-config.client.secure",
    "discovery-config.client.auth",
];

/// The sections that restrict access. Unknown keys in them are errors.
const SECURE: [&str; 4] = [CLIENT, PEER, "discovery-config.client.secure", "discovery-config.client.auth"];

const CLIENT: &str = "client-transport-security";
const PEER: &str = "peer-transport-security";

/// Keys that etcd's sample files had up to version 3.3. etcd now ignores them, so they are not errors.
const WITHOUT_EFFECT: [&str; 2] = ["client-transport-security.ca-file", "peer-transport-security.ca-file"];

/// The keys in sections other than those for certificates, by path, with their flags.
const IN_SECTIONS: [(&str, &str); 19] = [
    ("socket-options.reuse-port", "socket-reuse-port"),
    ("socket-options.reuse-address", "socket-reuse-address"),
    ("discovery-config.token", "discovery-token"),
    ("discovery-config.client.endpoints", "discovery-endpoints"),
    ("discovery-config.client.request-timeout", "discovery-request-timeout"),
    ("discovery-config.client.dial-timeout", "discovery-dial-timeout"),
    ("discovery-config.client.keepalive-time", "discovery-keepalive-time"),
    ("discovery-config.client.keepalive-timeout", "discovery-keepalive-timeout"),
    ("discovery-config.client.max-request-bytes", "discovery-max-request-bytes"),
    ("discovery-config.client.max-recv-bytes", "discovery-max-recv-bytes"),
    ("discovery-config.client.secure.cert", "discovery-cert"),
    ("discovery-config.client.secure.key", "discovery-key"),
    ("discovery-config.client.secure.cacert", "discovery-cacert"),
    ("discovery-config.client.secure.server-name", "discovery-server-name"),
    ("discovery-config.client.secure.insecure-transport", "discovery-insecure-transport"),
    ("discovery-config.client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
    ("discovery-config.client.auth.username", "discovery-user"),
    ("discovery-config.client.auth.password", "discovery-password"),
    ("discovery-config.client.auth.token", "discovery-auth-token"),
];

/// The keys of the two sections for certificates, each with its flag for clients and its flag for peers.
const CERTIFICATES: [(&str, &str, &str); 11] = [
    ("cert-file", "cert-file", "peer-cert-file"),
    ("key-file", "key-file", "peer-key-file"),
    ("client-cert-file", "client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "client-key-file", "peer-client-key-file"),
    ("client-cert-auth", "client-cert-auth", "peer-client-cert-auth"),
    ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
    ("auto-tls", "auto-tls", "peer-auto-tls"),
    ("allowed-cn", "client-cert-allowed-cn", "peer-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    (
        "skip-client-san-verification",
        "client-skip-client-san-verification",
        "peer-skip-client-san-verification",
    ),
    // Only Cairn has this key; etcd's file cannot set the two flags.
    ("crl-file", "client-crl-file", "peer-crl-file"),
];

const LATER_DOCUMENTS_IGNORED: &str =
    "settings after the line `---` are ignored, because only the first YAML document is read";

/// Parses the file. `path` is for messages.
///
/// # Errors
/// The file is not valid YAML, a value is invalid, or a key in a section for certificates or passwords is
/// unknown.
pub(crate) fn read(path: &str, bytes: &[u8], notes: &mut Vec<Note>) -> Result<Given, String> {
    let in_file = |(line, message)| format!("{path}, line {line}: {message}");
    let text = text::decode(bytes).map_err(in_file)?;
    let mut documents = Documents::new(&text);
    let mut reader = Reader { given: Given::default(), notes };
    let Some(root) = documents.next().map_err(in_file)? else { return Ok(reader.given) };
    reader.document(&root).map_err(in_file)?;
    while let Some(other) =
        documents.next().or_else(|fault| reader.unparsed(&text, &root, fault)).map_err(in_file)?
    {
        reader.ignore_later_document(&other).map_err(in_file)?;
    }
    Ok(reader.given)
}

/// A line of the file, and what is wrong there.
type Fault = tree::Fault;

struct Reader<'a> {
    given: Given,
    notes: &'a mut Vec<Note>,
}

impl Reader<'_> {
    fn document(&mut self, root: &Node) -> Result<(), Fault> {
        match &root.data {
            Data::Null => Ok(()),
            Data::Map(entries) => self.section("", entries),
            Data::Scalar(text) if text.contains('\u{a0}') => Err((
                root.line,
                "no settings found; replace the non-breaking space (U+00A0) with a normal space".to_owned(),
            )),
            Data::Scalar(text) if text.contains(':') => Err((
                root.line,
                "no settings found; put a space after the colon of each key, as in `name: a`".to_owned(),
            )),
            _ => Err((root.line, "no settings found; expected lines such as `name: a`".to_owned())),
        }
    }

    /// Warns of a second document, which etcd ignores too.
    fn ignore_later_document(&mut self, root: &Node) -> Result<(), Fault> {
        let entries = match &root.data {
            Data::Null => return Ok(()),
            Data::Map(entries) => entries.as_slice(),
            _ => &[],
        };
        if let Some(entry) = entries.iter().find(|entry| SECURE.contains(&entry.key.as_str())) {
            return Err((
                entry.line,
                format!("{}: {LATER_DOCUMENTS_IGNORED}; remove the line `---`", entry.name),
            ));
        }
        self.notes.push(Note::new(Level::Warn, LATER_DOCUMENTS_IGNORED).with("line", root.line));
        Ok(())
    }

    /// Handles a syntax error. If it lies after the first document, which is all that etcd parses, this only
    /// warns and stops reading. Otherwise it returns the error.
    fn unparsed<T>(&mut self, text: &str, first: &Node, fault: Fault) -> Result<Option<T>, Fault> {
        let is_end = |line: &str| matches!(line.split([' ', '\t']).next(), Some("---" | "..."));
        // The numbered lines from the marker that ends the first document on. `fault.0` is the line of the
        // error.
        let mut rest = (1..).zip(text.lines()).skip_while(|(at, line)| *at <= first.line || !is_end(line));
        let Some((end, _)) = rest.next().filter(|(end, _)| *end <= fault.0) else { return Err(fault) };
        // Settings for TLS must not be ignored.
        if rest.any(|(_, line)| [CLIENT, PEER].iter().any(|section| line.to_lowercase().starts_with(section)))
        {
            return Err(fault);
        }
        self.notes
            .push(Note::new(Level::Warn, LATER_DOCUMENTS_IGNORED).with("line", end).text("error", &fault.1));
        Ok(None)
    }

    /// Reads the keys of the section at `path`, which is empty for the top level.
    fn section(&mut self, path: &str, entries: &[Entry]) -> Result<(), Fault> {
        for entry in entries {
            let path = if path.is_empty() { entry.key.clone() } else { format!("{path}.{}", entry.key) };
            self.entry(&path, entry)?;
        }
        Ok(())
    }

    /// Reads one key, whose dotted path is `path`.
    fn entry(&mut self, path: &str, entry: &Entry) -> Result<(), Fault> {
        let wrong = |message: String| (entry.line, format!("{path}: {message}"));
        let is_secure = SECURE.iter().any(|section| path.starts_with(section));
        // The same key had another value on the earlier line `first`.
        if let Some(first) = entry.replaced {
            if is_secure {
                return Err(wrong(format!(
                    "conflicts with the value on line {first}; remove one of the two"
                )));
            }
            let message = "duplicate key in the configuration file; using the last value";
            self.notes.push(
                Note::new(Level::Warn, message).text("key", path).with("lines", vec![first, entry.line]),
            );
        }
        match &entry.value.data {
            Data::Null => Ok(()),
            Data::Map(entries) if SECTIONS.contains(&path) => self.section(path, entries),
            _ if SECTIONS.contains(&path) => {
                Err(wrong("expected a section of indented `key: value` lines".to_owned()))
            }
            _ => match flag(path) {
                Some(flag) => self.set(flag, path, entry).map_err(wrong),
                None if WITHOUT_EFFECT.contains(&path) => {
                    self.without_effect(path, entry);
                    Ok(())
                }
                None if is_secure => Err(wrong(format!("no such key{}", hint(path)))),
                None if Retired::find(path).is_some() => self.retired(path, entry).map_err(wrong),
                None => self.unknown(path, entry).map_err(wrong),
            },
        }
    }

    fn set(&mut self, flag: &'static Flag, path: &str, entry: &Entry) -> Result<(), String> {
        let Some(value) = value::read(flag, &entry.value)? else { return Ok(()) };
        // A bare number for a duration counts nanoseconds, and this one is below a millisecond.
        if value::is_tiny(flag, &entry.value) {
            let message = "a duration without a unit is read as nanoseconds; add a unit, as in 30s";
            self.notes.push(Note::new(Level::Warn, message).text("key", path).with("line", entry.line));
        }
        if let Some(section) = misplaced(path) {
            if self.given.has(flag.name) && self.given.value(flag) != value {
                return Err(format!(
                    "conflicts with the value in the section {section}; remove one of the two"
                ));
            }
            let message = "a key is outside its section, so etcd would ignore it, but Cairn uses it; move \
                the key into the section";
            self.notes.push(Note::new(Level::Warn, message).text("key", path).text("section", section));
        }
        self.given.set(flag, value);
        self.given.set_line(flag, entry.line);
        Ok(())
    }

    /// Warns of a key in [`WITHOUT_EFFECT`], unless its value is empty.
    fn without_effect(&mut self, path: &str, entry: &Entry) {
        if entry.value.data != Data::Scalar(String::new()) {
            let message = "this key has no effect since etcd 3.4; use trusted-ca-file instead";
            self.notes.push(Note::new(Level::Warn, message).text("key", path).with("line", entry.line));
        }
    }

    /// Reads a key that etcd 3.4 to 3.6 had and 3.7 has removed. The value goes to the flag or gate that
    /// replaces the key, unless that replacement is set already.
    fn retired(&mut self, path: &str, entry: &Entry) -> Result<(), String> {
        let Some(retired) = Retired::find(path) else { return Ok(()) };
        self.notes.push(retired.note(path).with("line", entry.line));
        match retired {
            _ if retired.is_given(&self.given) => Ok(()),
            Retired::Renamed(flag) => self.set(flag, path, entry),
            _ => {
                let Some(value) = value::switch(&entry.value) else { return Ok(()) };
                retired.set(&mut self.given, &value.to_string())
            }
        }
    }

    /// Warns of an unknown key outside of the [`SECURE`] sections. A misspelled name of such a section is an
    /// error.
    fn unknown(&mut self, path: &str, entry: &Entry) -> Result<(), String> {
        if let Some(section) = nearest(path, SECURE) {
            return Err(format!("no such section; did you mean {section}?"));
        }
        // Keys that begin with `x-` conventionally hold mappings that other keys reuse with YAML's `<<`, so
        // they cause no warning.
        if !path.starts_with("x-") {
            let message = format!("unknown key in the configuration file{}", hint(path));
            let note = Note::new(Level::Warn, &message).text("key", path).with("line", entry.line);
            self.notes
                .push(Note { ignored: Some(Ignored { setting: path.to_owned(), reason: None }), ..note });
        }
        Ok(())
    }
}

/// The flag of a key.
fn flag(path: &str) -> Option<&'static Flag> {
    // `find_in_file` finds the settings that exist only in the file. A flag `is_gone` if etcd rejects it.
    let by_name =
        |name| flags::find(name).or_else(|| flags::find_in_file(name)).filter(|flag| !flag.is_gone());
    let certificates = |key: &str, is_peer| {
        let prefix = if is_peer { "peer-" } else { "client-" };
        let (_, client, peer) = CERTIFICATES.iter().find(|(known, client, peer)| {
            let flag = if is_peer { peer } else { client };
            // The name of the flag is accepted too, with or without the prefix that the section implies.
            *known == key || *flag == key || flag.strip_prefix(prefix) == Some(key)
        })?;
        by_name(if is_peer { peer } else { client })
    };
    match path.split_once('.') {
        Some((CLIENT, key)) => certificates(key, false),
        Some((PEER, key)) => certificates(key, true),
        Some(_) => by_name(IN_SECTIONS.iter().find(|(known, _)| *known == path)?.1),
        None if matches!(path, "config-file" | "help" | "version") => None,
        None => by_name(path),
    }
}

/// If `path` is a top-level key that belongs in a section, returns that section.
fn misplaced(path: &str) -> Option<&'static str> {
    let is = |flag: &str| flag == path;
    if CERTIFICATES.iter().any(|(_, client, _)| is(client)) {
        Some(CLIENT)
    } else if CERTIFICATES.iter().any(|(_, _, peer)| is(peer)) {
        Some(PEER)
    } else {
        let (path, _) = IN_SECTIONS.iter().find(|(_, flag)| is(flag))?;
        SECTIONS.into_iter().rfind(|section| path.starts_with(section))
    }
}

/// A suggestion for an unknown key.
fn hint(path: &str) -> String {
    let (section, key) = path.rsplit_once('.').unwrap_or(("", path));
    let known: Vec<&str> = match section {
        // The first four sections are those at the top level.
        "" => flags::FLAGS.iter().map(|flag| flag.name).chain(SECTIONS.into_iter().take(4)).collect(),
        CLIENT | PEER => CERTIFICATES.iter().map(|(known, _, _)| *known).collect(),
        _ => {
            IN_SECTIONS.iter().filter_map(|(path, _)| path.strip_prefix(section)?.strip_prefix('.')).collect()
        }
    };
    match nearest(key, known) {
        Some(known) => format!("; did you mean {known}?"),
        None if !section.is_empty() && flag(key).is_some() => {
            "; it belongs at the top level of the file, outside this section".to_owned()
        }
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// The value of a flag in a file, and the number of warnings.
    fn given(file: &str, name: &str) -> Result<(flags::Value, usize), String> {
        let mut notes = Vec::new();
        let given = read("c.yml", file.as_bytes(), &mut notes)?;
        let flag = flags::find(name).or_else(|| flags::find_in_file(name)).unwrap();
        assert!(given.has(name), "{file}");
        let warnings = notes.iter().filter(|note| note.level == Level::Warn).count();
        Ok((given.value(flag), warnings))
    }

    #[track_caller]
    fn check(cases: &[(&str, &str, &str, usize)]) {
        for &(file, name, value, warnings) in cases {
            let flag = flags::find(name).or_else(|| flags::find_in_file(name)).unwrap();
            let expected = flag.kind.parse(value).unwrap();
            assert_eq!(given(file, name), Ok((expected, warnings)), "{file}");
        }
    }

    #[test]
    fn an_error_is_ignored_after_the_first_document_and_else_names_its_line() {
        for rest in
            ["{{ extra }}", "a: [", "\ta: b", "a: *b", "\"a", "{a:, b:}", "a: b: c", "%", "@a", "- a\nb: c"]
        {
            for (begin, end) in [("", "---"), ("---\n", "--- # more"), ("# a\n", "..."), ("", "...\n---")] {
                check(&[(&format!("{begin}name: a\n{end}\n{rest}\n"), "name", "a", 1)]);
            }
        }
        for (file, line) in [
            ("name: a\nclient-transport-security: {cert-file:, key-file:}\n", 2),
            ("name: a\ndata-dir: \"\\'\"\n---\n", 2),
            ("---\n  name: a\ndata-dir: b\n---\n", 3),
            ("name: a\n---\n@a\nclient-transport-security: {client-cert-auth: true}\n", 3),
        ] {
            let refused = given(file, "name").unwrap_err();
            assert!(refused.starts_with(&format!("c.yml, line {line}: ")), "{file}: {refused}");
        }
    }

    /// Each of these files means the same to etcd's reader.
    #[test]
    fn files_are_read_as_etcd_reads_them() {
        check(&[
            ("quota-backend-bytes: 8.589934592e+09", "quota-backend-bytes", "8589934592", 0),
            ("quota-backend-bytes: 8_589_934_592", "quota-backend-bytes", "8589934592", 0),
            ("quota-backend-bytes: 0x200000000", "quota-backend-bytes", "8589934592", 0),
            ("quota-backend-bytes: -1", "quota-backend-bytes", "-1", 0),
            ("snapshot-count: 010000", "snapshot-count", "4096", 0),
            ("snapshot-count: 0b11", "snapshot-count", "3", 0),
            ("snapshot-count: 08", "snapshot-count", "8", 0),
            ("snapshot-count: +5", "snapshot-count", "5", 0),
            ("snapshot-count: 5.0 # five", "snapshot-count", "5", 0),
            ("name: a\nclient-transport-security: {cert-file: , key-file: }", "name", "a", 0),
            ("pre-vote: Off", "pre-vote", "false", 0),
            ("name: a\n---\n", "name", "a", 0),
            ("---\nname: a\n...\n", "name", "a", 0),
            ("name: a\n---\nname: b\n", "name", "a", 1),
            ("name: a\r\nwal-dir: b\r\n", "name", "a", 0),
            ("name: a\nname: a\n", "name", "a", 0),
            ("name: a\nname: b\n", "name", "b", 1),
            ("{\"name\": \"a\", \"wal-dir\": \"b\"}", "name", "a", 0),
            ("x-a: &a b\nname: *a", "name", "b", 0),
            ("x-a: &a {name: b}\n<<: *a", "name", "b", 0),
            // The last value counts, merged or not.
            ("x-a: &a {name: b}\n<<: *a\nname: c", "name", "c", 0),
            ("x-a: &a {name: b}\nname: c\n<<: *a", "name", "b", 1),
            // The first of several merged mappings takes precedence.
            ("x-a: &a {name: b}\nx-b: &b {name: c}\n<<: [*a, *b]", "name", "b", 0),
            ("grpc-keepalive-interval: 30000000000", "grpc-keepalive-interval", "30s", 0),
            // A tag includes the comma behind it. Elsewhere, `!` is an ordinary character.
            ("cipher-suites: [a, !RC4, b]", "cipher-suites", "a,b", 0),
            ("cipher-suites: [a!, '!b', \"!c\", !!str d]", "cipher-suites", "a!,!b,!c,d", 0),
            ("name: a!b,c", "name", "a!b,c", 0),
            ("name: !<tag:yaml.org,2002:str> a", "name", "a", 0),
            // YAML 1.2 forbids these.
            ("name: \"a\"# comment", "name", "a", 0),
            ("cipher-suites: [\n\ta,\n\tb\n]", "cipher-suites", "a,b", 0),
            ("cipher-suites: [\na,\nb\n]", "cipher-suites", "a,b", 0),
            ("name: 'a\nb'", "name", "a b", 0),
            // The last line needs no line break.
            ("name: |\n  ü!,", "name", "ü!,", 0),
            ("name: >-\r\n  a\r\n  b", "name", "a b", 0),
            ("name: |\n  a\n", "name", "a\n", 0),
            ("name: |\n  a\n ", "name", "a\n", 0),
            ("name: |\n  ü!,\n#", "name", "ü!,\n", 0),
            ("name: \"a\\n\"", "name", "a\n", 0),
        ]);
    }

    #[test]
    fn no_short_text_causes_a_panic() {
        let tags = ("x-a: [", ["!", ",", "<", ">", "a", " ", "'", "]"]);
        let ends = ("x-a: ", ["|\n ", ">", "\"", "\\", "a", " ", "\n", "\r"]);
        for (start, parts) in [tags, ends] {
            for number in 0..parts.len().pow(4) {
                let chosen = (0..4).map(|digit| parts[number / parts.len().pow(digit) % parts.len()]);
                let file = format!("{start}{}", chosen.collect::<String>());
                if let Err(message) = read("c.yml", file.as_bytes(), &mut Vec::new()) {
                    assert!(message.starts_with("c.yml, line "), "{file}: {message}");
                }
            }
        }
    }

    #[test]
    fn unambiguous_values_of_another_type_are_accepted() {
        check(&[
            ("name: 7", "name", "7", 0),
            ("name: 1e3", "name", "1e3", 0),
            ("name: yes", "name", "yes", 0),
            ("auto-compaction-retention: 1000", "auto-compaction-retention", "1000", 0),
            ("auto-compaction-retention: 1e+06", "auto-compaction-retention", "1000000", 0),
            ("auto-compaction-retention: 1.5h", "auto-compaction-retention", "1.5h", 0),
            ("auto-compaction-retention: 7d", "auto-compaction-retention", "168h0m0s", 0),
            ("auto-compaction-retention: 1.5d30m", "auto-compaction-retention", "36h30m0s", 0),
            ("auto-compaction-retention: 2w", "auto-compaction-retention", "336h0m0s", 0),
            ("compact-hash-check-time: 1d", "compact-hash-check-time", "24h", 0),
            ("auth-token-ttl: 1d", "auth-token-ttl", "86400", 0),
            ("quota-backend-bytes: 8GiB", "quota-backend-bytes", "8589934592", 0),
            ("max-request-bytes: 1.5 Mi", "max-request-bytes", "1572864", 0),
            ("heartbeat-interval: \"100\"", "heartbeat-interval", "100", 0),
            ("heartbeat-interval: 200ms", "heartbeat-interval", "200", 0),
            ("election-timeout: 1.5s", "election-timeout", "1500", 0),
            ("strict-reconfig-check: \"false\"", "strict-reconfig-check", "false", 0),
            ("grpc-keepalive-interval: 30s", "grpc-keepalive-interval", "30s", 0),
            ("grpc-keepalive-interval: \"30000000000\"", "grpc-keepalive-interval", "30s", 0),
            // 30 nanoseconds, as in etcd, but hardly intended.
            ("grpc-keepalive-interval: 30", "grpc-keepalive-interval", "30ns", 1),
            ("log-outputs: a.log, stdout", "log-outputs", "a.log,stdout", 0),
            ("listen-peer-urls: [http://a:1, http://b:1]", "listen-peer-urls", "http://a:1,http://b:1", 0),
            ("host-whitelist: [a, b]", "host-whitelist", "a,b", 0),
            (
                "initial-cluster: {A: http://a:1, b: [http://b:1, http://b:2]}",
                "initial-cluster",
                "A=http://a:1,b=http://b:1,b=http://b:2",
                0,
            ),
            ("feature-gates: {CompactHashCheck: true}", "feature-gates", "CompactHashCheck=true", 0),
            ("feature-gates: [CompactHashCheck=true]", "feature-gates", "CompactHashCheck=true", 0),
            (
                "log-rotation-config-json: {maxsize: 5, compress: true}",
                "log-rotation-config-json",
                r#"{"compress":true,"maxsize":5}"#,
                0,
            ),
            ("client-cert-auth: true", "client-cert-auth", "true", 1),
            ("peer-transport-security: {peer-cert-file: a}", "peer-cert-file", "a", 0),
            ("client-transport-security: {crl-file: a}", "client-crl-file", "a", 0),
            ("client-transport-security: {cert-allowed-hostname: a}", "client-cert-allowed-hostname", "a", 0),
        ]);
    }

    /// A mistake in a section for certificates stops the start.
    #[test]
    fn unknown_keys_in_certificate_sections_are_errors() {
        let merged = "x-auth: &auth\n  client-cert-auth: true\nclient-transport-security:\n  <<: *auth\n";
        check(&[(merged, "client-cert-auth", "true", 0)]);
        let cases = [
            (
                "client-transport-security:\n  client-cert-aut: true",
                2,
                "client-transport-security.client-cert-aut: no such key; did you mean client-cert-auth?",
            ),
            (
                "peer-transport-security: {tls-min-version: TLS1.3}",
                1,
                "peer-transport-security.tls-min-version: no such key; it belongs at the top level of the file, outside this section",
            ),
            (
                "client-transport-securty:\n  client-cert-auth: true",
                1,
                "client-transport-securty: no such section; did you mean client-transport-security?",
            ),
            (
                "client-transport-security:\n  client-cert-auth: true\n  client-cert-auth: false",
                3,
                "client-transport-security.client-cert-auth: conflicts with the value on line 2; remove one of the two",
            ),
            (
                "client-transport-security: {client-cert-auth: true}\nclient-transport-security: {cert-file: a}",
                2,
                "client-transport-security: conflicts with the value on line 1; remove one of the two",
            ),
            (
                "client-transport-security: {client-cert-auth: true}\nclient-cert-auth: false",
                2,
                "client-cert-auth: conflicts with the value in the section client-transport-security; remove one of the two",
            ),
            (
                "name: a\n---\nclient-transport-security: {client-cert-auth: true}",
                3,
                "client-transport-security: settings after the line `---` are ignored, because only the first YAML document is read; remove the line `---`",
            ),
            (
                "client-transport-security: yes",
                1,
                "client-transport-security: expected a section of indented `key: value` lines",
            ),
        ];
        for (file, line, message) in cases {
            let refused = read("c.yml", file.as_bytes(), &mut Vec::new()).unwrap_err();
            assert_eq!(refused, format!("c.yml, line {line}: {message}"));
        }
        // etcd's old samples have such a key.
        for (value, warnings) in [("", 0), ("\"\"", 0), ("/etc/ssl/ca.crt", 1)] {
            let mut notes = Vec::new();
            let file = format!("peer-transport-security:\n  ca-file: {value}\n");
            assert!(read("c.yml", file.as_bytes(), &mut notes).is_ok());
            assert_eq!(notes.len(), warnings, "{file}");
        }
    }

    #[test]
    fn invalid_configurations_are_reported_with_line_and_cause() {
        let cases = [
            ("name: a\nwal-dir: b: c", 2, "invalid YAML: mapping values are not allowed in this context"),
            (
                "socket-options:\n\treuse-port: true",
                2,
                "invalid YAML: found character that cannot start any token; indent with spaces, not with tabs",
            ),
            (
                "client-transport-security: {cert-file:, key-file:}",
                1,
                "invalid YAML: found unexpected ':'; put a space after the colon of each key",
            ),
            ("name:a", 1, "no settings found; put a space after the colon of each key, as in `name: a`"),
            (
                "name:\u{a0}a",
                1,
                "no settings found; replace the non-breaking space (U+00A0) with a normal space",
            ),
            ("name: *a", 1, "the alias *a is undefined; define the anchor &a before it"),
            ("name: &a [*a]", 1, "the alias *a is undefined; define the anchor &a before it"),
            ("name: !a,b", 1, "a value that begins with ! is a YAML tag; put the value in quotes"),
            ("<<: 5", 1, "the merge key << requires a mapping or a list of mappings"),
            ("\n[a]: b", 2, "a key must be a string, not a list or a mapping"),
            ("name: [a]", 1, "name: expected a string, found a list"),
            (
                "quota-backend-bytes: 8 gigs",
                1,
                "quota-backend-bytes: expected a number of bytes such as 1000, or a size such as 8GiB, found \"8 gigs\"",
            ),
            (
                "max-concurrent-streams: 1e10",
                1,
                "max-concurrent-streams: expected a whole number up to 4294967295, without sign or unit, found \"1e10\"",
            ),
            (
                "raft-read-timeout: soon",
                1,
                "raft-read-timeout: expected a duration such as 30s or 1h30m, found \"soon\"",
            ),
        ];
        for (file, line, message) in cases {
            let refused = read("c.yml", file.as_bytes(), &mut Vec::new()).unwrap_err();
            assert_eq!(refused, format!("c.yml, line {line}: {message}"));
        }
        let deep = format!("name: {}{}", "[".repeat(100_000), "]".repeat(100_000));
        assert!(read("c.yml", deep.as_bytes(), &mut Vec::new()).unwrap_err().contains("nested more than"));
    }
}
