//! Why a command fails. The exit codes are etcdctl's, for scripts that check them.

use std::fmt;
use std::io;

/// For errors without a code of their own.
pub(crate) const ERROR: u8 = 1;
/// The connection or the login failed.
pub(crate) const BAD_CONNECTION: u8 = 2;
/// The standard input is invalid.
pub(crate) const INVALID_INPUT: u8 = 3;
/// A flag has an unknown value, or conflicts with another one.
pub(crate) const BAD_FEATURE: u8 = 4;
/// A command that should run until it is stopped, such as `watch`, has ended early, or a long command was
/// interrupted.
pub(crate) const INTERRUPTED: u8 = 5;
/// The arguments are invalid.
pub(crate) const BAD_ARGS: u8 = 128;
/// The reader of standard output has closed the pipe. Shells report this code for a program that SIGPIPE has
/// killed.
pub(crate) const NO_READER: u8 = 141;

/// The error message and the exit code of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The message; None if it is already printed.
    pub message: Option<String>,
    /// The exit code.
    pub code: u8,
}

impl Failure {
    /// A failure with a message.
    pub(crate) fn new(code: u8, message: impl fmt::Display) -> Failure {
        Failure { message: Some(message.to_string()), code }
    }

    /// The failure for invalid arguments.
    pub fn args(message: impl fmt::Display) -> Failure {
        Failure::new(BAD_ARGS, message)
    }

    /// The failure for an output format that does not exist.
    pub fn format(message: &str) -> Failure {
        Failure::new(BAD_FEATURE, message)
    }

    /// A failure whose message is already printed.
    pub fn reported(code: u8) -> Failure {
        Failure { message: None, code }
    }

    /// Prints the message to standard error, in red on a terminal.
    pub fn print(&self) {
        if let Some(message) = &self.message {
            tty::stderr().error(message);
        }
    }
}

/// True if standard error is a terminal.
pub(crate) fn is_terminal() -> bool {
    tty::stderr().is_terminal()
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        Failure::new(ERROR, error)
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure::new(ERROR, message)
    }
}

impl From<backup::Error> for Failure {
    fn from(error: backup::Error) -> Failure {
        Failure::new(ERROR, error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::new(ERROR, go_compat::system_words(&error))
    }
}
