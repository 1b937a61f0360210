//! `check perf` and `check datascale`: the throughput of a cluster, and the memory that data needs.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use api::etcdserverpb::{CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use api::key_range::prefix_end;
use bytes::Bytes;
use go_compat::quote;
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant as Until;

use crate::base::client::{Client, Settings};
use crate::base::command::Call;
use crate::base::failure::{BAD_FEATURE, ERROR, Failure, INVALID_INPUT, is_terminal};
use crate::base::output::line;
use crate::base::signals::Signals;
use crate::connection::connected::connect;
use crate::connection::waiting;

/// How long `check perf` writes. It is also the timeout of the initial check that the prefix is unused.
const DURATION: Duration = Duration::from_secs(60);
/// The timeout of each request of the cleanup, and of reading a server's metrics.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A workload, with its names for `--load`. `check perf` sends `rate` writes per second from `writers`
/// clients. `check datascale` writes `keys` keys from `fillers` clients.
struct Load {
    names: [&'static str; 2],
    rate: usize,
    writers: usize,
    keys: usize,
    fillers: usize,
}

const LOADS: [Load; 4] = [
    Load { names: ["s", "small"], rate: 150, writers: 50, keys: 10_000, fillers: 50 },
    Load { names: ["m", "medium"], rate: 1000, writers: 200, keys: 100_000, fillers: 200 },
    Load { names: ["l", "large"], rate: 8000, writers: 500, keys: 1_000_000, fillers: 500 },
    Load { names: ["xl", "xLarge"], rate: 15_000, writers: 1000, keys: 3_000_000, fillers: 1000 },
];

fn load(call: &Call) -> Result<&'static Load, Failure> {
    let name = call.flags.text("load");
    let load = LOADS.iter().find(|load| load.names.contains(&name));
    load.ok_or_else(|| Failure::new(BAD_FEATURE, format!("unknown load option {name}")))
}

/// The results of the writes.
#[derive(Default)]
struct WriteStats {
    /// The latency of each write, in seconds.
    took: Vec<f64>,
    errors: BTreeMap<String, usize>,
}

impl WriteStats {
    fn slowest(&self) -> f64 {
        self.took.iter().copied().fold(0.0, f64::max)
    }

    fn deviation(&self) -> f64 {
        let count = self.took.len().max(1) as f64;
        let mean = self.took.iter().sum::<f64>() / count;
        (self.took.iter().map(|took| (took - mean).powi(2)).sum::<f64>() / count).sqrt()
    }
}

/// Generates put requests. `key` and `value` are lengths in bytes. Each key is the prefix followed by `key`
/// bytes, of which the first eight are random and the rest are zero. Each value consists of zeros.
struct Writes {
    prefix: String,
    key: usize,
    value: usize,
}

impl Writes {
    fn next(&self) -> Result<PutRequest, Failure> {
        let mut key = vec![0; self.key];
        let random = getrandom::u64().map_err(|error| Failure::new(ERROR, error))?;
        key[..8].copy_from_slice(&random.to_le_bytes());
        let key = [self.prefix.as_bytes(), &key].concat();
        Ok(PutRequest { key: key.into(), value: vec![0; self.value].into(), ..PutRequest::default() })
    }
}

async fn clients(settings: &Settings, count: usize) -> Result<Vec<Client>, Failure> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(connect(settings).await?);
    }
    Ok(clients)
}

/// Checks that there are no keys below the prefix, since cleaning up deletes them.
async fn check_unused(client: &Client, prefix: &str, command: &str) -> Result<(), Failure> {
    let key = Bytes::from(prefix.to_owned());
    let range_end = prefix_end(prefix.as_bytes());
    let request = RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() };
    if client.call(request, Some(Until::now() + DURATION)).await?.kvs.is_empty() {
        return Ok(());
    }
    let quoted = quote(prefix.as_bytes());
    Err(Failure::new(INVALID_INPUT, format!("prefix {quoted} has keys. Delete with {command} first")))
}

