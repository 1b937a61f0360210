//! The peers' counters, with etcd's names, read at scrape time.

use peer::PeerStatus;
use prometheus::{GaugeVec, IntCounterVec, Opts, Registry};

use crate::member::Member;

/// A counter of each peer: its name, its help text, the name of the label that has the peer's ID, and the
/// function that reads its value.
type Counter = (&'static str, &'static str, &'static str, fn(&PeerStatus) -> u64);

const COUNTERS: [Counter; 8] = [
    ("etcd_network_peer_sent_bytes_total", "Bytes sent.", "To", |peer| peer.sent_bytes),
    ("etcd_network_peer_sent_failures_total", "Messages not sent.", "To", |peer| peer.sent_failures),
    ("etcd_network_peer_received_bytes_total", "Bytes received.", "From", |peer| peer.received_bytes),
    ("etcd_network_peer_received_failures_total", "Invalid messages.", "From", |peer| peer.received_failures),
    ("etcd_network_snapshot_send_success", "Snapshots sent.", "To", |peer| peer.snapshots_sent),
    ("etcd_network_snapshot_send_failures", "Snapshots not sent.", "To", |peer| peer.snapshot_send_failures),
    ("etcd_network_snapshot_receive_success", "Snapshots received.", "From", |peer| peer.snapshots_received),
    ("etcd_network_snapshot_receive_failures", "Snapshots not received.", "From", |peer| {
        peer.snapshot_receive_failures
    }),
];

/// The gauges of each peer, in the same form as [`COUNTERS`].
const GAUGES: [Counter; 2] = [
    ("etcd_network_snapshot_send_inflights_total", "Snapshots being sent.", "To", |peer| {
        peer.snapshots_sending
    }),
    ("etcd_network_snapshot_receive_inflights_total", "Snapshots being received.", "From", |peer| {
        peer.snapshots_receiving
    }),
];

/// Reads the counters and gauges of the peers into `registry`.
pub(crate) fn read(member: &Member, registry: &Registry) {
    let own = format!("{:x}", member.id());
    let counter = |name: &str, help: &str, labels: &[&str]| {
        let counters = IntCounterVec::new(Opts::new(name, help), labels).expect("a valid metric name");
        registry.register(Box::new(counters.clone())).expect("a metric name used once");
        counters
    };
    let gauge = |name: &str, help: &str, labels: &[&str]| {
        let gauges = GaugeVec::new(Opts::new(name, help), labels).expect("a valid metric name");
        registry.register(Box::new(gauges.clone())).expect("a metric name used once");
        gauges
    };
    let label_names = ["Local", "Remote"];
    // As in etcd, this gauge includes the member itself, and removed members.
    let known = gauge(
        "etcd_network_known_peers",
        "1 for each member of the cluster; 0 once the member is removed.",
        &label_names,
    );
    let cluster = member.cluster();
    let removed = cluster.removed.iter().map(|id| (id, 0.0));
    for (id, is_member) in cluster.members.keys().map(|id| (id, 1.0)).chain(removed) {
        known.with_label_values(&[own.as_str(), format!("{id:x}").as_str()]).set(is_member);
    }
    let peers = member.peers().status();
    if peers.is_empty() {
        return;
    }
    for (name, help, label, value) in COUNTERS {
        let counters = counter(name, help, &[label]);
        for peer in &peers {
            counters.with_label_values(&[format!("{:x}", peer.id).as_str()]).inc_by(value(peer));
        }
    }
    for (name, help, label, value) in GAUGES {
        let gauges = gauge(name, help, &[label]);
        for peer in &peers {
            gauges.with_label_values(&[format!("{:x}", peer.id).as_str()]).set(value(peer) as f64);
        }
    }
    let active = gauge("etcd_network_active_peers", "Members that can be reached.", &label_names);
    let lost = counter("etcd_network_disconnected_peers_total", "Peer disconnections.", &label_names);
    for peer in &peers {
        let other = format!("{:x}", peer.id);
        let labels = [own.as_str(), other.as_str()];
        active.with_label_values(&labels).set(if peer.active_since.is_some() { 1.0 } else { 0.0 });
        lost.with_label_values(&labels).inc_by(peer.disconnects);
    }
}
