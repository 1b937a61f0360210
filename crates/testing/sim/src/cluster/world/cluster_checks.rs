//! Checks of all members together: every few seconds, once faults have ended, and at the end.

use std::collections::BTreeSet;

use super::{Slot, World};
use crate::cluster::checks::{self, Checked, Violation, ensure};
use crate::cluster::event::Event;
use crate::cluster::member::Member;
use crate::cluster::plan::{MILLISECOND, SECOND};
use linearizability::Figures;

/// The largest number of steps that the search for an order may take.
const MAX_STEPS: usize = 2_000_000;

/// Compares the members with each other and with the model.
pub(crate) struct Verifier<'a> {
    world: &'a mut World,
}

impl World {
    pub(crate) fn verifier(&mut self) -> Verifier<'_> {
        Verifier { world: self }
    }

    /// Every member's status, for the message of a failure.
    pub(crate) fn describe_members(&self) -> String {
        let members = self.slots.iter().filter_map(Slot::member);
        let lines = members.map(|member| {
            let status = member.engine.status();
            format!(
                "\n  member {}: in term {}, leader {}, last {}, committed {}, applied {}, {:?}",
                member.id,
                status.term(),
                status.leader(),
                member.log.borrow().last(),
                status.committed(),
                status.applied(),
                member.shared().cluster.get().conf_state
            )
        });
        lines.collect()
    }
}

