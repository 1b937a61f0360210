//! The machine of a simulated start: its disk, its settings, and the faults that interrupt a procedure.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use datadir::{DataDir, FileSystem};
use futures_util::FutureExt as _;
use http::{Request, Response};
use peer::client::ClientError;
use server::{Config, ControllerSettings, Launcher, Opened, Simulation, StartError, StepResult};
use testkit::Random;

use super::Failure;
use super::peers::{self, Peers};
use crate::tree::{Renames, Tree};
use crate::{CrashPoint, Disk, DiskFailure, Image};

/// The disks: for the data directory, for a separate WAL, and for what the operator moves away.
const VOLUMES: &[&str] = &["/simulated-data", "/simulated-wal", AWAY];
pub(super) const AWAY: &str = "/simulated-attic";

/// How a machine is set up.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) has_wal_dir: bool,
    is_named_etcd: bool,
    renames: Renames,
}

/// A way to interrupt a procedure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The power fails, and a random part of the unsynced changes survives.
    PowerCut,
    /// One call to the disk fails.
    Error,
    /// The process is killed, and its unsynced changes stay in the page cache.
    Kill,
}

/// Which procedures are interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Faults {
    None,
    /// Each one, up to twice.
    Random,
    /// One, at this step. The steps count on through the following procedures.
    At(Fault, usize),
}

#[derive(Clone)]
pub(super) struct Machine {
    /// The disk between two procedures, with everything durable.
    pub(super) image: Image,
    pub(super) layout: Layout,
    pub(super) peers: Peers,
    pub(super) faults: Faults,
    random: Random,
}

/// One process on the machine.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) tree: Tree,
    peers: Peers,
    layout: Layout,
}

impl Simulation for Process {
    fn file_system(&self) -> Arc<dyn FileSystem> {
        Arc::new(self.tree.clone())
    }

    fn send(&self, url: &str, request: Request<Bytes>) -> Result<Response<Bytes>, ClientError> {
        self.peers.respond(url, &request)
    }
}

impl Process {
    /// The machine's usual settings.
    pub(super) fn config(self: &Arc<Self>) -> Config {
        let own = peers::member(1);
        Config {
            duties: ControllerSettings {
                initial_cluster: [(own.name.clone(), own.peer_urls.clone())].into(),
                name: own.name,
                peer_urls: own.peer_urls,
                ..ControllerSettings::default()
            },
            wal_dir: self.layout.has_wal_dir.then(|| "/simulated-wal/wal".into()),
            is_named_etcd: self.layout.is_named_etcd,
            simulation: Some(self.clone()),
            ..Config::new("/simulated-data/data".into())
        }
    }

    pub(super) fn dir(self: &Arc<Self>) -> DataDir {
        self.config().dir()
    }
}

/// Runs a step that asks other machines. The simulated peers respond at once, and always alike, so a step
/// that has to wait would wait forever. It fails instead.
fn without_waiting<T>(step: impl Future<Output = T>) -> Result<T, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let done = runtime.expect("a runtime without I/O").block_on(async { step.now_or_never() });
    done.ok_or_else(|| StartError::Cluster("the start waits without end".to_owned()))
}

/// The part of a start that the binary adds for a repair.
struct Repairing;

impl Launcher for Repairing {
    fn wait(&mut self, step: server::Waiting<'_>) -> Result<(), StartError> {
        without_waiting(step)?
    }

    fn repair(&mut self, config: &mut Config) -> Result<StepResult, StartError> {
        let granted = without_waiting(server::rejoin(config, Vec::new()))?;
        let Some(cluster) = granted.map_err(|error| StartError::Cluster(error.to_string()))? else {
            return Ok(StepResult::RepairBlocked);
        };
        config.cluster_state = cluster.state;
        config.duties.initial_cluster = cluster.members;
        Ok(cluster.state.into())
    }
}

/// Starts a member or a replica up to the point where its threads would run. Like the binary, it starts again
/// after an error that a repair can overcome.
pub(super) fn start(config: &Config) -> Result<Opened, StartError> {
    let attempt = || {
        let mut config = config.clone();
        server::prepare(&mut config, &mut Repairing)?;
        server::open(&config)
    };
    attempt().or_else(|error| if server::repair_after(config, &error) { attempt() } else { Err(error) })
}

