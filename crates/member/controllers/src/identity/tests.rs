//! Each row of the table, beside the nearest case that it must leave alone.

use super::*;
use crate::calls::members::Description;
use crate::joining::ClusterInfo;

fn member(id: u64, has_started: bool) -> apply::Member {
    let (name, client_urls) = match has_started {
        true => (format!("m{id}"), vec![format!("http://m{id}:2379")]),
        false => Default::default(),
    };
    apply::Member { id, name, client_urls, peer_urls: vec![format!("http://m{id}:2380")], is_learner: false }
}

fn cluster(size: u64, have_started: bool) -> Cluster {
    let members = (1..=size).map(|id| (id, member(id, have_started))).collect();
    Cluster { members, ..Cluster::default() }
}

fn cluster_info(cluster: &Cluster) -> ClusterInfo {
    ClusterInfo { cluster_id: 7, members: cluster.members.values().cloned().collect() }
}

fn view(cluster: &Cluster) -> View<'_> {
    View { id: 1, cluster_id: 7, urls: &[], cluster, has_leader: false, now: Duration::ZERO }
}

fn restored() -> Identity {
    let origin = Origin { state: Some("a".to_owned()), unconfirmed: [2, 3].into(), ..Origin::default() };
    Identity::new(origin, false, DirectoryIds::default())
}

fn founder() -> Identity {
    Identity::new(Origin::default(), true, DirectoryIds { own: 11, peers: [(2, 21), (3, 30)].into() })
}

fn greeting(from: u64, to: Option<u64>, sender: u64, receiver: u64) -> Greeting<'static> {
    Greeting { from, to, origin: None, directories: Directories { sender, receiver }, is_clone: false }
}

#[test]
fn a_restored_member_accepts_only_peers_with_its_log() {
    let mut own = restored();
    let cluster = cluster(4, false);
    for (id, theirs, expected, case) in [
        (2, None, false, "a directory of etcd or of an earlier release"),
        (2, Some(EMPTY), false, "a founder of the old cluster"),
        (2, Some("b"), false, "another restore"),
        (9, None, false, "added before the restore"),
        (4, None, true, "added after the restore"),
        (2, Some("a"), true, "restored"),
        (2, None, true, "restored, and then rolled back to etcd"),
        (3, None, false, "still unconfirmed"),
    ] {
        assert_eq!(own.accepts(view(&cluster), id, theirs), expected, "{case}");
    }
    assert!(founder().accepts(view(&cluster), 9, None), "a cluster that was not restored");
}

#[test]
fn a_peer_of_etcd_is_confirmed_by_its_hash_and_by_who_has_started() {
    for (started_here, started_there, has_same_hash, expected, case) in [
        (false, false, true, true, "restored at the same time"),
        (false, false, false, false, "restored from another snapshot"),
        (false, true, true, false, "not restored"),
        (true, true, true, true, "restored late, and caught up from another member"),
    ] {
        let ours = cluster(3, started_here);
        let cluster_info = cluster_info(&cluster(3, started_there));
        let mut own = restored();
        let theirs = Probed { cluster_info: &cluster_info, origin: &Origin::default() };
        own.learn(view(&ours), 2, theirs, has_same_hash);
        assert_eq!(own.accepts(view(&ours), 2, None), expected, "{case}");
    }
}

#[test]
fn only_a_directory_that_was_created_with_another_id_is_refused() {
    let cluster = cluster(4, true);
    let changed = Err(Refusal::OtherDirectory);
    for (from, to, sender, receiver, expected, case) in [
        (2, 1, 21, 11, Ok(()), "unchanged"),
        (2, 1, 23, 0, changed, "the sender was emptied"),
        (3, 1, 33, 0, changed, "the sender had been upgraded, and was emptied"),
        (4, 1, 41, 13, changed, "the receiver was emptied"),
        (4, 5, 41, 13, Err(Refusal::Misaddressed), "the receiver succeeds a repaired member at its URL"),
        (4, 1, 41, 0, Ok(()), "they have not met"),
        (2, 1, 0, 0, Ok(()), "the sender runs etcd"),
        (2, 1, 22, 0, Ok(()), "the sender has run etcd meanwhile"),
        (3, 1, 32, 0, Ok(()), "an image from before the sender's upgrade"),
    ] {
        assert_eq!(
            founder().admit(view(&cluster), greeting(from, Some(to), sender, receiver)),
            expected,
            "{case}"
        );
    }
}

