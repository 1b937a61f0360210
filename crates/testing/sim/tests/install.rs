//! A follower installs a snapshot, and the power fails at every call, also while an interrupted install is
//! finished. After each crash the member has either the old or the new state, and all acknowledged entries.

use std::error::Error;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::raftpb::ConfChange;
use apply::{Machine, Shared, snapshot};
use backend::{Backend, Options, Storage, Target};
use prost::Message as _;
use raft::{Entry, EntryKind, HardState, Index, SnapshotMeta, Term};
use sim::workload::Workload;
use sim::{CrashPoint, Disk, DiskFailure, Image, Random};
use wal::{Disk as _, Wal};

type Outcome<T> = Result<T, Box<dyn Error>>;

const STORE: &str = "/member/store";
const INCOMING: &str = "/member/store.installing";
const BODIES: &str = "/member/snap";
const LOG: &str = "/member/wal";

/// Everything that the state machine holds.
#[derive(Clone, Debug, PartialEq)]
struct State {
    conf_state: raft::ConfState,
    cluster: apply::Cluster,
    leases: Vec<lease::Stored>,
    hash: mvcc::HashKv,
}

impl State {
    fn of(machine: &Machine, shared: &Shared) -> State {
        State {
            conf_state: machine.conf_state().clone(),
            cluster: (*shared.cluster.get()).clone(),
            leases: shared.lessor.lock().stored(),
            hash: shared.store.hash_kv(0).unwrap(),
        }
    }
}

/// The committed log, the state after each entry, and snapshots of some of these states.
struct Reference {
    log: Vec<Entry>,
    states: Vec<State>,
    snapshots: Vec<(SnapshotMeta, Vec<u8>)>,
}

fn founder(id: u64) -> Arc<[u8]> {
    let peer_urls = vec![format!("http://m{id}:2380")];
    let member = apply::Member { id, peer_urls, ..apply::Member::default() };
    let context = Some(apply::to_json(&member));
    ConfChange { id: None, r#type: Some(0), node_id: Some(id), context }.encode_to_vec().into()
}

impl Reference {
    fn new(seed: u64, length: u64) -> Reference {
        let disk = Disk::new(&Image::default());
        let backend = open_store(&disk).unwrap();
        let (mut machine, shared) = Machine::open(backend.clone(), apply::Options::default()).unwrap();
        let mut reference =
            Reference { log: Vec::new(), states: vec![State::of(&machine, &shared)], snapshots: Vec::new() };
        let mut workload = Workload::new(seed);
        for index in 1..=length {
            let (kind, data) = match index {
                1..=3 => (EntryKind::ConfChange, founder(index)),
                // A configuration that changes between two snapshots.
                20 => (EntryKind::ConfChange, founder(4)),
                _ => {
                    let command = workload.command(shared.store.current_revision());
                    (EntryKind::Normal, command.into())
                }
            };
            let entry = Entry { term: Term(1 + index / 16), index: Index(index), kind, data };
            machine.apply(&entry, Duration::ZERO).unwrap();
            machine.seal();
            reference.log.push(entry);
            reference.states.push(State::of(&machine, &shared));
            if index % 12 == 0 {
                let taken = snapshot::take(&backend).unwrap();
                let body = taken.write_to(Cursor::new(Vec::new())).unwrap().into_inner();
                assert_eq!(taken.meta().index, Index(index));
                assert_eq!(taken.meta().conf_state, *machine.conf_state());
                reference.snapshots.push((taken.meta().clone(), body));
            }
        }
        reference
    }

    /// The entries after `after` up to and including `upto`.
    fn entries(&self, after: u64, upto: u64) -> &[Entry] {
        &self.log[after as usize..(upto as usize).min(self.log.len())]
    }
}

fn open_store(disk: &Disk) -> Result<Backend, backend::Error> {
    let storage = Storage::Custom(Box::new(disk.storage(Path::new(STORE))));
    Backend::open(storage, Options { cache_bytes: 1 << 20, flush_rows: 8, ..Options::default() })
}

/// An empty file for a new state, which is renamed over the store.
fn target(disk: &Disk) -> Outcome<Target<'static>> {
    let incoming = Path::new(INCOMING);
    if disk.list(Path::new("/member"))?.iter().any(|name| incoming.ends_with(name)) {
        disk.remove(incoming)?;
    }
    let medium = Box::new(disk.storage(incoming));
    let disk = disk.clone();
    let install = Box::new(move || {
        disk.rename(Path::new(INCOMING), Path::new(STORE))?;
        disk.sync_dir(Path::new("/member"))
    });
    Ok(Target::Custom { medium, install })
}

