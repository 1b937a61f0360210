//! Grants, renews and revokes leases.
//!
//! Invariants:
//! - only a primary has deadlines, and every deadline is at least the granted (or checkpointed) time after
//!   the last renewal;
//! - a primary has exactly one valid slot per lease in its expiry queue, never later than its expiry;
//! - a key is attached to at most one lease, provided that the caller uses [`Lessor::move_key`].
//!
//! A lease's `span()` is the time that a new primary gives it: that of its last checkpoint, or else its
//! `full_span()`, the granted time to live. A *pace* is the interval until a lease's next checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use crate::backlog::Backlog;
use crate::clock::Clock;
use crate::key_lists::Changes;
use crate::lease::{Error, Lease, LeaseId, Stored, TimeToLive};
use crate::schedule::{Schedule, Slot};
use crate::spread::DeadlineSpread;

/// Maximum time to live in seconds, about 285 years: a deadline in nanoseconds must fit etcd's clock.
pub const MAX_TTL: i64 = 9_000_000_000;

/// The minimum time between two checkpoints of a lease. Checkpoints store whole seconds, so more frequent
/// ones would be useless.
const MIN_CHECKPOINT_PACE: Duration = Duration::from_secs(1);

/// A long lease gets this many regular checkpoints during its time to live. So a leader change prolongs such
/// a lease by at most one hundredth of its time to live.
const CHECKPOINTS_PER_TTL: u32 = 100;

/// In a new primary term, a long lease gets its first checkpoint after its time to live divided by this
/// number. The interval then doubles eight times to reach the regular one, just as it does from a second to
/// five minutes for shorter leases.
const FIRST_CHECKPOINT_DIVISOR: u32 = CHECKPOINTS_PER_TTL << 8;

/// *Early* checkpoints are those at the start of a new primary term. They begin in groups of this many
/// leases, [`EARLY_GROUP_GAP`] apart. Each term starts with different leases, so that all leases get
/// checkpoints even if leaders keep crashing.
const EARLY_LEASES: usize = 256;
const EARLY_GROUP_GAP: Duration = Duration::from_secs(10);

/// Options of a [`Lessor`]. The minimum time to live must be the same on all members, since it affects
/// grants; the rest only matters on the primary.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Minimum time to live in seconds; shorter requests are raised to it. A lease must outlive an election,
    /// during which it cannot be renewed: see [`Config::min_ttl_for`].
    pub min_ttl: i64,
    /// Maximum time between two checkpoints of a lease that is not renewed. If a hundredth of the lease's
    /// time to live is longer, that hundredth is the maximum instead. `None` disables checkpoints.
    pub checkpoint_interval: Option<Duration>,
    /// Time after which an expired lease that still exists is returned for revocation again.
    pub revoke_retry: Duration,
    /// Revocations per second that the cluster can handle. A new primary spreads the deadlines of its leases
    /// over time so that their revocations need at most three quarters of this rate.
    pub revoke_rate: usize,
    /// A primary calls [`Lessor::expired`] at every tick. At most this much of the time between two calls
    /// counts against leases. If more has passed, the process was paused, and no client could renew its
    /// lease.
    pub longest_gap: Duration,
}

impl Config {
    /// etcd's minimum: one and a half election timeouts, rounded up to seconds.
    pub fn min_ttl_for(election_ticks: u64, tick: Duration) -> i64 {
        let span = tick.saturating_mul(u32::try_from(3 * election_ticks / 2).unwrap_or(u32::MAX));
        i64::try_from(ceil_seconds(span)).unwrap_or(i64::MAX)
    }

    /// The default options for an election timeout of `election_ticks` ticks.
    pub fn for_elections(election_ticks: u64, tick: Duration) -> Self {
        let min_ttl = Self::min_ttl_for(election_ticks, tick);
        // Clients renew a lease after a third of its time to live. If a pause counts as a quarter at most,
        // even the shortest lease survives a pause of the primary.
        let longest_gap = Duration::from_secs(u64::try_from(min_ttl).unwrap_or(0)) / 4;
        Config {
            min_ttl,
            checkpoint_interval: Some(Duration::from_secs(300)),
            revoke_retry: Duration::from_secs(3),
            revoke_rate: 10_000,
            longest_gap,
        }
    }
}

