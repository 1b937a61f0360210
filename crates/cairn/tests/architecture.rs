//! What ARCHITECTURE.md says about the core is true.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::workspace::{packages, top};

struct Page {
    text: String,
    /// The name of each crate's folder, and its `src`.
    sources: Vec<(String, PathBuf)>,
}

impl Page {
    fn read() -> Page {
        let folders = packages().into_iter().map(|package| {
            let folder = Path::new(package["manifest_path"].as_str().unwrap()).parent().unwrap();
            (folder.file_name().unwrap().to_str().unwrap().to_owned(), folder.join("src"))
        });
        Page { text: fs::read_to_string(top().join("ARCHITECTURE.md")).unwrap(), sources: folders.collect() }
    }

    fn section(&self, heading: &str) -> &str {
        let (_, rest) = self.text.split_once(&format!("\n### {heading}\n")).expect(heading);
        rest.split("\n##").next().unwrap()
    }

    /// The path that the page writes as `server/run.rs`.
    fn path(&self, short: &str) -> PathBuf {
        let (name, below) = short.split_once('/').unwrap();
        let (_, source) = self.sources.iter().find(|(folder, _)| folder == name).expect(short);
        let path = source.join(below);
        assert!(path.exists(), "{short} does not exist");
        path
    }

    fn core(&self) -> BTreeSet<PathBuf> {
        let list = self.section("Files").split("```").nth(1).unwrap();
        let words =
            list.lines().skip(1).filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace);
        let mut files = BTreeSet::new();
        let mut name = "";
        for word in words {
            match word.strip_suffix(':') {
                Some(next) => name = next,
                None => add_files(self.path(&format!("{name}/{word}")), &mut files),
            }
        }
        files
    }

    /// The cells of a table's rows, each reduced to what it has in backticks.
    fn rows(&self, heading: &str) -> Vec<Vec<Vec<&str>>> {
        let rows = self.section(heading).lines().filter(|line| line.starts_with("| ")).skip(1);
        rows.map(|row| row.split(" | ").map(|cell| quoted(cell).collect()).collect()).collect()
    }

    /// Whether a function with this name in this file contains `text`.
    fn function_has(&self, file: &str, name: &str, text: &str) -> bool {
        let code = code(&self.path(file));
        let starts = [format!("fn {name}("), format!("fn {name}<")];
        let lines: Vec<&str> = code.lines().collect();
        (0..lines.len()).filter(|at| starts.iter().any(|start| lines[*at].contains(start))).any(|at| {
            let end = " ".repeat(lines[at].len() - lines[at].trim_start().len()) + "}";
            lines[at..].iter().take_while(|line| **line != end).any(|line| line.contains(text))
        })
    }
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn add_files(path: PathBuf, files: &mut BTreeSet<PathBuf>) {
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| add_files(entry.unwrap().path(), files));
    } else if !path.ends_with("tests.rs") {
        files.insert(path);
    }
}

/// A file without its tests.
fn code(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap();
    let tests = text.match_indices("\n#[cfg(test)]\n").map(|(at, _)| at).find(|at| {
        let item = text[*at..].lines().skip(1).find(|line| !line.starts_with('#')).unwrap();
        item.contains("mod ") && item.ends_with('{')
    });
    text[..tests.unwrap_or(text.len())].to_owned()
}

#[test]
fn every_file_that_the_page_names_exists() {
    let page = Page::read();
    let words = page.text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c));
    let is_whole = |word: &str| word.starts_with("crates/") || word.starts_with("tests/");
    let is_short = |word: &&str| word.ends_with(".rs") && word.contains('/') && !is_whole(word);
    let files: BTreeSet<PathBuf> = words
        .filter(is_short)
        // The list of the core's files has paths without their crate.
        .filter(|word| !page.section("Files").contains(&format!(" {word}")))
        .map(|word| page.path(word))
        .collect();
    assert!(files.len() > 60, "only {} files were found", files.len());
}

/// The core cannot grow unnoticed.
#[test]
fn the_core_has_the_stated_size_and_contains_the_reading_order() {
    let page = Page::read();
    let core = page.core();
    let lines: usize = core.iter().map(|file| code(file).lines().count()).sum();
    let stated = format!("about {},000 lines", (lines + 500) / 1000);
    assert!(page.text.contains(&stated), "the core has {stated}");
    for file in quoted(page.section("Reading order")) {
        assert!(core.contains(&page.path(file)), "{file} is not in the core");
    }
}

#[test]
fn each_promise_has_its_function_its_planted_bug_and_its_assertions() {
    let page = Page::read();
    let searches = [
        "crates/testing/sim/src/cluster/seeds.rs",
        "crates/testing/sim/src/core/mod.rs",
        "tests/processes/histories/linearizability.py",
    ];
    let searches = searches.map(|file| fs::read_to_string(top().join(file)).unwrap()).concat();
    let of_core = page.rows("Promises of writes and reads");
    let others = page.rows("Promises of watches, leases and permissions");
    assert!(of_core.len() >= 20 && others.len() >= 10);
    for row in of_core.iter().chain(&others) {
        let ([file, function], [bug]) = (&row[2][..], &row[3][..]) else { panic!("{row:?}") };
        let planted = format!("planted::is(\"{bug}\")");
        assert!(page.function_has(file, function, &planted), "{function} in {file} lacks {planted}");
        assert!(searches.contains(&format!("\"{bug}\"")), "no test searches for {bug}");
    }
    let core = page.core();
    for row in &of_core {
        assert!(core.contains(&page.path(row[2][0])), "{} is not in the core", row[2][0]);
        assert!(matches!(row[4].len(), 0 | 4), "a border has two sides: {row:?}");
        for place in row[4].chunks(2) {
            let asserts =
                [" assert!(", " assert_eq!("].map(|text| page.function_has(place[0], place[1], text));
            assert!(asserts.contains(&true), "{place:?} asserts nothing in a release build");
        }
    }
}
