//! Clusters in one process: elections, forwarding, snapshots and changes of members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::support::{
    MemberSetup, RunningMember, TIMEOUT, elect, join, leader, put, ready, restart, start_cluster,
    start_cluster_with, start_cluster_with_elections, stop_all, wait_for, wait_until, with_duties,
};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, RequestOp, TxnRequest};
use api::membershippb::ClusterVersionSetRequest;
use controllers::membership::{self, MembershipHost as _};
use raft::Term;
use server::{ClusterState, Config, Error, StartError, cluster_id, member_id};
use service::leases::leaders_time_to_live;
use service::renewals::{self, Renewed};

#[test]
fn all_members_return_the_same_responses() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let ids: Vec<u64> = members
        .iter()
        .map(|running| member_id(std::slice::from_ref(&running.setup.url), "etcd-cluster"))
        .collect();
    for (running, id) in members.iter().zip(&ids) {
        assert_eq!(running.id(), *id);
        assert_eq!(running.member().cluster_id(), cluster_id(&ids));
    }
    for (number, running) in members.iter().enumerate() {
        let value = number.to_string();
        running.put("k", &value).unwrap();
        for other in &members {
            assert_eq!(other.get("k").unwrap().as_deref(), Some(value.as_str()), "by {}", other.setup.name);
        }
    }
    stop_all(members);
}

/// Without the strict check, a change of members does not wait until connections have lasted for five
/// seconds.
fn without_strict_check(config: Config) -> Config {
    with_duties(config, |duties| duties.strict_reconfig_check = false)
}

#[test]
fn a_stopping_leader_transfers_and_returns_as_a_follower() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster(directory.path(), &["a", "b", "c"]);
    for round in 0..3 {
        let at = leader(&members);
        let (stopped, successor) = members.remove(at).stop_with_last_leader();
        assert_eq!(successor, members[leader(&members)].id(), "it followed its successor before it stopped");
        ready(&members);
        let value = format!("{round}");
        members[0].put("k", &value).unwrap();
        let term = members[0].member().raft().term();
        members.push(restart(&stopped));
        ready(&members);
        assert_eq!(members[2].get("k").unwrap(), Some(value));
        assert_eq!(members[0].member().raft().term(), term, "who comes back disturbs nobody");
    }
    stop_all(members);
}

/// Without a leader nothing can be in a log: requests wait, and are applied once.
#[test]
fn requests_that_entered_no_log_wait_for_a_leader() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster(directory.path(), &["a", "b", "c"]);
    members[0].put("k", "0").unwrap();
    let others: Vec<MemberSetup> = members.split_off(1).into_iter().map(RunningMember::stop).collect();
    let alone = &members[0];
    alone.lose_leader();
    let before = alone.member().store().current_revision();
    let waiting: Vec<_> = (0..10)
        .map(|number| {
            let request = put(&format!("w{number}"), "x");
            alone.spawn(move |member| async move { member.propose(request).await })
        })
        .collect();
    let reading = alone.spawn(|member| async move { member.linearize().await });
    members.insert(0, restart(&others[0]));
    ready(&members);
    for answer in waiting {
        answer.recv_timeout(TIMEOUT).unwrap().unwrap().unwrap();
    }
    reading.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(members[1].member().store().current_revision(), before + 10, "each of them once");
    stop_all(members);
}

#[test]
#[ignore = "needs time"]
fn without_a_quorum_requests_time_out() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config);
    let rest = members.split_off(1);
    for running in rest {
        running.stop();
    }
    let alone = members.pop().unwrap();
    wait_until("it knows that nobody leads", || alone.member().raft().leader() == 0);
    let began = Instant::now();
    let writing = alone.spawn(|member| async move { member.propose(put("k", "1")).await.map(|_| ()) });
    let reading = alone.spawn(|member| async move { member.linearize().await });
    assert_eq!(writing.recv_timeout(TIMEOUT).unwrap(), Err(Error::NotProposed));
    assert_eq!(reading.recv_timeout(TIMEOUT).unwrap(), Err(Error::Timeout));
    assert!(began.elapsed() >= alone.member().config().request_timeout());
    alone.stop();
}

