//! Rejections of commands and requests, and failures that stop the member.

use std::fmt;

use raft::{Index, Term};

/// A rejection, which is the same on all members because it depends only on the state and the command.
///
/// The exception is [`Rejection::NoSpace`] for a command that exceeds this member's quota, which depends on
/// the size of this member's database. Such a command still takes effect on all members; only its response is
/// an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rejection {
    /// A request or comparison without a key.
    EmptyKey,
    /// `ignore_value` or `ignore_lease` for a key that does not exist; an empty operation in a
    /// transaction.
    KeyNotFound,
    /// `ignore_value` together with a value.
    ValueProvided,
    /// `ignore_lease` together with a lease.
    LeaseProvided,
    /// A transaction has too many comparisons, or too many operations in one branch.
    TooManyOps,
    /// A transaction has two operations that could write the same key.
    DuplicateKey,
    /// An unknown sort order or target.
    InvalidSortOption,
    /// The revision has been compacted.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The space quota is used up.
    NoSpace,
    /// The members' data differ, so reads and writes are refused.
    Corrupt,
    /// The cluster refuses writes, because a replica is being promoted or has been promoted to replace it.
    Fenced,
    /// A change of a tenant was valid when it was proposed, but a concurrent change has made it invalid.
    TenantChanged,
    /// There is no such lease.
    LeaseNotFound,
    /// The lease id is taken.
    LeaseExists,
    /// The time to live is too long.
    LeaseTtlTooLarge,
    /// The member was removed, and its id cannot be used again.
    MemberRemoved,
    /// There is no such member.
    MemberNotFound,
    /// The member id is taken.
    MemberExists,
    /// Another member has one of the peer URLs.
    PeerUrlExists,
    /// The member to promote is not a learner.
    MemberNotLearner,
    /// The limit on learners is reached.
    TooManyLearners,
    /// The change would leave no voters.
    NoVoters,
    /// A streamed range that is not in key order.
    StreamOrder,
    /// A streamed range that filters by revision.
    StreamFilter,
    /// An error of authentication or permissions.
    Auth(auth::Error),
    /// The response to a transaction would need too much memory. The transaction's writes have taken effect.
    ResponseTooLarge,
    /// The response to a read-only transaction would need too much memory.
    ReadTooLarge,
    /// A command of etcd's that Cairn does not support, with its name. Such commands do not affect Cairn's
    /// state.
    Unsupported(&'static str),
}

