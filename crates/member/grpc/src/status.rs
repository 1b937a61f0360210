//! Turns the errors of other crates into gRPC statuses.

use api::error::Error as Etcd;
use server::{ChangeError, DowngradeError, Error, SaveError};
use tonic::{Code, Status};

/// The status of a failed request.
pub(crate) fn of(error: impl Into<service::Error>) -> Status {
    let error = error.into();
    let (code, text) = error.client_error();
    let mut status = Status::new(Code::from_i32(code.number()), text);
    // Some errors have a generic text, so that etcd's clients retry at another member. The real reason then
    // goes into a header.
    if let Some(reason) = error.reason_for_retry_elsewhere()
        && let Ok(reason) = reason.parse()
    {
        status.metadata_mut().insert(api::error::REASON_HEADER, reason);
    }
    status
}

/// The status of an error in etcd's error table.
pub(crate) fn etcd(error: Etcd) -> Status {
    error.into()
}

/// The status of a failure of this member.
pub(crate) fn server(error: Error) -> Status {
    of(error)
}

/// The status of a failed membership change.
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
        ChangeError::Unforeseen(message) => Status::unknown(message),
    }
}

/// The status of a downgrade that could not be begun or canceled.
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

/// The status of a `snapshot save` that has failed or is incomplete.
pub(crate) fn backup(SaveError::Failed(message): SaveError) -> Status {
    Status::unknown(message)
}

/// The status of a failed read of the store.
pub(crate) fn store(error: mvcc::ReadError) -> Status {
    of(error)
}
