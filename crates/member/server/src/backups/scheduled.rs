//! Runs the scheduled backups, with this member as their [`Source`]. They have a thread and a runtime of
//! their own, so that a slow or unreachable bucket delays no client.

use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use api::limits::TXN_STACK_BYTES;
use apply::backups::Change;
use apply::snapshot::Format;
use apply::{Cluster, Published};
use backup::{
    Archive, Control, DataOrigin, Error, Full, Moment, Origin, PendingFull, Route, Source, TimeIndex,
    Unrestored, time_text, unix_time,
};
use clock::Backoff;
use controllers::backups::{self, QuorumRequests};
use raft::{Entry, Index, Term};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use wal::LogReader;

use crate::backups::drill;
use crate::backups::peer_logs::PeerLogs;
use crate::calls::members::wait;
use crate::config::Backups;
use crate::jobs::Job;
use crate::member::Member;
use crate::snapshots::save::{SaveError, begin_save};
use crate::spawn;

/// How many pieces of a full backup are read ahead of the upload.
const READ_AHEAD: usize = 8;

/// The intervals between checks of the other clusters' backups at `--backup-url`. The interval starts at the
/// first value, and then grows up to a limit. The limit is the first value while a problem is critical, the
/// second while there is a warning, and otherwise the third.
const CHECK_INTERVALS: [Duration; 3] =
    [Duration::from_secs(25), Duration::from_secs(600), Duration::from_secs(3_600)];

/// What the member shares with its backup thread.
#[derive(Default)]
pub struct ScheduledBackups {
    /// The status of the backup writer, and the commands to it.
    pub(crate) control: Control,
    /// The backup thread's read rounds and proposals, which a shard runs for it.
    pub(crate) quorum: QuorumRequests,
    /// Older backups at `--backup-url` whose data this cluster lacks, because it has started empty.
    unrestored: parking_lot::Mutex<Option<Unrestored>>,
    /// Why `--restore-if-empty` would not restore this cluster from the backups as they are now.
    forecast: parking_lot::Mutex<Option<String>>,
}

impl ScheduledBackups {
    /// The status of the backups, as far as this member knows it.
    pub fn status(&self) -> backup::Status {
        self.control.status()
    }

    /// The leader's finding that the cluster has started empty, although `--backup-url` has older backups.
    pub fn unrestored(&self) -> Option<Unrestored> {
        // Only a member that writes backups has a timeline, so other members return None.
        self.status().timeline.and(self.unrestored.lock().clone())
    }

    /// The warning that `--restore-if-empty` would not bring this cluster back.
    pub fn forecast(&self, member: &Member) -> Option<String> {
        let config = member.config();
        if config.restore_if_empty && !config.replica_of.is_empty() && !member.replication.is_replica() {
            let text = "This member was promoted or has joined, but still runs with --replica-of. If it lost \
                its disk, it would wait for a source instead of restoring a backup with --restore-if-empty. \
                Remove --replica-of; this warning disappears at the next restart.";
            return Some(text.to_owned());
        }
        self.status().timeline.filter(|_| config.restore_if_empty)?;
        let needs_joins = backups::members(member).len() > 1;
        let lacking = if needs_joins && config.duties.join.is_empty() {
            "--join in place of --initial-cluster"
        } else if needs_joins && member.auth().is_enabled() && !config.duties.secret.is_set() {
            "the same cluster secret (ETCD_CLUSTER_SECRET), which --join needs while authentication is on"
        } else {
            return self.forecast.lock().clone();
        };
        Some(format!(
            "If all disks were lost, --restore-if-empty would not bring all members back. Give all members \
             {lacking}."
        ))
    }
}

/// Writes backups while this member leads, until [`finish`].
pub(crate) fn run(member: &Arc<Member>, reader: &LogReader, backups: &Backups) {
    let control = &member.scheduled_backups.control;
    loop {
        match member.panics.catch_now("backups", || write(member, reader.clone(), backups)) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::error!(
                    %error,
                    "the backup thread has failed, so this member writes no backups until you restart it"
                );
                return control.fail(&format!("the backup thread has stopped: {error}"));
            }
            // After a panic the writer restarts with a delay, unless the member begins to stop meanwhile.
            Err(delay) => {
                control.fail("the backup thread has panicked");
                if wait(async { timeout(delay, control.winding_down()).await.is_err() }) != Some(true) {
                    return;
                }
                control.reset();
            }
        }
    }
}

