//! Each check finds damaged members and names them, whichever member leads, and the alarm ends with its
//! cause.

use std::path::Path;
use std::time::Duration;

use crate::support::{
    MemberSetup, RunningMember, elect, join, leader, put, ready, start_cluster_with, stop_all, wait_for,
    wait_until, with_duties,
};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use apply::Rejection;
use backend::{Backend, Storage, Table, TableOp};
use controllers::corruption::copies::may_send_snapshot;
use prost::Message as _;
use server::{ChangeError, Config};

/// The interval of the checks in these tests.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

fn quiet(config: Config) -> Config {
    with_duties(config, |duties| duties.compact_hash_check = false)
}

/// Three members at revision 4. The one at index `damaged` has lost the row of revision 3, as after an error
/// of its disk. Reads do not notice that.
fn cluster(
    directory: &Path,
    damaged: impl Fn(usize) -> usize,
    settings: fn(Config) -> Config,
) -> (Vec<RunningMember>, usize) {
    let members = start_cluster_with(directory, &["a", "b", "c"], settings);
    let leads = leader(&members);
    for value in ["1", "2", "3"] {
        members[leads].put("key", value).unwrap();
    }
    for running in &members {
        wait_until("the member has what was put", || running.member().store().current_revision() == 4);
    }
    let damaged = damaged(leads);
    damage(&members[damaged]);
    (members, damaged)
}

fn damage(running: &RunningMember) {
    let backend = running.member().backend();
    backend.delete_rows(vec![backend::row_key(3, 0)]);
    backend.flush_all().unwrap();
}

fn alarms(running: &RunningMember) -> Vec<u64> {
    running.member().alarms().get(AlarmType::Corrupt.into()).map(|alarm| alarm.member_id).collect()
}

/// Waits until all members have the alarm for `id`, and checks its effects.
fn wait_for_alarm(members: &[RunningMember], id: u64) {
    for running in members {
        wait_until("the alarm is known", || !alarms(running).is_empty());
        assert_eq!(
            alarms(running),
            [id],
            "of {:?}",
            members.iter().map(RunningMember::id).collect::<Vec<_>>()
        );
    }
    let refused = |running: &RunningMember| {
        let request = put("key", "4");
        running.run(|member| async move { member.propose(request).await.unwrap().map(|_| ()) })
    };
    for running in members {
        assert_eq!(refused(running), Err(Rejection::Corrupt));
        assert_eq!(running.get("key").unwrap().as_deref(), Some("3"), "reads are answered, as in etcd");
    }
}

fn checks_compactions(config: Config) -> Config {
    with_duties(config, |duties| {
        duties.compact_hash_check = true;
        duties.compact_hash_check_time = 10 * CHECK_INTERVAL;
    })
}

fn compact(running: &RunningMember, revision: i64) {
    running.run(move |member| async move {
        let request = CompactionRequest { revision, ..CompactionRequest::default() };
        member.propose(request).await.unwrap().unwrap();
        service::ServiceHost::remove_compacted(&*member, revision, false).await;
    });
}

fn checks_sums(config: Config) -> Config {
    with_duties(quiet(config), |duties| duties.sum_interval = CHECK_INTERVAL)
}

/// Three members at revision 3 that compare their sums, stopped.
fn stopped_cluster(directory: &Path) -> Vec<MemberSetup> {
    let members = start_cluster_with(directory, &["a", "b", "c"], checks_sums);
    for value in ["1", "2"] {
        members[leader(&members)].put("key", value).unwrap();
    }
    for running in &members {
        wait_until("the member has what was put", || running.member().store().current_revision() == 3);
    }
    // With equal logs, any of them can be elected, and none needs a snapshot.
    let leads = leader(&members);
    wait_until("all have applied the same entries", || {
        members
            .iter()
            .all(|running| running.member().raft().applied() == members[leads].member().raft().applied())
    });
    stop_all(members)
}

fn start(setup: &MemberSetup) -> RunningMember {
    RunningMember::start(setup, setup.listen(), checks_sums(setup.config(&[]))).unwrap()
}

