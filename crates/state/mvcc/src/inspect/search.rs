//! Finds keys by size or by a part of their name. Only the index is read, and each call examines a bounded
//! part of it.
//!
//! A *folder* is all keys with a common prefix that ends in a separator. Each result is a [`Part`]: a key or
//! a folder with its sizes. A [`Usage`] is one page of results, whose names have at most about
//! [`BYTES_PER_CALL`] bytes.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use api::key_range::{KeyRange, prefix_end};
use bytes::Bytes;

use crate::index::Index;
use crate::inspect::scope::Scope;
use crate::inspect::usage::{self, BYTES_PER_CALL, Part, Usage, UsageQuery};
use crate::sizes::Sizes;
use crate::store::Store;

/// The most keys or folders that one call examines.
const MAX_EXAMINED: usize = 2_000_000;

/// The most bytes of names that one call examines.
const MAX_EXAMINED_BYTES: usize = 64 << 20;

/// The range of keys that a search covers, and the size of a page of results.
#[derive(Clone, Debug)]
pub struct SearchQuery {
    /// The prefix of the keys to search.
    pub prefix: Bytes,
    /// The keys that the caller may see. All others are treated as absent.
    pub scope: Scope,
    /// The key at which to continue: [`Usage::next`] of the previous call.
    pub from: Bytes,
    /// The maximum number of results; at least 1.
    pub limit: usize,
}

impl Store {
    /// The existing keys that contain `text` anywhere after the query's prefix, in order. The case of ASCII
    /// letters is ignored.
    pub fn search(&self, query: &SearchQuery, text: &[u8]) -> Usage {
        let matcher = Matcher::new(text);
        self.find(query, |index| {
            let mut parts = Vec::new();
            let mut bytes = 0;
            let next = scan(index, query, MAX_EXAMINED, |key, sizes| {
                if matcher.is_in(&key[query.prefix.len()..]) {
                    if parts.len() >= query.limit || bytes >= BYTES_PER_CALL {
                        return ControlFlow::Break(());
                    }
                    bytes += key.len();
                    parts.push(Part { name: Bytes::copy_from_slice(key), is_key: true, sizes });
                }
                ControlFlow::Continue(())
            });
            (parts, next)
        })
    }

    /// The biggest existing keys among those that were examined, biggest first.
    pub fn largest_keys(&self, query: &SearchQuery) -> Usage {
        self.find(query, |index| {
            let mut largest = Largest::new(query.limit, |sizes| sizes.bytes);
            let next = scan(index, query, MAX_EXAMINED, |key, sizes| {
                if largest.accepts(&sizes) {
                    largest.add(Part { name: Bytes::copy_from_slice(key), is_key: true, sizes });
                }
                ControlFlow::Continue(())
            });
            (largest.finish(), next)
        })
    }

    /// The biggest folders and keys directly below the prefix among those that were examined, biggest first.
    /// Old versions count, also those of deleted keys, because they occupy the quota too.
    pub fn largest_children(&self, query: &SearchQuery) -> Usage {
        self.find(query, |index| {
            let mut page = UsageQuery {
                prefix: query.prefix.clone(),
                scope: query.scope.clone(),
                separator: Bytes::from_static(b"/"),
                // Also groups keys without a slash, by prefixes such as `user:`.
                guess_folders: true,
                depth: 1,
                folders_only: false,
                from: query.from.clone(),
                limit: 10_000,
            };
            let mut largest = Largest::new(query.limit, |sizes| sizes.version_bytes);
            let mut examined = 0;
            let mut bytes = 0;
            loop {
                let (parts, next) = usage::list(index, &page);
                for part in parts {
                    examined += 1;
                    bytes += part.name.len();
                    if largest.accepts(&part.sizes) {
                        largest.add(part);
                    }
                }
                if next.is_empty() || examined >= MAX_EXAMINED || bytes >= MAX_EXAMINED_BYTES {
                    return (largest.finish(), next);
                }
                page.from = next;
            }
        })
    }

    /// Runs `find` on a snapshot of the index. `find` returns the results, and the key at which to continue.
    fn find(&self, query: &SearchQuery, find: impl FnOnce(&Index) -> (Vec<Part>, Bytes)) -> Usage {
        let (revision, index) = self.current_index();
        let (parts, next) = find(&index);
        Usage { revision, total: query.scope.sizes(&index, &KeyRange::prefix(&query.prefix)), parts, next }
    }
}

