//! The results of all loads, as a table in Markdown.

use std::time::Duration;

use anyhow::Result;

use super::bystander::{Noticed, TIMEOUT};
use super::{KILL_BYTES, LIMIT_MIB};
use crate::compare::CAIRN;

/// The targets beside the memory limit.
const MAX_P99: Duration = Duration::from_millis(100);
const MIN_USEFUL: f64 = 0.8;

const COLUMNS: [&str; 5] =
    ["Peak memory, MiB", "Leases lost", "Elections", "Bystander's p99, ms", "Useful throughput"];

/// The result of one load.
pub(super) struct Figures {
    /// The most anonymous memory of a member, in bytes.
    pub(super) memory: u64,
    /// None if the server was killed.
    pub(super) noticed: Option<Noticed>,
    /// None for a single member, which needs no election.
    pub(super) elections: Option<u64>,
    /// The fraction of the peak; none for loads that do no repeatable work.
    pub(super) useful: Option<f64>,
}

impl Figures {
    fn cells(&self) -> [Option<String>; COLUMNS.len()] {
        let Some(Noticed { p99, lost }) = self.noticed else {
            return [Some(format!("killed at {}", KILL_BYTES >> 20)), None, None, None, None];
        };
        [
            Some((self.memory >> 20).to_string()),
            Some(lost.map_or("no response".to_owned(), |lost| lost.to_string())),
            self.elections.map(|elections| elections.to_string()),
            Some(format!("{}{}", if p99 >= TIMEOUT { "over " } else { "" }, p99.min(TIMEOUT).as_millis())),
            self.useful.map(|useful| format!("{:.0}%", 100.0 * useful)),
        ]
    }

    fn missed(&self) -> Vec<&'static str> {
        let missed = [
            ("memory", self.memory > LIMIT_MIB << 20),
            ("leases", self.noticed.is_some_and(|noticed| noticed.lost != Some(0))),
            ("elections", self.elections.is_some_and(|elections| elections > 0)),
            ("p99", self.noticed.is_some_and(|noticed| noticed.p99 > MAX_P99)),
            ("throughput", self.useful.is_some_and(|useful| useful < MIN_USEFUL)),
        ];
        missed.into_iter().filter(|(_, is_missed)| *is_missed).map(|(name, _)| name).collect()
    }
}

/// The results by load and system, in the order in which they were measured.
#[derive(Default)]
pub(super) struct Table(Vec<(&'static str, &'static str, Result<Figures>)>);

impl Table {
    /// Adds a result, and prints it as progress.
    pub(super) fn add(&mut self, load: &'static str, system: &'static str, figures: Result<Figures>) {
        match &figures {
            Ok(figures) => eprintln!(
                "{load}, {system}: {}",
                figures.cells().map(|cell| cell.unwrap_or("-".into())).join(" | ")
            ),
            Err(error) => eprintln!("{load}, {system}: {error:#}"),
        }
        self.0.push((load, system, figures));
    }

    /// Prints one row for each load, and then the failures. True if Cairn meets all targets.
    pub(super) fn print(&self, systems: &[&str]) -> bool {
        println!(
            "| Load ({}) | {} |\n|---{}|",
            systems.join(" / "),
            COLUMNS.join(" | "),
            "|---".repeat(COLUMNS.len())
        );
        for load in super::names().into_iter().filter(|name| self.0.iter().any(|(load, ..)| load == name)) {
            let cells = |system: &&str| {
                let (.., figures) = self.0.iter().find(|result| (result.0, result.1) == (load, system))?;
                figures.as_ref().ok().map(Figures::cells)
            };
            let cells: Vec<_> = systems.iter().map(|system| cells(system).unwrap_or_default()).collect();
            let column = |at: usize| match cells.iter().any(|cells| cells[at].is_some()) {
                true => cells
                    .iter()
                    .map(|cells| cells[at].as_deref().unwrap_or("-"))
                    .collect::<Vec<_>>()
                    .join(" / "),
                false => String::new(),
            };
            println!("| `{load}` | {} |", (0..COLUMNS.len()).map(column).collect::<Vec<_>>().join(" | "));
        }
        let mut is_met = true;
        for (load, system, figures) in &self.0 {
            let problem = match figures.as_ref().map(Figures::missed) {
                Ok(missed) if missed.is_empty() || *system != CAIRN => continue,
                Ok(missed) => format!("misses the target for {}", missed.join(", ")),
                Err(error) => format!("was not measured: {error:#}"),
            };
            is_met &= *system != CAIRN;
            println!("\n`{load}`: {system} {problem}");
        }
        is_met
    }
}
