//! Each row of the table, beside the nearest case that it must leave alone.

use super::*;
use crate::joining::Known;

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

fn known(cluster: &Cluster) -> Known {
    Known { cluster_id: 7, members: cluster.members.values().cloned().collect() }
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
    let (mut own, cluster) = (restored(), cluster(4, false));
    for (id, theirs, expected, case) in [
        (2, None, false, "a directory of etcd or of an earlier release"),
        (2, Some(EMPTY), false, "a founder of the old cluster"),
        (2, Some("b"), false, "another restore"),
        (9, None, false, "added before the restore"),
        (4, None, true, "added after the restore"),
        (2, Some("a"), true, "restored"),
        (2, None, true, "restored, and then rolled back to an earlier release"),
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
        let (ours, known) = (cluster(3, started_here), known(&cluster(3, started_there)));
        let (mut own, theirs) = (restored(), Probed { known: &known, origin: &Origin::default() });
        own.learn(view(&ours), 2, theirs, has_same_hash);
        assert_eq!(own.accepts(view(&ours), 2, None), expected, "{case}");
    }
}

#[test]
fn only_a_directory_that_was_created_with_another_id_is_refused() {
    let (cluster, changed) = (cluster(4, true), Err(Refusal::OtherDirectory));
    for (from, to, sender, receiver, expected, case) in [
        (2, 1, 21, 11, Ok(()), "unchanged"),
        (2, 1, 23, 0, changed, "the sender was emptied"),
        (3, 1, 33, 0, changed, "the sender had been upgraded, and was emptied"),
        (4, 1, 41, 13, changed, "the receiver was emptied"),
        (4, 5, 41, 13, Err(Refusal::Misaddressed), "the receiver succeeds a repaired member at its URL"),
        (4, 1, 41, 0, Ok(()), "they have not met"),
        (2, 1, 0, 0, Ok(()), "the sender runs etcd or an earlier release"),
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
    let verdict = |senders: &[u64], to, later: View<'_>| {
        let mut own = founder();
        for from in senders {
            assert!(own.admit(view(&cluster), greeting(*from, to, 0, 13)).is_err());
        }
        decide(&own, later, Evidence::Refusals)
    };
    let now = view(&cluster);
    assert_eq!(verdict(&[2, 3], Some(1), now), Verdict::Stop(Stop::OtherDirectory));
    assert_eq!(verdict(&[2, 9], Some(1), now), Verdict::Admit, "one voter and a stranger");
    assert_eq!(verdict(&[2, 3], Some(4), now), Verdict::Admit, "it has the address of another member");
    assert_eq!(verdict(&[2, 3], None, now), Verdict::Admit, "posts may be for another member");
    assert_eq!(verdict(&[2, 3], Some(1), View { now: RECENT, ..now }), Verdict::Admit);
    assert_eq!(verdict(&[2, 3], Some(1), View { has_leader: true, ..now }), Verdict::Admit);
}

#[test]
fn only_a_majority_with_one_restored_origin_outvotes_a_member() {
    let outvotes = |origins: &[&'static str], voters| {
        let (mut own, cluster) = (restored(), cluster(voters, false));
        for (from, origin) in (2..).zip(origins) {
            let greeting = Greeting { origin: Some(origin), ..greeting(from, Some(1), 0, 0) };
            assert_eq!(own.admit(view(&cluster), greeting), Err(Refusal::OtherOrigin));
        }
        decide(&own, view(&cluster), Evidence::Refusals) == Verdict::Stop(Stop::OtherOrigin)
    };
    assert!(outvotes(&["a1", "a1"], 3) && outvotes(&["a1", "b2", "a1", "a1"], 5));
    assert!(!outvotes(&["a1"], 3) && !outvotes(&["a1", "b2"], 3) && !outvotes(&["a1", "a1"], 4));
    assert!(!outvotes(&[EMPTY, EMPTY], 3));
}

