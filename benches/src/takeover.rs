//! Measures a start on the data directory of the other server.
//!
//! A single etcd is filled and stopped. Then Cairn starts with its flags on its directory until it answers a
//! read. Then its files are exported, and etcd starts again.

use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use api::etcdserverpb::RangeRequest;

use crate::client::{Connection, run_calls};
use crate::keys;
use crate::process::{First, Program, Server};

/// The size of a value, as Kubernetes stores them.
const LENGTH: usize = 10_000;

/// The prefix of all keys.
const PREFIX: &str = "takeover";

/// The parameters of the measurement.
pub(crate) struct Task {
    pub(crate) etcd: Program,
    pub(crate) cairn: Program,
    /// The amount of data.
    pub(crate) mebibytes: u64,
}

/// Measures and prints.
///
/// # Errors
/// A server does not start on the other one's data, or has different data.
pub(crate) fn run(task: &Task) -> Result<()> {
    let mut server = Server::start(&task.etcd)?;
    let keys = (task.mebibytes << 20) / LENGTH as u64;
    keys::fill(server.address(0), PREFIX, 0..keys, LENGTH)?;
    let before = held(&server)?;
    server.stop_member(0)?;
    let mebibytes = |bytes: Option<u64>| bytes.unwrap_or(0) >> 20;
    println!(
        "{keys} keys of {LENGTH} bytes; etcd has {} MiB on disk",
        mebibytes(server.probe().disk_bytes())
    );

    server.change_program(&task.cairn);
    let took = server.start_again(First::Read)?;
    let peak = mebibytes(server.probe().peak_rss());
    println!("etcd to Cairn: {:.1} s until it responds, peak memory {peak} MiB", took.as_secs_f64());
    ensure!(held(&server)? == before, "Cairn's data differs from etcd's");

    server.stop_member(0)?;
    let begun = Instant::now();
    let data_dir = server.probe().data_dirs.swap_remove(0);
    let exported = Command::new(&task.cairn.binary)
        .args(["migrate", "export", "--in-place", "--data-dir"])
        .arg(data_dir)
        .output()?;
    ensure!(exported.status.success(), "{}", String::from_utf8_lossy(&exported.stderr));
    server.change_program(&task.etcd);
    server.start_again(First::Read)?;
    println!("Cairn to etcd: {:.1} s", begun.elapsed().as_secs_f64());
    ensure!(held(&server)? == before, "etcd's data differs from Cairn's");
    Ok(())
}

/// The number of keys, and the revision.
fn held(server: &Server) -> Result<(i64, i64)> {
    run_calls(async {
        let mut kv = Connection::open(server.address(0)).await?.kv();
        let key = keys::key(PREFIX, 0);
        let range_end = keys::prefix_end(PREFIX);
        let question = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let answer = kv.range(question).await?.into_inner();
        Ok((answer.count, answer.header.map_or(0, |header| header.revision)))
    })
}