struct Member {
    disk: Disk,
    wal: Wal,
    backend: Backend,
    machine: Machine,
    shared: Shared,
}

impl Member {
    /// Starts, finishes an interrupted install, and applies the log.
    fn start(disk: &Disk) -> Outcome<Member> {
        let backend = open_store(disk)?;
        let log_disk: Arc<dyn wal::Disk> = Arc::new(disk.clone());
        let options = wal::Options { segment_bytes: 4096 };
        if !Wal::exists(disk, Path::new(LOG))? {
            drop(Wal::bootstrap(log_disk.clone(), Path::new(LOG), b"sim", options.clone(), None, &[])?);
        }
        let applied = Index(backend.consistent().index);
        let (wal, found) = Wal::open_with(log_disk, Path::new(LOG), applied, options)?;
        if let Some(meta) = &found.install {
            let file = disk.open(&body_path(meta.index))?;
            let mut body = vec![0; file.size()? as usize];
            file.read_at(&mut body, 0)?;
            assert!(snapshot::finish(&backend, Cursor::new(body), meta, target(disk)?)?);
        }
        let (machine, shared) = Machine::open(backend.clone(), apply::Options::default())?;
        let mut member = Member { disk: disk.clone(), wal, backend, machine, shared };
        assert_eq!(found.begins_after, member.machine.applied().0, "the log begins where the state ends");
        member.apply(&found.entries)?;
        Ok(member)
    }

    fn applied(&self) -> u64 {
        self.machine.applied().0.0
    }

    fn apply(&mut self, entries: &[Entry]) -> Outcome<()> {
        for run in entries.chunks(3) {
            for entry in run {
                self.machine.apply(entry, Duration::ZERO)?;
            }
            self.machine.seal();
        }
        Ok(())
    }

    /// Writes entries to the log, acknowledges and applies them.
    fn append(&mut self, entries: &[Entry]) -> Outcome<()> {
        let Some(last) = entries.last() else { return Ok(()) };
        let state = HardState { term: last.term, vote: None, commit: last.index };
        self.wal.append(Some(&state), entries)?;
        self.wal.sync()?;
        self.disk.acknowledge(last.index.0);
        self.apply(entries)
    }

    fn flush(&mut self) -> Outcome<()> {
        let flushed = self.backend.flush()?;
        if flushed.index > 0 {
            let conf_state = flushed.conf_state.as_deref().and_then(snapshot::conf_state_of).unwrap();
            let meta = SnapshotMeta { conf_state, index: Index(flushed.index), term: Term(flushed.term) };
            self.wal.append_snapshot(&meta)?;
            self.wal.sync()?;
            drop(self.wal.release_to(Index(flushed.index.saturating_sub(2)))?);
        }
        Ok(())
    }

    /// The four steps, each durable before the next.
    fn install(&mut self, meta: &SnapshotMeta, body: &[u8]) -> Outcome<()> {
        let path = body_path(meta.index);
        self.disk.create_dir(Path::new(BODIES))?;
        if let Ok(stale) = self.disk.open(&path) {
            drop(stale);
            self.disk.remove(&path)?;
        }
        let file = self.disk.create(&path)?;
        file.write_at(body, 0)?;
        file.sync_data()?;
        self.disk.sync_dir(Path::new(BODIES))?;
        let target = target(&self.disk)?;
        let prepared = snapshot::prepare(&self.backend, Cursor::new(body), meta, target)?;
        let state = HardState { term: meta.term, vote: None, commit: meta.index };
        self.wal.append_install(meta, &state)?;
        self.wal.sync()?;
        self.disk.acknowledge(meta.index.0);
        let installed = self.machine.install(prepared)?;
        assert_eq!(installed.revision, self.shared.store.current_revision());
        assert_eq!(self.applied(), meta.index.0);
        self.disk.remove(&path)?;
        self.wal.append_snapshot(meta)?;
        self.wal.sync()?;
        drop(self.wal.release_to(meta.index)?);
        Ok(())
    }

    fn check(&self, reference: &Reference) {
        let at = self.applied();
        let found = State::of(&self.machine, &self.shared);
        assert_eq!(found, reference.states[at as usize], "the state at {at}");
        let now = self.shared.store.current_revision();
        assert_eq!(now, found.hash.revision);
    }
}

fn body_path(index: Index) -> std::path::PathBuf {
    Path::new(BODIES).join(snapshot::file_name(index))
}