/// Changes the store of a stopped member so that all checksums hold, as a restore from another backup does.
fn change_store(setup: &MemberSetup, change: impl FnOnce(&Backend)) {
    let path = setup.config(&[]).backend_path();
    let store = Backend::open(Storage::File(path), backend::Options::default()).unwrap();
    change(&store);
    store.flush_all().unwrap();
}

fn lose_newest_row(store: &Backend) {
    store.delete_rows(vec![backend::row_key(3, 0)]);
}

fn wait_for_alarms(members: &[RunningMember], ids: &[u64]) {
    wait_until(&format!("the alarms are {ids:x?}"), || members.iter().all(|running| alarms(running) == ids));
}

/// No entry has to be applied for that.
#[test]
fn a_diverged_member_is_detected_within_seconds() {
    let changes: [fn(&Backend); 5] = [
        lose_newest_row,
        |store| {
            let user = api::authpb::User { name: "eve".into(), ..Default::default() };
            store.write_ops(vec![TableOp::put(Table::AuthUsers, "eve", user.encode_to_vec())]);
        },
        |store| {
            let role = api::authpb::Role { name: "all".into(), ..Default::default() };
            store.write_ops(vec![TableOp::put(Table::AuthRoles, "all", role.encode_to_vec())]);
        },
        |store| {
            let lease = api::leasepb::Lease { id: 7, ttl: 3600, remaining_ttl: 0 };
            store.write_ops(vec![TableOp::put(
                Table::Lease,
                7_i64.to_be_bytes().to_vec(),
                lease.encode_to_vec(),
            )]);
        },
        |store| {
            let mut row = None;
            store
                .scan_table(Table::Members, |_, json| row = apply::from_json::<apply::Member>(json))
                .unwrap();
            let mut member = row.unwrap();
            member.peer_urls.push("http://127.0.0.1:1".to_owned());
            let key = apply::Member::row_key(member.id);
            store.write_ops(vec![TableOp::put(Table::Members, key, apply::to_json(&member))]);
        },
    ];
    for (turn, change) in changes.into_iter().enumerate() {
        let directory = tempfile::tempdir().unwrap();
        let setups = stopped_cluster(directory.path());
        change_store(&setups[2], change);
        let members: Vec<RunningMember> = setups.iter().map(start).collect();
        elect(&members, turn % 3);
        // The member with another member list may be the only right one.
        wait_for_alarms(&members, &[if turn == 4 { 0 } else { members[2].id() }]);
        stop_all(members);
    }
}

/// One of three members is down, so there is no majority, whether the damaged or the healthy member leads.
#[test]
fn the_alarm_names_member_0_until_a_majority_identifies_the_corrupt_member() {
    for leads in [0, 1] {
        let directory = tempfile::tempdir().unwrap();
        let setups = stopped_cluster(directory.path());
        change_store(&setups[1], lose_newest_row);
        let mut members: Vec<RunningMember> = setups[..2].iter().map(start).collect();
        elect(&members, leads);
        wait_for_alarms(&members, &[0]);

        members.push(start(&setups[2]));
        let id = members[1].id();
        wait_for_alarms(&members, &[id]);

        members.remove(1).stop();
        ready(&members);
        members[0].run(move |member| async move {
            let is_removed = || async {
                let _ = controllers::membership::remove(&*member, id).await;
                member.cluster().removed.contains(&id).then_some(())
            };
            wait_for("the damaged member is removed", is_removed).await;
        });
        wait_for_alarms(&members, &[]);
        stop_all(members);
    }
}

