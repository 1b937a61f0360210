//! `raft::testing` finds mistakes that a careful reader can make, and none in a program without them.

use raft::testing::{Member, run};
use raft::{Config, Message, NodeId, Persist, Raft, Stored};
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// No mistake.
const NONE: u8 = 0;
/// The disk does not get the first entries, since all founders know them.
const FIRST_ENTRIES: u8 = 1;
/// A snapshot replaces the log up to its index, and the entries behind it stay.
const TAIL: u8 = 2;
/// Writes are said to be durable before they are written.
const TOO_EARLY: u8 = 3;
/// The state depends on who applies the entries.
const OWN_ID: u8 = 4;
/// Snapshots are not installed.
const NO_INSTALL: u8 = 5;
/// Term and vote are not written.
const NO_VOTE: u8 = 6;

/// A member that adds up all commands, and makes the mistake `WRONG`.
struct Sum<const WRONG: u8> {
    id: NodeId,
    raft: Raft,
    path: PathBuf,
    stored: Stored,
    sum: u64,
}

impl<const WRONG: u8> Sum<WRONG> {
    fn write(&mut self, persist: &Persist) -> Outcome<()> {
        let mut persist = persist.clone();
        if WRONG == FIRST_ENTRIES && self.stored.is_empty() {
            persist.entries.clear();
        }
        if WRONG == NO_VOTE {
            persist.hard_state = None;
        }
        match persist.snapshot.take_if(|_| WRONG == TAIL) {
            Some(snapshot) => self.stored.compact(snapshot),
            None => self.stored.write(&persist),
        }
        Ok(fs::write(&self.path, self.stored.encode())?)
    }
}

impl<const WRONG: u8> Member for Sum<WRONG> {
    fn start(id: NodeId, founders: &[NodeId], directory: &Path) -> Outcome<Self> {
        let path = directory.join("log");
        let (stored, _) = Stored::decode(&fs::read(&path).unwrap_or_default())?;
        let raft = Raft::start(Config::member(id), founders, stored.clone())?;
        Ok(Sum { id, raft, path, stored, sum: 0 })
    }

    fn raft(&mut self) -> &mut Raft {
        &mut self.raft
    }

    fn work(&mut self) -> Outcome<Vec<Message>> {
        let mut messages = Vec::new();
        while let Some(ready) = self.raft.ready() {
            messages.extend(ready.messages);
            if let Some(persist) = ready.persist {
                if WRONG == TOO_EARLY {
                    self.raft.persisted(persist.id);
                }
                self.write(&persist)?;
                self.raft.persisted(persist.id);
            }
            if let Some(snapshot) = ready.install {
                if WRONG != NO_INSTALL {
                    self.sum = String::from_utf8(snapshot.data.to_vec())?.parse()?;
                }
                self.raft.applied(snapshot.meta.index);
            }
            self.raft.apply(ready.committed, |entry| {
                let number: u64 = String::from_utf8_lossy(&entry.data).parse().unwrap();
                self.sum += if WRONG == OWN_ID { self.id.0 } else { number };
            });
            for to in ready.snapshots_wanted {
                self.raft.provide_snapshot(to, self.raft.snapshot(self.sum.to_string()));
            }
        }
        // The log does not grow for ever.
        if self.stored.entries.len() > 40 {
            self.stored.compact(self.raft.snapshot(self.sum.to_string()));
            fs::write(&self.path, self.stored.encode())?;
        }
        Ok(messages)
    }

    fn state(&self) -> String {
        self.sum.to_string()
    }
}

#[test]
fn a_program_without_mistakes_passes() {
    for seed in 0..10 {
        run::<Sum<NONE>>(seed).unwrap();
    }
}

/// What the first seeds say about a program with this mistake.
fn found<const WRONG: u8>() -> String {
    let broken = (0..20).find_map(|seed| run::<Sum<WRONG>>(seed).err()).expect("the mistake is found");
    println!("{broken}");
    assert_eq!(run::<Sum<WRONG>>(broken.seed).unwrap_err(), broken, "a seed shows the same again");
    broken.what
}

#[test]
fn unwritten_first_entries_are_detected() {
    let what = found::<FIRST_ENTRIES>();
    assert!(what.contains("the Raft log ends at entry 0, but entry 3 is known to be committed"), "{what}");
}

#[test]
fn entries_that_a_snapshot_has_replaced_are_found() {
    let what = found::<TAIL>();
    assert!(
        what.contains("a write has replaced the entries") || what.contains("which were replaced"),
        "{what}"
    );
}

#[test]
fn a_promise_before_its_write_is_found() {
    let what = found::<TOO_EARLY>();
    assert!(what.contains("was durable, but it had promised: term 2, vote for"), "{what}");
}

#[test]
fn a_forgotten_vote_is_found() {
    let what = found::<NO_VOTE>();
    assert!(what.contains("a restart finds term 1, vote for nobody"), "{what}");
}

#[test]
fn states_that_differ_are_found() {
    let what = found::<OWN_ID>();
    assert!(what.contains("must come to the same state, but after entry"), "{what}");
    let what = found::<NO_INSTALL>();
    assert!(what.contains("must come to the same state, but after entry"), "{what}");
}
