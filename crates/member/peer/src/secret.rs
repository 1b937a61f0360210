//! The secret that the members of a cluster share.
//!
//! Each request on the peer port is signed with the secret: posted messages and snapshots with their bodies,
//! lease requests, promotions, admissions and the openings of streams ([`crate::signature`]). The dialled
//! member proves that it knows the secret too, since otherwise any process at the address of a dead member
//! could impersonate it. The member list and the versions need no signature ([`api::access`]).
//!
//! A member sends signatures at once. It *demands* them once every member has proved that it knows the
//! secret, or once another member demands them, and records that on its disk. The switch is automatic,
//! because a flag for it would need a second rolling restart, which `helm upgrade` does not make. Demanding
//! signatures from the start would cut off the members that do not have the secret yet. The price is that the
//! port is as open as without a secret until the last member has it, and for as long as a member runs etcd.
//! Only admissions require the secret from the beginning.
//!
//! Without a secret, a member trusts the sender of a stream, since it has dialled that member's address. Any
//! client that knows the cluster ID can then post a message, so posted messages are checked further:
//!
//! - While there is a leader, no sender is accepted as the leader of a later term.
//! - A member whose streams are open here posts neither proposals nor a leader's messages, except for
//!   snapshots. For a snapshot, the named sender is queried (`snapshot/confirm.rs`). etcd members do not
//!   support that query, and are trusted.
//! - Proposals of unknown senders are refused.
//! - A posted entry must be one that this release can decode, since any other would stop the member.
//!
//! An attacker that poses as a quorum of unknown members, with servers that confirm this, can stop a member
//! of a smaller cluster. These checks also detect neither a message in the name of a member that is down, nor
//! a false leader while there is no leader. Only the secret, or client certificates on the peer port
//! (`--peer-client-cert-auth`), keep attackers out.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ring::hmac;

/// The minimum length of a secret. An attacker who has recorded a signature could try all shorter secrets.
const SHORTEST: usize = 16;

/// The word in a list of secrets that makes a member accept unsigned requests too.
const UNSIGNED: &str = "unsigned";

/// The beginnings of comments, and of the lines around a PEM block.
const COMMENT_MARKS: [&str; 10] = ["#", ";", "//", "--", "/*", "* ", "% ", "<!--", "{#", "=="];

/// The example secret from the manual. It is public, and therefore refused.
const PLACEHOLDER: &str = "put-the-generated-secret-here";

/// The end of every message about an invalid secret.
const ADVICE: &str = "generate a secret with `openssl rand -hex 32`";

/// Why a text is not a valid secret. No message contains the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The text is a comment or a published example.
    #[error(
        "it is easy to guess, because a comment or the example from the manual is in the place of a \
         secret; {ADVICE}. If a cluster already runs with this secret, replace the secret on Cairn \
         0.8.0 before the upgrade"
    )]
    Guessable,
    /// A secret has a character outside printable ASCII.
    #[error("it contains characters other than printable ASCII; {ADVICE}")]
    NotPrintable,
    /// The only secret is too short.
    #[error("it has fewer than {SHORTEST} characters; {ADVICE}")]
    TooShort,
    /// The text has separators, and one of its parts is too short.
    #[error(
        "it is read as a list of secrets, and one of them has fewer than {SHORTEST} characters; {ADVICE}"
    )]
    TooShortInList,
    /// The text has no secret.
    #[error("it is empty; {ADVICE}")]
    Empty,
}

/// The secret that the members of a cluster share, if there is one. During a rotation there are two, and a
/// signature with either is accepted.
#[derive(Clone, Default)]
pub struct Secret {
    keys: Vec<hmac::Key>,
    takes_unsigned: bool,
    /// The number of lines that were skipped as comments.
    comments: usize,
    /// Whether signatures are required. All clones share the flag.
    is_demanded: Arc<AtomicBool>,
}

