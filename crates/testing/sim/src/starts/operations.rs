//! What an operator does to a data directory, and what must hold afterwards.

use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use apply::Member;
use datadir::{DataDir, Fact, FileSystem as _, Outdated, RepairRecord, RepairStage, ReplicaStage, RoleKind};
use migrate::RestoredMember;
use server::Config;
use testkit::Random;
use wal::Disk as _;

use super::Failure;
use super::machine::{AWAY, Machine, Process, files_in, start};
use super::member::Running;
use super::peers::{Peers, member};

/// Fails with a message unless a condition holds.
macro_rules! check {
    ($condition:expr, $($message:tt)*) => {
        if !$condition {
            return Err(format!($($message)*).into());
        }
    };
}

/// One thing that an operator does to a stopped member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Moves the member away, and restores an earlier snapshot.
    Restore,
    /// Exports the member for etcd, and starts Cairn on the result.
    Convert,
    /// Forces one of three voters whose peers are lost, and forgets the flag while the cluster grows again.
    Force,
    /// Forces one of three voters beside its running cluster.
    ForceBesideLeader,
    /// Looks at one of three voters as at a copy, and then runs it as the member with a damaged state file.
    LookAndRun,
    /// Makes the member a replica after a handover, and promotes that.
    Promote,
    /// Lets one of three voters repair itself.
    Repair,
    /// Empties `member/snap` and the WAL.
    Empty,
    /// Puts back an earlier copy of `member/snap` and the WAL, which may be of another history.
    PutBack,
    /// Starts the member while the disk of its WAL is not mounted.
    Unmount,
    /// Starts the member with the WAL of another history.
    MixHistories,
}

impl Operation {
    /// All of them.
    pub const ALL: [Operation; 11] = [
        Operation::Restore,
        Operation::Convert,
        Operation::Force,
        Operation::ForceBesideLeader,
        Operation::LookAndRun,
        Operation::Promote,
        Operation::Repair,
        Operation::Empty,
        Operation::PutBack,
        Operation::Unmount,
        Operation::MixHistories,
    ];
}

/// What the member must have.
#[derive(Clone, Debug, Default)]
struct Expected {
    keys: Vec<u64>,
    /// Its revision is at least this.
    revision: i64,
}

/// A copy of a stopped member.
#[derive(Clone)]
struct Backup {
    expected: Expected,
    snapshot: Vec<u8>,
    database: Vec<u8>,
    wal: Vec<(PathBuf, Vec<u8>)>,
}

/// The machine, and what is known about it.
#[derive(Clone)]
pub(super) struct World {
    pub(super) machine: Machine,
    random: Random,
    expected: Expected,
    backups: Vec<Backup>,
    /// The IDs of the members 2 and 3 are never used twice.
    next_id: u64,
}

fn forced(mut config: Config) -> Config {
    config.duties.force_new_cluster = true;
    config
}

fn write_file(process: &Process, path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    process.tree.create_dir_all(path.parent().expect("a file has a directory"))?;
    let _ = process.tree.remove(path);
    Ok(process.tree.create(path)?.write_at(bytes, 0)?)
}

fn remove_files(process: &Process, dir: &Path) -> Result<(), Failure> {
    Ok(files_in(process, dir).iter().try_for_each(|file| process.tree.remove(file))?)
}

/// The segments of the WAL, by name.
fn read_wal(process: &Arc<Process>) -> Result<Vec<(PathBuf, Vec<u8>)>, Failure> {
    let read = |path: PathBuf| {
        Ok((PathBuf::from(path.file_name().expect("it has a name")), process.tree.read(&path)?))
    };
    files_in(process, process.dir().wal()).into_iter().map(read).collect()
}

fn replace_wal(process: &Arc<Process>, segments: &[(PathBuf, Vec<u8>)]) -> Result<(), Failure> {
    let dir = process.dir();
    remove_files(process, dir.wal())?;
    segments.iter().try_for_each(|(name, bytes)| write_file(process, &dir.wal().join(name), bytes))
}

