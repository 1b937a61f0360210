//! Simple tokens, which members keep in memory.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The letters of a token's random part, which has 91 bits.
pub const TOKEN_LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// The number of letters in the random part.
pub const TOKEN_LETTERS_COUNT: usize = 16;

/// Minimum time between two removals of expired tokens.
const SWEEP: Duration = Duration::from_secs(1);

/// The simple tokens of a member, which expire if they are not used.
///
/// A token has the form `letters.index`. The letters are the secret, drawn by the member that received the
/// request. A member has the token once it has applied the log up to the index: that of the request or the
/// one before it, depending on the version of etcd.
pub struct SimpleTokens {
    /// The time after which an unused token expires.
    ttl: Duration,
    by_letters: BTreeMap<String, Token>,
    next_sweep: Duration,
}

/// Omits the letters, which are secret.
impl fmt::Debug for SimpleTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimpleTokens({})", self.len())
    }
}

struct Token {
    user: String,
    index: u64,
    until: Duration,
}

impl SimpleTokens {
    /// An empty set. Tokens expire if they are unused for `ttl`.
    pub fn new(ttl: Duration) -> Self {
        SimpleTokens { ttl, by_letters: BTreeMap::new(), next_sweep: Duration::ZERO }
    }

    /// Assigns the letters in the log entry at `index` to a user and returns the token.
    pub fn assign(&mut self, user: &str, letters: &str, index: u64, now: Duration) -> String {
        if now >= self.next_sweep {
            self.by_letters.retain(|_, token| token.until > now);
            self.next_sweep = now + SWEEP;
        }
        let token = Token { user: user.to_owned(), index, until: now + self.ttl };
        self.by_letters.insert(letters.to_owned(), token);
        // As in etcd 3.7, the index before the entry's own.
        format!("{letters}.{}", index.saturating_sub(1))
    }

    /// The user of a valid token. This renews the token.
    pub fn user(&mut self, token: &str, now: Duration) -> Option<String> {
        let (letters, index) = parts(token)?;
        let known = self.by_letters.get_mut(letters)?;
        if known.until <= now || !(index == known.index || index.checked_add(1) == Some(known.index)) {
            return None;
        }
        known.until = now + self.ttl;
        Some(known.user.clone())
    }

    /// Removes a user's tokens.
    pub fn forget_user(&mut self, user: &str) {
        self.by_letters.retain(|_, token| token.user != user);
    }

    /// Removes all tokens.
    pub fn clear(&mut self) {
        self.by_letters.clear();
    }

    /// The number of tokens, including expired ones that were not removed yet.
    pub fn len(&self) -> usize {
        self.by_letters.len()
    }

    /// Whether there are no tokens.
    pub fn is_empty(&self) -> bool {
        self.by_letters.is_empty()
    }

    /// The index in a token, up to which a member must have applied the log to check it. `None` if it is not
    /// a simple token.
    pub fn index_of(token: &str) -> Option<u64> {
        parts(token).map(|(_, index)| index)
    }
}

fn parts(token: &str) -> Option<(&str, u64)> {
    let (letters, index) = token.split_once('.')?;
    // Only digits: `parse` would also accept a sign.
    let is_number = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    let index = index.parse::<u64>().ok().filter(|index| is_number && *index < u64::MAX)?;
    Some((letters, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn using_a_token_extends_its_life() {
        let mut tokens = SimpleTokens::new(at(300));
        let token = tokens.assign("ann", "abcdefghijklmnop", 12, at(0));
        assert_eq!(token, "abcdefghijklmnop.11");
        assert_eq!(tokens.user(&token, at(299)).as_deref(), Some("ann"));
        assert_eq!(tokens.user(&token, at(598)).as_deref(), Some("ann"));
        assert_eq!(tokens.user(&token, at(898)), None);
        assert_eq!(format!("{tokens:?}"), "SimpleTokens(1)", "a token is a secret");
    }

    #[test]
    fn a_prefix_of_a_token_is_invalid() {
        let mut tokens = SimpleTokens::new(at(300));
        tokens.assign("ann", "abcdefghijklmnop", 12, at(0));
        let mut known = |token: &str| tokens.user(token, at(1)).is_some();
        assert!(known("abcdefghijklmnop.11") && known("abcdefghijklmnop.12"));
        for wrong in [
            "",
            ".",
            "abcdefghijklmnop",
            "abcdefghijklmnop.",
            "abcdefghijklmnop.10",
            "abcdefghijklmnop.13",
            "abcdefghijklmnop.+11",
            "abcdefghijklmnop.11.",
            "abcdefghijklmno.11",
            "abcdefghijklmnop.18446744073709551615",
            "abcdefghijklmnop.99999999999999999999",
        ] {
            assert!(!known(wrong), "{wrong:?}");
        }
        assert_eq!(SimpleTokens::index_of("x.77"), Some(77));
        assert_eq!(SimpleTokens::index_of(&format!("x.{}", u64::MAX)), None, "no entry follows it");
        assert_eq!(SimpleTokens::index_of("header.claims.signature"), None);
    }

    #[test]
    fn a_user_that_goes_takes_its_tokens_along() {
        let mut tokens = SimpleTokens::new(at(300));
        let (ann, bob) = (tokens.assign("ann", "a", 1, at(0)), tokens.assign("bob", "b", 2, at(0)));
        tokens.forget_user("ann");
        assert_eq!((tokens.user(&ann, at(1)), tokens.user(&bob, at(1))), (None, Some("bob".into())));
    }

    #[test]
    fn unused_tokens_are_deleted() {
        let mut tokens = SimpleTokens::new(at(10));
        for second in 0..10_000 {
            tokens.assign("ann", &format!("t{second}"), second, at(second));
            assert!(tokens.len() <= 12, "{} at {second}", tokens.len());
        }
    }
}