/// It would not record in the backups that the cluster has stopped.
#[test]
fn a_follower_that_stops_declines_the_leadership() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let at = leader(&members);
    let leading = &members[at];
    let stopping = &members[(at + 1) % 3];
    let other = &members[(at + 2) % 3];
    let term = leading.member().raft().term();
    stopping.run(|member| async move { controllers::leadership::hand_over(&*member).await });
    stopping.put("k", "v").unwrap();
    controllers::leadership::start_transfer(&**leading.member(), stopping.id());
    // The read round passes through the follower after the request to campaign.
    stopping.run(|member| async move { controllers::LocalMember::linearize(&*member).await.unwrap() });
    controllers::leadership::start_transfer(&**leading.member(), other.id());
    wait_until("the other follower leads", || other.member().raft().is_leader());
    assert_eq!(other.member().raft().term(), term + 1);
    stop_all(members);
}

#[test]
fn a_leader_hands_over_to_the_follower_that_does_not_stop() {
    for stopping in 1..3 {
        let directory = tempfile::tempdir().unwrap();
        let members = start_cluster(directory.path(), &["a", "b", "c"]);
        elect(&members, 0);
        for at in [stopping, 0] {
            members[at].run(|member| async move { controllers::leadership::hand_over(&*member).await });
        }
        assert_eq!(members[0].member().raft().leader(), members[3 - stopping].id());
        stop_all(members);
    }
}

/// A leader asks all members for their versions before it sets the cluster's. Another one may have set a
/// later one by then.
#[test]
fn a_proposal_bound_to_an_earlier_term_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let version = |running: &RunningMember| running.member().cluster().version.clone();
    let at = leader(&members);
    let term = members[at].member().raft().term();
    let next = members[(at + 1) % 3].id();
    wait_until("another one leads", || {
        controllers::leadership::start_transfer(&**members[leader(&members)].member(), next);
        members[at].member().raft().leader() == next
    });
    let lowest = ClusterVersionSetRequest { ver: "3.0.0".to_owned() };
    let outcome = members[at].run(move |member| async move {
        controllers::LocalMember::commit(&*member, lowest, Some(Term(term))).await
    });
    assert!(
        matches!(outcome, Err(controllers::ProposalError::Failed(server::Error::NotLeader))),
        "{outcome:?}"
    );
    members[at].put("k", "v").unwrap();
    for running in &members {
        assert_eq!(version(running).as_deref(), Some(server::CLUSTER_VERSION));
    }
    stop_all(members);
}

#[test]
fn leadership_is_transferred_to_the_given_member() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    for running in &members {
        let at = leader(&members);
        let to = running.id();
        if members[at].id() == to {
            continue;
        }
        controllers::leadership::start_transfer(&**members[at].member(), to);
        for other in &members {
            wait_until("all follow the new one", || other.member().raft().leader() == to);
        }
        members[at].put("k", "v").unwrap();
    }
    stop_all(members);
}

/// Proposals that a follower forwards during a transfer reach the next leader: if one were lost, its request
/// would time out.
#[test]
fn no_forwarded_proposal_is_lost_during_a_transfer() {
    const MOVES: usize = 30;
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let (asked, rest) = members.split_first().unwrap();
    let moved = Arc::new(AtomicBool::new(false));
    let writer = {
        let moved = Arc::clone(&moved);
        asked.spawn(move |member| async move {
            while !moved.load(Ordering::Acquire) {
                member.propose(put("k", "v")).await.unwrap().unwrap();
            }
        })
    };
    for turn in 0..MOVES {
        let to = rest[turn % 2].id();
        wait_until("it leads", || {
            // A new leader ignores a transfer that was requested before its election.
            controllers::leadership::start_transfer(&**members[leader(&members)].member(), to);
            asked.member().raft().leader() == to
        });
    }
    moved.store(true, Ordering::Release);
    writer.recv_timeout(TIMEOUT).unwrap();
    stop_all(members);
}

