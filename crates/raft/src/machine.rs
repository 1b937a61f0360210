//! The state machine's side of a member: what it starts from, what it has applied, and its snapshots.

use crate::bootstrap::bootstrap;
use crate::config::Config;
use crate::error::Error;
use crate::membership::{Change, ChangeKind, ConfChangeV2, MembershipError};
use crate::raft::Raft;
use crate::role::Role;
use crate::stored::Stored;
use crate::types::{ConfState, Entry, Index, NodeId, Snapshot, SnapshotMeta};
use std::sync::Arc;

impl Raft {
    /// Starts a member, for the first time or again, with what is on its disk.
    ///
    /// `initial_members` are the initial members of the cluster. At each start, give the same list to all
    /// members, including members that join later. A member that is not in the list waits until it is added
    /// to the cluster. The list is used only while the disk is empty.
    ///
    /// The state machine starts empty. If there is a snapshot, the first [`Raft::ready`] returns it in
    /// [`Ready::install`](crate::Ready::install), and the entries after it are applied again. A state
    /// machine with a disk of its own starts with [`Raft::new`].
    ///
    /// # Errors
    /// If `config` or `stored` contradicts itself.
    pub fn start(config: Config, initial_members: &[NodeId], stored: Stored) -> Result<Raft, Error> {
        let mut stored = stored;
        let is_initial_member = stored.is_empty() && initial_members.contains(&config.id);
        if is_initial_member {
            let voters =
                ConfState { voters: initial_members.to_vec(), ..ConfState::default() }.normalized()?.voters;
            let initial_members: Vec<_> = voters.into_iter().map(|id| (id, Arc::default())).collect();
            (stored.hard_state, stored.entries) = bootstrap(&initial_members);
        }
        let snapshot = stored.snapshot.clone();
        let meta = snapshot.as_ref().map(|snapshot| snapshot.meta.clone()).unwrap_or_default();
        let mut raft = Raft::new(config, stored.restore_at(meta.index, meta.conf_state))?;
        // `started` records that `Raft::start` created this member, and not `Raft::new` alone.
        raft.state.started = true;
        if is_initial_member {
            // The entries that name the initial members go into the first `Persist`, so that the caller
            // cannot forget to store them.
            raft.state.log.write_first_entries();
        }
        if let Some(snapshot) = snapshot {
            raft.state.log.install_again(snapshot);
        }
        Ok(raft)
    }

    /// Applies committed entries: gives each command to `machine`, puts configuration changes in force, and
    /// reports what is applied. Empty entries, with which leaders begin, do not reach `machine`.
    ///
    /// Programs that apply entries on another thread, or read the context of configuration changes, call
    /// [`Raft::apply_conf_change`] and [`Raft::applied`] themselves.
    pub fn apply(&mut self, committed: Vec<Entry>, mut machine: impl FnMut(&Entry)) {
        for entry in committed {
            if entry.is_conf_change() {
                // A change that cannot be decoded, or is invalid, has no effect on any member.
                let change = ConfChangeV2::decode(entry.kind, &entry.data).unwrap_or_else(|_| no_op_change());
                let _ = self.apply_conf_change(&change);
            } else if !entry.data.is_empty() {
                machine(&entry);
            }
            self.applied(entry.index);
        }
    }

    /// Makes a snapshot at the applied index. `data` is the state of the state machine, which must have
    /// applied exactly the entries that were reported to Raft.
    ///
    /// # Panics
    /// While a snapshot of [`Ready::install`](crate::Ready::install) is not reported as applied.
    pub fn snapshot(&self, data: impl AsRef<[u8]>) -> Snapshot {
        let index = self.state.log.applied();
        let term = self.state.log.term(index).filter(|_| !self.state.log.is_installing());
        let term = term.expect("`applied` is called for a snapshot before another one is made");
        let meta = SnapshotMeta { conf_state: self.state.membership.clone(), index, term };
        Snapshot { meta, data: data.as_ref().into() }
    }

    /// Reports that the state machine has applied the log up to `index`. Configuration changes up to there
    /// must have been given to [`Raft::apply_conf_change`] before. After installing a snapshot, report its
    /// index here before applying any later entry.
    ///
    /// # Panics
    /// If [`Ready`](crate::Ready) has not returned the entry at `index` yet, or if configuration changes were
    /// not given to [`Raft::apply_conf_change`].
    pub fn applied(&mut self, index: Index) {
        let changes = self.state.log.conf_changes_to(index);
        // Whether the caller has skipped `apply_conf_change`. A member that `Raft::start` created must pass
        // on every change.
        let has_skipped_change = match self.state.started {
            true => changes > self.state.changes_given,
            // With `Raft::new`, the state machine may skip changes, except those that name the initial
            // members. Those were skipped if there are still no voters, unless `static_bootstrap` keeps the
            // initial members out of the log.
            false => {
                changes > 0 && self.state.membership.voters.is_empty() && !self.state.config.static_bootstrap
            }
        };
        assert!(
            !has_skipped_change,
            "entries up to {index} are said to be applied, but a configuration change among them was not given to \
             `apply_conf_change`; `Raft::apply` does both"
        );
        self.state.changes_given = self.state.changes_given.saturating_sub(changes);
        self.state.log.applied_to(index);
        self.state.dirty = true;
        if let Role::Leader(leader) = &mut self.role {
            // A joint configuration with automatic leave is left as soon as it is applied.
            leader.leave_joint(&mut self.state);
        }
        // Starts a campaign that was waiting until the configuration changes were applied.
        if let Some(deferred) = self.state.deferred
            && !self.state.log.has_unapplied_conf_change()
        {
            self.state.deferred = None;
            self.role.try_campaign(&mut self.state, deferred.round, deferred.ticks);
        }
    }

    /// Puts a configuration change in force while the state machine applies its entry. Returns the new
    /// configuration.
    ///
    /// # Errors
    /// If it does not fit the present configuration. Then nothing changes, on any member.
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> Result<ConfState, MembershipError> {
        self.state.changes_given += 1;
        // The state machine is still applying entries from before a snapshot that has replaced them. The
        // configuration in force is the snapshot's, which contains this change.
        if self.state.log.is_installing() {
            return Ok(self.state.membership.clone());
        }
        let next = self.state.membership.changed(change)?;
        self.state.dirty = true;
        self.role.switch_to(&mut self.state, next.clone());
        Ok(next)
    }
}

/// A configuration change without effect.
fn no_op_change() -> ConfChangeV2 {
    Change { kind: ChangeKind::UpdateNode, node: NodeId(0) }.into()
}