/// Writes everything that `requests` receives, with all clients.
async fn write(clients: &[Client], requests: mpsc::Receiver<PutRequest>) -> WriteStats {
    let requests = Mutex::new(requests);
    let stats = std::sync::Mutex::new(WriteStats::default());
    let writers = clients.iter().map(|client| async {
        loop {
            let next = requests.lock().await.recv().await;
            let Some(request) = next else { return };
            let start = Instant::now();
            let response = client.call(request, None).await;
            let took = start.elapsed().as_secs_f64();
            let mut stats = stats.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            match response {
                Ok(_) => stats.took.push(took),
                Err(error) => *stats.errors.entry(error.to_string()).or_default() += 1,
            }
        }
    });
    futures_util::future::join_all(writers).await;
    stats.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Deletes the keys, and then compacts and defragments if `--auto-compact` and `--auto-defrag` are set.
async fn clean_up(client: &Client, settings: &Settings, prefix: &str, call: &Call) -> Result<(), Failure> {
    let until = || Some(Until::now() + CLEANUP_TIMEOUT);
    let key = Bytes::from(prefix.to_owned());
    let range_end = prefix_end(prefix.as_bytes());
    let deleted = client.call(DeleteRangeRequest { key, range_end, prev_kv: false }, until()).await?;
    if call.flags.is_set("auto-compact") {
        let revision = deleted.header.map_or(0, |header| header.revision);
        line(&format!("Compacting with revision {revision}"))?;
        client.call(CompactionRequest { revision, physical: true }, until()).await?;
        line(&format!("Compacted with revision {revision}"))?;
    }
    if call.flags.is_set("auto-defrag") {
        for endpoint in &settings.endpoints {
            line(&format!("Defragmenting {}", quote(endpoint.as_bytes())))?;
            connect(&settings.at(endpoint)).await?.call(DefragmentRequest {}, until()).await?;
            line(&format!("Defragmented {}", quote(endpoint.as_bytes())))?;
        }
    }
    Ok(())
}

/// Shows the progress on standard error, if there is a terminal.
fn draw(done: usize, total: usize) {
    if is_terminal() {
        tty::stderr().progress(&format!("{done} of {total}"));
    }
}

/// Prints the errors of the writes. Returns true if there were none.
fn print_errors(stats: &WriteStats) -> Result<bool, Failure> {
    if stats.errors.is_empty() {
        return Ok(true);
    }
    line("FAIL: too many errors")?;
    for (error, count) in &stats.errors {
        line(&format!("FAIL: ERROR({error}) -> {count}"))?;
    }
    Ok(false)
}

pub(crate) async fn perf(mut call: Call) -> Result<(), Failure> {
    let load = load(&call)?;
    let prefix = call.flags.text("prefix").to_owned();
    let (settings, _) = call.settings().await?;
    waiting::for_member(&call, &settings).await?;
    let clients = clients(&settings, load.writers).await?;
    check_unused(&clients[0], &prefix, &format!("'etcdctl del --prefix {prefix}'")).await?;
    let (sender, requests) = mpsc::channel(load.writers);
    let writes = Writes { prefix: prefix.clone(), key: 256, value: 1024 };
    let start = Instant::now();
    let sending = async move {
        let mut sent = 0_u32;
        let mut seconds = 0;
        while start.elapsed() < DURATION {
            let due = start + Duration::from_secs_f64(f64::from(sent) / load.rate as f64);
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
                continue;
            }
            if start.elapsed().as_secs() > seconds {
                seconds = start.elapsed().as_secs();
                draw(seconds as usize, DURATION.as_secs() as usize);
            }
            if sender.send(writes.next()?).await.is_err() {
                break;
            }
            sent += 1;
        }
        Ok::<_, Failure>(())
    };
    let mut signals = Signals::catch()?;
    let work = async { tokio::join!(sending, write(&clients, requests)) };
    let (sent_all, stats) = tokio::select! {
        done = work => done,
        () = signals.recv() => {
            clean_up(&clients[0], &settings, &prefix, &call).await?;
            return Err(Failure::new(ERROR, "context canceled"));
        }
    };
    let took = start.elapsed().as_secs_f64();
    if is_terminal() {
        tty::stderr().progress("");
    }
    sent_all?;
    if let Err(failure) = clean_up(&clients[0], &settings, &prefix, &call).await {
        let message = failure.message.unwrap_or_default();
        line(&format!("FAIL: Cleanup failed during key deletion: ERROR({message})"))?;
    }
    print_result(&stats, stats.took.len() as f64 / took, load.rate as f64)
}

