//! `check linearizability`: runs the test in the crate `faulttest`, with etcdctl's connection flags and with
//! signal handling.

use faulttest::{NO_VERDICT, Options};
use tokio::signal::unix::{SignalKind, signal};

use crate::base::client::settings;
use crate::base::command::{Call, Command, Run};
use crate::base::default_signals;
use crate::base::failure::{Failure, is_terminal};
use crate::base::signals::Signals;

pub(crate) const COMMAND: Command = Command {
    usage: "linearizability",
    short: "Runs a Jepsen-style test, and writes a report",
    long: faulttest::DESCRIPTION,
    example: faulttest::EXAMPLES,
    flags: &faulttest::FLAGS,
    run: Some(Run::Client(|call| Box::pin(run(call)))),
    ..Command::NONE
};

async fn run(call: Call) -> Result<(), Failure> {
    match check(call).await {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::reported(code)),
        Err(failure) => Err(Failure { code: NO_VERDICT, ..failure }),
    }
}

/// Runs the test, and returns the exit code for its verdict.
async fn check(mut call: Call) -> Result<u8, Failure> {
    let failure = |error| Failure::new(NO_VERDICT, format!("{error:#}"));
    // The test starts each server through a child process that runs this same command. In such a child, this
    // call executes the server; otherwise it does nothing.
    faulttest::become_server(&call.flags, &call.args).map_err(failure)?;
    let options = Options::read(&call.flags, &call.args).map_err(failure)?;
    // `is_recorded` means that the options name an earlier run, which is only checked and not recorded again.
    // `is_external` means that the test uses a running cluster instead of starting its own.
    if !options.is_recorded {
        let external = if options.is_external { Some(settings::read(&mut call).await?) } else { None };
        let mut signals = Signals::catch()?;
        // SIGHUP is caught only on a terminal. Under `nohup`, which redirects the output, it must stay
        // ignored.
        let mut hangup = is_terminal().then(|| signal(SignalKind::hangup())).transpose()?;
        let interrupt = async {
            tokio::select! {
                () = signals.recv() => {}
                Some(()) = async { hangup.as_mut()?.recv().await } => {}
            }
            // A second signal terminates the process without waiting for the cleanup.
            default_signals::restore();
        };
        faulttest::record(&options, external, Box::pin(interrupt)).await.map_err(failure)?;
        default_signals::restore();
    }
    faulttest::conclude(&options).map_err(failure)
}
