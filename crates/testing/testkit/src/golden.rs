//! Golden scripts: commands, and their whole output as the assertion.
//!
//! ```text
//! # A read below a tombstone still sees the old value.
//! put a=1; delete a; get a rev=2
//! ---
//! a=1
//! ```
//!
//! Empty lines separate blocks, which share a session. `UPDATE_GOLDEN=1` writes the output anew; review the difference
//! before you commit it.

use std::fs;
use std::path::Path;

/// Runs each script in `tests/golden` of the package under test, line by line. `run` returns what a line prints.
///
/// # Panics
/// If a script ends otherwise than it says, or there is none.
pub fn lines<S>(start: impl Fn() -> S, mut run: impl FnMut(&mut S, &str) -> String) {
    blocks(start, |session, block| block.lines().map(|line| ended(run(session, line))).collect());
}

/// As [`lines`], for scripts with several commands in a line, separated by semicolons.
///
/// # Panics
/// As [`lines`].
pub fn commands<S>(start: impl Fn() -> S, mut run: impl FnMut(&mut S, &str) -> String) {
    lines(start, |session, line| line.split(';').map(|one| ended(run(session, one.trim()))).collect());
}

/// As [`lines`], but `run` gets all commands of a block.
///
/// # Panics
/// As [`lines`].
pub fn blocks<S>(start: impl Fn() -> S, mut run: impl FnMut(&mut S, &str) -> String) {
    // Cargo starts tests in the directory of their package.
    let mut paths: Vec<_> =
        fs::read_dir("tests/golden").expect("scripts").map(|file| file.expect("a script").path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "there are no scripts");
    let wrong = paths.iter().filter_map(|path| {
        // For a command that panics.
        println!("{}", path.display());
        let mut session = start();
        compare(path, &replay(&read(path), |block| run(&mut session, block)), is_update())
    });
    let wrong: Vec<String> = wrong.collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Runs one script, whose blocks have nothing in common.
///
/// # Panics
/// If it ends otherwise than it says.
pub fn script(path: &str, run: impl FnMut(&str) -> String) {
    file(path, &replay(&read(Path::new(path)), run));
}

/// Compares a whole file with the expected text.
///
/// # Panics
/// If they differ.
pub fn file(path: &str, actual: &str) {
    if let Some(difference) = compare(Path::new(path), actual, is_update()) {
        panic!("{difference}");
    }
}

fn is_update() -> bool {
    std::env::var_os("UPDATE_GOLDEN").is_some()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Ends the last line.
fn ended(text: String) -> String {
    if text.is_empty() || text.ends_with('\n') { text } else { text + "\n" }
}

/// The script with the present output of its commands.
fn replay(script: &str, mut run: impl FnMut(&str) -> String) -> String {
    let blocks = script.trim_end().split("\n\n").map(|block| {
        let commands = block.split("\n---").next().unwrap_or_default();
        let lines = commands.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        match run(&lines.collect::<Vec<_>>().join("\n")).trim_end_matches('\n') {
            "" => commands.to_owned(),
            output => format!("{commands}\n---\n{output}"),
        }
    });
    blocks.collect::<Vec<_>>().join("\n\n") + "\n"
}

/// The difference between a file and its text, which is written instead if `update` is set.
fn compare(path: &Path, actual: &str, update: bool) -> Option<String> {
    if update {
        fs::write(path, actual).expect("golden files can be written");
    }
    let expected = read(path);
    let same = expected.lines().zip(actual.lines()).take_while(|(a, b)| a == b).count();
    let differs = || format!("{} differs from line {} on; it is now\n{actual}", path.display(), same + 1);
    (expected != actual).then(differs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_replaced_and_the_rest_stays() {
        let script = "# Why.\n\nput a\nput b\n---\nold\n\n# None.\nquiet\n---\nold\nlines\n";
        let seen = replay(script, |block| block.replace("put", "has").replace("quiet", ""));
        assert_eq!(seen, "# Why.\n\nput a\nput b\n---\nhas a\nhas b\n\n# None.\nquiet\n");
    }

    #[test]
    fn a_difference_is_told_until_the_file_is_updated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("script.txt");
        fs::write(&path, "a\nb\n").expect("a file");
        assert!(compare(&path, "a\nc\n", false).is_some_and(|told| told.contains("from line 2 on")));
        assert!(compare(&path, "a\nb", false).is_some(), "the last line has an end");
        assert_eq!(compare(&path, "a\nc\n", true), None);
        assert_eq!(read(&path), "a\nc\n");
    }
}
