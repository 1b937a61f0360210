//! Finds an API server's `--etcd-prefix`, which is called a root here. A key alone does not show where its
//! root ends: `/registry/blue/namespaces/shop` can be a Namespace under the root `/registry/blue/`, or an
//! object of the kind `blue` under the root `/registry/`.

use api::cairnpb::{HistoryRequest, Version};
use bytes::Bytes;
use kubernetes::Container;

use crate::base::failure::Failure;
use crate::connection::cluster::Cluster;
use crate::connection::link::{failure, is_unknown_rpc};

/// The most slashes that a root can have and still be found.
const MAX_DEPTH: usize = 8;

/// Whether a value is a Kubernetes object, encrypted or not.
pub(crate) fn is_object(value: &[u8]) -> bool {
    kubernetes::is_encrypted(value) || kubernetes::metadata(value).is_some()
}

/// A source of the versions of keys: a cluster, or what was read from its backups.
pub(crate) trait Versions {
    /// Returns the newest version of a key before the revision `before`, or the newest of all versions if
    /// `before` is 0.
    async fn newest(&self, key: &[u8], before: i64) -> Result<Option<Version>, Failure>;
}

impl Versions for Cluster {
    /// Also returns `None` if the history cannot be read, because the server is etcd or the user lacks etcd's
    /// `root` role. An undo from a backup must still work in those cases.
    async fn newest(&self, key: &[u8], before: i64) -> Result<Option<Version>, Failure> {
        let request =
            HistoryRequest { key: Bytes::copy_from_slice(key), with_values: true, limit: 1, before };
        match self.send(request).await {
            Ok(mut page) => Ok(page.versions.pop()),
            Err(error) if is_unknown_rpc(&error) || error.is(api::Error::PermissionDenied) => Ok(None),
            Err(error) => Err(failure(error)),
        }
    }
}

impl Versions for mvcc::Store {
    async fn newest(&self, key: &[u8], before: i64) -> Result<Option<Version>, Failure> {
        // `records: Some(usize::MAX)` requests the stored values too, without a limit on their size.
        let found = self.versions(&mvcc::VersionsQuery { key, before, limit: 1, records: Some(usize::MAX) });
        Ok(found.map_err(|error| error.to_string())?.versions.first().map(|newest| Version {
            revision: newest.info.mod_revision.main,
            deleted: newest.tombstone,
            value: newest.record.as_ref().map(|record| record.decode().value).unwrap_or_default(),
            ..Version::default()
        }))
    }
}

/// Whether a folder is a root. A root has the Namespace `default`, which every API server creates and none
/// deletes.
pub(crate) async fn is_root(versions: &impl Versions, folder: &[u8]) -> Result<bool, Failure> {
    let found = versions.newest(&Container::namespace(folder, "default").key(), 0).await?;
    Ok(found.is_some_and(|version| is_object(&version.value)))
}

/// The folders above a key that can be its root, the longest first.
pub(crate) fn candidates(key: &[u8]) -> Vec<&[u8]> {
    let slashes = (0..key.len()).filter(|at| key[*at] == b'/').take(MAX_DEPTH);
    let mut folders: Vec<&[u8]> = slashes.map(|at| &key[..=at]).collect();
    folders.reverse();
    folders
}
