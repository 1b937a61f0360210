//! Takes the steps of a start that [`controllers::start`] decides, until the process can run.

use std::pin::Pin;
use std::time::Duration;

use api::cairnpb::Promotion;
use controllers::joining::removed;
use controllers::start::{self, Answer, Directory, EtcdFolders, Flags, Step};
use datadir::{
    Action, Condition, Contents, Data, DataDir, Listing, MemberState, Replacement, ReplicaStage as Stage,
};
use replica::Learned;

use crate::bootstrap::own_backups::OwnBackups;
use crate::bootstrap::{StartError, force_new_cluster, forgotten_force, mismatch, second_name, takeover};
use crate::calls::members;
use crate::config::{ClusterState, Config};
use crate::duty_host::PeerClient;
use crate::replicas::directory;

/// What a process runs as.
#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    /// A member, with the promotion that has made it one.
    Member(Option<Promotion>),
    /// A replica.
    Replica {
        /// What it has learned about other processes.
        learned: Learned,
        /// Its machine was a member until the cluster moved.
        was_member: bool,
    },
}

/// A step that may wait for other machines without a limit.
pub type Waiting<'a> = Pin<Box<dyn Future<Output = Result<(), StartError>> + Send + 'a>>;

/// What a start needs of its program: ports, discovery and signals. The defaults suit one that names all members itself.
pub trait Launcher {
    /// Finds the cluster of a machine without data, and enters its members in `config`.
    fn search(&mut self, config: &mut Config) -> Result<Answer, StartError> {
        Ok(config.cluster_state.into())
    }

    /// Requests the repair. If it is granted, enters the members in `config`.
    fn repair(&mut self, _config: &mut Config) -> Result<Answer, StartError> {
        Ok(Answer::RepairBlocked)
    }

