//! Converts a data directory of etcd at the start.

use std::time::{Duration, Instant};

use controllers::membership::ids::{cluster_id, member_id};
use datadir::DataDir;
use migrate::{Founder, Phase, V2Keys};

use crate::bootstrap::StartError;
use crate::config::Config;

/// The interval of progress messages in the log.
const TELL: Duration = Duration::from_secs(3);

/// Converts the data directory, which is etcd's.
pub(crate) fn take_over(config: &Config) -> Result<(), StartError> {
    let dirs = config.dir();
    super::supervisors::check_consent(&dirs)?;
    tracing::info!(
        "data-dir" = %config.data_dir.display(),
        "converting etcd's data directory to Cairn's format"
    );
    let begun = Instant::now();
    let mut told = begun;
    let mut progress = |phase, done: u64, total: u64| {
        if told.elapsed() < TELL {
            return;
        }
        told = Instant::now();
        let doing = match phase {
            Phase::Checking => "checking etcd's database",
            Phase::Reading => "converting etcd's database",
            Phase::Opening => "comparing the converted database with etcd's",
        };
        let percent = done.saturating_mul(100).checked_div(total).unwrap_or(100);
        tracing::info!(bytes = done, "total-bytes" = total, percent, "{doing}");
    };
    let taken = if config.duties.force_new_cluster && !dirs.has_wal() {
        tracing::warn!(
            "etcd's data directory has no write-ahead log; --force-new-cluster starts a new cluster from the \
             database alone"
        );
        migrate::take_over_database(&dirs, &founder(config), &mut progress)
    } else {
        let drops = config.v2_deprecation.iter().any(|stage| stage != "write-only");
        let v2_keys = if drops { V2Keys::Drop } else { V2Keys::Refuse };
        migrate::take_over(&dirs, v2_keys, config.duties.max_learners, &mut progress)
    };
    let taken = taken?;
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
        "took over the data directory of etcd, and converted it to Cairn's format"
    );
    Ok(())
}

/// This member as the only one of a new cluster.
fn founder(config: &Config) -> Founder {
    let mut peer_urls = config.duties.peer_urls.clone();
    peer_urls.sort();
    let id = member_id(&peer_urls, &config.cluster_token);
    let member =
        apply::Member { id, name: config.duties.name.clone(), peer_urls, ..apply::Member::default() };
    Founder { member, cluster_id: cluster_id(&[id]) }
}

/// Finishes an interrupted replacement of `member`, or restore. This is the first access of a start, so its errors have advice on permissions.
pub(crate) fn recover(dir: &DataDir) -> Result<(), StartError> {
    Ok(dir.recover().map_err(migrate::Error::from)?)
}
