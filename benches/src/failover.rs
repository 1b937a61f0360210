//! Measures how long writes are interrupted by a change of leader: after a kill, and after an orderly stop.
//!
//! Both servers have their default timers. The driver sends a put to every other member every few
//! milliseconds, without waiting for earlier ones, and gives up on each after a short timeout. The result is
//! the longest time without an acknowledged write since the signal, so that a gap after the old leader's last
//! answer counts too. It is also measured without a change of leader, since a slow disk interrupts writes as
//! well.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::etcdserverpb::PutRequest;
use bytes::Bytes;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::client::{Connection, run_calls};
use crate::process::{Program, Server};
use testkit::Random;

/// The interval of puts to a member.
const INTERVAL: Duration = Duration::from_millis(2);
/// The timeout of a put.
const TIMEOUT: Duration = Duration::from_millis(200);
/// The minimum time of the measurement after the signal.
const AT_LEAST: Duration = Duration::from_millis(1500);
/// The limit for an election.
const LIMIT: Duration = Duration::from_secs(60);

/// The parameters of the measurement.
pub(crate) struct Task {
    /// The servers, with their names.
    pub(crate) systems: Vec<(&'static str, Program)>,
    /// The number of repetitions of each case.
    pub(crate) times: usize,
}

/// What happens to the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Stays,
    Killed,
    AskedToEnd,
}

impl Way {
    fn name(self) -> &'static str {
        match self {
            Way::Stays => "none",
            Way::Killed => "kill -9",
            Way::AskedToEnd => "SIGTERM",
        }
    }

    /// The target for the longest interruption, in seconds.
    fn target(self) -> Option<f64> {
        match self {
            Way::Stays => None,
            Way::Killed => Some(1.5),
            Way::AskedToEnd => Some(0.1),
        }
    }
}

/// Measures, prints, and returns the figures.
///
/// # Errors
/// A cluster does not start or recover.
pub(crate) fn run(task: &Task) -> Result<Value> {
    let mut figures = serde_json::Map::new();
    println!("the longest time without an acknowledged write after losing the leader, with default timers");
    println!("{:<8} {:<8} {:>5} {:>9} {:>9} {:>9}  target", "", "", "times", "median", "mean", "worst");
    for (name, program) in &task.systems {
        let mut ways = serde_json::Map::new();
        for way in [Way::Stays, Way::Killed, Way::AskedToEnd] {
            let mut interruptions =
                interruptions(program, way, task.times).with_context(|| format!("{name}, {}", way.name()))?;
            interruptions.sort_by(f64::total_cmp);
            let median = interruptions[interruptions.len() / 2];
            let worst = interruptions[interruptions.len() - 1];
            let mean = interruptions.iter().sum::<f64>() / interruptions.len() as f64;
            let verdict = match way.target() {
                Some(target) if *name == crate::compare::CAIRN => {
                    let verdict = if worst <= target { "pass" } else { "FALLS SHORT" };
                    format!("worst <= {:.0} ms {verdict}", target * 1e3)
                }
                _ => String::new(),
            };
            println!(
                "{name:<8} {:<8} {:>5} {:>6.0} ms {:>6.0} ms {:>6.0} ms  {verdict}",
                way.name(),
                interruptions.len(),
                median * 1e3,
                mean * 1e3,
                worst * 1e3,
            );
            ways.insert(
                way.name().to_owned(),
                json!({ "median": median, "worst": worst, "seconds": interruptions }),
            );
        }
        figures.insert((*name).to_owned(), Value::Object(ways));
    }
    Ok(Value::Object(figures))
}

/// The longest interruption in each repetition, in seconds.
fn interruptions(program: &Program, way: Way, times: usize) -> Result<Vec<f64>> {
    let mut server = Server::start(program)?;
    let mut random = Random::new(times as u64);
    let mut interruptions = Vec::new();
    for _ in 0..times {
        let leader = server.leader()?;
        // Waits for a random time, so that timers are in any state.
        std::thread::sleep(Duration::from_millis(300 + random.below(1000)));
        ensure!(server.leader()? == leader, "the leader changed by itself");
        interruptions.push(interruption(&mut server, leader, way)?.as_secs_f64());
        if way != Way::Stays {
            server.start_member(leader)?;
        }
    }
    Ok(interruptions)
}

