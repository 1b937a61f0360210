//! Compares output with that on the page, except for ids and durations, which differ from run to run.

use std::collections::HashMap;

/// The ids of this run by the ids on the page.
#[derive(Default)]
pub(crate) struct Ids(HashMap<String, String>);

impl Ids {
    /// A command of the page with the ids of this run.
    pub(crate) fn translate(&self, command: &str) -> String {
        words(command).into_iter().map(|word| self.0.get(word).map_or(word, String::as_str)).collect()
    }

    pub(crate) fn matches(&mut self, expected: &str, output: &str) -> bool {
        let expected = in_order(expected);
        let output = in_order(output);
        let mut expected = words(&expected);
        let mut output = words(&output);
        // Short ids are padded with blanks.
        for words in [&mut expected, &mut output] {
            words.dedup_by(|next, last| *next == " " && *last == " ");
        }
        expected.len() == output.len()
            && expected.into_iter().zip(output).all(|(expected, output)| {
                expected == output
                    || is_duration(expected) && is_duration(output)
                    || is_id(expected)
                        && is_id(output)
                        && self.0.entry(expected.to_owned()).or_insert_with(|| output.to_owned()) == output
            })
    }
}

/// Sorts lists of members alphabetically, since they are in the order of ids.
fn in_order(text: &str) -> String {
    let lines = text.trim_end().lines().map(|line| {
        let Some((name, list)) = line.strip_suffix('"').and_then(|line| line.split_once("=\"")) else {
            return line.to_owned();
        };
        let mut members: Vec<&str> = list.split(',').collect();
        members.sort_unstable();
        format!("{name}=\"{}\"", members.join(","))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Splits a text into runs of letters, digits and dots, and single other characters.
fn words(text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = match rest.find(|c: char| !c.is_alphanumeric() && c != '.') {
            Some(0) => first.len_utf8(),
            Some(length) => length,
            None => rest.len(),
        };
        let (word, behind) = rest.split_at(length);
        found.push(word);
        rest = behind;
    }
    found
}

fn is_id(word: &str) -> bool {
    word.len() >= 12 && word.chars().all(|c| c.is_ascii_hexdigit())
}

fn is_duration(word: &str) -> bool {
    let number = word.trim_end_matches(char::is_alphabetic);
    matches!(&word[number.len()..], "ns" | "µs" | "ms" | "s")
        && number.contains('.')
        && number.parse::<f64>().is_ok()
}

#[test]
fn ids_are_the_same_throughout() {
    let mut ids = Ids::default();
    assert!(ids.matches("lease 694d9a7d4c1d4c05 granted", "lease 0123456789abcdef granted\n"));
    assert_eq!(ids.translate("revoke 694d9a7d4c1d4c05"), "revoke 0123456789abcdef");
    assert!(!ids.matches("694d9a7d4c1d4c05", "0123456789abcdee"));
    assert!(ids.matches("Member 5d1ec2e2ac1ee43a added", "Member  e49f4f6477bf3ba added"));
    assert!(ids.matches("ALL=\"a=http://x,b=http://y\"", "ALL=\"b=http://y,a=http://x\""));
    assert!(ids.matches("took = 1.855037ms", "took = 20.1µs") && !ids.matches("revision 2", "revision 3"));
}
