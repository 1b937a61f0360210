//! Finds the members whose `--backup-url` does not lead to the leader's folder.
//!
//! Each running member *registers* by keeping an empty object in its folder, and the leader reports the
//! members whose object it cannot see. A member's location changes only with a restart. So both sides check
//! soon after the term or the connected peers have changed, and less often the longer those stay the same.

use std::time::Duration;

use crate::archive::Archive;
use crate::control::Control;
use crate::manifest::MEMBERS;
use crate::source::Source;
use crate::writer::TICK;

/// The shortest pause and the longest pause between a member's checks. The leader's pauses are twice as long,
/// so a member checks between any two checks of the leader.
const PAUSES: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1_800));

/// Pauses that double while the cluster stays the same.
#[derive(Default)]
struct Pauses {
    /// The length of the previous pause.
    last: Duration,
    /// The term and the connected peers when the pauses last began anew.
    cluster: (u64, Vec<u64>),
}

impl Pauses {
    /// Waits for `factor` times the next pause. Returns false if a change of the term or the peers has
    /// interrupted the wait.
    async fn wait(&mut self, source: &impl Source, factor: u32) -> bool {
        self.last = (2 * self.last).clamp(PAUSES.0, PAUSES.1);
        let end = source.elapsed() + factor * self.last;
        while source.elapsed() < end {
            // `watch` sleeps for the given time, but returns early if the term or the peers may have changed.
            source.watch(end.saturating_sub(source.elapsed())).await;
            let cluster = (source.term(), source.peers());
            if cluster != self.cluster {
                *self = Pauses { last: Duration::ZERO, cluster };
                return false;
            }
        }
        true
    }
}

/// The name of the object by which a member registers.
pub(crate) fn name(member: u64) -> String {
    format!("{MEMBERS}/{member:016x}")
}

/// Writes this member's object whenever it is missing. Never returns.
pub(crate) async fn register(source: &impl Source, archive: &Archive) {
    let name = name(source.id());
    let mut pauses = Pauses::default();
    // Until the member has caught up, it does not know the cluster's record of its backups, which decides
    // whether the member may write to this location.
    while !source.is_current() {
        source.sleep(TICK / 10).await;
    }
    loop {
        if archive.objects.get(&name).await.is_err() {
            // If this write fails, the leader reports the member as unregistered.
            let _ = archive.objects.put(&name, Vec::new()).await;
            // The write may have failed, so the next check comes soon.
            pauses.last = Duration::ZERO;
        }
        pauses.wait(source, 1).await;
    }
}

/// Deletes the object of a member that stops, since it may return with another folder. A failing bucket must
/// not delay the stop.
pub(crate) async fn unregister(source: &impl Source, archive: &Archive) {
    let name = name(source.id());
    tokio::select! {
        biased;
        _ = archive.objects.delete(&name) => {}
        () = source.sleep(TICK) => {}
    }
}

/// On the leader, reports the unregistered members. A member may be about to register, so it is reported only
/// if it is unregistered both before and after a pause. A new leader skips that pause if no other member is
/// registered. Never returns.
pub(crate) async fn check(source: &impl Source, archive: &Archive, control: &Control) {
    let mut pauses = Pauses::default();
    // The members that were unregistered before the last pause.
    let mut suspects = Vec::new();
    let mut checked_term = None;
    loop {
        // While the leader cannot write to the folder, missing registrations prove nothing about the other
        // members.
        let status = control.status();
        let term = source.leading_term();
        let is_writing = status.timeline.is_some() && status.failures == 0;
        let Some((missing, is_alone)) = (if is_writing { collect(source, archive).await } else { None })
        else {
            suspects.clear();
            control.state.lock().status.unregistered.clear();
            source.watch(PAUSES.1).await;
            continue;
        };
        // True at the first check of a term, if the leader is the only registered member.
        let is_certain = std::mem::replace(&mut checked_term, term) != term && is_alone;
        let mut unregistered = missing.clone();
        unregistered.retain(|peer| is_certain || suspects.contains(peer));
        if !unregistered.is_empty() && unregistered != status.unregistered {
            let members: Vec<String> = unregistered.iter().map(|member| format!("{member:x}")).collect();
            tracing::warn!(
                members = members.join(","),
                hint = "these members use a different backup location, or have no --backup-url; give all \
                        members the same --backup-url and mount",
                "some members have not registered at this backup location"
            );
        }
        if !unregistered.is_empty() {
            // Short pauses clear the report soon after the member has registered.
            pauses.last = pauses.last.min(2 * PAUSES.0);
        }
        control.state.lock().status.unregistered.clone_from(&unregistered);
        // After an interrupted pause, a member may have had no time to register, so only those already
        // reported stay suspects.
        suspects = if pauses.wait(source, 2).await { missing } else { unregistered };
    }
}

/// Returns the connected members that are not registered, and whether this member is the only registered one.
/// Returns `None` if no peer is connected or the listing fails.
async fn collect(source: &impl Source, archive: &Archive) -> Option<(Vec<u64>, bool)> {
    let peers = Some(source.peers()).filter(|peers| !peers.is_empty())?;
    let listed = archive.objects.list(MEMBERS).await.ok()?;
    let mut missing = Vec::new();
    for peer in peers {
        let name = name(peer);
        if listed.iter().all(|object| object.name != name) && source.should_register(peer).await {
            missing.push(peer);
        }
    }
    Some((missing, matches!(&listed[..], [only] if only.name == name(source.id()))))
}
