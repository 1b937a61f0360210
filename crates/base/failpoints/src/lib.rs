//! Failpoints: places in the code where a test can stop a member, delay it or make it fail. They have the
//! names and positions of etcd's, which etcd's own test suites use.
//!
//! They exist only in a build with the feature `armed` (`cargo build -p cairn --features failpoints`). Such a
//! build is controlled like an etcd with gofail: by the environment variable `GOFAIL_FAILPOINTS`
//! (`raftBeforeSave=sleep("200ms");beforeCommit=panic`), and over HTTP at the address in `GOFAIL_HTTP`.
#![forbid(unsafe_code)]

mod terms;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use terms::{Action, Terms};

/// True if this build has failpoints.
pub const ARMED: bool = cfg!(feature = "armed");

/// The exit status of a Go program that panics.
const PANIC_EXIT_STATUS: i32 = 2;

/// All failpoints.
const NAMES: [&str; 34] = [
    "afterCommit",
    "afterStartDBTxn",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeSendWatchResponse",
    "beforeStartDBTxn",
    "beforeWritebackBuf",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "defragOpenFileError",
    "defragdbFail",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
];

static POINTS: Points = Points(Mutex::new(BTreeMap::new()));

/// Runs the failpoint `name`, which may end the process or sleep.
#[inline(always)]
pub fn hit(name: &'static str) {
    if ARMED {
        let _ = failure(name);
    }
}

/// Like [`hit`], for code that can fail: returns the error to fail with.
#[inline(always)]
pub fn failure(name: &'static str) -> Option<String> {
    if !ARMED {
        return None;
    }
    let (delay, failure) = POINTS.run(name);
    std::thread::sleep(delay);
    failure
}

/// Like [`hit`], for threads that must not sleep: returns how long the caller shall wait.
#[inline(always)]
pub fn delay(name: &'static str) -> Duration {
    if ARMED { POINTS.run(name).0 } else { Duration::ZERO }
}

/// Why a failpoint cannot be set.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    /// This setting does not have the form `name=terms`.
    #[error("bad failpoint {0:?}")]
    Syntax(String),
    /// No failpoint has this name.
    #[error("failpoint {0:?} does not exist")]
    UnknownName(String),
    /// The terms are not in gofail's syntax. *Terms* are gofail's word for the actions of a failpoint, such
    /// as `sleep("200ms")`.
    #[error("could not parse {terms:?} of failpoint {name}")]
    Terms {
        /// The name of the failpoint.
        name: String,
        /// The terms as they were written.
        terms: String,
    },
}

/// Sets failpoints from the value of `GOFAIL_FAILPOINTS`.
///
/// # Errors
/// A [`SetError`] for the first setting that is invalid.
pub fn set_all(settings: &str) -> Result<(), SetError> {
    for setting in settings.split(';').filter(|setting| !setting.is_empty()) {
        let (name, terms) = setting.split_once('=').ok_or_else(|| SetError::Syntax(setting.to_owned()))?;
        POINTS.set(name, terms)?;
    }
    Ok(())
}

/// Handles an HTTP request to the address in `GOFAIL_HTTP`. Returns the status code and the body.
pub fn handle_request(method: &str, path: &str, body: &str) -> (u16, String) {
    POINTS.handle_request(method, path.trim_start_matches('/'), body)
}

