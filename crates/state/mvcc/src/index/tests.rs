//! Compares the tree with an ordered map of the standard library while snapshots are alive.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::key_range::KeyRange;
use bytes::Bytes;
use testkit::Random;

use super::build::Builder;
use super::keys::Sorted as _;
use super::node::{FAN_OUT, MAX_LEAF_KEYS, MAX_NODE_BYTES, Node};
use super::{Child, Direction, Index};
use crate::history::{KeyHistory, Version};
use crate::query::RangeQuery;
use crate::record::Header;
use crate::revision::Revision;
use crate::select::{Pick, Source};
use crate::sizes::Sizes;

/// The versions of each key: revision, whether it is a deletion, bytes.
type Model = BTreeMap<Vec<u8>, Vec<(i64, bool, u32)>>;

fn contents(index: &Index) -> Model {
    let mut found = Model::new();
    index.walk(&KeyRange::all(), |key, history| {
        let versions = history.versions().map(|v| (v.main, v.is_tombstone(), v.length)).collect();
        assert!(found.insert(key.to_vec(), versions).is_none(), "a key twice");
        ControlFlow::Continue(())
    });
    found
}

/// Checks the invariants of node.rs: order, separators, counts, sizes, depth. Returns the depth.
fn check(child: &Child, low: &[u8], high: Option<&[u8]>, is_root: bool) -> usize {
    let within = |key: &[u8]| low <= key && high.is_none_or(|high| key < high);
    match &*child.node {
        Node::Leaf(leaf) => {
            assert_eq!(leaf.keys.len(), leaf.histories.len());
            assert!(leaf.keys.len() <= MAX_LEAF_KEYS && (is_root || leaf.keys.len() > 0));
            assert!(leaf.keys.weight() <= MAX_NODE_BYTES * 3 / 2, "with keys of at most half of it");
            assert!(leaf.keys.iter().is_sorted_by(|a, b| a < b) && leaf.keys.iter().all(|key| within(&key)));
            assert_eq!(child.sizes, child.node.sizes());
            assert!(leaf.histories.iter().all(|h| h.latest().main <= child.newest));
            1
        }
        Node::Inner(inner) => {
            assert_eq!(inner.separators.len() + 1, inner.children.len());
            assert!(inner.children.len() <= FAN_OUT && (!is_root || inner.children.len() > 1));
            assert!(
                inner.separators.iter().is_sorted_by(|a, b| a < b) && inner.separators.iter().all(within)
            );
            assert_eq!(child.sizes, child.node.sizes());
            assert!(inner.children.iter().all(|c| c.newest <= child.newest));
            let depths: Vec<usize> = (0..inner.children.len())
                .map(|i| {
                    let low = if i == 0 { low } else { inner.separators.get(i - 1) };
                    let high = if i < inner.separators.len() { Some(inner.separators.get(i)) } else { high };
                    check(&inner.children[i], low, high, false)
                })
                .collect();
            assert!(depths.iter().all(|&d| d == depths[0]), "all leaves are equally deep");
            depths[0] + 1
        }
    }
}

fn random_range(rng: &mut Random, key: &mut dyn FnMut(&mut Random) -> Vec<u8>) -> KeyRange {
    let a = Bytes::from(key(rng));
    let b = Bytes::from(key(rng));
    match rng.below(4) {
        0 => KeyRange::Key(a),
        1 => KeyRange::From(a),
        _ => KeyRange::range(a, b),
    }
}

