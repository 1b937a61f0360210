//! Simulates the life of one data directory, against [`server::prepare`] and [`server::open`] as they ship.
//!
//! A seed chooses a layout and a sequence of [`Operation`]s. Between two of them the member accepts writes.
//! Each procedure of an operation is interrupted at random calls to the disk, by a power cut, an I/O error or
//! a kill, and is then repeated as an operator or a supervisor would. The power also fails right after it has
//! succeeded.
//!
//! | invariant | planted bugs that break it |
//! |---|---|
//! | an interrupted procedure succeeds when it is repeated, and then has exactly the expected keys | `restored-wal-unsynced`, `converted-wal-unsynced`, `copied-database-ignored` |
//! | a database never starts with the WAL of another history | `foreign-wal-replayed`, `restore-takes-any-wal`, `restored-copy-takes-old-wal` |
//! | a missing WAL disk empties no member, and a replaced database is kept | `unmounted-wal-empties`, `replaced-database-deleted` |
//! | a forced start and a promotion repeat no revision, even if a state file is damaged | `unreadable-counts-as-absent` |
//! | a force flag that was used removes none of three voters | `used-flag-forces-again` |
//! | a change of role is whole, and keeps only what belongs to the machine | `role-changes-first`, `killed-change-stays-unsynced`, `distrust-outlives-its-role`, `replacement-forgets-the-secret` |
//!
//! | file | what |
//! |---|---|
//! | `machine` | the disk, the settings, a start, and the faults |
//! | `peers` | the other members, which respond to a start's requests |
//! | `member` | what a running member does to its files between two starts |
//! | `operations` | what an operator does, and what must hold afterwards |

mod machine;
mod member;
mod operations;
mod peers;

use testkit::Random;

pub use self::machine::Fault;
use self::machine::{Faults, Machine};
pub use self::operations::Operation;
use self::operations::World;

/// The broken invariant, or why a procedure has failed.
type Failure = Box<dyn std::error::Error>;

/// Runs the operations of a seed.
///
/// # Errors
/// The broken invariant.
pub fn run(seed: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    let operations = Vec::from_iter((0..6).map(|_| random.pick(&Operation::ALL)));
    let machine = Machine::new(&mut random);
    let mut world = World::new(machine, random).map_err(|failure| format!("the first start: {failure}"))?;
    world.machine.faults = Faults::Random;
    for (done, operation) in operations.iter().enumerate() {
        let sequence = &operations[..=done];
        let layout = world.machine.layout;
        world.operate(*operation).map_err(|failure| format!("{sequence:?} with {layout:?}: {failure}"))?;
    }
    Ok(())
}

/// Runs one operation again and again, with `fault` at every `stride`th of its steps. Returns the number of
/// runs.
///
/// # Errors
/// The broken invariant.
pub fn run_each_step(seed: u64, operation: Operation, fault: Fault, stride: usize) -> Result<usize, String> {
    let mut random = Random::new(seed);
    let machine = Machine::new(&mut random);
    let first = random.below(stride);
    let before = World::new(machine, random).map_err(|failure| format!("the first start: {failure}"))?;
    let mut runs = 0;
    for step in (first..).step_by(stride) {
        let mut world = before.clone();
        world.machine.faults = Faults::At(fault, step);
        let layout = world.machine.layout;
        world.operate(operation).map_err(|failure| {
            format!("{operation:?} with {layout:?}, {fault:?} at step {step}: {failure}")
        })?;
        if world.machine.faults != Faults::None {
            break;
        }
        runs += 1;
    }
    Ok(runs)
}

/// Kills a promotion at some of its steps. Only a kill at one step leaves the change of role unsynced, and
/// [`run`] hits that step too rarely.
///
/// # Errors
/// The broken invariant.
pub fn kill_a_promotion(seed: u64) -> Result<(), String> {
    run_each_step(seed, Operation::Promote, Fault::Kill, 50).map(drop)
}
