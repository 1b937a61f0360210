//! A running sum over all that was applied, by which members learn within seconds that their states differ.
//!
//! Each row that an entry writes adds a number, made of the row's checksum and the entry's index. Members that apply the
//! same entries to the same state write the same rows, so between two indexes their sums grow by the same amount. The sum
//! itself begins at zero whenever a member starts or installs a snapshot, and is stored nowhere.
//!
//! ```text
//! entry     4    5    6    7    8
//! member a  10   17   17   42   50     started long ago
//! member b            0    25   33     started after entry 6: +25 +8, as at a
//! member c  10   17   17   40   48     wrote another row at entry 7: +23 +8
//! ```
//!
//! Members are asked at different moments, and must still know the sum at the same indexes. So the sums after some entries
//! are kept as marks: for each power of two the latest indexes that it divides, and its double does not. Recent marks are
//! close to each other and old ones far apart, in 16 KiB.
//!
//! The running sum finds what an entry did differently, and not a difference that was there before. So the checksum of
//! the state (`state_sum.rs`) is kept at the same indexes. Hashes of the stored data find older differences in keys.

use std::sync::Arc;

use backend::{Table, TableOp};
use mvcc::Event;
use parking_lot::Mutex;
use raft::Index;
use serde::{Deserialize, Serialize};

use crate::extensions::{backups, lineage, tenancy};

/// The number of this way to sum up entries. Members with different ones cannot be compared. It changes with the rows that
/// an entry writes, of which a test keeps the sum.
pub const SUM_FORMAT: u32 = 1;

/// The number of this way to compute the checksum of the state. Members with different ones cannot be compared.
pub const STATE_FORMAT: u32 = 1;

/// The marks that are kept for each power of two.
const MARKS_PER_LEVEL: usize = 16;
const LEVELS: usize = u64::BITS as usize;

/// The sum after an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mark {
    /// The entry's index.
    pub index: u64,
    /// The running sum, counted from an index that only this member knows, or the checksum of the state.
    pub sum: u64,
}

/// The running sum of one member, which clones share. Only the applying thread changes it.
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
        // Before the first entry there is nothing to mark, and zero means that a place is free.
        if index.0 == 0 {
            return;
        }
        let level = index.0.trailing_zeros() as usize;
        // The odd multiples of a power of two are counted by the bits above it.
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
    /// Begins anew with the state after this entry, whose checksum is `state`.
    pub(crate) fn begin(&self, at: Index, state: u64) {
        *self.0.lock() = Series { running: Marks::begin(at, 0), states: Marks::begin(at, state) };
    }

    /// Forgets what the entries up to this one have written.
    pub(crate) fn restart_running_sum(&self, at: Index) {
        let running = &mut self.0.lock().running;
        *running = Marks::begin(at, running.sum);
    }

    /// Adds the rows of the next entry, and the checksum of the state after it.
    pub(crate) fn add(&self, index: Index, events: Option<&mvcc::Events>, ops: &[TableOp], state: u64) {
        let events = events.into_iter().flat_map(mvcc::Events::iter);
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

/// The record of a put or a deletion, which names its key and revision.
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

/// Whether all members write the same bytes to a table, whatever their flags and past. The time of a lease depends on
/// `--election-timeout`, as in etcd. Users, roles and members are changed in the row that is there, and versions of etcd,
/// from which a member may have taken its data over, write these rows differently.
fn is_the_same_everywhere(table: Table) -> bool {
    match table {
        Table::Meta | Table::Alarm | Table::Cluster | Table::Auth => true,
        Table::Lease | Table::Members | Table::MembersRemoved | Table::AuthUsers | Table::AuthRoles => false,
    }
}

/// Spreads two numbers over 64 bits (the last step of splitmix64), so that sums of different rows are equal by chance only.
fn mix(index: u64, row: u64) -> u64 {
    let mixed = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ row;
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// What the marks of two members say about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// They have fewer than two indexes in common.
    Unknown,
    /// They wrote the same between the first and the last common index.
    Same,
    /// They wrote something else after entry `after`, and not after entry `until`.
    Different {
        /// The last common index before.
        after: u64,
        /// The first common index behind.
        until: u64,
    },
}

/// Compares the marks of two members, which are in the order of their indexes.
pub fn compare_sums(some: &[Mark], others: &[Mark]) -> Agreement {
    let mut agreement = Agreement::Unknown;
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

/// Compares the checksums of the states of two members at the last index that both have. The marks are in the order
/// of their indexes.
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
    fn members_that_began_or_were_asked_at_other_times_are_compared() {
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
    fn one_row_that_differs_is_found_whenever_members_are_asked() {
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
