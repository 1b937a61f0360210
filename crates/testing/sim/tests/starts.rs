//! Whole starts, with faults at their steps. `sim::starts` has the invariants.

use sim::starts::{Fault, Operation};
use testkit::seeds::Sample;

#[test]
fn any_sequence_of_interrupted_operations_leaves_the_expected_member() {
    for seed in Sample::of(1..81).seeds {
        sim::starts::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// An operation has hundreds of steps, so only the replay of one `SEED` tries them all.
fn interrupt_each_operation(fault: Fault) {
    let sample = Sample::of(1..5);
    let stride = if sample.is_replay { 1 } else { 7 * crate::stride() };
    for seed in sample.seeds {
        let run = |(at, operation): (u64, Operation)| {
            let runs = sim::starts::run_each_step(100 * seed + at, operation, fault, stride);
            runs.unwrap_or_else(|error| panic!("seed {seed}: {error}"))
        };
        let runs: usize = (0..).zip(Operation::ALL).map(run).sum();
        println!("seed {seed}: {runs} runs");
        assert!(runs > Operation::ALL.len(), "only {runs} steps were interrupted");
    }
}

#[test]
fn each_operation_survives_a_power_cut_at_any_step() {
    interrupt_each_operation(Fault::PowerCut);
}

#[test]
fn each_operation_survives_an_io_error_at_any_step() {
    interrupt_each_operation(Fault::Error);
}

#[test]
fn each_operation_survives_a_kill_at_any_step() {
    interrupt_each_operation(Fault::Kill);
}