#[test]
fn only_recent_requests_of_a_majority_for_this_member_stop_it() {
    let cluster = cluster(3, true);
    let decision = |senders: &[u64], to, later: View<'_>| {
        let mut own = founder();
        for from in senders {
            assert!(own.admit(view(&cluster), greeting(*from, to, 0, 13)).is_err());
        }
        decide(&own, later, Evidence::Refusals)
    };
    let now = view(&cluster);
    assert_eq!(decision(&[2, 3], Some(1), now), IdentityDecision::Stop(Stop::OtherDirectory));
    assert_eq!(decision(&[2, 9], Some(1), now), IdentityDecision::Admit, "one voter and a stranger");
    assert_eq!(
        decision(&[2, 3], Some(4), now),
        IdentityDecision::Admit,
        "it has the address of another member"
    );
    assert_eq!(decision(&[2, 3], None, now), IdentityDecision::Admit, "posts may be for another member");
    assert_eq!(decision(&[2, 3], Some(1), View { now: RECENT, ..now }), IdentityDecision::Admit);
    assert_eq!(decision(&[2, 3], Some(1), View { has_leader: true, ..now }), IdentityDecision::Admit);
}

#[test]
fn only_a_majority_with_one_restored_origin_stops_a_member() {
    let outvotes = |origins: &[&'static str], voters| {
        let mut own = restored();
        let cluster = cluster(voters, false);
        for (from, origin) in (2..).zip(origins) {
            let greeting = Greeting { origin: Some(origin), ..greeting(from, Some(1), 0, 0) };
            assert_eq!(own.admit(view(&cluster), greeting), Err(Refusal::OtherOrigin));
        }
        decide(&own, view(&cluster), Evidence::Refusals) == IdentityDecision::Stop(Stop::OtherOrigin)
    };
    assert!(outvotes(&["a1", "a1"], 3) && outvotes(&["a1", "b2", "a1", "a1"], 5));
    assert!(!outvotes(&["a1"], 3) && !outvotes(&["a1", "b2"], 3) && !outvotes(&["a1", "a1"], 4));
    assert!(!outvotes(&[EMPTY, EMPTY], 3));
}

#[test]
fn unknown_peers_stop_only_an_outdated_member() {
    let stops = |ours, removed: &[u64], theirs, has_met, responding: &[u64]| {
        let ours = Cluster { removed: removed.iter().copied().collect(), ..cluster(ours, true) };
        let evidence =
            Evidence::UnknownPeer { theirs: &cluster_info(&cluster(theirs, true)), has_met, responding };
        decide(&founder(), view(&ours), evidence) == IdentityDecision::Stop(Stop::Outdated)
    };
    assert!(stops(1, &[], 2, true, &[2]), "an old image");
    assert!(stops(3, &[], 5, true, &[5]), "old images of a former quorum");
    assert!(stops(1, &[], 3, false, &[2, 3]), "an emptied first member");
    assert!(!stops(1, &[], 3, false, &[2]), "one disk of an earlier cluster");
    assert!(!stops(3, &[], 4, false, &[4]), "one disk of an earlier cluster");
    assert!(!stops(1, &[2], 3, true, &[3]), "a forced cluster");
}

/// The running processes of a cluster, from words such as `restored voters=3 running=2 serves=100`. They are
/// on the machines from `first` on. All clusters of one kind have the same IDs.
fn side(words: &str, first: u64) -> Vec<Description> {
    let number = |name: &str| words.split(' ').find_map(|word| word.strip_prefix(name)?.parse::<u64>().ok());
    let voters = number("voters=").unwrap_or(1);
    let id = |at| if at == first { 1 } else { at };
    let on_machine = |at| apply::Member { id: id(at), ..member(at, !words.contains("new")) };
    let members: Vec<_> = (first..first + voters).map(on_machine).collect();
    let state = words.contains("restored").then(|| "a".to_owned());
    let describe = |at| Description {
        cluster_info: ClusterInfo { cluster_id: 7 + u64::from(state.is_some()), members: members.clone() },
        origin: Origin { state: state.clone(), ..Origin::default() },
        process: Some(at),
        machines: Some(
            ["shared", if words.contains("stranger") { "x" } else { "all" }].map(str::to_owned).into(),
        ),
        status: Some(ProcessStatus {
            id: id(at),
            revision: number("revision=").unwrap_or(9).cast_signed(),
            is_recovered: !words.contains("recovering"),
            serves_for: number("serves=").map(Duration::from_secs),
        }),
    };
    (first..first + number("running=").unwrap_or(voters)).map(describe).collect()
}

/// The decision of the first of `ours` on the first of `theirs`.
fn meet(ours: &[Description], theirs: &[Description]) -> IdentityDecision {
    let own = &ours[0];
    let members = own.cluster_info.members.iter().map(|one| (one.id, one.clone())).collect();
    let cluster = Cluster { members, ..Cluster::default() };
    let view = View {
        cluster_id: own.cluster_info.cluster_id,
        urls: &cluster.members[&1].peer_urls,
        ..view(&cluster)
    };
    let responding = &[&ours[1..], theirs].concat();
    let is_open = own.status.as_ref().is_some_and(|status| status.serves_for.is_some());
    let machine = Machine {
        url: "",
        theirs: &theirs[0],
        own,
        responding,
        own_addresses: &["all".to_owned()],
        has_join: true,
        is_open,
    };
    decide(
        &Identity::new(own.origin.clone(), false, DirectoryIds::default()),
        view,
        Evidence::Machine(machine),
    )
}

