//! Finds the members that do not share the leader's folder.
//!
//! Each member keeps an empty object there. The leader deletes these, and reports those that do not come back. This compares no
//! clocks and overwrites nothing. In a bucket that refuses deletions, it finds only the members that have never registered.

use std::time::Duration;

use crate::archive::Archive;
use crate::control::Control;
use crate::manifest::MEMBERS;
use crate::source::Source;
use crate::writer::{AUDITS, TICK};

/// How often a member looks for its object.
const REGISTRATIONS: Duration = Duration::from_secs(5);

fn name(member: u64) -> String {
    format!("{MEMBERS}/{member:016x}")
}

/// Writes this member's object whenever it is missing. Never returns.
pub(crate) async fn register(source: &impl Source, archive: &Archive) {
    let name = name(source.id());
    loop {
        if archive.objects.get(&name).await.is_err() {
            // The leader reports a failure.
            let _ = archive.objects.put(&name, Vec::new()).await;
        }
        source.sleep(REGISTRATIONS).await;
    }
}

/// Reports the members that are missing twice in a row, since one may be about to register. It reports them at once if no other
/// member has an object: in a shared folder, at least that of the former leader stays. Never returns.
pub(crate) async fn check(source: &impl Source, archive: &Archive, control: &Control) {
    let mut missing = Vec::new();
    loop {
        // A folder that fails for the leader says nothing about the others.
        let status = control.status();
        let is_writing = status.timeline.is_some() && status.failures == 0;
        let (found, is_alone) = if is_writing { collect(source, archive).await } else { None }.unzip();
        let pause = match &found {
            None => TICK,
            Some(found) if *found == missing => AUDITS,
            Some(_) => 2 * REGISTRATIONS,
        };
        let before = std::mem::replace(&mut missing, found.unwrap_or_default());
        let mut unregistered = missing.clone();
        unregistered.retain(|peer| is_alone == Some(true) || before.contains(peer));
        if !unregistered.is_empty() && unregistered != status.unregistered {
            let members: Vec<String> = unregistered.iter().map(|member| format!("{member:x}")).collect();
            tracing::warn!(
                members = members.join(","),
                hint = "they have another folder, or no --backup-url",
                "some members have not registered in this backup folder"
            );
        }
        control.state.lock().status.unregistered = unregistered;
        source.sleep(pause).await;
    }
}

/// Deletes the objects of the connected members. Returns the members that lack one, and whether only this member has one.
/// None if it cannot check any.
async fn collect(source: &impl Source, archive: &Archive) -> Option<(Vec<u64>, bool)> {
    let peers = Some(source.peers()).filter(|peers| !peers.is_empty())?;
    let listed = archive.objects.list(MEMBERS).await.ok()?;
    let mut missing = Vec::new();
    for peer in peers {
        let name = name(peer);
        if listed.iter().any(|object| object.name == name) {
            let _ = archive.objects.delete(&name).await;
        } else if source.should_register(peer).await {
            missing.push(peer);
        }
    }
    Some((missing, matches!(&listed[..], [only] if only.name == name(source.id()))))
}
