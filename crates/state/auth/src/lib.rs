//! Authentication and authorization: users, roles, permissions and tokens.
//!
//! # The problem
//!
//! Users and permissions can change while a request goes through the log. Whether it is permitted is decided
//! when it is applied, and must depend on the log alone, so that all members reach the same decision.
//!
//! # The idea
//!
//! Users, roles, whether authentication is on, and a count of the changes, the *auth revision*, are
//! replicated state that only log entries change ([`Store`]). A request carries the name of its user and the
//! auth revision at which the receiving member identified the user ([`Caller`]). The request is checked
//! against the permissions that hold when it is applied. A request for keys is refused if its auth revision
//! is older than the current one.
//!
//! | the caller | accesses keys | RPCs that require the `root` role |
//! |---|---|---|
//! | authentication is off | yes | yes |
//! | has no user | error: user name is empty | error: user name is empty |
//! | has an older revision | error: revision is old | depends on its current roles |
//! | has the role `root` | yes | yes |
//! | others | if their roles together cover the whole range | no |
//!
//! The permissions of a role are kept as two unions of intervals, one for reads and one for writes
//! ([`Ranges`]). A check combines the intervals of all roles of the user: permissions for `[a, c)` and
//! `[c, e)` together permit reading `[b, d)`, also if they belong to different roles.
//!
//! # Tokens
//!
//! A client gets a token for its password and sends it with every request. Simple tokens are sixteen random
//! letters and a log index; members keep them in memory until they are unused for a while ([`SimpleTokens`]).
//! [`Jwt`] signs and checks tokens that are not stored. [`Auth`] holds the [`Store`] and the simple tokens
//! behind locks.
//!
//! # Left out
//!
//! Hashing a password is slow on purpose, and done before a request enters the log. Only entries that etcd
//! 3.4 has written contain plain passwords, which [`hash_plain_password`] hashes. `apply` and `grpc` define
//! which permissions a request needs.
#![forbid(unsafe_code)]

mod caller;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod identity;
mod jwt;
mod plain_password;
mod range;
mod revoked_tokens;
mod shared;
mod store;
mod token;
mod user_row;

pub use caller::{Access, Caller};
pub use error::Error;
pub use identity::{Identity, Readable};
pub use jwt::{Jwt, JwtError};
pub use plain_password::hash_plain_password;
pub use range::{Ranges, is_grantable};
pub use shared::{Auth, Revocation};
pub use store::{Damaged, Loader, Store};
pub use token::{SimpleTokens, TOKEN_LETTERS, TOKEN_LETTERS_COUNT};

/// The user that must exist, and cannot be removed, while authentication is on.
pub const ROOT_USER: &str = "root";

/// The role that permits everything.
pub const ROOT_ROLE: &str = "root";
