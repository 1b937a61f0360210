//! Checks that the alert rules, their page and the tests cover the list of problems.

use std::fs;
use std::path::PathBuf;

use api::problems::Kind;

use crate::links::{links, top};

fn read(file: &str) -> String {
    fs::read_to_string(top().join(file)).unwrap()
}

#[test]
fn the_page_on_monitoring_names_every_alert_and_its_file() {
    let (page, text) = (top().join("docs/monitoring.md"), read("docs/monitoring.md"));
    let linked: Vec<PathBuf> = links(&page).iter().map(|link| page.with_file_name(link)).collect();
    let files = fs::read_dir(top().join("docs/reference")).unwrap().map(|entry| entry.unwrap().path());
    let mut named = 0;
    for file in files.filter(|file| file.to_str().unwrap().ends_with("alerts.yml")) {
        assert!(linked.contains(&file), "the page has no link to {}", file.display());
        for rule in fs::read_to_string(file).unwrap().split("- alert: ").skip(1) {
            let alert = rule.lines().next().unwrap();
            assert!(text.contains(&format!("`{alert}`")), "the page does not name `{alert}`");
            named += 1;
        }
    }
    assert!(named > 10, "only {named} alerts were found");
}

#[test]
fn every_problem_has_its_alert_and_its_entry_in_the_manual() {
    let (page, rules) = (read("docs/monitoring.md"), read("docs/reference/alerts.yml"));
    let rules: Vec<&str> = rules.split("- alert: Cairn").skip(1).collect();
    for kind in Kind::ALL {
        let (name, severity) = (kind.name(), kind.severity().name());
        let rule = rules.iter().find(|rule| rule.lines().next() == Some(name)).expect(name);
        assert!(rule.contains(&format!("severity: {severity}")) && rule.contains(kind.next_step()), "{rule}");
        let wait = match rule.lines().find_map(|line| line.trim().strip_prefix("for: ")) {
            Some(time) => format!("after {}", time.replace('m', " min").replace('h', " h")),
            None => "at once".to_owned(),
        };
        let start = format!("- `Cairn{name}` ({severity}, {wait}): ");
        let entry = page.lines().find(|line| line.starts_with(&start));
        assert!(entry.is_some_and(|entry| entry.contains(kind.next_step())), "{start}{entry:?}");
    }
    assert_eq!(rules.len(), Kind::ALL.len(), "an alert is not in the list of problems");
}

#[test]
fn advice_leads_to_headings_that_exist_and_suits_a_backup_folder() {
    for step in Kind::ALL.iter().map(|kind| kind.next_step()) {
        assert!(!step.contains("bucket"), "{step}");
        if let Some((before, page)) = step.split_once("' in docs/") {
            let heading = before.rsplit('\'').next().unwrap();
            let text = read(&format!("docs/{}", page.trim_end_matches('.')));
            assert!(text.contains(&format!("# {heading}\n")), "{step}");
        }
    }
}

/// The Rust code of all tests: files whose path says so, and the test modules of the others.
fn test_code() -> String {
    let (mut paths, mut code) = (vec![PathBuf::from("crates"), PathBuf::from("tests")], String::new());
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(top().join(&path)) {
            let names = entries.map(|entry| entry.unwrap().file_name());
            paths.extend(names.filter(|name| name != "node_modules").map(|name| path.join(name)));
        } else if let Some(file) = path.to_str().filter(|file| file.ends_with(".rs")) {
            let text = read(file);
            let module = text.split_once("#[cfg(test)]\nmod tests {").map_or("", |(_, module)| module);
            code += if file.contains("tests") { &text } else { module };
        }
    }
    code
}

#[test]
fn every_problem_is_named_by_a_test() {
    let (code, rules) = (test_code(), read("tests/suites/alerts.py"));
    let is_named = |kind: &Kind| {
        let (name, quoted) = (kind.name(), format!("\"{}\"", kind.name()));
        // For the others, that script only shows that the rule repeats the metric.
        Kind::OUTSIDE.contains(kind) && rules.contains(&quoted)
            || [quoted, format!("Kind::{name}"), format!(": {name}]")].iter().any(|form| code.contains(form))
    };
    let unnamed = Vec::from_iter(Kind::ALL.iter().filter(|kind| !is_named(kind)));
    assert!(unnamed.is_empty(), "no test raises {unnamed:?}");
}
