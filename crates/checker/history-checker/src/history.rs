//! Parses one history file into operations. As in Jepsen, each operation has a line for its invocation and a
//! line for its completion.

use std::collections::HashMap;
use std::fmt;

use crate::edn::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ok,
    /// The operation had no effect, and never will.
    Failed,
    /// The operation may take effect at any time after its invocation, or never.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct Operation<'a> {
    /// The number of the operation's last line, counted from 1.
    pub(crate) line: usize,
    pub(crate) process: i64,
    /// The server to which the request was sent.
    pub(crate) node: String,
    /// The `:f` of the operation, such as `read`.
    pub(crate) function: &'a str,
    /// The `:value` of the invocation.
    pub(crate) input: Value<'a>,
    /// The `:value` of the completion.
    pub(crate) output: Value<'a>,
    pub(crate) outcome: Outcome,
    pub(crate) begun: u64,
    /// When the client stopped waiting.
    pub(crate) ended: u64,
    /// The revision in the header of a linearizable response, in workloads that record it.
    pub(crate) revision: Option<i64>,
    pub(crate) error: Option<String>,
}

impl<'a> Operation<'a> {
    /// An operation without a completion, at line 0 and time 0. The caller fills in the other fields.
    pub(crate) fn invoked(function: &'a str, input: Value<'a>) -> Self {
        Self {
            line: 0,
            process: 0,
            node: String::new(),
            function,
            input,
            output: Value::Nil,
            outcome: Outcome::Unknown,
            begun: 0,
            ended: 0,
            revision: None,
            error: None,
        }
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    /// Whether this operation succeeded before `other` began.
    pub(crate) fn precedes(&self, other: &Operation<'_>) -> bool {
        self.is_ok() && self.ended < other.begun
    }

    /// Whether this operation may have taken effect before `other` ended.
    pub(crate) fn may_affect(&self, other: &Operation<'_>) -> bool {
        self.outcome != Outcome::Failed && self.begun <= other.ended
    }

    /// Whether this operation was invoked as `[nil value]`. Jepsen's test of etcd uses that form for
    /// versioned registers, and completes it as `[version value]`.
    pub(crate) fn has_version(&self) -> bool {
        // A `:cas` without versions can begin with `nil` too, as `[nil new]`. Its second item is a scalar,
        // whereas that of a versioned `:cas` is the pair `[old new]`.
        matches!(self.input.list(), Some([Value::Nil, value]) if self.function != "cas" || !value.is_scalar())
    }

    /// Returns the input and the output without their versions, and the register's version after the
    /// operation if it is known. Returns `None` if the operation is malformed.
    pub(crate) fn split_version(&self) -> Option<(&Value<'a>, &Value<'a>, Option<i64>)> {
        if !self.has_version() {
            return Some((&self.input, &self.output, None));
        }
        let ([_, input], [version, output]) = (self.input.list()?, self.output.list()?) else { return None };
        let version = match (self.function, version, output) {
            _ if !self.is_ok() => None,
            // A register that was never written has the version 0.
            ("read", Value::Nil, Value::Nil) => Some(0),
            _ => Some(version.int()?),
        };
        Some((input, output, version))
    }

    /// Formats the message that the checker does not support this operation, and so cannot give a verdict.
    pub(crate) fn unsupported(&self, why: &str) -> String {
        format!("line {}: cannot check the operation \"{self}\": {why}", self.line)
    }

    /// Whether this operation is a write, which goes through the Raft log.
    pub(crate) fn is_write(&self) -> bool {
        let writes = |part: &Value<'_>| matches!(part.list(), Some([Value::Keyword("append" | "w"), ..]));
        match self.function {
            "txn" => self.input.list().is_some_and(|parts| parts.iter().any(writes)),
            "read" | "final-read" | "leader" | "observe" | "watch" | "renew" => false,
            _ => true,
        }
    }

    /// Whether this operation waits for other clients, so that its duration does not measure latency.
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

/// The complete lines of a file. If the recording process was killed, the last line can be partial, and is
/// then skipped.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive('\n').filter(|line| line.ends_with(['\n', '}']))
}

/// The operations in the order of their invocation, or the number of the first invalid line.
pub(crate) fn parse(text: &str) -> Result<Vec<Operation<'_>>, usize> {
    let mut operations = Vec::new();
    let mut open = HashMap::new();
    for (line, text) in (1..).zip(lines(text)) {
        let mut map = Value::parse(text).ok_or(line)?;
        // `:index` numbers the lines from 0, so it reveals missing lines. An incomplete history is refused,
        // because it can look wrong although the server was right.
        map.take("index").unsigned().filter(|index| index + 1 == line as u64).ok_or(line)?;
        let (process, time) = map.take("process").int().zip(map.take("time").unsigned()).ok_or(line)?;
        add(&mut operations, &mut open, line, process, time, map).map_err(|_| line)?;
    }
    Ok(operations)
}

/// Adds one line, parsed as `map`, to `operations`: an invocation appends an operation, and a completion
/// updates one. `open` maps each process to the index of its operation that has not completed yet.
pub(crate) fn add<'a>(
    operations: &mut Vec<Operation<'a>>,
    open: &mut HashMap<i64, usize>,
    line: usize,
    process: i64,
    time: u64,
    mut map: Value<'a>,
) -> Result<(), &'static str> {
    let function = map.take("f").keyword().ok_or(":f is not a keyword")?;
    let outcome = match map.take("type").keyword().unwrap_or_default() {
        "ok" => Outcome::Ok,
        "fail" => Outcome::Failed,
        "info" => Outcome::Unknown,
        "invoke" => {
            let node = map.take("node").text().unwrap_or_default();
            let invoked = Operation::invoked(function, map.take("value"));
            operations.push(Operation { line, process, node, begun: time, ended: time, ..invoked });
            let earlier = open.insert(process, operations.len() - 1);
            return earlier.map_or(Ok(()), |_| {
                Err("this :process invokes an operation before its previous operation has completed")
            });
        }
        _ => return Err(":type is not :invoke, :ok, :fail or :info"),
    };
    let invoked = open.remove(&process).map(|at| &mut operations[at]);
    let operation = invoked
        .filter(|one| one.function == function && one.begun <= time)
        .ok_or("this completion has no matching :invoke")?;
    operation.line = line;
    operation.outcome = outcome;
    operation.ended = time;
    operation.output = map.take("value");
    operation.revision = map.take("revision").int();
    operation.error = map.take("error").text();
    Ok(())
}