impl Secret {
    /// Reads secrets that are separated by commas, line ends or blanks (see `secrets_in`). A file's final
    /// newline is therefore not part of a secret. Comment lines are skipped. A comment is never a secret, and
    /// neither is the example from the manual.
    ///
    /// # Errors
    /// The text is not a valid secret.
    pub fn parse(text: &str) -> Result<Secret, SecretError> {
        let text = text.trim_start_matches('\u{feff}').trim();
        // Some programs keep the quotes of an environment file in the value.
        let unquoted = ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
        let lines = unquoted.unwrap_or(text).split(['\r', '\n']).map(str::trim);
        // `Line` ranks lines as `Comment` < `Marked` < `Plain`. Only the lines with the highest rank in this
        // text hold secrets. The others are skipped as comments.
        let best = lines.clone().filter_map(Line::of).max();
        let (lines, comments): (Vec<&str>, Vec<&str>) =
            lines.partition(|line| Line::of(line).is_none_or(|kind| Some(kind) == best));
        let mut secret = Secret { comments: comments.len(), ..Secret::default() };
        let words = lines.iter().flat_map(|line| {
            // A comment reaches to the end of its line.
            let mut is_comment = best == Some(Line::Comment);
            line.split(',').flat_map(move |part| {
                is_comment |= Line::of(part.trim()) == Some(Line::Comment);
                secrets_in(part).into_iter().map(move |word| (word, is_comment || word == PLACEHOLDER))
            })
        });
        for (word, is_public) in words {
            if word == UNSIGNED {
                secret.takes_unsigned = true;
            } else if is_public {
                return Err(SecretError::Guessable);
            } else if !word.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
                return Err(SecretError::NotPrintable);
            } else if word.len() < SHORTEST {
                let is_list = text.contains([',', ' ', '\t', '\n']);
                return Err(if is_list { SecretError::TooShortInList } else { SecretError::TooShort });
            } else {
                secret.keys.push(hmac::Key::new(hmac::HMAC_SHA256, word.as_bytes()));
            }
        }
        if secret.keys.is_empty() {
            return Err(SecretError::Empty);
        }
        Ok(secret)
    }

    pub(crate) fn keys(&self) -> &[hmac::Key] {
        &self.keys
    }

    /// True if there is a secret.
    pub fn is_set(&self) -> bool {
        !self.keys.is_empty()
    }

    /// The number of secrets. Each of them admits a peer.
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// The number of lines that were skipped as comments.
    pub fn comments(&self) -> usize {
        self.comments
    }

    /// True if unsigned requests are accepted even when all members sign, as while the secret is being
    /// removed.
    pub fn takes_unsigned(&self) -> bool {
        self.takes_unsigned
    }

    /// Requires the secret of all peers from now on, here and in all clones.
    pub fn demand(&self) {
        self.is_demanded.store(true, Ordering::Release);
    }

    /// True if peers must prove the secret.
    pub fn is_demanded(&self) -> bool {
        self.is_set() && !self.takes_unsigned && self.is_demanded.load(Ordering::Acquire)
    }
}

/// The kind of a line, from the lowest rank to the highest. Secrets are read only from the lines with the
/// highest rank that occurs in the text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Line {
    /// Words after a comment mark, or a line of punctuation.
    Comment,
    /// A line that begins with a comment mark, but whose words are all long enough to be secrets. It is
    /// either a secret that is commented out, or a random secret that happens to begin with the mark.
    Marked,
    /// A line without a comment mark.
    Plain,
}

impl Line {
    /// None for a line that can hold no secret.
    fn of(line: &str) -> Option<Line> {
        let words = line.split([',', ' ', '\t']).filter(|word| !["", UNSIGNED].contains(word));
        let shortest = words.map(str::len).min()?;
        // A line of punctuation only.
        let is_ruler = !line.contains(char::is_alphanumeric);
        let is_marked = COMMENT_MARKS.iter().any(|mark| line.starts_with(mark));
        Some(match is_marked {
            _ if is_ruler => Line::Comment,
            true if shortest < SHORTEST => Line::Comment,
            true => Line::Marked,
            false => Line::Plain,
        })
    }
}

/// Splits a text into secrets. Blanks separate secrets, unless no word is long enough to be one: then the
/// whole text is a passphrase.
fn secrets_in(text: &str) -> Vec<&str> {
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    let is_list = words.is_empty() || words.iter().any(|word| word.len() >= SHORTEST || *word == UNSIGNED);
    if is_list { words } else { vec![text.trim()] }
}

