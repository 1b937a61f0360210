//! The formats of the state files, and what a file counts as when it cannot be read.
#![allow(clippy::unwrap_used)]

use std::fs;

use super::*;
use crate::{Action, Condition, DataDir, LastRepair, Local, RepairStage};

fn created() -> (tempfile::TempDir, DataDir) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(temporary.path(), None).on(Local::UNSYNCED);
    dir.create().unwrap();
    (temporary, dir)
}

/// A state in which every file exists.
fn full() -> MemberState {
    let last =
        LastRepair { since: 1, damage: "x".into(), former: 2, stage: RepairStage::Leaving, gets_vote: None };
    MemberState {
        role: Role {
            replica: Some(ReplicaRecord::new(1, 2)),
            handed_over: Some(123_456_789),
            former_sources: vec!["source".into()],
        },
        identity: Identity {
            origin: Origin { revision: 5, state: Some("ab".into()), ..Origin::default() },
            began_empty: true,
            log_id: Some(0xab),
            directory_ids: Some(DirectoryIds { own: 3, peers: [(4, 5)].into() }),
        },
        distrust: Distrust {
            has_lost_entries: true,
            outdated: Some(Outdated::OtherCluster("reason".into())),
            differs_from_majority: true,
            removed: Some(6),
        },
        operations: Operations {
            running_repair: Some(RepairRecord { last: Some(last), ..RepairRecord::default() }),
            idle_repair: Some(RepairRecord { member: 7, ..RepairRecord::default() }),
            raise: Some(Raise { highest: 8, parent: None }),
            forced_at: Some(Addresses { urls: vec!["url".into()], ports: vec![9] }),
            held_restore: Some(HeldRestore { store: Some("store".into()), reason: "why".into() }),
        },
        peers: Peers {
            has_met_etcd: true,
            standbys: Some(Standbys { reported: [("standby".into(), 10)].into() }),
            competing_replica: Some(CompetingReplica { incarnation: 11, id: 12, name: "rival".into() }),
        },
        deployment: Deployment {
            requires_signatures: true,
            has_db_hard_link: true,
            is_named_by_settings: true,
            is_named_by_restore: true,
            rejoin_token: Some("token".into()),
            allows_conversion: true,
        },
        unreadable: Vec::new(),
    }
}

/// The name and the first line of each file.
fn files(dir: &DataDir) -> String {
    let mut lines = Vec::new();
    for (prefix, folder) in [("", dir.root()), ("member/", dir.member())] {
        for name in dir.list(folder).unwrap().into_iter().filter(|name| name != "member") {
            let contents = fs::read_to_string(folder.join(&name)).unwrap();
            lines
                .push(format!("{prefix}{name} {}", contents.replace('\n', " ")).trim_end().to_owned() + "\n");
        }
    }
    lines.sort();
    lines.concat()
}

#[test]
fn every_fact_is_stored_in_the_format_of_release_0_8_0_and_read_back() {
    let (_temporary, dir) = created();
    dir.replace_state(|_| full()).unwrap();
    testkit::golden::file("src/state/formats.txt", &files(&dir));
    assert_eq!(dir.state().unwrap(), full());
    dir.replace_state(|_| MemberState::default()).unwrap();
    assert_eq!(files(&dir), "");
}