impl Default for Config {
    /// etcd's values for an election timeout of ten ticks of 100 ms, except for the revoke rate: it is ten
    /// times etcd's, since revocations share log writes here.
    fn default() -> Self {
        Self::for_elections(10, Duration::from_millis(100))
    }
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its full time to live again, in seconds.
    Renewed(i64),
    /// The log holds a checkpoint of the lease, by which the next primary would expire it too early, so the
    /// renewal must not be acknowledged yet. Propose a checkpoint with zero seconds, wait until it is
    /// applied, and renew again. This primary does not expire the lease meanwhile.
    ClearCheckpoint,
}

/// The number of a period in which this member was the primary. A caller that reads it before it confirms
/// leadership, and passes it to [`Lessor::renew`], ensures that the confirmation and the renewal belong to
/// the same period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PrimaryTerm(u64);

/// The keys of a revoked lease, which must be deleted.
#[derive(Debug)]
pub struct Keys(BTreeSet<Box<[u8]>>);

impl Keys {
    /// The keys in byte order, in which every member deletes them.
    pub fn into_sorted(self) -> Vec<Box<[u8]>> {
        self.0.into_iter().collect()
    }
}

impl IntoIterator for Keys {
    type Item = Box<[u8]>;
    type IntoIter = std::collections::btree_set::IntoIter<Box<[u8]>>;

    /// The keys in byte order. Their memory is freed as they are consumed.
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// The state that only a primary has.
#[derive(Debug)]
struct Primary {
    /// Counts only the time in which the process was running.
    clock: Clock,
    /// The committed entries that are not applied yet. Its *horizon* is the time up to which deadlines count
    /// as passed: it lags while a renewal may be waiting for such an entry.
    backlog: Backlog,
    expiries: Schedule,
    checkpoints: Schedule,
    /// The leases that [`Lessor::expired`] has returned, each with the time at which it is returned again.
    revoking: Vec<(LeaseId, Duration)>,
}

impl Primary {
    fn has_expired(&self, lease: &Lease, now: Duration) -> bool {
        lease.deadline <= self.backlog.horizon(now)
    }
}

/// All leases of a cluster on one member; see the crate's documentation.
#[derive(Debug)]
pub struct Lessor {
    config: Config,
    /// The leases, ordered by ID so that they can be read in pages.
    leases: BTreeMap<LeaseId, Lease>,
    primary: Option<Primary>,
    /// The number of leases ever inserted. Each new lease gets this count as its `generation`, which
    /// distinguishes its slots from those of an earlier lease with the same ID.
    generations: u64,
    /// The number of times this member became the primary, which is also the current [`PrimaryTerm`].
    primary_terms: u64,
    /// A reader may list the keys of a lease in pages, and unlock the lessor between them. This records the
    /// keys that are attached or detached meanwhile, so that each such list can be corrected at its end.
    pub(crate) key_changes: Changes,
}

impl Lessor {
    /// A lessor without leases that is not the primary.
    pub fn new(config: Config) -> Self {
        let leases = BTreeMap::new();
        let key_changes = Changes::default();
        Lessor { config, leases, primary: None, generations: 0, primary_terms: 0, key_changes }
    }

    /// A lessor with stored leases. Attach their keys with [`Lessor::attach`].
    pub fn restore(config: Config, stored: impl IntoIterator<Item = Stored>) -> Self {
        let mut lessor = Self::new(config);
        for Stored { id, ttl, remaining_ttl } in stored {
            lessor.insert(id, ttl, remaining_ttl, Duration::ZERO);
        }
        lessor
    }

    /// Replaces all leases by those of `restored`, which must have the same configuration, and returns the
    /// old lessor. This member is not the primary afterwards. Primary terms are not reused.
    pub fn replace(&mut self, restored: Lessor) -> Lessor {
        let primary_terms = self.primary_terms.max(restored.primary_terms);
        let key_changes = self.key_changes.without_lists();
        std::mem::replace(self, Lessor { primary: None, primary_terms, key_changes, ..restored })
    }

    // ---- Applied log entries: the same on every member. --------------------------------------

