//! Reports a lost quorum without logging in, because a login needs a quorum. The facts come from `/metrics`,
//! which every client may read.

use crate::base::client::{Settings, web};

/// Describes the lost quorum as the member at `endpoint` sees it, and lists the other members that this
/// member cannot reach. Returns `None` if the member has a leader, or if the endpoint is a replica or serves
/// no metrics. The TLS client `http` must offer only HTTP/1 in its handshake.
pub(super) async fn report(settings: &Settings, http: &tls::Client, endpoint: &str) -> Option<String> {
    let metrics = web::get(settings, http, endpoint, "/metrics", settings.dial_timeout).await.ok()?;
    Some(format!("the quorum is lost at {endpoint}: {}", describe(&metrics)?))
}

fn describe(metrics: &str) -> Option<String> {
    let series = |name: &'static str| metrics.lines().filter_map(move |line| line.strip_prefix(name));
    let value = |name| series(name).find_map(|rest| rest.strip_prefix(' ')?.parse::<f64>().ok());
    // Parses the member ID in the last label of a series whose value is 1. The series of removed and
    // disconnected members have the value 0, and are skipped.
    let id = |rest: &str| u64::from_str_radix(rest.strip_suffix("\"} 1")?.rsplit('"').next()?, 16).ok();
    let ids = |name| Vec::from_iter(series(name).filter_map(id));
    // A replica is not part of the quorum, so it cannot report that the quorum is lost.
    if value("etcd_server_has_leader")? != 0.0 || value("cairn_server_is_replica") == Some(1.0) {
        return None;
    }
    let own = *ids("etcd_server_id{").first()?;
    let index = value("etcd_server_proposals_committed_total")?;
    let known = ids("etcd_network_known_peers{");
    let active = ids("etcd_network_active_peers{");
    let missing = known.iter().filter(|id| **id != own && !active.contains(id));
    let missing: Vec<String> = missing.map(|id| format!("{id:x}")).collect();
    let state = format!("member {own:x} (Raft index {index}) has no leader");
    Some(match missing.len() {
        0 => state,
        count => format!(
            "{state}, and cannot reach {count} of the {} members: {}",
            known.len(),
            missing.join(", ")
        ),
    })
}

#[cfg(test)]
#[test]
fn only_current_members_without_a_connection_are_missing() {
    let mut metrics = "etcd_server_has_leader 0\netcd_server_id{server_id=\"a\"} 1\n".to_owned();
    metrics += "etcd_server_proposals_committed_total 1.234567e+06\n";
    for (kind, peers) in [("known", "a1 b1 c1 d1 e0"), ("active", "b1 c0")] {
        for (id, value) in peers.split(' ').map(|peer| peer.split_at(1)) {
            metrics += &format!("etcd_network_{kind}_peers{{Local=\"a\",Remote=\"{id}\"}} {value}\n");
        }
    }
    let expected = "member a (Raft index 1234567) has no leader, and cannot reach 2 of the 4 members: c, d";
    assert_eq!(describe(&metrics).as_deref(), Some(expected));
    for other in
        [&metrics.replace("leader 0", "leader 1"), &(metrics + "cairn_server_is_replica 1"), "<html>"]
    {
        assert_eq!(describe(other), None);
    }
}
