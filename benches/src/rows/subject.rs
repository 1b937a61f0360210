//! The server under test.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::etcdserverpb::{CompactionRequest, RangeRequest};
use bytes::Bytes;

use crate::client::{Connection, run_calls};
use crate::engine::{Plan, Run};
use crate::keys;
use crate::load::{Clients, Load};
use crate::metric::{Metric, Sample};
use crate::process::Server;
use crate::procfs::Probe;

/// The default size of a value.
pub(super) const VALUE: usize = 256;
/// The number of connections for many callers.
pub(super) const CONNECTIONS: usize = 50;

/// The prefix of the store that rows share, and the size of its values. Kubernetes' smallest objects have as
/// many.
pub(super) const STORED: &str = "store/";
pub(super) const STORED_VALUE: usize = 2_000;

const MEMORY_LIMIT: &str = "--memory-limit=";

/// Durations and sizes.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Driver threads.
    pub(crate) threads: usize,
    /// The time before each window.
    pub(crate) warmup: Duration,
    /// Length of each window.
    pub(crate) window: Duration,
    /// Use a tenth of the keys in big rows.
    pub(crate) reduced: bool,
    /// The size of the store in the rows that share one, if it was chosen.
    pub(crate) gigabytes: Option<f64>,
    /// The number of members of each server.
    pub(crate) members: usize,
    /// The number of clients in rows with many.
    pub(crate) clients: usize,
}

impl Settings {
    /// A number of keys, or a tenth of it if sizes are reduced.
    pub(super) fn sized(&self, full: u64) -> u64 {
        if self.reduced { full / 10 } else { full }
    }

    /// Cairn's memory limit in the rows that set one: 512 MiB, and more for a store of over 2 GB.
    fn memory_limit(&self) -> u64 {
        (self.gigabytes.unwrap_or(0.0).max(2.0) * f64::from(256 << 20)) as u64
    }

    /// The time after which a background job counts as stuck.
    pub(super) fn job_limit(&self) -> Duration {
        Duration::from_secs(300).mul_f64(self.gigabytes.unwrap_or(0.0).max(1.0))
    }

    /// The clients of rows with many.
    pub(super) fn many(&self) -> Clients {
        Clients { callers: self.clients, connections: CONNECTIONS.min(self.clients) }
    }
}

/// The server under test.
pub(crate) struct Subject<'a> {
    /// The client addresses. The leader comes first.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Access to `/proc` and the data directory.
    pub(crate) probe: Probe,
    /// The server, if the driver has started it.
    pub(crate) server: Option<&'a mut Server>,
    /// True if the driver has started it as Cairn.
    pub(crate) is_cairn: bool,
}

impl Subject<'_> {
    pub(super) fn plan(&self, settings: &Settings) -> Plan {
        Plan {
            addresses: self.addresses.clone(),
            threads: settings.threads,
            warmup: settings.warmup,
            run: Run::For(settings.window),
        }
    }

    /// The address of the leader or the only member.
    pub(super) fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// Writes numbered keys as [`keys::fill`] does, and waits until every member has them.
    pub(super) fn fill(&self, prefix: &str, numbers: Range<u64>, length: usize) -> Result<i64> {
        let revision = keys::fill(self.address(), prefix, numbers, length)?;
        for address in &self.addresses {
            run_calls(async {
                let mut kv = Connection::open(*address).await?.kv();
                let key = keys::key(prefix, 0);
                Ok(kv.range(RangeRequest { key, ..Default::default() }).await?)
            })?;
        }
        Ok(revision)
    }

    /// Fills the store to the chosen size, or else to `bytes`, unless an earlier row has done it. Returns the
    /// number of its keys.
    pub(super) fn fill_store(&self, settings: &Settings, bytes: u64) -> Result<u64> {
        let bytes = settings.gigabytes.map_or(settings.sized(bytes), |gigabytes| (gigabytes * 1e9) as u64);
        let keys = bytes / STORED_VALUE as u64;
        if self.count(STORED)? != keys {
            self.fill(STORED, 0..keys, STORED_VALUE)?;
        }
        Ok(keys)
    }

    /// The number of keys with this prefix.
    pub(super) fn count(&self, prefix: &str) -> Result<u64> {
        let key = Bytes::copy_from_slice(prefix.as_bytes());
        let range_end = keys::prefix_end(prefix);
        run_calls(async {
            let mut kv = Connection::open(self.address()).await?.kv();
            let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
            Ok(kv.range(request).await?.into_inner().count.try_into()?)
        })
    }

    pub(super) fn own_server(&mut self) -> Result<&mut Server> {
        self.server.as_deref_mut().context("this row needs a server that the driver starts itself")
    }

    /// Restarts Cairn with a memory limit and these further flags, which override earlier ones. Leaves other
    /// servers alone.
    pub(super) fn restart_cairn(&mut self, settings: &Settings, more: &[&str]) -> Result<()> {
        let Some(server) = self.server.as_deref_mut().filter(|_| self.is_cairn) else { return Ok(()) };
        let mut flags = server.program().flags.clone();
        flags.push(format!("{MEMORY_LIMIT}{}", settings.memory_limit()));
        flags.extend(more.iter().map(|flag| flag.to_string()));
        server.stop()?;
        server.start_with(flags)?;
        self.addresses = server.addresses()?;
        self.probe = server.probe();
        Ok(())
    }

    /// The highest peak memory of a member, divided by the memory limit if there is one.
    pub(super) fn memory_share(&self) -> Option<f64> {
        let server = self.server.as_deref()?;
        let limit = server.program().flags.iter().find_map(|flag| flag.strip_prefix(MEMORY_LIMIT))?;
        let peak = (0..server.size()).filter_map(|at| server.member(at).probe().peak_rss()).max()?;
        Some(peak as f64 / limit.parse::<f64>().ok()?)
    }

    /// The metrics that all loads have.
    pub(super) fn sample(&self, load: &Load) -> Result<Sample> {
        ensure!(load.operations > 0, "no request completed within the window");
        let mut sample = Sample::default();
        let operations = load.operations as f64;
        sample.set(Metric::Throughput, operations / load.usage.seconds);
        sample.set_latencies(&load.latencies);
        sample.set(Metric::Cpu, load.usage.cpu);
        let per_cpu = load.usage.cpu.filter(|cpu| *cpu > 0.0).map(|cpu| operations / cpu);
        sample.set(Metric::PerCpu, per_cpu);
        let written = load.usage.written.filter(|written| *written > 0);
        sample.set(Metric::WrittenEach, written.map(|written| written as f64 / operations));
        sample.set(Metric::Stolen, load.usage.stolen.filter(|share| *share >= 0.01));
        sample.set(Metric::PeakRss, self.probe.peak_rss().map(|bytes| bytes as f64));
        sample.set(Metric::Disk, self.probe.disk_bytes().map(|bytes| bytes as f64));
        Ok(sample)
    }
}

/// The current revision of a member.
pub(super) fn revision(address: SocketAddr) -> Result<i64> {
    let get = RangeRequest { key: keys::key("none/", 0), serializable: true, ..Default::default() };
    let response = run_calls(async { Ok(Connection::open(address).await?.kv().range(get).await?) })?;
    Ok(response.into_inner().header.context("a response without a header")?.revision)
}

/// Compacts, and waits until the versions are removed.
pub(super) fn compact(address: SocketAddr, revision: i64) -> Result<()> {
    let compaction = CompactionRequest { revision, physical: true };
    run_calls(async { Ok(Connection::open(address).await?.kv().compact(compaction).await?) }).map(drop)
}
