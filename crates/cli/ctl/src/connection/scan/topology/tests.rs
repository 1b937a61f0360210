//! Tests the conclusions of a scan on a model of three machines and a fourth process, with every list of
//! their endpoints.

use api::cairnpb::{Fence, Replica};
use api::etcdserverpb::ResponseHeader;

use super::*;

/// An address that every member advertises, and that leads to the first machine.
const SHARED: &str = "localhost";
const EXTRA: &str = "extra";

fn listed(id: u64) -> Member {
    let client_ur_ls = vec![SHARED.to_owned(), format!("machine{id}")];
    Member { id, name: format!("m{id}"), client_ur_ls, ..Member::default() }
}

fn process(id: u64, leader: u64, members: &[u64]) -> Process {
    let header = Some(ResponseHeader { cluster_id: 7, member_id: id, ..ResponseHeader::default() });
    Process {
        status: StatusResponse { header, leader, raft_term: 2, ..StatusResponse::default() },
        has_quorum: true,
        overview: Ok(OverviewResponse { header, process: id, ..OverviewResponse::default() }),
        members: members.iter().copied().map(listed).collect(),
        is_twin: false,
    }
}

fn member(id: u64) -> Process {
    process(id, 2, &[1, 2, 3])
}

fn reporting(mut process: Process, change: impl Fn(&mut OverviewResponse)) -> Process {
    process.overview.iter_mut().for_each(change);
    process
}

fn replica(leader: u64, is_current: bool) -> Process {
    reporting(Process { has_quorum: is_current, ..process(9, leader, &[9, 1, 2, 3]) }, |own| {
        own.is_replica = true;
        own.replicas = vec![Replica { id: 9, is_current, ..Replica::default() }];
    })
}

fn serving(process: Process) -> Found {
    Found::Process(Box::new(process))
}

/// What can be at the fourth address, with the finding that it must cause.
fn extras() -> Vec<(Found, Option<Kind>)> {
    let mut foreign = process(1, 1, &[1]);
    foreign.status.header = Some(ResponseHeader { cluster_id: 6, member_id: 1, ..Default::default() });
    let mut forced = process(3, 3, &[3]);
    forced.status.raft_term = 3;
    let mut moved = member(3);
    moved.members.iter_mut().for_each(|one| one.client_ur_ls = vec![EXTRA.to_owned()]);
    let second = Some(Kind::SecondCluster);
    vec![
        (serving(member(2)), None),
        (serving(replica(2, true)), None),
        (serving(replica(8, false)), Some(Kind::StaleReplica)),
        (serving(replica(8, true)), second),
        (serving(foreign), second),
        (serving(forced), second),
        (serving(moved), second),
        (serving(process(8, 8, &[8])), second),
        (serving(process(3, 3, &[1, 2, 3])), second),
        (serving(Process { is_twin: true, ..member(3) }), second),
        (
            serving(reporting(process(8, 8, &[8]), |own| own.fence = Some(Fence::default()))),
            Some(Kind::Former),
        ),
        (serving(Process { has_quorum: false, ..process(4, 0, &[1, 2, 3, 4]) }), Some(Kind::Former)),
        (Found::Waiting("waits".to_owned()), Some(Kind::Waiting)),
        (Found::Nothing("refuses".to_owned()), Some(Kind::Unresponsive)),
    ]
}

/// All orders of all subsets.
fn lists<'a>(all: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut found = vec![Vec::new()];
    for first in all {
        let rest: Vec<&str> = all.iter().copied().filter(|other| other != first).collect();
        found.extend(lists(&rest).into_iter().map(|tail| [vec![*first], tail].concat()));
    }
    found
}

fn scan(world: &BTreeMap<&str, Found>, named: &[&str]) -> Option<Topology> {
    let advertised = world.keys().filter(|address| **address != EXTRA && !named.contains(address));
    let visit = |address: &&str| Visit {
        address: (*address).to_owned(),
        is_named: named.contains(address),
        found: world[address].clone(),
    };
    let visits: Vec<Visit> = named.iter().chain(advertised).map(visit).collect();
    let address = anchor(&visits)?;
    let own = visits.iter().find(|visit| visit.address == address)?.process()?;
    Some(Topology::of(address, own, &visits, &[]))
}

fn machines(at: impl Fn(u64) -> Found) -> BTreeMap<&'static str, Found> {
    BTreeMap::from([(SHARED, at(1)), ("machine1", at(1)), ("machine2", at(2)), ("machine3", at(3))])
}

