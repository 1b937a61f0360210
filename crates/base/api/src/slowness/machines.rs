//! Finds the causes of slow requests that lie in the machines of a cluster and in the network between them.
//!
//! A *window* has the measurements of all processes for 30 seconds. Members send each other *probes* to
//! measure their links. A probe is *slow* if its round trip is long, *late* if it is delayed as by a lost
//! packet, and *failed* if it gets no response. Once a process has a cause, it is *explained*, and the later
//! checks skip it. A *finding* is a reported cause, and its *subject* names the processes concerned. A window
//! *is slow* if some process had a notable share of slow requests in it. `is_newest` is true for the current
//! window.

use std::collections::BTreeSet;

use super::{Measured, Window, percent};
use crate::activity::shown_duration;
use crate::cairnpb::LinkActivity;
use crate::cairnpb::request_group::Reason;

/// The subject of a finding that applies equally to all members.
const ALL_MEMBERS: &str = "all";

const CHECK_CPU: &str =
    "Check its CPU limit, the other processes on its machine, and whether that machine swaps or is paused.";
const CHECK_DISK: &str = "Check the disk and what else writes to it, or move --wal-dir to a faster one.";
const CHECK_NETWORK: &str = "Check the network between their peer URLs.";

/// Finds members that are down or cut off, and the lack of a leader. A member that has reconnected is
/// reported only if requests were slow in this window.
pub(super) fn find_absent(window: &mut Window<'_>, is_newest: bool) {
    let members = window.members();
    if is_newest && !members.is_empty() && members.iter().all(|one| !one.process.has_leader) {
        let down = BTreeSet::from_iter(members.iter().flat_map(|one| &one.process.disconnected));
        let down = Vec::from_iter(down.into_iter().map(String::as_str)).join(", ");
        let reason = if down.is_empty() {
            String::new()
        } else {
            format!(" These members are down or cut off: {down}.")
        };
        let text = format!("there is no leader, so writes and linearizable reads fail.{reason}");
        window.report(
            "no-leader",
            if down.is_empty() { ALL_MEMBERS } else { &down },
            text,
            "Run `cairn status`.",
        );
        window.explained.extend(members.iter().map(Measured::name));
        return;
    }
    let peers = members.iter().flat_map(|one| &one.activity.links).map(|link| link.peer.as_str());
    for peer in BTreeSet::from_iter(peers) {
        // `is_absent`: all other members are disconnected from the peer now. `was_absent`: none of them has
        // probed it without a failure in this window. `has_reported`: the window has the peer's own
        // measurements.
        let mut others = members.iter().filter(|one| one.name() != peer);
        let is_absent =
            is_newest && others.clone().all(|one| one.process.disconnected.iter().any(|name| name == peer));
        let was_absent = others.all(|one| link_to(one, peer).is_none_or(|link| link.failed_probes > 0));
        let has_reported = members.iter().any(|one| one.name() == peer);
        let state = if is_absent && has_reported {
            Some("is cut off from the other members")
        } else if is_absent {
            Some("is down, frozen or cut off")
        } else {
            (was_absent && has_reported && window.is_slow())
                .then_some("did not respond to the other members for a while")
        };
        if let Some(state) = state {
            window.report(
                "member-down",
                peer,
                format!("member {peer} {state}."),
                "Run `cairn status`, and read that member's server log.",
            );
        }
        if is_absent || was_absent {
            window.explained.insert(peer);
        }
    }
    // For a replica, `has_leader` is false if it is cut off or far behind.
    for replica in window.unexplained().into_iter().filter(|one| is_newest && one.process.is_replica) {
        if !replica.process.has_leader {
            let text = format!("{} is cut off from the cluster, or far behind it.", replica.title());
            window.report("link", replica.name(), text, "Run `cairn status` at that replica.");
            window.explained.insert(replica.name());
        }
    }
}