#[test]
fn a_member_gives_way_to_its_own_cluster_or_to_a_majority_only() {
    let stops = |ours, removed: &[u64], theirs, has_met, responding: &[u64]| {
        let ours = Cluster { removed: removed.iter().copied().collect(), ..cluster(ours, true) };
        let evidence = Evidence::Stranger { theirs: &known(&cluster(theirs, true)), has_met, responding };
        decide(&founder(), view(&ours), evidence) == Verdict::Stop(Stop::Outdated)
    };
    assert!(stops(1, &[], 2, true, &[2]), "an old image");
    assert!(stops(3, &[], 5, true, &[5]), "old images of a former quorum");
    assert!(stops(1, &[], 3, false, &[2, 3]), "an emptied first member");
    assert!(!stops(1, &[], 3, false, &[2]), "one disk of an earlier cluster");
    assert!(!stops(3, &[], 4, false, &[4]), "one disk of an earlier cluster");
    assert!(!stops(1, &[2], 3, true, &[3]), "a forced cluster");
}

#[test]
fn machines_of_join_do_not_run_as_several_clusters() {
    let (new, alone, grown) = (cluster(1, false), cluster(1, true), cluster(3, true));
    let mut twin = alone.clone();
    twin.members.values_mut().for_each(|own| own.peer_urls = vec!["http://elsewhere:2380".to_owned()]);
    let (old, stop) = (Identity::default, Verdict::Stop(Stop::OtherCluster));
    // The states and member lists of both sides, how many of the other side respond, and whether this member is starting.
    for (own, ours, other, theirs, running, is_starting, expected, case) in [
        (restored(), &new, restored(), &new, 1, true, Verdict::RefuseRestore, "restored on every machine"),
        (restored(), &new, old(), &grown, 1, true, Verdict::RefuseRestore, "one old machine runs"),
        (restored(), &alone, restored(), &twin, 1, true, stop, "each has served while the other was down"),
        (restored(), &alone, restored(), &new, 1, true, Verdict::Admit, "the other restore is refused"),
        (restored(), &grown, restored(), &grown, 2, true, Verdict::Admit, "a restart"),
        (restored(), &alone, old(), &grown, 2, true, stop, "the old cluster has started meanwhile"),
        (restored(), &grown, old(), &grown, 1, true, Verdict::Admit, "one old machine has started"),
        (old(), &grown, restored(), &new, 1, true, stop, "both start at once"),
        (old(), &grown, restored(), &new, 1, false, Verdict::Admit, "an election beside a refused restore"),
        (old(), &grown, restored(), &grown, 1, false, Verdict::Admit, "a minority of the restored cluster"),
        (old(), &grown, restored(), &grown, 2, false, stop, "a late member"),
        (old(), &grown, old(), &grown, 2, true, Verdict::Admit, "nothing was restored"),
    ] {
        let cluster_id = |side: &Identity| 7 + u64::from(side.origin.state.is_some());
        let known = Known { cluster_id: cluster_id(&other), ..known(theirs) };
        let responding = &vec![Probed { known: &known, origin: other.origin() }; running];
        let view = View { cluster_id: cluster_id(&own), urls: &ours.members[&1].peer_urls, ..view(ours) };
        let evidence =
            |is_related| Evidence::Machine { theirs: responding[0], responding, is_related, is_starting };
        assert_eq!(decide(&own, view, evidence(true)), expected, "{case}");
        assert_eq!(decide(&own, view, evidence(false)), Verdict::Admit, "a stranger: {case}");
    }
    let (known, restored) = (known(&grown), restored());
    let theirs = Probed { known: &known, origin: restored.origin() };
    assert_eq!(
        decide(
            &old(),
            View { urls: &grown.members[&1].peer_urls, ..view(&grown) },
            Evidence::Machine { theirs, responding: &[theirs; 2], is_related: true, is_starting: true }
        ),
        Verdict::Admit,
        "it has run etcd meanwhile; or its peers refuse it, and it can be repaired"
    );
}
