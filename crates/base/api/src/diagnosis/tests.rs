use super::*;
use crate::cairnpb::Replica;
use crate::etcdserverpb::{AlarmMember, AlarmType, ResponseHeader};

fn member(member_id: u64, leader: u64, problems: Vec<Problem>) -> OverviewResponse {
    OverviewResponse {
        header: Some(ResponseHeader { member_id, ..Default::default() }),
        cairn_version: "1".to_owned(),
        leader,
        lists_problems: true,
        problems,
        ..Default::default()
    }
}

/// The entries of a cluster of m1, m2 and m3, of which only the first ones respond.
fn shown(overviews: &[OverviewResponse]) -> Vec<String> {
    let urls = ["URL".to_owned()];
    let report = |(at, name)| Report {
        id: at as u64 + 1,
        name,
        peer_urls: &urls,
        overview: overviews.get(at).ok_or("silent"),
        is_reachable: at < overviews.len(),
    };
    let reports = Vec::from_iter(["m1", "m2", "m3"].into_iter().enumerate().map(report));
    let lines = causes(&reports).into_iter().map(|cause| {
        let problem = cause.problem.clone().unwrap_or_default();
        assert!(!problem.command.is_empty() && !problem.severity.is_empty(), "{problem:?}");
        let head = format!("{} {}: {}", problem.name, cause.names().join(","), problem.text);
        [vec![head], cause.details].concat().join(" | ")
    });
    lines.collect()
}

fn lost(name: &str) -> Problem {
    Kind::MemberDisconnected.with(format!("{name} is lost")).about(name)
}

#[test]
fn a_full_quota_is_one_entry_with_the_newest_advice() {
    let alarms = [1, 3].map(|member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() }).to_vec();
    let of = |id: u64| {
        let [first, second] = ["m1", "m3"].map(|name| Kind::QuotaReached.with(format!("{name} is full")));
        let near = Kind::QuotaNearlyReached.with(format!("9{id}%"));
        OverviewResponse { alarms: alarms.clone(), ..member(id, 1, vec![near, first, second]) }
    };
    let etcd = |id| OverviewResponse {
        lists_problems: false,
        advice: vec!["memberID:1 alarm:NOSPACE".to_owned()],
        ..member(id, 1, Vec::new())
    };
    let roomy = member(1, 1, vec![Kind::QuotaReached.with("there is room").run("cairn alarm disarm")]);
    assert!(shown(&[roomy, of(2), of(3)])[0].contains("m1 is full"));
    assert_eq!(
        shown(&[etcd(1), etcd(2), of(3)]),
        ["QuotaReached m1,m2,m3: m1 is full | The alarm is raised for m1, m3."]
    );
    let of =
        |id| member(id, 1, vec![Kind::TenantShortOfSpace.with("slowed"), Kind::QuotaReached.with("full")]);
    assert_eq!(shown(&[1, 2, 3].map(of)), ["QuotaReached m1,m2,m3: full | m1, m2, m3: slowed"]);
}

#[test]
fn a_lost_quorum_is_one_entry_and_hides_no_other_problem() {
    let problems =
        vec![Kind::DiskNearlyFull.with("disk"), Kind::NoLeader.with("none"), lost("m2"), lost("m3")];
    let peers = vec![Peer { id: 2, dial_failure: "URL: refused".to_owned(), ..Peer::default() }];
    assert_eq!(
        shown(&[OverviewResponse { peers, ..member(1, 0, problems) }]),
        [
            "NoLeader m1: none | m2: silent (peer URL URL: refused) | m3: silent (peer URL URL)",
            "DiskNearlyFull m1: disk"
        ]
    );
}

#[test]
fn an_absent_member_is_one_entry_also_before_its_links_close() {
    let stalled = || Kind::BadLink.with("stalls").about("m3");
    assert_eq!(
        shown(&[member(1, 1, vec![lost("m3")]), member(2, 1, vec![lost("m3")])]),
        ["MemberDisconnected m3: m3 is lost | m3: silent (peer URL URL)"]
    );
    assert_eq!(shown(&[1, 2].map(|id| member(id, 1, vec![stalled()]))), ["MemberDown m3: silent"]);
}

