//! Finds the objects whose encryption key was rotated out. One of them fails every list of its kind, and keeps an API server from
//! becoming ready.
//!
//! The API server's configuration is not in the store. But a rotation rewrites all objects before it drops a key. So a key counts as
//! dropped if no object of the kind has it, and one was written later in another way. If the kind has no objects, a later one of
//! any kind with another key decides, since kinds can have keys of their own.
//! Plain text counts as a key, because the provider `identity` can be dropped too.

use std::collections::BTreeMap;

use kubernetes::encryption_key;

use super::{Object, Obstacles, Undo, scan};
use crate::base::failure::Failure;
use crate::base::sheet;
use crate::connection::cluster::Cluster;
use crate::reading::roots;

const ADVICE: &str = "An API server without that encryption key or provider cannot list this kind, and \
                      stays unready after a restart. Make sure that the --encryption-provider-config of \
                      every API server has it, then add --force.";

/// What the existing objects say about a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    NoObjects,
    /// With the revision of the newest object.
    Unused(i64),
    Used,
}

pub(super) async fn find(
    undo: &Undo<'_>,
    objects: &[Object<'_>],
    found: &mut Obstacles,
) -> Result<(), Failure> {
    let mut known = BTreeMap::new();
    for Object { wanted, path, .. } in objects.iter().filter(|one| roots::is_object(&one.wanted.value)) {
        let key = encryption_key(&wanted.value);
        let mut usage = Usage::NoObjects;
        for prefix in [path.folder()].into_iter().chain(key.map(|_| path.root.to_vec())) {
            let question = (prefix, key);
            usage = match known.get(&question) {
                Some(usage) => *usage,
                None => read_usage(undo.cluster, &question.0, key, question.0 == path.root).await?,
            };
            known.insert(question, usage);
            if usage != Usage::NoObjects {
                break;
            }
        }
        if matches!(usage, Usage::Unused(newest) if undo.may_be_later(newest, wanted.mod_revision)) {
            let name = key.map_or("the provider identity".to_owned(), |key| {
                format!("the encryption key {}", sheet::key(key))
            });
            found.add(&wanted.key, format!("needs {name}, which newer objects do not use"), ADVICE);
        }
    }
    Ok(())
}

async fn read_usage(
    cluster: &Cluster,
    prefix: &[u8],
    key: Option<&[u8]>,
    only_other_keys: bool,
) -> Result<Usage, Failure> {
    let mut usage = Usage::NoObjects;
    scan(cluster, prefix, |pair| {
        match encryption_key(&pair.value) {
            other if only_other_keys && (other.is_none() || other == key) => {}
            other if other == key => usage = Usage::Used,
            _ => usage = usage.max(Usage::Unused(pair.mod_revision)),
        }
        usage != Usage::Used
    })
    .await?;
    Ok(usage)
}
