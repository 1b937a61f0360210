//! A map on three machines. The guide of `cairn-raft` (`raft::guide`) explains it piece by piece.

use raft::{Config, Index, Message, NodeId, Persist, Proposal, Raft, ReadId, ReadOutcome, Snapshot, Stored};
use raft_io::{Event, Network};
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::{env, thread, time::Duration};

#[derive(Default)]
struct Map(BTreeMap<String, String>);

impl Map {
    /// Applies lines of the form `key=value`.
    fn apply(&mut self, lines: &[u8]) {
        for (key, value) in String::from_utf8_lossy(lines).lines().filter_map(|line| line.split_once('=')) {
            self.0.insert(key.to_owned(), value.to_owned());
        }
    }

    /// The lines that lead to this state.
    fn text(&self) -> String {
        self.0.iter().map(|(key, value)| format!("{key}={value}\n")).collect()
    }
}

struct Disk {
    directory: PathBuf,
    file: File,
}

impl Disk {
    fn open(directory: &Path) -> io::Result<(Disk, Stored)> {
        fs::create_dir_all(directory)?;
        let mut file = File::options().read(true).append(true).create(true).open(directory.join("log"))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let (stored, whole) = Stored::decode(&bytes).map_err(io::Error::other)?;
        file.set_len(whole as u64)?; // A crash may have cut the last write.
        file.sync_all()?;
        File::open(directory)?.sync_all()?; // The name of a new file must survive, too.
        Ok((Disk { directory: directory.to_owned(), file }, stored))
    }

    fn write(&mut self, persist: &Persist) -> io::Result<()> {
        self.file.write_all(&persist.encode())?;
        self.file.sync_data()
    }

    /// Replaces the log up to a snapshot. After a crash there is the old file or the new one.
    fn compact(&mut self, snapshot: Snapshot) -> io::Result<()> {
        let (_, mut stored) = Disk::open(&self.directory)?;
        stored.compact(snapshot);
        let new = self.directory.join("log.new");
        self.file = File::create(&new)?;
        self.file.write_all(&stored.encode())?;
        self.file.sync_all()?;
        fs::rename(new, self.directory.join("log"))?;
        File::open(&self.directory)?.sync_all()
    }
}

struct Member {
    raft: Raft,
    disk: Disk,
    /// The state after the last applied entry.
    map: Map,
    /// Writes since the log was last compacted.
    writes: usize,
    /// Reads, each with the index that must be applied before it is answered.
    readable: Vec<(ReadId, Index)>,
}

impl Member {
    fn start(id: NodeId, founders: &[NodeId], directory: &Path) -> Result<Member, Box<dyn Error>> {
        let (disk, stored) = Disk::open(directory)?;
        let raft = Raft::start(Config::member(id), founders, stored)?;
        Ok(Member { raft, disk, map: Map::default(), writes: 0, readable: Vec::new() })
    }
}

impl Member {
    /// Carries out all that raft wants done, and returns the messages for other members.
    fn work(&mut self) -> Result<Vec<Message>, Box<dyn Error>> {
        let mut messages = Vec::new();
        while let Some(ready) = self.raft.ready() {
            messages.extend(ready.messages);
            if let Some(persist) = ready.persist {
                self.disk.write(&persist)?;
                self.raft.persisted(persist.id);
                self.writes += 1;
            }
            if let Some(snapshot) = ready.install {
                self.map = Map::default();
                self.map.apply(&snapshot.data);
                self.raft.applied(snapshot.meta.index);
            }
            self.raft.apply(ready.committed, |entry| self.map.apply(&entry.data));
            for read in ready.reads {
                if let ReadOutcome::Ready { id, index } = read {
                    self.readable.push((id, index));
                }
            }
            for to in ready.snapshots_wanted {
                self.raft.provide_snapshot(to, self.raft.snapshot(self.map.text()));
            }
        }
        if self.writes > 1000 {
            self.disk.compact(self.raft.snapshot(self.map.text()))?;
            self.writes = 0;
        }
        Ok(messages)
    }
}

#[test]
fn a_restart_finds_everything() -> Result<(), Box<dyn Error>> {
    let directory = env::temp_dir().join(format!("map-{}", std::process::id()));
    let mut texts = Vec::new();
    for command in ["colour=green", "shape=round"] {
        let mut member = Member::start(NodeId(1), &[NodeId(1)], &directory)?;
        while !member.raft.takes_proposals() {
            member.raft.tick();
            member.work()?;
        }
        member.raft.propose(vec![Proposal::command(0, command)]);
        member.work()?;
        texts.push(member.map.text());
        // It ends here, without any goodbye.
    }
    assert_eq!(texts, ["colour=green\n", "colour=green\nshape=round\n"]);
    Ok(fs::remove_dir_all(directory)?)
}

enum Input {
    Tick,
    Line(String),
    Network(Event),
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut words = env::args().skip(1);
    let id = NodeId(words.next().ok_or("usage: map ID ADDRESS-OF-1 ADDRESS-OF-2 ADDRESS-OF-3")?.parse()?);
    let members: BTreeMap<NodeId, String> = (1..).map(NodeId).zip(words).collect();
    let founders: Vec<NodeId> = members.keys().copied().collect();
    let mut member = Member::start(id, &founders, Path::new(&format!("map-{id}")))?;

    let (inputs, queue) = channel();
    let ticks = inputs.clone();
    let events = inputs.clone();
    let network = Network::start(id, &members[&id], &members, move |event| {
        let _ = events.send(Input::Network(event));
    })?;
    thread::spawn(move || {
        while ticks.send(Input::Tick).is_ok() {
            thread::sleep(Duration::from_millis(100));
        }
    });
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            let _ = inputs.send(Input::Line(line));
        }
    });

    let mut asked = BTreeMap::new();
    let mut questions = 0;
    for input in queue {
        match input {
            Input::Tick => member.raft.tick(),
            Input::Network(event) => {
                event.tell(&mut member.raft).unwrap_or_else(|stranger| eprintln!("{stranger}"));
            }
            Input::Line(line) if line.contains('=') => {
                member.raft.propose(vec![Proposal::command(0, line)]);
            }
            Input::Line(key) => {
                questions += 1;
                asked.insert(ReadId(questions), key);
                member.raft.read_index(ReadId(questions));
            }
        }
        network.send(member.work()?);
        let applied = member.raft.status().applied;
        for (id, _) in member.readable.extract_if(.., |(_, index)| *index <= applied) {
            if let Some(key) = asked.remove(&id) {
                println!("{key}: {}", member.map.0.get(&key).map_or("nothing", String::as_str));
            }
        }
    }
    Ok(())
}

impl raft::testing::Member for Member {
    fn start(id: NodeId, founders: &[NodeId], directory: &Path) -> Result<Member, Box<dyn Error>> {
        Member::start(id, founders, directory)
    }

    fn raft(&mut self) -> &mut Raft {
        &mut self.raft
    }

    fn work(&mut self) -> Result<Vec<Message>, Box<dyn Error>> {
        self.work()
    }

    fn state(&self) -> String {
        self.map.text()
    }

    fn command(number: u64) -> Vec<u8> {
        format!("key {}=value {number}", number % 7).into()
    }
}

#[test]
fn crashes_lose_nothing() {
    raft::testing::check::<Member>(0..3);
}