#[test]
fn a_cut_link_is_one_entry_with_both_directions() {
    let peers = vec![Peer { id: 2, dial_failure: "no route".to_owned(), ..Peer::default() }];
    let first = OverviewResponse { peers, ..member(1, 3, vec![lost("m2")]) };
    let found = shown(&[first, member(2, 3, vec![lost("m1")]), member(3, 3, Vec::new())]);
    let [link] = &found[..] else { panic!("{found:?}") };
    assert!(link.contains("from m1 to m2 is down, although both run (no route)"), "{link}");
    assert!(link.contains("| The link from m2 to m1"), "{link}");
    assert!(link.starts_with("MemberDisconnected m1,m2: "), "{link}");
}

/// The overviews of three members. Each pair is a member and a peer of which it reports the problem.
fn reporting(kind: Kind, links: &[(u64, u64)]) -> [OverviewResponse; 3] {
    [1, 2, 3].map(|id| {
        let peers = links.iter().filter(|(from, _)| *from == id).map(|(_, to)| to);
        let text = |to: &u64| format!("link {} {}", id.min(*to), id.max(*to));
        member(id, 1, peers.map(|to| kind.with(text(to)).about(format!("m{to}"))).collect())
    })
}

#[test]
fn the_member_with_the_most_faulty_links_is_their_subject() {
    let views = [(1, 3), (3, 1), (2, 3), (3, 2)];
    for kind in [Kind::BadLink, Kind::MemberDisconnected, Kind::SecretDiffers] {
        for chosen in 1..16 {
            let links = Vec::from_iter((0..4).filter(|at| chosen >> at & 1 == 1).map(|at| views[at]));
            let expected = match (chosen & 3 != 0, chosen & 12 != 0) {
                (true, true) => "m3",
                (true, false) => "m1,m3",
                _ => "m2,m3",
            };
            let found = shown(&reporting(kind, &links));
            let head = format!("{} {expected}: ", kind.name());
            assert!(matches!(&found[..], [one] if one.starts_with(&head)), "{links:?}: {found:?}");
        }
    }
}

#[test]
fn a_member_with_one_stalled_and_one_lost_link_is_the_subject_of_both() {
    let stalled = Kind::BadLink.with("stalls").about("m3");
    let found =
        shown(&[member(1, 1, vec![stalled]), member(2, 1, vec![lost("m3")]), member(3, 1, Vec::new())]);
    let heads = Vec::from_iter(found.iter().filter_map(|one| one.split(':').next()));
    assert_eq!(heads, ["MemberDisconnected m3", "BadLink m3"]);
}

#[test]
fn the_problem_of_a_slow_member_is_filed_under_that_member_alone() {
    let overviews = reporting(Kind::BadLink, &[(1, 3), (2, 3), (3, 1)]);
    let report = |(own, name)| Report { id: 0, name, peer_urls: &[], overview: Ok(own), is_reachable: true };
    let reports = Vec::from_iter(overviews.iter().zip(["m1", "m2", "m3"]).map(report));
    assert_eq!(["m1", "m2", "m3"].map(|name| filed_under(name, &reports).len()), [0, 0, 1]);
    let problem = &filed_under("m3", &reports)[0];
    assert!(problem.subject == "m3" && problem.text.contains("its links to m1 and m2"), "{problem:?}");
}

