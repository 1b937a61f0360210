//! `--auto-repair`: a member whose data is damaged rejoins without it, and gets the data of the other
//! members.
//!
//! The leader decides through the log; the rules are in [`crate::joining`]. This module has the damaged
//! member's side.
//!
//! The *record* is the file `repair.json`. It has the member list, and the stage of this member's last
//! repair.
//!
//! | step | stage in the record | after a crash |
//! |---|---|---|
//! | the member finds damage, or that a majority has other data | `leaving` | the next start sends the request |
//! | it requests the repair from the leader, and keeps running meanwhile if it can | | the next start sends the request |
//! | the leader removes it and adds a learner; the process restarts | | the log has its successor |
//! | its data are renamed | `joining` | the next start renames the rest |
//! | it gets a snapshot, and compares its data with the others' before it serves clients | | the next start compares |
//! | the leader promotes it if it was a voter | `done` | the log has its role |
//!
//! A member never leaves on its own. Until the repair is granted, its data stays in place, and it serves and
//! votes as it would without the flag. If the damage stops it, the process restarts, requests the repair for
//! some seconds, and tries to start again.
//!
//! A repair relies on the other members having the data that this member discards. If they have another
//! history, such as a majority that was emptied, they may lack it. A member with data then exits, and the
//! operator decides ([`keep_only_copy`]). A member that cannot start cannot detect the other history itself,
//! so the leader checks for that case too, and refuses the repair.
//!
//! The alarm `CORRUPT` stops the writes of all clients, so the leader raises none for a member whose repair
//! is under way (`is_expected`).
//!
//! | module | what |
//! |---|---|
//! | this one | a member that runs |
//! | `rejoin` | the process before its member runs, and after it has failed |
//! | `leader` | the leader's side |
//! | `record` | the contents of `repair.json` |

pub(crate) mod leader;
pub mod record;
pub mod rejoin;

use std::collections::BTreeMap;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::access::Certificate;
use api::etcdserverpb::AlarmType;
use api::etcdserverpb::alarm_request::AlarmAction;
use backend::Backend;
use clock::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::record::{LastRepair, RepairBlocker, RepairRecord, Stage};
use self::rejoin::{log_refusal, log_waiting, record_damage};
use crate::calls::repair::report_suspicion;
use crate::joining::{ALARM_AFTER, ClusterInfo, Condition, MIN_VOTERS, RepairError};
use crate::local::set_alarm;
use crate::membership::is_learner;
use crate::waits::{self, QUORUM_BACKOFF, Work};
use crate::{CorruptionHost, MembershipHost, ProposalError, corruption};

/// How long the leader waits for the repair of a diverged member before it raises `CORRUPT`.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a member checks for damage, and whether the other members have changed.
const INTERVAL: Duration = Duration::from_secs(2);

/// The delay before a request to the leader is repeated.
const RETRY: Duration = Duration::from_millis(500);

/// The files of a repair. The calls block.
pub trait RepairFiles {
    /// Reads the record.
    fn read_record(&self) -> RepairRecord;

    /// Changes the record, durably.
    fn update_record(&self, change: impl FnOnce(&mut RepairRecord)) -> io::Result<()>;

    /// Checks that the data can be set aside, and that a new copy fits beside it. The check comes first,
    /// because the removal from the cluster cannot be undone.
    fn check_replaceable(&self) -> Result<(), RepairBlocker>;

    /// Whether the data directory has a member's WAL.
    fn has_data(&self) -> bool;

    /// Whether some of the data have been set aside for this repair, so that the member must not start with
    /// the rest.
    fn has_begun_to_set_aside(&self, repair: &LastRepair) -> bool;

    /// Moves the damaged data out of the way. After a crash, the next call does the rest.
    fn set_aside(&self, repair: &LastRepair) -> io::Result<()>;
}

/// What repairs need of a running member.
pub trait RepairHost: MembershipHost + CorruptionHost {
    /// The files of its repair.
    type Files: RepairFiles;

