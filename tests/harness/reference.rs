//! Checks `tests/reference.md`: it has all rows of etcd's tables and all calls of Cairn's own, and the tests
//! that it cites exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const DOCUMENT: &str = include_str!("../reference.md");

/// The first column of a table of the document, by the title above it.
fn rows(title: &str) -> BTreeSet<&'static str> {
    let (_, table) = DOCUMENT.split_once(&format!("\n## {title}\n")).unwrap_or_default();
    let table = table.split("\n## ").next().unwrap_or_default();
    table.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect()
}

/// A table of etcd's, each row by the columns that name it.
fn theirs(table: &'static str, name: impl Fn(&[&str]) -> String) -> BTreeSet<String> {
    table.lines().skip(1).map(|line| name(&line.split('\t').collect::<Vec<_>>())).collect()
}

#[test]
fn every_row_of_the_reference_tables_is_listed() {
    let calls = include_str!("../../crates/base/api/tests/data/rpcs.tsv");
    let paths = include_str!("../../crates/member/web/tests/data/http.tsv");
    let metrics = include_str!("../../crates/member/web/tests/data/metrics.tsv");
    let flags = include_str!("../../crates/cli/settings/tests/data/flags.tsv");
    let errors = include_str!("../../crates/base/api/tests/data/errors.tsv");
    for (title, theirs) in [
        ("Calls", theirs(calls, |row| format!("{}.{}/{}", row[0], row[1], row[2]))),
        ("Paths", theirs(paths, |row| row[..3].join(" "))),
        ("Metrics", theirs(metrics, |row| row[0].to_owned())),
        ("Flags", theirs(flags, |row| row[1].to_owned())),
        ("Errors", theirs(errors, |row| row[1].to_owned())),
    ] {
        let ours: BTreeSet<String> = rows(title).into_iter().map(str::to_owned).collect();
        assert_eq!(ours, theirs, "{title}");
    }
}

#[test]
fn every_call_of_cairns_own_is_listed() {
    let proto = include_str!("../../proto/cairnpb/inspect.proto");
    let calls = proto.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    let calls: BTreeSet<String> = calls.map(|call| format!("cairnpb.Inspect/{call}")).collect();
    let ours: BTreeSet<String> =
        rows("Calls that etcd does not have").into_iter().map(str::to_owned).collect();
    assert_eq!(ours, calls);
}

/// `file::name`: the file contains the name.
#[test]
fn every_cited_test_exists() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut named = 0;
    for (file, name) in DOCUMENT.split('`').filter_map(|code| code.split_once("::")) {
        let text = fs::read_to_string(top.join(file)).unwrap_or_default();
        assert!(!text.is_empty() && text.contains(name), "{file} has no {name:?}");
        named += 1;
    }
    assert!(named > 300, "only {named} are named");
}

/// ``[`name`](../file)``: a script has that name, and a test in any other file.
#[test]
fn every_test_of_a_known_fault_exists() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(tests.join("known-etcd-bugs.md")).expect("a page on etcd's bugs");
    let mut named = 0;
    for (name, rest) in page.split("[`").filter_map(|link| link.split_once("`](")) {
        let file = tests.join(rest.split(')').next().unwrap_or_default());
        let text = fs::read_to_string(&file).unwrap_or_default();
        let is_script = file.file_stem().is_some_and(|stem| stem == name);
        let above = text.split_once(&format!("fn {name}(")).map_or("", |(above, _)| above);
        let attributes = above.rsplit("\n\n").next().unwrap_or_default();
        let is_test = ["#[test]", "::test"].iter().any(|attribute| attributes.contains(attribute));
        assert!(!text.is_empty() && (is_script || is_test), "{} has no test {name:?}", file.display());
        named += 1;
    }
    assert!(named > 50, "only {named} are named");
}

/// A message that the page on troubleshooting quotes as a symptom is one that the product writes.
#[test]
fn every_message_on_the_page_about_the_log_exists() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut source = String::new();
    let mut folders = vec![top.join("crates")];
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(&folder).expect("a folder").map(|entry| entry.expect("an entry").path()) {
            match path.extension() {
                _ if path.is_dir() => folders.push(path),
                Some(ending) if ending == "rs" => source += &fs::read_to_string(&path).expect("source"),
                _ => {}
            }
        }
    }
    // As long texts are wrapped there.
    let source: String = source.split("\\\n").map(str::trim_start).collect();
    let page = fs::read_to_string(top.join("docs/troubleshooting.md")).expect("a page of symptoms");
    let first_cells = page.lines().filter_map(|line| line.strip_prefix("| `")?.split(" | ").next());
    let messages: Vec<&str> =
        first_cells.flat_map(|cell| cell.split('`').step_by(2)).filter(|text| *text != "msg").collect();
    assert!(messages.len() > 30, "only {} are named", messages.len());
    for message in messages {
        // A number is put in when it is written.
        let parts = message.split("80");
        assert!(parts.clone().all(|part| source.contains(part)), "nothing writes {message:?}");
    }
}
