//! Checks that the alert rules, their page and the tests cover the list of problems.

use std::fs;
use std::path::PathBuf;

use api::problems::Kind;

use crate::links::{anchor, top};

const INSTALLED_PAGE: &str = "file:///usr/share/doc/cairn/docs/monitoring.md";

fn read(file: &str) -> String {
    fs::read_to_string(top().join(file)).unwrap()
}

#[test]
fn every_problem_has_an_alert_that_links_to_a_section_that_names_it() {
    let page = read("docs/monitoring.md");
    let rules = read("docs/reference/alerts.yml");
    let rules: Vec<&str> = rules.split("- alert: Cairn").skip(1).collect();
    let sections = Vec::from_iter(page.split("\n#").filter_map(|section| section.split_once('\n')));
    // Some clients renew short-lived certificates by themselves, so an alert for their expiry would never
    // end.
    let kinds = Vec::from_iter(Kind::ALL.iter().filter(|kind| **kind != Kind::ClientCertificateExpires));
    for kind in &kinds {
        let name = kind.name();
        let severity = kind.severity().name();
        let rule = rules.iter().find(|rule| rule.lines().next() == Some(name)).expect(name);
        assert!(rule.contains(&format!("severity: {severity}")) && rule.contains(kind.next_step()), "{rule}");
        let (_, link) = rule.split_once(&format!("runbook_url: \"{INSTALLED_PAGE}#")).expect(name);
        let link = link.split('"').next().unwrap();
        let section = sections.iter().find(|(heading, _)| anchor(heading.trim_start_matches('#')) == link);
        assert!(section.is_some_and(|(_, text)| text.contains(&format!("`Cairn{name}`"))), "{name}: #{link}");
    }
    assert_eq!(rules.len(), kinds.len(), "an alert is not in the list of problems");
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
    let mut paths = vec![PathBuf::from("crates"), PathBuf::from("tests")];
    let mut code = String::new();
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
    let code = test_code();
    let rules = read("tests/processes/alerts/alerts.py");
    let is_named = |kind: &Kind| {
        let name = kind.name();
        let quoted = format!("\"{}\"", kind.name());
        // For the others, that script only shows that the rule repeats the metric.
        Kind::OUTSIDE.contains(kind) && rules.contains(&quoted)
            || [quoted, format!("Kind::{name}"), format!(": {name}]")].iter().any(|form| code.contains(form))
    };
    let unnamed = Vec::from_iter(Kind::ALL.iter().filter(|kind| !is_named(kind)));
    assert!(unnamed.is_empty(), "no test raises {unnamed:?}");
}
