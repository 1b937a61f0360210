//! Checks what the manual as a whole keeps to: its names for versions, its terms, and two READMEs that agree.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use crate::links::{links, pages_in_docs, top};

const READMES: [&str; 2] = ["README.md", "docs/README.zh.md"];

/// Terms that the manual does not use, each with its replacement. The glossary has the terms that it uses.
const DROPPED: &[(&str, &str)] = &[
    ("your own machine", "workstation"),
    ("takeover", "conversion"),
    ("founder", "initial member"),
    ("founding member", "initial member"),
    ("survey", "checks across members"),
    ("sibling", "another replica"),
];

fn users_pages() -> Vec<PathBuf> {
    let mut pages = pages_in_docs();
    pages.push(top().join("README.md"));
    pages
}

/// The words that look like commit hashes. IDs have 15 or 16 digits, and `--plan` takes a checksum.
fn commits(text: &str) -> Vec<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    let previous = std::iter::once("").chain(words.clone());
    let is_hash = |word: &str| {
        matches!(word.len(), 7..=12 | 40)
            && word.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f'))
            && word.contains(char::is_numeric)
            && word.contains(char::is_lowercase)
    };
    let found = previous.zip(words).filter(|(previous, word)| *previous != "plan" && is_hash(word));
    found.map(|(_, word)| word).collect()
}

/// The numbers in a text, sorted, since languages order them differently.
fn figures(text: &str) -> Vec<&str> {
    let runs = text.split(|c: char| !c.is_ascii_digit() && !".,".contains(c));
    let mut found: Vec<&str> = runs.map(|run| run.trim_matches(['.', ','])).collect();
    found.retain(|figure| !figure.is_empty());
    found.sort_unstable();
    found
}

/// The lines of a page's code blocks, without their comments.
fn commands(text: &str) -> Vec<&str> {
    let lines = text.split("\n```").skip(1).step_by(2).flat_map(str::lines);
    lines.map(|line| line.split(" # ").next().unwrap().trim_end()).collect()
}