    /// What this member knows of damage.
    fn repairs(&self) -> &Repairs;

    /// What this member's certificate would prove at its own peer port.
    fn certificate(&self) -> Certificate;

    /// The files, for calls that may block the caller.
    fn files(&self) -> &Self::Files;

    /// The data directory.
    fn data_dir(&self) -> datadir::DataDir;

    /// With `Some`, refuses all requests for keys, and gives `reason` as the error. With `None`, serves them
    /// again.
    fn refuse_keys(&self, reason: Option<&str>);

    /// Runs `work` on a thread that may block.
    fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self::Files, &Repairs) -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>>;
}

/// What a running member knows of damage, its own and that of others.
#[derive(Default)]
pub struct Repairs {
    /// A copy of `repair.json`.
    record: Mutex<RepairRecord>,
    /// True if the record has a newer member list than this member's data.
    is_record_newer: AtomicBool,
    damage: OnceLock<String>,
    /// True if this member's data may exist on no other member.
    may_be_only_copy: AtomicBool,
    /// The random number of this process.
    process: u64,
    /// When the repair of this member counts as blocked, unless it is granted before.
    blocked_at: OnceLock<Duration>,
    /// True if the comparison of hashes before a snapshot has found that members differ. There may be no
    /// alarm for that difference yet, so this flag makes the `corruption` controller compare all members.
    pub(crate) has_found_difference: AtomicBool,
    /// Notified when damage is recorded.
    noted: Notify,
    /// On the leader: the time since which each member's data has been known to differ.
    suspects: Mutex<BTreeMap<u64, Duration>>,
    /// See [`Repairs::other_member_list`].
    other_member_list: Mutex<Option<String>>,
}

impl Repairs {
    /// The state of a process with this random number.
    pub fn new(process: u64) -> Repairs {
        Repairs { process, ..Repairs::default() }
    }

    /// The damage that was recorded, or that reads of `backend` have found.
    pub fn damage(&self, backend: &Backend) -> Option<String> {
        self.damage.get().cloned().or_else(|| backend.damage())
    }

    /// Records that this member's data is damaged. With `--auto-repair`, the member then requests its repair.
    pub fn note_damage(&self, damage: String) {
        // Only the first damage is kept, since it causes the later ones.
        let _ = self.damage.set(damage);
        self.noted.notify_one();
    }

    /// True if the member must not be repaired, because its data may exist on no other member.
    pub fn may_be_only_copy(&self) -> bool {
        self.may_be_only_copy.load(Ordering::Acquire)
    }

    /// The name of a member that had another member list than this one at the last comparison.
    pub fn other_member_list(&self) -> Option<String> {
        self.other_member_list.lock().clone()
    }

    pub(crate) fn note_other_member_list(&self, other: Option<String>) {
        let before = std::mem::replace(&mut *self.other_member_list.lock(), other.clone());
        if let (None, Some(name)) = (before, other) {
            tracing::error!(
                "remote-peer-name" = name,
                "another member has a different member list; see `cairn status`"
            );
        }
    }

    /// The last repair, if there was one.
    pub fn last(&self) -> Option<LastRepair> {
        self.record.lock().last.clone()
    }
}

/// True if this member has requested its repair, so that its removal is expected.
pub fn is_requested(host: &impl RepairHost) -> bool {
    host.settings().auto_repair && host.repairs().record.lock().in_stage(Stage::Leaving).is_some()
}

/// Prevents the repair of a member that has found its cluster to have another history, unless it has nothing
/// to lose. Call it before the damage is recorded.
pub fn keep_only_copy(host: &impl RepairHost) {
    let state = host.engine().shared();
    if (state.store.current_revision() > 1 || state.auth.is_enabled())
        && !host.repairs().may_be_only_copy.swap(true, Ordering::AcqRel)
        && host.settings().auto_repair
    {
        log_refusal(
            "the other members have a different cluster history",
            "this member's data may be the only copy",
        );
    }
}

