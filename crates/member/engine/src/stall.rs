//! What a member does when it waits for a disk or a thread. All limits are in [`Waits::judge`].

/// Election timeouts after which a blocked leader offers its place to the others. These decline after one, so the leadership moves
/// only to a member that is not blocked.
const LEADER_STALL: u64 = 3;

/// Election timeouts after which a disk counts as hanging. Requests time out at about this point.
const DISK_STALL: u64 = 5;

/// The same if no disk is known to be the cause. A very large request blocks all members alike, and their clients would
/// gain nothing by moving.
const OTHER_STALL: u64 = 30;

/// The ticks for which each wait of a member has lasted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    /// For a write to the WAL.
    pub wal: u64,
    /// Of committed entries, while none was applied.
    pub apply: u64,
    /// Of the shard that is blocked longest: [`crate::Host::shard_stall`].
    pub shard: u64,
    /// For a commit of the database.
    pub database: u64,
    /// For a connection from any other member.
    pub unreachable: u64,
    /// Whether the write buffer is full, because the database's disk does not keep up.
    pub is_buffer_full: bool,
    /// Whether its data differ from those of a majority, so that it waits for its replacement.
    pub is_outvoted: bool,
}

/// The consequences of [`Waits`].
#[derive(Clone, Copy, Debug)]
pub struct Stall {
    /// The clock of leases stands still, as in a paused process, since their renewals may be waiting.
    pub pauses_leases: bool,
    /// No checkpoints of leases are proposed, since they would pile up in the log.
    pub skips_checkpoints: bool,
    /// The WAL's disk is reported, and `/readyz` fails. A leader hands over to a member with a faster one.
    pub wal_hangs: bool,
    /// The database's disk is reported.
    pub database_hangs: bool,
    /// The member is not ranked as a successor of the leader.
    pub is_unfit: bool,
    /// It declines the leadership, because it could not renew leases, or has the wrong data.
    pub declines: bool,
    /// It refuses requests that require a leader, so that their clients move to another member.
    pub refuses: bool,
}

impl Waits {
    /// The consequences for a member that `leads` or not, and is the only voter or not.
    pub(crate) fn judge(self, election_ticks: u64, leads: bool, is_alone: bool) -> Stall {
        let lasts = |wait: u64, timeouts: u64| wait >= timeouts.saturating_mul(election_ticks);
        let blocked = self.apply.max(self.shard);
        let (wal_hangs, database_hangs) = (lasts(self.wal, 1), lasts(self.database, DISK_STALL));
        // Renewals would stop once the write buffer is full, or followers could not forward them. A leader's data are copied.
        let cannot_lead = database_hangs || lasts(self.unreachable, 1) || self.is_outvoted;
        let patience = if self.is_buffer_full { DISK_STALL } else { OTHER_STALL };
        Stall {
            // The shortest lease outlives half an election timeout, and the gap that the clock then counts.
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
    fn each_wait_has_each_consequence_from_one_tick_on() {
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
                let leader = waits.judge(10, true, false);
                let found = [
                    leader.pauses_leases,
                    leader.skips_checkpoints,
                    leader.wal_hangs,
                    leader.database_hangs,
                    leader.is_unfit,
                    waits.judge(10, false, false).declines,
                    leader.declines,
                    leader.refuses,
                    waits.judge(10, true, true).refuses,
                ];
                assert_eq!(found, from.map(|from| ticks >= from), "row {row}, {ticks} ticks");
            }
        }
    }
}