    /// Grants a lease and returns its record.
    ///
    /// # Errors
    /// In etcd's order: [`Error::NotFound`] for id zero, [`Error::TtlTooLarge`], [`Error::Exists`].
    pub fn grant(&mut self, id: LeaseId, ttl: i64, now: Duration) -> Result<Stored, Error> {
        if id == LeaseId::NONE {
            return Err(Error::NotFound);
        }
        if ttl > MAX_TTL {
            return Err(Error::TtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Error::Exists);
        }
        let now = self.read_clock(now);
        self.insert(id, ttl, 0, now);
        if let (Some(primary), Some(lease)) = (&mut self.primary, self.leases.get_mut(&id)) {
            let generation = lease.generation;
            primary.expiries.push(Slot { at: lease.deadline, id, generation });
            queue_checkpoint(&self.config, primary, id, lease, now, lease.span() / 2);
        }
        Ok(Stored { id, ttl: ttl.max(self.config.min_ttl), remaining_ttl: 0 })
    }

    /// Detaches all keys of a lease. They must be deleted before the lease is revoked, so that no keys are
    /// left once it is gone.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub fn take_keys(&mut self, id: LeaseId) -> Result<Keys, Error> {
        let lease = self.leases.get_mut(&id).ok_or(Error::NotFound)?;
        self.key_changes.drop_lists(id);
        Ok(Keys(std::mem::take(&mut lease.keys)))
    }

