//! Reports the space that keys occupy, by folder, as `du` does for files.
//!
//! etcd has no folders, but most keys are written as paths. A *folder* is all keys with a common prefix that
//! ends in a separator, and a *part* is a folder or a single key. A part's sizes come from the sums of the
//! index, and the next part is found by seeking to the first key after it. So the time depends on the number
//! of parts, and not on the number of keys in them.

use std::ops::ControlFlow;

use api::key_range::{KeyRange, prefix_end};
use bytes::Bytes;

use crate::index::Index;
use crate::inspect::scope::Scope;
use crate::sizes::Sizes;
use crate::store::Store;

/// A query for the parts below a prefix.
#[derive(Clone, Debug)]
pub struct UsageQuery {
    /// The prefix of the keys to list.
    pub prefix: Bytes,
    /// The keys that the caller may see. All others are treated as absent.
    pub scope: Scope,
    /// The separator between the levels of a path. Separators at the start of a name belong to that name.
    pub separator: Bytes,
    /// Also groups keys that do not use the separator, see `Listing::guess_folder`.
    pub guess_folders: bool,
    /// How many levels below the prefix are listed, each folder before what is in it.
    pub depth: usize,
    /// Leaves out single keys.
    pub folders_only: bool,
    /// The name at which the page begins: [`Usage::next`] of the previous page.
    pub from: Bytes,
    /// The size of a page, in parts. A key that has the same name as the last folder is added even beyond the
    /// limit.
    pub limit: usize,
}

/// One page of the result of a [`UsageQuery`].
#[derive(Clone, Debug)]
pub struct Usage {
    /// The revision that the result describes, which was the current one.
    pub revision: i64,
    /// The sizes of all keys with the prefix.
    pub total: Sizes,
    /// The parts, in the order of their names.
    pub parts: Vec<Part>,
    /// The name at which the next page begins; empty on the last page.
    pub next: Bytes,
}

/// A folder or a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The key, or the folder's prefix including its final separator.
    pub name: Bytes,
    /// Whether it is a single key.
    pub is_key: bool,
    /// The sizes of the key, or of all keys in the folder.
    pub sizes: Sizes,
}

/// The most keys that one call examines. With `folders_only`, a call may skip many keys without filling its
/// page.
const KEYS_PER_CALL: usize = 200_000;

/// A page is full once its names have this many bytes.
pub(crate) const BYTES_PER_CALL: usize = 1 << 20;

/// How many keys must share a prefix that ends in a colon for it to be guessed as a folder. [`MIN_KEYS`]
/// applies to all other guessed prefixes.
const MIN_KEYS_AT_COLON: usize = 2;
const MIN_KEYS: usize = 10;

impl Store {
    /// Lists the parts below a prefix, with the sizes of each.
    pub fn usage(&self, query: &UsageQuery) -> Usage {
        let (revision, index) = self.current_index();
        let (parts, next) = list(&index, query);
        Usage { revision, total: query.scope.sizes(&index, &KeyRange::prefix(&query.prefix)), parts, next }
    }

    /// The current revision, and a snapshot of the index at it.
    pub(crate) fn current_index(&self) -> (i64, Index) {
        // A long transaction holds `long_commit` while it updates the index in several steps. Waiting for
        // that lock makes the index's sums match a complete revision.
        let _complete = self.shared.long_commit.lock();
        let state = self.shared.state.read();
        (state.current, state.index.clone())
    }
}

/// One page of parts, and where the next one begins.
pub(crate) fn list(index: &Index, query: &UsageQuery) -> (Vec<Part>, Bytes) {
    let mut listing = Listing { query, index, parts: Vec::new(), bytes: 0, next: Bytes::new() };
    listing.run();
    (listing.parts, listing.next)
}

/// A page that is being filled.
struct Listing<'a> {
    query: &'a UsageQuery,
    index: &'a Index,
    parts: Vec<Part>,
    /// The total length of the names in `parts`.
    bytes: usize,
    next: Bytes,
}

