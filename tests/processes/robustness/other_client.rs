//! A normal client that must be served while a test misuses the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tests::{Server, TIMEOUT, resident_bytes};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The number of rounds of this client during each attack.
pub(crate) const ROUNDS: usize = 100;

/// A client that puts and gets all the time, and measures the server's memory.
pub(crate) struct OtherClient {
    before: u64,
    stop: Arc<AtomicBool>,
    /// The number of rounds so far.
    rounds: watch::Receiver<usize>,
    /// Returns the largest resident memory of the server, in bytes.
    work: JoinHandle<Result<u64>>,
}

impl OtherClient {
    /// Starts the client. The growth of the server's memory is measured from here on.
    pub(crate) async fn start(server: &Server) -> Result<Self> {
        let mut client = server.client().await?;
        client.put("beside", "v", None).await?;
        let pid = server.pid();
        let stop = Arc::new(AtomicBool::new(false));
        let before = resident_bytes(pid)?;
        let stopped = Arc::clone(&stop);
        let (round_over, rounds) = watch::channel(0);
        let work = tokio::spawn(async move {
            let mut most = before;
            loop {
                // Read before the round, so there is always a last round after the stop.
                let last = stopped.load(Ordering::SeqCst);
                let round = async {
                    client.put("beside", "v", None).await?;
                    client.get("beside", None).await
                };
                tokio::time::timeout(TIMEOUT, round).await.context("the other client is not served")??;
                most = most.max(resident_bytes(pid)?);
                round_over.send_modify(|rounds| *rounds += 1);
                if last {
                    return Ok(most);
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        Ok(Self { before, stop, rounds, work })
    }

    /// Waits for so many more rounds.
    pub(crate) async fn served(&mut self, more: usize) -> Result<()> {
        let enough = *self.rounds.borrow() + more;
        // If it has failed, [`OtherClient::end`] returns the error.
        let _ = tokio::time::timeout(TIMEOUT, self.rounds.wait_for(|rounds| *rounds >= enough)).await?;
        Ok(())
    }

    /// Stops the client. Fails unless all its requests succeeded. Returns the largest growth of the server's
    /// memory.
    pub(crate) async fn end(self) -> Result<u64> {
        self.stop.store(true, Ordering::SeqCst);
        Ok(self.work.await??.saturating_sub(self.before))
    }

    /// As [`OtherClient::end`], and fails if the server's memory grew by `bytes`.
    ///
    /// This is for input of a fixed size that no metric accounts for, where only the memory shows that the
    /// server does not keep it. `bytes` must be far above the server's buffers, so that scheduling cannot
    /// matter.
    pub(crate) async fn end_bounded(self, what: &str, bytes: u64) -> Result<()> {
        let grown = self.end().await.with_context(|| what.to_owned())?;
        println!("{what}: the server grew by {} MiB, of {} allowed", grown >> 20, bytes >> 20);
        assert!(grown < bytes, "{what}: the server grew by {} MiB", grown >> 20);
        Ok(())
    }
}
