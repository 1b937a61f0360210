//! Prepares the data directory for a start. [`controllers::start`] chooses each step from the directory's
//! contents, the flags and the result of the previous step. This module runs the steps, until the process can
//! run as a member or as a replica.

use std::pin::Pin;
use std::time::Duration;

use api::cairnpb::Promotion;
use controllers::joining::removed;
use controllers::start::{self, Directory, EtcdFolders, Flags, Step, StepResult};
use datadir::{
    Action, Condition, Contents, Data, DataDir, Listing, MemberState, Replacement, ReplicaStage as Stage,
};
use replica::LearnedPeers;

use crate::bootstrap::own_backups::OwnBackups;
use crate::bootstrap::{StartError, conversion, db_hard_link, force_new_cluster, forgotten_force, mismatch};
use crate::calls::members;
use crate::config::{ClusterState, Config};
use crate::controller_host::PeerClient;
use crate::replicas::directory;

/// What a process runs as.
#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    /// A member, with its promotion if it was a replica before.
    Member(Option<Promotion>),
    /// A replica.
    Replica {
        /// The URLs of other processes that the replica has learned in earlier runs.
        learned: LearnedPeers,
        /// Whether this machine was a member until its cluster handed over.
        was_member: bool,
    },
}

/// A step that may wait for other machines indefinitely.
pub type Waiting<'a> = Pin<Box<dyn Future<Output = Result<(), StartError>> + Send + 'a>>;

/// What a start needs from the program that runs it: ports, discovery and signals. The default methods suit a
/// program that lists all members in its settings.
pub trait Launcher {
    /// Finds the cluster of a machine without data, and enters its members in `config`.
    fn search(&mut self, config: &mut Config) -> Result<StepResult, StartError> {
        Ok(config.cluster_state.into())
    }

    /// Requests the repair of this member from its cluster. If the repair is granted, enters the members in
    /// `config`.
    fn repair(&mut self, _config: &mut Config) -> Result<StepResult, StartError> {
        Ok(StepResult::RepairBlocked)
    }

    /// Tries once to restore the newest backup, and pauses after a failure. Returns `Some` only if there are
    /// no backups.
    fn restore(&mut self, _config: &Config) -> Result<Option<StepResult>, StartError> {
        Err(StartError::Cluster(
            "an embedded member cannot restore a backup at startup; restore the data directory before you \
             start the member"
                .to_owned(),
        ))
    }

    /// Logs that no machine has the cluster, and pauses.
    fn await_cluster(&mut self, _config: &Config) -> Result<(), StartError> {
        Err(StartError::Cluster(
            "this embedded member has no data and found no running cluster, and it cannot wait for one; \
             start the cluster first"
                .to_owned(),
        ))
    }

    /// Logs what the member waits for, and why the backups keep it from creating a cluster. Then pauses.
    fn await_backups(&mut self, _config: &Config, _what: &str, reason: &str) -> Result<(), StartError> {
        Err(StartError::Cluster(reason.to_owned()))
    }

    /// The ports for peers, if they are open yet.
    fn peer_listeners(&self) -> &[tls::Listener] {
        &[]
    }

    /// Runs a step until it finishes, or until the program gets a signal to exit.
    fn wait(&mut self, step: Waiting<'_>) -> Result<(), StartError> {
        members::wait(step).expect("the system can start a thread")
    }

    /// Called before each step.
    fn begin(&mut self, _step: Step) {}
}

/// The launcher of a program that embeds a member.
pub struct Embedded;

impl Launcher for Embedded {}

impl From<ClusterState> for StepResult {
    fn from(state: ClusterState) -> StepResult {
        match state {
            ClusterState::New => StepResult::NoCluster,
            ClusterState::Existing => StepResult::Admitted,
        }
    }
}