/// The number of observations of a histogram.
fn samples(running: &RunningMember, name: &str) -> u64 {
    let text = String::from_utf8(server::scrape(running.member(), &[], Default::default())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name}_count ")));
    line.unwrap_or_else(|| panic!("no {name}")).parse().unwrap()
}

/// The size of the writes after which the log releases a segment, in MiB.
const MUCH: usize = 70;

/// A member that needs entries which the log no longer has gets a snapshot, and only one: another one would
/// be made while it still checks the first, if that counted as delivered. Meanwhile it hears its leader and
/// answers from its old state. Then it continues from the snapshot, and has the same data in the end.
#[test]
#[ignore = "needs time"]
fn a_member_behind_the_log_gets_one_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let settings =
        |config| with_duties(Config { snapshot_count: 10, ..config }, |duties| duties.catchup_entries = 5);
    let mut members = start_cluster_with(directory.path(), &["a", "b", "c"], settings);
    let at = (leader(&members) + 1) % 3;
    members[at].put("before", "1").unwrap();
    let missing = members.remove(at).stop();
    // Checking so much data takes time.
    for number in 0..400 {
        let puts = (0..128).map(|at| put(&format!("r{number}/{at}"), "x")).map(Request::RequestPut);
        let success = puts.map(|put| RequestOp { request: Some(put) }).collect();
        let rows = TxnRequest { success, ..TxnRequest::default() };
        members[0].run(|member| async move { member.propose(rows).await }).unwrap().unwrap();
    }
    let big = "x".repeat(1 << 20);
    for number in 0..MUCH {
        members[0].put(&format!("k{}", number % 7), &format!("{number}{big}")).unwrap();
    }
    // The log drops entries that redb has flushed, which happens every few seconds. A flush is recorded after
    // so many entries.
    for running in &members {
        wait_until("the log has let go of its first segment", || {
            running.put("small", "x").unwrap();
            let first = std::fs::read_dir(running.member().config().wal_dir()).unwrap();
            !first.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("0000000000000000-"))
        });
    }
    let config = Config { compression: server::Compression::Zstd, ..settings(missing.config(&[])) };
    let back = RunningMember::start(&missing, missing.listen(), config).unwrap();
    let installing = || back.member().metrics().snapshot_installs.get() > 0;
    wait_until("it takes the state in", installing);
    let bodies = std::fs::read_dir(back.member().config().snapshot_dir()).unwrap();
    assert_eq!(bodies.count(), 0, "it writes the data once");
    let term = back.member().raft().term();
    let mut answers = 0;
    while installing() {
        let read = crate::support::find(back.member(), "before");
        let list_files = back.member().raft_status();
        assert_eq!(read.as_deref(), Some("1"));
        assert_eq!(
            (list_files.hard_state.term.0, list_files.leader.is_some()),
            (term, true),
            "it hears its leader"
        );
        answers += u32::from(installing());
    }
    assert!(answers >= 20, "{answers} answers while it took the state in");
    let revision = members[0].member().store().current_revision();
    wait_until("it has caught up", || back.member().store().current_revision() == revision);
    assert!(back.member().backend().file().saved_bytes() > 1 << 20);
    wait_until("it is counted", || {
        back.member().peers().status().iter().any(|peer| peer.snapshots_received > 0)
    });
    let received: u64 = back.member().peers().status().iter().map(|peer| peer.snapshots_received).sum();
    let made: u64 =
        members.iter().map(|running| running.member().metrics().backend_snapshot.get_sample_count()).sum();
    let terms = (term, back.member().raft().term());
    assert_eq!((made, received), (1, 1), "snapshots, made and received; from and to term {terms:?}");
    for name in ["etcd_snap_db_fsync_duration_seconds", "etcd_snap_db_save_total_duration_seconds"] {
        assert_eq!((samples(&back, name), samples(&members[0], name)), (1, 0), "{name}");
    }
    for name in [
        "etcd_snap_fsync_duration_seconds",
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        "etcd_debugging_snap_save_total_duration_seconds",
    ] {
        assert!(samples(&members[0], name) > 0, "{name}: the log was let go of, so that was noted");
    }
    let hash_limit = controllers::calls::hashes::time_limit(&**back.member());
    assert!(hash_limit > back.member().config().request_timeout(), "it grows with the data");
    back.put("after", "1").unwrap();
    let hash = |running: &RunningMember| running.member().store().hash_kv(0).unwrap();
    let all: Vec<&RunningMember> = members.iter().chain([&back]).collect();
    for running in &all {
        wait_until("it has what was written last", || {
            crate::support::find(running.member(), "after").is_some()
        });
    }
    assert_eq!(hash(all[0]).hash, hash(all[2]).hash);
    assert_eq!(hash(all[1]).hash, hash(all[2]).hash);
    let left = std::fs::read_dir(back.member().config().snapshot_dir()).unwrap().count();
    assert_eq!(left, 0, "what was installed is not kept");
    // It restarts from the snapshot.
    let setup = back.stop();
    let again = restart(&setup);
    assert_eq!(again.get("after").unwrap().as_deref(), Some("1"));
    again.stop();
    stop_all(members);
}

