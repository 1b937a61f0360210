//! Why the cluster cannot run, or a control cannot be performed.

use std::{fmt, io};

/// An error of the cluster or of a control.
#[derive(Debug)]
pub enum Error {
    /// There is no control with this path.
    UnknownControl(String),
    /// A parameter is missing, unknown or invalid.
    Invalid(String),
    /// The control is not possible in the cluster's current state. Nothing was changed.
    Conflict(String),
    /// The effect of a control did not appear in time. The text names the effect.
    Timeout(&'static str),
    /// A proposal or read failed, so the outcome is unknown.
    Raft(server::Error),
    /// The named member could not start.
    Start(String, embed::Error),
    /// The named member cannot continue.
    Ended(String, embed::Ended),
    /// The port that `--port` selects for a member cannot be bound.
    Port(u16, io::Error),
    /// A system call failed. The text names the operation.
    Io(&'static str, io::Error),
}

impl Error {
    pub(crate) fn io(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io(operation, error)
    }
}

impl From<server::Error> for Error {
    fn from(error: server::Error) -> Self {
        Self::Raft(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownControl(path) => {
                write!(f, "unknown control {path}; the controls are /{}", crate::control::NAMES.join(", /"))
            }
            Self::Invalid(message) | Self::Conflict(message) => f.write_str(message),
            Self::Timeout(effect) => write!(f, "timed out waiting until {effect}"),
            Self::Raft(error) => write!(f, "the control may or may not have taken effect: {error}"),
            Self::Start(name, error) => write!(f, "cannot start {name}: {error}"),
            Self::Ended(name, ended) => write!(f, "{name} has stopped: {ended}"),
            Self::Port(port, error) => {
                write!(
                    f,
                    "cannot listen on port {port}: {error}; choose another --port, or omit it for a free one"
                )
            }
            Self::Io(operation, error) => write!(f, "cannot {operation}: {error}"),
        }
    }
}

impl std::error::Error for Error {}
