//! Reads the backups for a *recovery*, which is a forced start or a promotion. Unreadable backups must not be
//! treated as absent, because they may have newer writes.

use std::pin::pin;
use std::time::Duration;

use api::error::BACKUPS_UNREADABLE;
use apply::backups::Record;
use backup::{Archive, SavedLog};
use tokio::time::{sleep, timeout};

use crate::config::Backups;

/// How long a recovery that does not need the backups waits for their first response. Such a recovery reads
/// the backups only to raise its revision above theirs.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of the read in [`Reader::attempt`]. A client may be waiting for that read, so this is below
/// the timeout of `cairn replica promote`.
const ATTEMPT: Duration = Duration::from_secs(45);

/// The pause between two attempts, and between two log lines about an attempt that is still running.
const RETRY: Duration = Duration::from_secs(3);

/// The warning for a recovery that continues without the backups.
pub(crate) const UNREAD: &str = "cannot read --backup-url, so any newer writes in the backups are left out";

/// The backups of one cluster, if the process has `--backup-url`.
pub(crate) struct Reader {
    archive: Option<Archive>,
    /// What the cluster's own state records about its backups.
    record: Record,
}

impl Reader {
    pub(crate) fn new(backups: Option<&Backups>, cluster_id: u64, record: &Record) -> Reader {
        let archive = backups.map(|backups| Archive::of(&backups.to, cluster_id, backups.keys.clone()));
        Reader { archive, record: record.clone() }
    }

    /// Reads the timelines, without a timeout.
    async fn read(&self) -> Result<Vec<SavedLog>, String> {
        let Some(archive) = &self.archive else { return Ok(Vec::new()) };
        SavedLog::all(archive, &self.record).await.map_err(|error| error.to_string())
    }

    /// Tries once to read the timelines. Unless the backups are needed, it soon gives up on a location that
    /// does not respond.
    pub(crate) async fn attempt(&self, is_needed: bool) -> Result<Vec<SavedLog>, String> {
        if let Some(archive) = self.archive.as_ref().filter(|_| !is_needed) {
            timeout(FIRST_RESPONSE_TIMEOUT, SavedLog::await_response(archive))
                .await
                .map_err(|_| "it does not respond")?;
        }
        timeout(ATTEMPT, self.read()).await.map_err(|_| format!("it has not responded within {ATTEMPT:?}"))?
    }

    /// The timelines for a process that is starting. If they are needed, it retries until it has read them.
    pub(crate) async fn for_start(&self, is_needed: bool) -> Vec<SavedLog> {
        if !is_needed {
            return self
                .attempt(false)
                .await
                .inspect_err(|error| tracing::warn!(error, "{UNREAD}"))
                .unwrap_or_default();
        }
        let report = |error: &str| tracing::warn!(reason = refusal(error), "waiting for the backups");
        loop {
            let mut read = pin!(self.read());
            let error = loop {
                match timeout(RETRY, &mut read).await {
                    Ok(Ok(timelines)) => return timelines,
                    Ok(Err(error)) => break error,
                    Err(_) => report("it has not responded yet"),
                }
            };
            report(&error);
            sleep(RETRY).await;
        }
    }
}

/// The message for a recovery that unreadable backups block. It names the flag that skips them.
pub(crate) fn refusal(error: &str) -> String {
    format!(
        "{BACKUPS_UNREADABLE}: {error}. To go on without the backups, add --ignore-unreadable-backups; the \
         newer writes of members and replicas are still taken"
    )
}
