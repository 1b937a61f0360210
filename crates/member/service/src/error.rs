//! The errors of requests, each with the gRPC code and the text that its client receives.

use std::borrow::Cow;
use std::fmt;

use api::limits::NAME_BYTES;
use api::{Code, Error as Etcd};
use apply::{ClientError, Failure, ReadFailure, Rejection};
use mvcc::ReadError;

/// Why a request failed.
#[derive(Debug)]
pub enum Error {
    /// A row of etcd's error table.
    Etcd(Etcd),
    /// Every member would reject the request in the same way.
    Rejected(Rejection),
    /// This member could not complete the request. A write may still take effect.
    Member(engine::Error),
    /// The revision cannot be read, or the database has failed.
    Read(ReadError),
    /// The database has failed during a transaction.
    Storage(Box<Failure>),
    /// The work of the request has panicked on another thread.
    Interrupted,
    /// The state machine returned the reply of another command.
    UnexpectedReply,
    /// The name of a user or role is too long to be stored in a snapshot, or by a member that runs etcd. The
    /// number is its length in bytes.
    NameTooLong(usize),
    /// The request would crash a member that runs etcd, or have a different effect there. The text describes
    /// what cannot be done.
    RefusedInMixedCluster(&'static str),
    /// This process serves no keys, because its state is corrupt or abandoned ([`crate::gate`]). The request
    /// had no effect.
    ServesNoKeys {
        /// Why no keys are served.
        reason: Box<str>,
        /// Whether the refused RPC can write.
        is_write: bool,
    },
    /// The request cannot be decoded.
    Malformed(prost::DecodeError),
    /// A transaction would exceed the memory limit even if it ran alone.
    TxnNeedsTooMuchMemory {
        /// The estimate, in bytes.
        needed: usize,
        /// `--memory-limit`.
        limit: usize,
    },
    /// The password is longer than bcrypt allows.
    PasswordTooLong,
    /// The lease of a client expired while it waited for a lock.
    SessionExpired,
    /// The request of an election has no leader key.
    LeaderKeyMissing,
    /// The election has no leader.
    NoElectedLeader,
    /// The client is not the leader of the election.
    NotElectedLeader,
    /// An error of a request inside a lock or an election. As in etcd, an `etcdserver:` error keeps its text
    /// but gets the code `Unknown`.
    Nested(Box<Error>),
}

impl Error {
    /// The code and the text for the client. The match has no wildcard, so that each new error gets both
    /// here.
    pub fn client_error(&self) -> (Code, Cow<'static, str>) {
        let etcd = |error: Etcd| (error.code(), error.message().into());
        let unknown = |text: &'static str| (Code::Unknown, text.into());
        match self {
            Error::Etcd(error) => etcd(*error),
            Error::Rejected(rejection) => match rejection.client_error() {
                ClientError::Etcd(error) => etcd(error),
                ClientError::Unimplemented(text) => (Code::Unimplemented, text.into()),
                ClientError::ResourceExhausted(text) => (Code::ResourceExhausted, text.into()),
                ClientError::Unavailable(text) => (Code::Unavailable, text.into()),
                ClientError::Unknown(text) => unknown(text),
            },
            Error::Member(error) => etcd(match error {
                engine::Error::NoLeader => Etcd::NoLeader,
                engine::Error::NotLeader => Etcd::NotLeader,
                engine::Error::LeaderChanged => Etcd::LeaderChanged,
                engine::Error::Timeout => Etcd::Timeout,
                engine::Error::TimeoutLeaderFail => Etcd::TimeoutDueToLeaderFail,
                engine::Error::TimeoutConnectionLost => Etcd::TimeoutDueToConnectionLost,
                // The request never reached the log. etcd returns the code and text below when it has no
                // leader, and Go's client then retries the request at its next endpoint, even a write.
                engine::Error::NotProposed => {
                    return (Code::DeadlineExceeded, "context deadline exceeded".into());
                }
                // etcd's table of gRPC errors has no row for this error.
                engine::Error::TimeoutLeaderTransfer => {
                    return unknown("etcdserver: request timed out, leader transfer took too long");
                }
                engine::Error::BadTransferee => Etcd::BadLeaderTransferee,
                engine::Error::TooManyRequests => Etcd::RequestTooManyRequests,
                engine::Error::RequestTooLarge => Etcd::RequestTooLarge,
                engine::Error::Stopped => Etcd::Stopped,
            }),
            Error::Read(ReadError::Compacted { .. }) => etcd(Etcd::Compacted),
            Error::Read(ReadError::Future { .. }) => etcd(Etcd::FutureRev),
            Error::Read(ReadError::Storage(error)) => (Code::Internal, error.to_string().into()),
            Error::Storage(failure) => (Code::Internal, failure.to_string().into()),
            Error::Malformed(error) => (Code::Internal, error.to_string().into()),
            Error::Interrupted => (Code::Internal, "the read was interrupted".into()),
            Error::UnexpectedReply => (
                Code::Internal,
                "internal error: the request returned an unexpected type of result, and may have taken \
                 effect. Please report this bug"
                    .into(),
            ),
            Error::NameTooLong(length) => {
                let text = format!(
                    "etcdserver: the name is {length} bytes long, but the limit is {NAME_BYTES} bytes"
                );
                (Code::InvalidArgument, text.into())
            }
            Error::RefusedInMixedCluster(what) => {
                (Code::FailedPrecondition, format!("{what} while a member runs etcd").into())
            }
            // Clients retry a write at another member only if the error has the fixed text `NOT_PROCESSED`,
            // so that text is sent instead of the reason.
            Error::ServesNoKeys { is_write: true, .. } => {
                (Code::Unavailable, api::error::NOT_PROCESSED.into())
            }
            Error::ServesNoKeys { reason, .. } => (Code::Unavailable, reason.to_string().into()),
            Error::TxnNeedsTooMuchMemory { needed, limit } => {
                let needed = needed >> 20;
                let limit = limit >> 20;
                let text = format!(
                    "the transaction needs about {needed} MiB of memory, which is too much for a \
                     --memory-limit of {limit} MiB; split it into smaller transactions, or raise the limit"
                );
                (Code::ResourceExhausted, text.into())
            }
            // The texts of Go's libraries, which etcd returns.
            Error::PasswordTooLong => unknown("bcrypt: password length exceeds 72 bytes"),
            Error::SessionExpired => unknown("mutex: session is expired"),
            Error::LeaderKeyMissing => unknown("\"leader\" field must be provided"),
            Error::NoElectedLeader => unknown("election: no leader"),
            Error::NotElectedLeader => unknown("election: not leader"),
            Error::Nested(error) => match error.client_error() {
                // The error of a fence keeps its code `Unavailable`, so that clients try their other
                // endpoints.
                fenced if matches!(**error, Error::Rejected(Rejection::Fenced)) => fenced,
                (_, text) if text.starts_with("etcdserver: ") => (Code::Unknown, text),
                other => other,
            },
        }
    }