/// The gRPC error that a client receives for a rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientError {
    /// An error of etcd's table.
    Etcd(api::error::Error),
    /// The gRPC code `Unimplemented` with this text.
    Unimplemented(&'static str),
    /// The gRPC code `ResourceExhausted` with this text.
    ResourceExhausted(&'static str),
    /// The gRPC code `Unavailable` with this text.
    Unavailable(&'static str),
    /// The gRPC code `Unknown` with this text, which is not in etcd's table.
    Unknown(&'static str),
}

impl Rejection {
    /// The error for clients. The match has no wildcard, so that each new rejection gets its code and text
    /// here.
    pub fn client_error(self) -> ClientError {
        use api::error::Error;
        ClientError::Etcd(match self {
            Rejection::EmptyKey => Error::EmptyKey,
            Rejection::KeyNotFound => Error::KeyNotFound,
            Rejection::ValueProvided => Error::ValueProvided,
            Rejection::LeaseProvided => Error::LeaseProvided,
            Rejection::TooManyOps => Error::TooManyOps,
            Rejection::DuplicateKey => Error::DuplicateKey,
            Rejection::InvalidSortOption => Error::InvalidSortOption,
            Rejection::Compacted => Error::Compacted,
            Rejection::FutureRevision => Error::FutureRev,
            Rejection::NoSpace => Error::NoSpace,
            Rejection::Corrupt => Error::Corrupt,
            Rejection::LeaseNotFound => Error::LeaseNotFound,
            Rejection::LeaseExists => Error::LeaseExist,
            Rejection::LeaseTtlTooLarge => Error::LeaseTtlTooLarge,
            Rejection::MemberRemoved | Rejection::MemberNotFound => Error::MemberNotFound,
            Rejection::MemberExists => Error::MemberExist,
            Rejection::PeerUrlExists => Error::PeerUrlExist,
            Rejection::MemberNotLearner => Error::MemberNotLearner,
            Rejection::TooManyLearners => Error::TooManyLearners,
            Rejection::NoVoters => Error::MemberNotEnoughStarted,
            Rejection::Fenced => {
                return ClientError::Unavailable(
                    "etcdserver: the cluster is fenced for the promotion of a replica; see `cairn status`",
                );
            }
            Rejection::TenantChanged => {
                return ClientError::Unknown(
                    "another request changed the tenants at the same time; check `cairn tenant list`, and \
                     retry",
                );
            }
            Rejection::StreamOrder => {
                return ClientError::Unimplemented("RangeStream does not support custom sort orders");
            }
            Rejection::StreamFilter => {
                return ClientError::Unimplemented("RangeStream does not support revision filters");
            }
            Rejection::Auth(error) => match error.api_error() {
                Some(error) => error,
                None => return ClientError::Unknown(error.message()),
            },
            Rejection::ResponseTooLarge => {
                return ClientError::ResourceExhausted(
                    "the transaction has taken effect, but its response exceeds the limit of 512 MiB; do \
                     not repeat it, and read the keys in smaller ranges",
                );
            }
            Rejection::ReadTooLarge => {
                return ClientError::ResourceExhausted(
                    "the transaction was rejected, because its response would exceed the limit of 512 MiB; \
                     read smaller ranges",
                );
            }
            Rejection::Unsupported(_) => {
                return ClientError::Unimplemented("the request is not supported by this version of Cairn");
            }
        })
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self, self.client_error()) {
            (Rejection::Unsupported(what), _) => {
                write!(f, "{what} is not supported by this version of Cairn")
            }
            (_, ClientError::Etcd(error)) => f.write_str(error.message()),
            (
                _,
                ClientError::Unimplemented(text)
                | ClientError::ResourceExhausted(text)
                | ClientError::Unavailable(text)
                | ClientError::Unknown(text),
            ) => f.write_str(text),
        }
    }
}

impl std::error::Error for Rejection {}

/// A failure of this member alone. It must stop, or its state would diverge from the others'.
#[derive(Debug)]
pub enum Failure {
    /// The store of keys and values failed.
    Store(mvcc::ReadError),
    /// An access to the backend's tables failed.
    Backend(backend::Error),
    /// A damaged row.
    Damaged {
        /// The table's name.
        table: &'static str,
        /// The row's key in hexadecimal.
        key: String,
    },
    /// The member list differs from the raft configuration. The text describes the difference.
    Membership(String),
    /// A committed entry that this version cannot apply. Skipping it would make the state diverge.
    NotUnderstood {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: Term,
        /// A description of the entry's contents.
        what: String,
    },
    /// The state belongs to a cluster whose version is later than this member's. The string is etcd's error
    /// message.
    Version(String),
    /// A restore would raise the revision above the maximum.
    NoRevision,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Store(error) => write!(f, "{error}"),
            Failure::Backend(error) => write!(f, "{error}"),
            Failure::NotUnderstood { index: Index(index), term: Term(term), what } => write!(
                f,
                "entry {index} of term {term} in the Raft log is not supported by this version of Cairn \
                 (compatible with etcd {}): {what}. Nothing of the entry was applied. Start this member \
                 with a version that supports the entry",
                api::ETCD_VERSION
            ),
            Failure::Version(words) => f.write_str(words),
            Failure::NoRevision => f.write_str(
                "the revision bump is too large: the new revision would exceed the maximum of 2^63 - 1. Use \
                 a smaller bump",
            ),
            Failure::Membership(what) => {
                write!(f, "the stored member list does not match the Raft configuration: {what}")
            }
            Failure::Damaged { table, key } => {
                write!(f, "the database is corrupt: table {table} has a damaged row under key {key}")
            }
        }
    }
}

impl std::error::Error for Failure {}

impl From<backend::Error> for Failure {
    fn from(error: backend::Error) -> Self {
        Failure::Backend(error)
    }
}

/// Why a read fails.
#[derive(Debug)]
pub enum ReadFailure {
    /// The request was rejected.
    Rejected(Rejection),
    /// The member cannot read its store.
    Failed(Failure),
}

impl From<Rejection> for ReadFailure {
    fn from(rejection: Rejection) -> Self {
        ReadFailure::Rejected(rejection)
    }
}

impl From<Failure> for ReadFailure {
    fn from(failure: Failure) -> Self {
        ReadFailure::Failed(failure)
    }
}

impl From<auth::Error> for Rejection {
    fn from(error: auth::Error) -> Self {
        Rejection::Auth(error)
    }
}

impl From<lease::Error> for Rejection {
    /// Converts the error of an applied command. `Expired` and `NotPrimary` cannot occur there: only the
    /// leader's renewals return them, and applying does not depend on clocks.
    fn from(error: lease::Error) -> Self {
        match error {
            lease::Error::NotFound | lease::Error::Expired | lease::Error::NotPrimary => {
                Rejection::LeaseNotFound
            }
            lease::Error::Exists => Rejection::LeaseExists,
            lease::Error::TtlTooLarge => Rejection::LeaseTtlTooLarge,
        }
    }
}
