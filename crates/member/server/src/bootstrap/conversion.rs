//! Converts etcd's data directory to Cairn's format, when Cairn first starts on it.

use std::time::{Duration, Instant};

use controllers::membership::ids::{cluster_id, member_id};
use datadir::DataDir;
use migrate::{InitialMember, Phase, V2Keys};

use crate::bootstrap::StartError;
use crate::config::Config;

/// The interval of progress messages in the log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Converts the data directory, which is etcd's.
pub(crate) fn take_over(config: &Config) -> Result<(), StartError> {
    let dirs = config.dir();
    // The Kubernetes distributions RKE2 and Gardener parse etcd's files, and could not read Cairn's. So a
    // directory that they manage is converted only with the operator's consent.
    super::supervisors::check_consent(&dirs)?;
    tracing::info!(
        "data-dir" = %config.data_dir.display(),
        "converting etcd's data directory to Cairn's format"
    );
    let begun = Instant::now();
    let mut last_logged = begun;
    let mut progress = |phase, done: u64, total: u64| {
        if last_logged.elapsed() < PROGRESS_INTERVAL {
            return;
        }
        last_logged = Instant::now();
        let doing = match phase {
            Phase::Checking => "checking etcd's database",
            Phase::Reading => "converting etcd's database",
            Phase::Opening => "comparing the converted database with etcd's",
        };
        let percent = done.saturating_mul(100).checked_div(total).unwrap_or(100);
        tracing::info!(bytes = done, "total-bytes" = total, percent, "{doing}");
    };
    let converted = if config.duties.force_new_cluster && !dirs.has_wal() {
        tracing::warn!(
            "etcd's data directory has no write-ahead log; --force-new-cluster starts a new cluster from the \
             database alone"
        );
        migrate::convert_lone_database(&dirs, &initial_member(config), &mut progress)
    } else {
        // Any stage of `--v2-deprecation` but `write-only` allows the keys of etcd's v2 API to be dropped.
        let drops_v2_keys = config.v2_deprecation.iter().any(|stage| stage != "write-only");
        let v2_keys = if drops_v2_keys { V2Keys::Drop } else { V2Keys::Refuse };
        migrate::convert_from_etcd(&dirs, v2_keys, config.duties.max_learners, &mut progress)
    };
    let converted = converted?;
    tracing::info!(
        "local-member-id" = format!("{:x}", converted.member_id),
        "cluster-id" = format!("{:x}", converted.cluster_id),
        "consistent-index" = converted.index.0,
        "entries-behind" = converted.pending_entries,
        revision = converted.hash.revision,
        "compact-revision" = converted.hash.compact_revision,
        hash = converted.hash.hash,
        "kept-at" = %converted.kept.display(),
        took = ?begun.elapsed(),
        "took over the data directory of etcd, and converted it to Cairn's format"
    );
    Ok(())
}

/// Describes this member as the only initial member of a new cluster.
fn initial_member(config: &Config) -> InitialMember {
    let mut peer_urls = config.duties.peer_urls.clone();
    peer_urls.sort();
    let id = member_id(&peer_urls, &config.cluster_token);
    let member =
        apply::Member { id, name: config.duties.name.clone(), peer_urls, ..apply::Member::default() };
    InitialMember { member, cluster_id: cluster_id(&[id]) }
}

/// Finishes an interrupted restore, or an interrupted replacement of the `member` directory. This is a
/// start's first access to the files, so an error is converted to a `migrate::Error`, whose text includes
/// advice on file permissions.
pub(crate) fn recover(dir: &DataDir) -> Result<(), StartError> {
    Ok(dir.recover().map_err(migrate::Error::from)?)
}
