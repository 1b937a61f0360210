//! `--auth-token`: the type of tokens that this member issues and accepts.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use auth::{Auth, Caller, Error, Jwt, SimpleTokens, TOKEN_LETTERS, TOKEN_LETTERS_COUNT};

/// The type of tokens, which should be the same on all members.
#[derive(Clone, Debug, Default)]
pub enum AuthToken {
    /// Random letters that the members store.
    #[default]
    Simple,
    /// Signed tokens.
    Jwt(Jwt),
    /// No tokens: only certificates identify clients.
    None,
}

/// The reason why `--auth-token` is refused, with etcd's texts.
#[derive(Debug, thiserror::Error)]
pub enum AuthTokenError {
    /// The type is unknown, or an option is malformed or repeated.
    #[error("auth: invalid auth options")]
    InvalidOptions,
    /// The method or the keys of signed tokens cannot be used.
    #[error("{0}")]
    Jwt(auth::JwtError),
}

impl AuthToken {
    /// Parses the flag: a type, and its options as `name=value`, separated by commas.
    pub fn parse(flag: &str) -> Result<Self, AuthTokenError> {
        let mut parts = flag.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options: Vec<(&str, &str)> = Vec::new();
        for part in parts {
            let (name, value) = part.split_once('=').ok_or(AuthTokenError::InvalidOptions)?;
            if value.contains('=') || options.iter().any(|(known, _)| *known == name) {
                return Err(AuthTokenError::InvalidOptions);
            }
            options.push((name, value));
        }
        match kind {
            "simple" => Ok(Self::Simple),
            "jwt" => {
                const KNOWN: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];
                let unknown: Vec<&str> =
                    options.iter().map(|(name, _)| *name).filter(|name| !KNOWN.contains(name)).collect();
                if !unknown.is_empty() {
                    tracing::warn!(keys = ?unknown, "unknown JWT options");
                }
                let jwt = Jwt::new(&options, |path| std::fs::read(path)).map_err(AuthTokenError::Jwt)?;
                if let Some(weakness) = jwt.weakness() {
                    tracing::warn!("the key of --auth-token: {weakness}");
                }
                Ok(Self::Jwt(jwt))
            }
            "" => Ok(Self::None),
            _ => Err(AuthTokenError::InvalidOptions),
        }
    }

    /// Whether a token may have been issued after the state that this member has, which is the log up to
    /// index `applied`. The member must then catch up before it checks the token.
    pub(crate) fn is_ahead(&self, auth: &Auth, token: &str, applied: u64, now: Duration) -> bool {
        match self {
            // A simple token contains the index of the entry that created it, or the index before that.
            Self::Simple => {
                let may_be_unapplied = SimpleTokens::index_of(token).is_some_and(|index| index >= applied);
                may_be_unapplied && auth.caller_of_token(token, now).is_none()
            }
            Self::Jwt(_) => Jwt::revision_of(token).is_some_and(|revision| revision > auth.revision()),
            Self::None => false,
        }
    }

    /// The user of a token.
    pub(crate) fn caller(&self, auth: &Auth, token: &str, now: Duration) -> Option<Caller> {
        match self {
            Self::Simple => auth.caller_of_token(token, now),
            Self::Jwt(jwt) => jwt.caller(token, unix_time()),
            Self::None => None,
        }
    }

    /// The random part of a new simple token; empty for other types. `fill` fills a buffer with random bytes.
    /// If it fails, by returning false, the result is `None`.
    pub(crate) fn letters(&self, fill: impl Fn(&mut [u8]) -> bool) -> Option<String> {
        match self {
            Self::Simple => random_letters(fill),
            Self::Jwt(_) | Self::None => Some(String::new()),
        }
    }

    /// The token for a user who has logged in at the auth revision `revision`. `simple` is the token that the
    /// login's Raft entry has created, which only the type `Simple` uses.
    pub(crate) fn token(&self, user: &str, revision: u64, simple: String) -> Result<String, Error> {
        match self {
            Self::Simple => Ok(simple),
            Self::Jwt(jwt) => jwt.sign(user, revision, unix_time()),
            Self::None => Err(Error::AuthFailed),
        }
    }
}

/// The wall-clock time since the Unix epoch, which signed tokens use for their expiry.
fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn random_letters(fill: impl Fn(&mut [u8]) -> bool) -> Option<String> {
    let mut letters = String::with_capacity(TOKEN_LETTERS_COUNT);
    while letters.len() < TOKEN_LETTERS_COUNT {
        let mut bytes = [0; 2 * TOKEN_LETTERS_COUNT];
        fill(&mut bytes).then_some(())?;
        // Six random bits select a letter. Values beyond the alphabet are skipped, so that all letters are
        // equally likely.
        let drawn = bytes.iter().filter_map(|byte| TOKEN_LETTERS.get(usize::from(byte & 63)));
        letters.extend(drawn.map(|letter| char::from(*letter)).take(TOKEN_LETTERS_COUNT - letters.len()));
    }
    Some(letters)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn token_letters_are_random() {
        let drawn: Vec<String> =
            (0..200).map(|_| random_letters(|bytes| getrandom::fill(bytes).is_ok()).unwrap()).collect();
        assert!(drawn.iter().all(|letters| letters.len() == TOKEN_LETTERS_COUNT));
        assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), 200);
        let seen: BTreeSet<u8> = drawn.iter().flat_map(|letters| letters.bytes()).collect();
        assert_eq!(seen, TOKEN_LETTERS.iter().copied().collect());
    }

    #[test]
    fn invalid_token_options_are_refused() {
        for flag in ["magic", "simple,x", "simple,a=b=c", "simple,a=1,a=2", "Simple"] {
            assert_eq!(
                AuthToken::parse(flag).unwrap_err().to_string(),
                "auth: invalid auth options",
                "{flag}"
            );
        }
        assert!(matches!(AuthToken::parse("simple").unwrap(), AuthToken::Simple));
        assert_eq!(AuthToken::parse("jwt").unwrap_err().to_string(), "auth: invalid auth options");
        let missing = AuthToken::parse("jwt,sign-method=ES256").unwrap_err().to_string();
        assert_eq!(missing, "auth: missing key data");
        assert!(matches!(AuthToken::parse("").unwrap(), AuthToken::None));
    }
}