/// What an operator can do about the damage of this member, in its present cluster.
pub fn damage_advice(host: &impl RepairHost) -> &'static str {
    let cluster = host.cluster();
    let is_voter = !is_learner(&cluster, host.id());
    match cluster.voters().len() {
        1 if is_voter => {
            "Do not stop this member. Stop the clients that write, run `cairn snapshot save`, and restore \
             that snapshot on a healthy disk. If the snapshot fails, restore a backup."
        }
        voters if voters < MIN_VOTERS && is_voter => {
            "While this member still runs, remove it with `cairn member remove`; then add it again with an \
             empty data directory."
        }
        _ if host.settings().auto_repair => {
            "The member requests an automatic repair. If the repair stays blocked, replace the member."
        }
        _ => {
            "Replace the member, or restart all members with --auto-repair, one at a time and this member last."
        }
    }
}

pub(crate) fn condition(host: &impl RepairHost) -> Condition {
    Condition { process: host.repairs().process, is_damaged: host.damage().is_some() }
}

/// Makes this member compare its data with the others', because another member has found a difference.
/// Returns true if this member can be repaired.
pub(crate) fn suspect(host: &impl RepairHost) -> bool {
    corruption::suspect(host);
    host.settings().auto_repair && host.repairs().blocked_at.get().is_none_or(|at| host.now() < *at)
}

// ---- the damaged member, while it runs

/// Reads the record of an earlier process. Returns true if this member has returned without its data, and has
/// not compared its new data with the others' yet.
pub(crate) fn resume(host: &impl RepairHost) -> bool {
    let settings = host.settings();
    let mut record = host.files().read_record();
    // An unfinished repair is void if the operator has made a new cluster of this directory, or has replaced
    // its data.
    let is_void = settings.force_new_cluster
        || record.in_stage(Stage::Leaving).is_some()
            && (record.cluster, record.member) != (host.engine().cluster_id(), host.id());
    if is_void && record.last.take_if(|last| last.stage != Stage::Done).is_some() {
        log_failure(host.files().update_record(|record| record.last = None).map_err(RepairBlocker::from));
    }
    if let Some(last) = record.in_stage(Stage::Leaving).filter(|_| settings.auto_repair) {
        host.repairs().note_damage(last.damage.clone());
    }
    let joins = record.in_stage(Stage::Joining).is_some();
    *host.repairs().record.lock() = record;
    joins
}

/// Waits until a member that has rejoined has received the data of the others, so that it can be compared.
/// Clears the alarm `CORRUPT` of its former ID.
pub(crate) async fn catch_up(host: &impl RepairHost) {
    let last = host.repairs().record.lock().in_stage(Stage::Joining).cloned();
    let Some(LastRepair { former, .. }) = last else { return };
    host.leadership().wait_for_leader().await;
    let attempt = || async {
        host.linearize().await?;
        // The proposal completes once this member has applied the entry. It times out and is retried if the
        // entry arrives within a snapshot.
        match set_alarm(host, AlarmType::Corrupt, former, AlarmAction::Deactivate).await {
            Ok(()) | Err(ProposalError::Rejected(_)) => Ok(()),
            Err(ProposalError::Failed(error)) => Err(error),
        }
    };
    waits::retry(host, Work::Start, QUORUM_BACKOFF, attempt).await;
}

/// Completes an earlier repair, and then waits for damage. Returns the description of the damage once the
/// cluster has removed this member for it. Never returns without `--auto-repair`.
pub(crate) async fn monitor(host: &impl RepairHost) -> String {
    finish(host).await;
    if !host.settings().auto_repair {
        // The record is kept current anyway, since the operator may set the flag only after damage that keeps
        // the member from starting.
        host.phases().published.wait().await;
        loop {
            record_members(host).await;
            crate::sleep_until_aligned_tick(host, INTERVAL).await;
        }
    }
    let damage = wait_for_damage(host).await;
    if host.repairs().may_be_only_copy() {
        return std::future::pending().await;
    }
    request_until_removed(host, &damage).await;
    damage
}