/// True if a database in or below `dir` has these bytes.
fn keeps(process: &Process, dir: &Path, database: &[u8]) -> bool {
    let paths = process.tree.list(dir).unwrap_or_default().into_iter().map(|name| dir.join(name));
    paths.into_iter().any(|path| match path.ends_with("cairn.redb") {
        true => process.tree.read(&path).is_ok_and(|bytes| bytes == database),
        false => keeps(process, &path, database),
    })
}

impl World {
    /// A machine whose member has run twice: once in a history that was given up, and once in the present
    /// one.
    pub(super) fn new(machine: Machine, random: Random) -> Result<World, Failure> {
        let mut world =
            World { machine, random, expected: Expected::default(), backups: Vec::new(), next_id: 2 };
        world.serve()?;
        world.move_away()?;
        world.expected = Expected::default();
        world.serve()?;
        Ok(world)
    }

    pub(super) fn operate(&mut self, operation: Operation) -> Result<(), Failure> {
        match operation {
            Operation::Restore => self.restore(),
            Operation::Convert => self.convert(),
            Operation::Force => self.force(),
            Operation::ForceBesideLeader => self.force_beside_leader(),
            Operation::LookAndRun => self.look_and_run(),
            Operation::Promote => self.promote(),
            Operation::Repair => self.repair(),
            Operation::Empty => self.empty(),
            Operation::PutBack => self.put_back(),
            Operation::Unmount => self.unmount(),
            Operation::MixHistories => self.mix_histories(),
        }?;
        self.machine.peers = Peers::Lost;
        self.serve()
    }

    /// Starts the member without faults, checks its data, and passes it to `work`.
    fn with_member<T>(
        &mut self,
        work: impl FnOnce(&mut Running) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Expected { keys, revision } = &self.expected;
        self.machine.quietly(|process| {
            let mut member = Running::new(start(&process.config())?)?;
            check!(
                member.keys() == *keys,
                "the member has the keys {:x?} instead of {keys:x?}",
                member.keys()
            );
            check!(member.revision() >= *revision, "the revision {} is below {revision}", member.revision());
            work(&mut member)
        })
    }

    /// Checks the member, writes keys of which the database gets only some, and makes a backup.
    fn serve(&mut self) -> Result<(), Failure> {
        let mut keys = || Vec::from_iter((0..1 + self.random.below(3_u64)).map(|_| self.random.next_u64()));
        let flushed = keys();
        let logged = keys();
        let (snapshot, revision) = self.with_member(|member| {
            member.put(&flushed)?;
            Ok((member.snapshot()?, member.revision()))
        })?;
        self.expected.keys.extend(flushed);
        self.expected.revision = revision;
        let copy =
            |process: &Arc<Process>| Ok((process.tree.read(&process.dir().database())?, read_wal(process)?));
        let (database, wal) = self.machine.quietly(copy)?;
        self.backups.push(Backup { expected: self.expected.clone(), snapshot, database, wal });
        self.expected.revision =
            self.with_member(|member| member.put(&logged).map(|()| member.revision()))?;
        self.expected.keys.extend(logged);
        Ok(())
    }

    /// Starts the member with faults, and with these settings.
    fn start(&mut self, settings: impl Fn(Config) -> Config) -> Result<(), Failure> {
        self.machine.run(|process| Ok(start(&settings(process.config())).map(drop)?))
    }

    fn start_is_refused(&mut self, settings: impl Fn(Config) -> Config, reason: &str) -> Result<(), Failure> {
        let refusal = self.start(settings).err().map(|error| error.to_string());
        check!(
            refusal.as_ref().is_some_and(|text| text.contains(reason)),
            "{refusal:?} is no refusal with {reason:?}"
        );
        Ok(())
    }

    fn with_dir<T>(
        &mut self,
        work: impl FnOnce(&DataDir) -> Result<T, datadir::Error>,
    ) -> Result<T, Failure> {
        self.machine.quietly(|process| Ok(work(&process.dir())?))
    }

    fn any_backup(&mut self) -> Backup {
        self.backups[self.random.below(self.backups.len())].clone()
    }

