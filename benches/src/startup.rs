//! Measures the time from starting a throwaway server to its first acknowledged write, alone and with many at
//! once.
//!
//! ```text
//! cargo run --release -p benches --features measure --example startup -- CAIRN [ETCD]
//! ```
//!
//! Cairn runs as `cairn dev`. etcd runs with `--unsafe-no-fsync` in two ways: with its default timeouts, as
//! most tests start it, and with the short timeouts that make it elect itself sooner.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use testkit::{Port, TIMEOUT, member_flags};

/// The numbers of servers that start at once, each with its number of rounds.
const ROWS: [(usize, usize); 2] = [(1, 100), (32, 10)];

/// The interval at which etcd's port is tried. It prints nothing that tells when it accepts connections.
const POLL: Duration = Duration::from_millis(2);

const SHORT_TIMEOUTS: &[&str] = &["--heartbeat-interval=2", "--election-timeout=10"];

enum Server {
    Cairn(PathBuf),
    Etcd(PathBuf, &'static [&'static str]),
}

/// The times of one start.
struct Sample {
    /// Until Cairn's ready line, or until etcd's first acknowledged write.
    ready: Duration,
    written: Duration,
}

/// A started server, which is stopped when this is dropped. It is no `testkit::Process`, whose start through
/// `setpriv` would be measured too.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // `cairn dev` cleans up when its input closes, which `wait` does.
        if self.0.stdin.is_none() {
            let _ = self.0.kill();
        }
        let _ = self.0.wait();
    }
}

fn main() -> Result<()> {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let (cairn, etcd) = match &arguments[..] {
        [cairn] => (cairn, testkit::etcd_directory().map(|directory| directory.join("etcd"))),
        [cairn, etcd] => (cairn, Some(etcd.clone())),
        _ => bail!("usage: startup CAIRN [ETCD]; the default for ETCD is $CAIRN_ETCD_BIN_DIR/etcd"),
    };
    let mut servers = vec![("`cairn dev`", Server::Cairn(cairn.clone()))];
    if let Some(etcd) = etcd {
        servers.push(("etcd", Server::Etcd(etcd.clone(), &[])));
        servers.push(("etcd, election timeout 10 ms", Server::Etcd(etcd, SHORT_TIMEOUTS)));
    }
    println!("| Server | At once | Starts | Ready, p50 | Ready, p99 | First write, p50 | First write, p99 |");
    println!("|---|---|---|---|---|---|---|");
    for (at_once, rounds) in ROWS {
        for (name, server) in &servers {
            // The first start reads the binary from disk.
            round(server, 1)?;
            let mut samples = Vec::new();
            for _ in 0..rounds {
                samples.extend(round(server, at_once)?);
            }
            let ready = percentiles(samples.iter().map(|sample| sample.ready).collect());
            let written = percentiles(samples.iter().map(|sample| sample.written).collect());
            println!("| {name} | {at_once} | {} | {ready} | {written} |", samples.len());
        }
    }
    Ok(())
}

/// The median and the 99th percentile, as two cells of the table.
fn percentiles(mut times: Vec<Duration>) -> String {
    times.sort();
    let at = |percent: usize| times[(times.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1e3;
    format!("{:.1} ms | {:.1} ms", at(50), at(99))
}

/// Starts servers at the same moment, and stops them when all have been measured.
fn round(server: &Server, at_once: usize) -> Result<Vec<Sample>> {
    let directory = tempfile::tempdir()?;
    let ports: Result<Vec<_>> = (0..at_once).map(|_| Ok((Port::reserve()?, Port::reserve()?))).collect();
    let ports = ports?;
    let barrier = Barrier::new(at_once);
    let started: Vec<Result<(Sample, Running)>> = std::thread::scope(|scope| {
        let spawn = |(client, peer): &(Port, Port)| {
            let (client, peer, data) =
                (client.url(), peer.url(), directory.path().join(client.number().to_string()));
            let barrier = &barrier;
            scope.spawn(move || {
                barrier.wait();
                match server {
                    Server::Cairn(binary) => start_cairn(binary),
                    Server::Etcd(binary, flags) => start_etcd(binary, flags, &data, &client, &peer),
                }
            })
        };
        let threads: Vec<_> = ports.iter().map(spawn).collect();
        threads.into_iter().map(|thread| thread.join().expect("a start does not panic")).collect()
    });
    started.into_iter().map(|started| Ok(started?.0)).collect()
}

fn start_cairn(binary: &Path) -> Result<(Sample, Running)> {
    let began = Instant::now();
    let mut running =
        Running(Command::new(binary).arg("dev").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(running.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    let ready = began.elapsed();
    let status: serde_json::Value = serde_json::from_str(&line)?;
    put(status["endpoints"][0].as_str().context("no endpoint")?)?;
    Ok((Sample { ready, written: began.elapsed() }, running))
}

fn start_etcd(
    binary: &Path,
    flags: &[&str],
    data: &Path,
    client: &str,
    peer: &str,
) -> Result<(Sample, Running)> {
    let mut command = Command::new(binary);
    command
        .args(member_flags("m1", data, client, peer, &format!("m1={peer}")))
        .arg("--unsafe-no-fsync")
        .args(flags);
    let began = Instant::now();
    let running = Running(command.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?);
    while let Err(error) = put(client) {
        ensure!(began.elapsed() < TIMEOUT, "etcd does not start: {error}");
        std::thread::sleep(POLL);
    }
    let written = began.elapsed();
    Ok((Sample { ready: written, written }, running))
}

fn put(url: &str) -> Result<()> {
    const REQUEST: &str = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 14\r\n\r\n{\"key\":\"aw==\"}";
    let mut stream = TcpStream::connect(url.trim_start_matches("http://"))?;
    let mut response = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(REQUEST.as_bytes())?;
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200"), "the write failed: {response}");
    Ok(())
}