#[test]
fn one_of_two_clusters_on_the_same_machines_stops() {
    use IdentityDecision::{Admit, RefuseRestore, Wait};
    let stop = IdentityDecision::Stop(Stop::OtherCluster);
    for (one, other, expected) in [
        ("", "", (stop, Wait)),
        ("revision=20", "", (Wait, stop)),
        ("revision=10", "serves=1", (stop, Wait)),
        ("revision=60", "serves=100", (Wait, stop)),
        ("revision=60", "voters=3 serves=100", (stop, Wait)),
        ("", "revision=1 serves=100", (Wait, stop)),
        ("voters=3 serves=100", "restored serves=100", (Wait, stop)),
        ("restored new", "restored new", (stop, Wait)),
        ("restored new", "restored serves=1", (RefuseRestore, Wait)),
        ("restored new", "revision=1 serves=1", (RefuseRestore, Wait)),
        ("restored serves=1", "restored", (Wait, stop)),
        ("restored new", "voters=3 running=1 serves=1", (RefuseRestore, Wait)),
        ("restored new", "voters=3 running=2", (Wait, stop)),
        ("restored", "voters=3 running=2 serves=5", (Wait, stop)),
        ("restored", "voters=3 running=2 serves=100", (stop, Wait)),
        ("restored", "voters=3 running=1 serves=100", (Admit, stop)),
        ("restored voters=3 running=1", "voters=3 running=1", (Admit, Admit)),
        ("voters=3 running=1 serves=1", "revision=1 serves=1", (IdentityDecision::Exit, Admit)),
    ] {
        let ones = side(one, 10);
        let others = side(other, 20);
        assert_eq!((meet(&ones, &others), meet(&others, &ones)), expected, "{one:?} and {other:?}");
    }
    assert_eq!(meet(&side("", 10), &side("stranger serves=100", 20)), Admit, "it does not name this machine");
    assert_eq!(meet(&side("", 10), &side("recovering", 20)), Wait);
}

#[test]
fn members_of_one_cluster_are_no_split_brain() {
    let mut members = side("restored voters=3", 10);
    assert_eq!(meet(&members[..1], &members[1..]), IdentityDecision::Admit, "a restart");
    members[0].origin = Origin::default();
    assert_eq!(meet(&members[..1], &members[1..]), IdentityDecision::Admit, "it has run etcd meanwhile");
    let mut members = side("voters=2", 10);
    members[1].cluster_info.members = vec![member(1, true)];
    assert_eq!(
        meet(&members[..1], &members[1..]),
        IdentityDecision::Admit,
        "the other has only the first entries"
    );
}

#[test]
fn a_declared_failover_fences_only_its_own_cluster_once() {
    let verdicts = |incarnation, failovers: &[u64], successor| {
        let mut cluster = cluster(3, true);
        (cluster.lineage.incarnation, cluster.lineage.failovers) = (incarnation, failovers.to_vec());
        let failover = backup::Failover { predecessor: 5, at: 0, successor };
        [false, true]
            .map(|is_current| decide(&founder(), view(&cluster), Evidence::Failover { failover, is_current }))
    };
    assert_eq!(verdicts(5, &[8], Some(9)), [IdentityDecision::Wait, IdentityDecision::Stop(Stop::Replaced)]);
    assert_eq!(
        verdicts(0, &[], Some(9)),
        [IdentityDecision::Wait, IdentityDecision::Admit],
        "its log may name the incarnation"
    );
    assert_eq!(verdicts(5, &[9, 8], Some(9)), [IdentityDecision::Admit; 2], "the fence was raised or lifted");
    assert_eq!(verdicts(5, &[], None), [IdentityDecision::Admit; 2], "release 0.7.0 has made the promotion");
    assert_eq!(verdicts(6, &[], Some(9)), [IdentityDecision::Admit; 2], "the standby of another cluster");
}

#[test]
fn former_peers_leave_room_for_the_directory_of_a_new_member() {
    let mut own = founder();
    let cluster = cluster(4, true);
    let view = View { has_leader: true, ..view(&cluster) };
    for id in (100..200).chain([4]) {
        assert!(own.admit(view, greeting(id, Some(1), 2 * id + 1, 0)).is_ok());
    }
    assert_eq!(own.presented.len(), MAX_PRESENTED + 1);
    assert!(own.remember(view, |id| (id == 4).then_some(true)));
    assert_eq!(own.directories().peers, [(2, 21), (3, 30), (4, 9)].into());
    assert!(!own.has_new_peers());
}
