//! `--auto-repair`: a member whose data are damaged returns without them, and gets those of the others.
//!
//! The leader decides through the log; the rules are in [`joining`]. This module has the damaged member's side.
//!
//! | step | `repair.json` | after a crash |
//! |---|---|---|
//! | the member finds damage, or that a majority has other data | `leaving` | the next start asks |
//! | it asks the leader, and runs on meanwhile if it can | | the next start asks |
//! | the leader removes it and adds a learner; the process restarts | | the log has its place |
//! | its data are renamed | `joining` | the next start renames the rest |
//! | it gets a snapshot, and compares its data with the others' before it serves clients | | the next start compares |
//! | the leader promotes it if it was a voter | `done` | the log has its role |
//!
//! A member never leaves on its own. Until the repair is granted its data stay in place, and it serves and votes as it would
//! without the flag. If the damage stops it, the process restarts, asks for some seconds, and tries to start again.
//!
//! The alarm `CORRUPT` stops the writes of all clients, so the leader raises none for a member whose repair is under way
//! ([`is_left_to_itself`]).
//!
//! | module | what |
//! |---|---|
//! | this one | a member that runs |
//! | `rejoin` | the process before its member runs, and after it has failed |
//! | `leader` | the leader's side |
//! | `record`, `set_aside` | `repair.json`, and the damaged files |

pub(crate) mod leader;
mod record;
pub(crate) mod rejoin;
mod set_aside;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use joining::{ALARM_AFTER, Condition, Known, MIN_VOTERS, RepairError};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use self::record::{Record, Repair, Stage};
pub use self::rejoin::{begin_repair, is_repairing, rejoin};
use self::rejoin::{lacks_room, log_refusal, log_waiting, record_damage, sockets};
use crate::calls::first_state;
use crate::calls::repair::{ask_for_vote, tell_suspicion};
use crate::corruption;
use crate::member::Member;
use crate::run::ThreadFailure;
use crate::waiting::next_look;

/// How long the leader waits for the repair of a member with other data before it raises `CORRUPT`.
const PATIENCE: Duration = Duration::from_secs(60);

/// How often a member checks for damage, and whether the other members have changed.
const INTERVAL: Duration = Duration::from_secs(2);

/// The delay before a request to the leader is repeated.
const RETRY: Duration = Duration::from_millis(500);

/// What a running member knows of damage, its own and that of others.
#[derive(Default)]
pub(crate) struct Repairs {
    /// A copy of `repair.json`.
    record: Mutex<Record>,
    /// True if the record has a newer member list than this member's data.
    is_record_newer: AtomicBool,
    damage: OnceLock<String>,
    /// The source of the random number of this process.
    random: RandomState,
    /// When the repair of this member counts as blocked, unless it is granted before.
    blocked_at: OnceLock<Instant>,
    /// The leader suspects this member.
    suspected: Notify,
    /// On the leader: since when members are suspected.
    told: Mutex<BTreeMap<u64, Instant>>,
}

impl Member {
    /// The damage that this member has found in its data.
    pub fn damage(&self) -> Option<String> {
        self.repairs.damage.get().cloned().or_else(|| self.backend().damage())
    }

