//! What happens to the machines.

use testkit::Random;

use super::world::{Disk, Past, World};

/// Does something to one machine, or restores several. Returns what.
pub(super) fn act(world: &mut World, random: &mut Random) -> String {
    let size = world.size;
    let at: usize = random.below(size);
    // Members of etcd check nothing, and in a cluster that grew the flags do not give the IDs again.
    let may_replace = matches!(world.past, Past::Founded | Past::TakenOver);
    match random.below(10_u64) {
        0 | 1 => {
            world.stop(at);
            format!("{at} stops")
        }
        2 if may_replace => {
            let snapshot = 1 + random.below(2_u64);
            let subset = 1 + random.below(1_usize << size);
            for at in (0..size).filter(|at| subset >> at & 1 == 1) {
                let disk = Disk::restored(at, size, snapshot, world.next_serial());
                world.replace(at, disk);
                // An image from before would be of etcd, and nothing tells that from a rollback to etcd.
                world.images[at].take_if(|_| world.past == Past::TakenOver);
                if random.one_in(2) {
                    world.start(at, at);
                }
            }
            format!("{subset:b} are restored from {snapshot}")
        }
        3 if may_replace => {
            let disk = Disk::founded(at, size, world.next_serial());
            world.replace(at, disk);
            world.start(at, at);
            format!("{at} is emptied")
        }
        4 => {
            let Some(image) = world.images[at].clone() else { return format!("{at} has no image") };
            world.replace(at, image);
            world.start(at, at);
            format!("{at} returns with an image")
        }
        5 if world.past != Past::Grown => {
            world.images[at] = Some(world.machines[at].disk.clone());
            format!("{at} is imaged")
        }
        6 if world.past != Past::RestoredWithEtcd => {
            world.replace(size, world.machines[at].disk.clone());
            world.start(size, size);
            format!("{at} is cloned")
        }
        7 => {
            let address = random.below(size);
            world.stop(address);
            world.start(at, address);
            format!("{at} gets the address of {address}")
        }
        _ => {
            world.start(at, at);
            format!("{at} starts")
        }
    }
}
