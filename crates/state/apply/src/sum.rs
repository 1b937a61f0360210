//! A running sum over all that was applied, by which members learn within seconds that their states differ.
//!
//! Each row that an entry writes adds a number, made of the row's checksum and the entry's index. Members
//! that apply the same entries to the same state write the same rows, so between two indexes their sums grow
//! by the same amount. The sum itself begins at zero whenever a member starts or installs a snapshot, and is
//! stored nowhere.
//!
//! ```text
//! entry     4    5    6    7    8
//! member a  10   17   17   42   50     started long ago
//! member b            0    25   33     started after entry 6: +25 +8, like member a
//! member c  10   17   17   40   48     wrote another row at entry 7: +23 +8
//! ```
//!
//! Members are queried at different times, and must still have sums for some common indexes. So each member
//! keeps the sums after selected entries, as *marks*. An index belongs to level `k` if it is an odd multiple
//! of 2^`k`, and each level keeps its latest 16 indexes. Recent marks are therefore dense and old marks
//! sparse, and all fit in 16 KiB.
//!
//! The running sum finds what an entry did differently, and not a difference that was there before. So a
//! second series of marks, at the same indexes, holds the *checksum of the state*, which covers users, roles,
//! leases and members (`state_sum.rs`). Hashes of the stored data find older differences in keys.

use std::sync::Arc;

use backend::{Table, TableOp};
use mvcc::Event;
use parking_lot::Mutex;
use raft::Index;
use serde::{Deserialize, Serialize};

use crate::extensions::{backups, lineage, tenancy};

/// The version of the running sum's definition. Members with different versions cannot be compared. It must
/// change whenever an entry writes different rows than before; a test with a recorded sum enforces that.
pub const SUM_FORMAT: u32 = 1;

/// The version of the definition of the state's checksum. Members with different versions cannot be compared.
pub const STATE_FORMAT: u32 = 1;

/// The number of marks that each level keeps.
const MARKS_PER_LEVEL: usize = 16;
const LEVELS: usize = u64::BITS as usize;

/// The sum after an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mark {
    /// The entry's index.
    pub index: u64,
    /// The running sum or the checksum of the state, depending on the series. A running sum counts from an
    /// index that only this member knows.
    pub sum: u64,
}

/// One member's marks of the running sum and of the checksum of the state. Clones share them. Only the
/// applying thread changes them.
#[derive(Clone, Default)]
pub struct Sums(Arc<Mutex<Series>>);

#[derive(Default)]
struct Series {
    running: Marks,
    states: Marks,
}

struct Marks {
    sum: u64,
    levels: Box<[[Mark; MARKS_PER_LEVEL]; LEVELS]>,
}

impl Default for Marks {
    fn default() -> Self {
        Marks { sum: 0, levels: Box::new([[Mark::default(); MARKS_PER_LEVEL]; LEVELS]) }
    }
}

impl Marks {
    fn mark(&mut self, index: Index) {
        // Index 0 is never marked: it precedes the first entry, and it denotes an unused slot.
        if index.0 == 0 {
            return;
        }
        let level = index.0.trailing_zeros() as usize;
        // The bits above the lowest set bit number the indexes of one level consecutively, so each level is a
        // ring buffer.
        let place = (index.0 >> level >> 1) as usize % MARKS_PER_LEVEL;
        self.levels[level][place] = Mark { index: index.0, sum: self.sum };
    }

    fn begin(at: Index, sum: u64) -> Marks {
        let mut marks = Marks { sum, ..Marks::default() };
        marks.mark(at);
        marks
    }

    fn kept(&self) -> Vec<Mark> {
        self.levels.iter().flatten().filter(|mark| mark.index > 0).copied().collect()
    }
}

impl Sums {
    /// Restarts both series after entry `at`. `state` is the checksum of the state there.
    pub(crate) fn begin(&self, at: Index, state: u64) {
        *self.0.lock() = Series { running: Marks::begin(at, 0), states: Marks::begin(at, state) };
    }

