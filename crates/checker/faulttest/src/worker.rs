//! A client that performs one operation after the other, and records each.

use std::rc::Rc;
use std::time::Duration;

use client::Error;
use history_checker::edn::string;
use process_harness::Random;
use tokio::time::sleep;

use crate::run::{Connection, Run};

/// The most operations of a client in one window of its [`Pace`].
pub(crate) const BURST: u32 = 3;
/// Clients move to the next member after so many seconds. They stay after an error, so that a member which is cut off keeps
/// its clients, and does not collect those of the others.
const STAY: u64 = 7;
/// More than there are clients. After an unknown outcome a client continues under a new number, as in Jepsen.
pub(crate) const PROCESSES: u64 = 1_000;

/// Bounds the rate. The clients of a workload wake at the same moment, so their operations overlap even at a low rate.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) window: Duration,
    pub(crate) offset: Duration,
}

/// The result of an operation, and the revision of its linearizable response if the workload judges that.
pub(crate) struct Done(pub(crate) String, pub(crate) Option<i64>);

/// Why an operation has no result.
pub(crate) enum Undone {
    /// The response says that it had no effect.
    Rejected,
    /// It had no effect, despite this error.
    Failed(Error),
    Unknown(Error),
}

pub(crate) type Outcome = Result<Done, Undone>;

pub(crate) fn done(value: impl ToString) -> Outcome {
    Ok(Done(value.to_string(), None))
}

/// The outcome of a conditional write.
pub(crate) fn done_if(succeeded: bool, value: &str) -> Outcome {
    if succeeded { done(value) } else { Err(Undone::Rejected) }
}

pub(crate) struct Worker {
    pub(crate) run: Rc<Run>,
    pub(crate) random: Random,
    /// The endpoint to use instead of the usual one.
    pub(crate) pinned: Option<usize>,
    process: u64,
    pace: Option<Pace>,
    /// The operations that are left in this window.
    budget: u32,
}

impl Worker {
    pub(crate) fn new(run: &Rc<Run>, process: u64, pace: Option<Pace>) -> Self {
        let random = Random::new(run.options.seed ^ process << 32).fork();
        Self { run: Rc::clone(run), random, pinned: None, process, pace, budget: 0 }
    }

    /// A random time between two limits in milliseconds.
    pub(crate) fn between(&mut self, shortest: u64, longest: u64) -> Duration {
        Duration::from_millis(shortest + self.random.below(longest - shortest))
    }

    pub(crate) fn endpoint(&self) -> usize {
        let served = self.run.served();
        let turn = (self.process % PROCESSES + self.run.round(STAY)) as usize;
        let usual = served.start + turn % served.len();
        let absent = self.run.hints.absent.borrow();
        self.pinned
            .or((usual..served.end).chain(served).find(|index| !absent.contains(index)))
            .unwrap_or(usual)
    }

    /// Performs and records an operation, and returns whether it succeeded.
    pub(crate) async fn operate(
        &mut self,
        file: &str,
        function: &str,
        value: &str,
        work: impl AsyncFnOnce(Connection) -> Outcome,
    ) -> bool {
        // What could not be sent is no operation.
        let Some((endpoint, connection)) = self.prepare().await else { return false };
        let head = format!(":process {}, :f :{function}, :value", self.process);
        self.run.recorder.add(
            file,
            "invoke",
            &format!("{head} {value}, :node {}", string(&self.run.names[endpoint])),
        );
        let outcome = work(connection).await;
        let writes = matches!(function, "write" | "cas" | "add" | "grant" | "update")
            || value.contains(":append")
            || value.contains(":w ");
        self.run.hints.writes.update(|count| count + u64::from(writes && outcome.is_ok()));
        self.complete(file, &head, value, outcome)
    }

    async fn prepare(&mut self) -> Option<(usize, Connection)> {
        if let Some(Pace { window, offset }) = self.pace {
            while self.budget == 0 || self.run.hints.is_held.get() && !self.run.is_stopped() {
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

    fn complete(&mut self, file: &str, head: &str, input: &str, outcome: Outcome) -> bool {
        let with = |error: Error| format!("{input}, :error {}", string(&error.to_string()));
        let (kind, rest) = match outcome {
            Ok(Done(value, None)) => ("ok", value),
            Ok(Done(value, Some(revision))) => {
                self.run.hints.revision.update(|highest| highest.max(revision));
                ("ok", format!("{value}, :revision {revision}"))
            }
            Err(Undone::Rejected) => ("fail", input.to_owned()),
            Err(Undone::Failed(error)) => ("fail", with(error)),
            Err(Undone::Unknown(error)) => {
                self.process += PROCESSES;
                // Each unknown outcome makes the search harder.
                self.budget = 0;
                ("info", with(error))
            }
        };
        self.run.recorder.add(file, kind, &format!("{head} {rest}"));
        kind == "ok"
    }
}
