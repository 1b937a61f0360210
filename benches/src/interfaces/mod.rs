//! The CPU time of every command and interface, beside etcd's.
//!
//! A [`Row`] is one job on one [`Input`]. It runs once for each product, and only the CPU time of one program
//! counts:
//!
//! | kind | the measured program | its server | the jobs are in |
//! |---|---|---|---|
//! | `ctl`, `utl` | etcdctl or etcdutl, and `cairn ctl` or `cairn util` | Cairn, for both | `commands.txt` |
//! | `own` | a command of Cairn, and as its reference a list of all keys | Cairn, for both | `commands.txt` |
//! | `both` | a command and its server together | each product's own | `commands.txt` |
//! | `server` | the server | each product's own | [`jobs`] |
//! | `proxy` | the proxy | Cairn, for both | [`jobs`] |
//!
//! Rows of the same kind, [`Setup`] and input share their servers, and run in the order of their table.

mod calls;
mod commands;
mod input;
mod jobs;
mod stage;
mod table;
mod web;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::process::Program;
use commands::Line;
use input::{Input, Size};
use jobs::Job;
use stage::{Setup, Stage};
use table::Outcome;

/// A short job is repeated until it has used this much CPU time, or has run this often. The median counts.
const ENOUGH_TIME: Duration = Duration::from_millis(100);
const ENOUGH_RUNS: usize = 5;

/// The inputs of the training differ from those that are measured.
const TRAINING_SEED: u64 = 1_000;
const TRAINING_SCALE: f64 = 0.07;

/// The parameters of the measurement.
pub(crate) struct Task {
    pub(crate) etcd: Program,
    pub(crate) cairn: Program,
    /// Patterns for [`matches`]. Without any, all rows run.
    pub(crate) rows: Vec<String>,
    pub(crate) skipped: Vec<String>,
    pub(crate) rounds: usize,
    pub(crate) seed: u64,
    /// The factor for the large inputs, and for the numbers of requests.
    pub(crate) scale: f64,
    /// A file from `benches/store-pods`.
    pub(crate) pods: Option<PathBuf>,
    /// A file to use instead of `commands.txt`.
    pub(crate) commands: Option<PathBuf>,
    /// The page whose tables are rewritten.
    pub(crate) page: Option<PathBuf>,
    /// Only print the names of the rows.
    pub(crate) lists: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Product {
    Etcd,
    Cairn,
}

impl Task {
    fn program(&self, product: Product) -> &Program {
        match product {
            Product::Etcd => &self.etcd,
            Product::Cairn => &self.cairn,
        }
    }
}

struct Row {
    /// The kind and the job, such as `ctl/get`.
    job: String,
    size: Size,
    setup: Setup,
    work: Work,
}

enum Work {
    /// With its output format, if it has several.
    Command(Line, Option<String>),
    Job(&'static Job),
}

impl Row {
    fn name(&self) -> String {
        let format = match &self.work {
            Work::Command(_, format) => format.as_deref(),
            Work::Job(_) => None,
        };
        [Some(&*self.job), format, self.size.name()].into_iter().flatten().collect::<Vec<_>>().join("/")
    }

    fn kind(&self) -> &str {
        self.job.split('/').next().unwrap_or_default()
    }

    /// The product of the server on which it runs for `product`.
    fn server(&self, product: Product) -> Product {
        if matches!(self.kind(), "server" | "both") { product } else { Product::Cairn }
    }

    /// The rows of a group share their servers.
    fn group(&self) -> (Size, Setup, String) {
        (self.size, self.setup, self.kind().to_owned())
    }

    fn run(&self, task: &Task, product: Product, stage: &mut Stage<'_>) -> Result<Duration> {
        match &self.work {
            Work::Command(line, format) => line.measure(task, product, format.as_deref(), stage),
            Work::Job(job) => job.measure(task.program(product), stage),
        }
    }