    /// Moves the data directory and a separate WAL to another disk.
    fn move_away(&mut self) -> Result<(), Failure> {
        let name = self.random.next_u64();
        self.machine.quietly(|process| {
            let dir = process.dir();
            for (kind, path) in
                dir.separate_wal()?.map(|wal| ("wal", wal)).into_iter().chain([("data", dir.root().into())])
            {
                process.tree.rename(&path, &Path::new(AWAY).join(format!("{kind}-{name}")))?;
            }
            Ok(())
        })
    }

    /// Adds voters until there are three. Returns the cluster's ID and the member's.
    fn grow(&mut self) -> Result<(u64, u64), Failure> {
        let others = [2, 3].map(|number| Member { id: self.next_id + number, ..member(number) });
        self.next_id += 2;
        self.with_member(|running| {
            if running.voters() == 1 {
                running.add(&others)?;
            }
            Ok((running.0.stored.cluster_id, running.0.stored.id))
        })
    }

    /// Marks the machine as one that requires signatures, runs `operation`, and checks that it still does.
    fn keeping_the_secret(
        &mut self,
        operation: impl FnOnce(&mut World) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.with_dir(|dir| dir.update(|state| state.deployment.requires_signatures = true))?;
        operation(self)?;
        check!(
            self.with_dir(DataDir::state)?.deployment.requires_signatures,
            "the member accepts unsigned requests"
        );
        Ok(())
    }

    /// Runs `operation`, and checks that the present database is still somewhere in the data directory.
    fn keeping_the_database(
        &mut self,
        operation: impl FnOnce(&mut World) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let database = self.machine.quietly(|process| Ok(process.tree.read(&process.dir().database())?))?;
        operation(self)?;
        let is_kept = self.machine.quietly(|process| Ok(keeps(process, process.dir().root(), &database)))?;
        check!(is_kept, "the replaced database was not kept");
        Ok(())
    }

    fn restore(&mut self) -> Result<(), Failure> {
        let backup = self.any_backup();
        let old_wal = self.machine.quietly(read_wal)?;
        let mut before = self.machine.clone();
        self.move_away()?;
        self.machine.run(|process| {
            let dir = process.dir();
            dir.recover()?;
            if dir.contents()?.has_member() {
                return Ok(());
            }
            let staged = dir.stage_restore()?;
            let restored = RestoredMember { id: 1, cluster_id: 1, ..RestoredMember::default() };
            migrate::write_restored(staged.dir(), restored, backend::Options::sequential(), |backend| {
                let founded = apply::restore(&backend, Cursor::new(&backup.snapshot), &[member(1)], None)?;
                Ok::<_, Failure>((founded.meta.clone(), founded.open(backend, None)?))
            })?;
            Ok(staged.commit()?)
        })?;
        self.expected = backup.expected;
        self.start_with_wal(&old_wal)?;
        let restored = self.machine.quietly(|process| Ok(process.tree.read(&process.dir().database())?))?;
        before.quietly(|process| {
            let dir = process.dir();
            process.tree.remove(&dir.database())?;
            write_file(process, &dir.etcd_database(), &restored)?;
            check!(start(&process.config()).is_err(), "a restored snap/db has started with the old WAL");
            Ok(())
        })?;
        self.start(|config| config)
    }

    /// Checks on a copy of the machine that the database does not start with this WAL of another history.
    fn start_with_wal(&mut self, wal: &[(PathBuf, Vec<u8>)]) -> Result<(), Failure> {
        self.machine.clone().quietly(|process| {
            replace_wal(process, wal)?;
            check!(
                start(&process.config()).is_err(),
                "the database has started with the WAL of another history"
            );
            Ok(())
        })
    }

    fn mix_histories(&mut self) -> Result<(), Failure> {
        let mut other = self.clone();
        other.machine.image = crate::Image::default();
        other.expected = Expected::default();
        other.random = Random::new(self.random.next_u64());
        // Its log must reach the index of this member's database.
        let keys = Vec::from_iter((0..80).map(|_| other.random.next_u64()));
        other.with_member(|member| member.put(&keys))?;
        let wal = other.machine.quietly(read_wal)?;
        self.start_with_wal(&wal)
    }