#[test]
fn a_setting_differs_once_nothing_has_started_for_ten_minutes() {
    let settings = |value: u32| vec![format!("max-txn-ops={value}")];
    // The value and the uptime of m1, m2, m3 and a replica.
    for (processes, expected) in [
        ([(128, 600), (128, 600), (128, 600), (128, 600)], ""),
        ([(128, 600), (128, 600), (256, 600), (128, 600)], "m3"),
        ([(256, 600), (128, 600), (128, 600), (128, 600)], "m1"),
        ([(128, 600), (128, 600), (128, 600), (256, 600)], "r1"),
        ([(256, 599), (128, 9_000), (128, 9_000), (128, 9_000)], ""),
        ([(256, 900), (256, 300), (128, 9_000), (128, 9_000)], ""),
        ([(128, 600), (128, 600), (128, 600), (256, 599)], ""),
        // A replica that keeps restarting hides no difference between members.
        ([(128, 600), (256, 600), (128, 600), (128, 1)], "m2"),
    ] {
        let [members @ .., (value, uptime)] = processes;
        let replica = Replica {
            id: 9,
            name: "r1".to_owned(),
            is_current: true,
            uptime,
            client_settings: settings(value),
            ..Replica::default()
        };
        let overview = |(id, (value, uptime)): (u64, (u32, i64))| OverviewResponse {
            clock: uptime * 1_000,
            client_settings: settings(value),
            replicas: vec![replica.clone()],
            ..member(id, 1, Vec::new())
        };
        let found = shown(&Vec::from_iter((1..).zip(members).map(overview)));
        let head = format!("{} {expected}: --max-txn-ops is 256 on {expected}", Kind::SettingsDiffer.name());
        assert_eq!(found.len(), usize::from(!expected.is_empty()), "{processes:?}: {found:?}");
        assert!(found.iter().all(|one| one.starts_with(&head)), "{processes:?}: {found:?}");
    }
}

#[test]
fn problems_of_one_name_stay_apart_unless_they_have_one_subject() {
    let of = |id: u64| {
        let tenants =
            ["a", "b"].map(|name| Kind::TenantNearlyFull.with(format!("{name} 8{id}%")).about(name));
        let files = ["peer", "client"].map(|file| Kind::CertificateExpires.with(file));
        let job = Kind::JobSkipped.with(format!("needs {id}")).about("drill");
        member(id, 1, [&tenants[..], &files, &[job, Kind::DiskSlow.with(format!("{id} s"))]].concat())
    };
    assert_eq!(
        shown(&[of(1), of(2), member(3, 1, Vec::new())]),
        [
            "CertificateExpires m1,m2: peer",
            "CertificateExpires m1,m2: client",
            "DiskSlow m1: 1 s",
            "DiskSlow m2: 2 s",
            "TenantNearlyFull m1,m2: a 81%",
            "TenantNearlyFull m1,m2: b 81%",
            "JobSkipped m1,m2: needs 1 | m2: needs 2",
        ]
    );
}

#[test]
fn problems_of_etcd_follow_from_its_quota_and_errors() {
    let errors = ["memberID:1 alarm:NOSPACE", "memberID:1 alarm:CORRUPT", "etcdserver: no leader", "other"];
    let advice = errors.map(str::to_owned).to_vec();
    let own = OverviewResponse { db_size_in_use: 95, quota: 100, advice, ..OverviewResponse::default() };
    let names = Vec::from_iter(etcd::problems(&own).into_iter().map(|one| one.name));
    assert_eq!(names, ["QuotaReached", "DataDiffers", "NoLeader", "", "QuotaNearlyReached"]);
    // Without a quota.
    assert_eq!(etcd::problems(&OverviewResponse { db_size_in_use: 95, quota: -1, ..Default::default() }), []);
}

#[test]
fn a_replica_that_is_gone_is_a_problem_unless_it_was_replaced() {
    let replica = |id: u64, name: &str, silence: f64| Replica {
        id,
        name: name.to_owned(),
        client_urls: vec![format!(
            "http://{}:2379",
            if name.starts_with("pod") { "service" } else { "localhost" }
        )],
        silence,
        is_current: silence == 0.0,
        ..Replica::default()
    };
    let replicas = vec![
        replica(1, "gone", 900.0),
        replica(2, "pod", 900.0),
        replica(3, "pod", 0.0),
        replica(4, "joined", 900.0),
        replica(5, "pod-of-the-last-rollout", 900.0),
        replica(6, "other", 0.0),
    ];
    let overview = OverviewResponse { name: "joined".to_owned(), replicas, ..OverviewResponse::default() };
    let problems = replicas::problems(&[&overview]);
    assert_eq!(Vec::from_iter(problems.iter().map(|(_, one)| one.subject.as_str())), ["gone"]);
}
