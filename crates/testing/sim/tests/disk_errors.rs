//! Every call to the disk fails once. The member then stops and acknowledges nothing more, and the next start
//! finds all acknowledged entries.

use sim::checker::{compare, run_workload};
use sim::{Check, CrashPoint, Disk, DiskFailure, History, Image, Member, Plan, Random, Stopped};

const COMMANDS: u64 = 40;

/// A run in which one call has failed.
struct FailedRun {
    disk: Disk,
    history: History,
    error: Option<Stopped>,
    /// The call failed while the member could still return an error. If the store fails while it is closed,
    /// only the next start notices.
    before_close: bool,
}

/// Runs a member whose `n`-th call fails.
fn fail_at(n: u64, start: &Image, before: &History, seed: u64) -> FailedRun {
    let disk = Disk::new(start);
    disk.set_failure(DiskFailure::Call(n - 1));
    let mut history = before.clone();
    let mut member = match Member::start(&disk, &Plan::default(), seed) {
        Ok(member) => member,
        Err(error) => return FailedRun { disk, history, error: Some(error), before_close: true },
    };
    let error = run_workload(&mut member, &mut Random::new(seed), COMMANDS, seed).err();
    let before_close = disk.has_failed();
    if let Some(stopped) = &error {
        check_refusals(&mut member, &disk, stopped, n);
    }
    history.extend(&member);
    drop(member);
    FailedRun { disk, history, error, before_close }
}

/// A server exits after an error. If it did not, the part that failed would still have to refuse everything.
fn check_refusals(member: &mut Member, disk: &Disk, stopped: &Stopped, n: u64) {
    let acknowledged = disk.acknowledged();
    for _ in 0..3 {
        let revision = member.shared().store.current_revision();
        member.propose(&[sim::workload::Workload::new(n).command(revision)]);
        let applied = member.run_until_idle();
        let flushed = member.flush();
        if stopped.0.starts_with("wal:") {
            assert!(applied.is_err(), "call {n}: the log went on after: {}", stopped.0);
            assert_eq!(disk.acknowledged(), acknowledged, "call {n}: acknowledged after: {}", stopped.0);
        }
        assert!(flushed.is_err(), "call {n}: a flush came through after: {}", stopped.0);
    }
}

/// Starts members on the page cache, and on what a power failure would leave. All acknowledged entries must
/// be there.
fn check_next_starts(run: &FailedRun, acknowledged_before: u64, n: u64) -> u64 {
    let acknowledged = run.disk.acknowledged().max(acknowledged_before);
    let mut check = Check::new(Plan::default());
    let mut crash_point = CrashPoint::new(&run.disk);
    while crash_point.advance() {}
    let mut images = crash_point.images(4, &mut Random::new(n));
    images.push(run.disk.image());
    for (number, image) in images.iter().enumerate() {
        check
            .recover(image, &run.history, acknowledged, false, n)
            .unwrap_or_else(|e| panic!("call {n} failed ({:?}), image {number}: {e}", run.error));
    }
    check.images
}

/// After a failed write, sync or rename, of the log or of the store, nothing is acknowledged.
#[test]
fn an_error_at_any_disk_call_loses_no_acknowledged_entry() {
    for seed in testkit::seeds::of(5..8) {
        let mut n = 0;
        let mut images = 0;
        loop {
            n += 1;
            let run = fail_at(n, &Image::default(), &History::default(), seed);
            if !run.disk.has_failed() {
                assert!(run.error.is_none());
                break;
            }
            assert_eq!(run.error.is_some(), run.before_close, "call {n} failed without an error");
            images += check_next_starts(&run, 0, n);
        }
        println!("seed {seed}: each of {} calls failed once, {images} starts after it", n - 1);
        assert!(n > 100, "only {n} calls");
    }
}

#[test]
fn recovery_survives_an_error_at_each_disk_call() {
    let seed = 11;
    let first = fail_at(u64::MAX, &Image::default(), &History::default(), seed);
    let acknowledged = first.disk.acknowledged();
    // The crash loses half of the unsynced changes, so that the recovery has to repair and replay the log.
    let mut crash_point = CrashPoint::new(&first.disk);
    let mut start = Image::default();
    while crash_point.advance() {
        if crash_point.acknowledged() == acknowledged && crash_point.pending() > 8 {
            start = crash_point.image(|i| i % 2 == 0);
            break;
        }
        start = crash_point.image(|_| false);
    }
    let mut n = 0;
    let mut images = 0;
    loop {
        n += 1;
        let run = fail_at(n, &start, &first.history, seed + 1);
        if !run.disk.has_failed() {
            break;
        }
        assert_eq!(run.error.is_some(), run.before_close, "call {n} failed without an error");
        images += check_next_starts(&run, acknowledged, n);
    }
    println!("seed {seed}: each of {} calls after a crash failed once, {images} starts after it", n - 1);
}

/// A start reads the log, which needs no space.
#[test]
fn a_full_disk_stops_the_member_and_not_its_next_start() {
    let seed = 3;
    let disk = Disk::new(&Image::default());
    let mut random = Random::new(seed);
    let mut member = Member::start(&disk, &Plan::default(), seed).unwrap();
    run_workload(&mut member, &mut random, 20, seed).unwrap();
    disk.set_failure(DiskFailure::FullInWrite);
    let stopped = (0..1000).find_map(|i| run_workload(&mut member, &mut random, 10, seed + i).err());
    let stopped = stopped.expect("writing without end fills a disk").0;
    assert!(stopped.contains("full") || stopped.contains("space"), "{stopped}");
    let mut history = History::default();
    history.extend(&member);
    let acknowledged = disk.acknowledged();
    drop(member);

    // The log can be opened on a full disk, and loses no entry by that.
    let log = wal::Options { segment_bytes: Plan::default().segment_bytes };
    let full = Disk::new(&disk.image());
    full.set_failure(DiskFailure::FullInWrite);
    let shared = std::sync::Arc::new(full.clone());
    let begin = wal::Wal::open_with(shared, "/member/wal".as_ref(), raft::Index(0), log);
    assert!(matches!(begin, Ok(_) | Err(wal::WalError::Gap { .. })), "{begin:?}");
    drop(begin);

    // Once there is space again, all acknowledged entries are there.
    full.set_failure(DiskFailure::None);
    let member = Member::start(&full, &Plan::default(), seed).unwrap();
    assert!(member.recovered() >= acknowledged);
    compare(&member, &history.at(member.recovered()), &mut random).unwrap();
}
