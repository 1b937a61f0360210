//! Steady mixed load on data that stay, so that several runs make days.
//!
//! Three members hold objects as large as Kubernetes'. Clients get, put, replace and list them, and put events with
//! leases that expire ([`clients`]). Each member is watched ([`watches`]). Every minute what is older than two minutes
//! is compacted, and a line is printed. At the end the leases expire, the store is compacted and comes to rest, and
//! the members are compared. [`steady`] says what is flat.

mod clients;
mod objects;
mod steady;
mod watches;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, anyhow, bail, ensure};
use api::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, HashKvRequest, RangeRequest, StatusRequest,
};
use bytes::Bytes;

use crate::client::{Connection, ask_any, run_calls};
use crate::keys::prefix_end;
use crate::metric::{Metric, percentile};
use crate::process::{Program, Server};
use clients::{EVENTS, Load, Progress};
use objects::PODS;
use steady::{Growth, Minute, Minutes, WARM_UP};

/// The number of members.
pub(crate) const MEMBERS: usize = 3;

const MINUTE: Duration = Duration::from_secs(60);
/// The minutes of history that compactions leave.
const KEPT: usize = 2;
/// The limit for the last leases to expire. A change of leader gives them their time once more.
const EXPIRY_LIMIT: Duration = Duration::from_secs(300);
/// The store is at rest when its files have had one size for [`CALM`], but not before [`REST`] has passed.
const REST: Duration = MINUTE;
const CALM: Duration = Duration::from_secs(30);
const LONGEST_REST: Duration = Duration::from_secs(3600);
/// The limit for the store over its live data.
const PACKED: f64 = 1.5;

/// The parameters of a run.
pub(crate) struct Task {
    /// The server.
    pub(crate) program: Program,
    /// The directory for data and logs, which stay there.
    pub(crate) data: PathBuf,
    /// The time under load.
    pub(crate) minutes: u64,
    /// The size of all objects. A store with less is filled.
    pub(crate) gigabytes: f64,
    /// Calls per second.
    pub(crate) rate: f64,
    /// The minutes between two ends of a member; None if all stay.
    pub(crate) end_every: Option<u64>,
}

/// Runs the load, prints, and returns whether everything is as it should be.
///
/// # Errors
/// A member does not start or ends by itself, or an answer is wrong.
pub(crate) fn run(task: &Task) -> Result<bool> {
    let mut server = Server::start_in(&task.program, &task.data)?;
    let members: Vec<SocketAddr> = (0..server.size()).map(|member| server.address(member)).collect();
    let wanted = objects::number_for(task.gigabytes);
    println!("{}: {MEMBERS} members, {wanted} objects of 2 to 20 kB", task.data.display());
    let begun = Instant::now();
    let filled = objects::fill(server.addresses()?[0], wanted)?;
    println!("{} of them were missing and were put in {} s", filled.added, begun.elapsed().as_secs());
    let mut minutes = Minutes::read(&task.data)?;
    if filled.added > wanted / 100 {
        minutes.clear()?;
    }

    let first = revision(&members)? + 1;
    let (progress, last) = (Progress::new(), Arc::new(AtomicI64::new(0)));
    let seed = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let load = Load { members: members.clone(), objects: filled.objects, rate: task.rate, seed };
    let background = Background {
        clients: std::thread::spawn({
            let progress = progress.clone();
            move || clients::run(&load, &progress)
        }),
        watches: std::thread::spawn({
            let (members, last) = (members.clone(), last.clone());
            move || watches::run(&members, first, &last)
        }),
    };
    let totals = watch_minutes(task, &mut server, &members, &progress, &background, &mut minutes);
    progress.stop();
    join(background.clients)?;
    let at_end = totals.and_then(|totals| Ok((totals, await_expiry(&members)?)));
    // After a failure the watches end where they are.
    last.store(at_end.as_ref().map_or(1, |(_, revision)| *revision), Ordering::Release);
    let events = join(background.watches)?;
    let (totals, revision) = at_end?;

    let compaction = CompactionRequest { revision, physical: true };
    run_calls(async { Ok(Connection::open(members[0]).await?.kv().compact(compaction).await?) })?;
    println!("compacted; idle after {} s", rest(&server)?.as_secs());
    let checks = compare(task, &members, &filled, &totals, events, revision, &minutes)?;
    let width = checks.iter().map(|check| check.what.len()).max().unwrap_or(0);
    for Check { what, figures, verdict } in &checks {
        let verdict = verdict.map_or("not judged", |good| if good { "good" } else { "FALLS SHORT" });
        println!("{what:<width$}  {verdict:<11}  {figures}");
    }
    for member in 0..server.size() {
        server.stop_member(member)?;
    }
    Ok(checks.iter().all(|check| check.verdict != Some(false)))
}

/// The threads beside this one. They end early only with an error.
struct Background {
    clients: JoinHandle<Result<()>>,
    watches: JoinHandle<Result<Vec<u64>>>,
}

