//! A member whose keys differ from those of a majority serves none, without an alarm and across restarts.

use std::path::Path;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use backend::{Backend, Storage};
use controllers::corruption::consistency_status;

use crate::support::{
    MemberSetup, RunningMember, elect, leader, restart, start_cluster, stop_all, wait_until, with_duties,
};

/// Three stopped members that have compacted all their history. The last one has lost the only row of a key,
/// which no sum shows.
fn stopped_cluster(directory: &Path) -> Vec<MemberSetup> {
    let members = start_cluster(directory, &["a", "b", "c"]);
    let leads = &members[leader(&members)];
    for key in ["lost", "kept"] {
        leads.put(key, "1").unwrap();
    }
    let compaction = CompactionRequest { revision: 3, physical: false };
    leads.run(move |member| async move { member.propose(compaction).await.unwrap().map(drop).unwrap() });
    wait_until("all have applied the same entries", || {
        members.iter().all(|one| one.member().raft().applied() == leads.member().raft().applied())
    });
    let setups = stop_all(members);
    let path = setups[2].config(&[]).backend_path();
    let store = Backend::open(Storage::File(path), backend::Options::default()).unwrap();
    store.delete_rows(vec![backend::row_key(2, 0)]);
    store.flush_all().unwrap();
    setups
}

fn serves_keys(running: &RunningMember) -> bool {
    !running.member().gate().is_closed()
}

fn is_marked(setup: &MemberSetup) -> bool {
    setup.data_dir.join("member/outvoted").exists()
}

#[test]
fn divergence_found_at_start_persists_until_its_file_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let setups = stopped_cluster(directory.path());
    // Without a majority, the wrong member may lead.
    let mut members = vec![restart(&setups[2]), restart(&setups[0])];
    elect(&members, 0);
    wait_until("both know", || members.iter().all(|one| consistency_status(&**one.member()).is_undecided()));
    assert!(members.iter().all(serves_keys));

    members.push(restart(&setups[1]));
    wait_until("the verdict is recorded", || is_marked(&setups[2]));
    wait_until("another member leads", || members[1..].iter().any(|one| one.member().raft().is_leader()));
    assert_eq!(members.iter().map(serves_keys).collect::<Vec<_>>(), [false, true, true]);
    wait_until("the others take writes", || members[1].put("new", "1").is_ok());
    assert!(!members[1].member().alarms().corrupt());
    stop_all(members);

    let alone = restart(&setups[2]);
    assert!(!serves_keys(&alone));
    alone.stop();
    let force = || {
        let forced = with_duties(setups[2].config(&[]), |duties| duties.force_new_cluster = true);
        RunningMember::start(&setups[2], setups[2].listen(), forced)
    };
    assert!(force().err().unwrap().to_string().contains("To keep this data instead, delete"));
    std::fs::remove_file(setups[2].data_dir.join("member/outvoted")).unwrap();
    let forced = force().unwrap();
    assert!(serves_keys(&forced));
    forced.stop();
}

#[test]
fn an_alarm_alone_stops_no_reads() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let named = &members[0];
    wait_until("the start is compared", || {
        members.iter().all(|one| consistency_status(&**one.member()).is_confirmed)
    });
    let hashes = || named.member().metrics().hash_rev.get_sample_count();
    let before = hashes();
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Corrupt.into();
    let request = AlarmRequest { member_id: named.id(), action, alarm };
    named.run(move |member| async move { member.propose(request).await.unwrap().map(drop).unwrap() });
    wait_until("the member compares itself", || hashes() > before);
    assert!(members.iter().all(serves_keys));
    stop_all(members);
}