fn check_reads(index: &Index, model: &Model, rng: &mut Random, key: &mut dyn FnMut(&mut Random) -> Vec<u8>) {
    for _ in 0..4 {
        let range = random_range(rng, key);
        let expected: Vec<_> =
            model.range::<[u8], _>((Bound::Included(range.start()), range.end())).collect();
        let newest = expected.iter().map(|(_, versions)| versions.last().unwrap().0).max().unwrap_or(1);
        let past = rng.below(newest as u64 + 1) as i64;
        for at in [past, newest - 1, newest, i64::MAX] {
            let seen =
                |versions: &Vec<(i64, bool, u32)>| versions.iter().rfind(|v| v.0 <= at).is_some_and(|v| !v.1);
            let live = expected.iter().filter(|(_, versions)| seen(versions)).count();
            assert_eq!(index.count(&range, at, usize::MAX), Some(live as u64), "{range:?} at {at}");
        }
        assert_eq!(
            index.sizes(&range),
            model_sizes(expected.iter().map(|(_, versions)| *versions)),
            "{range:?}"
        );
        let mut changed =
            expected.iter().filter(|(_, versions)| versions.last().unwrap().0 > past).peekable();
        index.walk_changed(&range, past, |key, _| {
            changed.next_if(|(expected, _)| *expected == key);
            ControlFlow::Continue(())
        });
        assert!(changed.peek().is_none(), "a changed key was left out of {range:?} since {past}");
        let stop = rng.below(200) as usize;
        let mut walked = Vec::new();
        index.walk(&range, |key, _| {
            walked.push(key.to_vec());
            if walked.len() > stop { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        assert!(walked.iter().eq(expected.iter().map(|(key, _)| *key).take(stop + 1)), "{range:?}");
        let mut left = expected.iter().rev();
        index.walk_existing(&range, 0, Direction::Descending, |key, _| {
            assert_eq!(left.next().map(|(key, _)| &key[..]), Some(key), "{range:?}");
            ControlFlow::Continue(())
        });
        assert_eq!(left.len(), 0, "{range:?}");
        let one = key(rng);
        assert_eq!(index.get(&one).map(|h| h.latest().main), model.get(&one).map(|v| v.last().unwrap().0));
    }
}

/// The sizes of keys with these versions, counted one by one.
fn model_sizes<'a>(keys: impl Iterator<Item = &'a Vec<(i64, bool, u32)>>) -> Sizes {
    let mut sizes = Sizes::default();
    for versions in keys {
        let (_, deleted, bytes) = versions.last().unwrap();
        if *deleted {
            sizes.deleted_bytes += u64::from(*bytes);
        } else {
            sizes.keys += 1;
            sizes.bytes += u64::from(*bytes);
        }
        sizes.versions += versions.len() as u64;
        sizes.version_bytes += versions.iter().map(|(_, _, bytes)| u64::from(*bytes)).sum::<u64>();
    }
    sizes
}

fn compact_model(model: &mut Model, at: i64) {
    model.retain(|_, versions| {
        if let Some(last) = versions.iter().rposition(|v| v.0 <= at) {
            let gone = versions[last].1 && versions[last].0 < at;
            versions.drain(..last + usize::from(gone));
        }
        !versions.is_empty()
    });
}

fn compact_run(index: &mut Index, from: &[u8], at: i64) -> Option<Vec<u8>> {
    let mut wanted = false;
    let next = index.visit_leaf(from, |history| wanted |= history.is_compactable(at, Revision::MAX));
    if wanted {
        index.sweep_leaf(from, |history| history.compact(at, Revision::MAX).0);
    }
    next
}

fn put(main: i64, create_revision: i64, version: i64) -> Version {
    let header = Header { create_revision, version, ..Header::default() };
    Version::put(Revision::new(main, 0), &header, 0)
}

fn run(seed: u64, steps: i64, mut key: impl FnMut(&mut Random) -> Vec<u8>) {
    let mut rng = Random::new(seed);
    let mut index = Index::new();
    let mut model = Model::new();
    let mut snapshots: Vec<(Index, Model)> = Vec::new();
    // Each key is located one step early, so that another write or a compaction may outdate its position.
    let mut next = key(&mut rng);
    let mut next_position = index.locate(&next);
    for main in 1..=steps {
        let name = std::mem::replace(&mut next, key(&mut rng));
        let position = std::mem::replace(&mut next_position, index.locate(&next));
        let exists = model.get(&name).is_some_and(|v| !v.last().unwrap().1);
        let at = Revision::new(main, 0);
        let delete = exists && rng.below(3) > 0;
        let length = rng.below(1_000) as u32;
        let version = if delete { Version::tombstone(at, 0) } else { put(main, 1, 1) };
        let version = Version { length, ..version };
        index.push_at(&position, &name, version);
        model.entry(name).or_default().push((main, delete, length));
        if rng.below(steps as u64 / 20) == 0 {
            snapshots.push((index.clone(), model.clone()));
        }
        if rng.below(steps as u64 / 10) == 0 {
            let at = main - rng.below(100) as i64;
            let mut cursor = Some(Vec::new());
            while let Some(from) = cursor {
                cursor = compact_run(&mut index, &from, at);
            }
            compact_model(&mut model, at);
        }
        if main % 100 == 0 {
            check(&index.root, &[], None, true);
            check_reads(&index, &model, &mut rng, &mut key);
        }
        if snapshots.len() > 3 {
            let (snapshot, then) = snapshots.swap_remove(rng.below(3) as usize);
            check(&snapshot.root, &[], None, true);
            assert_eq!(contents(&snapshot), then, "a snapshot changed");
            check_reads(&snapshot, &then, &mut rng, &mut key);
        }
    }
    assert_eq!(contents(&index), model, "seed {seed}");
    check(&index.root, &[], None, true);
    rebuild(&index, &model);
}

/// Builds the same tree from its sorted contents.
fn rebuild(index: &Index, model: &Model) {
    let mut builder = Builder::new();
    index.walk(&KeyRange::all(), |key, history| {
        builder.push(key, history.clone());
        ControlFlow::Continue(())
    });
    let built = builder.finish();
    check(&built.root, &[], None, true);
    assert_eq!(&contents(&built), model);
    assert_eq!(built.root.sizes, index.root.sizes);
}

#[test]
fn random_keys() {
    for seed in 0..6 {
        run(seed, 10_000, |rng| format!("{:x}", rng.below(1 << (6 + 2 * seed))).into_bytes());
    }
}

#[test]
fn keys_in_ascending_order() {
    let mut next = 0;
    run(7, 20_000, move |rng| {
        next += u64::from(rng.below(10) == 0);
        format!("/registry/events/{next:08}").into_bytes()
    });
}

#[test]
fn long_keys_split_nodes_by_their_bytes() {
    run(8, 3_000, |rng| {
        let letter = b'a' + rng.below(20) as u8;
        vec![letter; 1 + rng.below(MAX_NODE_BYTES as u64 / 2) as usize]
    });
}

#[test]
fn keys_with_a_long_common_prefix_share_their_leaves() {
    let key = |letter, number: u64| [&[letter; 4_000][..], &number.to_be_bytes()].concat();
    run(9, 2_000, |rng| match rng.below(20) {
        0 => key(b'b', 0)[..1 + rng.below(4_000) as usize].to_vec(),
        group => key(b'a' + group as u8 % 3, rng.below(300)),
    });
    let mut index = Index::new();
    let mut builder = Builder::new();
    for main in 1..=1_000 {
        index.push(&key(b'a', main as u64 * 7_919 % 1_000), put(main, 1, 1));
        builder.push(&key(b'a', main as u64), KeyHistory::new(put(main, 1, 1)));
    }
    for index in [index, builder.finish()] {
        let mut nodes = Vec::new();
        collect(&index.root, &mut nodes);
        assert!(nodes.len() < 60, "{} nodes", nodes.len());
    }
}

#[test]
fn compaction_can_empty_the_index() {
    let mut index = Index::new();
    for main in 1..=10_000i64 {
        index.push(format!("{:05}", main * 7919 % 10_007).as_bytes(), put(main, 1, 1));
    }
    let all = contents(&index);
    assert!(check(&index.root, &[], None, true) >= 3, "deep enough to be interesting");
    for (i, key) in all.keys().enumerate() {
        index.push(key, Version::tombstone(Revision::new(20_000 + i as i64, 0), 9));
    }
    assert_eq!(index.live(), 0);
    for at in (20_000..=30_001).step_by(500) {
        let mut cursor = Some(Vec::new());
        while let Some(from) = cursor {
            cursor = compact_run(&mut index, &from, at);
        }
        check(&index.root, &[], None, true);
    }
    assert!(contents(&index).len() <= 1, "only a tombstone at the very revision may be left");
    rebuild(&Index::new(), &Model::new());
}

#[test]
fn a_write_copies_only_its_path_and_only_under_a_snapshot() {
    let mut index = Index::new();
    for main in 1..=100_000i64 {
        index.push(&(main * 7919 % 100_003).to_be_bytes(), put(main, 1, 1));
    }
    let nodes = |index: &Index| {
        let mut found = Vec::new();
        collect(&index.root, &mut found);
        found
    };
    let changed = |index: &mut Index, main: i64| {
        let before = nodes(index);
        index.push(&77i64.to_be_bytes(), put(main, 1, 2));
        let after = nodes(index);
        after.iter().filter(|node| !before.contains(node)).count()
    };
    let depth = check(&index.root, &[], None, true);
    assert_eq!(changed(&mut index, 200_000), 0);
    let snapshot = index.clone();
    assert_eq!(changed(&mut index, 200_001), depth);
    assert_eq!(changed(&mut index, 200_002), 0, "what was copied once is no longer shared");
    assert_eq!(snapshot.get(&77i64.to_be_bytes()).unwrap().latest().main, 200_000);
}

#[test]
fn counting_visits_the_ends_and_what_changed_since() {
    let mut index = Index::new();
    for main in 1..=100_000i64 {
        index.push(&main.to_be_bytes(), put(main, main, 1));
    }
    let range =
        KeyRange::range(100i64.to_be_bytes().to_vec().into(), 99_000i64.to_be_bytes().to_vec().into());
    let depth = check(&index.root, &[], None, true);
    assert_eq!(index.count(&range, 100_000, 2 * depth), Some(98_900));
    assert_eq!(index.count(&range, 100_000, 1), None);
    let again = put(100_001, 500, 2);
    index.push(&500i64.to_be_bytes(), again);
    assert_eq!(index.count(&range, 100_000, 3 * depth), Some(98_900), "one more path, the changed one");
}

#[test]
fn the_last_key_is_found_without_visiting_the_others() {
    let mut index = Index::new();
    (1..=10_000i64).for_each(|main| index.push(&main.to_be_bytes(), put(main, main, 1)));
    let sort = Some((SortTarget::Key, SortOrder::Descend));
    let query = RangeQuery { sort, limit: 1, ..RangeQuery::new(KeyRange::all()) };
    let found = Source::latest(&index, 10_000, None).select(&query, 64).expect("64 visits suffice");
    assert_eq!((found.count, found.more), (10_000, true));
    assert!(matches!(found.pick, Pick::Stored(list) if list.len() == 1 && list[0].revision().main == 10_000));
}

fn collect(child: &Child, found: &mut Vec<*const Node>) {
    found.push(Arc::as_ptr(&child.node));
    if let Node::Inner(inner) = &*child.node {
        inner.children.iter().for_each(|child| collect(child, found));
    }
}