fn join<T>(thread: JoinHandle<Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

/// What all minutes have in common.
#[derive(Default)]
struct Totals {
    operations: u64,
    failed: u64,
    alarms: Vec<String>,
}

/// Prints a line every minute, compacts, and ends members if asked to.
fn watch_minutes(
    task: &Task,
    server: &mut Server,
    members: &[SocketAddr],
    progress: &Progress,
    background: &Background,
    minutes: &mut Minutes,
) -> Result<Totals> {
    println!("minute   calls/s  failed   p99 put   p99 get  memory of each, MB    disk of each, MB");
    let begun = Instant::now();
    let (mut totals, mut revisions, mut notes) = (Totals::default(), VecDeque::new(), Vec::new());
    let mut has_started = false;
    for minute in 1..=task.minutes {
        let end = begun + MINUTE * minute as u32;
        while Instant::now() < end {
            if background.clients.is_finished() || background.watches.is_finished() {
                bail!("the load has ended early");
            }
            for member in 0..server.size() {
                server.check_runs(member)?;
            }
            std::thread::sleep(Duration::from_secs(1).min(end.saturating_duration_since(Instant::now())));
        }
        let counts = progress.take();
        let now = measure(server);
        let alarms = alarms(members).unwrap_or_else(|error| vec![format!("unknown alarms: {error:#}")]);
        notes.extend(alarms.iter().cloned());
        notes.extend(counts.failure);
        let line = format!(
            "{minute:>6}  {:>8.0}  {:>6}  {:>8}  {:>8}  {:<21} {:<21} {}",
            counts.operations as f64 / MINUTE.as_secs_f64(),
            counts.failed,
            show_p99(&counts.puts),
            show_p99(&counts.gets),
            show_megabytes(&now.memory),
            show_megabytes(&now.disk),
            notes.join("; "),
        );
        println!("{}", line.trim_end());
        notes.clear();
        totals.operations += counts.operations;
        totals.failed += counts.failed;
        totals.alarms.extend(alarms);
        // Beside the low memory of a member that has just started, that of later minutes would look like growth.
        if minute > WARM_UP && !has_started {
            minutes.add(now)?;
        }
        if let Err(error) = compact(members, &mut revisions) {
            // The next one goes further.
            notes.push(format!("no compaction: {error:#}"));
        }
        has_started = false;
        if let Some(every) = task.end_every
            && minute.is_multiple_of(every)
            && minute < task.minutes
        {
            has_started = true;
            notes.push(end_member(server, minute / every - 1)?);
        }
    }
    Ok(totals)
}

/// Compacts what is older than the revisions of the last minutes, and notes that of this one.
fn compact(members: &[SocketAddr], revisions: &mut VecDeque<i64>) -> Result<()> {
    revisions.push_back(revision(members)?);
    if revisions.len() > KEPT
        && let Some(revision) = revisions.pop_front()
    {
        let compaction = CompactionRequest { revision, physical: false };
        ask_any(members, async |connection| connection.kv().compact(compaction).await)?;
    }
    Ok(())
}

/// Ends a member, by turns with SIGKILL and with SIGTERM, and starts it again.
fn end_member(server: &mut Server, time: u64) -> Result<String> {
    let member = time as usize % server.size();
    let how = if time.is_multiple_of(2) {
        server.kill_member(member);
        "killed"
    } else {
        server.stop_member(member)?;
        "stopped"
    };
    let begun = Instant::now();
    server.start_member(member)?;
    Ok(format!("member {member} was {how} and started in {:.1} s", begun.elapsed().as_secs_f64()))
}

/// The highest memory since the last call, and the disk usage.
fn measure(server: &Server) -> Minute {
    let probes: Vec<_> = (0..server.size()).map(|member| server.member(member).probe()).collect();
    let minute = Minute {
        memory: probes.iter().map(|probe| probe.peak_rss().unwrap_or(0)).collect(),
        disk: probes.iter().map(|probe| probe.disk_bytes().unwrap_or(0)).collect(),
    };
    probes.iter().for_each(|probe| probe.reset_peak());
    minute
}

fn show_p99(latencies: &hdrhistogram::Histogram<u64>) -> String {
    percentile(latencies, 0.99).map_or("-".to_owned(), |seconds| Metric::P99.show(seconds))
}

fn show_megabytes(figures: &[u64]) -> String {
    show(figures.iter().map(|bytes| format!("{:.0}", *bytes as f64 / 1e6)))
}

fn show(figures: impl IntoIterator<Item = impl ToString>) -> String {
    figures.into_iter().map(|figure| figure.to_string()).collect::<Vec<_>>().join(" ")
}

/// The store's revision.
fn revision(members: &[SocketAddr]) -> Result<i64> {
    let key = Bytes::from_static(b"/");
    let get = || RangeRequest { key: key.clone(), ..Default::default() };
    let answer = ask_any(members, async |connection| connection.kv().range(get()).await)?;
    Ok(answer.into_inner().header.map_or(0, |header| header.revision))
}

/// The alarms, with the members that raised them.
fn alarms(members: &[SocketAddr]) -> Result<Vec<String>> {
    let get = AlarmRequest::default();
    let answer = ask_any(members, async |connection| connection.maintenance().alarm(get).await)?;
    let name = |alarm| AlarmType::try_from(alarm).map_or("unknown", |alarm| alarm.as_str_name());
    let alarms = answer.into_inner().alarms;
    Ok(alarms.iter().map(|alarm| format!("{} of {:x}", name(alarm.alarm), alarm.member_id)).collect())
}

fn count(members: &[SocketAddr], prefix: &'static str) -> Result<u64> {
    let range = || RangeRequest {
        key: Bytes::from_static(prefix.as_bytes()),
        range_end: prefix_end(prefix),
        count_only: true,
        ..Default::default()
    };
    let answer = ask_any(members, async |connection| connection.kv().range(range()).await)?;
    Ok(answer.into_inner().count.try_into()?)
}

/// Waits until all leases have expired. Nothing writes then, and the revision is the last one.
fn await_expiry(members: &[SocketAddr]) -> Result<i64> {
    let begun = Instant::now();
    while count(members, EVENTS)? > 0 {
        ensure!(begun.elapsed() < EXPIRY_LIMIT, "leases do not expire");
        std::thread::sleep(Duration::from_secs(1));
    }
    revision(members)
}

/// Waits until the files keep their sizes.
fn rest(server: &Server) -> Result<Duration> {
    let begun = Instant::now();
    let (mut disk, mut since) = (measure(server).disk, begun);
    while begun.elapsed() < REST || since.elapsed() < CALM {
        ensure!(begun.elapsed() < LONGEST_REST, "the database size does not stabilize");
        std::thread::sleep(Duration::from_secs(1));
        let now = measure(server).disk;
        if now != disk {
            (disk, since) = (now, Instant::now());
        }
    }
    Ok(begun.elapsed())
}

/// A line of the verdict.
struct Check {
    what: &'static str,
    figures: String,
    /// None if it cannot be judged.
    verdict: Option<bool>,
}

/// Compares the members with each other, and the minutes with the first ones.
fn compare(
    task: &Task,
    members: &[SocketAddr],
    filled: &objects::Filled,
    totals: &Totals,
    events: Vec<u64>,
    revision: i64,
    minutes: &Minutes,
) -> Result<Vec<Check>> {
    let mut checks = Vec::new();
    let mut add = |what, figures, verdict| checks.push(Check { what, figures, verdict });
    let few = format!("{} minutes after the first {WARM_UP} are too few", minutes.len());
    let growth = |growth: &Growth| {
        let figures = show(growth.over_first.iter().map(|growth| format!("{growth:.2}")));
        let (minutes, limit) = (minutes.len(), growth.limit);
        format!("{figures}: the last third of {minutes} minutes over the first, at most {limit}")
    };
    let [memory, disk] = minutes.growth().map_or([None, None], |both| both.map(Some));
    for (what, grown) in [("memory is flat", memory), ("disk usage is flat", disk)] {
        add(what, grown.as_ref().map_or(few.clone(), growth), grown.as_ref().map(Growth::is_flat));
    }

    let (mut hashes, mut sizes) = (Vec::new(), Vec::new());
    for member in members {
        let (hash, size) = run_calls(async {
            let mut maintenance = Connection::open(*member).await?.maintenance();
            // Of the present state: for the revision of a compaction, a member tells the hash that it took before that, if it
            // did.
            let hash = maintenance.hash_kv(HashKvRequest { revision: 0 }).await?.into_inner();
            let size = maintenance.status(StatusRequest {}).await?.into_inner().db_size;
            Ok(((hash.hash, hash.hash_revision), size as f64))
        })?;
        hashes.push(hash);
        sizes.push(size / (filled.objects as f64 * objects::mean_size()));
    }
    let equal = hashes.iter().all(|hash| *hash == hashes[0]);
    let figures = show(hashes.iter().map(|(hash, _)| format!("{hash:08x}")));
    add("equal hashes", format!("{figures} at revision {revision}"), Some(equal));
    let equal = events.iter().all(|count| *count == events[0]);
    add("equal numbers of events", show(events), Some(equal));

    let packed = sizes.iter().all(|size| *size <= PACKED);
    let figures = show(sizes.iter().map(|size| format!("{size:.2}")));
    add("the database is packed", format!("{figures} of its live data, at most {PACKED}"), Some(packed));
    // A replacement whose put has failed leaves an object out.
    let gone = filled.objects.saturating_sub(count(members, PODS)?);
    let figures = format!("{gone} of {} are gone", filled.objects);
    add("all objects", figures, Some(gone <= totals.failed));
    let figures = format!("{} of {}", totals.failed, totals.operations + totals.failed);
    add("no failed calls", figures, task.end_every.is_none().then_some(totals.failed == 0));
    let figures = if totals.alarms.is_empty() { "none".to_owned() } else { totals.alarms.join(", ") };
    add("no alarms", figures, Some(totals.alarms.is_empty()));
    Ok(checks)
}
