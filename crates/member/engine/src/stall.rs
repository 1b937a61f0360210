//! Maps the time that a member has waited for a disk or a thread to the member's reactions. All thresholds
//! are applied in [`Waits::consequences`]. A member is *blocked* while it applies no committed entry although
//! some wait, or while one of its shards is stuck.

/// Election timeouts after which a blocked leader offers the leadership to the others. Blocked followers
/// decline after one timeout, so the leadership moves only to a member that is not blocked.
const LEADER_STALL: u64 = 3;

/// Election timeouts after which the database's disk counts as hanging, and after which a member that waits
/// for a disk refuses requests. Requests time out at about this point. The WAL's disk counts as hanging after
/// one timeout.
const DISK_STALL: u64 = 5;

/// Election timeouts after which a blocked member refuses requests, if no disk is known to be the cause. This
/// is long because a very large request blocks all members alike, and their clients would gain nothing by
/// moving.
const OTHER_STALL: u64 = 30;

/// The ticks for which each wait of a member has lasted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    /// The wait for a write to the WAL.
    pub wal: u64,
    /// The time for which committed entries have waited while none was applied.
    pub apply: u64,
    /// The wait of the shard that is blocked longest: [`crate::Host::shard_stall`].
    pub shard: u64,
    /// The wait for a commit of the database.
    pub database: u64,
    /// The time for which no other member has been able to connect to this one.
    pub unreachable: u64,
    /// Whether the write buffer is full, because the database's disk does not keep up.
    pub is_buffer_full: bool,
    /// Whether the member's data differ from those of a majority, so that it waits for its replacement.
    pub differs_from_majority: bool,
}

/// The consequences of [`Waits`].
#[derive(Clone, Copy, Debug)]
pub struct Stall {
    /// The clock of leases stands still, as in a paused process, since their renewals may be waiting.
    pub pauses_leases: bool,
    /// No checkpoints (entries with the remaining TTLs of leases) are proposed, since they would pile up in
    /// the log.
    pub skips_checkpoints: bool,
    /// The WAL's disk is reported as hanging, and `/readyz` fails. A leader hands over to a member with a
    /// faster disk.
    pub wal_hangs: bool,
    /// The database's disk is reported as hanging.
    pub database_hangs: bool,
    /// The member should not be chosen when a leader transfers its leadership.
    pub is_unfit: bool,
    /// The member declines the leadership, because it could not renew leases, or has the wrong data.
    pub declines: bool,
    /// The member refuses requests that require a leader, so that their clients move to another member.
    pub refuses: bool,
}

impl Waits {
    /// Computes the consequences. `leads` is true for the leader, and `is_alone` for the only voter.
    pub(crate) fn consequences(self, election_ticks: u64, leads: bool, is_alone: bool) -> Stall {
        let lasts = |wait: u64, timeouts: u64| wait >= timeouts.saturating_mul(election_ticks);
        let blocked = self.apply.max(self.shard);
        let wal_hangs = lasts(self.wal, 1);
        let database_hangs = lasts(self.database, DISK_STALL);
        // With a hanging database, lease renewals would stop once the write buffer is full. An unreachable
        // leader would get no forwarded renewals. And wrong data would spread, since snapshots come from the
        // leader.
        let cannot_lead = database_hangs || lasts(self.unreachable, 1) || self.differs_from_majority;
        // A full write buffer shows that the disk is the cause of the block.
        let patience = if self.is_buffer_full { DISK_STALL } else { OTHER_STALL };
        Stall {
            // Leases pause once the member has been blocked for half an election timeout, and for at least
            // two ticks. The shortest TTL is longer than that time plus the delay with which the lease clock
            // notices the pause, so no lease expires before the pause begins.
            pauses_leases: blocked > 1 && lasts(blocked.saturating_mul(2), 1),
            skips_checkpoints: self.apply > 1,
            wal_hangs,
            database_hangs,
            is_unfit: cannot_lead || wal_hangs || lasts(blocked, 1),
            declines: cannot_lead || lasts(blocked, if leads { LEADER_STALL } else { 1 }),
            refuses: !is_alone && (lasts(self.wal, DISK_STALL) || lasts(blocked, patience)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_consequence_of_a_wait_begins_at_its_threshold() {
        const NO: u64 = u64::MAX;
        type Row = (fn(&mut Waits, u64), [u64; 9]);
        #[rustfmt::skip]
        let table: [Row; 7] = [
            //                                                          leases     reported  unfit  declines as     refuses
            //                                                       late no chkpt  WAL  db       follower leader  any alone
            (|w, n| w.wal = n,                                       [NO,   NO,     10,  NO,  10,    NO,    NO,     50,  NO]),
            (|w, n| w.apply = n,                                     [ 5,    2,     NO,  NO,  10,    10,    30,    300,  NO]),
            (|w, n| w.shard = n,                                     [ 5,   NO,     NO,  NO,  10,    10,    30,    300,  NO]),
            (|w, n| (w.apply, w.is_buffer_full) = (n, true),         [ 5,    2,     NO,  NO,  10,    10,    30,     50,  NO]),
            (|w, n| (w.shard, w.is_buffer_full) = (n, true),         [ 5,   NO,     NO,  NO,  10,    10,    30,     50,  NO]),
            (|w, n| w.database = n,                                  [NO,   NO,     NO,  50,  50,    50,    50,     NO,  NO]),
            (|w, n| w.unreachable = n,                               [NO,   NO,     NO,  NO,  10,    10,    10,     NO,  NO]),
        ];
        for (row, (set, from)) in table.into_iter().enumerate() {
            for ticks in 0..400 {
                let mut waits = Waits::default();
                set(&mut waits, ticks);
                let leader = waits.consequences(10, true, false);
                let found = [
                    leader.pauses_leases,
                    leader.skips_checkpoints,
                    leader.wal_hangs,
                    leader.database_hangs,
                    leader.is_unfit,
                    waits.consequences(10, false, false).declines,
                    leader.declines,
                    leader.refuses,
                    waits.consequences(10, true, true).refuses,
                ];
                assert_eq!(found, from.map(|from| ticks >= from), "row {row}, {ticks} ticks");
            }
        }
    }
}