#[test]
fn the_files_of_earlier_releases_are_read() {
    let (_temporary, dir) = created();
    fs::write(dir.member().join("origin"), r#"{"revision":6}"#).unwrap();
    assert_eq!(dir.state().unwrap().identity.origin.revision, 6, "an origin without a checksum");
    let promoting = ReplicaStage::Promoting { incarnation: 9, age: -1, failover: None, catch_up: None };
    let promoted = ReplicaStage::Promoted {
        sources: vec!["u".into()],
        is_planned: true,
        last_revision: 5,
        first_revision: 5,
        age: 0,
    };
    for (json, stage) in [
        (r#""Fetched""#, ReplicaStage::Fetched),
        (r#"{"Following":{"claim":[0,9]}}"#, ReplicaStage::Following { claim: Some((0, 9)) }),
        (r#"{"Promoting":{"life":9,"age":-1}}"#, promoting),
        (
            r#"{"Promoted":{"sources":["u"],"is_planned":true,"last_revision":5,"first_revision":5,"age":0}}"#,
            promoted,
        ),
    ] {
        let json = format!(r#"{{"id":1,"cluster_id":2,"stage":{json}}}"#);
        fs::write(dir.member().join("replica"), format!("{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes())))
            .unwrap();
        assert_eq!(
            dir.state().unwrap().role.replica,
            Some(ReplicaRecord { stage, ..ReplicaRecord::new(1, 2) })
        );
    }
}

#[test]
fn no_flipped_bit_and_no_truncation_passes_for_another_value() {
    let (_temporary, dir) = created();
    let identity = Identity { log_id: None, ..full().identity };
    let original = MemberState { identity, ..MemberState::default() };
    for name in ["origin", "directory-ids"] {
        dir.replace_state(|_| original.clone()).unwrap();
        let path = dir.member().join(name);
        let bytes = fs::read(&path).unwrap();
        let flipped = (0..8 * bytes.len()).map(|bit| {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        for damaged in flipped.chain((0..bytes.len()).map(|end| bytes[..end].to_vec())) {
            fs::write(&path, &damaged).unwrap();
            let state = dir.state().unwrap();
            // The name of the origin's optional checksum may have been hit.
            assert!(state == original || state.unreadable[0].is_damaged, "{name}: {state:?}");
        }
    }
}

#[test]
fn a_file_that_cannot_be_read_permits_no_more_than_the_intact_one() {
    use Action::*;
    let (_temporary, dir) = created();
    dir.replace_state(|_| full()).unwrap();
    for name in MemberState::file_names() {
        let (_temporary, alone) = created();
        let path = alone.member().join(name);
        fs::copy(dir.member().join(name), &path).unwrap();
        let intact = alone.state().unwrap();
        fs::write(&path, b"\xff").unwrap();
        let damaged = alone.state().unwrap();
        fs::remove_file(&path).and_then(|()| fs::create_dir(&path)).unwrap();
        for state in [damaged, alone.state().unwrap()] {
            for action in [
                Start,
                Vote,
                Serve,
                SendSnapshot,
                SaveSnapshot,
                BackUp,
                Force,
                Inspect,
                Export,
                Promote,
                Repair,
            ] {
                assert!(
                    intact.permits(action).is_ok() || state.permits(action).is_err(),
                    "{name}: {action:?}"
                );
            }
            let operations = |state: &MemberState| {
                (state.operations.raise.is_some(), state.operations.forced_at.is_some())
            };
            assert_eq!(operations(&state), operations(&intact), "{name}");
        }
    }
}

#[test]
fn an_identity_that_cannot_be_read_is_never_overwritten() {
    let (_temporary, dir) = created();
    fs::create_dir(dir.member().join("origin")).unwrap();
    assert_eq!(dir.state().unwrap().permits(Action::Start).unwrap_err().condition, Condition::Inaccessible);
    let error = dir.update(|state| state.identity.origin.revision = 1).unwrap_err();
    assert!(error.to_string().starts_with("cannot change"), "{error}");
    dir.update(|state| state.distrust.differs_from_majority = true).unwrap();
}

#[test]
fn a_replica_keeps_nothing_of_the_member_that_it_was() {
    let (_temporary, dir) = created();
    dir.replace_state(|_| full()).unwrap();
    fs::write(dir.member().join("log-id"), "damaged").unwrap();
    dir.replace_state(|state| state.into_replica(ReplicaRecord::new(1, 2))).unwrap();
    let mut names = dir.list(dir.member()).unwrap();
    names.sort();
    let of_machine = "allow-takeover met-etcd named-by-restore named-by-settings rejoin-token";
    assert_eq!(names.join(" "), format!("{of_machine} replica replica-rival second-name secret-is-demanded"));
}
