//! A member for tests.
#![allow(clippy::unwrap_used)]

use std::io::Cursor;

use api::etcdserverpb::{Metadata, Request};
use api::mvccpb::KeyValue;
use backend::{Backend, Storage, row_key};
use datadir::DataDir;
use prost::Message as _;
use raft::{Entry, EntryKind, HardState, Index, Term};

use crate::log;

/// Creates a member of Cairn with some keys, and with entries in its log that are not in its store.
pub(crate) fn create_member(dirs: &DataDir) {
    create_member_with(dirs, 3);
}

/// Restores a member, and appends so many entries to its log.
pub(crate) fn create_member_with(dirs: &DataDir, entries: u64) {
    let mut writer = bolt::Writer::create(Cursor::new(Vec::new())).unwrap();
    for revision in 2..50 {
        let key = format!("k{revision}").into();
        let value = vec![b'v'; 500].into();
        let record = KeyValue {
            key,
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..KeyValue::default()
        };
        writer.put(b"key", &row_key(revision, 0), &record.encode_to_vec()).unwrap();
    }
    let database = writer.finish().unwrap();
    let initial_member = apply::Member {
        id: 1,
        name: "a".to_owned(),
        peer_urls: vec!["http://127.0.0.1:1".to_owned()],
        ..apply::Member::default()
    };
    dirs.create().unwrap();
    let store = Storage::File(dirs.database());
    let backend = Backend::open(store, backend::Options::default()).unwrap();
    let meta = apply::restore(&backend, database, &[initial_member], None).unwrap().meta;
    let entry = |more| Entry {
        term: meta.term,
        index: Index(meta.index.0 + more),
        kind: EntryKind::Normal,
        data: [].into(),
    };
    let entries: Vec<Entry> = (1..=entries).map(entry).collect();
    let metadata = Metadata { node_id: Some(1), cluster_id: Some(2) }.encode_to_vec();
    let state = HardState { term: meta.term, vote: None, commit: meta.index };
    log::write(dirs, &metadata, &meta, &state, entries.iter()).unwrap();
}

/// An entry with a v2 request, given as its method, path and options.
pub(crate) fn v2_entry(index: u64, request: &str) -> Entry {
    let words: Vec<&str> = request.split(' ').collect();
    let request = Request {
        method: Some(words[0].to_owned()),
        path: Some(words[1].to_owned()),
        dir: Some(words.contains(&"dir")),
        recursive: Some(words.contains(&"recursive")),
        prev_index: words.contains(&"conditional").then_some(7),
        ..Request::default()
    };
    Entry {
        term: Term(1),
        index: Index(index),
        kind: EntryKind::Normal,
        data: request.encode_to_vec().into(),
    }
}
