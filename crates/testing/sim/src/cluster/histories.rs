//! Several clusters in one world. Each log has its own checks, and `Env` holds those of the machine that
//! runs.

use std::collections::BTreeMap;
use std::mem::swap;

use super::checks::Checks;
use super::member::min_ttl;
use super::world::{MACHINES, World};

/// The checks and the members of the logs that began in this world. The entry of the present one is a
/// placeholder.
#[derive(Default)]
pub(crate) struct Histories {
    parked: Vec<(Checks, BTreeMap<u64, usize>)>,
    present: usize,
}

impl World {
    /// Whether an operator has made a second log.
    pub(crate) fn has_histories(&self) -> bool {
        !self.histories.parked.is_empty()
    }

    /// Gives a machine a new log, with which it begins a cluster.
    pub(crate) fn begin_history(&mut self, machine: usize) {
        let history = self.histories.parked.len().max(1);
        let new = || (Checks::new(MACHINES, min_ttl(&self.env.plan), 0), BTreeMap::new());
        self.histories.parked.resize_with(history + 1, new);
        self.slots[machine].history = history;
        self.enter_history(machine);
    }

    /// Makes the checks those of this machine's log.
    pub(crate) fn enter_history(&mut self, machine: usize) {
        let next = self.slots[machine].history;
        let last = std::mem::replace(&mut self.histories.present, next);
        for history in [last, next].into_iter().filter(|_| last != next) {
            let (checks, machines) = &mut self.histories.parked[history];
            swap(checks, &mut self.env.checks);
            swap(machines, &mut self.env.machines);
        }
    }
}
