//! Parses a run's journal, which records everything except the clients' operations: the settings, the faults,
//! and the exits of servers. Its lines have the format in which Jepsen records faults. All times are
//! nanoseconds since the start of the run.
//!
//! | `:f` | `:value` |
//! |---|---|
//! | `:setup` | a map of the settings |
//! | `:fault` | `{:name :target :begun :error}`, written when the fault ends |
//! | `:exit` | `{:node :status :log}` of a server that exited by itself |
//! | `:allowed-exit` | like `:exit`, with a `:cause`, for a member that was damaged, removed or joining |
//! | `:damage` | a sentence about a deliberately corrupted file |
//! | `:doubt`, `:note` | a sentence; `:doubt` is a reason why the run cannot pass, and `:note` is only a remark |
//! | `:stop` | nil: the clients stop |
//! | `:end` | a map from each workload to the number of lines in its history files |

use std::collections::BTreeMap;

use crate::edn::Value;
use crate::{Workload, history};

/// The name of the journal's file in a run's directory.
pub const JOURNAL: &str = "run.edn";

/// The settings and events of a run.
#[derive(Debug, Default)]
pub struct Journal {
    /// A human-readable description of the servers under test.
    pub subject: String,
    /// The command that repeats the run.
    pub command: String,
    /// The number of servers that the run started; 0 with `--endpoints`.
    pub servers: u64,
    /// The servers that the run offered to its clients. Empty in journals of Cairn 0.3.0 and earlier.
    pub(crate) nodes: Vec<String>,
    /// The chosen workloads.
    pub workloads: Vec<Workload>,
    /// The chosen faults.
    pub faults: Vec<String>,
    /// The mistakes that the clients made on purpose.
    pub planted: Vec<String>,
    /// All attempts to inject a fault, sorted by their start time.
    pub injections: Vec<Injection>,
    /// Servers that exited by themselves.
    pub exits: Vec<Exit>,
    /// The number of exits that do not affect the verdict, by their cause.
    pub allowed_exits: BTreeMap<String, u64>,
    /// Remarks that do not affect the verdict.
    pub notes: Vec<String>,
    /// When the clients stopped.
    pub stopped: u64,
    /// The recorded reasons why the run cannot pass.
    pub(crate) undecided_reasons: Vec<String>,
    /// For each workload in [`Workload::ALL`], the number of lines that were recorded. `None` if the recorder
    /// did not finish.
    pub(crate) lines: Option<[u64; Workload::ALL.len()]>,
}

/// One attempt to inject a fault.
#[derive(Debug)]
pub struct Injection {
    /// The name of the fault, as in `--faults`.
    pub name: String,
    /// The servers or the revision that the fault was applied to.
    pub target: String,
    /// When the fault began.
    pub begun: u64,
    /// When the fault was healed.
    pub ended: u64,
    /// Why the fault had no effect, or `None` if it took effect.
    pub error: Option<String>,
}

/// A server that exited by itself.
#[derive(Debug)]
pub struct Exit {
    /// The server's name.
    pub node: String,
    /// When the exit was noticed.
    pub time: u64,
    /// The exit status of the process.
    pub status: String,
    /// The last lines of the server log.
    pub log: String,
}

impl Journal {
    pub(crate) fn parse(text: &str) -> Self {
        let mut journal = Self::default();
        if let Some(at) = history::lines(text).position(|line| journal.add(line).is_none()) {
            journal.undecided_reasons.push(format!("{JOURNAL}: line {} is invalid", at + 1));
        }
        journal.injections.sort_by_key(|injection| injection.begun);
        journal
    }

    /// Applies one line of the journal. Returns `None` if the line is invalid.
    fn add(&mut self, line: &str) -> Option<()> {
        let names = |list: Value<'_>| list.list()?.iter().map(Value::text).collect::<Option<Vec<_>>>();
        let mut map = Value::parse(line)?;
        let time = map.take("time").unsigned()?;
        let mut value = map.take("value");
        match map.take("f").keyword()? {
            "setup" => {
                self.subject = value.take("subject").text()?;
                self.command = value.take("command").text()?;
                self.servers = value.take("servers").unsigned()?;
                self.nodes = names(value.take("nodes")).unwrap_or_default();
                self.faults = names(value.take("faults"))?;
                self.planted = names(value.take("planted"))?;
                for name in names(value.take("workloads"))? {
                    self.workloads.push(Workload::ALL.into_iter().find(|known| known.name() == name)?);
                }
            }
            "fault" => self.injections.push(Injection {
                name: value.take("name").text()?,
                target: value.take("target").text()?,
                begun: value.take("begun").unsigned().filter(|begun| *begun <= time)?,
                ended: time,
                error: value.take("error").text(),
            }),
            "exit" => self.exits.push(Exit {
                node: value.take("node").text()?,
                time,
                status: value.take("status").text()?,
                log: value.take("log").text()?,
            }),
            "allowed-exit" => *self.allowed_exits.entry(value.take("cause").text()?).or_default() += 1,
            "damage" => {}
            "doubt" => self.undecided_reasons.push(value.text()?),
            "note" => self.notes.push(value.text()?),
            "stop" => self.stopped = time,
            "end" => {
                self.lines =
                    Some(Workload::ALL.map(|workload| value.take(workload.name()).unsigned().unwrap_or(0)))
            }
            _ => return None,
        }
        Some(())
    }

    /// The faults that took effect.
    pub fn effective(&self) -> impl Iterator<Item = &Injection> {
        self.injections.iter().filter(|injection| injection.error.is_none())
    }
}
