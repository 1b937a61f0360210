//! Finds the Services that an undo would restore although their *address* (a cluster IP or a node port) has
//! since been given to another Service. Kubernetes never repairs such a conflict.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kubernetes::{is_encrypted, service_addresses};

use super::{Blockers, Object, Undo, scan};
use crate::base::failure::Failure;
use crate::base::human;
use crate::writing::plan::Action;

/// The advice if another Service has the address.
const TAKEN_ADVICE: &str =
    "Delete the other Service first, or skip this Service with --exclude and create it with a new address.";
/// The advice if encryption hides whether another Service has the address.
const ENCRYPTED_ADVICE: &str = "Skip this Service with --exclude and create it again. Or add --force, and check for \
                      duplicate addresses in `kubectl get services -A`.";

/// Adds a blocker, which is a reason to refuse the undo, to `found` for each Service among `objects` whose
/// address is or may be in use. `objects` are the Kubernetes objects that the plan writes.
pub(super) async fn find(
    undo: &Undo<'_>,
    objects: &[Object<'_>],
    found: &mut Blockers,
) -> Result<(), Failure> {
    let mut by_folder: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for object in objects.iter().filter(|one| one.path.is_one_of(&["services"])) {
        by_folder.entry(object.path.folder()).or_default().push(object);
    }
    if by_folder.is_empty() {
        return Ok(());
    }
    // `undone` has the keys that will be in their state of `--to` after the undo. Services among these keys
    // are not compared with each other, because they had no conflict at that revision.
    let undone = undo.steps.iter().filter(|step| step.action.writes() || step.action == Action::AlreadyDone);
    let undone: BTreeSet<&Bytes> = undone.map(|step| &step.key).collect();
    for (folder, services) in by_folder {
        // For each address, the name of the Service that has it now.
        let mut holders = BTreeMap::new();
        // `later` names one Service that may have been written after `--to`. `later_encrypted` names one such
        // Service whose value is encrypted.
        let mut later = None;
        let mut later_encrypted = None;
        scan(undo.cluster, &folder, |other| {
            if !undone.contains(&other.key) {
                let name = human::key(&other.key);
                holders.extend(service_addresses(&other.value).into_iter().map(|one| (one, name.clone())));
                if undo.may_be_later(other.mod_revision, undo.to) {
                    if is_encrypted(&other.value) {
                        later_encrypted = Some(name.clone());
                    }
                    later = Some(name);
                }
            }
            // The scan continues with the next key.
            true
        })
        .await?;
        // `wanted` is the version of the Service that the undo restores.
        for Object { wanted, .. } in services {
            for address in service_addresses(&wanted.value) {
                if let Some(holder) = holders.get(&address) {
                    found.add(
                        &wanted.key,
                        format!("its {} now belongs to {holder}", human::one_line(&address)),
                        TAKEN_ADVICE,
                    );
                }
            }
            // Addresses cannot be compared if either Service is encrypted.
            let suspect = if is_encrypted(&wanted.value) { &later } else { &later_encrypted };
            if let Some(other) = suspect {
                let reason = format!(
                    "its address may now belong to a newer Service, such as {other}; encryption prevents \
                     checking that"
                );
                found.add(&wanted.key, reason, ENCRYPTED_ADVICE);
            }
        }
    }
    Ok(())
}
