//! Finds the restored objects whose encryption key was rotated out. A single such object makes every list
//! request for its kind fail, and keeps an API server from becoming ready.
//!
//! The API server's encryption configuration is not in the store. But a rotation rewrites all objects before
//! it drops an encryption key. So an encryption key counts as dropped if no existing object of the kind uses
//! it, and an object of that kind was written with another encryption key after the restored version. If the
//! kind has no objects, the encryption key counts as dropped if a later object of any kind uses another one.
//! Objects of other kinds that still use the same encryption key are ignored, because each kind can have its
//! own list of encryption keys. Storing plain text counts as one more encryption key, because its provider,
//! `identity`, can be dropped too.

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
    /// There are objects, but none uses the encryption key. The field is the `mod_revision` of the newest of
    /// them.
    Unused(i64),
    Used,
}

/// Adds a blocker (a reason to write the plan only with `--force`) to `found` for each of `objects` whose
/// encryption key seems to be dropped.
pub(super) async fn find(
    undo: &Undo<'_>,
    objects: &[Object<'_>],
    found: &mut Blockers,
) -> Result<(), Failure> {
    // The results of `read_usage`, by prefix and encryption key.
    let mut known = BTreeMap::new();
    // `wanted` is the version of the object that the undo restores.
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