/// Prints whether the throughput and the latencies pass the check. The measured `rate` and the load's
/// `target_rate` are in writes per second.
fn print_result(stats: &WriteStats, rate: f64, target_rate: f64) -> Result<(), Failure> {
    let slowest = stats.slowest();
    let deviation = stats.deviation();
    let mut good = print_errors(stats)?;
    let mut print_result = |passes: bool, pass: String, fail: String| {
        good &= passes;
        line(if passes { &pass } else { &fail })
    };
    // etcdctl prints the truncated rate plus 1, so this command does the same.
    let writes = rate as u64 + 1;
    print_result(
        rate / target_rate > 0.9,
        format!("PASS: Throughput is {writes} writes/s"),
        format!("FAIL: Throughput too low: {writes} writes/s"),
    )?;
    print_result(
        slowest <= 0.5,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    )?;
    print_result(
        deviation <= 0.1,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    )?;
    line(if good { "PASS" } else { "FAIL" })?;
    if good { Ok(()) } else { Err(Failure::reported(ERROR)) }
}

pub(crate) async fn datascale(mut call: Call) -> Result<(), Failure> {
    let load = load(&call)?;
    let prefix = call.flags.text("prefix").to_owned();
    let (settings, _) = call.settings().await?;
    waiting::for_member(&call, &settings).await?;
    let clients = clients(&settings, load.fillers).await?;
    check_unused(&clients[0], &prefix, &format!("etcdctl del --prefix {prefix}")).await?;
    let endpoint = settings.endpoints.first().cloned().unwrap_or_default();
    let memory = |when: &str| {
        memory(&endpoint).ok_or_else(|| {
            let what = "Could not read process_resident_memory_bytes";
            match line(&format!("FAIL: {what} {when} the put operations.")) {
                Ok(()) => Failure::reported(ERROR),
                Err(failure) => failure,
            }
        })
    };
    let before = memory("before")?;
    line(&format!(
        "Start data scale check for work load [{} key-value pairs, 1024 bytes per key-value, {} concurrent clients].",
        load.keys, load.fillers
    ))?;
    let (sender, requests) = mpsc::channel(load.fillers);
    let writes = Writes { prefix: prefix.clone(), key: 512, value: 512 };
    let sending = async move {
        for sent in 0..load.keys {
            if sent % 1000 == 0 {
                draw(sent, load.keys);
            }
            if sender.send(writes.next()?).await.is_err() {
                break;
            }
        }
        Ok::<_, Failure>(())
    };
    let (sent_all, stats) = tokio::join!(sending, write(&clients, requests));
    if is_terminal() {
        tty::stderr().progress("");
    }
    sent_all?;
    let after = memory("after");
    clean_up(&clients[0], &settings, &prefix, &call).await?;
    let used = (after? - before) / f64::from(1024 * 1024);
    if !print_errors(&stats)? {
        return Err(Failure::reported(ERROR));
    }
    line(&format!("PASS: Approximate system memory used : {used:.2} MB."))
}

/// Reads the resident memory of the process at an endpoint from its metrics.
fn memory(endpoint: &str) -> Option<f64> {
    let address = endpoint.trim_start_matches("http://").split('/').next()?.to_owned();
    let fetch = || {
        let mut stream = TcpStream::connect(&address)?;
        stream.set_read_timeout(Some(CLEANUP_TIMEOUT))?;
        write!(stream, "GET /metrics HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok::<_, std::io::Error>(text)
    };
    match fetch() {
        Ok(text) => {
            let line = text.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
            line.and_then(|value| value.trim().parse().ok())
        }
        Err(error) => {
            // An error in printing is ignored, because the caller reports the failure next.
            let _ = line(&format!("fetch error: {error}"));
            None
        }
    }
}