/// Of three running voters, two more that never start leave a quorum. A third does not.
fn add_three_voters_at_once(after_leader: usize) {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let absent = ["d", "e", "f"].map(|name| MemberSetup::new(directory.path(), name));
    let urls = absent.each_ref().map(|(setup, _)| [setup.url.clone()]);
    let ids: Vec<u64> = members.iter().map(RunningMember::id).collect();
    wait_until("all count each other as healthy", || {
        let is_healthy = |at: &RunningMember, id: u64| {
            id == at.id()
                || at.member().connected_for(id).is_some_and(|time| time > controllers::joining::HEALTHY)
        };
        members.iter().all(|at| ids.iter().all(|id| is_healthy(at, *id)))
    });
    let asked = &members[(leader(&members) + after_leader) % 3];
    let added = asked.run(move |member| async move {
        let add = |at: usize| membership::add(&*member, &urls[at], false);
        let (d, e, f) = tokio::join!(add(0), add(1), add(2));
        [d, e, f].iter().filter(|added| added.is_ok()).count()
    });
    assert!(added <= 2, "{added} voters were added");
    wait_until("writes succeed", || asked.put("k", "v").is_ok());
    stop_all(members);
}

#[test]
#[ignore = "needs time"]
fn concurrent_additions_at_the_leader_keep_the_quorum() {
    add_three_voters_at_once(0);
}

#[test]
#[ignore = "needs time"]
fn concurrent_additions_at_a_follower_keep_the_quorum() {
    add_three_voters_at_once(1);
}

#[test]
fn a_member_joins_is_promoted_and_removed() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with(directory.path(), &["a", "b", "c"], without_strict_check);
    members[0].put("k", "1").unwrap();
    let (setup, listener) = MemberSetup::new(directory.path(), "d");
    let url = setup.url.clone();
    let at = leader(&members);
    let (added, _) =
        members[at].run(move |member| async move { membership::add(&*member, &[url], true).await }).unwrap();
    let mut cluster: Vec<MemberSetup> = members.iter().map(|running| running.setup.clone()).collect();
    cluster.push(setup.clone());
    let joined = join(&setup, listener, &cluster).unwrap();
    assert_eq!(joined.id(), added.id);
    wait_until("it has the log", || crate::support::find(joined.member(), "k").is_some());
    wait_until("it knows that it is a learner", || joined.member().is_learner());
    let id = joined.id();
    let at = leader(&members);
    members[at].run(move |member| async move {
        let member = &member;
        wait_for("the learner to keep up", || async {
            let promoted = membership::promote(&**member, id, None).await;
            promoted.inspect_err(|error| assert_eq!(*error, server::ChangeError::LearnerNotReady)).ok()
        })
        .await
    });
    wait_until("it knows of its vote", || !joined.member().is_learner());
    members.push(joined);
    ready(&members);
    members[3].put("k", "2").unwrap();

    let gone = members.pop().unwrap();
    members[0].run(move |member| async move { membership::remove(&*member, id).await }).unwrap();
    gone.run(|member| async move { member.removed().await });
    let setup = gone.stop();
    match RunningMember::start(&setup, setup.listen(), setup.config(&[])) {
        Err(error) => assert!(matches!(error, StartError::Removed(removed) if removed == id), "{error}"),
        // Its peers tell it before the log does, and do so again.
        Ok(running) => {
            running.run(|member| async move { member.removed().await });
            running.stop();
        }
    }
    members[1].put("k", "3").unwrap();
    stop_all(members);
}

