//! The signals that stop a waiting command.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::failure::Failure;

/// A listener for SIGINT and SIGTERM.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Catches the signals, which then no longer end the process.
    ///
    /// # Errors
    /// The operating system refuses to install a handler.
    pub(crate) fn catch() -> Result<Signals, Failure> {
        let interrupt = SignalKind::interrupt();
        let terminate = SignalKind::terminate();
        let signals = Signals { interrupt: signal(interrupt)?, terminate: signal(terminate)? };
        // Disable the fallback handlers, which terminate the process on these signals.
        crate::base::default_signals::suspend();
        Ok(signals)
    }

    /// Waits for a signal.
    pub(crate) async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