fn write(member: &Arc<Member>, reader: LogReader, backups: &Backups) -> std::io::Result<()> {
    let _paced = member.backend().give_way();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let archive =
        Archive::of(&backups.to, member.cluster_id(), backups.keys.clone()).compressed(backups.zstd);
    let Origin { parent, state, failover, .. } = member.identity.at_start.identity.origin.clone();
    // The log index of the handover by which this cluster has replaced the previous one, if there was one.
    let handover = member.cluster().lineage.succession.as_ref().map(|succession| succession.index);
    // `state` names the restored or promoted state. Without one, the cluster began empty, perhaps by
    // accident.
    let may_be_empty = state.is_none() && !member.config().allow_empty_start;
    // A directory that was converted from etcd may have been restored by etcd's tools, which leave no record
    // of that.
    let was_converted = member.config().dir().converted().is_ok_and(|kept| !kept.is_empty());
    let beginning = DataOrigin {
        parent,
        is_restored: state.is_some() && failover.is_none() && handover.is_none(),
        is_forced: member.config().duties.force_new_cluster,
        handover,
        // No operator has chosen the state with which the cluster began.
        is_unchosen: may_be_empty
            && handover.is_none()
            && !member.config().duties.force_new_cluster
            && !was_converted,
    };
    let source = ThisMember { member: Arc::clone(member), reader, peer_logs: PeerLogs::default(), beginning };
    // A drill that was interrupted has left its files.
    let _ = std::fs::remove_dir_all(member.config().dir().drill());
    let control = &member.scheduled_backups.control;
    let unsaved = runtime.block_on(async {
        tokio::select! {
            biased;
            unsaved = backup::run(&source, &archive, &backups.plan, control) => unsaved,
            () = check_other_backups(member, backups, may_be_empty) => None,
        }
    });
    if let Some(unsaved) = unsaved {
        tracing::warn!(
            revisions = %unsaved,
            error = unsaved.error,
            hint = "keep this data directory until a leader has written a newer backup; `cairn backup list` \
                shows which revisions are backed up",
            "cannot back up the last writes before stopping"
        );
    }
    runtime.shutdown_background();
    Ok(())
}

/// Periodically updates the two warnings that depend on other clusters' backups at `--backup-url`:
/// `unrestored` and `forecast`. The checks begin once this cluster has a backup of its own. Never returns.
async fn check_other_backups(member: &Member, backups: &Backups, may_be_empty: bool) {
    let shared = &member.scheduled_backups;
    let cluster = member.cluster_id();
    let restores = member.config().restore_if_empty;
    let [first, with_warning, without] = CHECK_INTERVALS;
    let mut backoff = Backoff::new(first, without);
    // True until a check shows that there are no older backups whose data this cluster lacks.
    let mut may_lack_older = true;
    while may_lack_older || restores {
        let backup::Status { timeline: Some(own), newest: Some(_), .. } = shared.status() else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        // An error is ignored here, because the task that writes the backups reports a failing bucket.
        if restores
            && let Ok(found) = backups.store().forecast(cluster, own).await
            && let (None, Some(advice)) = (replace(&mut *shared.forecast.lock(), found.clone()), found)
        {
            tracing::warn!(
                advice,
                "if all disks were lost now, --restore-if-empty would not restore this cluster automatically"
            );
        }
        if may_lack_older && let Ok(found) = backup::unrestored(&backups.to, cluster, own, may_be_empty).await
        {
            may_lack_older = found.is_some();
            if let (None, Some(found)) = (replace(&mut *shared.unrestored.lock(), found.clone()), found) {
                tracing::warn!(
                    advice = found.text,
                    "this cluster started empty, although --backup-url holds older backups that were not \
                     restored"
                );
            }
        }
        // Unrestored backups are critical if they are known to be this cluster's own.
        let longest = if shared.unrestored().is_some_and(|found| found.is_own) {
            first
        } else if may_lack_older || shared.forecast.lock().is_some() {
            with_warning
        } else {
            without
        };
        tokio::time::sleep(backoff.next_delay_within(longest)).await;
    }
    std::future::pending().await
}