    /// Drops the earlier marks of the running sum, so that later comparisons ignore what the entries up to
    /// `at` have written.
    pub(crate) fn restart_running_sum(&self, at: Index) {
        let running = &mut self.0.lock().running;
        *running = Marks::begin(at, running.sum);
    }

    /// Adds the rows of the next entry, and the checksum of the state after it.
    pub(crate) fn add(&self, index: Index, events: Option<&mvcc::Events>, ops: &[TableOp], state: u64) {
        let events = events.into_iter().flat_map(mvcc::Events::iter);
        // Members that ran etcd or an earlier release lack the rows of Cairn's own features, so these are
        // left out.
        let is_compared =
            |op: &&TableOp| !lineage::is_row(op) && !tenancy::is_row(op) && !backups::is_row(op);
        let rows =
            events.map(|event| event_checksum(&event)).chain(ops.iter().filter(is_compared).map(op_checksum));
        let written = (0u64..).zip(rows).fold(0u64, |sum, (place, checksum)| {
            sum.wrapping_add(mix(index.0, place << 32 | u64::from(checksum)))
        });
        let Series { running, states } = &mut *self.0.lock();
        (running.sum, states.sum) = (running.sum.wrapping_add(written), state);
        running.mark(index);
        states.mark(index);
    }

    /// All marks of the running sum, by index.
    pub fn marks(&self) -> Vec<Mark> {
        self.sorted(|series| &series.running)
    }

    /// All marks of the checksum of the state, by index.
    pub fn states(&self) -> Vec<Mark> {
        self.sorted(|series| &series.states)
    }

    fn sorted(&self, of: fn(&Series) -> &Marks) -> Vec<Mark> {
        let mut kept = of(&self.0.lock()).kept();
        kept.sort_unstable();
        kept
    }
}

/// The checksum of a put or a deletion. Its record includes the key and the revision.
fn event_checksum(event: &Event) -> u32 {
    crc32c::crc32c(&event.record)
}

fn op_checksum(op: &TableOp) -> u32 {
    let key = crc32c::crc32c_append(crc32c::crc32c(op.table.name().as_bytes()), &op.key);
    match &op.value {
        None => crc32c::crc32c_append(key, b"-"),
        Some(value) if is_the_same_everywhere(op.table) => crc32c::crc32c_append(key, value),
        Some(_) => key,
    }
}

/// Whether all members write the same bytes to a table, whatever their flags and past. The TTL of a lease
/// depends on `--election-timeout`, as in etcd. The rows of users, roles and members are updated from their
/// old contents, which differ if members were converted from different versions of etcd.
fn is_the_same_everywhere(table: Table) -> bool {
    match table {
        Table::Meta | Table::Alarm | Table::Cluster | Table::Auth => true,
        Table::Lease | Table::Members | Table::MembersRemoved | Table::AuthUsers | Table::AuthRoles => false,
    }
}

/// Spreads two numbers over 64 bits (the last step of splitmix64), so that sums of different rows are equal
/// by chance only.
fn mix(index: u64, row: u64) -> u64 {
    let mixed = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ row;
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// The result of comparing the marks of two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// The members have too few marked indexes in common to be compared.
    Unknown,
    /// The members agree at the compared indexes.
    Same,
    /// The members first differ at an entry after index `after`, and at or before index `until`.
    Different {
        /// The last common index before the difference.
        after: u64,
        /// The first common index that shows the difference.
        until: u64,
    },
}

