//! Turns errors into gRPC statuses. No other module does.

use api::error::Error as Etcd;
use server::{ChangeError, DowngradeError, Error, SaveError};
use tonic::{Code, Status};

/// A failed request.
pub(crate) fn of(error: impl Into<service::Error>) -> Status {
    let error = error.into();
    let (code, text) = error.client_error();
    let mut status = Status::new(Code::from_i32(code.number()), text);
    if let Some(reason) = error.reason_to_move()
        && let Ok(reason) = reason.parse()
    {
        status.metadata_mut().insert(api::error::REASON_HEADER, reason);
    }
    status
}

/// A row of etcd's error table.
pub(crate) fn etcd(error: Etcd) -> Status {
    error.into()
}

/// A failure of this member.
pub(crate) fn server(error: Error) -> Status {
    of(error)
}

/// A failed change of the members.
pub(crate) fn change(error: ChangeError) -> Status {
    match error {
        ChangeError::Failed(error) => server(error),
        ChangeError::Rejected(refusal) => of(refusal),
        ChangeError::BadUrls => etcd(Etcd::MemberBadUrls),
        ChangeError::NotEnoughStarted => etcd(Etcd::MemberNotEnoughStarted),
        ChangeError::Unhealthy => etcd(Etcd::Unhealthy),
        ChangeError::LearnerNotReady => etcd(Etcd::LearnerNotReady),
        ChangeError::Disputed | ChangeError::LearnerUpdateSplits => {
            Status::failed_precondition(error.to_string())
        }
        ChangeError::Unforeseen(words) => Status::unknown(words),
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
        DowngradeError::Rejected(refusal) => return of(refusal),
    })
}

/// A failed or incomplete backup.
pub(crate) fn backup(SaveError::Failed(words): SaveError) -> Status {
    Status::unknown(words)
}

/// A failed read of the store.
pub(crate) fn store(error: mvcc::ReadError) -> Status {
    of(error)
}
