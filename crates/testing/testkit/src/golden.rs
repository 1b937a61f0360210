//! Golden tests: a script lists commands, and their whole expected output follows after `---`.
//!
//! ```text
//! # A read below a tombstone still sees the old value.
//! put a=1; delete a; get a rev=2
//! ---
//! a=1
//! ```
//!
//! Empty lines separate a script into *blocks*. The blocks of one script share a *session*, which is the
//! state under test. `UPDATE_GOLDEN=1` rewrites the expected output; review the difference before you commit
//! it.

use std::fs;
use std::path::Path;

/// Runs each script in `tests/golden` of the package under test, line by line. `start` creates a script's
/// session, and `run` executes one line and returns its output.
///
/// # Panics
/// If a script's output differs from its expected output, or if there are no scripts.
pub fn lines<S>(start: impl Fn() -> S, mut run: impl FnMut(&mut S, &str) -> String) {
    blocks(start, |session, block| {
        block.lines().map(|line| with_final_newline(run(session, line))).collect()
    });
}

/// As [`lines`], for scripts with several commands in a line, separated by semicolons.
///
/// # Panics
/// As [`lines`].
pub fn commands<S>(start: impl Fn() -> S, mut run: impl FnMut(&mut S, &str) -> String) {
    lines(start, |session, line| {
        line.split(';').map(|command| with_final_newline(run(session, command.trim()))).collect()
    });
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
    let differences = paths.iter().filter_map(|path| {
        // If a command panics, this line shows in which script.
        println!("{}", path.display());
        let mut session = start();
        compare(path, &replay(&read(path), |block| run(&mut session, block)), is_update())
    });
    let differences: Vec<String> = differences.collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Runs one script whose blocks are independent, and so need no session.
///
/// # Panics
/// If the output differs from the script's expected output.
pub fn script(path: &str, run: impl FnMut(&str) -> String) {
    file(path, &replay(&read(Path::new(path)), run));
}

/// Compares `actual` with the whole golden file at `path`.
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

/// Appends a newline, unless the text is empty or already ends with one.
fn with_final_newline(text: String) -> String {
    if text.is_empty() || text.ends_with('\n') { text } else { text + "\n" }
}

/// Runs a script, and returns its text with the expected output replaced by the actual output.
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

/// Describes how the golden file differs from `actual`, if it does. If `update` is set, first overwrites the
/// file with `actual`.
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
    fn replay_replaces_the_output_and_keeps_commands_and_comments() {
        let script = "# Why.\n\nput a\nput b\n---\nold\n\n# None.\nquiet\n---\nold\nlines\n";
        let seen = replay(script, |block| block.replace("put", "has").replace("quiet", ""));
        assert_eq!(seen, "# Why.\n\nput a\nput b\n---\nhas a\nhas b\n\n# None.\nquiet\n");
    }

    #[test]
    fn a_difference_is_reported_until_the_file_is_updated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("script.txt");
        fs::write(&path, "a\nb\n").expect("a file");
        assert!(compare(&path, "a\nc\n", false).is_some_and(|message| message.contains("from line 2 on")));
        assert!(compare(&path, "a\nb", false).is_some(), "the last line has an end");
        assert_eq!(compare(&path, "a\nc\n", true), None);
        assert_eq!(read(&path), "a\nc\n");
    }
}