async fn wait_for_damage(host: &impl RepairHost) -> String {
    loop {
        let is_ready = host.phases().published.is_set();
        // The member list may be incomplete before the member is ready. It is then stored only if the record
        // is missing, or is another member's.
        if is_ready || host.repairs().record.lock().member != host.id() {
            record_members(host).await;
        }
        if let Some(damage) = host.damage() {
            return damage;
        }
        tokio::select! {
            biased;
            () = host.repairs().noted.notified() => {}
            () = host.phases().published.wait(), if !is_ready => {}
            () = crate::sleep_until_aligned_tick(host, INTERVAL) => {}
        }
    }
}

/// Asks the leader for the repair until the cluster has removed this member.
async fn request_until_removed(host: &impl RepairHost, damage: &str) {
    let mut logged = String::new();
    let mut next_hand_over_at = host.now();
    let mut backoff = Backoff::new(RETRY, REPAIR_TIMEOUT);
    loop {
        // The transfer backs off, because `--preferred-leaders` may return the leadership to this member
        // again and again.
        if next_hand_over_at <= host.now() && leader::hand_over(host).await {
            next_hand_over_at = host.now() + backoff.next_delay();
        }
        record_members(host).await;
        let text = damage.to_owned();
        let now = host.unix_time();
        let is_forced = host.settings().has_force_flag();
        let has_secret = host.settings().secret.is_set();
        let recorded = change_files(host, move |files, _| match is_forced {
            true => Err(RepairBlocker::ForcedNewCluster),
            false => record_damage(files, has_secret, now, &text).and_then(|()| files.check_replaceable()),
        });
        // A local reason why the repair cannot begin. The request then only makes the leader raise the alarm
        // `REPAIR_BLOCKED`.
        let obstacle = recorded.await.err();
        let grace = if obstacle.is_some() { Duration::ZERO } else { ALARM_AFTER };
        host.repairs().blocked_at.get_or_init(|| host.now() + grace);
        let cluster = host.cluster();
        let urls: Vec<String> = cluster.members.values().flat_map(|one| one.peer_urls.clone()).collect();
        let mut request =
            record::request(&host.repairs().record.lock(), host.repairs().process, obstacle.as_ref());
        request.member = host.id();
        let reason =
            match crate::joining::request_repair(host.engine().cluster_id(), &urls, &request, host).await {
                // The next process repeats the request, and sets the data aside or exits.
                Ok(_) | Err(RepairError::Removed(_)) => return,
                Err(RepairError::Blocked(reason)) => request.obstacle.clone().unwrap_or(reason),
                Err(RepairError::NotLeader) => logged.clone(),
            };
        waits::report(host, Work::Repair, Some(&reason));
        if reason != logged {
            match obstacle {
                Some(_) => log_refusal(damage, &reason),
                None => log_waiting(&reason),
            }
            logged = reason;
        }
        host.sleep(if request.obstacle.is_some() { INTERVAL } else { RETRY }).await;
    }
}

/// Stores the member list in `repair.json`, so that a member with a damaged database can still find its
/// peers.
pub(crate) async fn record_members(host: &impl RepairHost) {
    let cluster = host.cluster();
    let Some(own) = cluster.members.get(&host.id()) else { return };
    let before = host.repairs().record.lock().clone();
    // A lone member without `--auto-repair` needs no record, unless it has one already (`member` is then not
    // 0).
    if cluster.members.len() == 1 && before.member == 0 && !host.settings().auto_repair {
        return;
    }
    // The successor of a damaged voter is a learner until its repair ends, but counts among the voters here.
    let returning = cluster.unfinished_repair().filter(|(_, repair)| !repair.is_learner);
    let record = RepairRecord {
        voters: cluster.voters().len() + usize::from(returning.is_some()),
        // True if a repair would be refused because this member has no credential.
        closed: crate::calls::lacks_credential(host),
        last: before.last.clone(),
        ..record::of_member(host.engine().cluster_id(), own, cluster.members.values())
    };
    if record != before {
        store(host, move |stored, repairs| {
            if !repairs.is_record_newer.load(Ordering::Acquire) {
                *stored = RepairRecord { last: stored.last.take(), ..record };
            }
        })
        .await;
    }
}