    /// What an operator can do about the damage of this member, in its present cluster.
    pub fn damage_advice(&self) -> &'static str {
        match self.cluster().voters().len() {
            1 if !self.is_learner() => {
                "Do not stop it: stop the clients that write, run `etcdctl snapshot save`, and restore that snapshot, or a backup if it fails, on a sound disk."
            }
            voters if voters < MIN_VOTERS && !self.is_learner() => {
                "While it still runs, remove it with `etcdctl member remove`; then add it again with an empty data directory."
            }
            _ if self.config().auto_repair => {
                "It asks for its repair. If that is blocked, its log has the reason; you can then replace it."
            }
            _ => "Replace it, or restart all members with --auto-repair, one at a time and this one last.",
        }
    }

    /// Reports that this member's data are damaged. With `--auto-repair` it then asks for its repair.
    pub(crate) fn note_damage(&self, damage: String) {
        // The first one is the cause of the others.
        let _ = self.repairs.damage.set(damage);
    }

    /// When the last repair began, in seconds since 1970, and whether it is over; none if there was none.
    pub fn last_repair(&self) -> Option<(i64, bool)> {
        let record = self.repairs.record.lock();
        record.last.as_ref().map(|last| (last.since, last.stage == Stage::Done))
    }

    /// What an operator should know of the last repair: that it is under way, or left data behind.
    pub fn repair_news(&self) -> Option<String> {
        let last = self.repairs.record.lock().last.clone()?;
        let since = backup::time_text(last.since);
        let kept = set_aside::kept(self.config(), &last.file_time());
        match last.stage {
            Stage::Leaving => Some(format!(
                "This member is damaged, and has been waiting for its repair since {since}. Its log has the reason."
            )),
            Stage::Joining => Some(format!(
                "This member repairs itself since {since}: its data were damaged, and it gets those of the others."
            )),
            Stage::Done => kept.exists().then(|| {
                format!(
                    "This member has repaired itself at {since}, since its data were damaged. Check its disk, and remove {} when it \
                     is no longer needed.",
                    kept.display()
                )
            }),
        }
    }

    /// True if this member has asked for its repair, so that its removal is expected.
    pub fn awaits_repair(&self) -> bool {
        self.config().auto_repair && self.repairs.record.lock().in_stage(Stage::Leaving).is_some()
    }

    pub(crate) fn condition(&self) -> Condition {
        Condition { process: self.repairs.random.hash_one(0), is_damaged: self.damage().is_some() }
    }

    /// The leader suspects this member, which then compares its data with the others'. Returns true if it can be repaired.
    pub(crate) fn suspect(&self) -> bool {
        self.repairs.suspected.notify_one();
        let is_blocked = self.repairs.blocked_at.get().is_some_and(|at| *at <= Instant::now());
        self.config().auto_repair && !is_blocked
    }
}

// ---- the damaged member, while it runs

/// Reads the record of an earlier process. Returns true if this member has returned without its data, and has not compared its
/// new data with the others' yet.
pub(crate) fn resume(member: &Member) -> bool {
    let config = member.config();
    let mut record = Record::read(&config.data_dir);
    // The operator has made a new cluster of this directory, or has replaced its data.
    let is_void = config.force_new_cluster
        || record.in_stage(Stage::Leaving).is_some()
            && (record.cluster, record.member) != (member.cluster_id(), member.id());
    if is_void && record.last.take_if(|last| last.stage != Stage::Done).is_some() {
        log_failure(Record::update(&config.data_dir, |record| record.last = None));
    }
    if let Some(last) = record.in_stage(Stage::Leaving).filter(|_| config.auto_repair) {
        member.note_damage(last.damage.clone());
    }
    let joins = record.in_stage(Stage::Joining).is_some();
    *member.repairs.record.lock() = record;
    joins
}

