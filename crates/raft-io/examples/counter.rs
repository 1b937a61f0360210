//! A counter on three machines. The README of `cairn-raft` shows this program.

use raft::{Config, NodeId, Proposal, Raft};
use raft_io::{Event, Log, Network};
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::mpsc::channel;
use std::{env, io, thread, time::Duration};

enum Input {
    Tick,
    Line(String),
    Network(Event),
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut words = env::args().skip(1);
    let id = NodeId(words.next().ok_or("usage: counter ID ADDRESS-OF-1 ADDRESS-OF-2 ADDRESS-OF-3")?.parse()?);
    let members: BTreeMap<NodeId, String> = (1..).map(NodeId).zip(words).collect();
    let founders: Vec<NodeId> = members.keys().copied().collect();

    let (mut log, stored) = Log::open(format!("counter-{id}"))?;
    let mut raft = Raft::start(Config::member(id), &founders, stored)?;

    // Everything that happens goes through one channel, so that one thread has raft.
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

    let mut total: u64 = 0;
    for input in queue {
        match input {
            Input::Tick => raft.tick(),
            Input::Line(line) => raft.propose(vec![Proposal::command(0, line)]),
            Input::Network(event) => {
                event.tell(&mut raft).unwrap_or_else(|stranger| eprintln!("{stranger}"));
            }
        }
        while let Some(ready) = raft.ready() {
            network.send(ready.messages);
            if let Some(persist) = ready.persist {
                log.write(&persist)?;
                raft.persisted(persist.id);
            }
            if let Some(snapshot) = ready.install {
                total = String::from_utf8_lossy(&snapshot.data).parse()?;
                raft.applied(snapshot.meta.index);
            }
            raft.apply(ready.committed, |entry| {
                let number = String::from_utf8_lossy(&entry.data).trim().parse().unwrap_or(0);
                total = total.saturating_add(number);
                println!("{total}");
            });
            for (_, reason) in ready.dropped {
                println!("not added, try again: {reason:?}");
            }
            for to in ready.snapshots_wanted {
                raft.provide_snapshot(to, raft.snapshot(total.to_string()));
            }
        }
        // The log must not grow for ever.
        if log.entries() > 10_000 {
            log.compact(raft.snapshot(total.to_string()))?;
        }
    }
    Ok(())
}
