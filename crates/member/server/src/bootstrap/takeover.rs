//! Converts a data directory of etcd at the start.

use std::time::{Duration, Instant};

use datadir::DataDir;
use migrate::Phase;

use crate::bootstrap::StartError;
use crate::config::Config;

/// The interval of progress messages in the log.
const TELL: Duration = Duration::from_secs(3);

/// Converts the data directory, which is etcd's.
pub(crate) fn take_over(config: &Config) -> Result<(), StartError> {
    let dirs = config.dir();
    tracing::info!("data-dir" = %config.data_dir.display(), "taking over the data directory of etcd");
    let begun = Instant::now();
    let mut told = begun;
    let taken = migrate::take_over(&dirs, &mut |phase, done, total| {
        if told.elapsed() < TELL {
            return;
        }
        told = Instant::now();
        let doing = match phase {
            Phase::Checking => "checking etcd's database",
            Phase::Reading => "converting etcd's database",
            Phase::Opening => "comparing the new store with it",
        };
        let percent = done.saturating_mul(100).checked_div(total).unwrap_or(100);
        tracing::info!(bytes = done, "total-bytes" = total, percent, "{doing}");
    })
    .map_err(refused)?;
    tracing::info!(
        "local-member-id" = format!("{:x}", taken.member_id),
        "cluster-id" = format!("{:x}", taken.cluster_id),
        "consistent-index" = taken.index.0,
        "entries-behind" = taken.behind,
        revision = taken.hash.revision,
        "compact-revision" = taken.hash.compact_revision,
        hash = taken.hash.hash,
        "kept-at" = %taken.kept.display(),
        took = ?begun.elapsed(),
        "took over the data directory of etcd"
    );
    Ok(())
}

/// Finishes an interrupted replacement of `member`. This is the first access of a start, so its errors have advice on permissions.
pub(crate) fn recover(dir: &DataDir) -> Result<(), StartError> {
    dir.recover().map_err(|error| refused(error.into()))
}

fn refused(error: migrate::Error) -> StartError {
    match error {
        migrate::Error::Refused(path, why) => StartError::NotOurs(path, why),
        error => StartError::Takeover(error),
    }
}