/// No check has seen the difference before the new member needs a snapshot.
#[test]
fn disputed_data_block_snapshots_and_new_members() {
    let directory = tempfile::tempdir().unwrap();
    let mut setups = stopped_cluster(directory.path());
    change_store(&setups[1], |store| store.delete_rows(vec![backend::row_key(2, 0)]));
    let start = |setup: &MemberSetup| {
        change_store(setup, |_| {});
        // After this the log does not begin with the first entry.
        let dirs = datadir::DataDir::new(&setup.data_dir, None);
        migrate::export_in_place(&dirs, Default::default(), &mut |_, _, _| {}).unwrap();
        let config =
            with_duties(checks_sums(setup.config(&[])), |duties| duties.strict_reconfig_check = false);
        RunningMember::start(setup, setup.listen(), config).unwrap()
    };
    let members: Vec<RunningMember> = setups[..2].iter().map(start).collect();
    ready(&members);
    let add = |url: &str| {
        let urls = vec![url.to_owned()];
        members[0].run(move |member| async move {
            controllers::membership::add(&*member, &urls, true).await.map(drop)
        })
    };
    let (d, listener) = MemberSetup::new(directory.path(), "d");
    wait_until("the learner is added", || {
        let _ = add(&d.url);
        members.iter().all(|running| running.member().cluster().members.len() == 4)
    });
    setups.push(d.clone());
    let learner = join(&d, listener, &setups).unwrap();
    wait_for_alarms(&members, &[0]);
    assert_eq!(add("http://127.0.0.1:1"), Err(ChangeError::Disputed));
    assert_eq!(learner.member().store().current_revision(), 1, "it has received no data");
    learner.stop();
    stop_all(members);
}

#[test]
fn without_an_alarm_only_a_member_that_a_majority_confirms_sends_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let setups = stopped_cluster(directory.path());
    change_store(&setups[1], |store| store.delete_rows(vec![backend::row_key(2, 0)]));
    let mut members: Vec<RunningMember> = setups[..2].iter().map(start).collect();
    ready(&members);
    let voters = members[0].member().cluster().voters();
    let third = voters.into_iter().find(|id| members.iter().all(|running| running.id() != *id)).unwrap();
    let consistency_status =
        |running: &RunningMember| controllers::corruption::consistency_status(&**running.member());
    let may_send = |running: &RunningMember| {
        running.run(move |member| async move { may_send_snapshot(&*member, third).await })
    };
    wait_until("the difference is known", || consistency_status(&members[0]).is_undecided());
    assert!(!may_send(&members[0]));

    members.push(start(&setups[2]));
    wait_until("a majority decides", || {
        consistency_status(&members[0]).is_confirmed && consistency_status(&members[1]).is_diverged
    });
    assert_eq!([may_send(&members[0]), may_send(&members[1])], [true, false]);
    assert_eq!(alarms(&members[0]), [0_u64; 0]);
    stop_all(members);
}

#[test]
fn a_lone_member_whose_database_was_deleted_still_makes_a_backup() {
    let directory = tempfile::tempdir().unwrap();
    let running = start_cluster_with(directory.path(), &["a"], quiet).remove(0);
    std::fs::remove_file(running.member().config().backend_path()).unwrap();
    running.put("key", "rescued").unwrap();
    let mut pieces = server::start_save(running.member()).unwrap();
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.blocking_recv() {
        bytes.extend(piece.unwrap().bytes);
    }
    assert!(bytes.windows(7).any(|bytes| bytes == b"rescued"));
    running.stop();
}

#[test]
fn a_forced_new_cluster_ends_the_alarm_of_member_0() {
    let directory = tempfile::tempdir().unwrap();
    let setups = stopped_cluster(directory.path());
    change_store(&setups[1], lose_newest_row);
    let members: Vec<RunningMember> = setups[..2].iter().map(start).collect();
    elect(&members, 0);
    wait_for_alarms(&members, &[0]);
    stop_all(members);
    change_store(&setups[0], |_| {});
    let config = with_duties(quiet(setups[0].config(&[])), |duties| duties.force_new_cluster = true);
    let alone = RunningMember::start(&setups[0], setups[0].listen(), config).unwrap();
    ready(std::slice::from_ref(&alone));
    assert_eq!(alarms(&alone), [0_u64; 0]);
    wait_until("it writes", || alone.put("key", "3").is_ok());
    alone.stop();
}

