//! Plants causes in a model of a cluster, with all their symptoms and with noise, and checks who is blamed.

use testkit::Random;

use super::explain;
use crate::cairnpb::request_group::Reason;
use crate::cairnpb::{
    Activity, LinkActivity, ProcessActivity, RequestGroup, Requester, SlowResponse, Stages,
};

const CLIENT: &str = "10.0.0.9:4000";

/// One window of each member.
struct Model(Vec<ProcessActivity>);

impl Model {
    /// Healthy members, with the hiccups of a shared machine.
    fn new(members: usize, random: &mut Random) -> Model {
        let names = Vec::from_iter((0..members).map(|number| format!("m{number}")));
        let mut below = |bound: u64| random.below(bound) as i64;
        let processes = names.iter().map(|name| {
            let links = names.iter().filter(|peer| *peer != name).map(|peer| LinkActivity {
                peer: peer.clone(),
                probes: 90,
                slow_probes: 2 + below(3),
                slow_seconds: 0.2,
                late_probes: below(3),
                failed_probes: 0,
            });
            let activity = Activity {
                links: links.collect(),
                seconds: 30.0,
                requests: 1_000,
                slow_requests: below(10),
                syncs: 600,
                slow_syncs: below(30),
                slow_sync_seconds: 0.7,
                cpu_wait: below(30) as f64 / 10.0,
                cpu_use: 0.3,
                groups: vec![
                    group(Reason::Failed, below(2), 0, 0.0),
                    group(Reason::LargePage, 1, 2 << 20, 0.03),
                ],
                ..Activity::default()
            };
            ProcessActivity {
                name: name.clone(),
                has_leader: true,
                windows: vec![activity],
                ..Default::default()
            }
        });
        Model(processes.collect())
    }

    fn window(&mut self, member: usize) -> &mut Activity {
        &mut self.0[member].windows[0]
    }

    /// Changes the probes that the others send to a member and, if `both_ways`, those that it sends.
    fn probes(&mut self, member: usize, both_ways: bool, change: impl Fn(&mut LinkActivity)) {
        let name = self.0[member].name.clone();
        for process in &mut self.0 {
            let is_sender = both_ways && process.name == name;
            process.windows[0]
                .links
                .iter_mut()
                .filter(|link| is_sender || link.peer == name)
                .for_each(&change);
        }
    }

    fn slow_down_all_requests(&mut self) {
        for process in &mut self.0 {
            process.windows[0].slow_requests = 400;
            process.windows[0].stages = Some(Stages { quorum: 40.0, ..Stages::default() });
        }
    }

    fn explain(self) -> SlowResponse {
        explain([SlowResponse { processes: self.0, ..SlowResponse::default() }], Vec::new(), 20)
    }
}

fn group(reason: Reason, requests: i64, bytes: i64, seconds: f64) -> RequestGroup {
    let client = Some(Requester { address: CLIENT.to_owned(), ..Requester::default() });
    let key = "/k".into();
    RequestGroup { reason: reason.into(), client, key, requests, bytes, seconds, ..RequestGroup::default() }
}

fn slow_syncs(activity: &mut Activity) {
    (activity.slow_syncs, activity.slow_sync_seconds) = (400, 20.0);
}

fn slow_probes(link: &mut LinkActivity) {
    (link.slow_probes, link.slow_seconds) = (60, 3.0);
}

fn late_probes(link: &mut LinkActivity) {
    (link.slow_probes, link.late_probes, link.slow_seconds) = (30, 30, 7.0);
}

/// The cause, its subject (None for the member), and the function that plants it at a member.
type Planted = (&'static str, Option<&'static str>, fn(&mut Model, usize));

const CAUSES: &[Planted] = &[
    ("disk", None, |model, member| slow_syncs(model.window(member))),
    ("link", None, |model, member| model.probes(member, true, late_probes)),
    ("link", None, |model, member| model.probes(member, true, slow_probes)),
    // A CPU quota.
    ("cpu", None, |model, member| {
        model.probes(member, true, late_probes);
        let window = model.window(member);
        slow_syncs(window);
        window.cpu_wait = 25.0;
        window.groups.push(group(Reason::Applying, 100, 0, 10.0));
    }),
    // Pauses that the scheduler does not count.
    ("cpu", None, |model, member| {
        model.probes(member, false, slow_probes);
        slow_syncs(model.window(member));
    }),
    // A member that is throttled too much to report.
    ("cpu", None, |model, member| {
        model.probes(member, false, |link| (link.late_probes, link.failed_probes) = (3, 2));
        model.0.remove(member);
    }),
    // A slow disk on a machine whose CPUs are short for all members.
    ("disk", None, |model, member| {
        slow_syncs(model.window(member));
        (0..model.0.len()).for_each(|each| model.window(each).cpu_wait = 8.0);
    }),
    ("member-down", None, |model, member| {
        model.probes(member, false, |link| link.failed_probes = 50);
        let name = model.0.remove(member).name;
        model.0.iter_mut().for_each(|process| process.disconnected.push(name.clone()));
    }),
    ("large-lists", Some(CLIENT), |model, member| {
        model.probes(member, true, slow_probes);
        let window = model.window(member);
        (window.cpu_use, window.cpu_wait) = (15.0, 12.0);
        window.groups.extend([
            group(Reason::UnpagedList, 90, 3 << 30, 50.0),
            group(Reason::Sending, 90, 3 << 30, 50.0),
        ]);
    }),
    ("hot-key", Some("/k"), |model, member| {
        model.window(member).groups.push(group(Reason::FrequentWrite, 9_000, 0, 0.0))
    }),
    // On one machine, the load of a hot key delays the probes of all members.
    ("hot-key", Some("/k"), |model, member| {
        model.window(member).groups.push(group(Reason::FrequentWrite, 9_000, 0, 0.0));
        for each in 0..model.0.len() {
            model.probes(each, true, slow_probes);
            let window = model.window(each);
            (window.cpu_use, window.cpu_wait) = (3.0, 7.0);
        }
    }),
    ("slow-client", Some(CLIENT), |model, member| {
        model.window(member).groups.push(group(Reason::Unread, 0, 0, 12.0))
    }),
    ("tenant-limit", Some(CLIENT), |model, member| {
        model.window(member).groups.push(group(Reason::Throttled, 40, 0, 25.0))
    }),
    ("errors", None, |model, member| {
        let error = "too many operations".to_owned();
        model.window(member).groups.push(RequestGroup { error, ..group(Reason::Failed, 30, 0, 0.0) });
    }),
];

