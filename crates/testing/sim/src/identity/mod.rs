//! Simulates operators who restore, empty, copy and move the disks of a cluster, against
//! `controllers::identity` as it ships.
//!
//! Raft is a model here: a process that exchanges messages with a majority can lead. [`crate::cluster`]
//! simulates whole members, but none of etcd. The checks use facts that members cannot see, such as which
//! snapshot a disk came from.
//!
//! | invariant | planted bugs that break it |
//! |---|---|
//! | logs that began differently exchange nothing | `origins-not-compared`, `unconfirmed-admitted`, `hash-confirms` |
//! | a member exchanges nothing with a new disk of a member that it has worked with | `emptied-disk-admitted` |
//! | a member hears no clone beside the original | `clone-heard` |
//! | an image of the first member stops when a later member reaches it | `old-image-serves` |
//! | a member stops only if a majority has another history | `one-peer-stops-a-member`, `addressee-ignored` |
//! | a majority with one history elects a leader, and all of it takes part | `late-member-refused` |

mod operator;
mod world;

use testkit::Random;

use self::world::World;

/// The accidents and procedures of one run.
const STEPS: usize = 24;

/// Runs the history of a seed. Returns how many members have stopped.
///
/// # Errors
/// The broken invariant, and the steps before.
pub fn run(seed: u64) -> Result<u64, String> {
    let mut random = Random::new(seed);
    let mut world = World::new(&mut random);
    let mut steps = Vec::new();
    for _ in 0..STEPS {
        let checked = world.settle(&mut random);
        checked.map_err(|what| format!("{what}, in {:?} after: {}", world.past, steps.join("; ")))?;
        for _ in 0..=random.below(3_u64) {
            steps.push(operator::act(&mut world, &mut random));
        }
    }
    Ok(world.stops)
}
