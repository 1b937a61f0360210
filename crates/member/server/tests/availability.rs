//! Clusters with a preferred leader, a stale peer URL, or a data directory from the past.

use std::net::TcpListener;
use std::path::Path;

use api::etcdserverpb::LeaseGrantRequest;
use server::Config;
use service::renewals::{self, Renewed};

use crate::support::{
    MemberSetup, RunningMember, find, leader, ready, restart, start_cluster, start_cluster_with_elections,
    stop_all, wait_until, with_duties,
};

pub(crate) fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => copy_directory(&entry.path(), &to.join(entry.file_name())),
            false => _ = std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap(),
        }
    }
}

#[test]
fn the_best_running_member_of_preferred_leaders_leads() {
    let directory = tempfile::tempdir().unwrap();
    let prefer = |config| {
        with_duties(config, |duties| {
            duties.preferred_leaders = ["c", "unknown", "b"].map(String::from).to_vec()
        })
    };
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], prefer);
    wait_until("c leads", || members[2].member().raft().is_leader());
    let setup = members.remove(2).stop();
    wait_until("b leads", || members[1].member().raft().is_leader());
    members.push(RunningMember::start(&setup, setup.listen(), prefer(setup.config(&[]))).unwrap());
    wait_until("c leads again", || members[2].member().raft().is_leader());
    stop_all(members);
}

#[test]
fn a_member_with_an_old_data_directory_catches_up() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster(directory.path(), &["a", "b", "c"]);
    let setup = members.remove((leader(&members) + 1) % 3).stop();
    let image = directory.path().join("image");
    copy_directory(&setup.data_dir, &image);
    members.push(restart(&setup));
    ready(&members);
    members[2].put("k", "v").unwrap();
    members.remove(2).stop();
    std::fs::remove_dir_all(&setup.data_dir).unwrap();
    std::fs::rename(&image, &setup.data_dir).unwrap();

    let follower = restart(&setup);
    wait_until("it has the write again", || find(follower.member(), "k").is_some());
    wait_until("it votes again", || !setup.data_dir.join("member/lost-entries").exists());
    members.push(follower);
    stop_all(members);
}

#[test]
fn a_recorded_loss_keeps_a_member_from_voting_until_the_others_have_a_quorum() {
    let directory = tempfile::tempdir().unwrap();
    let setups = stop_all(start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config));
    let record = setups[0].data_dir.join("member/lost-entries");
    std::fs::write(&record, "").unwrap();
    let mut members = vec![restart(&setups[0]), restart(&setups[1])];
    let received =
        || members[0].member().peers().status().iter().map(|peer| peer.received_bytes).sum::<u64>();
    wait_until("b has asked for several votes", || received() > 400);
    assert!(members.iter().all(|running| running.member().raft().leader() == 0) && record.exists());
    assert!(server::withheld_vote_reason(members[0].member()).unwrap().contains("has lost log entries"));
    assert_eq!(server::withheld_vote_reason(members[1].member()), None);
    members.push(restart(&setups[2]));
    wait_until("it has recovered", || {
        !record.exists() && server::withheld_vote_reason(members[0].member()).is_none()
    });
    ready(&members);
    stop_all(members);
}

#[test]
fn members_that_have_all_recorded_a_loss_elect_the_one_with_the_newest_log() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config);
    let setups = [members.remove(2).stop(), members.remove(1).stop()];
    let image = directory.path().join("image");
    copy_directory(&setups[0].data_dir, &image);
    members.push(restart(&setups[0]));
    wait_until("a and c write", || members[0].put("k", "v").is_ok());
    // Only a has the write: b has missed it, and c returns with its image.
    let [c, b] = setups;
    let setups = [stop_all(members).remove(0), b, c];
    std::fs::remove_dir_all(&setups[2].data_dir).unwrap();
    std::fs::rename(&image, &setups[2].data_dir).unwrap();
    let records = setups.each_ref().map(|setup| setup.data_dir.join("member/lost-entries"));
    records.iter().for_each(|record| std::fs::write(record, "").unwrap());

    let members: Vec<RunningMember> = setups.iter().rev().map(restart).collect();
    wait_until("all have the write", || members.iter().all(|running| find(running.member(), "k").is_some()));
    wait_until("all vote again", || !records.iter().any(|record| record.exists()));
    stop_all(members);
}

#[test]
fn leases_are_renewed_although_a_member_with_a_stale_peer_url_is_elected() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config);
    let grant = async |member: std::sync::Arc<server::Member>| {
        member.propose(LeaseGrantRequest { id: 7, ttl: 600 }).await.is_ok()
    };
    wait_until("the lease is granted", || members[0].run(grant));
    let setup = members.remove(0).stop();
    // Keeps the old port from other tests. It accepts no connection.
    let _old_port = setup.listen();
    let moved =
        RunningMember::start(&setup, TcpListener::bind("127.0.0.1:0").unwrap(), setup.config(&[])).unwrap();
    wait_until("it writes", || moved.put("k", "v").is_ok());
    members.push(moved);
    controllers::leadership::start_transfer(&**members[leader(&members)].member(), members[2].id());
    // A write waits for the end of the transfer.
    wait_until("the transfer is over", || members[0].put("k", "w").is_ok());
    for running in &members {
        let renew = async |member: std::sync::Arc<server::Member>| renewals::renew(&*member, &[7]).await;
        wait_until("the lease is renewed", || running.run(renew) == Ok(vec![Renewed::For(600)]));
    }
    stop_all(members);
}

#[test]
fn a_refused_clone_stays_out_until_the_member_is_moved_to_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config);
    let setup = members.remove(2).stop();
    let (place, listener) = MemberSetup::new(directory.path(), "clone");
    copy_directory(&setup.data_dir, &place.data_dir);
    let original = restart(&setup);
    let id = original.id();
    for running in &members {
        wait_until("it reads from the original", || {
            original.member().peers().status().iter().all(|peer| peer.listening == 2)
        });
        wait_until("its stream is open", || running.member().peers().active_since(id).is_some());
    }
    let config = || Config { data_dir: place.data_dir.clone(), ..setup.config(&[]) };
    let clone = RunningMember::start(&place, listener, config()).unwrap();
    let is_refused = || clone.member().peers().is_copy();
    wait_until("the clone is refused", is_refused);
    original.stop();
    let _old_port = setup.listen();

    let dropped = || clone.member().peers().status().iter().map(|peer| peer.sent_failures).sum::<u64>();
    wait_until("it has tried to campaign", || dropped() >= 4);
    assert!(server::withheld_vote_reason(clone.member()).unwrap().contains("refused as a copy"));
    assert!(clone.member().peers().status().iter().all(|peer| peer.active_since.is_none()));
    wait_until("the member is moved", || {
        let urls = vec![place.url.clone()];
        members[0].run(move |member| async move {
            controllers::membership::update(&*member, id, &urls).await.is_ok()
        }) || !is_refused()
    });
    wait_until("the clone is the member", || !is_refused() && clone.put("k", "v").is_ok());
    members.push(clone);
    stop_all(members);
}