impl Verifier<'_> {
    /// Compares the hashes of all members at a revision that most of them have.
    pub(super) fn compare(&mut self) -> Checked {
        let revision = self.world.env.checks.revision() / 16 * 16;
        for machine in 0..self.world.slots.len() {
            let Some(process) = &self.world.slots[machine].process else { continue };
            if revision > 1 {
                let member = &process.member;
                self.world.env.checks.compare_hash(member.id, &member.shared().store, revision)?;
            }
            if process.is_busy() {
                continue;
            }
            // Raft and the state machine have the same configuration once raft knows the applied index.
            let checked = self.world.inspect(machine, |thread| {
                let raft = engine::status(thread);
                let member = &thread.member;
                let is_current = raft.applied.0 == member.applied_index();
                match is_current && member.log.borrow().base() <= raft.applied.0 {
                    true => checks::check_same_conf(
                        member.id,
                        &raft.conf_state,
                        &member.shared().cluster.get().conf_state,
                    ),
                    false => Ok(()),
                }
            });
            checked.unwrap_or(Ok(()))?;
            self.world.wake_threads(machine);
        }
        self.compare_sums()?;
        // Watchers reconnect if their member is gone.
        for (number, watcher) in self.world.watchers.iter().enumerate() {
            if self.world.env.random.one_in(4) {
                self.world.env.queue.after(MILLISECOND, Event::Watcher(number, watcher.step));
            }
        }
        let next = 3 * SECOND + self.world.env.random.below(4 * SECOND);
        self.world.env.queue.after(next, Event::Compare);
        Ok(())
    }

    /// No two members seem to have applied entries in different ways, whenever they were started, fell behind
    /// or installed a snapshot.
    fn compare_sums(&self) -> Checked {
        let members = self.world.slots.iter().filter_map(Slot::member);
        let sums: Vec<_> = members.map(|member| (member.id, member.shared().sums.clone())).collect();
        for ((one, sums_of_one), (other, sums_of_other)) in sums.iter().zip(sums.iter().skip(1)) {
            let agreements = [
                apply::compare_sums(&sums_of_one.marks(), &sums_of_other.marks()),
                apply::compare_states(&sums_of_one.states(), &sums_of_other.states()),
            ];
            ensure!(
                !agreements.iter().any(|agreement| matches!(agreement, apply::Agreement::Different { .. })),
                "the sums of members {one:x} and {other:x} differ: {agreements:?}"
            );
        }
        Ok(())
    }

    /// Every client has had an answer since faults ended, and a write has succeeded.
    pub(crate) fn check_progress(&self) -> Checked {
        if self.needs_removed_voters() {
            return Ok(());
        }
        let up: BTreeSet<usize> = self.world.up().into_iter().collect();
        for (number, client) in self.world.clients.iter().enumerate() {
            let (writes, reads) = client.answered;
            ensure!(
                writes + reads > 0,
                "no progress: client {number} has had no answer since faults ended; up are {up:?}, {}",
                self.world.describe_members()
            );
        }
        ensure!(
            self.world.clients.iter().any(|client| client.answered.0 > 0),
            "no progress: no write has succeeded since faults ended; up are {up:?}, {}",
            self.world.describe_members()
        );
        ensure!(
            self.world.env.user_was_served || !self.world.env.plan.authentication,
            "no progress: no request with a token has succeeded since faults ended; up are {up:?}, {}",
            self.world.describe_members()
        );
        Ok(())
    }

    /// True if a member that runs cannot have a quorum without members that were removed and have stopped.
    /// That happens when one of two members is removed and stops before the other has learned that the
    /// removal is committed. In etcd, too, only a new cluster of one member helps then.
    pub(super) fn needs_removed_voters(&self) -> bool {
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last());
        let gone = |id: &&raft::NodeId| {
            self.world.env.machines.get(&id.0).is_none_or(|at| self.world.slots[*at].removed)
        };
        let waits = |member: &Member| {
            let voters = &member.shared().cluster.get().conf_state.voters;
            voters.iter().filter(gone).count() * 2 >= voters.len() && !voters.is_empty()
        };
        let members = self.world.slots.iter().filter_map(Slot::member);
        members.filter(|member| conf.voters.iter().any(|id| id.0 == member.id)).any(waits)
    }

    /// All members have applied the whole log, have the right hash, and have no lease left.
    pub(crate) fn check_final_state(&mut self) -> Checked {
        if self.needs_removed_voters() {
            return Ok(());
        }
        // A duty may have proposed an entry just now.
        for _ in 0..10 {
            let last = self.world.env.checks.last();
            self.world.run_for(SECOND)?;
            if self.world.env.checks.last() == last {
                break;
            }
        }
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last()).clone();
        let last = self.world.env.checks.last();
        let expected = self.world.env.checks.model.hash();
        for slot in &self.world.slots {
            let Some(member) = slot.member() else { continue };
            let part = conf.voters.iter().chain(&conf.learners).any(|id| id.0 == member.id);
            if !part {
                continue;
            }
            let applied = member.applied_index();
            ensure!(
                applied == last,
                "member {} has applied {applied} of {last}{}",
                member.id,
                self.world.describe_members()
            );
            let found = member.shared().store.hash_kv(0).map_err(|error| Violation(error.to_string()))?;
            ensure!(
                found.hash == expected,
                "member {} has hash {:x} in the end, it should be {expected:x}",
                member.id,
                found.hash
            );
            let leases = member.shared().lessor.lock().len();
            ensure!(leases == 0, "member {} still has {leases} leases, long after their time", member.id);
        }
        self.check_watchers()
    }

    /// Watchers receive all that is left, and then have all events, if their member has applied the whole
    /// log. No further change is needed for that.
    pub(crate) fn check_watchers(&mut self) -> Checked {
        let last = self.world.env.checks.last();
        for number in 0..self.world.watchers.len() {
            let Some(((machine, start), shard, stream)) = self.world.watchers[number].stream else {
                continue;
            };
            if self.world.env.starts[machine] != start {
                continue;
            }
            if self.world.slots[machine].member().is_none_or(|member| member.applied_index() != last) {
                continue;
            }
            let mut watchers = std::mem::take(&mut self.world.watchers);
            let watcher = &mut watchers[number];
            // These reads may wait for the disk.
            watcher.deferred = None;
            let checked = self.world.inspect(machine, |thread| {
                let store = &thread.member.shared().store;
                for _ in 0..10_000 {
                    let (frame, has_more) = thread.member.shards[shard]
                        .shard
                        .hub(thread, |hub| (hub.next(stream, store), hub.has_more(stream)));
                    match frame.map_err(|error| Violation(error.to_string()))? {
                        Some(frame) => {
                            let message = frame.to_message();
                            if !thread.env(|env| watcher.receive(&message, &env.checks))? {
                                return Ok(());
                            }
                        }
                        None if !has_more => break,
                        None => {}
                    }
                }
                thread.env(|env| watcher.check_complete(&env.checks))
            });
            self.world.watchers = watchers;
            self.world.wake_threads(machine);
            checked.unwrap_or(Ok(()))?;
        }
        Ok(())
    }

    pub(crate) fn check_linearizability(&mut self) -> Result<Figures, Violation> {
        for changes in self.world.env.checks.changes.values() {
            for change in changes.iter().filter(|change| !change.tombstone) {
                self.world.history.record_seen(&change.key, &change.kv.value, change.kv.mod_revision);
            }
        }
        let all = self.world.env.checks.changes.iter();
        self.world.history.record_changes(
            all.flat_map(|(revision, changes)| changes.iter().map(|change| (*revision, change.key.to_vec()))),
        );
        match self.world.history.check(MAX_STEPS) {
            Ok(figures) => Ok(figures),
            Err(violation) => Err(Violation(format!("clients' history: {violation}"))),
        }
    }
}
