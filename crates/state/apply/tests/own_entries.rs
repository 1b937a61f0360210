//! Cairn's own entries and their rows keep the bytes that release 0.2.0 has written to its WAL and to a
//! snapshot.

use api::cairnpb::{LogExtension, RaiseFloor};
use api::etcdserverpb::PutRequest;
use api::raft_request;
use apply::{ChangeFence, Fence, Member, Options, StateChange};
use prost::Message as _;
use raft::EntryKind;

use crate::support::TestMember;

const ROWS: [(&[u8], &[u8]); 3] = [
    (b"cairnTenancy/floor/", b"\0\0\0\0\0\0\0\x12"),
    (
        b"cairnTenancy/history",
        b"\x08\x90\x1c\x125\x08\x05\x121default has used 70% of its --quota-backend-bytes",
    ),
    (b"cairnTenancy/tenant/shop", b"\n\x04shop\x12\x06/shop/\x18\x80\x80@\"\x03ann(\x99\xb3F"),
];

fn entries() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    include_str!("data/entries-0.2.0.txt").lines().map(|line| {
        let (name, hex) = line.split_once(' ').unwrap();
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (name, (0..hex.len()).step_by(2).map(byte).collect())
    })
}

#[test]
fn released_entries_are_encoded_as_they_were() {
    for (name, entry) in entries() {
        let id = raft_request::decode(&entry[..]).unwrap().header.unwrap().id;
        let encoded = match LogExtension::decode(&entry[..]).unwrap() {
            LogExtension { state: Some(state), .. } => raft_request::encode(id, &state),
            LogExtension { fence, .. } => raft_request::encode(id, &fence.unwrap()),
        };
        assert_eq!(encoded, entry, "{name}");
    }
    // The fields that are zero in those entries.
    assert_eq!(StateChange::new_incarnation(0, 7).encode_to_vec(), b"\x89\x7d\x07\0\0\0\0\0\0\0");
    assert_eq!(RaiseFloor { user: "ann".into(), revision: 0 }.encode_to_vec(), b"\n\x03ann");
    let lift = ChangeFence { action: apply::FenceAction::Lift.into(), number: 7, ..ChangeFence::default() };
    assert_eq!(lift.encode_to_vec(), b"\x08\x01\x10\x07");
}

#[test]
fn released_entries_lead_to_the_released_state() {
    let put = raft_request::encode(1, &PutRequest { key: "k".into(), ..PutRequest::default() });
    let mut source = TestMember::new(Options::default());
    for _ in 0..19 {
        source.apply(EntryKind::Normal, &put);
    }
    let mut member = source.restore(Member { id: 0xe377_1f77_c568_7a3f, ..Member::default() }, None);
    for (name, entry) in entries() {
        assert!(member.apply(EntryKind::Normal, &entry).outcome.is_ok(), "{name}");
    }
    let member = member.restart();
    let tables = member.tables();
    let rows = tables.iter().map(|(_, key, value)| (&key[..], &value[..]));
    assert_eq!(Vec::from_iter(rows.filter(|(key, _)| key.starts_with(b"cairnTenancy/"))), ROWS);

    let cluster = member.shared.cluster.get();
    assert_eq!(cluster.tenancy.tenants().of_user("ann").unwrap().write_rate, 0);
    assert_eq!(cluster.lineage.incarnation, 0x51ca_1212_c154_4f33);
    let fence = Fence {
        replica: 0x0ae3_5257_9bd3_0702,
        name: "standby".to_owned(),
        successor: Some(0xa5e6_d3b6_b4b8_1744),
        peer_urls: vec!["http://127.0.0.1:31322".to_owned()],
        is_failover: false,
    };
    assert_eq!(cluster.lineage.fence, Some(fence));
}

/// Members of etcd and of release 0.8.0 see an empty lease checkpoint in these entries, and compare their
/// checksums with the others.
#[test]
fn the_record_of_backups_keeps_its_format_and_changes_no_checksum() {
    use apply::backups::{Change, KeyFlag};

    let changes = [
        r#"{"flags":[7,{"key":"key","retention":null}]}"#,
        r#"{"writes":[{"url":"u","marker":"m","volume":{"mount_point":"/srv","id":"i"},"follows_loss":false},{"is_encrypted":true,"retention":"5"}]}"#,
    ];
    let [mut knows, mut skips] = [(); 2].map(|()| TestMember::new(Options::default()));
    for json in changes {
        let change: Change = apply::from_json(json.as_bytes()).unwrap();
        assert_eq!(apply::to_json(&change), json);
        let entry = raft_request::encode(1, &StateChange::from(&change));
        let as_etcd_reads_it = raft_request::decode(&entry[..]).unwrap();
        assert_eq!(as_etcd_reads_it.lease_checkpoint, Some(Default::default()));
        assert!(knows.apply(EntryKind::Normal, &entry).outcome.is_ok());
        assert!(skips.apply(EntryKind::Normal, &as_etcd_reads_it.encode_to_vec()).outcome.is_ok());
    }
    assert_eq!(knows.shared.sums.marks(), skips.shared.sums.marks());
    let mut knows = knows.restart();
    let record = knows.shared.cluster.get().backups.clone();
    assert_eq!(record.members[&7].key, KeyFlag::Key);
    let restored = knows.restore(Member { id: 9, ..Member::default() }, None).shared.cluster.get();
    assert_eq!(
        restored.backups,
        apply::backups::Record { members: [].into(), is_location_inherited: true, ..record }
    );
}
