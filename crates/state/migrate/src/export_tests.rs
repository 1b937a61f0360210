//! An export gives etcd what clients could see and do, however much of its log the member has applied.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use api::etcdserverpb::PutRequest;
use api::raft_request::encode;
use apply::tenancy::{RaiseFloor, TenancyChange};
use apply::{ChangeFence, FenceAction, Machine, Shared, StateChange};
use backend::{Backend, Storage};
use datadir::DataDir;
use raft::{Entry, EntryKind, Index, Term};

use crate::test_member::create_member_with;
use crate::{Error, Overrides, V2Keys, convert_from_etcd, export_in_place, log};

fn fence(action: FenceAction) -> Vec<u8> {
    let action = action.into();
    let members = vec![1];
    encode(1, &ChangeFence { action, replica: 9, successor: 5, members, ..ChangeFence::default() })
}

fn floor(user: &str, revision: i64) -> Vec<u8> {
    encode(1, &StateChange::from(TenancyChange::RaiseFloor(RaiseFloor { user: user.to_owned(), revision })))
}

fn put() -> Vec<u8> {
    encode(1, &PutRequest { key: "k2".into(), ..PutRequest::default() })
}

/// Moves so many entries from the WAL into the store.
fn apply(dirs: &DataDir, count: usize) -> Shared {
    let backend = Backend::open(Storage::File(dirs.database()), backend::Options::default()).unwrap();
    let (_, log) = log::read(dirs, Index(backend.consistent().index)).unwrap();
    let (mut machine, shared) = Machine::open(backend.clone(), apply::Options::default()).unwrap();
    for entry in log.entries.iter().take(count) {
        machine.apply(entry, Duration::ZERO).unwrap();
    }
    machine.seal();
    backend.flush_all().unwrap();
    shared
}

/// Exports a member at revision 49 that has applied so many of the commands. Returns what etcd has at the end
/// of the log.
fn exported(commands: &[Vec<u8>], applied: usize, overrides: Overrides) -> Result<mvcc::HashKv, Error> {
    let temporary = tempfile::tempdir().unwrap();
    let dirs = DataDir::new(temporary.path(), None);
    create_member_with(&dirs, 0);
    let entry = |(index, data): (u64, &Vec<u8>)| Entry {
        term: Term(1),
        index: Index(index),
        kind: EntryKind::Normal,
        data: data[..].into(),
    };
    let (mut wal, _) = wal::Wal::open(dirs.disk(), dirs.wal(), Index(1)).unwrap();
    wal.append(None, &Vec::from_iter((2..).zip(commands).map(entry))).unwrap();
    wal.sync().unwrap();
    drop(wal);
    drop(apply(&dirs, applied));
    export_in_place(&dirs, overrides, &mut |_, _, _| {})?;
    convert_from_etcd(&dirs, V2Keys::Refuse, 1, &mut |_, _, _| {}).unwrap();
    let shared = apply(&dirs, usize::MAX);
    assert_eq!(shared.cluster.get().lineage, apply::Lineage::default(), "etcd would stop at such an entry");
    Ok(shared.store.hash_kv(0).unwrap())
}

#[test]
fn members_at_any_position_get_the_highest_floor_and_no_refused_write() {
    let commands = [
        encode(1, &StateChange::from(TenancyChange::KeepHistory(3_600))),
        floor("shop", 20),
        put(),
        floor("", 10),
        floor("", 1_000),
        fence(FenceAction::Raise),
        put(),
        floor("", 40),
        fence(FenceAction::Lift),
        floor("shop", 30),
        put(),
    ];
    let at = |applied| exported(&commands, applied, Overrides::default()).unwrap();
    let first = at(0);
    assert_eq!((first.compact_revision, first.revision), (30, 51));
    (1..=commands.len()).for_each(|applied| assert_eq!(at(applied), first, "{applied}"));
}

#[test]
fn a_fence_is_lifted_only_on_request_and_never_after_the_handover() {
    let commands = [fence(FenceAction::Raise), put(), fence(FenceAction::HandOver)];
    let lift = Overrides { lift_fence: true, ..Overrides::default() };
    for applied in 0..=3 {
        let refusal = exported(&commands[..2], applied, Overrides::default()).unwrap_err().to_string();
        assert!(refusal.contains("promote --revert") && refusal.contains("--lift-fence"), "{refusal}");
        assert_eq!(exported(&commands[..2], applied, lift).unwrap().revision, 49);
        let refusal = exported(&commands, applied, lift).unwrap_err().to_string();
        assert!(refusal.contains("has replaced its cluster"), "{refusal}");
    }
}