#[test]
fn a_disarmed_alarm_returns_until_the_data_are_correct() {
    let directory = tempfile::tempdir().unwrap();
    let setups = stopped_cluster(directory.path());
    let store = setups[2].config(&[]).backend_path();
    let copy = directory.path().join("copy");
    change_store(&setups[2], |_| {});
    std::fs::copy(&store, &copy).unwrap();
    change_store(&setups[2], lose_newest_row);
    let mut members: Vec<RunningMember> = setups[..2].iter().map(start).collect();
    ready(&members);
    members.push(start(&setups[2]));
    let id = members[2].id();
    wait_for_alarms(&members, &[id]);
    let disarm = AlarmRequest {
        member_id: id,
        action: AlarmAction::Deactivate.into(),
        alarm: AlarmType::Corrupt.into(),
    };
    members[0].run(move |member| async move { member.propose(disarm).await.unwrap().unwrap() });
    wait_for_alarms(&members[..1], &[id]);

    members.remove(2).stop();
    std::fs::rename(&copy, &store).unwrap();
    members.push(start(&setups[2]));
    wait_for_alarms(&members, &[]);
    stop_all(members);
}

/// Revision 0 also stands for the current one, whose hash must not be that of this compaction.
#[test]
fn a_compaction_to_revision_0_and_a_restart_raise_no_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let settings =
        |config| with_duties(checks_compactions(config), |duties| duties.corrupt_check = CHECK_INTERVAL);
    let mut members = start_cluster_with(directory.path(), &["a", "b", "c"], settings);
    compact(&members[leader(&members)], 0);
    let setup = members.remove((leader(&members) + 1) % 3).stop();
    change_store(&setup, |_| {});
    members.push(RunningMember::start(&setup, setup.listen(), settings(setup.config(&[]))).unwrap());
    ready(&members);
    members[leader(&members)].put("key", "1").unwrap();
    let hashed = || members[2].member().metrics().hash_rev.get_sample_count();
    let before = hashed();
    wait_until("the restarted member was compared", || hashed() >= before + 4);
    for running in &members {
        assert_eq!((alarms(running), running.member().store().compacted_hashes()), (vec![], vec![]));
    }
    stop_all(members);
}

/// The damage stops no request that does not need the damaged data.
#[test]
fn the_scrub_finds_unread_damage_in_database_and_wal() {
    use std::os::unix::fs::FileExt as _;
    for name in ["member/cairn.redb", "member/wal/0000000000000000-0000000000000000.wal"] {
        let directory = tempfile::tempdir().unwrap();
        let settings = |config| Config { scrub_interval: Duration::from_millis(2), ..checks_sums(config) };
        let running = start_cluster_with(directory.path(), &["a"], settings).remove(0);
        let member = running.member();
        running.put("cold", &"frozen ".repeat(200)).unwrap();
        running.put("later", &"x".repeat(20_000)).unwrap();
        member.backend().flush_all().unwrap();
        wait_until("a pass has ended", || member.metrics().scrub_finished.get() > 0);
        assert_eq!(member.damage(), None);

        let file =
            std::fs::File::options().read(true).write(true).open(running.setup.data_dir.join(name)).unwrap();
        let mut start = Vec::new();
        std::io::Read::read_to_end(&mut std::io::Read::take(&file, 1 << 20), &mut start).unwrap();
        for (at, _) in (0..).zip(start.windows(6)).filter(|(_, bytes)| bytes == b"frozen") {
            file.write_all_at(b"g", at).unwrap();
        }
        wait_until("the damage is found", || member.damage().is_some());
        assert!(member.damage().unwrap().contains(name), "{:?}", member.damage());
        let blocked =
            || member.alarms().get(apply::REPAIR_BLOCKED).map(|alarm| alarm.member_id).collect::<Vec<_>>();
        wait_until("an alarm names the member", || blocked() == [member.id()]);
        running.put("warm", "1").unwrap();
        assert_eq!((running.get("warm").unwrap().as_deref(), alarms(&running)), (Some("1"), vec![]));
        running.stop();
    }
}

#[test]
fn a_compaction_shows_which_follower_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let (members, damaged) = cluster(directory.path(), |leads| (leads + 1) % 3, checks_compactions);
    compact(&members[leader(&members)], 4);
    wait_for_alarm(&members, members[damaged].id());
    // An operator can disarm the alarm.
    let id = members[damaged].id();
    let disarm = AlarmRequest {
        member_id: id,
        action: AlarmAction::Deactivate.into(),
        alarm: AlarmType::Corrupt.into(),
    };
    let healthy = &members[leader(&members)];
    let answer = healthy.run(move |member| async move { member.propose(disarm).await.unwrap().map(|_| ()) });
    assert_eq!(answer, Ok(()));
    stop_all(members);
}