#[test]
fn a_removed_member_leaves_one_line_of_metrics() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| Config {
        // The interval of the probes follows it.
        raft_read_timeout: Duration::from_secs(1),
        ..without_strict_check(config)
    });
    let gone = members.pop().unwrap();
    let own = &members[0];
    let lines = |id: u64, name: &str| {
        let text = String::from_utf8(server::scrape(own.member(), &[], Default::default())).unwrap();
        text.lines().filter(|line| line.contains(&format!("\"{id:x}\"")) && line.contains(name)).count()
    };
    let id = gone.id();
    let other = members[1].id();
    wait_until("both are probed", || lines(id, "round_trip") > 0 && lines(other, "round_trip") > 0);
    wait_until("it is removed", || {
        // An election may interrupt it.
        let _ = own.run(move |member| async move { membership::remove(&*member, id).await });
        own.member().cluster().removed.contains(&id)
    });
    gone.stop();
    wait_until("its measurements are dropped", || lines(id, "") == 1);
    assert_eq!(lines(id, "etcd_network_known_peers"), 1);
    assert!(lines(other, "round_trip") > 0);
    stop_all(members);
}

/// The leader accepts one change of members at a time. Changes that other clients request through a follower
/// at the same time are answered as soon as it is their turn.
#[test]
fn concurrent_membership_changes_all_get_responses() {
    const ROUNDS: usize = 20;
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    let at = leader(&members);
    let followers: Vec<&RunningMember> =
        members.iter().filter(|running| running.id() != members[at].id()).collect();
    for _ in 0..ROUNDS {
        let asked: Vec<_> = followers
            .iter()
            .map(|running| {
                let id = running.id();
                let url = running.setup.url.clone();
                running.spawn(move |member| async move {
                    membership::update(&*member, id, &[url]).await.map(|_| ())
                })
            })
            .collect();
        for answer in asked {
            // A dropped one would be answered only when its request times out.
            assert_eq!(answer.recv_timeout(TIMEOUT).unwrap(), Ok(()));
        }
    }
    stop_all(members);
}

#[test]
fn a_removed_leader_transfers_its_leadership() {
    let directory = tempfile::tempdir().unwrap();
    // No member campaigns by itself, so only a transfer gives the others a leader.
    let settings = |config| {
        with_duties(without_strict_check(config), |duties| {
            duties.election_timeout = Duration::from_secs(3600)
        })
    };
    let mut members = start_cluster_with(directory.path(), &["a", "b", "c"], settings);
    let at = leader(&members);
    let removed = members.remove(at);
    let id = removed.id();
    removed.run(move |member| async move { membership::remove(&*member, id).await }).unwrap();
    for running in &members {
        wait_until("there is another leader", || ![0, id].contains(&running.member().raft().leader()));
    }
    members[0].put("k", "v").unwrap();
    removed.run(|member| async move { member.removed().await });
    removed.stop();
    stop_all(members);
}