/// Brings the data directory into the role that it has with these settings.
///
/// # Errors
/// The directory does not fit the settings, the other machines refuse, or the disk has failed.
pub fn prepare(config: &mut Config, launcher: &mut dyn Launcher) -> Result<Role, StartError> {
    conversion::recover(&config.dir())?;
    sync_names(&config.dir())?;
    let mut is_first_start = !contents(&config.dir())?.has_started();
    // The value of `--initial-cluster-state` is saved here, because a search overwrites `cluster_state` with
    // its result.
    let is_existing = config.cluster_state == ClusterState::Existing;
    let mut result = None;
    let mut own_backups = OwnBackups::default();
    loop {
        let (found, state) = read(config)?;
        let step = start::next_step(&found, Flags { is_existing, ..flags(config) }, result.as_ref());
        if let Some(Err(denied)) = step.needs(flags(config)).map(|action| state.permits(action)) {
            return Err(mismatch::denied(&config.dir(), &denied));
        }
        let replica = || state.role.replica.clone().expect("only a replica takes this step");
        // The ID of the removed member whose data are in the directory.
        let predecessor = || found.predecessor.expect("only a removed member takes this step");
        launcher.begin(step);
        if matches!(step, Step::Bootstrap | Step::Join | Step::Resume | Step::Follow) {
            // The process is about to run, so the record that blocks `--restore-if-empty` is obsolete. Errors
            // are ignored, because opening the member reports a failing disk.
            let dir = config.dir();
            let _ = dir.update(|state| state.operations.held_restore = None);
            // Records that the member was created in the directory that its settings name.
            if is_first_start && config.directory_warning.is_none() {
                let _ = dir
                    .create()
                    .and_then(|()| dir.update(|state| state.deployment.is_named_by_settings = true));
            }
        }
        if matches!(step, Step::Bootstrap | Step::Join) && config.dir().create().is_ok() {
            // Records the `--rejoin-token` with which this machine becomes a member. After a removal, only a
            // start with another token joins again.
            removed::record_membership(&config.dir(), &config.duties.rejoin_token);
        }
        match step {
            Step::Repair => {
                result = Some(launcher.repair(config)?);
                if result == Some(StepResult::Admitted) {
                    // A promoted replica may still have its outdated `--replica-of`. The repair has moved the
                    // record of that promotion aside with the data, so the flag's value is recorded again as
                    // outdated.
                    directory::keep_former_sources(config)?;
                }
            }
            Step::Search => result = Some(launcher.search(config)?),
            Step::SearchWithData => {
                let ports = share(launcher.peer_listeners());
                launcher.wait(Box::pin(responding(&ports, directory::check_join(config, &replica()))))?;
                result = Some(launcher.search(config)?);
            }
            // The directory holds a removed member. Once the cluster confirms the removal, this machine
            // searches for the cluster, to join it as a new member.
            Step::SearchAsSuccessor => {
                let peers = PeerClient::of(config);
                result =
                    Some(match members::wait(removed::is_confirmed(&peers, &config.duties, predecessor())) {
                        Some(true) => launcher.search(config)?,
                        _ => StepResult::NoCluster,
                    });
            }
            Step::SetAside => set_aside(&config.dir(), predecessor())?,
            Step::Restore => result = launcher.restore(config)?,
            Step::AwaitCluster => {
                launcher.await_cluster(config)?;
                result = None;
            }
            Step::ReadBackups => {
                let ports = share(launcher.peer_listeners());
                launcher.wait(Box::pin(responding(&ports, async {
                    result = Some(own_backups.check(config).await?);
                    Ok(())
                })))?;
            }
            Step::AwaitRestore | Step::AwaitBackups => {
                match &result {
                    Some(StepResult::OwnBackups(reason)) => {
                        launcher.await_backups(config, "a restore", reason)?
                    }
                    Some(StepResult::UnreadableBackups(error)) => {
                        launcher.await_backups(config, "the backups", &unreadable_backups(error))?;
                    }
                    _ => unreachable!("only these lead here"),
                }
                // A `result` of `None` repeats the search for the cluster. That is done only with `--join`:
                // no other kind of search can find something new, and a discovery service accepts a member
                // only once. There is no search while a restore is running.
                let searches = !config.duties.join.is_empty() && !contents(&config.dir())?.is_restoring;
                result = (!searches).then_some(StepResult::NoCluster);
            }
            Step::CheckForceFlag => {
                let ports = share(launcher.peer_listeners());
                let forced_at = state.operations.forced_at.clone().unwrap_or_default();
                launcher.wait(Box::pin(forgotten_force::check(config, forced_at, ports)))?;
                result = Some(if config.duties.is_force_ignored {
                    StepResult::Admitted
                } else {
                    StepResult::NoCluster
                });
            }
            Step::Force => {
                force_new_cluster::run(config, launcher.peer_listeners())?;
                result = Some(StepResult::Forced);
            }
            // A script has emptied etcd's folders in the data directory, so the database is moved aside too.
            Step::Empty => {
                db_hard_link::empty(config)?;
                is_first_start = true;
                // That script will look for etcd's `snap/db` again. With this setting, the member provides
                // the file as a hard link.
                config.is_named_etcd = true;
            }
            Step::AdoptCopy => db_hard_link::adopt_copy(config)?,
            Step::Convert => conversion::take_over(config)?,
            Step::Fetch => {
                let moved_to = if let Some(StepResult::Moved(urls)) = &result { &urls[..] } else { &[] };
                let ports = share(launcher.peer_listeners());
                launcher.wait(Box::pin(responding(
                    &ports,
                    directory::fetch_data(config, state.role.replica.as_ref(), moved_to),
                )))?;
            }
            Step::BeginLog => directory::begin_following(config, replica())?,
            Step::Promote => {
                directory::promote(config, replica())?;
                // The promoted replica elects itself at once: its cluster has never had another member, and
                // clients are waiting.
                config.duties.lone_start_delay = Duration::ZERO;
            }
            Step::JoinWithData => directory::join_with_data(config, &replica())?,
            Step::Retire => directory::retire(config)?,
            Step::Bootstrap | Step::Join | Step::Resume => return Ok(as_member(config, &state)),
            Step::Follow => {
                return Ok(Role::Replica { learned: replica().learned, was_member: found.was_member });
            }
            Step::Refuse(why) => return Err(mismatch::explain(config, why, found.is_member(flags(config)))),
        }
    }
}