/// Prints only the number of secrets, and never their values.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unsigned = if self.takes_unsigned { " and unsigned" } else { "" };
        write!(f, "Secret({}{unsigned})", self.keys.len())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const ONE: &str = "0123456789abcdef";

    fn shown(text: &str) -> String {
        format!("{:?}", Secret::parse(text).unwrap())
    }

    /// What signs alike.
    fn signature(text: &str) -> Vec<u8> {
        hmac::sign(&Secret::parse(text).unwrap().keys[0], b"x").as_ref().to_owned()
    }

    #[test]
    fn line_ends_and_quotes_do_not_belong_to_a_secret() {
        for same in [
            "0123456789abcdef\n",
            "0123456789abcdef\r\n",
            " \u{feff}0123456789abcdef ",
            "\"0123456789abcdef\"",
            "'0123456789abcdef'\n",
        ] {
            assert_eq!(signature(same.trim_start_matches(' ')), signature(ONE), "{same:?}");
        }
        assert_ne!(signature("0123456789abcdeF"), signature(ONE));
    }

    #[test]
    fn several_secrets_are_accepted_during_a_rotation() {
        assert_eq!(shown("0123456789abcdef,fedcba9876543210"), "Secret(2)");
        assert_eq!(shown("0123456789abcdef\r\nfedcba9876543210\r\n"), "Secret(2)");
        assert_eq!(shown("0123456789abcdef,unsigned"), "Secret(1 and unsigned)");
    }

    #[test]
    fn a_passphrase_is_one_secret_and_blanks_still_separate_long_ones() {
        assert_eq!(shown("seven stones on a hill,unsigned\n"), "Secret(1 and unsigned)");
        assert_ne!(signature("seven stones on a hill"), signature("seven stones on a hull"));
        assert_eq!(shown("0123456789abcdef fedcba9876543210 unsigned"), "Secret(2 and unsigned)");
        assert!(
            Secret::parse("0123456789abcdef short").unwrap_err().to_string().contains("a list of secrets")
        );
    }

    #[test]
    fn comments_are_no_secrets() {
        for comment in [
            "# Ansible managed",
            "#\n# Ansible managed\n#",
            "  # This file is managed by Puppet, do not edit it by hand",
            "# G\u{e9}n\u{e9}r\u{e9} par Ansible",
            "; generated by the installer",
            "// generated by the installer",
            "/*\n * Ansible managed\n */",
            "<!-- Ansible managed -->",
            "-----BEGIN CLUSTER SECRET-----",
            "********************",
            "#fedcba9876543210",
            "# fedcba9876543210, unsigned",
        ] {
            for text in [format!("{comment}\n{ONE}\n"), format!("{ONE}\r\n\r\n{comment}")] {
                assert_eq!(shown(&text), "Secret(1)", "{text}");
                assert_eq!(signature(&text), signature(ONE), "{text}");
            }
        }
    }

    /// The last release has these keys for the same texts, and one shared key connects two members.
    #[test]
    fn an_upgraded_member_shares_a_key_with_the_others() {
        for (text, key) in [
            ("#123456789abcdef", "#123456789abcdef"),
            ("//23456789abcde=\nunsigned", "//23456789abcde="),
            ("#123456789abcdef, fedcba9876543210", "#123456789abcdef"),
            ("# Ansible managed\n#123456789abcdef", "#123456789abcdef"),
            ("# Ansible managed\n'0123456789abcdef'", "'0123456789abcdef'"),
            ("# Ansible managed\nseven stones on a hill", "seven stones on a hill"),
        ] {
            let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
            assert!(hmac::verify(&key, b"x", &signature(text)).is_ok(), "{text}");
        }
    }

    #[test]
    fn a_comment_or_the_example_is_refused_also_beside_a_real_secret() {
        for public in [PLACEHOLDER, "# Ansible managed\n\n", "# Managed by Puppet, do not edit it by hand"] {
            for text in [public.to_owned(), format!("{ONE},{public}")] {
                let why = Secret::parse(&text).unwrap_err().to_string();
                assert!(why.contains("easy to guess") && !why.contains(ONE), "{text}: {why}");
            }
        }
    }

    #[test]
    fn an_invalid_secret_is_refused_and_not_printed() {
        for bad in ["", "\n", "short", "unsigned", "0123456789abcdef,hunter2", "0123456789abcdef\u{1}"] {
            let why = Secret::parse(bad).unwrap_err().to_string();
            assert!(why.contains("openssl rand") && !why.contains("hunter2") && !why.contains(ONE), "{why}");
        }
    }
}
