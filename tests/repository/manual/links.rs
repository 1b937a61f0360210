//! Checks the links between the pages of the manual.

use std::fs;
use std::path::{Path, PathBuf};

const OUTSIDE_DOCS: [&str; 10] = [
    "README.md",
    "ARCHITECTURE.md",
    ".github/CONTRIBUTING.md",
    ".github/SECURITY.md",
    "benches/README.md",
    "scripts/README.md",
    "tests/README.md",
    "tests/correctness.md",
    "tests/known-etcd-bugs.md",
    "tests/linearizability.md",
];

/// The pages and headings that the releases since 0.7.0 name, each below the text that names it.
const RELEASED: [(&str, &str); 10] = [
    // The reason for accepting the advisory about RSA keys.
    ("docs/security.md", "tls"),
    // The systemd unit.
    ("README.md", "install"),
    // The steps that `cairn init` prints.
    ("docs/production.md", "apply"),
    // The alerts, and the advice of `cairn check cluster`.
    ("docs/monitoring.md", "problems"),
    ("docs/reference/corruption.md", "members-with-different-data"),
    // The advice of `cairn migrate cluster`, a warning of the server, and the Debian package.
    ("docs/tenants.md", "switch-it-off"),
    ("docs/migrate-from-etcd.md", "roll-back-to-etcd"),
    ("docs/migrate-from-etcd.md", "rke2-and-gardener"),
    // The notes of a release.
    ("docs/upgrade.md", "upgrade-and-roll-back"),
    // The security policy.
    ("docs/reference/access.md", "what-each-port-exposes"),
];

pub(crate) fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

/// The Markdown files of the manual.
pub(crate) fn pages_in_docs() -> Vec<PathBuf> {
    let folders = ["docs", "docs/reference"];
    let entries = folders.into_iter().flat_map(|dir| fs::read_dir(top().join(dir)).unwrap());
    entries.map(|entry| entry.unwrap().path()).filter(|path| is_page(path)).collect()
}

pub(crate) fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// The text of a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("\n```").step_by(2).collect()
}

/// The targets of a page's links, except for those to other sites.
pub(crate) fn links(page: &Path) -> Vec<String> {
    let text = prose(page);
    let targets = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

/// The anchor that GitHub generates for a heading.
pub(crate) fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn has_heading(page: &Path, name: &str) -> bool {
    prose(page).lines().any(|line| line.starts_with('#') && anchor(line.trim_start_matches('#')) == name)
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let others = OUTSIDE_DOCS.map(|page| top().join(page));
    let mut checked = 0;
    let mut broken = Vec::new();
    for page in pages_in_docs().into_iter().chain(others) {
        for link in links(&page) {
            let (file, heading) = link.split_once('#').unwrap_or((&link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let needs_heading = is_page(&target) && !heading.is_empty();
            if !target.exists() || needs_heading && !has_heading(&target, heading) {
                broken.push(format!("{}: {link}", page.display()));
            }
            checked += 1;
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    assert!(checked > 100, "only {checked} links were found");
}

#[test]
fn the_index_lists_every_page() {
    let index = top().join("docs/README.md");
    let listed: Vec<PathBuf> = links(&index).iter().map(|link| index.with_file_name(link)).collect();
    let is_readme = |page: &Path| page.file_name().unwrap().to_str().unwrap().starts_with("README.");
    let mut missing = pages_in_docs();
    missing.retain(|page| !is_readme(page) && !listed.contains(page));
    assert!(missing.is_empty(), "docs/README.md does not list {missing:?}");
}

#[test]
fn what_released_versions_name_still_exists() {
    for (page, heading) in RELEASED {
        assert!(has_heading(&top().join(page), heading), "{page} has no heading {heading}");
    }
}

/// Messages, comments, scripts and the chart name pages as `docs/….md`.
#[test]
fn every_page_that_the_sources_name_exists() {
    let mut paths: Vec<PathBuf> = ["crates", "scripts", "benches", "tests"].map(|dir| top().join(dir)).into();
    let mut named = 0;
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
            paths.extend(entries.filter(|path| !path.ends_with("target") && !path.ends_with("node_modules")));
            continue;
        }
        for rest in fs::read_to_string(&path).unwrap_or_default().split("docs/").skip(1) {
            let name =
                rest.split(|c: char| !c.is_ascii_alphanumeric() && !"/-_.".contains(c)).next().unwrap();
            let page = top().join("docs").join(name.trim_end_matches('.'));
            if is_page(&page) {
                assert!(page.exists(), "{} names docs/{name}", path.display());
                named += 1;
            }
        }
    }
    assert!(named > 10, "only {named} pages are named");
}