    fn convert(&mut self) -> Result<(), Failure> {
        self.machine.run(|process| {
            Ok(migrate::export_in_place(&process.dir(), Default::default(), &mut |_, _, _| {}).map(drop)?)
        })?;
        self.start(|config| config)
    }

    fn force(&mut self) -> Result<(), Failure> {
        self.grow()?;
        let has_lost_entries = self.random.one_in(2);
        let outdated = self.random.one_in(2).then_some(Outdated::OldImage);
        self.with_dir(|dir| {
            dir.update(|state| {
                (state.distrust.has_lost_entries, state.distrust.outdated) = (has_lost_entries, outdated)
            })
        })?;
        self.start(forced)?;
        self.expected.revision += 500_000_000;
        let others = [2, 3].map(|number| Member { id: self.next_id + number, ..member(number) });
        self.next_id += 2;
        self.machine.quietly(|process| {
            let mut member = Running::new(start(&forced(process.config()))?)?;
            check!(member.voters() == 1, "the forced member has {} voters", member.voters());
            check!(member.0.state.permits(datadir::Action::Vote).is_ok(), "the forced member does not vote");
            member.add(&others)
        })?;
        self.start(forced)?;
        check!(self.with_member(|member| Ok(member.voters()))? == 3, "a used flag has removed voters");
        Ok(())
    }

    fn force_beside_leader(&mut self) -> Result<(), Failure> {
        let (cluster_id, _) = self.grow()?;
        let (index, term) = self.with_member(|member| Ok(member.0.stored.machine.applied()))?;
        self.machine.peers = Peers::Running(Box::new(server::Log {
            id: 2,
            cluster_id,
            last_term: term.0,
            last_index: index.0,
            committed: index.0,
            revision: self.expected.revision,
            ..server::Log::default()
        }));
        self.start_is_refused(forced, "its cluster has a leader")?;
        let found = self.with_member(|member| Ok((member.voters(), member.revision())))?;
        check!(
            found == (3, self.expected.revision),
            "a refused start has left voters and revision {found:?}"
        );
        Ok(())
    }

    fn look_and_run(&mut self) -> Result<(), Failure> {
        self.grow()?;
        let look = |config| {
            let mut config = Config { peer_ports: vec![12380], ..forced(config) };
            config.duties.peer_urls = server::ControllerSettings::default().peer_urls;
            config
        };
        self.start(look)?;
        let revision = self.expected.revision;
        self.machine.quietly(|process| {
            let copy = Running::new(start(&look(process.config()))?)?;
            check!(copy.revision() == revision, "a look at a copy has raised its revision");
            drop(copy);
            write_file(process, &process.dir().member().join("raise-revision"), b"damaged")
        })?;
        self.expected.revision += 500_000_000;
        self.start(|config| config)
    }

    fn promote(&mut self) -> Result<(), Failure> {
        let source = format!("http://127.0.0.9:{}", self.next_id);
        self.next_id += 1;
        let following = |config| Config { replica_of: vec![source.clone()], ..config };
        let incarnation = self.random.next_u64();
        self.keeping_the_secret(|world| {
            world.with_dir(|dir| {
                dir.update(|state| {
                    state.role.handed_over = Some(7);
                    state.distrust.differs_from_majority = true;
                })
            })?;
            world.start(following)?;
            let state = world.with_dir(DataDir::state)?;
            check!(state.role.kind() == RoleKind::Following, "the member has become {:?}", state.role);
            check!(state.permits(datadir::Action::Serve).is_ok(), "the replica is distrusted: {state:?}");
            let stage = ReplicaStage::Promoting { incarnation, age: 0, failover: None, catch_up: None };
            world.with_dir(|dir| {
                dir.update(|state| state.role.replica.as_mut().map(|record| record.stage = stage))
            })?;
            world.start(following)
        })?;
        let state = self.with_dir(DataDir::state)?;
        check!(state.role.kind() == RoleKind::Promoted, "the replica has become {:?}", state.role);
        check!(
            state.identity.origin.state == Some(format!("{incarnation:016x}")),
            "it has {:?}",
            state.identity
        );
        self.expected.revision += 500_000_000;
        Ok(())
    }