/// Finds members that are connected, but too slow to send a report. Without their own measurements, a lack of
/// CPU time cannot be distinguished from a slow network.
pub(super) fn find_unresponsive(window: &mut Window<'_>) {
    let members = window.members();
    let peers = members.iter().flat_map(|one| &one.activity.links).map(|link| link.peer.as_str());
    for peer in BTreeSet::from_iter(peers) {
        let is_late = |link: &LinkActivity| link.late_probes + link.failed_probes >= 2;
        let has_reported = members.iter().any(|one| one.name() == peer);
        let is_in_finding =
            window.findings.iter().any(|finding| finding.subject.split(", ").any(|name| name == peer));
        if !has_reported
            && !is_in_finding
            && members.iter().all(|one| link_to(one, peer).is_some_and(is_late))
        {
            let text = format!(
                "member {peer} responds to its peers very late, and has sent no report. It probably lacks CPU time \
                 or keeps pausing, unless its whole network is failing."
            );
            window.report("cpu", peer, text, CHECK_CPU);
            window.explained.insert(peer);
        }
    }
}

fn link_to<'a>(from: &Measured<'a>, peer: &str) -> Option<&'a LinkActivity> {
    from.activity.links.iter().find(|link| link.peer == peer)
}

/// The share of the time that a process has waited for a CPU.
fn cpu_wait(one: &Measured<'_>) -> f64 {
    one.per_second(one.activity.cpu_wait)
}

/// Whether a process waits for a CPU much of the time, and much longer than it runs. A process that only
/// competes with its own threads waits less than that.
fn is_starved(one: &Measured<'_>) -> bool {
    cpu_wait(one) >= 0.2 && one.activity.cpu_wait >= 4.0 * one.activity.cpu_use
}

/// Whether a process runs or waits for a CPU most of the time, which delays its probes too.
fn is_busy(one: &Measured<'_>) -> bool {
    one.per_second(one.activity.cpu_use + one.activity.cpu_wait) >= 0.5
}

/// The share of the probes that were slow.
fn slow_share(link: &LinkActivity) -> f64 {
    // Dividing by at least ten keeps a few probes from giving a large share.
    link.slow_probes as f64 / link.probes.max(10) as f64
}

/// Finds processes that wait much longer for a CPU than other members do, or that keep pausing.
pub(super) fn find_cpu_shortage(window: &mut Window<'_>) {
    let members = window.members();
    for one in window.unexplained() {
        let others = Vec::from_iter(members.iter().filter(|other| other.name() != one.name()));
        let stands_out =
            others.is_empty() || others.iter().any(|other| 3.0 * cpu_wait(other) <= cpu_wait(&one));
        // A slow link delays the probes of both ends. A process that keeps pausing responds late to the
        // probes of others, while its own probes mostly look fast.
        let responds_late = |other: &&Measured<'_>| {
            let links = link_to(other, one.name()).zip(link_to(&one, other.name()));
            links.is_some_and(|(to, from)| slow_share(to) >= 0.2 && slow_share(to) >= 4.0 * slow_share(from))
        };
        let evidence = if is_starved(&one) && stands_out {
            format!("it waited for a CPU {} of the time", percent(cpu_wait(&one)))
        } else if !others.is_empty()
            && others.iter().all(responds_late)
            && one.per_second(one.activity.cpu_use) < 0.2
        {
            "it keeps pausing, although its network is fast".to_owned()
        } else {
            continue;
        };
        window.report("cpu", one.name(), format!("{} lacks CPU time: {evidence}.", one.title()), CHECK_CPU);
        window.explained.insert(one.name());
    }
}

/// Whether the slow WAL syncs of a process fill a tenth of the time, or number at least five and half of its
/// syncs. The second test is for a process with few writes.
fn has_slow_disk(one: &Measured<'_>) -> bool {
    let activity = one.activity;
    let are_most_syncs_slow = activity.slow_syncs >= 5 && 2 * activity.slow_syncs >= activity.syncs;
    // A starved process sometimes notices the end of a sync late, so the time of its slow syncs is no
    // evidence against its disk.
    are_most_syncs_slow || !is_starved(one) && one.per_second(activity.slow_sync_seconds) >= 0.1
}

fn mean_slow_sync(one: &Measured<'_>) -> String {
    shown_duration(one.activity.slow_sync_seconds / one.activity.slow_syncs.max(1) as f64)
}