    /// Tries once to restore the newest backup, and pauses after a failure. Returns an answer only if there are no backups.
    fn restore(&mut self, _config: &Config) -> Result<Option<Answer>, StartError> {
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

    /// Logs what the member waits for and why it founds no cluster beside its backups, and pauses.
    fn await_backups(&mut self, _config: &Config, _what: &str, reason: &str) -> Result<(), StartError> {
        Err(StartError::Cluster(reason.to_owned()))
    }

    /// The ports for peers, if they are open yet.
    fn peer_listeners(&self) -> &[tls::Listener] {
        &[]
    }

    /// Runs a step until it ends, or until the program is told to.
    fn wait(&mut self, step: Waiting<'_>) -> Result<(), StartError> {
        members::wait(step).expect("the system can start a thread")
    }

    /// Announces a step.
    fn begin(&mut self, _step: Step) {}
}

/// The launcher of a program that embeds a member.
pub struct Embedded;

impl Launcher for Embedded {}

impl From<ClusterState> for Answer {
    fn from(state: ClusterState) -> Answer {
        match state {
            ClusterState::New => Answer::NoCluster,
            ClusterState::Existing => Answer::Admitted,
        }
    }
}

/// Brings the data directory into the role that it has with these settings.
///
/// # Errors
/// The directory does not fit the settings, the other machines refuse, or the disk has failed.
pub fn prepare(config: &mut Config, launcher: &mut dyn Launcher) -> Result<Role, StartError> {
    takeover::recover(&config.dir())?;
    sync_names(&config.dir())?;
    let mut is_first_start = !contents(&config.dir())?.has_started();
    // A search replaces this setting with its result.
    let is_existing = config.cluster_state == ClusterState::Existing;
    let mut answer = None;
    let mut own_backups = OwnBackups::default();
    loop {
        let (found, state) = read(config)?;
        let step = start::next_step(&found, Flags { is_existing, ..flags(config) }, answer.as_ref());
        if let Some(Err(denied)) = step.needs(flags(config)).map(|action| state.permits(action)) {
            return Err(mismatch::denied(&config.dir(), &denied));
        }
        let replica = || state.role.replica.clone().expect("only a replica takes this step");
        let predecessor = || found.predecessor.expect("only a removed member takes this step");
        launcher.begin(step);
        if matches!(step, Step::Found | Step::Join | Step::Resume | Step::Follow) {
            // An operator has decided, or the machine has found its cluster. Opening the member reports a disk that fails.
            let dir = config.dir();
            let _ = dir.update(|state| state.operations.held_restore = None);
            if is_first_start && config.directory_warning.is_none() {
                let _ = dir
                    .create()
                    .and_then(|()| dir.update(|state| state.deployment.is_named_by_settings = true));
            }
        }
        if matches!(step, Step::Found | Step::Join) && config.dir().create().is_ok() {
            removed::record_membership(&config.dir(), &config.duties.rejoin_token);
        }
        match step {
            Step::Repair => {
                answer = Some(launcher.repair(config)?);
                if answer == Some(Answer::Admitted) {
                    // The record of a promotion was set aside with the data.
                    directory::keep_former_sources(config)?;
                }
            }
            Step::Search => answer = Some(launcher.search(config)?),
            Step::SearchWithData => {
                let ports = share(launcher.peer_listeners());
                launcher.wait(Box::pin(responding(&ports, directory::check_join(config, &replica()))))?;
                answer = Some(launcher.search(config)?);
            }
            Step::SearchAsSuccessor => {
                let peers = PeerClient::of(config);
                answer =
                    Some(match members::wait(removed::is_confirmed(&peers, &config.duties, predecessor())) {
                        Some(true) => launcher.search(config)?,
                        _ => Answer::NoCluster,
                    });
            }
            Step::SetAside => set_aside(&config.dir(), predecessor())?,
            Step::Restore => answer = launcher.restore(config)?,
            Step::AwaitCluster => {
                launcher.await_cluster(config)?;
                answer = None;
            }
            Step::ReadBackups => {
                let ports = share(launcher.peer_listeners());
                launcher.wait(Box::pin(responding(&ports, async {
                    answer = Some(own_backups.check(config).await?);
                    Ok(())
                })))?;
            }
            Step::AwaitRestore | Step::AwaitBackups => {
                match &answer {
                    Some(Answer::OwnBackups(reason)) => {
                        launcher.await_backups(config, "a restore", reason)?
                    }
                    Some(Answer::UnreadableBackups(error)) => {
                        launcher.await_backups(config, "the backups", &unreadable_backups(error))?;
                    }
                    _ => unreachable!("only these lead here"),
                }
                // Only `--join` can find something new, and a discovery service accepts a member once. A restore may be running.
                let searches = !config.duties.join.is_empty() && !contents(&config.dir())?.is_restoring;
                answer = (!searches).then_some(Answer::NoCluster);
            }
            Step::CheckForceFlag => {
                let ports = share(launcher.peer_listeners());
                let forced_at = state.operations.forced_at.clone().unwrap_or_default();
                launcher.wait(Box::pin(forgotten_force::check(config, forced_at, ports)))?;
                answer =
                    Some(if config.duties.is_force_ignored { Answer::Admitted } else { Answer::NoCluster });
            }
            Step::Force => {
                force_new_cluster::run(config, launcher.peer_listeners())?;
                answer = Some(Answer::Forced);
            }
            Step::Empty => {
                second_name::empty(config)?;
                is_first_start = true;
                // The scripts that have emptied the folders look for `snap/db` again.
                config.is_named_etcd = true;
            }
            Step::AdoptCopy => second_name::adopt_copy(config)?,
            Step::TakeOver => takeover::take_over(config)?,
            Step::Fetch => {
                let moved_to = if let Some(Answer::Moved(urls)) = &answer { &urls[..] } else { &[] };
                let ports = share(launcher.peer_listeners());
                launcher.wait(Box::pin(responding(
                    &ports,
                    directory::fetch_data(config, state.role.replica.as_ref(), moved_to),
                )))?;
            }
            Step::BeginLog => directory::begin_following(config, replica())?,
            Step::Promote => {
                directory::promote(config, replica())?;
                // The cluster has never had another member, and clients wait.
                config.duties.lone_start_delay = Duration::ZERO;
            }
            Step::JoinWithData => directory::join_with_data(config, &replica())?,
            Step::Retire => directory::retire(config)?,
            Step::Found | Step::Join | Step::Resume => return Ok(as_member(config, &state)),
            Step::Follow => {
                return Ok(Role::Replica { learned: replica().learned, was_member: found.was_member });
            }
            Step::Refuse(why) => return Err(mismatch::explain(config, why, found.is_member(flags(config)))),
        }
    }
}

/// Makes the state durable on which this start acts. A process that was killed may have left its last change unsynced.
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

fn share(ports: &[tls::Listener]) -> Vec<tls::Listener> {
    ports.iter().filter_map(|port| port.share().ok()?).collect()
}

/// Runs a step that has nothing to say to other machines, and responds on the peer ports meanwhile. They treat that response as
/// they treat silence.
pub async fn responding<T>(ports: &[tls::Listener], step: impl Future<Output = T>) -> T {
    let mut responders = tokio::task::JoinSet::new();
    for port in share(ports) {
        responders
            .spawn(peer::answer_all(port, || r#"{"message":"this process is not a member yet"}"#.into()));
    }
    step.await
}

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

/// True if another start can overcome this error by a repair, which is then recorded.
pub fn repair_after(config: &Config, error: &StartError) -> bool {
    let found = || read(config).ok();
    match error {
        // The log says whether it was removed for its repair.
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
        password.has_founded = identity.began_empty || identity.log_id.is_some();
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
            // These may be the machines of the source's cluster.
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
    // Every step depends on the role.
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
        must_raise: state.operations.raise.is_some(),
        is_repairing: controllers::repair::rejoin::is_repairing(config, &config.duties),
        predecessor: removed::predecessor(&state, &config.duties.rejoin_token),
        former_sources,
    };
    Ok((directory, state))
}

/// Lists a directory for a start. Only the database itself tells whether one without records was used.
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