    /// Removes a lease, expired or not, and returns the keys it still had.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub fn revoke(&mut self, id: LeaseId) -> Result<Keys, Error> {
        let lease = self.leases.remove(&id).ok_or(Error::NotFound)?;
        self.key_changes.drop_lists(id);
        if let Some(primary) = &mut self.primary {
            let leases = &self.leases;
            let alive = |slot: &Slot| leases.get(&slot.id).is_some_and(|l| l.generation == slot.generation);
            primary.expiries.sweep(leases.len(), alive);
            primary.checkpoints.sweep(leases.len(), alive);
            let slots = primary.expiries.len();
            assert!(slots >= leases.len(), "{slots} deadlines for {} leases", leases.len());
        }
        Ok(Keys(lease.keys))
    }

    /// Sets the remaining time of a lease at a checkpoint, or clears it with zero, and returns the lease's
    /// record. It is no error if the lease was removed meanwhile.
    ///
    /// The deadline does not change, since the primary has the exact one.
    pub fn checkpoint(&mut self, id: LeaseId, remaining_ttl: i64) -> Option<Stored> {
        let lease = self.leases.get_mut(&id)?;
        lease.checkpoint = remaining_ttl;
        if remaining_ttl > 0 {
            lease.checkpoints_sent = lease.checkpoints_sent.saturating_sub(1);
        } else {
            // `checkpoints_sent` and `clearings_sent` count the checkpoints and the requests to clear that
            // are proposed but not yet applied. This request to clear was proposed after all those
            // checkpoints, so none of them is still in flight.
            lease.checkpoints_sent = 0;
            lease.clearings_sent = lease.clearings_sent.saturating_sub(1);
        }
        Some(Stored { id, ttl: lease.ttl, remaining_ttl })
    }

    /// Attaches a key that has no other lease.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub fn attach(&mut self, id: LeaseId, key: &[u8]) -> Result<(), Error> {
        let lease = self.leases.get_mut(&id).ok_or(Error::NotFound)?;
        if !lease.keys.contains(key) {
            lease.keys.insert(key.into());
            self.key_changes.record_change(id, key);
        }
        Ok(())
    }

    /// Detaches a key. It is no error if it is not attached or the lease does not exist.
    pub fn detach(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.remove(key);
            self.key_changes.record_change(id, key);
        }
    }

    /// Moves a key from the lease of its previous version to a new one. Either may be none.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the new lease does not exist. Nothing has changed then.
    pub fn move_key(&mut self, key: &[u8], from: LeaseId, to: LeaseId) -> Result<(), Error> {
        if from == to {
            return Ok(());
        }
        if to != LeaseId::NONE {
            self.attach(to, key)?;
        }
        if from != LeaseId::NONE {
            self.detach(from, key);
        }
        Ok(())
    }

    // ---- The primary. -------------------------------------------------------------------------

    /// Makes this member the primary. Every lease gets the remaining time of its last checkpoint, or its full
    /// time to live, which is never less than its client was promised.
    ///
    /// If many leases would expire in the same second, some deadlines are postponed, so that a leader change
    /// does not cause a burst of revocations.
    ///
    /// Call it after all entries of earlier terms are applied. Before that, a lease whose checkpoint was
    /// cleared would expire too early.
    pub fn promote(&mut self, now: Duration) -> PrimaryTerm {
        let max_per_second = match self.leases.len() >= self.config.revoke_rate {
            true => (self.config.revoke_rate / 4 * 3).max(1),
            false => usize::MAX,
        };
        let mut spread = DeadlineSpread::new(self.leases.values().map(Lease::span), max_per_second);
        let mut primary = Primary {
            clock: Clock::new(self.config.longest_gap, now),
            backlog: Backlog::default(),
            expiries: Schedule::default(),
            checkpoints: Schedule::default(),
            revoking: Vec::new(),
        };
        let mut slots = Vec::with_capacity(self.leases.len());
        // The order in which leases get their early checkpoints is rotated by the clock's nanoseconds, which
        // differ from term to term, also across restarts.
        let count = self.leases.len();
        let ranks = (0..count).map(|at| (at + now.subsec_nanos() as usize) % count);
        for (rank, (&id, lease)) in ranks.zip(&mut self.leases) {
            lease.deadline = now.saturating_add(spread.place(lease.span()));
            lease.checkpoint_queued = false;
            (lease.checkpoints_sent, lease.clearings_sent) = (0, 0);
            slots.push(Slot { at: lease.deadline, id, generation: lease.generation });
            // The first checkpoint comes soon, so that a lease expires even if leaders change often.
            let group_delay =
                EARLY_GROUP_GAP.saturating_mul(u32::try_from(rank / EARLY_LEASES).unwrap_or(u32::MAX));
            let pace = (lease.full_span() / FIRST_CHECKPOINT_DIVISOR).max(group_delay.min(lease.span() / 2));
            queue_checkpoint(&self.config, &mut primary, id, lease, now, pace);
        }
        primary.expiries = Schedule::from_slots(slots);
        self.primary = Some(primary);
        self.primary_terms += 1;
        PrimaryTerm(self.primary_terms)
    }

    /// Ends the role of primary.
    pub fn demote(&mut self) {
        self.primary = None;
    }

    /// The current primary term, if this member is the primary.
    pub fn primary_term(&self) -> Option<PrimaryTerm> {
        self.primary.is_some().then_some(PrimaryTerm(self.primary_terms))
    }

    /// Whether this member is the primary.
    pub fn is_primary(&self) -> bool {
        self.primary.is_some()
    }

    /// Gives a lease its full time to live again.
    ///
    /// The caller must read `primary_term`, then confirm leadership with a quorum, and then call this without
    /// waiting in between. Otherwise another member may have become the primary meanwhile and would not know
    /// of this renewal, or the lease may have been revoked.
    ///
    /// # Errors
    /// [`Error::NotPrimary`], also in another primary term; [`Error::NotFound`], [`Error::Expired`].
    pub fn renew(&mut self, primary_term: PrimaryTerm, id: LeaseId, now: Duration) -> Result<Renewal, Error> {
        // Planted: leadership may have been confirmed in another primary term.
        let same = primary_term.0 == self.primary_terms || planted::is("renew-in-any-term");
        let primary = self.primary.as_mut().filter(|_| same).ok_or(Error::NotPrimary)?;
        let lease = self.leases.get_mut(&id).ok_or(Error::NotFound)?;
        let now = primary.clock.read(now);
        if primary.has_expired(lease, now) {
            return Err(Error::Expired);
        }
        // The deadline is extended even if the checkpoint has to be cleared first, since that may take longer
        // than the lease has left. `promote` may have postponed the deadline beyond the full time to live.
        // Even then the deadline must not decrease, because the lease's slot in the queue has to stay a lower
        // bound for it.
        lease.deadline = lease.deadline.max(now.saturating_add(lease.full_span()));
        // A checkpoint that is proposed and not applied counts too: the next primary would mistake it for the
        // remaining time after this renewal. Planted: such a checkpoint makes the renewed lease expire too
        // early.
        let sent = lease.checkpoints_sent > 0 && !planted::is("checkpoint-after-renewal");
        if lease.checkpoint > 0 || sent {
            lease.clearings_sent += 1;
            return Ok(Renewal::ClearCheckpoint);
        }
        // Clients renew after a third of the time, so a lease without a renewal for half of it is
        // probably abandoned, and gets its next checkpoint then.
        queue_checkpoint(&self.config, primary, id, lease, now, lease.span() / 2);
        Ok(Renewal::Renewed(lease.ttl))
    }

    /// Extends the deadline of a lease whose renewal has arrived and still waits for the quorum to confirm
    /// the leader. A later expiry is always safe, but nothing may be promised to the client before
    /// [`Lessor::renew`].
    pub fn defer_expiry(&mut self, id: LeaseId, now: Duration) {
        let (Some(primary), Some(lease)) = (&self.primary, self.leases.get_mut(&id)) else { return };
        let now = primary.clock.read(now);
        if !primary.has_expired(lease, now) {
            lease.deadline = lease.deadline.max(now.saturating_add(lease.full_span()));
        }
    }

    /// Records the commit index and the applied index. Call it at every tick, before [`Lessor::expired`]: no
    /// lease expires while a renewal that arrived in time may be waiting for entries to be applied.
    pub fn record_backlog(&mut self, now: Duration, committed: u64, applied: u64) {
        if let Some(primary) = &mut self.primary {
            primary.backlog.tick(primary.clock.tick(now), committed, applied);
        }
    }

    /// Up to `limit` expired leases, to be revoked through the log. Each is returned again after the retry
    /// interval, in case the proposal was lost.
    ///
    /// To be called at every tick, since it also proves that the process runs ([`Config::longest_gap`]).
    /// Empty on a member that is not the primary.
    pub fn expired(&mut self, now: Duration, limit: usize) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        let Some(primary) = &mut self.primary else { return expired };
        let now = primary.backlog.horizon(primary.clock.tick(now));
        primary.revoking.retain(|(id, retry)| *retry > now && self.leases.contains_key(id));
        while expired.len() < limit {
            let Some(Slot { id, generation, .. }) = primary.expiries.pop_due(now) else { break };
            let Some(lease) = self.leases.get(&id).filter(|lease| lease.generation == generation) else {
                continue; // The lease was revoked.
            };
            let at = if lease.deadline > now {
                lease.deadline // The lease was renewed.
            } else {
                let at = now.saturating_add(self.config.revoke_retry);
                expired.push(id);
                primary.revoking.push((id, at));
                at
            };
            primary.expiries.push(Slot { at, id, generation });
        }
        expired
    }

    /// The number of leases that [`Lessor::expired`] has returned, and that are neither revoked nor due for a
    /// retry.
    pub fn revoking(&self) -> usize {
        let returned = self.primary.iter().flat_map(|primary| &primary.revoking);
        returned.filter(|(id, _)| self.leases.contains_key(id)).count()
    }

    /// Up to `limit` due checkpoints, to be written to the log: a lease and its remaining seconds, rounded
    /// up, so that a checkpoint never shortens a lease.
    ///
    /// Empty on a member that is not the primary.
    pub fn checkpoints_due(&mut self, now: Duration, limit: usize) -> Vec<(LeaseId, i64)> {
        let mut due = Vec::new();
        let Some(primary) = &mut self.primary else { return due };
        let now = primary.clock.read(now);
        while due.len() < limit {
            let Some(Slot { id, generation, .. }) = primary.checkpoints.pop_due(now) else { break };
            planted::work::count(1);
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.generation == generation) else {
                continue;
            };
            if lease.next_checkpoint > now {
                primary.checkpoints.push(Slot { at: lease.next_checkpoint, id, generation });
                continue; // The lease was renewed.
            }
            lease.checkpoint_queued = false;
            let left = lease.deadline.saturating_sub(now);
            if left.is_zero() {
                continue; // The lease has expired.
            }
            due.extend(checkpoint(lease, left).map(|remaining_ttl| (id, remaining_ttl)));
            // The next checkpoint is queued at once, in case this one is lost. Checkpoints get more frequent
            // towards the end, so that a new primary never gives a lease more than twice its remaining time.
            if left > MIN_CHECKPOINT_PACE {
                let pace = lease.pace.saturating_mul(2).min(left / 2);
                queue_checkpoint(&self.config, primary, id, lease, now, pace);
            }
        }
        due
    }

    /// A checkpoint of every lease whose remaining time is less than what the log records, by id. Propose
    /// them before this member transfers its leadership or stops, so that the next primary continues with the
    /// exact remaining times.
    ///
    /// Empty on a member that is not the primary.
    pub fn last_checkpoints(&mut self, now: Duration) -> Vec<(LeaseId, i64)> {
        let disabled = self.config.checkpoint_interval.is_none() || planted::is("short-leases-begin-anew");
        let Some(primary) = self.primary.as_ref().filter(|_| !disabled) else { return Vec::new() };
        let now = primary.clock.read(now);
        let last = self.leases.iter_mut().filter_map(|(&id, lease)| {
            // The revocation of an expired lease may be lost with the leadership, so such a lease gets the
            // minimum checkpoint of one second.
            let left = lease.deadline.saturating_sub(now).max(MIN_CHECKPOINT_PACE);
            checkpoint(lease, left).map(|remaining_ttl| (id, remaining_ttl))
        });
        last.collect()
    }

    /// Advances the primary's clock, for `cairn dev`. Returns the leases that have expired by then.
    pub fn advance(&mut self, by: Duration, now: Duration) -> Vec<LeaseId> {
        let Some(primary) = &mut self.primary else { return Vec::new() };
        primary.clock.advance(by);
        let now = primary.clock.read(now);
        self.leases.iter().filter(|(_, lease)| lease.deadline <= now).map(|(&id, _)| id).collect()
    }

    /// Whether this member is still the primary of `term`, and the lease `id` has expired but is not revoked
    /// yet.
    pub fn is_expired(&self, term: PrimaryTerm, id: LeaseId, now: Duration) -> bool {
        self.primary_term() == Some(term)
            && self.leases.get(&id).is_some_and(|lease| lease.deadline <= self.read_clock(now))
    }

    /// The earliest time at which [`Lessor::expired`] or [`Lessor::checkpoints_due`] may return anything,
    /// assuming that the process was never paused since the promotion. `None` if this member is not the
    /// primary or there are no leases.
    pub fn next_event(&self) -> Option<Duration> {
        let primary = self.primary.as_ref()?;
        let times = [primary.expiries.first(), primary.checkpoints.first()];
        times.into_iter().flatten().min()
    }

    // ---- Queries. -----------------------------------------------------------------------------

    /// Whether the lease exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// The number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The remaining time of a lease.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::NotPrimary`].
    pub fn time_to_live(&self, id: LeaseId, now: Duration) -> Result<TimeToLive, Error> {
        let lease = self.leases.get(&id).ok_or(Error::NotFound)?;
        let primary = self.primary.as_ref().ok_or(Error::NotPrimary)?;
        let remaining = lease.deadline.saturating_sub(primary.clock.read(now)).as_secs();
        Ok(TimeToLive { remaining: i64::try_from(remaining).unwrap_or(i64::MAX), granted: lease.ttl })
    }

    /// The granted time to live of a lease, in seconds.
    pub fn granted_ttl(&self, id: LeaseId) -> Option<i64> {
        self.leases.get(&id).map(|lease| lease.ttl)
    }

    /// The keys of a lease in byte order; `None` if it does not exist.
    pub fn keys(&self, id: LeaseId) -> Option<Vec<&[u8]>> {
        Some(self.leases.get(&id)?.keys.iter().map(AsRef::as_ref).collect())
    }

    /// The number of keys of a lease; 0 if it does not exist.
    pub fn key_count(&self, id: LeaseId) -> usize {
        self.leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    /// Up to `limit` keys of a lease that follow `after`, in byte order. Reading them in pages avoids holding
    /// the lessor's lock for long. Keys that are attached or detached between two pages may be in the list or
    /// not. Empty if the lease does not exist.
    pub fn keys_after(&self, id: LeaseId, after: Option<&[u8]>, limit: usize) -> Vec<Box<[u8]>> {
        let Some(lease) = self.leases.get(&id) else { return Vec::new() };
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        lease.keys.range::<[u8], _>((start, Bound::Unbounded)).take(limit).cloned().collect()
    }

    /// The first key of a lease that is not less than `from`.
    pub fn first_key_from(&self, id: LeaseId, from: &[u8]) -> Option<Box<[u8]>> {
        self.leases.get(&id)?.keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next().cloned()
    }

    /// Whether a key is attached to a lease.
    pub(crate) fn has_key(&self, id: LeaseId, key: &[u8]) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.keys.contains(key))
    }

    /// Up to `limit` leases that follow `after`, in the order of their IDs, each with its deadline. The
    /// deadlines are zero if this member is not the primary. Reading them in pages avoids holding the
    /// lessor's lock for long.
    pub fn page(&self, after: Option<LeaseId>, limit: usize) -> Vec<(Duration, LeaseId)> {
        let deadline = |lease: &Lease| if self.is_primary() { lease.deadline } else { Duration::ZERO };
        let following = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.leases.range(following).take(limit).map(|(&id, lease)| (deadline(lease), id)).collect()
    }

    /// The expected contents of the lease table, by id, for checks.
    pub fn stored(&self) -> Vec<Stored> {
        let record =
            |(&id, lease): (&LeaseId, &Lease)| Stored { id, ttl: lease.ttl, remaining_ttl: lease.checkpoint };
        self.leases.iter().map(record).collect()
    }

    /// The number of slots in both queues, stale ones included.
    pub fn queued(&self) -> usize {
        self.primary.as_ref().map_or(0, |primary| primary.expiries.len() + primary.checkpoints.len())
    }

    /// Converts `now` to the clock of the deadlines, which is the primary's clock if this member is the
    /// primary.
    fn read_clock(&self, now: Duration) -> Duration {
        self.primary.as_ref().map_or(now, |primary| primary.clock.read(now))
    }

    fn insert(&mut self, id: LeaseId, ttl: i64, checkpoint: i64, now: Duration) {
        self.generations += 1;
        let mut lease = Lease {
            ttl: ttl.max(self.config.min_ttl),
            checkpoint,
            deadline: Duration::ZERO,
            generation: self.generations,
            checkpoints_sent: 0,
            clearings_sent: 0,
            checkpoint_queued: false,
            next_checkpoint: Duration::ZERO,
            pace: Duration::ZERO,
            keys: BTreeSet::new(),
        };
        lease.deadline = now.saturating_add(lease.span());
        self.leases.insert(id, lease);
    }
}

