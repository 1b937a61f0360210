//! A key-value store on three machines, with a REST interface.
//!
//! Three founders, each in a terminal of its own. They are given the same list:
//!
//! ```text
//! F=1=127.0.0.1:8001,2=127.0.0.1:8002,3=127.0.0.1:8003
//! cargo run --example kv -- 1 127.0.0.1:8001 data1 $F
//! cargo run --example kv -- 2 127.0.0.1:8002 data2 $F
//! cargo run --example kv -- 3 127.0.0.1:8003 data3 $F
//! ```
//!
//! Any member takes any request:
//!
//! ```text
//! curl -X PUT 127.0.0.1:8001/keys/colour -d green
//! curl 127.0.0.1:8002/keys/colour
//! ```
//!
//! Another one joins. It is started without a list, and then added to the cluster; a member is removed
//! likewise:
//!
//! ```text
//! cargo run --example kv -- 4 127.0.0.1:8004 data4
//! curl -X PUT 127.0.0.1:8001/members/4 -d 127.0.0.1:8004
//! curl -X DELETE 127.0.0.1:8001/members/1
//! ```
//!
//! A member that is started again goes on from its directory. One whose directory is lost must be removed,
//! and may join under a new id.
//!
//! | file | what it does |
//! |---|---|
//! | `node.rs` | drives raft: what is written, sent, applied and answered, and in which order |
//! | `machine.rs` | what the log means |
//! | `disk.rs` | one file that holds snapshot, term, vote and log |
//! | `peers.rs` | brings messages to other members |
//! | `rest.rs` | requests of clients and messages of members |
#![allow(clippy::disallowed_methods)] // Raft has no clock and no threads; the program that drives it has.
#![allow(unreachable_pub)]

mod disk;
mod machine;
mod node;
mod peers;
mod rest;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::sync::mpsc::channel;

/// How a member is started.
pub struct Options {
    /// Its number in the cluster, never used before.
    pub id: u64,
    /// Where it listens, for clients and members alike.
    pub address: String,
    /// Where it keeps its state.
    pub directory: PathBuf,
    /// The first members of a new cluster and their addresses; empty for a member that joins.
    pub founders: BTreeMap<u64, String>,
}

impl Options {
    /// Reads `ID ADDRESS DIRECTORY [ID=ADDRESS,...]`.
    pub fn parse(mut words: impl Iterator<Item = String>) -> Result<Options, Box<dyn Error + Send + Sync>> {
        let mut next =
            |what| words.next().ok_or(format!("{what} is missing: ID ADDRESS DIRECTORY [ID=ADDRESS,...]"));
        let id = next("the id")?.parse()?;
        let address = next("the address")?;
        let directory = next("the directory")?;
        let mut founders = BTreeMap::new();
        for founder in next("").unwrap_or_default().split(',').filter(|founder| !founder.is_empty()) {
            let (id, address) = founder.split_once('=').ok_or("a founder is ID=ADDRESS")?;
            founders.insert(id.parse()?, address.to_owned());
        }
        Ok(Options { id, address, directory: directory.into(), founders })
    }
}

/// Runs a member until its disk fails.
pub fn run(options: Options) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (inputs, queue) = channel();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind(&options.address))?;
    let peers = peers::Peers::new(options.address.clone(), inputs.clone(), runtime.handle().clone());
    let node = node::Node::start(&options, peers)?;
    runtime.spawn(rest::serve(listener, inputs));
    eprintln!("member {} listens on {}", options.id, options.address);
    Ok(node.run(&queue)?)
}

fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    run(Options::parse(std::env::args().skip(1))?)
}