/// Begins to stop the backup writer. A leader first writes an increment, so that little is left to upload
/// after the member has closed its connections.
pub(crate) fn wind_down(member: &Member) {
    if member.config().backup.is_some() {
        wait(backups::wind_down(member, &member.scheduled_backups.control));
    }
}

/// Stops the backup thread, which first backs up all that the member has applied. `began` is the time at
/// which the member began to stop.
pub(crate) fn finish(member: &Member, began: Duration) {
    member.time_index().sample(unix_time());
    backups::finish(&member.scheduled_backups.control, member.now().saturating_sub(began));
}

/// What a member knows about the backups of its cluster, with a description.
#[derive(Debug)]
pub enum BackupHealth {
    /// This member leads, and has checked that its newest backup can be restored.
    Good(String),
    /// Another member leads, or the first backup is being written.
    Unknown(String),
    /// Backups are not written, or a restore would fail.
    Bad(String),
}

/// The state of the backups. None without `--backup-url`, and after a handover.
pub fn backup_health(member: &Member) -> Option<BackupHealth> {
    member.config().backup.as_ref().filter(|_| !crate::is_superseded(member))?;
    if !member.raft().is_leader() {
        return Some(match member.raft().leader() {
            0 => {
                BackupHealth::Bad("the cluster has no leader, and only the leader writes backups".to_owned())
            }
            leader => BackupHealth::Unknown(format!(
                "only the leader writes backups; check the leader, member {leader:x}"
            )),
        });
    }
    let status = member.scheduled_backups.status();
    let newest = status.newest.map_or_else(
        || "this leader has no restorable backup yet".to_owned(),
        |newest| {
            format!("the newest backup is from {}, revision {}", time_text(newest.time), newest.revision)
        },
    );
    Some(match (status.problem(), status.newest) {
        (None, Some(_)) => BackupHealth::Good(newest),
        (None, None) => BackupHealth::Unknown(newest),
        (Some(problem), _) => BackupHealth::Bad(format!("{problem}; {newest}")),
    })
}

/// Why [`back_up_now`] has written no backup.
#[derive(Debug, thiserror::Error)]
pub enum BackUpError {
    /// The member writes no scheduled backups.
    #[error("this member has no --backup-url")]
    NoUrl,
    /// The backup writer has not fulfilled the request.
    #[error(transparent)]
    Writer(#[from] backup::RequestError),
}

/// Writes a full backup now. With `start_over`, writes it even to a location that lacks the cluster's earlier
/// backups.
///
/// # Errors
/// The member has no `--backup-url` or does not lead, or the backup failed.
pub async fn back_up_now(member: &Member, start_over: bool) -> Result<Full, BackUpError> {
    if member.config().backup.is_none() {
        return Err(BackUpError::NoUrl);
    }
    let control = &member.scheduled_backups.control;
    Ok(if start_over { control.start_over().await? } else { control.back_up().await? })
}

fn job_of(job: backup::Job) -> Job {
    match job {
        backup::Job::Full => Job::Backup,
        backup::Job::Drill => Job::Drill,
        backup::Job::Pruning => Job::Pruning,
    }
}

/// This member as the source of the data that the backup writer saves.
struct ThisMember {
    member: Arc<Member>,
    reader: LogReader,
    peer_logs: PeerLogs,
    beginning: DataOrigin,
}

impl Source for ThisMember {
    fn id(&self) -> u64 {
        self.member.id()
    }

    fn peers(&self) -> Vec<u64> {
        backups::connected_peers(&*self.member)
    }

    fn members(&self) -> Vec<backup::Member> {
        backups::members(&*self.member)
    }

    async fn should_register(&self, member: u64) -> bool {
        backups::should_register(&*self.member, member).await
    }

    fn cluster(&self) -> Published<Cluster> {
        self.member.engine().shared().cluster.clone()
    }

    /// Whether this member has caught up with its cluster since its start.
    fn is_current(&self) -> bool {
        self.member.phases.published.is_set()
    }

    async fn record(&self, change: Change, term: u64) -> bool {
        self.member.scheduled_backups.quorum.record(&*self.member, change, term).await
    }

    fn beginning(&self) -> DataOrigin {
        self.beginning
    }