/// An acknowledged put.
#[derive(Clone, Copy)]
struct Acknowledged {
    asked: Instant,
    at: Instant,
}

/// Stops the leader under load, or does nothing. Returns the longest time without an acknowledged write.
fn interruption(server: &mut Server, leader: usize, way: Way) -> Result<Duration> {
    let others: Vec<SocketAddr> =
        (0..server.size()).filter(|member| *member != leader).map(|member| server.address(member)).collect();
    let (begun, acknowledged) = run_calls(async {
        let acknowledged = Rc::new(RefCell::new(Vec::new()));
        let writers: Vec<_> = others
            .iter()
            .map(|&address| tokio::task::spawn_local(write(address, acknowledged.clone())))
            .collect();
        let seen = |since: Instant| acknowledged.borrow().iter().any(|put: &Acknowledged| put.asked >= since);
        let warm = Instant::now();
        while !seen(warm) {
            ensure!(warm.elapsed() < LIMIT, "no write was acknowledged before the leader was stopped");
            tokio::time::sleep(INTERVAL).await;
        }
        let begun = Instant::now();
        match way {
            Way::Stays => {}
            Way::Killed => server.kill_member(leader),
            Way::AskedToEnd => server.signal(leader, Signal::TERM)?,
        }
        let mut ended = (way == Way::Stays).then_some(begun);
        // Until a put that was sent after the end of the leader is acknowledged.
        while ended.is_none_or(|ended| !seen(ended)) || begun.elapsed() < AT_LEAST {
            ensure!(begun.elapsed() < LIMIT, "writes do not resume");
            if ended.is_none() && server.has_ended(leader) {
                ended = Some(Instant::now());
            }
            tokio::time::sleep(INTERVAL).await;
        }
        writers.into_iter().for_each(|writer| writer.abort());
        let acknowledged = acknowledged.borrow().clone();
        Ok((begun, acknowledged))
    })?;
    Ok(longest_gap(begun, acknowledged.into_iter().map(|put| put.at)))
}

/// The longest time between two moments after `begun`.
fn longest_gap(begun: Instant, moments: impl Iterator<Item = Instant>) -> Duration {
    let mut moments: Vec<Instant> = moments.filter(|at| *at > begun).collect();
    moments.sort();
    let from = std::iter::once(begun).chain(moments.iter().copied());
    from.zip(&moments).map(|(from, to)| to.duration_since(from)).max().unwrap_or_default()
}

/// Sends puts to one member at a fixed interval.
async fn write(address: SocketAddr, acknowledged: Rc<RefCell<Vec<Acknowledged>>>) {
    let mut schedule = tokio::time::interval(INTERVAL);
    loop {
        let Ok(connection) = Connection::open(address).await else {
            schedule.tick().await;
            continue;
        };
        let lost = Rc::new(RefCell::new(false));
        while !*lost.borrow() {
            schedule.tick().await;
            let mut kv = connection.kv();
            let lost = lost.clone();
            let acknowledged = acknowledged.clone();
            tokio::task::spawn_local(async move {
                let asked = Instant::now();
                let key = Bytes::from_static(b"failover");
                let value = Bytes::from_static(b"value");
                let put = kv.put(PutRequest { key, value, ..Default::default() });
                match tokio::time::timeout(TIMEOUT, put).await {
                    Ok(Ok(_)) => acknowledged.borrow_mut().push(Acknowledged { asked, at: Instant::now() }),
                    // The connection is broken.
                    Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                        *lost.borrow_mut() = true
                    }
                    Ok(Err(_)) | Err(_) => {}
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_begins_at_the_signal_or_at_an_answer() {
        let begun = Instant::now();
        let at = |millis: u64| begun + Duration::from_millis(millis);
        let gap = |moments: &[u64]| longest_gap(begun, moments.iter().map(|&millis| at(millis))).as_millis();
        assert_eq!(gap(&[700, 702, 705]), 700);
        assert_eq!(gap(&[2, 90, 4, 91]), 86);
        assert_eq!(gap(&[]), 0);
    }
}