/// The failpoints that are set.
struct Points(Mutex<BTreeMap<&'static str, Terms>>);

impl Points {
    /// Runs the next action of a failpoint. Returns the delay and the error that the caller must apply.
    fn run(&self, name: &'static str) -> (Duration, Option<String>) {
        debug_assert!(NAMES.contains(&name), "no failpoint is called {name}");
        let action = self.0.lock().get_mut(name).and_then(Terms::next);
        match action {
            None | Some(Action::Off) => {}
            Some(Action::Print) => println!("failpoint print: {name}"),
            Some(Action::Sleep(delay)) => return (delay, None),
            Some(Action::Return(text)) => return (Duration::ZERO, Some(text)),
            Some(Action::Panic(text)) => {
                eprintln!("panic: failpoint panic: {}", text.as_deref().unwrap_or(name));
                // A Go panic ends the whole process. A Rust panic would end only this thread, and run
                // destructors, so the process exits instead.
                std::process::exit(PANIC_EXIT_STATUS);
            }
        }
        (Duration::ZERO, None)
    }

    fn set(&self, name: &str, terms: &str) -> Result<(), SetError> {
        let known = NAMES.iter().find(|known| **known == name);
        let known = known.ok_or_else(|| SetError::UnknownName(name.to_owned()))?;
        let terms = Terms::parse(terms)
            .ok_or_else(|| SetError::Terms { name: name.to_owned(), terms: terms.to_owned() })?;
        self.0.lock().insert(known, terms);
        Ok(())
    }

    fn handle_request(&self, method: &str, name: &str, body: &str) -> (u16, String) {
        let points = || self.0.lock();
        match method {
            "PUT" => match self.set(name, body) {
                Ok(()) => (204, String::new()),
                Err(_) => (400, format!("failed to set failpoint {name}\n")),
            },
            "DELETE" => match points().remove(name) {
                Some(_) => (204, String::new()),
                None => (400, "failed to delete failpoint failpoint: failpoint is disabled\n".to_owned()),
            },
            "GET" if name.is_empty() => {
                let points = points();
                let terms_of = |name| points.get(name).map_or("", Terms::text);
                (200, NAMES.iter().map(|name| format!("{name}={}\n", terms_of(name))).collect())
            }
            "GET" => {
                let (point, wants_count) =
                    name.strip_suffix("/count").map_or((name, false), |point| (point, true));
                match points().get(point) {
                    Some(terms) if wants_count => (200, terms.count().to_string()),
                    Some(terms) => (200, format!("{}\n", terms.text())),
                    None => (404, "failed to GET: failpoint: failpoint is disabled\n".to_owned()),
                }
            }
            _ => (405, "Method not allowed\n".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn failpoints_are_set_listed_triggered_and_deleted() {
        let points = Points(Mutex::default());
        assert_eq!(
            points.handle_request("PUT", "raftBeforeSave", "2*return(\"full\")->sleep(\"1m0.5s\")").0,
            204
        );
        assert_eq!(points.handle_request("PUT", "raftBeforeSave", "explode").0, 400);
        assert_eq!(points.handle_request("PUT", "raftBeforeLunch", "panic").0, 400);
        let (status, list) = points.handle_request("GET", "", "");
        assert_eq!((status, list.lines().count()), (200, NAMES.len()));
        assert!(
            list.contains("raftBeforeSave=2*return(\"full\")->sleep(\"1m0.5s\")\nraftBeforeSaveSnap=\n"),
            "{list}"
        );

        let full = (Duration::ZERO, Some("full".to_owned()));
        let ran = [(); 3].map(|()| points.run("raftBeforeSave"));
        assert_eq!(ran, [full.clone(), full, (Duration::from_millis(60_500), None)]);
        assert_eq!(points.handle_request("GET", "raftBeforeSave/count", ""), (200, "3".to_owned()));

        assert_eq!(points.handle_request("DELETE", "raftBeforeSave", "").0, 204);
        assert_eq!(points.handle_request("DELETE", "raftBeforeSave", "").0, 400);
        assert_eq!(points.handle_request("GET", "raftBeforeSave", "").0, 404);
        assert_eq!(points.run("raftBeforeSave"), (Duration::ZERO, None));
        assert_eq!(points.handle_request("POST", "raftBeforeSave", "panic").0, 405);
    }

    #[test]
    fn the_names_are_sorted_and_each_is_used() {
        assert!(NAMES.is_sorted());
        let crates = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut used = String::new();
        let mut directories = vec![crates];
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(directory).unwrap().flatten() {
                let path = entry.path();
                if path.is_dir() && !path.ends_with("failpoints") {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    let text = std::fs::read_to_string(path).unwrap();
                    used.extend(text.lines().filter(|line| line.contains("failpoints::")));
                }
            }
        }
        let missing: Vec<_> = NAMES.iter().filter(|name| !used.contains(&format!("\"{name}\""))).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }
}