/// Schedules the next checkpoint of a lease, `pace` from now. If the queue already has a slot for the lease,
/// no second slot is added; the old slot is queued again if it comes up too early.
fn queue_checkpoint(
    config: &Config,
    primary: &mut Primary,
    id: LeaseId,
    lease: &mut Lease,
    now: Duration,
    pace: Duration,
) {
    let Some(interval) = config.checkpoint_interval else { return };
    // Planted: leases that are shorter than the interval get no checkpoints.
    if planted::is("short-leases-begin-anew") && lease.span() <= interval {
        return;
    }
    let share = lease.full_span()
        / if planted::is("long-leases-are-rewritten") { u32::MAX } else { CHECKPOINTS_PER_TTL };
    lease.pace = pace.min(interval.max(share)).max(MIN_CHECKPOINT_PACE);
    lease.next_checkpoint = now.saturating_add(lease.pace);
    if !lease.checkpoint_queued {
        lease.checkpoint_queued = true;
        primary.checkpoints.push(Slot { at: lease.next_checkpoint, id, generation: lease.generation });
    }
}

/// Returns the seconds for a checkpoint of a lease with `left` remaining, and counts the checkpoint as
/// proposed. `None` if no checkpoint is needed or allowed.
fn checkpoint(lease: &mut Lease, left: Duration) -> Option<i64> {
    let remaining_ttl = i64::try_from(ceil_seconds(left)).unwrap_or(i64::MAX);
    // No checkpoint is proposed while a request to clear is pending. It would be applied after that request,
    // and would record a remaining time from before the renewal.
    let is_needed = remaining_ttl < lease.seconds() && lease.clearings_sent == 0;
    lease.checkpoints_sent += u32::from(is_needed);
    is_needed.then_some(remaining_ttl)
}

fn ceil_seconds(span: Duration) -> u64 {
    span.as_secs() + u64::from(span.subsec_nanos() > 0)
}