/// Stores the member list of `cluster_info` in the record, when the cluster has continued without this member
/// and so has a newer list. The call blocks until the file is synced.
pub fn record_newer_members(host: &impl RepairHost, cluster_info: &ClusterInfo) {
    let Some(own) = cluster_info.members.iter().find(|own| own.id == host.id()) else { return };
    host.repairs().is_record_newer.store(true, Ordering::Release);
    let record = record::of_member(cluster_info.cluster_id, own, &cluster_info.members);
    let replace = |stored: &mut RepairRecord| *stored = RepairRecord { last: stored.last.take(), ..record };
    log_failure(host.files().update_record(replace).map_err(RepairBlocker::from));
}

async fn store(host: &impl RepairHost, change: impl FnOnce(&mut RepairRecord, &Repairs) + Send + 'static) {
    log_failure(
        change_files(host, |files, repairs| Ok(files.update_record(|record| change(record, repairs))?)).await,
    );
}

fn log_failure(written: Result<(), RepairBlocker>) {
    if let Err(error) = written {
        tracing::warn!(%error, "cannot write repair.json, which an automatic repair needs to find the \
                                other members; check the disk");
    }
}

/// Changes `repair.json` on a thread that may block, and then reads it again.
async fn change_files<H: RepairHost>(
    host: &H,
    change: impl FnOnce(&H::Files, &Repairs) -> Result<(), RepairBlocker> + Send + 'static,
) -> Result<(), RepairBlocker> {
    let work = move |files: &H::Files, repairs: &Repairs| {
        let changed = change(files, repairs);
        let record = files.read_record();
        *repairs.record.lock() = record;
        changed
    };
    host.with_files(work).await?
}

/// Waits until a member that has returned has its former role, and records the end of its repair.
async fn finish(host: &impl RepairHost) {
    let record = host.repairs().record.lock().clone();
    let Some(last) = record.in_stage(Stage::Joining).cloned() else { return };
    host.phases().published.wait().await;
    // A member that was a voter waits for its promotion.
    while is_learner(&host.cluster(), host.id()) && record.is_owed_vote(host.cluster().voters().len()) {
        host.sleep(RETRY).await;
    }
    let done = LastRepair { stage: Stage::Done, ..last.clone() };
    store(host, |record, _| record.last = Some(done)).await;
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "former-member-id" = format!("{:x}", last.former),
        damage = last.damage,
        "the member has repaired itself: it has the data of the other members, and {}",
        if is_learner(&host.cluster(), host.id()) { "is a learner" } else { "is a voting member" }
    );
}

// ---- the leader

/// True if the member `id`, whose data differs from the majority's, is expected to repair itself, so that it
/// needs no alarm `CORRUPT` for now.
pub(crate) async fn is_expected(host: &impl RepairHost, id: u64) -> bool {
    let cluster = host.cluster();
    let Some(damaged) = cluster.members.get(&id).filter(|_| host.settings().auto_repair) else {
        return cluster.repairs.contains_key(&id);
    };
    let since = *host.repairs().suspects.lock().entry(id).or_insert(host.now());
    if host.now() - since > REPAIR_TIMEOUT {
        return false;
    }
    if id == host.id() {
        return suspect(host);
    }
    for url in &damaged.peer_urls {
        if let Some(can_be_repaired) =
            report_suspicion(host, url, id, host.settings().request_timeout()).await
        {
            return can_be_repaired;
        }
    }
    // The member does not respond, and may have stopped for its repair.
    true
}
