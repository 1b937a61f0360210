//! A client that performs one operation after the other, and records each.

use std::rc::Rc;
use std::time::Duration;

use client::Error;
use history_checker::edn::string;
use process_harness::Random;
use tokio::time::sleep;

use crate::run::{Connection, Run};

/// The maximum number of operations of one client in one window of its [`Pace`].
pub(crate) const BURST: u32 = 3;
/// The seconds after which each client moves to the next member. Only this interval moves a client, and an
/// error does not. So a member that is cut off has the same share of the clients as any other member.
const SECONDS_PER_ENDPOINT: u64 = 7;
/// An upper bound of the number of clients. As in Jepsen, a client is a numbered *process*, and continues
/// under a new number after an unknown outcome. The new number is the old one plus this constant.
pub(crate) const PROCESSES: u64 = 1_000;

/// Limits a client's rate to [`BURST`] operations per `window`. The clients of a workload share an `offset`
/// and so wake at the same time, which makes their operations overlap even at a low rate.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) window: Duration,
    pub(crate) offset: Duration,
}

/// The result of a successful operation as EDN, and the revision of its linearizable response if the workload
/// checks revisions.
pub(crate) struct Done(pub(crate) String, pub(crate) Option<i64>);

/// Why an operation did not succeed.
pub(crate) enum OperationError {
    /// The response shows that the operation had no effect, as when a comparison is false.
    Rejected,
    /// The request failed with this error, and certainly had no effect.
    Failed(Error),
    /// The request failed with this error, but may still take effect.
    Unknown(Error),
}

pub(crate) type Outcome = Result<Done, OperationError>;

/// A successful outcome with this result, and without a revision.
pub(crate) fn done(value: impl ToString) -> Outcome {
    Ok(Done(value.to_string(), None))
}

/// The outcome of a conditional write.
pub(crate) fn done_if(succeeded: bool, value: &str) -> Outcome {
    if succeeded { done(value) } else { Err(OperationError::Rejected) }
}

pub(crate) struct Worker {
    pub(crate) run: Rc<Run>,
    pub(crate) random: Random,
    /// The endpoint to use instead of the usual one.
    pub(crate) pinned: Option<usize>,
    /// The client's current `:process` number in the history.
    process: u64,
    pace: Option<Pace>,
    /// How many operations the client may still start in the current window.
    budget: u32,
}

impl Worker {
    pub(crate) fn new(run: &Rc<Run>, process: u64, pace: Option<Pace>) -> Self {
        let random = Random::new(run.options.seed ^ process << 32).fork();
        Self { run: Rc::clone(run), random, pinned: None, process, pace, budget: 0 }
    }

    /// A random duration from `shortest` to `longest` milliseconds.
    pub(crate) fn between(&mut self, shortest: u64, longest: u64) -> Duration {
        Duration::from_millis(shortest + self.random.below(longest - shortest))
    }

    /// The endpoint for the next operation: the pinned one, or else the client's current one. Absent members,
    /// which are retired or still joining, are skipped.
    pub(crate) fn endpoint(&self) -> usize {
        let client_endpoints = self.run.client_endpoints();
        // Clients start at different endpoints, and all move on by one at fixed intervals. `run.round` counts
        // those intervals here, not the rounds of a workload.
        let rotation = (self.process % PROCESSES + self.run.round(SECONDS_PER_ENDPOINT)) as usize;
        let usual = client_endpoints.start + rotation % client_endpoints.len();
        let absent = self.run.hints.absent.borrow();
        self.pinned
            .or((usual..client_endpoints.end).chain(client_endpoints).find(|index| !absent.contains(index)))
            .unwrap_or(usual)
    }

    /// Runs `work` as one operation, and returns whether it succeeded. Its invocation and its completion are
    /// recorded in the history `file`, with `function` as `:f` and `value` as the invocation's `:value`.
    pub(crate) async fn operate(
        &mut self,
        file: &str,
        function: &str,
        value: &str,
        work: impl AsyncFnOnce(Connection) -> Outcome,
    ) -> bool {
        // Without a connection nothing is sent, so nothing is recorded.
        let Some((endpoint, connection)) = self.prepare().await else { return false };
        // The lines of the invocation and of the completion begin with the same EDN fields.
        let head = format!(":process {}, :f :{function}, :value", self.process);
        self.run.recorder.add(
            file,
            "invoke",
            &format!("{head} {value}, :node {}", string(&self.run.names[endpoint])),
        );
        let outcome = work(connection).await;
        // The nemesis uses the count of successful writes to keep a member cut off until it has missed enough
        // of them.
        let writes = matches!(function, "write" | "cas" | "add" | "grant" | "update")
            || value.contains(":append")
            || value.contains(":w ");
        self.run.hints.writes.update(|count| count + u64::from(writes && outcome.is_ok()));
        self.complete(file, &head, value, outcome)
    }

    /// Waits until the pace allows an operation, and connects. Returns `None` if connecting fails, or if the
    /// client has a pace and the run has stopped.
    async fn prepare(&mut self) -> Option<(usize, Connection)> {
        if let Some(Pace { window, offset }) = self.pace {
            while self.budget == 0 || self.run.hints.are_clients_paused.get() && !self.run.is_stopped() {
                let passed = (self.run.recorder.now() + offset).as_nanos() % window.as_nanos();
                sleep(window - Duration::from_nanos(passed as u64)).await;
                self.budget = BURST;
            }
            self.budget -= 1;
        }
        let endpoint = self.endpoint();
        let connection = self.run.connect(endpoint).await.ok()?;
        (self.pace.is_none() || !self.run.is_stopped()).then_some((endpoint, connection))
    }

    /// Records the completion of an operation, and returns whether it succeeded. `head` has the EDN fields
    /// that the line shares with the invocation, and `input` is the invocation's value.
    fn complete(&mut self, file: &str, head: &str, input: &str, outcome: Outcome) -> bool {
        let with_error = |error: Error| format!("{input}, :error {}", string(&error.to_string()));
        let (kind, rest) = match outcome {
            Ok(Done(value, None)) => ("ok", value),
            Ok(Done(value, Some(revision))) => {
                self.run.hints.revision.update(|highest| highest.max(revision));
                ("ok", format!("{value}, :revision {revision}"))
            }
            Err(OperationError::Rejected) => ("fail", input.to_owned()),
            Err(OperationError::Failed(error)) => ("fail", with_error(error)),
            Err(OperationError::Unknown(error)) => {
                self.process += PROCESSES;
                // Each unknown outcome makes the checker's search harder, so the client waits for its next
                // window.
                self.budget = 0;
                ("info", with_error(error))
            }
        };
        self.run.recorder.add(file, kind, &format!("{head} {rest}"));
        kind == "ok"
    }
}
