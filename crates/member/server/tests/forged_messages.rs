//! Messages of a stranger that knows the cluster's id and claims to be the leader of a later term.

use http::HeaderValue;
use peer::client;
use raft::{Body, Entry, EntryKind, Index, Message, NodeId, Term};

use crate::support::{MemberSetup, RunningMember, TIMEOUT, put, start_cluster, wait_until};

/// The id and the term of the stranger.
const STRANGER: NodeId = NodeId(0x99);
const LATER: Term = Term(7);

/// Posts an append of one entry after entry `prev`, and commits it. Returns the status of the answer.
fn append(running: &RunningMember, prev: (Index, Term), data: &'static [u8]) -> u16 {
    let entry = Entry { term: LATER, index: prev.0.next(), kind: EntryKind::Normal, data: data.into() };
    let commit = entry.index;
    let body = Body::Append { prev_index: prev.0, prev_term: prev.1, entries: vec![entry], commit };
    post(running, Message { to: NodeId(running.id()), from: STRANGER, term: LATER, body })
}

fn post(running: &RunningMember, message: Message) -> u16 {
    let url = running.setup.url.clone();
    running.run(move |member| async move {
        let cluster = format!("{:x}", member.cluster_id());
        let mut request = client::post("/raft", "application/protobuf", message.encode());
        let headers = request.headers_mut();
        headers.insert("x-server-from", HeaderValue::from_static("99"));
        headers.insert("x-server-version", HeaderValue::from_static("3.7.5"));
        headers.insert("x-min-cluster-version", HeaderValue::from_static("3.0.0"));
        headers.insert("x-etcd-cluster-id", HeaderValue::from_str(&cluster).unwrap());
        client::send(&tls::Client::default(), &url, request, TIMEOUT).await.unwrap().status().as_u16()
    })
}

/// Without a leader, any sender may be a new one. An entry that no member can read would stop this one when
/// it is applied, so it is refused before it reaches the log.
#[test]
fn an_unreadable_entry_from_a_non_member_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (places, mut listeners): (Vec<_>, Vec<_>) =
        ["a", "b", "c"].iter().map(|name| MemberSetup::new(directory.path(), name)).unzip();
    let listener = listeners.remove(0);
    // The other two members do not run, so there is no leader.
    drop(listeners);
    let running = RunningMember::start(&places[0], listener, places[0].config(&places)).unwrap();
    wait_until("its first entries are applied", || running.member().raft().applied() == 3);

    assert_eq!(append(&running, (Index(3), Term(1)), b"no request"), 400);
    assert_eq!(running.member().raft_status().last, Index(3));
    // A valid entry is appended and applied.
    assert_eq!(append(&running, (Index(3), Term(1)), b""), 204);
    wait_until("a readable entry is applied", || running.member().raft().applied() == 4);
    assert_eq!(append(&running, (Index(4), LATER), b"no request"), 400);
    assert_eq!(running.member().raft_status().last, Index(4));
    running.stop();
}

#[test]
fn a_non_member_cannot_depose_a_leader() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster(directory.path(), &["a"]);
    let running = members.remove(0);
    running.put("k", "v").unwrap();
    let before = running.member().raft_status();
    assert_eq!(append(&running, (before.last, before.last_term), b""), 400);
    running.put("k", "w").unwrap();
    let after = running.member().raft_status();
    assert_eq!((after.leader, after.hard_state.term), (before.leader, before.hard_state.term));
    running.stop();
}

/// It would be applied without a user, so without any permission.
#[test]
fn a_non_member_cannot_propose_entries() {
    let directory = tempfile::tempdir().unwrap();
    let running = start_cluster(directory.path(), &["a"]).remove(0);
    let own = NodeId(running.id());
    for from in [STRANGER, own] {
        let data = api::raft_request::encode(7, &put("k", "forged")).into();
        let entry = Entry { term: Term(0), index: Index(0), kind: EntryKind::Normal, data };
        let body = Body::Propose { entries: vec![entry] };
        assert_eq!(post(&running, Message { to: own, from, term: Term(0), body }), 400, "{from}");
    }
    running.put("l", "w").unwrap();
    assert_eq!(running.get("k").unwrap(), None);
    running.stop();
}

/// Another member may have taken over the address of the one that is asked.
#[test]
fn a_report_is_given_only_by_the_member_that_the_request_names() {
    let directory = tempfile::tempdir().unwrap();
    let running = start_cluster(directory.path(), &["a"]).remove(0);
    running.member().reports.register(|_, _| Some(b"report".to_vec()));
    let cluster = running.member().cluster_id();
    let id = running.id();
    for (cluster, id, expected) in [(cluster, id, 200), (cluster, id ^ 1, 412), (cluster ^ 1, id, 412)] {
        let mut request = client::post("/members/report", "application/protobuf", "");
        for (name, value) in [("x-etcd-cluster-id", cluster), ("x-cairn-member-id", id)] {
            request.headers_mut().insert(name, HeaderValue::from_str(&format!("{value:x}")).unwrap());
        }
        let url = running.setup.url.clone();
        let status = running.run(move |_| async move {
            client::send(&tls::Client::default(), &url, request, TIMEOUT).await.unwrap().status()
        });
        assert_eq!(status, expected, "cluster {cluster:x}, member {id:x}");
    }
    running.stop();
}