/// Syncs the `member` directory, so that the state on which this start acts is durable. A process that was
/// killed may have left its last change unsynced.
fn sync_names(dir: &DataDir) -> Result<(), StartError> {
    if dir.list(dir.member())?.is_empty() || planted::is("killed-change-stays-unsynced") {
        return Ok(());
    }
    dir.disk().sync_dir(dir.member()).map_err(|error| StartError::Io(dir.member().to_owned(), error))
}

fn unreadable_backups(error: &str) -> String {
    format!(
        "this member has no data, and --backup-url may have backups of its cluster, but cannot be read: \
         {error}. To create an empty cluster without reading them, add --ignore-unreadable-backups"
    )
}

/// Duplicates the listeners, so that a step can accept connections on them without closing them afterwards.
fn share(ports: &[tls::Listener]) -> Vec<tls::Listener> {
    ports.iter().filter_map(|port| port.share().ok()?).collect()
}

/// Runs `step`, and meanwhile responds on the peer ports that this process is not a member yet. Other
/// machines treat that response like no response.
pub async fn responding<T>(ports: &[tls::Listener], step: impl Future<Output = T>) -> T {
    let mut responders = tokio::task::JoinSet::new();
    for port in share(ports) {
        responders
            .spawn(peer::respond_to_all(port, || r#"{"message":"this process is not a member yet"}"#.into()));
    }
    step.await
}

/// Moves the data of the removed member `id` aside.
fn set_aside(dir: &DataDir, id: u64) -> Result<(), datadir::Error> {
    let _lock = dir.lock()?;
    let kept = dir.stage(Replacement::Removal(id))?.commit()?;
    tracing::warn!(
        "removed-member-id" = format!("{id:x}"),
        path = %kept.member.display(),
        "moved the data of a removed member aside, because this machine joins as a new member"
    );
    Ok(())
}

/// Whether a repair can overcome this error of a start. If it can, the repair is recorded, so that the next
/// start requests it.
pub fn repair_after(config: &Config, error: &StartError) -> bool {
    let found = || read(config).ok();
    match error {
        // A member that was removed as a step of its own repair continues with that repair.
        StartError::Removed(_) => found().is_some_and(|(found, _)| found.is_repairing),
        _ => {
            let may_be_repaired = |(found, state): (Directory, MemberState)| {
                found.is_member(flags(config)) && state.permits(Action::Repair).is_ok()
            };
            error.is_damage()
                && found().is_some_and(may_be_repaired)
                && crate::repair::begin_repair(config, &error.to_string())
        }
    }
}

fn as_member(config: &mut Config, state: &MemberState) -> Role {
    let identity = &state.identity;
    if let Some(password) = &mut config.root_password {
        // A member counts as the creator of its cluster if it began empty or was restored. Only a restore
        // sets `log_id`.
        password.created_cluster = identity.began_empty || identity.log_id.is_some();
    }
    let promotion = match state.role.replica.as_ref().map(|record| &record.stage) {
        Some(&Stage::Promoted { is_planned, last_revision, first_revision, age, .. }) => {
            let peer_urls = config.duties.peer_urls.clone();
            let is_failover = identity.origin.failover.is_some_and(|failover| failover.successor.is_some());
            Some(Promotion { is_planned, last_revision, age, first_revision, peer_urls, is_failover })
        }
        _ => None,
    };
    if !config.replica_of.is_empty() {
        tracing::warn!(
            "this replica has been promoted to a member, so --replica-of is ignored; remove the flag"
        );
        if promotion.is_some() {
            // `--join` is ignored too, because it may list the machines of the former source cluster.
            config.duties.join.clear();
        }
    }
    Role::Member(promotion)
}

fn flags(config: &Config) -> Flags<'_> {
    Flags {
        replica_of: &config.replica_of,
        has_join: !config.duties.join.is_empty(),
        force_new_cluster: config.duties.force_new_cluster,
        is_existing: config.cluster_state == ClusterState::Existing,
        no_takeover: config.no_takeover,
        restore_if_empty: config.restore_if_empty,
        has_backup_url: config.backup.is_some(),
        allow_empty_start: config.allow_empty_start,
        // Whether this machine is not the first one in `--join`.
        is_after_first: config
            .duties
            .join
            .first()
            .is_some_and(|first| !config.duties.peer_urls.contains(first)),
    }
}

/// Reads the data directory.
fn read(config: &Config) -> Result<(Directory, MemberState), StartError> {
    let dir = config.dir();
    mismatch::check_is_directory(&dir)?;
    let state = dir.state()?;
    // A role that cannot be read is an error at once, because every step depends on the role.
    if let Err(denied) = state.permits(Action::Repair)
        && matches!(denied.condition, Condition::DamagedRole | Condition::Inaccessible)
    {
        return Err(mismatch::denied(&dir, &denied));
    }
    let Contents { data, is_restoring, .. } = contents(&dir)?;
    let folders = EtcdFolders::of(&dir, &state, data)?;
    if folders == EtcdFolders::Unchanged {
        mismatch::check_is_ours(&dir)?;
    }
    let replica = state.role.replica.as_ref();
    // A value of `--replica-of` that is outdated, because this replica has become a member.
    let former_sources = match replica.map(|record| &record.stage) {
        Some(Stage::Promoted { sources, .. }) => sources.clone(),
        _ => state.role.former_sources.clone(),
    };
    let directory = Directory {
        data,
        folders,
        is_restoring,
        role: state.role.kind(),
        was_member: replica.is_some_and(|record| record.was_member),
        has_handed_over: state.role.handed_over.is_some(),
        was_forced: state.operations.forced_at.is_some(),
        // A forced start has yet to raise the revision above the revisions of the old cluster.
        must_raise: state.operations.raise.is_some(),
        is_repairing: controllers::repair::rejoin::is_repairing(config, &config.duties),
        predecessor: removed::predecessor(&state, &config.duties.rejoin_token),
        former_sources,
    };
    Ok((directory, state))
}

/// Lists a data directory for a start. If the file names leave open whether the database was ever used, this
/// also checks whether it has applied entries.
///
/// # Errors
/// A directory cannot be read.
pub fn listing(dir: &DataDir) -> Result<Listing, datadir::Error> {
    let mut listing = dir.listing()?;
    let Contents { data, was_used, is_being_replaced, .. } = listing.contents();
    if data == Data::Unused && !is_being_replaced || data == Data::Complete && !was_used {
        listing.has_applied = dir.has_applied_entries();
    }
    Ok(listing)
}

pub(crate) fn contents(dir: &DataDir) -> Result<Contents, StartError> {
    Ok(listing(dir)?.contents())
}