impl Machine {
    pub(super) fn new(random: &mut Random) -> Machine {
        let layout = Layout {
            has_wal_dir: random.one_in(2),
            is_named_etcd: !random.one_in(3),
            renames: random.pick(&[Renames::Exchange, Renames::Exchange, Renames::Plain, Renames::None]),
        };
        let random = Random::new(random.next_u64());
        Machine { image: Image::default(), layout, peers: Peers::default(), faults: Faults::None, random }
    }

    fn process(&self, disk: &Disk) -> Arc<Process> {
        let mut tree = Tree::new(disk.clone(), VOLUMES);
        tree.renames = self.layout.renames;
        Arc::new(Process { tree, peers: self.peers.clone(), layout: self.layout })
    }

    /// Runs something without faults, and syncs the disk afterwards.
    pub(super) fn quietly<T>(
        &mut self,
        work: impl FnOnce(&Arc<Process>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let disk = Disk::new(&self.image);
        let result = work(&self.process(&disk));
        self.image = disk.image();
        result
    }

    /// Runs a procedure with faults, and repeats it until a run has none. Returns the result of that run. If
    /// that is a success, the power fails afterwards, and no unsynced change survives.
    pub(super) fn run(
        &mut self,
        procedure: impl Fn(&Arc<Process>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut disk = Disk::new(&self.image);
        let interruptions = match self.faults {
            Faults::None => 0,
            Faults::Random => self.random.below(3_u64),
            Faults::At(..) => 1,
        };
        for _ in 0..interruptions {
            disk = self.interrupt(disk, &procedure);
        }
        let result = procedure(&self.process(&disk));
        self.image = cut_power(&disk, usize::MAX, || result.is_err());
        result
    }

    /// Runs a procedure until a fault, and returns the disk that the next process finds.
    fn interrupt(&mut self, disk: Disk, procedure: &impl Fn(&Arc<Process>) -> Result<(), Failure>) -> Disk {
        let trial = disk.copy();
        let _ = procedure(&self.process(&trial));
        let steps = |fault| match fault {
            Fault::PowerCut => trial.position() - disk.position(),
            Fault::Error | Fault::Kill => (trial.calls() - disk.calls()) as usize,
        };
        let (fault, step) = match self.faults {
            Faults::At(fault, step) if step >= steps(fault) => {
                self.faults = Faults::At(fault, step - steps(fault));
                return disk;
            }
            Faults::At(fault, step) => {
                self.faults = Faults::None;
                (fault, step)
            }
            Faults::None | Faults::Random => {
                let fault = self.random.pick(&[Fault::PowerCut, Fault::PowerCut, Fault::Error, Fault::Kill]);
                (fault, self.random.below(steps(fault) + 1))
            }
        };
        let failure = match fault {
            Fault::PowerCut => {
                return Disk::new(&cut_power(&trial, disk.position() + step, || self.random.one_in(2)));
            }
            Fault::Error => DiskFailure::Call(step as u64),
            Fault::Kill => DiskFailure::KillInCall(step as u64),
        };
        disk.set_failure(failure);
        let _ = procedure(&self.process(&disk));
        // After a failed sync of the database, only a reboot makes the page cache equal to the disk again.
        if disk.is_cache_stale() {
            Disk::new(&cut_power(&disk, usize::MAX, || false))
        } else {
            disk.restart()
        }
    }
}

/// The disk after a power cut at `position` of its record. `survives` decides for each unsynced change.
fn cut_power(disk: &Disk, position: usize, mut survives: impl FnMut() -> bool) -> Image {
    let mut point = CrashPoint::new(disk);
    while point.position() < position && point.advance() {}
    let kept = Vec::from_iter((0..point.pending()).map(|_| survives()));
    point.image(|change| kept[change])
}

/// The files in a directory, without its subdirectories.
pub(super) fn files_in(process: &Process, dir: &Path) -> Vec<std::path::PathBuf> {
    let names = wal::Disk::list(&process.tree, dir).unwrap_or_default().into_iter();
    let is_file = |path: &std::path::PathBuf| matches!(process.tree.kind(path), Ok(datadir::Kind::File(_)));
    names.map(|name| dir.join(name)).filter(is_file).collect()
}