    fn term(&self) -> u64 {
        self.member.raft().term()
    }

    fn leading_term(&self) -> Option<u64> {
        backups::leading_term(self.member.engine())
    }

    fn has_handed_over(&self) -> bool {
        backups::has_handed_over(self.member.engine())
    }

    fn differs_from_majority(&self) -> bool {
        backups::is_diverged(self.member.engine())
    }

    async fn confirm(&self, term: u64) -> bool {
        self.member.scheduled_backups.quorum.confirm(self.member.engine(), &*self.member, term).await
    }

    fn time(&self) -> i64 {
        unix_time()
    }

    fn elapsed(&self) -> Duration {
        self.member.started.elapsed()
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn random(&self) -> u64 {
        crate::run::random()
    }

    fn moments(&self) -> &TimeIndex {
        self.member.time_index()
    }

    fn database_bytes(&self) -> u64 {
        self.member.backend().size_in_use()
    }

    /// The bytes by which the log has grown since the member started.
    fn logged(&self) -> u64 {
        self.reader.written()
    }

    async fn read_log(
        &self,
        after: Index,
        upto: Index,
        bytes: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, Error> {
        // After a promotion, a further increment would make this timeline compete with that of the promoted
        // replica. A member that is stopping may still write its last increment, which causes no such
        // competition.
        if crate::is_superseded(&self.member) && !self.member.phases.stopping.is_set() {
            return Err(Error::local(
                "a promoted replica has replaced this cluster, and now writes the backups",
            ));
        }
        let reader = self.reader.clone();
        let reading = spawn::blocking(move || reader.read(after, upto, bytes));
        reading.await.map_err(Error::local)?.map_err(Error::local)
    }

    async fn read_log_of_peers(
        &self,
        after: Index,
        upto: Index,
    ) -> Result<Option<(Term, Vec<Entry>)>, Error> {
        self.peer_logs.read(&self.member, after, upto).await
    }

    /// Starts a snapshot of the member's state, for a full backup.
    async fn take(&self) -> Result<PendingFull, Error> {
        let local = |SaveError::Failed(why)| Error::Local(why);
        // The time is read first, because computing the size of a large state can last seconds.
        let time = unix_time();
        let (begin, begun) = oneshot::channel();
        let mut backup = begin_save(&self.member, admission::Permit::default(), Format::Bolt, |taken| {
            drop(begin.send(taken))
        })
        .map_err(local)?;
        let begun = match begun.await {
            Ok(begun) => begun,
            Err(_) => {
                let why = backup.recv().await.and_then(Result::err).map(local);
                return Err(why.unwrap_or_else(|| Error::local("cannot read the database for the backup")));
            }
        };
        let (send, pieces) = mpsc::channel(READ_AHEAD);
        tokio::spawn(async move {
            while let Some(piece) = backup.recv().await {
                if send.send(piece.map(|piece| piece.bytes).map_err(local)).await.is_err() {
                    return;
                }
            }
        });
        let moment = Moment { time, index: begun.meta.index.0, revision: begun.revision };
        Ok(PendingFull { moment, meta: begun.meta, size: begun.bytes, pieces })
    }

    async fn drill(&self, archive: &Archive, route: Route) -> Result<(), Error> {
        let member = Arc::clone(&self.member);
        let archive = archive.clone();
        let runtime = Handle::current();
        let (done, result) = oneshot::channel();
        // The drill applies entries, so it needs as large a stack as the apply thread.
        let thread = std::thread::Builder::new().name("backup-drill".to_owned()).stack_size(TXN_STACK_BYTES);
        let started = thread.spawn(move || drop(done.send(drill::run(&member, &archive, &route, &runtime))));
        started.map_err(|error| Error::Local(error.to_string()))?;
        result.await.unwrap_or_else(|_| Err(Error::Local("the restore drill panicked".to_owned())))
    }

    fn completed(&self, job: backup::Job) {
        self.member.jobs().completed(job_of(job));
    }

    fn postponed(&self, job: backup::Job, why: &str) {
        self.member.jobs().skip(job_of(job), why);
    }

    fn nothing_due(&self) {
        for job in [Job::Backup, Job::Drill, Job::Pruning] {
            self.member.jobs().not_due(job);
        }
    }
}