/// The words of a page in lower case, without code blocks, code spans and the targets of links. A flag is one
/// word.
fn prose_words(text: &str) -> Vec<String> {
    let outside_blocks = text.split("```").step_by(2).collect::<Vec<_>>().join(" ");
    let outside_spans = outside_blocks.split('`').step_by(2).collect::<Vec<_>>().join(" ");
    let mut pieces = outside_spans.split("](");
    let first = pieces.next();
    let after_targets = pieces.map(|piece| piece.split_once(')').map_or(piece, |(_, rest)| rest));
    let prose = first.into_iter().chain(after_targets);
    let words = prose.flat_map(|piece| piece.split(|c: char| !c.is_alphanumeric() && c != '-'));
    words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

/// The dropped terms in the prose of a page, also as plurals, each with its replacement.
fn dropped_terms(text: &str) -> Vec<(&'static str, &'static str)> {
    let prose = format!(" {} ", prose_words(text).join(" "));
    let is_used = |term: &str| prose.contains(&format!(" {term} ")) || prose.contains(&format!(" {term}s "));
    DROPPED.iter().copied().filter(|(term, _)| is_used(term)).collect()
}

fn readmes() -> [String; 2] {
    READMES.map(|page| fs::read_to_string(top().join(page)).unwrap())
}

#[test]
fn pages_name_versions_instead_of_commits() {
    let mut wrong = Vec::new();
    let others = ["ARCHITECTURE.md", ".github/CONTRIBUTING.md", "tests/correctness.md"];
    for page in users_pages().into_iter().chain(others.map(|page| top().join(page))) {
        let text = fs::read_to_string(&page).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
        wrong.extend(commits(&text).into_iter().map(|commit| format!("{}: {commit}", page.display())));
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn pages_use_no_dropped_terms() {
    let mut wrong = Vec::new();
    for page in users_pages().into_iter().filter(|page| !page.ends_with("CHANGELOG.md")) {
        for (term, better) in dropped_terms(&fs::read_to_string(&page).unwrap()) {
            wrong.push(format!("{}: write \"{better}\" instead of \"{term}\"", page.display()));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn dropped_terms_count_only_in_prose() {
    let code = "Pass --no-takeover, and see [the check](page.md#survey) `survey`.\n```sh\nfounder\n```\n";
    assert!(dropped_terms(code).is_empty());
    let prose = "On [your own\nmachine](page.md), ask the Siblings.";
    assert_eq!(dropped_terms(prose), [("your own machine", "workstation"), ("sibling", "another replica")]);
}

#[test]
fn commands_have_one_spelling() {
    // The READMEs show that etcd's client works, and the changelog has steps for earlier releases.
    let is_current =
        |page: &PathBuf| !READMES.iter().chain(&["CHANGELOG.md"]).any(|name| page.ends_with(name));
    for page in users_pages().into_iter().filter(is_current) {
        let text = fs::read_to_string(&page).unwrap().replace("cairn ctl defrag", "");
        let is_other = |line: &&str| line.contains("etcdctl ") || line.contains("cairn ctl ");
        let steps = crate::page::blocks(&text).into_iter().flat_map(|block| block.steps);
        for step in steps {
            let mut lines = step.command.lines().filter_map(|line| line.split(" # ").next());
            assert_eq!(lines.find(is_other), None, "{}", page.display());
        }
    }
}

/// RHEL leaves `/usr/local/bin` out of that path. Who installs by hand adds a link, but `cairn apply` does
/// not.
#[test]
fn no_command_for_the_machines_of_apply_relies_on_the_path_of_sudo() {
    let pages = ["docs/production.md", "docs/recover.md"];
    let text = pages.map(|page| fs::read_to_string(top().join(page)).unwrap()).concat();
    for step in crate::page::blocks(&text).into_iter().flat_map(|block| block.steps) {
        let relies = ["sudo cairn ", "-u cairn cairn ", "cairn.env cairn "];
        assert!(!relies.iter().any(|words| step.command.contains(words)), "{}", step.command);
    }
}

#[test]
fn ids_checksums_and_numbers_are_not_mistaken_for_commits() {
    let text = "5b93d97e (fbcf692) defaced --plan 3df57ba9 --cluster cdf818194e3a8c32 64000000 Ed25519";
    assert_eq!(commits(text), ["5b93d97e", "fbcf692"]);
}

#[test]
fn both_readmes_have_the_same_commands() {
    let [english, chinese] = readmes();
    assert_eq!(commands(&english), commands(&chinese));
}

#[test]
fn both_readmes_have_the_same_figures_in_each_paragraph_and_row() {
    fn parts(text: &str) -> Vec<&str> {
        text.split("\n\n").flat_map(|paragraph| paragraph.split("\n|")).collect()
    }
    let [english, chinese] = readmes();
    for (english, chinese) in parts(&english).into_iter().zip(parts(&chinese)) {
        assert_eq!(figures(english), figures(chinese), "\n{english}\n{chinese}");
    }
    assert_eq!(parts(&english).len(), parts(&chinese).len());
}

#[test]
fn both_readmes_link_to_the_same_files() {
    let [english, chinese] = READMES.map(|page| {
        let page = top().join(page);
        let file = |link: &String| page.with_file_name(link.split('#').next().unwrap());
        let files = links(&page).iter().map(file).collect::<Vec<_>>();
        // Each links to the other.
        files.iter().chain([&page]).map(|file| file.canonicalize().unwrap()).collect::<BTreeSet<_>>()
    });
    assert_eq!(english, chinese);
}

/// A row that links to the benchmarks copies its cells from one row there.
#[test]
fn the_readmes_figures_are_those_of_the_benchmarks() {
    let benchmarks = fs::read_to_string(top().join("benches/results.md")).unwrap();
    let [english, _] = readmes();
    let rows = english.lines().filter(|line| line.starts_with('|'));
    // The results follow the load and the measure.
    let results = rows.filter_map(|row| row.split_once("results.md#")?.1.splitn(3, '|').nth(2));
    let mut checked = 0;
    for cells in results {
        let has_all = |line: &str| figures(cells).iter().all(|figure| figures(line).contains(figure));
        assert!(benchmarks.lines().any(has_all), "no row of the benchmarks has {cells}");
        checked += 1;
    }
    assert!(checked >= 4, "only {checked} rows were found");
}