/// Finds disks that delay the WAL.
pub(super) fn find_slow_disks(window: &mut Window<'_>) {
    let mut slow = window.unexplained();
    slow.retain(has_slow_disk);
    slow.sort_by(|a, b| b.activity.slow_sync_seconds.total_cmp(&a.activity.slow_sync_seconds));
    let Some(&slowest) = slow.first() else { return };
    // Processes that share a disk all have some slow syncs when one of them does. So a process is reported
    // only if its slow syncs lasted at least a third as long as those of the slowest.
    slow.retain(|one| 3.0 * one.activity.slow_sync_seconds >= slowest.activity.slow_sync_seconds);
    window.explained.extend(slow.iter().map(Measured::name));
    let members = window.members().len();
    if members > 1 && slow.iter().filter(|one| !one.process.is_replica).count() == members {
        let text = format!(
            "the disks of all members are slow: WAL syncs lasted up to {} on average.",
            mean_slow_sync(&slowest)
        );
        return window.report(
            "disk",
            ALL_MEMBERS,
            text,
            "Check the disks and what else writes to them, and the write load with `cairn top`.",
        );
    }
    for one in slow {
        let text = format!(
            "the disk of {} is slow: {} of its {} WAL syncs lasted {} on average.",
            one.title(),
            one.activity.slow_syncs,
            one.activity.syncs,
            mean_slow_sync(&one)
        );
        window.report("disk", one.name(), text, CHECK_DISK);
    }
}

/// A faulty link between two members.
struct BadLink<'a> {
    ends: [&'a str; 2],
    /// The description of the fault, with the verb in the singular and in the plural.
    fault: [String; 2],
}

/// Describes the fault of a link, if the probes of one end show one. A long round trip is normal in many
/// clusters, so it is a fault only if `is_long_round_trip_fault` is set. Probes also fail while a member
/// restarts, so failures count only if the link `is_down` now.
fn link_fault(link: &LinkActivity, is_down: bool, is_long_round_trip_fault: bool) -> Option<[String; 2]> {
    let late_share = link.late_probes as f64 / link.probes.max(1) as f64;
    let (verbs, evidence) = if is_down && link.failed_probes >= 3 {
        (["is interrupted", "are interrupted"], format!("{} probes got no response", link.failed_probes))
    } else if link.late_probes >= 3 && late_share >= 0.03 {
        (["loses packets", "lose packets"], format!("{} of the probes were late", percent(late_share)))
    } else if is_long_round_trip_fault && slow_share(link) >= 0.3 {
        let round_trip = shown_duration(link.slow_seconds / link.slow_probes as f64);
        (["is slow", "are slow"], format!("a round trip lasts {round_trip}"))
    } else {
        return None;
    };
    Some(verbs.map(|verb| format!("{verb}: {evidence}")))
}