/// The remaining time of a lease is checkpointed now and then, and a restart continues from the last
/// checkpoint. A renewal clears it.
#[test]
fn a_checkpoint_keeps_a_restart_from_extending_a_lease() {
    const TTL: i64 = 1_000;
    const PASSED: i64 = 200;
    const KEPT: i64 = 1;
    const RENEWED: i64 = 2;
    let directory = tempfile::tempdir().unwrap();
    let (setup, listener) = MemberSetup::new(directory.path(), "a");
    let places = [setup.clone()];
    let start = |listener| {
        let config = Config { checkpoint_interval: Duration::from_secs(100), ..setup.config(&places) };
        let running = RunningMember::start(&setup, listener, config).unwrap();
        ready(std::slice::from_ref(&running));
        running
    };
    let noted = |running: &RunningMember, id| {
        let stored = running.member().lessor().lock().stored();
        stored.into_iter().find(|lease| lease.id.0 == id).unwrap().remaining_ttl
    };
    let running = start(listener);
    for id in [KEPT, RENEWED] {
        let grant = LeaseGrantRequest { id, ttl: TTL };
        running.run(move |member| async move { member.propose(grant).await }).unwrap().unwrap();
    }
    running.advance_leases(Duration::from_secs(PASSED.cast_unsigned()));
    for id in [KEPT, RENEWED] {
        wait_until("the lease has a checkpoint", || (1..=TTL - PASSED).contains(&noted(&running, id)));
    }
    let renewed = running.run(|member| async move { renewals::renew(&*member, &[RENEWED]).await });
    assert_eq!(renewed.unwrap(), [Renewed::For(TTL)]);
    assert_eq!(noted(&running, RENEWED), 0);
    running.stop();
    let running = start(setup.listen());
    let left = |id| {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let answer =
            running.run(move |member| async move { leaders_time_to_live(&*member, request).await }).unwrap();
        assert_eq!(answer.granted_ttl, TTL);
        answer.ttl
    };
    // A new leader adds an election timeout, and the test itself lasts a while.
    let kept = left(KEPT);
    let renewed = left(RENEWED);
    let between = TTL - PASSED / 2;
    assert!((1..between).contains(&kept), "{kept} s left of a lease of which {PASSED} s had passed");
    assert!(renewed > between, "{renewed} s left of a lease that was renewed");
    running.stop();
}

#[test]
fn a_member_with_an_empty_disk_is_refused_under_its_old_id() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster(directory.path(), &["a", "b", "c"]);
    let cluster: Vec<MemberSetup> = members.iter().map(|running| running.setup.clone()).collect();
    let lost = members.remove(2);
    let id = lost.id();
    let setup = lost.stop();
    std::fs::remove_dir_all(&setup.data_dir).unwrap();
    let refused = |state| {
        let config = Config { cluster_state: state, bootstrap_timeout: TIMEOUT, ..setup.config(&cluster) };
        RunningMember::start(&setup, setup.listen(), config).err().unwrap().to_string()
    };
    let words = format!("member {id:x} has already been bootstrapped");
    let steps = format!("`cairn member remove {id:x}` and `cairn member add c --peer-urls={}`", setup.url);
    for error in [ClusterState::New, ClusterState::Existing].map(refused) {
        assert!(error.starts_with(&words) && error.contains(&steps), "{error}");
        assert!(error.contains(&format!("{} is empty", setup.data_dir.display())), "{error}");
    }
    let (stranger, listener) = MemberSetup::new(directory.path(), "d");
    let error = join(&stranger, listener, &[cluster, vec![stranger.clone()]].concat()).err().unwrap();
    assert!(error.to_string().ends_with(": member count is unequal"), "{error}");
    stop_all(members);
}

#[test]
fn a_new_cluster_is_forced_from_one_of_three_members() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    members[0].put("k", "1").unwrap();
    // A majority may have it without this one.
    assert_eq!(members[1].get("k").unwrap().as_deref(), Some("1"));
    let places = stop_all(members);
    let forced = |setup: &MemberSetup| {
        let config = with_duties(setup.config(&[]), |duties| duties.force_new_cluster = true);
        RunningMember::start(setup, setup.listen(), config).unwrap()
    };
    for _ in 0..2 {
        let alone = forced(&places[1]);
        ready(std::slice::from_ref(&alone));
        assert_eq!(alone.get("k").unwrap().as_deref(), Some("1"));
        wait_until("the others are gone", || alone.member().cluster().members.len() == 1);
        assert_eq!(alone.member().cluster().voters(), [alone.id()]);
        alone.stop();
    }
    let alone = restart(&places[1]);
    alone.put("k", "2").unwrap();
    assert_eq!(alone.get("k").unwrap().as_deref(), Some("2"));
    alone.stop();
}