impl Listing<'_> {
    fn run(&mut self) {
        let end = prefix_end(&self.query.prefix);
        let mut from = Some(self.query.from.clone().max(self.query.prefix.clone()));
        let mut left = KEYS_PER_CALL;
        let scope = &self.query.scope;
        while let Some(start) = from.take() {
            scope.walk(self.index, &KeyRange::from_request(&start, &end), |key, history| {
                if left == 0 {
                    self.next = Bytes::copy_from_slice(key);
                    return ControlFlow::Break(());
                }
                left -= 1;
                match self.visit(key, || history.sizes()) {
                    Visited::Key => ControlFlow::Continue(()),
                    Visited::Folder(name) => {
                        // The walk restarts after the folder. `prefix_end` returns `[0]` if no key can follow
                        // it.
                        from = Some(prefix_end(name)).filter(|next| next.as_ref() != [0]);
                        ControlFlow::Break(())
                    }
                    Visited::Full => ControlFlow::Break(()),
                }
            });
        }
    }

    /// Lists the folders that contain this key and are not listed yet, and the key itself if it is within the
    /// query's depth.
    fn visit<'k>(&mut self, key: &'k [u8], sizes: impl Fn() -> Sizes) -> Visited<'k> {
        let mut begin = self.query.prefix.len();
        for level in 1..=self.query.depth {
            let end = folder_end(key, begin, &self.query.separator);
            let Some(end) = end.or_else(|| self.guess_folder(key, begin)) else {
                // With `folders_only` the key is skipped, which needs no room on the page.
                let is_listed = self.query.folders_only || self.list(key, true, sizes());
                return if is_listed { Visited::Key } else { Visited::Full };
            };
            let name = &key[..end];
            // Folders are listed in ascending order, so a name that is not greater than the last one is
            // listed already.
            if self.parts.last().is_none_or(|last| last.name < name) && self.query.from <= name {
                let folder = KeyRange::prefix(&Bytes::copy_from_slice(name));
                let sizes = self.query.scope.sizes(self.index, &folder);
                if !self.list(name, false, sizes) {
                    return Visited::Full;
                }
            }
            if level == self.query.depth {
                return Visited::Folder(name);
            }
            begin = end;
        }
        Visited::Key
    }

    /// Guesses a folder for a key that has no separator after position `begin`. Returns the length of the
    /// folder's name.
    ///
    /// A folder is a prefix, so it must be decided in the same way for all keys in it. Therefore the first
    /// key with that prefix decides: it must have no separator left either, and must have the same boundary.
    fn guess_folder(&self, key: &[u8], begin: usize) -> Option<usize> {
        if !self.query.guess_folders {
            return None;
        }
        let separator = &self.query.separator;
        let (end, min_keys) = boundary(key, begin, separator)?;
        let mut keys = 0;
        let folder = KeyRange::prefix(&Bytes::copy_from_slice(&key[..end]));
        self.query.scope.walk(self.index, &folder, |other, _| {
            let agrees = || {
                folder_end(other, begin, separator).is_none()
                    && boundary(other, begin, separator) == Some((end, min_keys))
            };
            if keys == 0 && !agrees() {
                return ControlFlow::Break(());
            }
            keys += 1;
            if keys < min_keys { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        (keys == min_keys).then_some(end)
    }

    /// Adds a part. False if there is no room for it.
    fn list(&mut self, name: &[u8], is_key: bool, sizes: Sizes) -> bool {
        // A page must not end between a folder and a key of the same name, or the next page would list the
        // folder again.
        let has_name_of_last = self.parts.last().is_some_and(|last| last.name == name);
        let name = Bytes::copy_from_slice(name);
        let is_full = self.parts.len() >= self.query.limit || self.bytes >= BYTES_PER_CALL;
        if is_full && !has_name_of_last {
            self.next = name;
            return false;
        }
        self.bytes += name.len();
        self.parts.push(Part { name, is_key, sizes });
        true
    }
}

/// Where the listing continues after it has visited a key.
enum Visited<'a> {
    /// At the next key.
    Key,
    /// After all keys of this folder.
    Folder(&'a [u8]),
    /// Nowhere, because the page is full.
    Full,
}

/// The end of the folder that begins at `begin`, its separator included; none if the rest is the name of a
/// key. Separators at its beginning belong to the name, as in `/registry/`.
fn folder_end(key: &[u8], begin: usize, separator: &[u8]) -> Option<usize> {
    let mut at = begin;
    while key[at..].starts_with(separator) {
        at += separator.len();
    }
    let found = key[at..].windows(separator.len()).position(|window| window == separator)?;
    Some(at + found + separator.len())
}

/// Returns the position at which a guessed folder of `key` could end, and how many keys must share that
/// prefix. The folder ends after the first colon. Failing that, and only if the key has no separator at all,
/// it ends after the first `-`, `_`, `.` or `|`, or else between a leading word of at least three letters and
/// a digit.
fn boundary(key: &[u8], begin: usize, separator: &[u8]) -> Option<(usize, usize)> {
    let name = &key[begin..];
    let after = |marks: &[u8]| (1..name.len()).find(|&at| marks.contains(&name[at])).map(|at| begin + at + 1);
    if let Some(end) = after(b":") {
        return Some((end, MIN_KEYS_AT_COLON));
    }
    if key.windows(separator.len()).any(|window| window == separator) {
        return None;
    }
    let word = name.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
    let before_number = (word >= 3 && name.get(word).is_some_and(u8::is_ascii_digit)).then_some(begin + word);
    Some((after(b"-_.|").or(before_number)?, MIN_KEYS))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use backend::{Backend, Options, Storage};

    use super::*;

    fn store(keys: &[&str]) -> Store {
        let backend = Backend::open(Storage::memory(), Options::default()).unwrap();
        let (store, mut writer, _) = Store::open(backend).unwrap();
        for key in keys {
            let mut txn = writer.begin();
            txn.put(Bytes::copy_from_slice(key.as_bytes()), Bytes::from_static(b"value"), 0);
            txn.commit();
        }
        store
    }

    fn query(prefix: &str, depth: usize) -> UsageQuery {
        UsageQuery {
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            scope: Scope::All,
            separator: Bytes::from_static(b"/"),
            guess_folders: false,
            depth,
            folders_only: false,
            from: Bytes::new(),
            limit: 1_000,
        }
    }

    /// Names with the number of keys in each; a star marks a key.
    fn listed(usage: &Usage) -> String {
        let part = |part: &Part| {
            let star = if part.is_key { "*" } else { "" };
            format!("{}{star} {}", std::str::from_utf8(&part.name).unwrap(), part.sizes.keys)
        };
        usage.parts.iter().map(part).collect::<Vec<_>>().join(", ")
    }

    const KEYS: [&str; 9] =
        ["/r/pods/a/1", "/r/pods/a/2", "/r/pods/b/1", "/r/nodes/n", "/r", "a/", "a/b", "plain", "a//c"];

    #[test]
    fn folders_are_listed_before_their_contents() {
        let store = store(&KEYS);
        for (prefix, depth, expected) in [
            ("", 1, "/r* 1, /r/ 4, a/ 3, plain* 1"),
            ("", 2, "/r* 1, /r/ 4, /r/nodes/ 1, /r/pods/ 3, a/ 3, a/* 1, a//c* 1, a/b* 1, plain* 1"),
            ("/r/", 1, "/r/nodes/ 1, /r/pods/ 3"),
            ("/r/pods", 1, "/r/pods/a/ 2, /r/pods/b/ 1"),
            ("/r/pods/", 2, "/r/pods/a/ 2, /r/pods/a/1* 1, /r/pods/a/2* 1, /r/pods/b/ 1, /r/pods/b/1* 1"),
            ("a/", 1, "a/* 1, a//c* 1, a/b* 1"),
            ("plain", 1, "plain* 1"),
            ("nothing", 1, ""),
        ] {
            assert_eq!(listed(&store.usage(&query(prefix, depth))), expected, "{prefix:?} {depth}");
        }
        let folders = UsageQuery { folders_only: true, ..query("", 2) };
        assert_eq!(listed(&store.usage(&folders)), "/r/ 4, /r/nodes/ 1, /r/pods/ 3, a/ 3");
    }

    #[test]
    fn concatenated_pages_equal_the_full_listing() {
        let store = store(&KEYS);
        for depth in 1..5 {
            let whole = store.usage(&query("", depth)).parts;
            let names: BTreeSet<_> = whole.iter().map(|part| (&part.name, part.is_key)).collect();
            assert_eq!(names.len(), whole.len(), "nothing stands twice");
            for limit in 1..5 {
                let mut parts = Vec::new();
                let mut from = Bytes::new();
                loop {
                    let page = store.usage(&UsageQuery { limit, from, ..query("", depth) });
                    assert!(page.parts.len() <= limit + 1);
                    parts.extend(page.parts);
                    from = page.next;
                    if from.is_empty() {
                        break;
                    }
                }
                assert_eq!(parts, whole, "depth {depth}, limit {limit}");
            }
        }
    }

    #[test]
    fn keys_without_slashes_get_folders_on_request() {
        let many =
            ["job-", "key", "/pods/web-", "my-app/"].map(|name| (0..10).map(move |at| format!("{name}{at}")));
        let few = ["user:1:a", "user:1:b", "user:2", "one:1", "two-1", "two-2", "/pods/sys:a", "/pods/sys:b"];
        let keys: Vec<String> = many.into_iter().flatten().chain(few.map(str::to_owned)).collect();
        let store = store(&keys.iter().map(String::as_str).collect::<Vec<_>>());
        let guessed = |prefix| listed(&store.usage(&UsageQuery { guess_folders: true, ..query(prefix, 1) }));
        assert_eq!(
            guessed(""),
            "/pods/ 12, job- 10, key 10, my-app/ 10, one:1* 1, two-1* 1, two-2* 1, user: 3"
        );
        assert_eq!(guessed("user:"), "user:1: 2, user:2* 1");
        assert!(guessed("/pods/").starts_with("/pods/sys: 2, /pods/web-0* 1, "));
        assert!(listed(&store.usage(&query("user", 1))).starts_with("user:1:a* 1"));
    }

    #[test]
    fn guessed_folders_contain_each_key_once() {
        for seed in 0..30 {
            let mut random = testkit::Random::new(seed);
            let pieces = ["abc", "a", "1", "2", ":", "-", "/", "."];
            let mut key =
                || (0..=random.below(5)).map(|_| pieces[random.below(8) as usize]).collect::<String>();
            let keys: BTreeSet<String> = (0..400).map(|_| key()).collect();
            let store = store(&keys.iter().map(String::as_str).collect::<Vec<_>>());
            for prefix in ["", "abc", "a-"] {
                let mut parts = Vec::new();
                let mut from = Bytes::new();
                loop {
                    let page =
                        store.usage(&UsageQuery { guess_folders: true, limit: 7, from, ..query(prefix, 1) });
                    parts.extend(page.parts);
                    from = page.next;
                    if from.is_empty() {
                        break;
                    }
                }
                for key in keys.iter().filter(|key| key.starts_with(prefix)).map(String::as_bytes) {
                    let has = |part: &&Part| {
                        if part.is_key { part.name == key } else { key.starts_with(&part.name) }
                    };
                    assert_eq!(parts.iter().filter(has).count(), 1, "seed {seed}: {}", key.escape_ascii());
                }
            }
        }
    }

    #[test]
    fn keys_that_begin_with_0xff_are_listed() {
        let backend = Backend::open(Storage::memory(), Options::default()).unwrap();
        let (store, mut writer, _) = Store::open(backend).unwrap();
        let mut txn = writer.begin();
        txn.put(Bytes::from_static(&[0xff, b'/', 0xff]), Bytes::new(), 0);
        txn.put(Bytes::from_static(&[0xff, 0xff]), Bytes::new(), 0);
        txn.commit();
        let usage = store.usage(&query("", 1));
        assert_eq!(usage.parts.iter().map(|part| part.name.len()).collect::<Vec<_>>(), [2, 2]);
        let separated_by_it = UsageQuery { separator: Bytes::from_static(&[0xff]), ..query("", 3) };
        assert_eq!(store.usage(&separated_by_it).parts.len(), 3);
    }
}
