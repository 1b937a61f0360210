//! Suggestions for misspelled names.

/// The name in `known` that differs from `word` by one edit, or by a few if it is long.
pub fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // Underscores, dots and spaces are often typed in place of dashes.
    let plain = |word: &str| word.to_ascii_lowercase().replace(['_', '.', ' '], "-");
    let word = plain(word);
    let distance = |known: &str| strsim::damerau_levenshtein(&word, known);
    let (distance, name) = known.into_iter().map(|name| (distance(name), name)).min()?;
    (distance <= 1 + word.len() / 8).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        let known = ["name", "data-dir", "listen-client-urls", "listen-peer-urls", "peer-cert-allowed-cn"];
        let cases = [
            ("nmae", Some("name")),
            ("datadir", Some("data-dir")),
            ("data_dir", Some("data-dir")),
            ("listen-client-url", Some("listen-client-urls")),
            ("Listen-Peer-URLs", Some("listen-peer-urls")),
            ("client-cert-allowed-cn", None),
            ("nosuch", None),
            ("x", None),
            ("", None),
        ];
        for (word, meant) in cases {
            assert_eq!(nearest(word, known), meant, "{word}");
        }
    }
}
