//! Runs the production code of times, retentions, lease checkpoints and backups through 400 days, with the
//! shipped constants.
//!
//! ```text
//! cargo run --release --package aging --example aging [SEED [Times|Backups]]
//! ```
//!
//! Three members share one state machine and its log, so there is no Raft. Each has its own clock, map of
//! times, schedules and writer of backups. The store itself is compacted every ten minutes, which keeps
//! thousands of full backups small. The revisions that the retentions select are only compared with the
//! model.
//!
//! A day with an increment every 20 seconds needs seconds to simulate. So two clusters run side by side, each
//! with its [`Calendar`].
#![allow(clippy::unwrap_used)]

mod bucket;
mod checks;
mod cluster;
mod member;
mod state;

use std::ops::Range;

use checks::Costs;
use cluster::Cluster;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
const DAYS: i64 = 400;

/// The first second. It is long ago, because readers of backups distrust times after the real one.
const BEGIN: i64 = 17_000 * DAY;

/// On these days, all members crash every three hours.
const CRASHES: [Range<i64>; 2] = [150..154, 310..312];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Load {
    /// A write in each second.
    Busy,
    /// A write every two hours, and every 30 seconds an entry that changes no key.
    Quiet,
    /// A write in each second for a quarter of an hour a day.
    Batch,
    /// A write each day.
    Idle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Calendar {
    /// Busy and quiet months, without backups.
    Times,
    /// Busy days and months of batches, with backups.
    Backups,
}

impl Calendar {
    fn load(self, day: i64) -> Load {
        match (self, day) {
            (Calendar::Times, ..36 | 300..330) | (Calendar::Backups, 74..78 | 392..396) => Load::Busy,
            (Calendar::Times, 36..72 | 330..366) => Load::Quiet,
            (Calendar::Backups, ..40 | 300..340) => Load::Batch,
            _ => Load::Idle,
        }
    }
}

fn main() {
    let seed = std::env::args().nth(1).map_or(0, |seed| seed.parse().expect("the seed is a number"));
    // A failure of one cluster ends both.
    std::panic::set_hook(Box::new(|failure| {
        eprintln!("{failure}");
        std::process::exit(101)
    }));
    std::thread::scope(|scope| {
        for calendar in [Calendar::Times, Calendar::Backups] {
            if std::env::args().nth(2).is_none_or(|name| name == format!("{calendar:?}")) {
                scope.spawn(move || run(calendar, seed));
            }
        }
    });
}

fn run(calendar: Calendar, seed: u64) {
    let mut cluster = Cluster::new(calendar, seed);
    let mut costs = Costs::default();
    for day in 0..DAYS {
        if CRASHES.iter().any(|days| days.contains(&day)) {
            for _ in 0..7 {
                cluster.restart(0..3, 10);
                cluster.run(3 * HOUR);
            }
            // A manifest names the earlier leaders whose backups were kept when its own term began.
            cluster.model.disturb(cluster.now() + 14 * DAY);
        } else if day % 6 == 2 {
            let wait = cluster.below(6 * HOUR);
            cluster.run(wait);
            fault(&mut cluster, (day as u64 / 6).wrapping_add(seed));
        }
        cluster.run(BEGIN + (day + 1) * DAY - cluster.now());
        costs.check(&cluster, day);
        checks::retentions(&cluster);
        if day % 3 == 0 {
            checks::times(&mut cluster);
            if calendar == Calendar::Backups {
                checks::restores(&mut cluster);
            }
        }
    }
    costs.finish(&cluster);
}

/// Each kind of fault has its turn.
fn fault(cluster: &mut Cluster, turn: u64) {
    let leader = cluster.leader();
    let seconds = 15 + cluster.below(2 * HOUR);
    match turn % 7 {
        0 => cluster.restart(leader..leader + 1, seconds),
        1 => cluster.shift_clocks(leader..leader + 1, 8 * HOUR),
        2 => cluster.interrupt_bucket(seconds),
        3 => cluster.restart(0..3, seconds),
        4 => cluster.shift_clocks(0..3, 36_500 * DAY),
        5 => cluster.elect((leader + 1) % 3),
        _ => cluster.shift_clocks(leader..leader + 1, -1_800 * DAY),
    }
}
