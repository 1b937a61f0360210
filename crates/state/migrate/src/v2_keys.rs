//! Finds the keys of the v2 API in an etcd member up to 3.5. Cairn cannot serve them.
//!
//! These keys are not in the database, but in the last v2 snapshot and the entries after it. Values and TTLs
//! are not tracked, so a key that has expired or was deleted under a condition still counts. No key that
//! exists is missed.

use std::collections::BTreeSet;

use api::raft_request;
use raft::Entry;
use serde_json::Value;

/// The directory of the v2 store that has the keys of clients.
const KEYS: &str = "/1";

/// The keys that may exist.
#[derive(Default)]
pub(crate) struct KeySet(BTreeSet<String>);

impl KeySet {
    /// The keys in the JSON of a v2 snapshot. `json` must be valid JSON.
    pub(crate) fn of_snapshot(json: &[u8]) -> KeySet {
        let Ok(store) = serde_json::from_slice::<Value>(json) else {
            // The JSON is valid, so the parser's depth limit was exceeded, which only directories of clients
            // can cause. The placeholder key `/` reports that clients have stored something.
            return KeySet(BTreeSet::from(["/".to_owned()]));
        };
        let mut keys = BTreeSet::new();
        let mut nodes = vec![&store["Root"]["Children"]["1"]];
        while let Some(node) = nodes.pop() {
            match node["Children"].as_object() {
                Some(children) => nodes.extend(children.values()),
                None => keys.extend(node["Path"].as_str().and_then(key_of).map(str::to_owned)),
            }
        }
        KeySet(keys)
    }

    /// Applies the next entry.
    pub(crate) fn follow(&mut self, entry: &Entry) {
        if !apply::is_v2(entry) {
            return;
        }
        // A v2 request is stored either inside etcd's usual wrapper, or bare.
        let request = match raft_request::decode(&entry.data[..]) {
            Ok(wrapper) => wrapper.v2,
            Err(_) => raft_request::decode_v2(&entry.data),
        };
        let Some(request) = request else { return };
        let path = match request.method() {
            // etcd names a posted key by a counter that is not tracked here, so `*` stands for that name.
            "POST" => format!("{}/*", request.path()),
            _ => request.path().to_owned(),
        };
        let Some(key) = key_of(&path) else { return };
        let is_conditional = request.prev_index() > 0 || !request.prev_value().is_empty();
        match request.method() {
            "PUT" | "POST" if !request.dir() => _ = self.0.insert(key.to_owned()),
            "DELETE" if !is_conditional => {
                self.0.remove(key);
                if request.recursive() {
                    // '0' follows '/' in ASCII, so this range has all keys below the directory.
                    let below = self.0.range(format!("{key}/")..format!("{key}0"));
                    for key in below.cloned().collect::<Vec<_>>() {
                        self.0.remove(&key);
                    }
                }
            }
            _ => {}
        }
    }

    /// One of the keys, if there are any.
    pub(crate) fn first(&self) -> Option<&String> {
        self.0.first()
    }
}

/// The key of a client at this path of the store.
fn key_of(path: &str) -> Option<&str> {
    path.strip_prefix(KEYS).filter(|key| key.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_member::v2_entry;

    #[test]
    fn keys_are_followed_from_the_snapshot_through_the_log() {
        let snapshot =
            br#"{"Root":{"Children":{"0":{"Children":{"version":{"Path":"/0/version"}}},"1":{"Children":{
            "empty":{"Path":"/1/empty","Children":{}},
            "a":{"Path":"/1/a","Children":{"b":{"Path":"/1/a/b","Children":null}}}}}}}}"#;
        let mut keys = KeySet::of_snapshot(snapshot);
        for (request, expected) in [
            ("PUT /0/version", "/a/b"),
            ("QGET /1/x", "/a/b"),
            ("PUT /1/x dir", "/a/b"),
            ("PUT /1/ab", "/a/b /ab"),
            ("POST /1/a", "/a/* /a/b /ab"),
            ("DELETE /1/a", "/a/* /a/b /ab"),
            ("DELETE /1 recursive", "/a/* /a/b /ab"),
            ("DELETE /1/a recursive", "/ab"),
            ("DELETE /1/ab conditional", "/ab"),
            ("DELETE /1/ab", ""),
        ] {
            keys.follow(&v2_entry(1, request));
            assert_eq!(Vec::from_iter(keys.0.clone()).join(" "), expected, "{request}");
        }
    }
}
