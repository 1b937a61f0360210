//! A process is killed at every call. The next one finds the page cache, which may have more than the disk.
//! Then the power fails.

use sim::checker::{compare, run_workload};
use sim::{Check, CrashPoint, Disk, DiskFailure, History, Image, Member, Plan, Random};

const COMMANDS: u64 = 40;

/// How the first process ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Killed,
    /// A call of the log failed, and the member stopped. Data that a failed sync did not write is still in
    /// the page cache, and no later sync writes it.
    LogFailed,
}

/// Runs a process that ends at the `n`-th call, another one on the same page cache, and then crashes of that
/// one. `None` if the first process makes fewer calls.
fn end_at(n: u64, end: End, seed: u64) -> Option<u64> {
    let plan = Plan { catch_up: seed % 3, ..Plan::default() };
    let disk = Disk::new(&Image::default());
    match end {
        End::Killed => disk.set_failure(DiskFailure::KillInCall(n - 1)),
        End::LogFailed => disk.set_failure(DiskFailure::LogCall(n - 1)),
    }
    let mut history = History::default();
    if let Ok(mut member) = Member::start(&disk, &plan, seed) {
        let ended = run_workload(&mut member, &mut Random::new(seed), COMMANDS, seed);
        history.extend(&member);
        drop(member);
        if ended.is_ok() {
            return None;
        }
    }

    let context = format!("seed {seed}, {end:?} at call {n}");
    let acknowledged = disk.acknowledged();
    let disk = disk.restart();
    let second = disk.position();
    let mut member = Member::start(&disk, &plan, seed + 1).unwrap_or_else(|e| panic!("{context}: {}", e.0));
    let recovered = member.recovered();
    assert!(
        recovered >= acknowledged,
        "{context}: the log ends at {recovered}, acknowledged is {acknowledged}"
    );
    let mut random = Random::new(n);
    compare(&member, &history.at(member.recovered()), &mut random)
        .unwrap_or_else(|e| panic!("{context}: {e}"));
    run_workload(&mut member, &mut random, 12, seed).unwrap();
    history.extend(&member);
    drop(member);

    let mut check = Check::new(plan);
    let mut crash_point = CrashPoint::new(&disk);
    while crash_point.advance() {
        if crash_point.position() >= second && random.one_in(6) {
            for image in crash_point.images(3, &mut random) {
                let at = crash_point.position() - second;
                check
                    .recover(&image, &history, crash_point.acknowledged(), false, n)
                    .unwrap_or_else(|e| panic!("{context}, power lost {at} calls later: {e}"));
            }
        }
    }
    Some(check.images)
}

fn every_call(end: End) {
    let mut images = 0;
    for seed in testkit::seeds::of(1..4) {
        let mut n = 0;
        while let Some(more) = end_at(n + 1, end, seed) {
            n += crate::stride() as u64;
            images += more;
        }
        assert!(n > 50, "only {n} calls");
    }
    println!("{end:?}: {images} crash images of the process after it");
}

#[test]
fn a_start_after_a_kill_syncs_the_page_cache_before_relying_on_it() {
    every_call(End::Killed);
}

#[test]
fn a_start_after_a_failed_sync_writes_the_page_cache_again_before_relying_on_it() {
    every_call(End::LogFailed);
}