fn blamed(response: &SlowResponse) -> Vec<(&str, &str)> {
    response.findings.iter().map(|one| (one.cause.as_str(), one.subject.as_str())).collect()
}

#[test]
fn each_cause_is_named_and_nothing_healthy_is_blamed() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        for &(cause, subject, plant) in CAUSES {
            let members = 3 + 2 * random.below(2) as usize;
            let member = random.below(members as u64) as usize;
            let mut model = Model::new(members, &mut random);
            // Rare errors of four or five members would add up to a finding.
            model.0.iter_mut().skip(3).for_each(|process| process.windows[0].groups.clear());
            model.slow_down_all_requests();
            plant(&mut model, member);
            let response = model.explain();
            let name = format!("m{member}");
            assert_eq!(blamed(&response), [(cause, subject.unwrap_or(&name))], "seed {seed}");
            assert_eq!(response.summary, response.findings[0].text);
        }
    }
}

#[test]
fn brief_delays_are_ignored_and_unexplained_slowness_is_reported_as_unknown() {
    for seed in 0..200 {
        let healthy = Model::new(3, &mut Random::new(seed)).explain();
        assert!(healthy.summary.starts_with("Nothing was slow"), "seed {seed}: {}", healthy.summary);
        let mut model = Model::new(3, &mut Random::new(seed));
        model.slow_down_all_requests();
        let summary = model.explain().summary;
        assert!(summary.starts_with("The cause is unknown") && summary.contains("quorum"), "{summary}");
    }
}

#[test]
fn distance_and_a_restart_are_blamed_only_if_requests_were_slow() {
    let far = |model: &mut Model| model.probes(2, true, slow_probes);
    let restarted = |model: &mut Model| model.probes(2, false, |link| link.failed_probes = 20);
    for (plant, cause) in [(far as fn(&mut Model), "link"), (restarted, "member-down")] {
        for is_slow in [false, true] {
            let mut model = Model::new(3, &mut Random::new(1));
            plant(&mut model);
            if is_slow {
                model.slow_down_all_requests();
            }
            assert_eq!(blamed(&model.explain()), Vec::from_iter(is_slow.then_some((cause, "m2"))));
        }
    }
}

#[test]
fn a_rolling_restart_blames_no_link_and_a_missing_replica_is_named() {
    let mut model = Model::new(3, &mut Random::new(1));
    // Only the member that has restarted first remembers the absence of the second.
    model.window(0).links[0].failed_probes = 12;
    let own = SlowResponse { processes: model.0, ..SlowResponse::default() };
    let response = explain([own], vec!["r1: no response".to_owned()], 20);
    assert_eq!(blamed(&response), []);
    assert!(
        response.summary.starts_with("There is no report from r1. At the others: Nothing"),
        "{response:?}"
    );
}

#[test]
fn a_past_incident_is_found_and_listed_after_a_current_one() {
    let mut model = Model::new(3, &mut Random::new(2));
    for process in &mut model.0 {
        let healthy = process.windows[0].clone();
        process.windows =
            (0..120).map(|age| Activity { end: 10_000 - 30 * age, ..healthy.clone() }).collect();
    }
    model.0[1].windows[20..22].iter_mut().for_each(slow_syncs);
    let past = Model(model.0.clone()).explain();
    assert_eq!((blamed(&past), past.findings[0].ended), (vec![("disk", "m1")], 9_400));
    assert!(
        past.summary.starts_with("Last seen 10 min ago: The disk of member m1 is slow"),
        "{}",
        past.summary
    );
    model.probes(0, true, late_probes);
    assert_eq!(blamed(&model.explain()), [("link", "m0"), ("disk", "m1")]);
}
