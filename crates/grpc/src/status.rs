//! Turns errors into gRPC statuses. No other module does.

use api::error::Error as Etcd;
use apply::{ClientError, ReadFailure, Rejection};
use server::{BackupError, ChangeError, DowngradeError, Error, LeaseError};
use tonic::{Code, Status};

/// A row of etcd's error table.
pub(crate) fn etcd(error: Etcd) -> Status {
    Status::new(Code::from_i32(error.code().number()), error.message())
}

/// A refusal that is the same on every member.
pub(crate) fn rejection(rejection: Rejection) -> Status {
    match rejection.client_error() {
        ClientError::Etcd(error) => etcd(error),
        ClientError::Unimplemented(text) => Status::unimplemented(text),
        ClientError::ResourceExhausted(text) => Status::resource_exhausted(text),
        ClientError::Unknown(text) => Status::unknown(text),
    }
}

/// A refusal for lack of permission.
pub(crate) fn auth(error: auth::Error) -> Status {
    rejection(error.into())
}

/// A failure of this member.
pub(crate) fn server(error: Error) -> Status {
    etcd(match error {
        Error::NoLeader => Etcd::NoLeader,
        Error::NotLeader => Etcd::NotLeader,
        Error::LeaderChanged => Etcd::LeaderChanged,
        Error::Timeout => Etcd::Timeout,
        Error::TimeoutLeaderFail => Etcd::TimeoutDueToLeaderFail,
        Error::TimeoutConnectionLost => Etcd::TimeoutDueToConnectionLost,
        // etcd's table has no row for it.
        Error::TimeoutLeaderTransfer => {
            return Status::unknown("etcdserver: request timed out, leader transfer took too long");
        }
        Error::BadTransferee => Etcd::BadLeaderTransferee,
        Error::TooManyRequests => Etcd::RequestTooManyRequests,
        Error::RequestTooLarge => Etcd::RequestTooLarge,
        Error::Stopped => Etcd::Stopped,
    })
}

/// A failed change of the members.
pub(crate) fn change(error: ChangeError) -> Status {
    match error {
        ChangeError::Failed(error) => server(error),
        ChangeError::Rejected(refusal) => rejection(refusal),
        ChangeError::BadUrls => etcd(Etcd::MemberBadUrls),
        ChangeError::NotEnoughStarted => etcd(Etcd::MemberNotEnoughStarted),
        ChangeError::Unhealthy => etcd(Etcd::Unhealthy),
        ChangeError::LearnerNotReady => etcd(Etcd::LearnerNotReady),
        ChangeError::Disputed => Status::failed_precondition(error.to_string()),
        ChangeError::Unforeseen(words) => Status::unknown(words),
    }
}

/// A lease that could not be renewed or read. For a lease that does not exist, the callers answer with a time to live.
pub(crate) fn lease(error: LeaseError) -> Status {
    match error {
        LeaseError::NotFound => etcd(Etcd::LeaseNotFound),
        LeaseError::NotPrimary => etcd(Etcd::LeaderChanged),
        LeaseError::Failed(error) => server(error),
    }
}

/// A downgrade that could not be begun or canceled.
pub(crate) fn downgrade(error: DowngradeError) -> Status {
    etcd(match error {
        DowngradeError::Format => Etcd::WrongDowngradeVersionFormat,
        DowngradeError::Target => Etcd::InvalidDowngradeTargetVersion,
        DowngradeError::NoVersion => Etcd::ClusterVersionUnavailable,
        DowngradeError::UnderWay => Etcd::DowngradeInProcess,
        DowngradeError::Failed(error) => return server(error),
        DowngradeError::Rejected(refusal) => return rejection(refusal),
    })
}

/// A failed or incomplete backup.
pub(crate) fn backup(error: BackupError) -> Status {
    match error {
        BackupError::TooMany => etcd(Etcd::RequestTooManyRequests),
        BackupError::Failed(words) => Status::unknown(words),
    }
}

/// A read that was refused, or that this member's disk could not serve.
pub(crate) fn read(failure: ReadFailure) -> Status {
    match failure {
        ReadFailure::Rejected(refusal) => rejection(refusal),
        ReadFailure::Failed(failure) => Status::internal(failure.to_string()),
    }
}

/// A failed read of the store.
pub(crate) fn store(error: mvcc::ReadError) -> Status {
    match error {
        mvcc::ReadError::Compacted { .. } => etcd(Etcd::Compacted),
        mvcc::ReadError::Future { .. } => etcd(Etcd::FutureRev),
        mvcc::ReadError::Storage(error) => Status::internal(error.to_string()),
    }
}
