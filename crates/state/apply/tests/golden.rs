//! The commands of the scripts in `tests/golden`.

use std::fmt::Write;
use std::time::Duration;

use crate::support::dsl::{Tokens, tokens};
use crate::support::{TestMember, encode, show};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    AlarmRequest, CompactionRequest, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseRevokeRequest,
};
use api::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};
use api::raftpb::ConfChange;
use apply::{Applied, ChangeContext, Failure, Member, Quota, ReadFailure, to_json};
use lease::LeaseId;
use prost::Message;
use raft::{Change, ChangeKind, EntryKind, NodeId};

struct Script(Option<TestMember>);

impl Script {
    fn run(&mut self, line: &str) -> String {
        let test_member = self.0.as_mut().unwrap();
        let mut words = tokens(line);
        let verb = words.next();
        let request = match verb {
            "put" | "get" | "delete" | "txn" => request(tokens(line).op()),
            "compact" => compaction(words.number()),
            "grant" => {
                let lease_grant = Some(LeaseGrantRequest { id: words.number(), ttl: words.number() });
                InternalRaftRequest { lease_grant, ..Default::default() }
            }
            "revoke" => {
                let lease_revoke = Some(LeaseRevokeRequest { id: words.number() });
                InternalRaftRequest { lease_revoke, ..Default::default() }
            }
            "checkpoint" => {
                let one = LeaseCheckpoint { id: words.number(), remaining_ttl: words.number() };
                let lease_checkpoint = Some(LeaseCheckpointRequest { checkpoints: vec![one] });
                InternalRaftRequest { lease_checkpoint, ..Default::default() }
            }
            "alarm" => alarm(&mut words),
            "cluster-version" => {
                let cluster_version_set = Some(ClusterVersionSetRequest { ver: words.next().into() });
                InternalRaftRequest { cluster_version_set, ..Default::default() }
            }
            "downgrade" => {
                let ver = words.next().to_owned();
                let downgrade_info_set = Some(DowngradeInfoSetRequest { enabled: ver != "off", ver });
                InternalRaftRequest { downgrade_info_set, ..Default::default() }
            }
            "attributes" => {
                let member_id = words.number() as u64;
                let attributes = Attributes { name: words.next().into(), client_urls: strings(words.rest()) };
                let cluster_member_attr_set =
                    Some(ClusterMemberAttrSetRequest { member_id, member_attributes: Some(attributes) });
                InternalRaftRequest { cluster_member_attr_set, ..Default::default() }
            }
            "auth-status" => {
                InternalRaftRequest { auth_status: Some(Default::default()), ..Default::default() }
            }
            "request-for-nothing" => InternalRaftRequest::default(),
            "downgrade-version-test" => {
                InternalRaftRequest { downgrade_version_test: Some(Default::default()), ..Default::default() }
            }
            "v2" => InternalRaftRequest { v2: Some(v2(line)), ..Default::default() },
            "v2-bare" => {
                return show::tried(&test_member.try_apply(EntryKind::Normal, &v2(line).encode_to_vec()));
            }
            "member" => {
                let change = member_change(&mut words).encode_to_vec();
                return show::tried(&test_member.try_apply(EntryKind::ConfChange, &change));
            }
            "entry" => return show::tried(&entry(test_member, &mut words)),
            _ => return self.run_command(verb, words),
        };
        show::tried(&test_member.try_apply(EntryKind::Normal, &encode(request)))
    }