/// Visits existing keys until `visit` breaks, or `max_keys` keys or [`MAX_EXAMINED_BYTES`] have been
/// examined. Returns the key at which to continue, or an empty key at the end of the range.
fn scan(
    index: &Index,
    query: &SearchQuery,
    max_keys: usize,
    mut visit: impl FnMut(&[u8], Sizes) -> ControlFlow<()>,
) -> Bytes {
    let start = query.from.clone().max(query.prefix.clone());
    let mut keys = 0;
    let mut bytes = 0;
    let mut next = Bytes::new();
    let range = KeyRange::from_request(&start, &prefix_end(&query.prefix));
    query.scope.walk(index, &range, |key, history| {
        let sizes = history.sizes();
        // `sizes.keys` is 0 for a deleted key, which counts as examined but is not visited.
        if keys >= max_keys || bytes >= MAX_EXAMINED_BYTES || sizes.keys > 0 && visit(key, sizes).is_break() {
            next = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        keys += 1;
        bytes += key.len();
        ControlFlow::Continue(())
    });
    next
}

/// A substring search in linear time (Knuth, Morris and Pratt) that ignores the case of ASCII letters.
struct Matcher {
    text: Vec<u8>,
    /// For each length of a partial match, the length of the next shorter one that ends at the same place.
    fallback: Vec<usize>,
}

impl Matcher {
    fn new(text: &[u8]) -> Self {
        let mut matcher = Self { text: text.to_ascii_lowercase(), fallback: vec![0, 0] };
        for at in 1..text.len() {
            let next = matcher.step(matcher.fallback[at], matcher.text[at]);
            matcher.fallback.push(next);
        }
        matcher
    }

    /// Returns the length of the partial match after `byte`, given its length `matched` before it.
    fn step(&self, mut matched: usize, byte: u8) -> usize {
        while matched > 0 && self.text[matched] != byte {
            matched = self.fallback[matched];
        }
        matched + usize::from(self.text[matched] == byte)
    }

    fn is_in(&self, name: &[u8]) -> bool {
        let mut matched = 0;
        self.text.is_empty()
            || name.iter().any(|byte| {
                matched = self.step(matched, byte.to_ascii_lowercase());
                matched == self.text.len()
            })
    }
}

/// Collects the `limit` biggest keys or folders. Among equally big ones, those that were added first are
/// kept.
struct Largest {
    limit: usize,
    size: fn(&Sizes) -> u64,
    parts: Vec<Part>,
    /// Parts up to this size cannot be among the results.
    floor: u64,
}

impl Largest {
    fn new(limit: usize, size: fn(&Sizes) -> u64) -> Self {
        assert!(limit > 0, "a query asks for at least one result");
        Self { limit, size, parts: Vec::new(), floor: 0 }
    }

    fn accepts(&self, sizes: &Sizes) -> bool {
        (self.size)(sizes) > self.floor
    }

    fn add(&mut self, part: Part) {
        self.parts.push(part);
        if self.parts.len() >= 2 * self.limit {
            self.trim();
            self.floor = (self.size)(&self.parts[self.limit - 1].sizes);
        }
    }

    fn trim(&mut self) {
        self.parts.sort_by_key(|part| Reverse((self.size)(&part.sizes)));
        self.parts.truncate(self.limit);
    }

    /// The results, biggest first. The list ends early once the names reach [`BYTES_PER_CALL`] bytes.
    fn finish(mut self) -> Vec<Part> {
        self.trim();
        let mut bytes = 0;
        self.parts.retain(|part| {
            let fits = bytes < BYTES_PER_CALL;
            bytes += part.name.len();
            fits
        });
        self.parts
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use backend::{Backend, Options, Storage};
    use testkit::Random;

    use super::*;

    fn word(random: &mut Random, most: u64) -> Vec<u8> {
        (0..=random.below(most)).map(|_| b"aAb/"[random.below(4) as usize]).collect()
    }

    /// A store with random keys, some of them deleted, and the sizes of those that exist.
    fn random_store(random: &mut Random) -> (Store, BTreeMap<Bytes, u64>) {
        let backend = Backend::open(Storage::memory(), Options::default()).unwrap();
        let (store, mut writer, _) = Store::open(backend).unwrap();
        let mut sizes = BTreeMap::new();
        for _ in 0..1_500 {
            let key = Bytes::from(word(random, 9));
            let mut txn = writer.begin();
            txn.put(key.clone(), vec![0; random.below(500) as usize].into(), 0);
            txn.commit();
            sizes.insert(key.clone(), store.sizes(&KeyRange::Key(key.clone())).bytes);
            if random.below(4) == 0 {
                let mut txn = writer.begin();
                txn.delete_range(&KeyRange::Key(key.clone()), |_, _| ());
                txn.commit();
                sizes.remove(&key);
            }
        }
        (store, sizes)
    }

    fn query(prefix: &'static str, limit: usize) -> SearchQuery {
        SearchQuery { prefix: prefix.into(), scope: Scope::All, from: Bytes::new(), limit }
    }

    #[test]
    fn a_search_finds_what_a_filter_finds() {
        let mut random = Random::new(3);
        let (store, sizes) = random_store(&mut random);
        for round in 0..200 {
            let text = if round == 0 { Vec::new() } else { word(&mut random, 6) };
            let mut page = query(["", "a", "b/"][round % 3], 50);
            let contains = |key: &&Bytes| {
                let rest = key.strip_prefix(&page.prefix[..]);
                rest.is_some_and(|rest| {
                    text.is_empty() || rest.windows(text.len()).any(|part| part.eq_ignore_ascii_case(&text))
                })
            };
            let expected: Vec<Bytes> = sizes.keys().filter(contains).cloned().collect();
            let mut found = Vec::new();
            loop {
                let Usage { parts, next, .. } = store.search(&page, &text);
                assert!(parts.len() <= 50);
                found.extend(parts.into_iter().map(|part| part.name));
                page.from = next;
                if page.from.is_empty() {
                    break;
                }
            }
            assert_eq!(found, expected, "{}", text.escape_ascii());
        }
    }

    #[test]
    fn largest_keys_match_a_full_sort() {
        let (store, sizes) = random_store(&mut Random::new(4));
        let sized = |parts: Vec<Part>| -> Vec<(Bytes, u64)> {
            parts.into_iter().map(|part| (part.name, part.sizes.bytes)).collect()
        };
        let with_old = |parts: Vec<Part>| -> Vec<(Bytes, u64)> {
            parts.into_iter().map(|part| (part.name, part.sizes.version_bytes)).collect()
        };
        let sorted = |mut all: Vec<(Bytes, u64)>, limit| {
            all.retain(|(_, bytes)| *bytes > 0);
            all.sort_by_key(|(_, bytes)| Reverse(*bytes));
            all.truncate(limit);
            all
        };
        for (prefix, limit) in [("", 1), ("", 20), ("a", 7), ("b/", 10_000), ("nothing", 5)] {
            let keys = sizes.clone().into_iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
            assert_eq!(sized(store.largest_keys(&query(prefix, limit)).parts), sorted(keys.collect(), limit));
            let children = store.usage(&UsageQuery {
                prefix: prefix.into(),
                scope: Scope::All,
                separator: "/".into(),
                guess_folders: true,
                depth: 1,
                folders_only: false,
                from: Bytes::new(),
                limit: 10_000,
            });
            let largest = store.largest_children(&query(prefix, limit));
            assert_eq!(with_old(largest.parts), sorted(with_old(children.parts), limit));
        }
    }

    #[test]
    fn a_scan_stops_at_its_budget_and_continues_from_there() {
        let (store, sizes) = random_store(&mut Random::new(5));
        let (_, index) = store.current_index();
        let mut page = query("", 1);
        let mut seen = Vec::new();
        loop {
            let before = seen.len();
            page.from = scan(&index, &page, 100, |key, _| {
                seen.push(Bytes::copy_from_slice(key));
                ControlFlow::Continue(())
            });
            assert!(seen.len() - before <= 100);
            if page.from.is_empty() {
                break;
            }
        }
        assert!(seen.iter().eq(sizes.keys()));
    }
}
