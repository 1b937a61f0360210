//! The operations of one file. Each has a line for its invocation and one for its completion, as in Jepsen.

use std::collections::HashMap;
use std::fmt;

use crate::edn::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ok,
    /// It had no effect, and never will.
    Failed,
    /// It may take effect at any later time.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct Operation<'a> {
    /// The number of its last line, from 1.
    pub(crate) line: usize,
    pub(crate) process: i64,
    pub(crate) node: String,
    pub(crate) function: &'a str,
    pub(crate) input: Value<'a>,
    pub(crate) output: Value<'a>,
    pub(crate) outcome: Outcome,
    pub(crate) begun: u64,
    /// When the client stopped waiting.
    pub(crate) ended: u64,
    /// The revision in the header of a linearizable response, in workloads that record it.
    pub(crate) revision: Option<i64>,
    pub(crate) error: Option<String>,
}

impl Operation<'_> {
    pub(crate) fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    /// True if it succeeded before `other` began.
    pub(crate) fn precedes(&self, other: &Operation<'_>) -> bool {
        self.is_ok() && self.ended < other.begun
    }

    /// True if it may have taken effect before `other` ended.
    pub(crate) fn may_affect(&self, other: &Operation<'_>) -> bool {
        self.outcome != Outcome::Failed && self.begun <= other.ended
    }

    /// True if it goes through the log.
    pub(crate) fn is_write(&self) -> bool {
        let appends = |part: &Value<'_>| matches!(part.list(), Some([Value::Keyword("append"), ..]));
        match self.function {
            "txn" => self.input.list().is_some_and(|parts| parts.iter().any(appends)),
            "read" | "final-read" | "leader" | "observe" | "watch" | "renew" => false,
            _ => true,
        }
    }

    /// True if it waits for other clients, so that its duration is no latency.
    pub(crate) fn waits(&self) -> bool {
        matches!(self.function, "watch" | "observe" | "acquire" | "campaign")
    }
}

impl fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { function, input, output, .. } = self;
        match self.outcome {
            Outcome::Ok if *function == "txn" => write!(f, "txn {output}"),
            Outcome::Ok if *input == Value::Nil && *function != "write" => write!(f, "{function} → {output}"),
            Outcome::Ok if input == output => write!(f, "{function} {input} → ok"),
            Outcome::Ok => write!(f, "{function} {input} → {output}"),
            Outcome::Failed => {
                write!(f, "{function} {input} → {}", self.error.as_deref().unwrap_or("failed"))
            }
            Outcome::Unknown => write!(f, "{function} {input} → unknown"),
        }
    }
}

/// The lines of a file. A recorder that was killed can leave a part of one, which is left out.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive('\n').filter(|line| line.ends_with(['\n', '}']))
}

/// The operations in the order of their invocation, or the number of the first invalid line.
pub(crate) fn parse(text: &str) -> Result<Vec<Operation<'_>>, usize> {
    let mut operations = Vec::new();
    let mut open = HashMap::new();
    for (line, text) in (1..).zip(lines(text)) {
        add(&mut operations, &mut open, line, text).ok_or(line)?;
    }
    Ok(operations)
}

/// `open` has the index of each process's current operation.
fn add<'a>(
    operations: &mut Vec<Operation<'a>>,
    open: &mut HashMap<i64, usize>,
    line: usize,
    text: &'a str,
) -> Option<()> {
    let mut map = Value::parse(text)?;
    // A history from which lines are missing can look wrong although the server was right.
    map.take("index").unsigned().filter(|index| index + 1 == line as u64)?;
    let process = map.take("process").int()?;
    let time = map.take("time").unsigned()?;
    let function = map.take("f").keyword()?;
    let outcome = match map.take("type").keyword()? {
        "ok" => Outcome::Ok,
        "fail" => Outcome::Failed,
        "info" => Outcome::Unknown,
        "invoke" => {
            operations.push(Operation {
                line,
                process,
                node: map.take("node").text().unwrap_or_default(),
                function,
                input: map.take("value"),
                output: Value::Nil,
                outcome: Outcome::Unknown,
                begun: time,
                ended: time,
                revision: None,
                error: None,
            });
            return open.insert(process, operations.len() - 1).is_none().then_some(());
        }
        _ => return None,
    };
    let operation = &mut operations[open.remove(&process)?];
    operation.line = line;
    operation.outcome = outcome;
    operation.ended = time;
    operation.output = map.take("value");
    operation.revision = map.take("revision").int();
    operation.error = map.take("error").text();
    (operation.function == function && operation.begun <= time).then_some(())
}