    fn measure(&self, task: &Task, product: Product, stage: &mut Stage<'_>) -> Result<Duration> {
        let mut times = Vec::new();
        while times.len() < ENOUGH_RUNS && times.iter().sum::<Duration>() < ENOUGH_TIME {
            times.push(self.run(task, product, stage)?);
        }
        times.sort();
        Ok(times[times.len() / 2])
    }
}

/// Measures and prints. Returns false if a row has failed.
pub(crate) fn run(task: &Task) -> Result<bool> {
    let mut rows = rows(task.commands.as_ref().map(std::fs::read_to_string).transpose()?.as_deref())?;
    for pattern in task.rows.iter().chain(&task.skipped) {
        let is_known = rows.iter().any(|row| matches(pattern, &row.name()));
        ensure!(is_known, "no row matches {pattern:?}; --list prints their names");
    }
    rows.retain(|row| {
        let is_in = |patterns: &[String]| patterns.iter().any(|pattern| matches(pattern, &row.name()));
        (task.rows.is_empty() || is_in(&task.rows)) && !is_in(&task.skipped)
    });
    if task.lists {
        rows.iter().for_each(|row| println!("{}", row.name()));
        return Ok(true);
    }
    rows.sort_by_key(Row::group);
    let mut outcomes: Vec<Outcome> = rows.iter().map(|row| Outcome::new(&row.job, row.name())).collect();
    for round in 0..task.rounds {
        let mut outcomes = outcomes.iter_mut();
        for rows in rows.chunk_by(|one, other| one.group() == other.group()) {
            let input = Input::new(rows[0].size, task)?;
            let mut stages = [None, None];
            for (row, outcome) in rows.iter().zip(&mut outcomes) {
                let mut products = [Product::Etcd, Product::Cairn];
                products.rotate_left(round % 2);
                for product in products {
                    let server = row.server(product);
                    let place = &mut stages[server as usize];
                    let stage = match place {
                        Some(stage) => stage,
                        None => place.insert(Stage::start(task.program(server), row.setup, &input)?),
                    };
                    let time = row.measure(task, product, stage);
                    // A failed job may have left anything behind.
                    place.take_if(|_| time.is_err());
                    outcome.add(product, time);
                }
                eprintln!("{}", outcome.line());
            }
        }
    }
    print!("{}", table::whole(&outcomes));
    if let Some(page) = &task.page {
        std::fs::write(page, table::publish(&std::fs::read_to_string(page)?, &outcomes)?)?;
    }
    Ok(outcomes.iter().all(Outcome::has_succeeded))
}

/// Runs the rows once with Cairn alone and with small inputs, for [`crate::train`].
pub(crate) fn train(cairn: &Program) -> Result<()> {
    let task = Task {
        etcd: cairn.clone(),
        cairn: cairn.clone(),
        rows: Vec::new(),
        skipped: Vec::new(),
        rounds: 1,
        seed: TRAINING_SEED,
        scale: TRAINING_SCALE,
        pods: None,
        commands: None,
        page: None,
        lists: false,
    };
    let mut rows = rows(None)?;
    // The checks last a minute.
    rows.retain(|row| !row.job.starts_with("ctl/check-"));
    rows.sort_by_key(Row::group);
    for rows in rows.chunk_by(|one, other| one.group() == other.group()) {
        let input = Input::new(rows[0].size, &task)?;
        let mut stage = Stage::start(cairn, rows[0].setup, &input)?;
        for row in rows {
            row.run(&task, Product::Cairn, &mut stage).with_context(|| row.name())?;
        }
        stage.server.stop()?;
    }
    Ok(())
}

/// All rows, with the commands in this text or else in `commands.txt`.
fn rows(commands: Option<&str>) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for line in commands::read(commands.unwrap_or(include_str!("commands.txt")))? {
        for &size in &line.sizes {
            for format in &line.formats {
                let work = Work::Command(line.clone(), format.clone());
                rows.push(Row { job: line.job(), size, setup: line.setup, work });
            }
        }
    }
    for job in jobs::JOBS {
        let row = |&size| Row { job: job.name.to_owned(), size, setup: job.setup, work: Work::Job(job) };
        rows.extend(job.sizes.iter().map(row));
    }
    Ok(rows)
}

/// True if each part of the pattern is a part of the name, as `get/json` for `ctl/get/json/few-keys`.
fn matches(pattern: &str, name: &str) -> bool {
    pattern.split('/').all(|wanted| name.split('/').any(|part| part == wanted))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_name_selects_its_row() {
        let names: Vec<String> = rows(None).unwrap().iter().map(Row::name).collect();
        for name in &names {
            assert_eq!(names.iter().filter(|other| *other == name).count(), 1, "{name}");
            assert!(matches(name, name));
        }
        assert!(names.contains(&"ctl/get/json/many-pods".to_owned()));
        assert!(matches("json/get", "ctl/get/json/many-pods") && !matches("get", "ctl/get-hex/many-pods"));
    }
}
