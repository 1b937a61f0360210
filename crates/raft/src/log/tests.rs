//! Compares the log with a model that keeps all entries, the disk with all queued writes, and the disk as it
//! is now.

use super::*;
use crate::rng::Rng;
use crate::types::EntryKind;

#[derive(Default)]
struct Model {
    log: Vec<Entry>,
    disk: Vec<Entry>,
    writes: VecDeque<Persist>,
    applied: Vec<Entry>,
    commit: usize,
}

fn entry(term: u64, index: usize, kind: EntryKind) -> Entry {
    Entry { term: Term(term), index: Index(index as u64), kind, data: vec![7; index % 5].into() }
}

fn state(term: u64, log: &Log) -> HardState {
    HardState { term: Term(term), vote: None, commit: log.commit() }
}

#[test]
fn the_log_agrees_with_a_model_that_keeps_everything() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let keep = CatchUp { entries: rng.below(6), bytes: 200 + rng.below(2000) as usize };
        let begin = (Index(0), Term(0));
        let mut log = Log::new(begin, Vec::new(), HardState::default(), Index(0), Index(0), keep);
        let mut model = Model::default();
        let mut term = 1;
        for _ in 0..200 {
            match rng.below(8) {
                // A leader's entries: from somewhere after the commit index on, in this term or the
                // next.
                0 | 1 => {
                    term += rng.below(2);
                    let from = model.commit + rng.below((model.log.len() - model.commit) as u64 + 1) as usize;
                    let prev = model.log[..from].last().map_or((Index(0), Term(0)), |e| (e.index, e.term));
                    let count = rng.below(4) as usize;
                    let new: Vec<_> = (1..=count).map(|n| entry(term, from + n, EntryKind::Normal)).collect();
                    assert_eq!(log.append(prev, new.clone()), Some(Index((from + count) as u64)));
                    let differs = new.iter().position(|e| model.log.get(e.index.0 as usize - 1) != Some(e));
                    if let Some(at) = differs {
                        model.log.truncate(from + at);
                        model.log.extend_from_slice(&new[at..]);
                    }
                }
                // One that does not fit.
                2 => {
                    let prev = Index(model.log.len() as u64 + 1 + rng.below(3));
                    assert_eq!(log.append((prev, Term(term)), Vec::new()), None);
                }
                3 => model.writes.extend(log.write(state(term, &log), false)),
                // The disk has finished some writes.
                4 | 5 => {
                    let count = rng.below(model.writes.len() as u64 + 1) as usize;
                    for persist in model.writes.drain(..count) {
                        if let Some(first) = persist.entries.first() {
                            model.disk.truncate(first.index.0 as usize - 1);
                        }
                        model.disk.extend(persist.entries);
                        if rng.below(2) == 0 {
                            log.written(persist.id);
                        }
                    }
                }
                6 => {
                    let room = model.log.len() - model.commit;
                    model.commit += rng.below(room as u64 + 1) as usize;
                    log.commit_to(Index(model.commit as u64));
                }
                _ => {
                    let batch = log.take_committed(1 + rng.below(300) as usize, 1000);
                    assert!(batch.iter().all(|e| model.disk.contains(e)), "applied, but not durable");
                    model.applied.extend(batch);
                    let done = rng.below(model.applied.len() as u64 + 1);
                    log.applied_to(Index(done));
                }
            }
            log.check();
            compare(&log, &model);
        }
    }
}

fn compare(log: &Log, model: &Model) {
    assert_eq!(log.last().0 as usize, model.log.len());
    let from = log.begin().0 as usize;
    assert_eq!(log.slice(log.begin().next(), usize::MAX), model.log[from..]);
    assert_eq!(log.bytes(), model.log[from..].iter().map(Entry::size).sum::<usize>());
    assert_eq!(model.applied, model.log[..model.applied.len()], "in order, once, nothing else");
    // Durable entries are on the disk, and no queued write replaces them.
    let stable = log.stable().0 as usize;
    assert!(model.disk.len() >= stable && model.disk[..stable] == model.log[..stable]);
    let overwrites = |p: &Persist| p.entries.first().is_some_and(|first| first.index.0 as usize <= stable);
    assert!(!model.writes.iter().any(overwrites), "durable today, overwritten tomorrow");
}

#[test]
fn the_kept_part_is_bounded_by_count_and_by_bytes() {
    for (keep, kept) in [
        (CatchUp { entries: 3, bytes: usize::MAX }, 3),
        (CatchUp { entries: 100, bytes: 5 * entry(1, 5, EntryKind::Normal).size() }, 5),
        (CatchUp { entries: 0, bytes: usize::MAX }, 0),
    ] {
        let entries = (1..=20).map(|n| entry(1, n * 5, EntryKind::Normal));
        let entries: Vec<_> = entries.zip(1..).map(|(e, n)| Entry { index: Index(n), ..e }).collect();
        let done = HardState { term: Term(1), vote: None, commit: Index(20) };
        let log = Log::new((Index(0), Term(0)), entries, done, Index(20), Index(20), keep);
        assert_eq!(log.last().0 - log.begin().0, kept);
    }
}

#[test]
fn the_bytes_of_unapplied_entries_are_bounded() {
    let entries: Vec<_> = (1..=100).map(|n| entry(1, n, EntryKind::Normal)).collect();
    let done = HardState { term: Term(1), vote: None, commit: Index(100) };
    let keep = CatchUp { entries: 0, bytes: 0 };
    let mut log = Log::new((Index(0), Term(0)), entries, done, Index(100), Index(0), keep);
    let size = entry(1, 4, EntryKind::Normal).size();
    let mut handed = 0;
    while log.has_committed(10 * size) {
        handed += log.take_committed(2 * size, 10 * size).len();
    }
    assert!((9..=12).contains(&handed), "{handed}");
    log.applied_to(Index(2));
    assert!(log.has_committed(10 * size));
}

#[test]
#[should_panic(expected = "the disk of this member was lost or rolled back")]
fn a_commit_index_beyond_the_log_reports_a_lost_disk() {
    let keep = CatchUp { entries: 0, bytes: 0 };
    let mut log = Log::new((Index(0), Term(0)), vec![], HardState::default(), Index(0), Index(0), keep);
    log.commit_to(Index(1));
}

#[test]
#[should_panic(expected = "contradicts entry 1, but 1 is committed")]
fn no_leader_overwrites_what_is_committed() {
    let keep = CatchUp { entries: 9, bytes: 999 };
    let entries = vec![entry(1, 1, EntryKind::Normal)];
    let done = HardState { term: Term(1), vote: None, commit: Index(1) };
    let mut log = Log::new((Index(0), Term(0)), entries, done, Index(1), Index(0), keep);
    log.append((Index(0), Term(0)), vec![entry(2, 1, EntryKind::Normal)]);
}
