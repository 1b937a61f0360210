//! Replication: what the leader sends to each follower, and what their responses mean.
//!
//! Messages are made once per [`crate::Raft::ready`], for everything that is new by then: a hundred proposals
//! are one append, which also has the commit index.

use super::Leader;
use crate::codec::HeartbeatContext;
use crate::message::{Body, Context, Rejection};
use crate::planted;
use crate::progress::{Flow, WindowLimit};
use crate::ready::LogRead;
use crate::state::State;
use crate::types::{Entry, Index, NodeId, Snapshot, Term};

impl Leader {
    /// Sends appends to all followers whose window has room.
    pub(crate) fn replicate(&mut self, state: &mut State) {
        let me = state.config.id;
        let term = state.term;
        let log = &state.log;
        let limits = &state.config.limits;
        let window = WindowLimit { messages: limits.window_messages, bytes: limits.window_bytes };
        for (id, progress) in &mut self.progress {
            while progress.has_room(window) || progress.wants_empty(log.commit()) {
                let prev_index = progress.next.prev();
                // A follower without any entry is joining the cluster. With `snapshot_for_joiners`, it gets a
                // snapshot instead of the whole log.
                if prev_index == Index(0) && state.config.snapshot_for_joiners {
                    if progress.active && progress.has_room(window) {
                        progress.await_snapshot(log.applied());
                        state.out.snapshots_wanted.push(*id);
                    }
                    break;
                }
                let Some(prev_term) = log.term(prev_index) else {
                    // The entry at `prev_index` is no longer in memory. If the entries in flight seem to be
                    // lost (`check_lost`), an empty append after them is sent: the follower rejects it if it
                    // lacks them.
                    if let Flow::Replicate { check_lost: true, .. } = progress.flow
                        && let Some(prev_term) = progress.term_in_flight()
                    {
                        // Planted: heartbeat-resets-window.
                        if planted::is("heartbeat-resets-window") {
                            progress.probe();
                            continue;
                        }
                        let body = progress.append(prev_term, Vec::new(), log.commit());
                        state.out.messages.push(crate::Message { to: *id, from: me, term, body });
                    }
                    // The follower needs entries that only the disk may have. They are read only for a
                    // follower that has responded lately (`active`). A member that `Raft::start` created
                    // (`state.started`) reads no log from disk, and sends a snapshot instead.
                    if state.started && progress.active && progress.has_room(window) {
                        progress.await_snapshot(log.applied());
                        state.out.snapshots_wanted.push(*id);
                    } else if progress.active && progress.has_room(window) && progress.reading.is_none() {
                        let after = progress.next_read();
                        let upto = log.begin();
                        let bytes = limits.append_bytes;
                        progress.reading = Some(after);
                        state.out.log_reads.push(LogRead { to: *id, after, upto, bytes });
                    }
                    break;
                };
                let entries = match progress.has_room(window) {
                    true => log.slice(progress.next, limits.append_bytes),
                    false => Vec::new(),
                };
                if entries.is_empty() && !progress.wants_empty(log.commit()) {
                    break;
                }
                let body = progress.append(prev_term, entries, log.commit());
                state.out.messages.push(crate::Message { to: *id, from: me, term, body });
            }
        }
    }

    /// Sends heartbeats to all, with the number of the present read round. The commit index in them covers
    /// only entries that the receiver is known to share with the leader, since the receiver's later entries
    /// may differ from the leader's.
    pub(crate) fn broadcast_heartbeat(&mut self, state: &mut State) {
        let me = state.config.id;
        let term = state.term;
        // A new heartbeat supersedes those that are still queued. Several ticks, or read rounds, may have
        // passed since the last `ready`.
        let is_superseded = |message: &crate::Message| {
            matches!(message.body, Body::Heartbeat { .. }) && self.progress.contains_key(&message.to)
        };
        state.out.messages.retain(|message| !is_superseded(message));
        for (id, progress) in &mut self.progress {
            // Planted: commit-beyond-match.
            let known = if planted::is("commit-beyond-match") { state.log.last() } else { progress.matched };
            let commit = state.log.commit().min(known);
            progress.commit_sent = progress.commit_sent.max(commit);
            // `terms` is a summary of this log's recent terms, which the follower compares with its own log.
            // The summary is sent until the follower has echoed the summary's current version, which
            // `progress.compared` records.
            let terms = state.log.history().and_then(|history| history.terms(progress.compared));
            let context = match (self.reads.context(), terms) {
                (None, None) => Context::default(),
                (round, terms) => {
                    HeartbeatContext::Round { number: round.unwrap_or(0), terms, synced: None }.encode()
                }
            };
            let body = Body::Heartbeat { commit, context };
            state.out.messages.push(crate::Message { to: *id, from: me, term, body });
        }
    }

