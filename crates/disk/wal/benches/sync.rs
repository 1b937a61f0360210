//! Measures a small batch's sync with and without [`Wal::prepare`] between batches, which writes zeros ahead.
//! The two sides take turns. `cargo bench -p wal --bench sync -- [bytes] [turns]`

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::{Entry, EntryKind, HardState, Index, Term};
use wal::{Options, RealDisk, Wal, WalError};

const BATCHES_PER_TURN: usize = 100;

struct Side {
    name: &'static str,
    wal: Wal,
    prepares: bool,
    synced: Vec<Duration>,
    all: Duration,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse().ok());
    let bytes: usize = numbers.next().unwrap_or(1_000);
    let turns: usize = numbers.next().unwrap_or(20);
    let directory = tempfile::tempdir()?;
    let mut sides = [
        Side::new(directory.path(), "reserved space", false)?,
        Side::new(directory.path(), "written zeros", true)?,
    ];
    for _ in 0..turns {
        for side in &mut sides {
            side.turn(bytes)?;
        }
    }
    for Side { name, mut synced, all, .. } in sides {
        synced.sort_unstable();
        let at = |percent: usize| synced[(synced.len() - 1) * percent / 100];
        println!(
            "{bytes} bytes into {name}: sync p5 {:?}, p25 {:?}, median {:?}, p99 {:?}; each batch {:?} with its overhead",
            at(5),
            at(25),
            at(50),
            at(99),
            all / synced.len() as u32
        );
    }
    Ok(())
}

impl Side {
    fn new(directory: &Path, name: &'static str, prepares: bool) -> Result<Side, WalError> {
        let wal = Wal::create_with(Arc::new(RealDisk), &directory.join(name), b"", Options::default())?;
        Ok(Side { name, wal, prepares, synced: Vec::new(), all: Duration::ZERO })
    }

    fn turn(&mut self, bytes: usize) -> Result<(), WalError> {
        let began = Instant::now();
        for _ in 0..BATCHES_PER_TURN {
            let index = self.wal.last_index().next();
            let data = vec![b'v'; bytes].into();
            let entry = Entry { term: Term(1), index, kind: EntryKind::Normal, data };
            let state = HardState { term: Term(1), vote: None, commit: Index(index.0 - 1) };
            self.wal.append(Some(&state), &[entry])?;
            let at = Instant::now();
            self.wal.sync()?;
            self.synced.push(at.elapsed());
            if self.prepares {
                self.wal.prepare()?;
            }
        }
        self.all += began.elapsed();
        Ok(())
    }
}