/// Waits until a member that has returned has the data of the others, before these are compared. Ends the alarm `CORRUPT` of
/// its former id.
pub(crate) async fn catch_up(member: &Arc<Member>) {
    let last = member.repairs.record.lock().in_stage(Stage::Joining).cloned();
    let Some(Repair { former, .. }) = last else { return };
    member.wait_for_leader().await;
    let lift = AlarmRequest {
        member_id: former,
        action: AlarmAction::Deactivate.into(),
        alarm: AlarmType::Corrupt.into(),
    };
    // The response comes once this member has applied it.
    while member.propose(lift).await.is_err() || member.linearize().await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Runs both sides of repairs until the member stops. It begins before the member is ready, which a damaged one may never be.
pub(crate) async fn monitor(member: &Arc<Member>, failures: &UnboundedSender<ThreadFailure>) {
    let own = async {
        finish(member).await;
        if member.config().auto_repair {
            let damage = wait_for_damage(member).await;
            ask_until_removed(member, &damage).await;
            // The receiver is gone once the process is ending.
            let _ = failures.send(ThreadFailure { thread: "corruption check".to_owned(), cause: damage });
        } else {
            // The flag may be set only after damage that keeps the member from starting.
            member.published().await;
            loop {
                remember(member).await;
                next_look(INTERVAL).await;
            }
        }
    };
    tokio::join!(own, leader::continue_repairs(member));
}

async fn wait_for_damage(member: &Arc<Member>) -> String {
    // The last comparison because of an alarm, which may last long. A comparison reads all data.
    let mut compared: Option<Instant> = None;
    let mut is_suspected = false;
    loop {
        let is_ready = *member.phases.ready.borrow();
        if is_ready || member.repairs.record.lock().member != member.id() {
            remember(member).await;
        }
        let is_due =
            compared.is_none_or(|at| at.elapsed() > PATIENCE) && member.has_corrupt_alarm(member.id());
        if is_ready && (is_suspected || is_due) && member.damage().is_none() {
            compared = is_due.then(Instant::now).or(compared);
            if corruption::differs_from_majority(member).await {
                member.note_damage("its data differ from those of a majority of the members".to_owned());
            }
        }
        if member.raft().leader() == 0 && first_state::is_outvoted(member).await {
            member.note_damage("a majority of the members was restored from another state".to_owned());
        }
        if let Some(damage) = member.damage() {
            return damage;
        }
        is_suspected = tokio::select! {
            () = member.repairs.suspected.notified() => true,
            () = member.published(), if !is_ready => false,
            () = next_look(INTERVAL) => false,
        };
    }
}

/// Asks the leader for the repair until the cluster has removed this member.
async fn ask_until_removed(member: &Arc<Member>, damage: &str) {
    let config = member.config();
    let mut logged = String::new();
    let (mut may_hand_over, mut backoff) = (Instant::now(), RETRY);
    loop {
        // With backoff, because `--preferred-leaders` may bring the leadership back again and again.
        if may_hand_over <= Instant::now() && leader::hand_over(member).await {
            may_hand_over = Instant::now() + backoff;
            backoff = (2 * backoff).min(PATIENCE);
        }
        remember(member).await;
        let text = damage.to_owned();
        let recorded = on_disk(member, move |config| match config.force_new_cluster {
            true => Err("it runs with --force-new-cluster".to_owned()),
            false => record_damage(config, &text),
        });
        let obstacle = recorded.await.err().or_else(|| lacks_room(config));
        let patience = if obstacle.is_some() { Duration::ZERO } else { ALARM_AFTER };
        member.repairs.blocked_at.get_or_init(|| Instant::now() + patience);
        let cluster = member.cluster();
        let urls: Vec<String> = cluster.members.values().flat_map(|one| one.peer_urls.clone()).collect();
        let mut request = member.repairs.record.lock().request(member.condition().process, obstacle.clone());
        request.member = member.id();
        let reason =
            match joining::request_repair(member.cluster_id(), &urls, &request, &sockets(config)).await {
                // The next process asks again, and sets the data aside or exits.
                Ok(_) | Err(RepairError::Removed(_)) => return,
                Err(RepairError::Blocked(reason)) => obstacle.clone().unwrap_or(reason),
                Err(RepairError::NotLeader) => logged.clone(),
            };
        if reason != logged {
            match obstacle {
                Some(_) => log_refusal(damage, &reason),
                None => log_waiting(&reason),
            }
            logged = reason;
        }
        tokio::time::sleep(if request.obstacle.is_some() { INTERVAL } else { RETRY }).await;
    }
}

/// Keeps in the record how a damaged member finds the others.
pub(crate) async fn remember(member: &Arc<Member>) {
    let cluster = member.cluster();
    let Some(own) = cluster.members.get(&member.id()) else { return };
    let before = member.repairs.record.lock().clone();
    if cluster.members.len() == 1 && before.member == 0 && !member.config().auto_repair {
        return;
    }
    let returning = cluster.unfinished_repair().filter(|(_, repair)| !repair.is_learner);
    let record = Record {
        voters: cluster.voters().len() + usize::from(returning.is_some()),
        closed: member.auth().is_enabled() && !member.config().secret.is_set(),
        last: before.last.clone(),
        ..Record::of(member.cluster_id(), own, cluster.members.values())
    };
    if record != before {
        let this = Arc::clone(member);
        let replace = move |stored: &mut Record| {
            if !this.repairs.is_record_newer.load(Ordering::Acquire) {
                *stored = Record { last: stored.last.take(), ..record };
            }
        };
        store(member, replace).await;
    }
}

/// Keeps in the record the members of the cluster that has gone on without this member. It blocks for a sync.
pub(crate) fn remember_newer(member: &Member, known: &Known) {
    let Some(own) = known.members.iter().find(|own| own.id == member.id()) else { return };
    member.repairs.is_record_newer.store(true, Ordering::Release);
    let record = Record::of(known.cluster_id, own, &known.members);
    let replace = |stored: &mut Record| *stored = Record { last: stored.last.take(), ..record };
    log_failure(Record::update(&member.config().data_dir, replace));
}

async fn store(member: &Arc<Member>, change: impl FnOnce(&mut Record) + Send + 'static) {
    log_failure(on_disk(member, |config| Record::update(&config.data_dir, change)).await);
}

fn log_failure(written: Result<(), String>) {
    if let Err(error) = written {
        tracing::warn!(error, "cannot write repair.json, by which a damaged member finds the others");
    }
}

/// Changes `repair.json` on a thread that may block, and then reads it again.
async fn on_disk(
    member: &Arc<Member>,
    change: impl FnOnce(&crate::Config) -> Result<(), String> + Send + 'static,
) -> Result<(), String> {
    let member = Arc::clone(member);
    let changed = tokio::task::spawn_blocking(move || {
        let changed = change(member.config());
        let record = Record::read(&member.config().data_dir);
        *member.repairs.record.lock() = record;
        changed
    });
    changed.await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Waits until a member that has returned has its former role, and records the end of its repair.
async fn finish(member: &Arc<Member>) {
    let record = member.repairs.record.lock().clone();
    let Some(last) = record.in_stage(Stage::Joining).cloned() else { return };
    member.published().await;
    let mut logged = String::new();
    // A leader of an earlier release promotes it only on request.
    while member.is_learner() && record.is_owed_vote(member.cluster().voters().len()) {
        tokio::time::sleep(RETRY).await;
        let (cluster, limit) = (member.cluster(), member.request_timeout());
        let leader = cluster.members.get(&member.raft().leader()).filter(|_| member.is_learner());
        let urls = leader.into_iter().flat_map(|leader| leader.peer_urls.iter().map(|url| (leader.id, url)));
        for (id, url) in urls.collect::<Vec<_>>() {
            if let Err(error) = ask_for_vote(member.credentials(), (id, url), member.id(), limit).await
                && error != logged
            {
                tracing::info!(error, "the repaired member has no vote yet");
                logged = error;
            }
        }
    }
    let done = Repair { stage: Stage::Done, ..last.clone() };
    store(member, |record| record.last = Some(done)).await;
    tracing::info!(
        "local-member-id" = format!("{:x}", member.id()),
        "former-member-id" = format!("{:x}", last.former),
        damage = last.damage,
        "the member has repaired itself: it has the data of the others, and {}",
        if member.is_learner() { "is a learner" } else { "its vote" }
    );
}

// ---- the leader

/// True if the repair of a member with other data is under way, so that it needs no alarm `CORRUPT` for now.
pub(crate) async fn is_left_to_itself(member: &Arc<Member>, id: u64) -> bool {
    let cluster = member.cluster();
    let Some(damaged) = cluster.members.get(&id).filter(|_| member.config().auto_repair) else {
        return cluster.repairs.contains_key(&id);
    };
    let since = *member.repairs.told.lock().entry(id).or_insert_with(Instant::now);
    if since.elapsed() > PATIENCE {
        return false;
    }
    if id == member.id() {
        return member.suspect();
    }
    for url in &damaged.peer_urls {
        if let Some(repairs) = tell_suspicion(member.credentials(), url, id, member.request_timeout()).await {
            return repairs;
        }
    }
    // It may have stopped for its repair.
    true
}
