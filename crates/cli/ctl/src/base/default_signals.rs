//! Makes SIGINT and SIGTERM terminate the process while no code handles them.
//!
//! The kernel does that for most processes, with two exceptions. It drops such signals for the first process
//! of a container. And tokio never removes its handler, so a signal is lost once the code that waited for it
//! has finished.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Once};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

/// True while no other code waits for the signals, so that the handlers of this file terminate the process.
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Makes SIGINT and SIGTERM terminate the process from now on.
pub fn restore() {
    static INSTALL: Once = Once::new();
    IS_UNHANDLED.store(true, Ordering::SeqCst);
    INSTALL.call_once(|| {
        for signal in [SIGINT, SIGTERM] {
            let condition = Arc::clone(&IS_UNHANDLED);
            // Registering fails only for signals that cannot be caught.
            let _ = match std::process::id() {
                // The first process of a container cannot be killed by the signal. So it exits with the
                // status that a shell reports for a process which the signal has killed.
                1 => flag::register_conditional_shutdown(signal, 128 + signal, condition),
                _ => flag::register_conditional_default(signal, condition),
            };
        }
    });
}

/// Leaves SIGINT and SIGTERM to the caller from now on. The caller must already be listening for them.
pub fn suspend() {
    IS_UNHANDLED.store(false, Ordering::SeqCst);
}
