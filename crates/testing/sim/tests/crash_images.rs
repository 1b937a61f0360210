//! A member recovers from every crash of its run.

use std::ops::Range;

use sim::checker::Effort;
use sim::{Check, Plan};
use testkit::seeds::{Bounds, Sample};

/// Runs seeds on all cores, and returns the number of crashes.
fn run(what: &str, plan: &Plan, seeds: Range<u64>, commands: u64, effort: Effort) -> u64 {
    let mut images = 0;
    let mut second = 0;
    let mut shorter = 0;
    let mut wrong = Vec::new();
    let live = |seed| {
        let mut check = Check::new(plan.clone());
        check.run(seed, commands, effort).map(|()| check)
    };
    testkit::seeds::run(Bounds::of(seeds.clone()), live, |seed, result, _| match result {
        Ok(check) => {
            images += check.images;
            second += check.second;
            shorter += check.shorter;
        }
        Err(error) => wrong.push(format!("{error}\nSEED={seed} runs this one alone")),
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!(
        "{what}: seeds {seeds:?}, {images} crash images, {second} of them of a second crash, {shorter} lost something \
         unacknowledged"
    );
    assert!(shorter > 0 && second > 0, "the runs had too few crashes to prove anything");
    images
}

/// Acknowledged entries survive, whichever unsynced sectors, sizes and names are lost.
#[test]
fn a_member_recovers_from_every_crash() {
    let sample = Sample::of(1..15);
    let seeds = &sample.seeds;
    let count = seeds.end - seeds.start;
    let some = |part: u64| seeds.start..seeds.start + count.div_ceil(part);
    let calls = crate::stride() as u64;
    // Some subsets at every call of every run, and some crashes of the recovery.
    let effort = Effort { images: 8, calls, again: 40, singles: false };
    let mut images = run("small segments", &Plan::default(), some(1), 40, effort);
    // One segment, so that the log is one file and nothing is overwritten.
    let plan = Plan { segment_bytes: 64 << 10, catch_up: 1000, ..Plan::default() };
    images += run("one segment", &plan, some(3), 40, effort);
    // Every single sector, size and name, once the only one that survives and once the only one that is lost.
    let effort = Effort { images: 2, calls, again: 400 / calls, singles: true };
    images += run("single sectors", &Plan { flush_rows: 4, ..Plan::default() }, some(5), 12, effort);
    sample.reached("crash images", images, 20_000 / calls);
}
