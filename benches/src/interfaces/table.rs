//! The results as Markdown tables, with the worst ratio first.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::Product;

/// The most that a row should need of etcd's CPU time.
const TARGET: f64 = 0.5;

const BESIDE_ETCD: &str = "| Row | etcd, ms | Cairn, ms | Cairn ÷ etcd |\n|---|---|---|---|\n";
const BESIDE_LIST: &str = "| Row | The list, ms | The command, ms | Multiple |\n|---|---|---|---|\n";

/// The rounds of a row.
pub(super) struct Outcome {
    job: String,
    name: String,
    /// By [`Product`]. For Cairn's own commands, the reference has etcd's place.
    times: [Vec<Duration>; 2],
    failure: Option<String>,
}

impl Outcome {
    pub(super) fn new(job: &str, name: String) -> Outcome {
        Outcome { job: job.to_owned(), name, times: Default::default(), failure: None }
    }

    pub(super) fn add(&mut self, product: Product, time: Result<Duration>) {
        match time {
            Ok(time) => {
                self.times[product as usize].push(time);
                self.times[product as usize].sort();
            }
            Err(error) => {
                eprintln!("{} failed for {product:?}: {error:#}", self.name);
                self.failure = Some(format!("failed for {product:?}"));
            }
        }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.failure.is_none()
    }

    fn millis(&self, product: Product) -> f64 {
        let times = &self.times[product as usize];
        times.get(times.len() / 2).map_or(f64::NAN, |time| time.as_secs_f64() * 1e3)
    }

    /// A failure is worse than any ratio.
    fn ratio(&self) -> f64 {
        if self.has_succeeded() {
            self.millis(Product::Cairn) / self.millis(Product::Etcd)
        } else {
            f64::INFINITY
        }
    }

    fn is_own(&self) -> bool {
        self.job.starts_with("own/")
    }

    pub(super) fn line(&self) -> String {
        let theirs = self.millis(Product::Etcd);
        let ours = self.millis(Product::Cairn);
        let ratio = self.ratio();
        match &self.failure {
            Some(failure) => format!("| `{}` | | | {failure} |", self.name),
            None => {
                let bold = if ratio > 1.0 && !self.is_own() { "**" } else { "" };
                format!("| `{}` | {theirs:.1} | {ours:.1} | {bold}{ratio:.2}{bold} |", self.name)
            }
        }
    }
}

/// The rows beside etcd, and those of Cairn's own commands.
fn sorted(outcomes: &[Outcome]) -> (Vec<&Outcome>, Vec<&Outcome>) {
    let mut sorted: Vec<&Outcome> = outcomes.iter().collect();
    sorted.sort_by(|one, other| other.ratio().total_cmp(&one.ratio()));
    sorted.into_iter().partition(|outcome| !outcome.is_own())
}

fn table(head: &str, rows: &[&Outcome]) -> String {
    rows.iter().fold(head.to_owned(), |table, row| table + &row.line() + "\n")
}

/// All rows.
pub(super) fn whole(outcomes: &[Outcome]) -> String {
    let (compared, own) = sorted(outcomes);
    let tables =
        [(BESIDE_ETCD, compared), (BESIDE_LIST, own)].into_iter().filter(|(_, rows)| !rows.is_empty());
    tables.map(|(head, rows)| table(head, &rows)).collect::<Vec<_>>().join("\n")
}

/// Replaces the two tables of a page. Beside etcd, it lists only the worst row of each job that misses the
/// target.
pub(super) fn publish(page: &str, outcomes: &[Outcome]) -> Result<String> {
    let (compared, own) = sorted(outcomes);
    let (mut missed, met): (Vec<&Outcome>, Vec<&Outcome>) =
        compared.iter().partition(|row| row.ratio() > TARGET);
    let mut jobs = std::collections::BTreeSet::new();
    missed.retain(|row| jobs.insert(&row.job));
    let median = met.get(met.len() / 2).map_or(f64::NAN, |row| row.ratio());
    let rest = format!(
        "| The {} of {} rows at or below {TARGET}, median | | | {median:.2} |\n",
        met.len(),
        compared.len()
    );
    let page = replace(page, BESIDE_ETCD, &(table(BESIDE_ETCD, &missed) + &rest))?;
    replace(&page, BESIDE_LIST, &table(BESIDE_LIST, &own))
}

fn replace(page: &str, head: &str, table: &str) -> Result<String> {
    let (before, rows) =
        page.split_once(head).with_context(|| format!("the page has no table that begins\n{head}"))?;
    let after: String = rows.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    Ok([before, table, &after].concat())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn outcome(job: &str, input: &str, ours: Option<u64>) -> Outcome {
        let mut outcome = Outcome::new(job, format!("{job}/{input}"));
        outcome.add(Product::Etcd, Ok(Duration::from_millis(10)));
        outcome.add(Product::Cairn, ours.map(Duration::from_millis).context("no"));
        outcome
    }

    #[test]
    fn the_page_gets_failures_and_the_worst_row_of_each_slow_job() {
        let outcomes = [
            outcome("ctl/get", "a", Some(7)),
            outcome("ctl/get", "b", Some(20)),
            outcome("ctl/put", "a", Some(2)),
            outcome("ctl/del", "a", None),
            outcome("own/ls", "a", Some(30)),
        ];
        let page = publish(include_str!("../../results.md"), &outcomes).unwrap();
        let rows = "| `ctl/del/a` | | | failed for Cairn |\n\
                    | `ctl/get/b` | 10.0 | 20.0 | **2.00** |\n\
                    | The 1 of 4 rows at or below 0.5, median | | | 0.20 |\n\n";
        assert!(page.contains(&format!("{BESIDE_ETCD}{rows}")));
        assert!(page.contains(&format!("{BESIDE_LIST}| `own/ls/a` | 10.0 | 30.0 | 3.00 |\n\n")));
        assert_eq!(publish(&page, &outcomes).unwrap(), page);
    }
}
