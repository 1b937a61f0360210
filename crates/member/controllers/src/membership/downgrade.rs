//! Downgrades: from a cluster's version to the one below it.
//!
//! The replicated state has the target of a downgrade. During one, the leader lowers the version that all
//! members use (see `versions`), members of the target version may join or replace newer ones, and the
//! downgrade ends when all members run it.

use api::error::Error as Etcd;
use api::membershippb::DowngradeInfoSetRequest;
use apply::{Cluster, Rejection};
use engine::Error;

use super::versions::{self, Version};
use crate::{LocalMember, ProposalError};

/// The reason why a downgrade was not started or ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DowngradeError {
    /// The target is not a version.
    Format,
    /// The target is not the version directly below the cluster's.
    Target,
    /// The cluster has no version yet.
    NoVersion,
    /// Another downgrade is in progress.
    UnderWay,
    /// The member itself failed.
    Failed(Error),
    /// The cluster refused.
    Rejected(Rejection),
}

/// Checks whether a downgrade to `target` (`major.minor`, with anything after it) could start. Returns the
/// cluster version.
pub async fn validate(member: &impl LocalMember, target: &str) -> Result<String, DowngradeError> {
    let target = parse_target(target)?;
    // A cluster without a version is refused before the read round in `check_current`, as in etcd.
    cluster_version(member)?;
    check_current(member, target).await?;
    cluster_version(member)
}

/// Starts a downgrade to `target`. Returns the cluster version.
pub async fn enable(member: &impl LocalMember, target: &str) -> Result<String, DowngradeError> {
    let version = parse_target(target)?;
    check_current(member, version).await?;
    set_target(member, Some(version)).await?;
    tracing::info!("target-version" = %version, "the cluster is to be downgraded");
    cluster_version(member)
}

/// Cancels the downgrade, so that the cluster version rises again to that of its members. Returns the current
/// cluster version. Without a downgrade it succeeds too, as in etcd 3.7.
pub async fn cancel(member: &impl LocalMember) -> Result<String, DowngradeError> {
    member.linearize().await.map_err(DowngradeError::Failed)?;
    // A cluster that came from etcd keeps its old version (`is_kept`), so that a rollback stays possible. A
    // cancellation lets that version rise too.
    if is_enabled(&member.cluster()) || versions::is_kept(&member.cluster()) {
        set_target(member, None).await?;
    } else {
        tracing::warn!(error = %Etcd::NoInflightDowngrade, "failed to cancel downgrade");
    }
    cluster_version(member)
}

/// Proposes a downgrade to `target`. `None` proposes the end of the downgrade.
pub(super) async fn set_target(
    member: &impl LocalMember,
    target: Option<Version>,
) -> Result<(), DowngradeError> {
    let ver = target.map(|target| target.to_string()).unwrap_or_default();
    let request = DowngradeInfoSetRequest { enabled: target.is_some(), ver };
    member.commit(request, None).await.map_err(|error| match error {
        ProposalError::Failed(error) => DowngradeError::Failed(error),
        ProposalError::Rejected(rejection) => DowngradeError::Rejected(rejection),
    })
}

pub(crate) fn is_enabled(cluster: &Cluster) -> bool {
    cluster.downgrade.as_ref().is_some_and(|downgrade| downgrade.enabled)
}

/// Runs a read round, and then checks that the up-to-date cluster can start a downgrade to `target`.
async fn check_current(member: &impl LocalMember, target: Version) -> Result<(), DowngradeError> {
    member.linearize().await.map_err(DowngradeError::Failed)?;
    let cluster = member.cluster();
    check(Version::of(&cluster), target, is_enabled(&cluster))
}

/// `major.minor` of the cluster version.
fn cluster_version(member: &impl LocalMember) -> Result<String, DowngradeError> {
    Ok(Version::of(&member.cluster()).ok_or(DowngradeError::NoVersion)?.short())
}

/// Parses a version, whose patch is optional and ignored.
fn parse_target(text: &str) -> Result<Version, DowngradeError> {
    Version::parse(text).or_else(|| Version::parse(&format!("{text}.0"))).ok_or(DowngradeError::Format)
}

/// Checks that a cluster at version `current` can start a downgrade to `target`.
fn check(current: Option<Version>, target: Version, is_under_way: bool) -> Result<(), DowngradeError> {
    let current = current.ok_or(DowngradeError::NoVersion)?;
    if !target.is_one_below(current) {
        return Err(DowngradeError::Target);
    }
    if is_under_way { Err(DowngradeError::UnderWay) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn one_downgrade_by_one_minor_version_is_allowed() {
        let of = |text: &str| parse_target(text).unwrap();
        let current = Some(of("3.7"));
        assert_eq!(check(current, of("3.6"), false), Ok(()));
        for target in ["3.5", "3.7", "3.8", "4.6", "2.6"] {
            assert_eq!(check(current, of(target), false), Err(DowngradeError::Target), "{target}");
        }
        assert_eq!(check(current, of("3.6"), true), Err(DowngradeError::UnderWay));
        assert_eq!(check(current, of("3.5"), true), Err(DowngradeError::Target), "etcd's order");
        assert_eq!(check(None, of("3.6"), false), Err(DowngradeError::NoVersion));
        for target in ["2.9", "3.0", "3.18446744073709551615"] {
            assert_eq!(check(Some(of("3.0")), of(target), false), Err(DowngradeError::Target), "{target}");
        }
    }

    #[test]
    fn patch_versions_are_ignored() {
        for text in ["3.6", "3.6.0", "3.6.9", "3.6.1-rc.1"] {
            assert_eq!(
                parse_target(text).map(|version| version.to_string()),
                Ok("3.6.0".to_owned()),
                "{text}"
            );
        }
        for text in ["", "3", "x", "v3.6", "3.6.x", "3.6-rc", "3.6.0.1"] {
            assert_eq!(parse_target(text), Err(DowngradeError::Format), "{text}");
        }
    }
}
