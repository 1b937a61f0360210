//! Parses tokens and keys made of arbitrary bytes, for fuzz targets and for the tests that replay their
//! corpus.

use std::time::Duration;

use crate::{Jwt, SimpleTokens};

/// A secret that a fuzzer cannot guess.
const SECRET: &[u8] = b"the secret of these tests";

/// Presents `input` as a token, and as a key file for the method that its first byte chooses.
///
/// # Panics
/// If a forged token is accepted.
pub fn token(input: &[u8]) {
    let now = Duration::from_secs(1_000_000_000);
    let options = [("sign-method", "HS256"), ("priv-key", "secret")];
    let jwt = Jwt::new(&options, |_| Ok(SECRET.to_vec())).expect("a good key");
    if let Ok(text) = std::str::from_utf8(input) {
        assert!(jwt.caller(text, now).is_none(), "forged: {text}");
        // A simple token is valid with the index of its log entry or the one before it, so two texts are no
        // forgery.
        let mut simple = SimpleTokens::new(now);
        simple.assign("user", "letters", 7, now);
        assert!(
            simple.user(text, now).is_none() || matches!(text, "letters.6" | "letters.7"),
            "forged: {text}"
        );
        let _ = simple.user(&format!("letters.{text}"), now);
        let _ = SimpleTokens::index_of(text);
    }
    // The input is also signed as claims, so that the parser of claims is reached with a valid signature.
    let own = jwt.signed(input).expect("a secret signs");
    let _ = jwt.caller(&own, now);

    const METHODS: [&str; 8] = ["HS512", "RS256", "PS384", "ES256", "ES384", "ES512", "EdDSA", "none"];
    let Some((&method, file)) = input.split_first() else { return };
    let method = METHODS[usize::from(method) % METHODS.len()];
    for name in ["pub-key", "priv-key"] {
        let options = [("sign-method", method), (name, "file")];
        if let Ok(jwt) = Jwt::new(&options, |_| Ok(file.to_vec())) {
            let _ = jwt.sign("user", 1, now);
            assert!(method != "none");
        }
    }
}

#[cfg(test)]
mod tests {
    /// Replays the fuzzer's corpus, see tests/simulation/fuzz.
    #[test]
    fn no_token_of_the_corpus_is_accepted() {
        testkit::corpus("token", super::token);
    }
}
