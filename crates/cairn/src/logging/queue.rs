//! The queue between the threads that log and the thread that writes.
//!
//! Logging never blocks, because a server must not stop when its log is not read. If the outputs are slow,
//! the queue grows up to a limit in bytes. Further lines are dropped, and their number is logged with the
//! next write. [`Queue::drain`] writes the remaining lines before the process exits.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long [`Queue::drain`] waits without progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The queue of the log.
pub(crate) struct Queue {
    shared: Arc<Shared>,
    /// The most bytes of lines that are queued.
    limit: usize,
}

struct Shared {
    state: Mutex<State>,
    /// Notified when the queue gets its first line, and after each write.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<String>,
    /// The size of `lines`, in bytes.
    bytes: usize,
    /// The number of lines dropped since the last write.
    dropped: u64,
    /// The number of lines that were added to the queue.
    pushed: u64,
    /// The number of lines that were written.
    written: u64,
}

impl Queue {
    /// Starts the thread that writes all lines to all outputs. `limit` is the queue's size in bytes.
    /// `report_dropped` receives the number of dropped lines, and returns the text that reports them.
    pub(crate) fn start(
        outputs: Vec<Box<dyn Write + Send>>,
        limit: usize,
        report_dropped: impl Fn(u64) -> String + Send + 'static,
    ) -> Queue {
        let shared = Arc::new(Shared { state: Mutex::default(), changed: Condvar::new() });
        let shared_for_thread = Arc::clone(&shared);
        let write = move || shared_for_thread.write(outputs, report_dropped);
        // Without the thread there is no log, but the server runs.
        let _ = std::thread::Builder::new().name("log".to_owned()).spawn(write);
        Queue { shared, limit }
    }

    /// Adds a line, or returns false if it is dropped. Never blocks.
    pub(crate) fn push(&self, line: String) -> bool {
        let mut state = self.shared.lock();
        if state.bytes + line.len() > self.limit {
            state.dropped += 1;
            return false;
        }
        state.bytes += line.len();
        state.pushed += 1;
        // Only the first line wakes the thread, since each notification is a system call.
        let is_first = state.lines.is_empty();
        state.lines.push_back(line);
        drop(state);
        if is_first {
            self.shared.changed.notify_all();
        }
        true
    }

    /// Waits until all lines are written, or until there is no progress for some seconds.
    pub(crate) fn drain(&self) {
        let mut state = self.shared.lock();
        let until = state.pushed;
        let mut seen = state.written;
        let mut since = Instant::now();
        while state.written < until && since.elapsed() < DRAIN_TIMEOUT {
            let waited = self.shared.changed.wait_timeout(state, Duration::from_millis(100));
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            if state.written != seen {
                (seen, since) = (state.written, Instant::now());
            }
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The loop of the writing thread. Never returns.
    fn write(&self, mut outputs: Vec<Box<dyn Write + Send>>, report_dropped: impl Fn(u64) -> String) {
        let mut state = self.lock();
        loop {
            while state.lines.is_empty() {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
            // All queued lines go out in one write.
            let taken = state.lines.len() as u64;
            let mut text: String = state.lines.drain(..).collect();
            state.bytes = 0;
            let dropped = std::mem::take(&mut state.dropped);
            drop(state);
            if dropped > 0 {
                text += &report_dropped(dropped);
            }
            for output in &mut outputs {
                // An error of the log cannot be logged.
                let _ = output.write_all(text.as_bytes());
                let _ = output.flush();
            }
            state = self.lock();
            state.written += taken;
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io;
    use std::sync::mpsc;

    use super::*;

    /// An output that blocks until the test lets it write.
    struct Gate {
        open: mpsc::Receiver<()>,
        got: Arc<Mutex<String>>,
    }

    impl Write for Gate {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // Without a sender, nothing blocks any more.
            let _ = self.open.recv();
            self.got.lock().unwrap().push_str(std::str::from_utf8(bytes).unwrap());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn gated(limit: usize) -> (Queue, mpsc::Sender<()>, Arc<Mutex<String>>) {
        let (sender, open) = mpsc::channel();
        let got = Arc::new(Mutex::new(String::new()));
        let gate = Gate { open, got: Arc::clone(&got) };
        (Queue::start(vec![Box::new(gate)], limit, |dropped| format!("dropped {dropped}\n")), sender, got)
    }

    #[test]
    fn lines_arrive_in_order_and_none_is_lost_at_the_end() {
        let (queue, gate, got) = gated(1 << 20);
        drop(gate);
        let expected: String = (0..10_000).map(|n| format!("line {n}\n")).collect();
        for line in expected.lines() {
            queue.push(format!("{line}\n"));
        }
        queue.drain();
        assert_eq!(*got.lock().unwrap(), expected);
    }

    #[test]
    fn a_blocked_output_drops_lines_and_counts_them() {
        let (queue, gate, got) = gated(100);
        // The output blocks. At most one line is on its way to it, 100 bytes wait, and the rest is dropped.
        let refused = (0..1000).filter(|n| !queue.push(format!("line {n:04}\n"))).count();
        drop(gate);
        queue.drain();
        // The loss is logged with the next line.
        queue.push("last\n".to_owned());
        queue.drain();
        let got = got.lock().unwrap();
        let lines = got.lines().filter(|line| line.starts_with("line ")).count();
        let dropped: usize = got
            .lines()
            .filter_map(|line| line.strip_prefix("dropped "))
            .map(|count| count.parse::<usize>().unwrap())
            .sum();
        assert_eq!((lines + dropped, refused), (1000, dropped), "{got}");
        assert!(dropped > 900, "{dropped} were dropped");
        assert!(got.contains("last\n"));
    }
}
