//! Lets each call to the disk fail once, or be the last before a power loss. Afterwards all data of
//! successful flushes must exist, no batch may be incomplete, and the index must match its effects.

use crate::common::{MemoryDisk, Model};
use backend::{Backend, Error, Options, Seal, Storage, row_key};
use testkit::Random;

/// The seed whose workload compresses its values.
const COMPRESSED_SEED: u64 = 11;

fn open(disk: &MemoryDisk, compresses: bool) -> Result<Backend, Error> {
    // Half of the values are stored apart from their rows.
    let options = Options { flush_rows: 12, apart_bytes: 60, compresses, ..Options::default() };
    Backend::open(Storage::Custom(disk.boxed()), options)
}

/// Runs the steps of a seed until the disk fails. Checks that every call fails after that.
fn workload(disk: &MemoryDisk, seed: u64, model: &mut Model) -> Result<(), Error> {
    let rng = &mut Random::new(seed);
    let store = open(disk, seed == COMPRESSED_SEED)?;
    for _ in 0..60 {
        let done = match rng.below(10) {
            0..4 => {
                model.insert(&store, rng);
                Ok(())
            }
            4..6 => {
                model.seal(&store, rng);
                Ok(())
            }
            6 => {
                model.remove(&store, rng);
                Ok(())
            }
            7 => store.get(&row_key(1 + rng.below(40) as i64, 0)).map(|_| ()),
            8 => store.flush().map(|flushed| model.durable_at(flushed.index)),
            _ => store.flush_all().map(|flushed| model.durable_at(flushed.index)),
        };
        if let Err(error) = done {
            assert!(matches!(error, Error::Storage(_) | Error::Corrupt(_)), "{error}");
            check_that_all_calls_fail(&store, model);
            return Err(error);
        }
    }
    Ok(())
}

fn check_that_all_calls_fail(store: &Backend, model: &mut Model) {
    let before = store.consistent();
    for _ in 0..2 {
        assert!(matches!(store.flush(), Err(Error::Poisoned(_))));
        assert!(matches!(store.flush_all(), Err(Error::Poisoned(_))));
        assert!(matches!(store.get(&row_key(1, 0)), Err(Error::Poisoned(_))));
        assert!(matches!(store.view(), Err(Error::Poisoned(_))));
        assert!(matches!(store.hash_tables(), Err(Error::Poisoned(_))));
        assert!(matches!(store.scan_table(backend::Table::Meta, |_, _| ()), Err(Error::Poisoned(_))));
        store.seal(Seal { index: model.next_index + 1_000, ..Seal::default() });
    }
    assert_eq!(before, store.consistent(), "a failed store moved its index");
    model.open.clear();
}

/// Opens the store after a crash, checks its contents, and writes to it.
fn recover(disk: &MemoryDisk, mut model: Model) {
    let store = open(disk, false).unwrap();
    model.reopened(&store);
    let rng = &mut Random::new(7);
    model.next_index += 2_000;
    model.insert(&store, rng);
    model.seal(&store, rng);
    store.flush_all().unwrap();
    model.all_durable();
    drop(store);
    model.reopened(&open(disk, false).unwrap());
}

fn calls_of(seed: u64) -> u64 {
    let disk = MemoryDisk::default();
    workload(&disk, seed, &mut Model::default()).unwrap();
    disk.calls()
}

/// After an error of the disk, every read and write fails.
#[test]
fn every_call_fails_once() {
    let seed = 3;
    let calls = calls_of(seed);
    assert!(calls > 100, "{calls} calls are no workload");
    let mut failed = 0;
    for call in 1..=calls {
        let disk = MemoryDisk::default();
        disk.fail(call, false);
        let mut model = Model::default();
        failed += usize::from(workload(&disk, seed, &mut model).is_err());
        recover(&disk.after_restart(), model);
    }
    // Failures are only invisible in calls that close the store.
    assert!(failed as u64 > calls * 9 / 10, "only {failed} of {calls} failures were noticed");
}

#[test]
fn the_power_fails_at_every_call() {
    for seed in [3, COMPRESSED_SEED] {
        let calls = calls_of(seed);
        for call in 1..=calls {
            let disk = MemoryDisk::default();
            disk.fail(call, true);
            let mut model = Model::default();
            let _ = workload(&disk, seed, &mut model);
            let rng = &mut Random::new(seed << 32 | call);
            for _ in 0..3 {
                let image = disk.after_power_loss(rng);
                recover(&image, model.clone());
            }
        }
    }
}

#[test]
fn the_power_fails_again_during_recovery() {
    let seed = 5;
    let calls = calls_of(seed);
    for call in (1..=calls).step_by(3) {
        let disk = MemoryDisk::default();
        disk.fail(call, true);
        let mut model = Model::default();
        let _ = workload(&disk, seed, &mut model);
        let rng = &mut Random::new(seed << 32 | call);
        let first = disk.after_power_loss(rng);
        for again in 1..40 {
            let second = first.after_restart();
            second.fail(again, true);
            let opened = open(&second, false);
            let done = opened.is_ok();
            drop(opened);
            recover(&second.after_power_loss(rng), model.clone());
            if done {
                break;
            }
        }
    }
}

#[test]
fn a_scratch_store_is_durable_only_once_it_is_kept() {
    let durable_index = |is_kept: bool, seed| {
        let disk = MemoryDisk::default();
        let store = Backend::open(Storage::Custom(disk.boxed()), Options::default()).unwrap();
        store.file().make_scratch();
        for index in 1..=5 {
            store.seal(backend::Seal { index, term: 1, ..backend::Seal::default() });
            store.flush_all().unwrap();
        }
        if is_kept {
            store.file().keep().unwrap();
        }
        let left = disk.after_power_loss(&mut Random::new(seed));
        Backend::open(Storage::Custom(left.boxed()), Options::default()).map(|store| store.consistent().index)
    };
    assert!((0..10).all(|seed| durable_index(true, seed) == Ok(5)));
    assert!((0..10).any(|seed| durable_index(false, seed) != Ok(5)));
}