/// Compares the marks of two members, which are in the order of their indexes.
pub fn compare_sums(some: &[Mark], others: &[Mark]) -> Agreement {
    let mut agreement = Agreement::Unknown;
    // The previous common index, and the difference between the two sums there. The sums began at different
    // indexes, so members agree if that difference stays constant.
    let mut before: Option<(u64, u64)> = None;
    let mut others = others.iter().peekable();
    for mark in some {
        while others.next_if(|other| other.index < mark.index).is_some() {}
        let Some(other) = others.next_if(|other| other.index == mark.index) else { continue };
        let distance = mark.sum.wrapping_sub(other.sum);
        match before.replace((mark.index, distance)) {
            None => {}
            Some((_, known)) if known == distance => agreement = Agreement::Same,
            Some((after, _)) => return Agreement::Different { after, until: mark.index },
        }
    }
    agreement
}

/// Compares the checksums of the states of two members at the last index that both have. The marks are in the
/// order of their indexes.
pub fn compare_states(some: &[Mark], others: &[Mark]) -> Agreement {
    let mut common = some.iter().rev().filter_map(|mark| {
        let other = others.binary_search_by_key(&mark.index, |other| other.index).ok()?;
        Some((mark.index, mark.sum == others[other].sum))
    });
    let mut until = match common.next() {
        None => return Agreement::Unknown,
        Some((_, true)) => return Agreement::Same,
        Some((index, false)) => index,
    };
    for (index, is_same) in common {
        if is_same {
            return Agreement::Different { after: index, until };
        }
        until = index;
    }
    Agreement::Different { after: 0, until }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(from: u64, to: u64, rows: impl Fn(u64) -> &'static str) -> Vec<Mark> {
        let sums = Sums::default();
        sums.begin(Index(from), 0);
        for index in from + 1..=to {
            sums.add(Index(index), None, &[TableOp::put(Table::Cluster, "k", rows(index))], 0);
        }
        sums.marks()
    }

    #[test]
    fn sums_are_comparable_across_start_and_query_times() {
        let long = sums(0, 100_000, |_| "v");
        assert!(long.len() < 16 * 17 && long.is_sorted());
        for (from, to) in [(0, 100_000), (99_990, 100_000), (7, 99_000), (50_000, 70_000), (90_000, 130_000)]
        {
            assert_eq!(compare_sums(&long, &sums(from, to, |_| "v")), Agreement::Same, "{from} to {to}");
        }
        assert_eq!(compare_sums(&long, &sums(100_000, 100_000, |_| "v")), Agreement::Unknown);
        assert_eq!(compare_sums(&long, &sums(100_001, 100_050, |_| "v")), Agreement::Unknown);
        assert_eq!(compare_sums(&long, &[]), Agreement::Unknown);
    }

    #[test]
    fn states_are_compared_at_the_last_common_index() {
        let marks = |marks: &[(u64, u64)]| -> Vec<Mark> {
            marks.iter().map(|&(index, sum)| Mark { index, sum }).collect()
        };
        let own = marks(&[(4, 40), (6, 60), (7, 70), (8, 80)]);
        let compare = |others| compare_states(&own, &marks(others));
        assert_eq!(compare(&[(5, 50), (9, 90)]), Agreement::Unknown);
        assert_eq!(compare(&[(7, 70), (9, 91)]), Agreement::Same);
        assert_eq!(compare(&[(4, 41), (7, 70)]), Agreement::Same, "the difference is gone");
        assert_eq!(compare(&[(4, 40), (6, 61), (8, 81)]), Agreement::Different { after: 4, until: 6 });
        assert_eq!(compare(&[(7, 71)]), Agreement::Different { after: 0, until: 7 });
    }

    #[test]
    fn one_differing_row_is_detected_at_any_query_time() {
        for (to, ahead) in [(70_001, 0), (70_100, 50), (72_000, 1_000), (90_000, 10_000), (100_000, 700)] {
            let long = sums(0, to + ahead, |_| "v");
            let other = sums(60_000, to, |index| if index == 70_001 { "w" } else { "v" });
            let Agreement::Different { after, until } = compare_sums(&long, &other) else {
                panic!("asked at {to}, they seem to be the same");
            };
            assert!(after < 70_001 && 70_001 <= until, "between {after} and {until}");
        }
    }
}