#[test]
fn the_topology_is_correct_for_every_order_of_endpoints() {
    for (dead, (extra, kind)) in
        [0, 1, 3].into_iter().flat_map(|id| extras().into_iter().map(move |one| (id, one)))
    {
        let mut world =
            machines(|id| if id == dead { Found::Nothing("dead".to_owned()) } else { serving(member(id)) });
        world.insert(EXTRA, extra);
        let mut by_set = BTreeMap::new();
        for named in lists(&Vec::from_iter(world.keys().copied())) {
            let topology = scan(&world, &named);
            let set = std::collections::BTreeSet::from_iter(named.clone());
            assert_eq!(*by_set.entry(set).or_insert_with(|| topology.clone()), topology, "{named:?}");
            // Unless `machine2` is named, a fourth process that causes a finding may be the anchor.
            let is_ours = named.contains(&"machine2") || kind.is_none();
            let Some(topology) = topology.filter(|_| is_ours) else { continue };
            assert_eq!(topology.members.len(), 3, "{named:?}");
            for row in &topology.members {
                let expected = (row.listed.id == dead).then(|| ("dead", format!("machine{dead}")));
                assert_eq!(
                    row.absence.as_deref().map(|why| (why, row.endpoint.clone())),
                    expected,
                    "{named:?}"
                );
            }
            let mut expected = Vec::from_iter(kind.filter(|_| named.contains(&EXTRA)));
            expected.extend((dead == 1 && named.contains(&SHARED)).then_some(Kind::Unresponsive));
            let kinds: Vec<Kind> = topology.findings.iter().map(|finding| finding.kind).collect();
            assert_eq!(kinds, expected, "{named:?}: {:?}", world[EXTRA]);
        }
    }
}

#[test]
fn two_processes_with_one_member_id_are_two_clusters() {
    for (id, address) in [(1, "machine1"), (3, "machine3")] {
        let mut world = machines(|id| serving(member(id)));
        world.insert(EXTRA, serving(reporting(member(id), |own| own.process = 99)));
        let topology = scan(&world, &["machine2", address, EXTRA]).expect("members respond");
        assert!(topology.second_cluster().is_some());
    }
}

#[test]
fn a_member_that_lags_is_no_second_cluster() {
    let mut lagging = Process { has_quorum: false, ..process(3, 4, &[3, 4, 5]) };
    lagging.status.raft_term = 1;
    let world = machines(|id| serving(if id == 3 { lagging.clone() } else { member(id) }));
    let topology = scan(&world, &["machine3", "machine1"]).expect("members respond");
    assert!(topology.findings.is_empty() && topology.absences().count() == 0, "{topology:?}");
}

#[test]
fn members_with_a_different_secret_are_reported() {
    // A dash is a member without a secret.
    for (secrets, expected) in
        [("aaa", ""), ("---", ""), ("aab", "m3"), ("a-a", "m2"), ("a--", "m2m3"), ("abc", "m1m2m3")]
    {
        let secret = |id: u64| secrets.as_bytes()[id as usize - 1];
        let world = machines(|own| {
            let lacks = |id| secret(own) != b'-' && secret(id) != secret(own);
            let peers = [1, 2, 3].map(|id| Peer { id, lacks_secret: lacks(id), ..Peer::default() });
            serving(reporting(member(own), |overview| overview.peers = peers.to_vec()))
        });
        let topology = scan(&world, &["machine3"]).expect("members respond");
        assert_eq!(String::from_iter(topology.findings.into_iter().map(|one| one.name)), expected);
    }
}

#[test]
fn a_learner_awaiting_its_snapshot_counts_as_started() {
    let listed = Member { is_learner: true, ..Member::default() };
    let report = MemberReport { overview: Some(OverviewResponse::default()), ..MemberReport::default() };
    let row = absent(&listed, &[], &BTreeMap::new(), Some(&report));
    assert!(row.overview.is_ok_and(|own| own.is_learner));
    assert!(row.absence.is_some_and(|why| why.contains("snapshot")));
}

#[test]
fn a_shared_leader_outweighs_a_differing_member_list() {
    assert!(!process(1, 2, &[1, 2]).contradicts(&member(3)));
    let mut forced = process(1, 1, &[1]);
    forced.status.raft_term = 3;
    assert!(forced.contradicts(&member(3)));
}
