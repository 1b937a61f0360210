//! Readers of values that no cache has, and a client beside them who needs no read of the disk.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest};
use tokio::task::JoinSet;

use super::subject::{Settings, Subject};
use crate::client::{Connection, run_calls};
use crate::keys::key;
use crate::metric::{Metric, Sample};
use crate::process::Program;

const KEYS: u64 = 100_000;

/// Each read that may wait for the disk takes 5 ms longer. The last two calls are traced for the reason in
/// `conditions.rs`.
const SLOW_READS: &str = "strace --daemonize --follow-forks --seccomp-bpf --output=/dev/null \
    --trace=pread64,set_robust_list,sigaltstack --inject=pread64:delay_exit=5000us";

pub(super) fn readers(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill("cold/", 0..KEYS, 3_000)?;
    let server = subject.own_server()?;
    server.stop()?;
    let wrapper = SLOW_READS.split_whitespace().map(String::from).collect();
    server.change_program(&Program { wrapper, ..server.program().clone() });
    server.start_again(crate::process::First::Put)?;
    subject.probe = server.probe();
    // No key is read twice.
    let next = Rc::new(Cell::new(0));
    let run = |readers| {
        subject.probe.forget_files()?;
        run_calls(beside(subject.address(), readers, &next, settings.window / 2))
    };
    // The first readers also load the pages of the rows.
    let [_, (_, alone), (one, _), (many, medians)] = [run(32)?, run(0)?, run(1)?, run(32)?];
    let shares = alone.iter().zip(medians).map(|(alone, median)| median / (3.0 * alone).max(0.010));
    let slowest = medians.into_iter().fold(0.0, f64::max);
    let figures = [(Metric::Throughput, many), (Metric::Overlap, many / one), (Metric::P50, slowest)];
    Ok(Sample(figures.into_iter().chain([(Metric::Bystander, shares.fold(0.0, f64::max))]).collect()))
}

/// Returns the readers' keys per second, and the bystander's medians for a get, a put and a renewal, in
/// seconds.
async fn beside(
    address: SocketAddr,
    readers: usize,
    next: &Rc<Cell<u64>>,
    window: Duration,
) -> Result<(f64, [f64; 3])> {
    let mut tasks = JoinSet::<Result<()>>::new();
    let first = next.get();
    let began = Instant::now();
    for _ in 0..readers {
        let mut kv = Connection::open(address).await?.kv();
        let next = Rc::clone(next);
        tasks.spawn_local(async move {
            while began.elapsed() < window {
                let key = key("cold/", next.replace(next.get() + 1) * 7_919 % KEYS);
                ensure!(kv.range(RangeRequest { key, ..Default::default() }).await?.get_ref().count == 1);
            }
            Ok(())
        });
    }
    let connection = Connection::open(address).await?;
    let id = connection.lease().lease_grant(LeaseGrantRequest { id: 0, ttl: 60 }).await?.into_inner().id;
    let mut times = [const { Vec::new() }; 3];
    for kind in (0..3).cycle().take_while(|_| began.elapsed() < window) {
        tokio::time::sleep(Duration::from_millis(3)).await;
        let sent = Instant::now();
        match kind {
            0 => {
                drop(connection.kv().range(RangeRequest { key: "warm".into(), ..Default::default() }).await?)
            }
            1 => drop(connection.kv().put(PutRequest { key: "warm".into(), ..Default::default() }).await?),
            _ => {
                let renewal = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
                let mut answers = connection.lease().lease_keep_alive(renewal).await?.into_inner();
                answers.message().await?.context("the lease was not renewed")?;
            }
        }
        times[kind].push(sent.elapsed());
    }
    tasks.join_all().await.into_iter().collect::<Result<()>>()?;
    let medians = times.map(|mut times| {
        times.sort();
        times.get(times.len() / 2).unwrap_or(&window).as_secs_f64()
    });
    Ok(((next.get() - first) as f64 / began.elapsed().as_secs_f64(), medians))
}
