//! Runs of `raft` and `engine::Node` under faults. A failing seed prints the command that replays it.

use sim::core::{Run, run_seeds};
use testkit::seeds::{Bounds, of};

#[test]
fn no_invariant_breaks_under_faults() {
    let sum = run_seeds(Bounds::of(of(0..200)), &Run::new(0));
    println!("{sum}");
    assert_eq!(sum.broken, [] as [u64; 0], "{sum}");
    assert!(sum.totals.reads > sum.seeds, "only {} reads were answered", sum.totals.reads);
    assert!(sum.fewest_kinds >= Some(6), "a history with too few kinds of faults: {:?}", sum.fewest_kinds);
}

#[test]
fn the_same_seed_reproduces_the_same_history() {
    let mut traces = std::collections::BTreeSet::new();
    for seed in of(1_000..1_030) {
        let first = Run::new(seed).execute();
        let second = Run::new(seed).execute();
        assert_eq!((first.trace, first.events), (second.trace, second.events), "seed {seed}");
        traces.insert(first.trace);
    }
    assert_eq!(traces.len(), of(1_000..1_030).count(), "two seeds gave the same history");
}
