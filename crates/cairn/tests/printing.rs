//! Only the crate `tty` prints, and quotes for shells. `tests/processes/cluster/terminal.rs` checks what a
//! terminal then gets.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

/// What is not part of the program, or prints only for tests.
const EXEMPT: [&str; 5] =
    ["base/tty", "base/failpoints", "checker/process-harness", "cairn/build.rs", "testing"];

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for path in folder.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        let others = ["tests", "tests.rs", "benches", "examples", "target"];
        if EXEMPT.iter().chain(&others).any(|exempt| path.ends_with(exempt)) {
            continue;
        } else if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Whether a line has a name that is not the end of a longer name or path.
fn names(line: &str, name: &str) -> bool {
    let continues = |letter: char| letter.is_alphanumeric() || "_:.".contains(letter);
    line.match_indices(name).any(|(at, _)| !line[..at].ends_with(continues))
}

#[test]
fn no_other_crate_prints_directly_or_has_its_own_escape_sequences_or_quoting() {
    let mut files = Vec::new();
    let mut found = Vec::new();
    sources(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), &mut files);
    assert!(files.len() > 500, "only {} files were found", files.len());
    for file in files {
        let root = file.ancestors().find(|folder| folder.ends_with("src")).unwrap().join("lib.rs");
        let has_macros = std::fs::read_to_string(root)
            .unwrap()
            .contains("#[macro_use(eprint, eprintln)]\nextern crate tty;");
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
            let has = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
            let calls = |all: &[&str]| all.iter().any(|name| names(line, name));
            let rules = [
                (
                    has(&["io::stdout", "io::stderr", "std::print", "std::eprint"]),
                    "use tty::stdout or tty::stderr",
                ),
                (calls(&["stdout()", "stderr()", "print!", "println!"]), "use tty::stdout or tty::stderr"),
                (!has_macros && calls(&["eprint!", "eprintln!"]), "use the macros of tty"),
                (has(&[".unescaped()"]) && !file.ends_with("logging.rs"), "let the stream escape"),
                (has(&[r"\x1b", r"\u{1b}"]), "add the sequence to tty"),
                (has(&[r"'\''", r"'\\''"]) && has(&["replace"]), "use tty::shell"),
            ];
            let broken = rules.into_iter().filter(|(is_broken, _)| *is_broken);
            found.extend(broken.map(|(_, advice)| format!("{}: {advice}: {}", file.display(), line.trim())));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}