/// Finds links that lose packets or are slow. If they have one end in common, that member is the subject.
pub(super) fn find_bad_links(window: &mut Window<'_>, is_newest: bool) {
    let members = window.members();
    // If all members wait for a CPU, all their probes are slow. So round trips count only if some link is
    // fast, or no member waits.
    let is_fast = |link: &LinkActivity| link.probes > 0 && slow_share(link) < 0.1;
    let has_fast_link = members.iter().flat_map(|one| &one.activity.links).any(is_fast);
    let is_long_round_trip_fault =
        window.is_slow() && (has_fast_link || members.iter().all(|one| cpu_wait(one) < 0.1));
    // Skip the links of a member whose probes are delayed by something other than the network. That is a
    // member that is starved or busy, or one that is explained by any cause except a slow disk.
    let delays_probes = |name: &str| {
        let has_disk_finding =
            |subject: &str| window.findings.iter().any(|one| one.cause == "disk" && one.subject == subject);
        let lacks_cpu = members.iter().any(|one| one.name() == name && (is_starved(one) || is_busy(one)));
        lacks_cpu
            || window.explained.contains(name) && !has_disk_finding(name) && !has_disk_finding(ALL_MEMBERS)
    };
    let mut bad: Vec<BadLink<'_>> = Vec::new();
    for from in &members {
        for link in &from.activity.links {
            let mut ends = [from.name(), link.peer.as_str()];
            ends.sort_unstable();
            if !ends.into_iter().any(delays_probes) && bad.iter().all(|known| known.ends != ends) {
                let is_down = is_newest && from.process.disconnected.contains(&link.peer);
                bad.extend(
                    link_fault(link, is_down, is_long_round_trip_fault).map(|fault| BadLink { ends, fault }),
                );
            }
        }
    }
    let Some(BadLink { ends: [a, b], fault: [singular, plural] }) = bad.first() else { return };
    let common = [*a, *b].into_iter().find(|end| bad.iter().all(|link| link.ends.contains(end)));
    match common {
        _ if bad.len() == 1 => {
            let text = format!("the link between members {a} and {b} {singular}.");
            window.report("link", &format!("{a}, {b}"), text, CHECK_NETWORK);
        }
        Some(member) => {
            let text = format!("the links of member {member} to the other members {plural}.");
            window.report("link", member, text, "Check the network of that member's machine.");
        }
        None => {
            let ends = Vec::from_iter(BTreeSet::from_iter(bad.iter().flat_map(|link| link.ends))).join(", ");
            window.report(
                "link",
                &ends,
                format!("the links between members {ends} {plural}."),
                CHECK_NETWORK,
            );
        }
    }
    window.explained.extend(bad.iter().flat_map(|link| link.ends));
}

/// If requests were slow and nothing has explained that, checks the general causes: high load, a lack of CPU
/// time on all members, an election, and a replica's distance from the cluster.
pub(super) fn find_general_causes(window: &mut Window<'_>) {
    if !window.is_slow() || !window.explained.is_empty() {
        return;
    }
    let members = window.members();
    let busiest = window.all.iter().copied().max_by_key(|one| one.activity.requests);
    let leader_changes = members.iter().map(|one| one.activity.leader_changes).max().unwrap_or(0);
    let slow_replica = window.all.iter().copied().find(|one| {
        // A *stage* is a step of a request. `ranked` lists the stages with the longest first.
        let longest_stage = one.activity.stages.unwrap_or_default().ranked()[0].0;
        // A replica's requests always need an extra hop, so noise alone makes a few of them slow. Require
        // that most are.
        let are_most_slow = 2 * one.activity.slow_requests > one.activity.requests;
        one.process.is_replica && one.is_slow() && are_most_slow && longest_stage == "quorum"
    });
    if let Some(one) = busiest.filter(|one| is_busy(one) && !is_starved(one)) {
        // A process samples its requests, and groups the sample by client. `groups_of(Reason::Sample)`
        // returns these groups, with the busiest client first.
        let heaviest = one.activity.groups_of(Reason::Sample).next().and_then(|group| group.client.as_ref());
        let from = heaviest.map(|client| format!(" Client {client} sends the most.")).unwrap_or_default();
        let rate = one.per_second(one.activity.requests as f64);
        let text = format!("{} is busy with {rate:.0} requests per second.{from}", one.title());
        window.report(
            "load",
            one.name(),
            text,
            "Run `cairn top --by client`, or give the members more CPUs.",
        );
    } else if !members.is_empty() && members.iter().all(is_starved) {
        let least = members.iter().map(cpu_wait).fold(1.0, f64::min);
        let text = format!(
            "all members lack CPU time: each waited for a CPU at least {} of the time.",
            percent(least)
        );
        window.report(
            "cpu",
            ALL_MEMBERS,
            text,
            "Check their CPU limits, and the other processes on their machines.",
        );
    } else if leader_changes > 0 {
        let text = "the leader changed while requests were slow.".to_owned();
        window.report(
            "election",
            ALL_MEMBERS,
            text,
            "If this repeats, run `cairn status`, and read the former leader's server log.",
        );
    } else if let Some(replica) =
        slow_replica.filter(|_| !members.is_empty() && !members.iter().any(Measured::is_slow))
    {
        let text = format!("requests through {} wait for its link to the cluster.", replica.title());
        window.report(
            "link",
            replica.name(),
            text,
            "Send writes and linearizable reads to a member, or check that link.",
        );
    }
}