    /// For a write that had no effect and may be retried at another member, returns the actual reason. The
    /// client's error cannot include it, because clients retry only after certain fixed texts.
    pub fn reason_for_retry_elsewhere(&self) -> Option<String> {
        match self {
            Error::ServesNoKeys { reason, is_write: true } => Some(reason.to_string()),
            Error::Member(error @ engine::Error::NotProposed) => Some(error.to_string()),
            _ => None,
        }
    }

    /// Whether users or roles changed after the caller was identified. The request had no effect, and can be
    /// retried.
    pub fn is_old_auth_revision(&self) -> bool {
        matches!(self, Error::Rejected(Rejection::Auth(auth::Error::OldRevision)))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.client_error().1)
    }
}

impl std::error::Error for Error {}

impl From<Etcd> for Error {
    fn from(error: Etcd) -> Self {
        Error::Etcd(error)
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Error::Rejected(rejection)
    }
}

impl From<auth::Error> for Error {
    fn from(error: auth::Error) -> Self {
        Error::Rejected(error.into())
    }
}

impl From<engine::Error> for Error {
    fn from(error: engine::Error) -> Self {
        Error::Member(error)
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Error::Read(error)
    }
}

impl From<ReadFailure> for Error {
    fn from(failure: ReadFailure) -> Self {
        match failure {
            ReadFailure::Rejected(rejection) => Error::Rejected(rejection),
            ReadFailure::Failed(failure) => Error::Storage(Box::new(failure)),
        }
    }
}
