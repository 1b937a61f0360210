//! Finds the restored objects whose encryption key was rotated out. A single such object makes every list
//! request for its kind fail, and keeps an API server from becoming ready.
//!
//! The API server's encryption configuration is not in the store. But a rotation rewrites all objects before
//! it drops an encryption key. So an encryption key counts as dropped if no existing object of the kind uses
//! it, and one was written later with another key. If the kind has no objects, the key counts as dropped if a
//! later object of any kind uses another key. That other kinds still use the same key proves nothing, because
//! each kind can have its own list of keys. Plain text counts as a key, because the provider `identity` can
//! be dropped too.

use std::collections::BTreeMap;

use kubernetes::encryption_key;

use super::{Blockers, Object, Undo, scan};
use crate::base::failure::Failure;
use crate::base::human;
use crate::connection::cluster::Cluster;
use crate::reading::roots;

const ADVICE: &str = "An API server without that encryption key or provider cannot list this kind, and \
                      stays unready after a restart. Make sure that the --encryption-provider-config of \
                      every API server has it, then add --force.";

/// Whether the existing objects use an encryption key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    NoObjects,
    /// No object uses the key. Has the revision of the newest object.
    Unused(i64),
    Used,
}

/// Adds a blocker to `found` for each of `objects` whose encryption key seems to be dropped.
pub(super) async fn find(
    undo: &Undo<'_>,
    objects: &[Object<'_>],
    found: &mut Blockers,
) -> Result<(), Failure> {
    let mut known = BTreeMap::new();
    for Object { wanted, path, .. } in objects.iter().filter(|one| roots::is_object(&one.wanted.value)) {
        let key = encryption_key(&wanted.value);
        let mut usage = Usage::NoObjects;
        // Search the objects of the same kind first. If there are none and the object is encrypted, search
        // the whole root.
        for prefix in [path.folder()].into_iter().chain(key.map(|_| path.root.to_vec())) {
            let lookup = (prefix, key);
            usage = match known.get(&lookup) {
                Some(usage) => *usage,
                None => read_usage(undo.cluster, &lookup.0, key, lookup.0 == path.root).await?,
            };
            known.insert(lookup, usage);
            if usage != Usage::NoObjects {
                break;
            }
        }
        if matches!(usage, Usage::Unused(newest) if undo.may_be_later(newest, wanted.mod_revision)) {
            let name = key.map_or("the provider identity".to_owned(), |key| {
                format!("the encryption key {}", human::key(key))
            });
            found.add(&wanted.key, format!("needs {name}, which newer objects do not use"), ADVICE);
        }
    }
    Ok(())
}

/// Checks whether the existing objects under `prefix` use the encryption `key`, which is `None` for plain
/// text. With `only_other_keys`, only objects that are encrypted with another key count.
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