    pub(crate) fn step(&mut self, state: &mut State, from: NodeId, body: Body) {
        // The sender is no member, or not any more.
        let Some(progress) = self.progress.get_mut(&from) else { return };
        if body.is_response() {
            progress.silent = 0;
        }
        match body {
            Body::AppendResponse { index, reject: None } => {
                progress.active = true;
                if progress.acknowledge(index, state.log.begin()) {
                    self.advance_commit(state);
                    self.advance_transfer(state);
                }
            }
            Body::AppendResponse { index, reject: Some(Rejection { hint, hint_term }) } => {
                progress.active = true;
                // The follower's entry at `hint` has `hint_term`. So up to `hint`, the leader's log can match
                // only at entries with that term or a lower one. If memory has no such entry, the search
                // continues on disk.
                let hint = match hint_term.0 {
                    0 => hint,
                    _ => state.log.last_not_above(hint, hint_term).0,
                };
                progress.reject(index, hint, hint_term);
            }
            Body::HeartbeatResponse { context } => {
                let beat = HeartbeatContext::decode(&context);
                // A follower that understands announcements does not echo them. So an echoed announcement
                // shows that this follower ignores them.
                if let HeartbeatContext::Announcement(_) = beat {
                    progress.announced.is_ignored = true;
                    return;
                }
                progress.heartbeat_echoed(state.log.last());
                if let HeartbeatContext::Round { number: round, terms, synced } = beat {
                    if let Some(synced) = synced {
                        progress.announced.synced = progress.announced.synced.max((round, synced));
                    }
                    progress.compared = terms.map_or(progress.compared, |terms| terms.version);
                    // Planted: late-echo-confirms.
                    let round = if planted::is("late-echo-confirms") { self.reads.newest() } else { round };
                    progress.round = progress.round.max(round);
                }
                self.advance_transfer(state);
            }
            _ => {}
        }
    }

    pub(crate) fn peer_unreachable(&mut self, id: NodeId) {
        // Appends that were sent without waiting for responses are probably lost.
        if let Some(progress) = self.progress.get_mut(&id)
            && matches!(progress.flow, Flow::Replicate { .. })
        {
            progress.probe();
        }
    }

    /// Sends entries that were read from the disk, if the follower still needs them. `prev` is the index and
    /// the term of the entry before them. If the disk has no entries, the follower gets a snapshot.
    pub(crate) fn send_log(
        &mut self,
        state: &mut State,
        to: NodeId,
        prev: (Index, Term),
        entries: Vec<Entry>,
    ) {
        let me = state.config.id;
        let term = state.term;
        let commit = state.log.commit();
        let known = state.log.term(prev.0).is_some();
        let limits = &state.config.limits;
        let window = WindowLimit { messages: limits.window_messages, bytes: limits.window_bytes };
        let Some(progress) = self.progress.get_mut(&to) else { return };
        if progress.reading.take_if(|after| *after == prev.0).is_none() {
            return;
        }
        // The read is dropped if the follower needs other entries by now, if the log in memory can serve it
        // (`known`), or if its window is full.
        if progress.next_read() != prev.0 || known || !progress.has_room(window) {
            return;
        }
        // The read may have been just one step in the search for the last entry that can match the follower's
        // log. `narrow` returns false if that search must continue.
        if !progress.narrow((!entries.is_empty()).then_some(prev.1)) {
            return;
        }
        if entries.is_empty() {
            progress.await_snapshot(state.log.applied());
            return state.out.snapshots_wanted.push(to);
        }
        let follows = (prev.0.0 + 1..).zip(&entries).all(|(index, entry)| entry.index.0 == index);
        assert!(follows, "what was read after entry {} for member {to} does not follow it", prev.0);
        let body = progress.append(prev.1, entries, commit);
        state.out.messages.push(crate::Message { to, from: me, term, body });
    }

    pub(crate) fn send_snapshot(&mut self, state: &mut State, to: NodeId, snapshot: Snapshot) {
        let index = snapshot.meta.index;
        let term = snapshot.meta.term;
        let known = state.log.term(index);
        let Some(progress) = self.progress.get_mut(&to) else { return };
        let Flow::Snapshot { sent, ticks } = &mut progress.flow else { return };
        if sent.is_some() {
            return;
        }
        // A member refuses a snapshot whose configuration does not list that member, so such a snapshot is
        // not sent. An old snapshot is sent, however, even if it ends before the log in memory begins. The
        // log on disk bridges the gap, and under load a recent enough snapshot might never exist.
        if !snapshot.meta.conf_state.contains(to) {
            return progress.snapshot_lost();
        }
        assert!(known.is_none_or(|known| known == term), "the snapshot at {index} is of another log");
        (*sent, *ticks) = (Some(index), 0);
        progress.snapshot = index;
        // The follower may have acknowledged more than the snapshot by now.
        progress.next = progress.matched.max(index).next();
        state.send(to, Body::Snapshot(snapshot));
    }

    pub(crate) fn peer_snapshot(&mut self, id: NodeId, arrived: bool) {
        if let Some(progress) = self.progress.get_mut(&id)
            && let Flow::Snapshot { sent, .. } = progress.flow
        {
            match sent {
                Some(index) if arrived => progress.snapshot_arrived(index),
                _ => progress.snapshot_lost(),
            }
        }
    }

    /// Treats a snapshot as lost if, for `snapshot_ticks` ticks, the caller has not reported its outcome and
    /// the follower has not acknowledged it.
    pub(crate) fn tick_snapshots(&mut self, state: &State) {
        let limit = state.config.limits.snapshot_ticks;
        for progress in self.progress.values_mut() {
            if let Flow::Snapshot { ticks, .. } = &mut progress.flow {
                *ticks += 1;
                // Planted: wait-for-snapshot-forever.
                if *ticks >= limit && !planted::is("wait-for-snapshot-forever") {
                    progress.snapshot_lost();
                }
            }
        }
    }
}