#[test]
fn a_compaction_shows_that_the_leader_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let (members, damaged) = cluster(directory.path(), |leads| leads, checks_compactions);
    compact(&members[damaged], 4);
    wait_for_alarm(&members, members[damaged].id());
    stop_all(members);
}

/// Repeated checks of equal members raise no alarm, also if they have compacted at different times.
#[test]
fn members_that_agree_raise_no_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let settings = |config| {
        with_duties(checks_compactions(config), |duties| {
            duties.corrupt_check = CHECK_INTERVAL;
            duties.sum_interval = CHECK_INTERVAL;
        })
    };
    let members = start_cluster_with(directory.path(), &["a", "b", "c"], settings);
    let leads = leader(&members);
    for round in 0..20_i64 {
        let revision = members[leads].put("key", &round.to_string()).unwrap();
        if round % 4 == 3 {
            compact(&members[leads], revision - 1);
        }
    }
    let hashed = |running: &RunningMember| running.member().store().compacted_hashes();
    wait_until("what is compacted was hashed", || !hashed(&members[leads]).is_empty());
    let looked =
        || members.iter().map(|running| running.member().metrics().hash_rev.get_sample_count()).sum::<u64>();
    let before = looked();
    wait_until("members have looked some more", || looked() >= before + 15);
    for running in &members {
        assert_eq!(alarms(running), [0_u64; 0]);
    }
    stop_all(members);
}

#[test]
fn the_periodic_check_names_a_follower_and_a_leader() {
    for offset in [0, 1] {
        let directory = tempfile::tempdir().unwrap();
        let settings = |config| with_duties(quiet(config), |duties| duties.corrupt_check = CHECK_INTERVAL);
        let (members, damaged) = cluster(directory.path(), |leads| (leads + offset) % 3, settings);
        wait_for_alarm(&members, members[damaged].id());
        stop_all(members);
    }
}

#[test]
fn a_damaged_member_does_not_start_beside_healthy_ones() {
    let directory = tempfile::tempdir().unwrap();
    let (mut members, damaged) = cluster(directory.path(), |leads| (leads + 1) % 3, quiet);
    let setup = members.remove(damaged).stop();
    let checking = |setup: &crate::support::MemberSetup| {
        with_duties(quiet(setup.config(&[])), |duties| duties.initial_corrupt_check = true)
    };
    let mut started = RunningMember::start(&setup, setup.listen(), checking(&setup)).unwrap();
    let id = started.id();
    let words = "found data inconsistency with peers";
    assert_eq!(started.failure(), format!("the initial corruption check thread failed: {id:x} {words}"));
    started.stop_failed();
    // A healthy one starts where the other healthy one is all that answers.
    let setup = members.remove(0).stop();
    let started = RunningMember::start(&setup, setup.listen(), checking(&setup)).unwrap();
    members.push(started);
    ready(&members);
    assert_eq!(members[1].get("key").unwrap().as_deref(), Some("3"));
    stop_all(members);
}

/// Members that all start at the same moment answer each other before they serve.
#[test]
fn members_that_start_together_are_compared() {
    let directory = tempfile::tempdir().unwrap();
    let (members, damaged) = cluster(directory.path(), |leads| (leads + 1) % 3, quiet);
    let places = stop_all(members);
    let spawn = |setup: &crate::support::MemberSetup| {
        let config = with_duties(quiet(setup.config(&[])), |duties| duties.initial_corrupt_check = true);
        RunningMember::start(setup, setup.listen(), config).unwrap()
    };
    let mut started: Vec<RunningMember> = places.iter().map(spawn).collect();
    let mut alone = started.remove(damaged);
    assert!(alone.failure().contains("found data inconsistency with peers"));
    alone.stop_failed();
    ready(&started);
    wait_until("reads are answered", || started[0].get("key") == Ok(Some("3".to_owned())));
    stop_all(started);
}
