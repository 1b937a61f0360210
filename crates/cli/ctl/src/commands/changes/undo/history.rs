//! The queries that `undo` makes about past versions of keys. Their source is either the cluster, or the
//! versions that were collected from its backups.

use api::cairnpb::{DiffRequest, HistoryRequest, HistoryResponse, LogRequest, Version};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use kubernetes::Container;

use super::past::PastVersions;
use crate::base::failure::Failure;
use crate::connection::cluster::Cluster;
use crate::connection::differences;
use crate::connection::link::failure;
use crate::reading::point_in_time;
use crate::reading::roots::Versions;

#[derive(Clone, Copy)]
pub(super) enum History<'a> {
    Cluster(&'a Cluster),
    Backups(&'a PastVersions),
}

impl History<'_> {
    /// The newest revision.
    pub(super) fn revision(self) -> i64 {
        match self {
            History::Cluster(cluster) => cluster.revision,
            History::Backups(past) => past.last,
        }
    }

    /// A page of the versions of one key, the newest first.
    pub(super) async fn versions(self, request: HistoryRequest) -> Result<HistoryResponse, Failure> {
        match self {
            History::Cluster(cluster) => cluster.send(request).await.map_err(failure),
            History::Backups(past) => Ok(past.versions(&request)),
        }
    }

    /// The objects of a container that exist at `from_revision`, and no longer at `to_revision`. The caller
    /// must not rely on their values, since only the keys are requested from a cluster.
    pub(super) async fn lost(
        self,
        container: &Container,
        from_revision: i64,
        to_revision: i64,
    ) -> Result<Vec<KeyValue>, Failure> {
        let mut objects = Vec::new();
        match self {
            History::Cluster(cluster) => {
                let (key, range_end) = differences::range(&container.prefix().into(), false);
                let request = DiffRequest { key, range_end, from_revision, to_revision, keys_only: true };
                point_in_time::differences(cluster, request, |part| {
                    let deleted =
                        part.into_iter().filter(|one| one.after.is_none()).filter_map(|one| one.before);
                    objects.extend(deleted.filter(|pair| container.holds(&pair.key)));
                    Ok(())
                })
                .await?;
            }
            History::Backups(past) => {
                objects.extend(
                    past.lost(from_revision, to_revision).filter(|pair| container.holds(&pair.key)).cloned(),
                );
            }
        }
        Ok(objects)
    }

    /// Whether a revision deleted several keys, as `etcdctl del --prefix` does. Such a deletion does not come
    /// from a Kubernetes API server, which deletes one key at a time.
    pub(super) async fn is_bulk(self, revision: i64) -> Result<bool, Failure> {
        match self {
            History::Cluster(cluster) => {
                let request =
                    LogRequest { from_revision: revision, to_revision: revision, ..LogRequest::default() };
                Ok(cluster
                    .send(request)
                    .await
                    .map_err(failure)?
                    .entries
                    .iter()
                    .any(|entry| entry.deleted > 1))
            }
            History::Backups(past) => Ok(past.bulk.contains(&revision)),
        }
    }
}

impl Versions for History<'_> {
    async fn newest(&self, key: &[u8], before: i64) -> Result<Option<Version>, Failure> {
        match self {
            History::Cluster(cluster) => cluster.newest(key, before).await,
            History::Backups(past) => {
                let request =
                    HistoryRequest { key: Bytes::copy_from_slice(key), with_values: true, limit: 1, before };
                Ok(past.versions(&request).versions.into_iter().next())
            }
        }
    }
}
