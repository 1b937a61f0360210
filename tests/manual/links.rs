//! Checks the links between the pages of the manual.

use std::fs;
use std::path::{Path, PathBuf};

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

/// The Markdown files in `docs/` and `docs/reference/`.
fn pages_in_docs() -> Vec<PathBuf> {
    let entries =
        ["docs", "docs/reference"].into_iter().flat_map(|dir| fs::read_dir(top().join(dir)).unwrap());
    entries.map(|entry| entry.unwrap().path()).filter(|path| is_page(path)).collect()
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// The text of a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("\n```").step_by(2).collect()
}

/// The targets of a page's links, except for those to other sites.
fn links(page: &Path) -> Vec<String> {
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
    let others = ["README.md", "ARCHITECTURE.md", ".github/SECURITY.md"].map(|page| top().join(page));
    let (mut checked, mut broken) = (0, Vec::new());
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