    fn repair(&mut self) -> Result<(), Failure> {
        let (cluster_id, id) = self.grow()?;
        let successor = self.next_id + 1_000;
        self.next_id += 1;
        self.machine.peers = Peers::Repairing { cluster_id, successor };
        let record = RepairRecord {
            cluster: cluster_id,
            member: id,
            peer_urls: member(1).peer_urls,
            others: [member(2).peer_urls, member(3).peer_urls].concat(),
            voters: 3,
            ..RepairRecord::default()
        };
        let loses_wal = self.random.one_in(2);
        self.machine.quietly(|process| {
            let dir = process.dir();
            dir.update(|state| state.operations.set_repair(record))?;
            // A repair names what it keeps by the second in which it begins.
            for name in dir.list(dir.root())?.iter().filter(|name| name.starts_with("member-damaged-")) {
                process.tree.remove_all(&dir.root().join(name))?;
            }
            for name in dir.list(dir.wal())?.iter().filter(|name| name.starts_with("damaged-")) {
                process.tree.remove_all(&dir.wal().join(name))?;
            }
            if loses_wal {
                remove_files(process, dir.wal())
            } else {
                write_file(process, &dir.path_of(Fact::Outdated), b"")
            }
        })?;
        let repairing = |mut config: Config| {
            config.duties.auto_repair = true;
            config
        };
        self.keeping_the_secret(|world| world.keeping_the_database(|world| world.start(repairing)))?;

        // The leader sends its log to the successor.
        let keys = std::mem::take(&mut self.expected).keys;
        self.with_member(|running| {
            check!(
                running.0.stored.id == successor,
                "the repaired member has the ID {}",
                running.0.stored.id
            );
            running.add(&[Member { id: successor, ..member(1) }])?;
            running.put(&keys)
        })?;
        self.expected.keys = keys;
        self.with_dir(|dir| {
            dir.update(|state| {
                let mut record = state.operations.repair();
                record.last.iter_mut().for_each(|last| last.stage = RepairStage::Done);
                state.operations.set_repair(record);
            })
        })
    }

    fn has_db_hard_link(&mut self) -> Result<bool, Failure> {
        self.with_dir(|dir| Ok(dir.has_db_hard_link()))
    }

    fn empty(&mut self) -> Result<(), Failure> {
        let has_db_hard_link = self.has_db_hard_link()?;
        let wal = self.machine.quietly(read_wal)?;
        self.machine.quietly(|process| {
            remove_files(process, &process.dir().snapshots())?;
            remove_files(process, process.dir().wal())
        })?;
        if !has_db_hard_link {
            self.start_is_refused(|config| config, "holds no write-ahead log")?;
            return self.machine.quietly(|process| replace_wal(process, &wal));
        }
        self.expected = Expected::default();
        self.keeping_the_database(|world| world.start(|config| config))
    }

    fn put_back(&mut self) -> Result<(), Failure> {
        let backup = self.any_backup();
        let is_other_state =
            self.backups.last().is_some_and(|last| last.expected.keys != backup.expected.keys);
        self.machine.quietly(|process| {
            let dir = process.dir();
            remove_files(process, &dir.snapshots())?;
            write_file(process, &dir.etcd_database(), &backup.database)?;
            replace_wal(process, &backup.wal)
        })?;
        self.expected = backup.expected;
        match is_other_state {
            true => self.keeping_the_database(|world| world.start(|config| config)),
            false => self.start(|config| config),
        }
    }

    fn unmount(&mut self) -> Result<(), Failure> {
        if !self.machine.layout.has_wal_dir {
            return Ok(());
        }
        let away = Path::new(AWAY).join("unmounted");
        let removes_link = self.random.one_in(2);
        self.machine.quietly(|process| {
            let dir = process.dir();
            process.tree.rename(dir.wal(), &away)?;
            // The mount point stays if the WAL is at the top of its disk.
            if removes_link {
                remove_files(process, &dir.snapshots())
            } else {
                Ok(process.tree.create_dir(dir.wal())?)
            }
        })?;
        self.start_is_refused(|config| config, "holds no write-ahead log")?;
        self.machine.quietly(|process| Ok(process.tree.rename(&away, process.dir().wal())?))
    }
}
