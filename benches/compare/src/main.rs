//! Compares the speed of Raft libraries: three members in one thread, with logs in memory and messages passed
//! directly.
//!
//! Each line of output is `library, entries proposed at once, entries per second`. An entry counts when the
//! leader has applied it. Entries are proposed in one call if the library supports it. `etcd/main.go` does
//! the same with etcd's library.

mod cairn;
mod openraft_store;
mod openraft_cluster;
mod raft_rs_cluster;

use std::time::{Duration, Instant};

/// Bytes of an entry's payload.
const PAYLOAD: usize = 100;

/// The duration for each library.
const TIME: Duration = Duration::from_secs(1);

/// Three members with a leader.
trait Cluster {
    /// Proposes this many entries, and returns when the leader has applied them.
    fn write(&mut self, entries: usize);
}

fn measure(library: &str, cluster: &mut dyn Cluster) {
    for entries in [1, 100] {
        // Warm-up.
        for _ in 0..100 {
            cluster.write(entries);
        }
        let began = Instant::now();
        let mut written = 0;
        while began.elapsed() < TIME {
            cluster.write(entries);
            written += entries;
        }
        println!("{library},{entries},{:.0}", written as f64 / began.elapsed().as_secs_f64());
    }
}

fn main() {
    measure("cairn-raft", &mut cairn::start());
    measure("raft-rs", &mut raft_rs_cluster::start());
    measure("openraft", &mut openraft_cluster::start());
}