/// Runs a follower that gets some entries, a snapshot, more entries, another snapshot, and so on.
fn run(disk: &Disk, reference: &Reference, random: &mut Random) -> Outcome<Member> {
    let mut member = Member::start(disk)?;
    for (meta, body) in &reference.snapshots {
        let upto = member.applied() + random.below(8);
        for entries in reference.entries(member.applied(), upto.min(meta.index.0 - 1)).chunks(4) {
            member.append(entries)?;
            if random.one_in(2) {
                member.flush()?;
            }
        }
        if random.one_in(3) {
            // A batch that was not sealed when the snapshot came, and rows that were not flushed.
            let next = member.applied();
            if next + 1 < meta.index.0 {
                member.wal.append(None, reference.entries(next, next + 1))?;
                member.machine.apply(&reference.entries(next, next + 1)[0], Duration::ZERO)?;
            }
        }
        member.install(meta, body)?;
        member.check(reference);
    }
    member.append(reference.entries(member.applied(), u64::MAX))?;
    member.flush()?;
    member.check(reference);
    Ok(member)
}

/// Starts on the disk that a crash left: no acknowledged entry is lost, and the member can append and
/// install.
fn recover(disk: &Disk, acknowledged: u64, reference: &Reference) -> Outcome<Member> {
    let mut member = Member::start(disk)?;
    assert!(member.applied() >= acknowledged, "{} of {acknowledged} entries", member.applied());
    member.check(reference);
    let (meta, body) = &reference.snapshots[reference.snapshots.len() - 1];
    if member.applied() < meta.index.0 {
        member.install(meta, body)?;
    }
    member.append(reference.entries(member.applied(), u64::MAX))?;
    member.flush()?;
    member.check(reference);
    Ok(member)
}

/// So the new file is synced before it is renamed, and the directory before the log is released.
#[test]
fn snapshot_install_survives_power_loss_at_every_disk_call() {
    let mut images = 0;
    let mut again = 0;
    let sample = testkit::seeds::each(1..5, |seed| {
        let reference = Reference::new(seed, 40);
        let disk = Disk::new(&Image::default());
        drop(run(&disk, &reference, &mut Random::new(seed)).unwrap());
        let mut crash_point = CrashPoint::new(&disk);
        let mut random = Random::new(!seed);
        while crash_point.advance() {
            if !crash_point.position().is_multiple_of(crate::stride()) {
                continue;
            }
            for image in crash_point.images(8, &mut random) {
                images += 1;
                let second = Disk::new(&image);
                recover(&second, crash_point.acknowledged(), &reference)
                    .unwrap_or_else(|error| panic!("seed {seed}, call {}: {error}", crash_point.position()));
                if images % 100 != 50 {
                    continue;
                }
                // The power fails again during the recovery.
                let mut second_crash = CrashPoint::new(&second);
                while second_crash.advance() {
                    for image in second_crash.images(2, &mut random) {
                        again += 1;
                        let acknowledged = crash_point.acknowledged().max(second_crash.acknowledged());
                        recover(&Disk::new(&image), acknowledged, &reference).unwrap_or_else(|error| {
                            panic!(
                                "seed {seed}, call {}, then {}: {error}",
                                crash_point.position(),
                                second_crash.position()
                            )
                        });
                    }
                }
            }
        }
    });
    sample.reached("crash images", images, 2_000 / crate::stride() as u64);
    sample.reached("images of a second crash", again, 1_000 / crate::stride() as u64);
}

#[test]
fn snapshot_install_survives_an_error_at_every_disk_call() {
    let seed = testkit::seeds::of(1..2).start;
    let reference = Reference::new(seed, 40);
    let whole = Disk::new(&Image::default());
    drop(run(&whole, &reference, &mut Random::new(seed)).unwrap());
    let calls = whole.calls();
    let mut noticed = 0;
    for call in 1..=calls {
        let disk = Disk::new(&Image::default());
        disk.set_failure(DiskFailure::Call(call - 1));
        let failed = run(&disk, &reference, &mut Random::new(seed)).is_err();
        noticed += u64::from(failed);
        let acknowledged = disk.acknowledged();
        // The process ends, and another one starts on the same page cache.
        drop(recover(&disk.restart(), acknowledged, &reference).unwrap_or_else(|error| {
            panic!("seed {seed}, call {call}: {error}");
        }));
    }
    // Failures may stay unnoticed when a replaced store is closed or an old file is looked for.
    assert!(noticed > calls * 3 / 4, "{noticed} of {calls} failures were noticed");
}