    /// Commands that are not log entries.
    fn run_command(&mut self, verb: &str, mut words: Tokens<'_>) -> String {
        let test_member = self.0.as_mut().unwrap();
        let options = test_member.options;
        match verb {
            "at" => test_member.now = Duration::from_secs_f64(words.next().parse().unwrap()),
            "promote" => _ = test_member.shared.lessor.lock().promote(test_member.now),
            "restart" => self.0 = self.0.take().map(TestMember::restart),
            // Continues as a member that has installed this state's snapshot.
            "move" => {
                self.0 = self.0.take().map(|mut test_member| test_member.install_on(TestMember::new(options)))
            }
            "may" => {
                let (max_learners, _) = (words.number() as usize, words.next());
                let change = member_change(&mut words);
                let node = NodeId(change.node_id());
                let kind = [
                    ChangeKind::AddNode,
                    ChangeKind::RemoveNode,
                    ChangeKind::UpdateNode,
                    ChangeKind::AddLearnerNode,
                ][change.r#type() as usize];
                let context = change.context().into();
                let change = raft::ConfChange { id: 9, change: Change { kind, node }, context };
                let may = test_member.shared.cluster.get().check(&change, max_learners);
                return may.map_or_else(|error| format!("error: {error}\n"), |()| "fine\n".into());
            }
            "quota" => {
                let mut test_member = self.0.take().unwrap();
                test_member.options.quota = Quota::from_flag(words.number());
                self.0 = Some(test_member.restart());
            }
            "noop" => return show::applied(&test_member.apply(EntryKind::Normal, b"")),
            "index" => return format!("applied {}\n", test_member.machine.applied().0),
            "leases" => {
                let lessor = test_member.shared.lessor.lock();
                let mut out = String::new();
                for lease in lessor.stored() {
                    let keys = lessor.keys(lease.id).unwrap();
                    let keys: String =
                        keys.iter().map(|key| format!(" {}", String::from_utf8_lossy(key))).collect();
                    writeln!(
                        out,
                        "{}: ttl {} left {} keys:{keys}",
                        lease.id.0, lease.ttl, lease.remaining_ttl
                    )
                    .unwrap();
                }
                return out;
            }
            "ttl" => {
                let ttl =
                    test_member.shared.lessor.lock().time_to_live(LeaseId(words.number()), test_member.now);
                return format!("{ttl:?}\n");
            }
            "tables" => {
                test_member.machine.seal();
                test_member.backend.flush_all().unwrap();
                let row = |bytes: &[u8]| bytes.escape_ascii().to_string();
                let rows = test_member.tables().into_iter();
                return rows
                    .map(|(table, key, value)| format!("{} {}: {}\n", table.name(), row(&key), row(&value)))
                    .collect();
            }
            "marks" => {
                let marks = test_member.shared.sums.marks();
                return format!("{:?}\n", Vec::from_iter(marks.iter().map(|mark| mark.index)));
            }
            "try" => {
                assert_eq!(words.next(), "txn");
                let shared = &test_member.shared;
                return match apply::txn::check_against(&shared.store, &shared.lessor, &words.txn()) {
                    Ok(()) => "fine\n".into(),
                    Err(ReadFailure::Rejected(rejection)) => format!("error: {rejection}\n"),
                    Err(ReadFailure::Failed(failure)) => panic!("{failure}"),
                };
            }
            "raft" => return format!("{:?}\n", test_member.machine.conf_state()),
            "check" => {
                let checked = match words.op() {
                    Request::RequestRange(request) => apply::check::range(&request),
                    Request::RequestPut(request) => apply::check::put(&request),
                    Request::RequestDeleteRange(request) => apply::check::delete_range(&request),
                    Request::RequestTxn(request) => apply::check::txn(&request, 4),
                };
                return checked.map_or_else(|error| format!("error: {error}\n"), |()| "fine\n".into());
            }
            "check-stream" => {
                assert_eq!(words.next(), "get");
                let checked = apply::check::range_stream(&words.get());
                return checked.map_or_else(|error| format!("error: {error}\n"), |()| "fine\n".into());
            }
            "read" => {
                assert_eq!(words.next(), "txn");
                let request = words.txn();
                if !apply::txn::is_read_only(&request) {
                    return "not read-only\n".into();
                }
                return match apply::txn::read_only(&test_member.shared.store, &request) {
                    Ok(apply::Reply { revision, body: apply::Body::Txn(response) }) => {
                        format!("@{revision} {}", show::txn(&response, 1))
                    }
                    Ok(other) => panic!("{other:?}"),
                    Err(ReadFailure::Rejected(rejection)) => format!("error: {rejection}\n"),
                    Err(ReadFailure::Failed(failure)) => panic!("{failure}"),
                };
            }
            other => panic!("no such command: {other}"),
        }
        String::new()
    }
}

fn request(op: Request) -> InternalRaftRequest {
    let mut request = InternalRaftRequest::default();
    match op {
        Request::RequestRange(range) => request.range = Some(range),
        Request::RequestPut(put) => request.put = Some(put),
        Request::RequestDeleteRange(delete) => request.delete_range = Some(delete),
        Request::RequestTxn(txn) => request.txn = Some(txn),
    }
    request
}

fn compaction(revision: i64) -> InternalRaftRequest {
    let compaction = Some(CompactionRequest { revision, physical: false });
    InternalRaftRequest { compaction, ..Default::default() }
}

/// `alarm get|raise|lower NOSPACE|CORRUPT|NONE member`
fn alarm(words: &mut Tokens<'_>) -> InternalRaftRequest {
    let place = |names: [&str; 3], name: &str| names.iter().position(|known| *known == name).unwrap() as i32;
    let action = place(["get", "raise", "lower"], words.next());
    let alarm = place(["NONE", "NOSPACE", "CORRUPT"], words.next());
    let alarm = Some(AlarmRequest { action, member_id: words.number() as u64, alarm });
    InternalRaftRequest { alarm, ..Default::default() }
}

/// `entry kind bytes-in-hex`: an entry that this version does not write.
fn entry(test_member: &mut TestMember, words: &mut Tokens<'_>) -> Result<Applied, Failure> {
    let kind = EntryKind::of(words.number() as u64).unwrap();
    let hex = words.rest().concat();
    let digits = hex.as_bytes().chunks(2).map(|two| std::str::from_utf8(two).unwrap());
    let data: Vec<u8> = digits.map(|two| u8::from_str_radix(two, 16).unwrap()).collect();
    test_member.try_apply(kind, &data)
}

/// `v2 method path value`, the value without spaces.
fn v2(line: &str) -> api::etcdserverpb::Request {
    let mut words = line.split(' ').skip(1).map(str::to_owned);
    let method = words.next();
    let path = words.next();
    let val = words.next();
    api::etcdserverpb::Request { id: Some(7), method, path, val, ..Default::default() }
}

/// `member add|learn|promote|update|remove id urls...`
fn member_change(words: &mut Tokens<'_>) -> ConfChange {
    let verb = words.next();
    let id = words.number() as u64;
    let peer_urls = strings(words.rest());
    let member = Member { id, peer_urls, is_learner: verb == "learn", ..Member::default() };
    let kind = match verb {
        "add" | "promote" => 0,
        "remove" => 1,
        "update" => 2,
        "learn" => 3,
        other => panic!("no such change: {other}"),
    };
    let context = match verb {
        "promote" => to_json(&ChangeContext { member, is_promote: true }),
        "remove" => Default::default(),
        _ => to_json(&member),
    };
    ConfChange { id: Some(9), r#type: Some(kind), node_id: Some(id), context: Some(context) }
}

fn strings(words: Vec<&str>) -> Vec<String> {
    words.into_iter().map(str::to_owned).collect()
}

#[test]
fn golden_scripts() {
    testkit::golden::lines(|| Script(Some(TestMember::new(apply::Options::default()))), Script::run);
}
