//! The calls that only Cairn has, against a plain record of what was written.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{
    CurvesRequest, DiffRequest, Difference, HistoryRequest, LocksRequest, MomentRequest, OverviewRequest,
    TopBy, TopRequest, TopRow, Usage, UsageRequest, Version,
};
use api::cairnpb::{LargestRequest, MembersRequest, RenderRequest, SearchRequest, UsageResponse};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use api::mvccpb::KeyValue;
use api::v3electionpb::CampaignRequest;
use api::v3electionpb::election_client::ElectionClient;
use api::v3lockpb::LockRequest;
use api::v3lockpb::lock_client::LockClient;
use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value, json};
use testkit::Random;
use tonic::transport::Channel;

use crate::common::{ask, with_member, with_ports};

/// All versions of each key: revision, and the pair unless it was deleted.
type Record = BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>;

struct Load {
    kv: KvClient<Channel>,
    record: Record,
    random: Random,
}

impl Load {
    /// A transaction of up to three keys, each put or deleted.
    async fn write(&mut self, lease: i64) {
        let mut keys = BTreeSet::new();
        for _ in 0..=self.random.below(3) {
            let folder = self.random.below(4);
            let name = self.random.below(9);
            keys.insert(Bytes::from(
                ["/a/x/", "/a/", "/b/", "c"][folder as usize].to_owned() + &name.to_string(),
            ));
        }
        let mut changes = Vec::new();
        for key in &keys {
            let exists = self.record.get(key).is_some_and(|versions| versions.last().unwrap().1.is_some());
            let put = !exists || self.random.below(3) > 0;
            let value = put.then(|| Bytes::from(vec![b'v'; self.random.below(300) as usize]));
            changes.push((key.clone(), value, if self.random.below(5) == 0 { lease } else { 0 }));
        }
        let operations = changes.iter().cloned().map(|(key, value, lease)| match value {
            Some(value) => Operation::RequestPut(PutRequest { key, value, lease, ..Default::default() }),
            None => Operation::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        });
        let success = operations.map(|request| RequestOp { request: Some(request) }).collect();
        let answer = self.kv.txn(TxnRequest { success, ..Default::default() }).await.unwrap().into_inner();
        let revision = answer.header.unwrap().revision;
        for (key, value, lease) in changes {
            let versions = self.record.entry(key.clone()).or_default();
            let before = versions.last().and_then(|(_, pair)| pair.clone());
            let pair = value.map(|value| KeyValue {
                key,
                value,
                lease,
                create_revision: before.as_ref().map_or(revision, |before| before.create_revision),
                mod_revision: revision,
                version: before.as_ref().map_or(0, |before| before.version) + 1,
            });
            versions.push((revision, pair));
        }
    }
}

/// The bytes of a stored record: that of a deletion has the key alone.
fn size(key: &Bytes, pair: Option<&KeyValue>) -> i64 {
    let deleted = KeyValue { key: key.clone(), ..Default::default() };
    pair.unwrap_or(&deleted).encoded_len() as i64
}

fn counted(record: &Record, prefix: &str) -> Usage {
    let mut usage = Usage { name: Bytes::copy_from_slice(prefix.as_bytes()), ..Default::default() };
    for (key, versions) in record.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes())) {
        let all: i64 = versions.iter().map(|(_, pair)| size(key, pair.as_ref())).sum();
        let latest = versions.last().and_then(|(_, pair)| pair.as_ref());
        let exists = i64::from(latest.is_some());
        let bytes = latest.map_or(0, |pair| size(key, Some(pair)));
        usage.keys += exists;
        usage.bytes += bytes;
        usage.old_versions += versions.len() as i64 - exists;
        usage.old_bytes += all - bytes;
    }
    usage
}

fn visible(versions: &[(i64, Option<KeyValue>)], at: i64) -> Option<KeyValue> {
    versions.iter().rfind(|(revision, _)| *revision <= at)?.1.clone()
}

async fn usage(inspect: &mut InspectClient<Channel>, prefix: &'static str, depth: u32) -> Vec<Usage> {
    let request = UsageRequest { prefix: prefix.into(), depth, folders_only: true, ..Default::default() };
    let answer = inspect.usage(request).await.unwrap().into_inner();
    answer.total.into_iter().chain(answer.parts).collect()
}

#[test]
fn usage_history_and_differences_are_those_of_the_record() {
    with_member(|channel, _stop| async move {
        let kv = KvClient::new(channel.clone());
        let mut inspect = InspectClient::new(channel.clone());
        let mut load = Load { kv, record: Record::new(), random: Random::new(29) };
        LeaseClient::new(channel).lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
        for _ in 0..400 {
            load.write(7).await;
        }
        let record = load.record.clone();
        let expected = ["", "/a/", "/a/x/", "/b/"].map(|prefix| counted(&record, prefix));
        assert_eq!(usage(&mut inspect, "", 2).await, expected);

        for (key, versions) in &record {
            let request = HistoryRequest { key: key.clone(), with_values: true, ..Default::default() };
            let answer = inspect.history(request).await.unwrap().into_inner();
            let expected = versions.iter().rev().map(|(revision, pair)| {
                let numbers = pair.clone().unwrap_or_default();
                Version {
                    revision: *revision,
                    time: 0,
                    size: size(key, pair.as_ref()),
                    deleted: pair.is_none(),
                    lease: numbers.lease,
                    version: numbers.version,
                    create_revision: numbers.create_revision,
                    value: numbers.value,
                }
            });
            let found: Vec<Version> =
                answer.versions.iter().map(|version| Version { time: 0, ..version.clone() }).collect();
            assert_eq!(found, expected.collect::<Vec<_>>(), "{key:?}");
        }

        for (from, to) in [(2, 401), (401, 100), (250, 250), (0, 300), (397, 0)] {
            for keys_only in [false, true] {
                let request = DiffRequest {
                    key: "/".into(),
                    range_end: "0".into(),
                    from_revision: from,
                    to_revision: to,
                    keys_only,
                };
                let mut answers = inspect.diff(request).await.unwrap().into_inner();
                let mut found = Vec::new();
                while let Some(answer) = answers.message().await.unwrap() {
                    found.extend(answer.differences);
                }
                let at = |revision| if revision == 0 { i64::MAX } else { revision };
                let shown = |pair: Option<KeyValue>| {
                    pair.map(|pair| if keys_only { KeyValue { value: Bytes::new(), ..pair } } else { pair })
                };
                let differing =
                    record.iter().filter(|(key, _)| key.starts_with(b"/")).filter_map(|(_, all)| {
                        let before = visible(all, at(from));
                        let after = visible(all, at(to));
                        (before != after).then(|| Difference { before: shown(before), after: shown(after) })
                    });
                assert_eq!(found, differing.collect::<Vec<_>>(), "{from} {to}");
            }
        }

        // A compaction takes its time on the disk, and from the sums of old versions.
        load.kv.compact(CompactionRequest { revision: 401, physical: true }).await.unwrap();
        let mut left = record.clone();
        left.retain(|_, versions| {
            let last = versions.pop().unwrap();
            let stays = last.1.is_some() || last.0 == 401;
            *versions = vec![last];
            stays
        });
        assert_eq!(usage(&mut inspect, "/a", 1).await[0], counted(&left, "/a"));
        let old = DiffRequest { key: "/".into(), from_revision: 300, ..Default::default() };
        let refused = inspect.diff(old).await.unwrap().into_inner().message().await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: mvcc: required revision has been compacted");
    });
}

#[test]
fn keys_are_found_by_size_name_and_load() {
    with_member(|channel, _stop| async move {
        let mut kv = KvClient::new(channel.clone());
        let mut inspect = InspectClient::new(channel);
        for (key, size) in
            [("/a/Web", 300), ("/a/db", 200), ("/b/web", 400), ("s:1", 1), ("s:2", 2), ("s:2", 2)]
        {
            kv.put(PutRequest { key: key.into(), value: vec![0; size].into(), ..Default::default() })
                .await
                .unwrap();
        }
        let names = |found: tonic::Response<UsageResponse>| -> Vec<Bytes> {
            found.into_inner().parts.into_iter().map(|part| part.name).collect()
        };
        let largest = LargestRequest { limit: 2, ..Default::default() };
        assert_eq!(names(inspect.largest(largest).await.unwrap()), ["/b/web", "/a/Web"]);
        let children = LargestRequest { children: true, ..Default::default() };
        assert_eq!(names(inspect.largest(children).await.unwrap()), ["/a/", "/b/", "s:"]);
        let search = SearchRequest { text: "wEb".into(), ..Default::default() };
        assert_eq!(names(inspect.search(search).await.unwrap()), ["/a/Web", "/b/web"]);
        let hottest =
            TopRequest { by: TopBy::Key.into(), limit: 1, whole_cluster: true, ..Default::default() };
        // Only the last seconds count.
        let top = loop {
            kv.range(RangeRequest { key: "s:2".into(), ..Default::default() }).await.unwrap();
            let top = inspect.top(hottest.clone()).await.unwrap().into_inner();
            if !top.rows.is_empty() {
                break top;
            }
        };
        assert_eq!((&top.rows[0].key[..], top.rows.len(), top.members), (&b"s:2"[..], 1, 1));
        let members = inspect.members(MembersRequest {}).await.unwrap().into_inner().members;
        assert_eq!(members[0].overview.as_ref().unwrap().keys, 5);
    });
}

#[test]
fn a_secret_is_rendered_masked_for_users_who_may_read_it() {
    use crate::common::users::{Admin, signed, with_users};
    with_users(
        |_| (),
        async |channel| {
            let mut kv = KvClient::new(channel.clone());
            for (key, data) in [("mine", "b2xk"), ("mine", "bmV3"), ("other", "bmV3")] {
                let secret =
                    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {}, "data": {"a": data}});
                let put =
                    PutRequest { key: key.into(), value: secret.to_string().into(), ..Default::default() };
                kv.put(put).await.unwrap();
            }
            let mut users = Admin::of(&channel).await;
            users.add_role("reader", &[("mine", "")]).await;
            users.add_user("ann", "reader").await;
            users.enable().await;
            let token = users.log_in("ann").await;
            let mut inspect = InspectClient::new(channel);
            let mut render = async |request| inspect.render(signed(request, &token)).await;
            let mine = RenderRequest { key: "mine".into(), ..Default::default() };
            let both =
                render(RenderRequest { with_previous: true, ..mine.clone() }).await.unwrap().into_inner();
            assert!(both.has_secrets && both.yaml.contains("a: (hidden, 3 bytes, changed)\n"), "{both:?}");
            assert!(both.previous_yaml.contains("a: (hidden, 3 bytes)\n"), "{both:?}");
            let old =
                render(RenderRequest { revision: 2, show_secrets: true, ..mine }).await.unwrap().into_inner();
            assert!(old.yaml.contains("a: b2xk\n") && old.previous_yaml.is_empty(), "{old:?}");
            let refused =
                render(RenderRequest { key: "other".into(), ..Default::default() }).await.unwrap_err();
            assert_eq!(refused.code(), tonic::Code::PermissionDenied);
        },
    );
}

#[test]
fn a_lock_shows_who_holds_it_and_who_waits() {
    with_member(|channel, _stop| async move {
        let mut leases = LeaseClient::new(channel.clone());
        for id in [0x1a, 0x2b, -3] {
            leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        }
        // With a lease, and yet no lock.
        let put = PutRequest { key: "a/1".into(), lease: 0x1a, ..Default::default() };
        KvClient::new(channel.clone()).put(put).await.unwrap();
        let mut lock = LockClient::new(channel.clone());
        lock.lock(LockRequest { name: "a/job".into(), lease: 0x2b }).await.unwrap();
        let mut waiting = lock.clone();
        let waiting =
            tokio::spawn(
                async move { waiting.lock(LockRequest { name: "a/job".into(), lease: 0x1a }).await },
            );
        let campaign = CampaignRequest { name: "leader".into(), lease: -3, value: "me".into() };
        ElectionClient::new(channel.clone()).campaign(campaign).await.unwrap();

        let mut inspect = InspectClient::new(channel);
        let found = loop {
            let found = inspect.locks(LocksRequest::default()).await.unwrap().into_inner();
            if found.locks.iter().map(|lock| lock.waiters.len()).sum::<usize>() == 3 {
                break found;
            }
            tokio::task::yield_now().await;
        };
        let shown = found.locks.iter().map(|lock| {
            let waiters = lock.waiters.iter().map(|waiter| {
                assert!((300..=600).contains(&waiter.ttl), "{waiter:?}");
                (waiter.lease, waiter.value.as_ref())
            });
            (lock.name.as_ref(), waiters.collect::<Vec<_>>())
        });
        let nobody: &[u8] = b"";
        let expected =
            [(&b"a/job"[..], vec![(0x2b, nobody), (0x1a, nobody)]), (&b"leader"[..], vec![(-3, &b"me"[..])])];
        assert_eq!(shown.collect::<Vec<_>>(), expected);
        let one = inspect.locks(LocksRequest { prefix: "lead".into(), limit: 1 }).await.unwrap().into_inner();
        assert_eq!((one.locks.len(), one.more), (1, false));
        waiting.abort();
    });
}

#[test]
fn a_lock_is_acquired_when_the_last_older_key_goes() {
    with_member(|channel, _stop| async move {
        let mut kv = KvClient::new(channel.clone());
        let mut leases = LeaseClient::new(channel.clone());
        let inspect = InspectClient::new(channel);
        for id in 1..=4 {
            leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
            let put = PutRequest { key: format!("job/{id}").into(), lease: id, ..Default::default() };
            kv.put(put).await.unwrap();
        }
        // The deletions are revisions 6 to 8. A waiter that gives up changes nothing.
        for (deleted, compacted, acquired) in [(2, 0, 2), (1, 0, 7), (4, 0, 7), (0, 6, 7), (0, 8, 0)] {
            let key = format!("job/{deleted}").into();
            kv.delete_range(DeleteRangeRequest { key, ..Default::default() }).await.unwrap();
            if compacted > 0 {
                kv.compact(CompactionRequest { revision: compacted, physical: true }).await.unwrap();
            }
            let locks = inspect.clone().locks(LocksRequest::default()).await.unwrap().into_inner().locks;
            assert_eq!(locks[0].acquired_revision, acquired, "{deleted} {compacted}");
            assert!(locks[0].waiters.iter().all(|waiter| waiter.author.is_some()));
        }
    });
}

#[test]
fn a_revision_is_found_by_its_time() {
    let clock = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
    let began = clock();
    with_member(|channel, _stop| async move {
        let mut inspect = InspectClient::new(channel.clone());
        let put = PutRequest { key: "a".into(), ..Default::default() };
        KvClient::new(channel).put(put).await.unwrap();
        let written = inspect.moment(MomentRequest { revision: 2, time: 0 }).await.unwrap().into_inner();
        let now = clock();
        assert!((began..=now + 1).contains(&written.time), "{written:?} between {began} and {now}");
        let at = inspect.moment(MomentRequest { time: now + 3_600, revision: 0 }).await.unwrap().into_inner();
        assert_eq!(at.revision, 2);
        for (request, words) in [
            (
                MomentRequest { time: 5, revision: 0 },
                "this member does not know which revision was current at 1970",
            ),
            (
                MomentRequest { time: 0, revision: 9 },
                "etcdserver: mvcc: required revision is a future revision",
            ),
            (MomentRequest { time: 5, revision: 2 }, "specify either a time or a revision"),
        ] {
            let refused = inspect.moment(request).await.unwrap_err();
            assert!(refused.message().starts_with(words), "{refused}");
        }
    });
}

#[test]
fn a_member_describes_itself_as_json() {
    with_ports(async |client, _peer, _stop| {
        let call = async |path: &str, body: &str| -> (u16, Value) {
            let (status, text) = ask(client, &format!("POST /v3/{path}"), body).await;
            (status, serde_json::from_str(&text).unwrap_or_else(|_| panic!("{path}: {text}")))
        };
        call("kv/put", r#"{"key":"YS9i","value":"Yw=="}"#).await;
        let (_, overview) = call("inspect/overview", "{}").await;
        assert_eq!((&overview["keys"], &overview["name"]), (&json!("1"), &json!("default")));
        assert_eq!(overview["leader"], overview["header"]["member_id"]);
        // Nothing is wrong with a new member, but perhaps with this machine's disk.
        let advice = overview["advice"].as_array().cloned().unwrap_or_default();
        assert!(advice.iter().all(|one| one.as_str().unwrap().starts_with("The disk ")), "{advice:?}");
        let (_, usage) = call("inspect/usage", r#"{"depth":2}"#).await;
        let size = json!({"keys": "1", "bytes": "14"});
        let [total, folder, key] =
            [json!({}), json!({"name": "YS8="}), json!({"name": "YS9i", "is_key": true})].map(|mut part| {
                part.as_object_mut().unwrap().extend(size.as_object().unwrap().clone());
                part
            });
        assert_eq!((&usage["total"], &usage["parts"]), (&total, &json!([folder, key])));
        let changed = r#"{"key":"YQ==","range_end":"Yg==","from_revision":1}"#;
        let (status, lines) = ask(client, "POST /v3/inspect/diff", changed).await;
        // An answer of unknown length has the lengths of its parts between them.
        let line = lines.lines().find(|line| line.starts_with('{')).unwrap();
        let line: Value = serde_json::from_str(line).unwrap();
        assert_eq!((status, &line["result"]["differences"][0]["after"]["value"]), (200, &json!("Yw==")));
        let (status, refused) = call("inspect/history", "{}").await;
        assert_eq!((status, &refused["message"]), (400, &json!("etcdserver: key is not provided")));
    });
}

#[test]
fn the_log_lists_every_revision_of_a_range_in_pages() {
    use api::cairnpb::LogRequest;
    with_member(|channel, _stop| async move {
        let kv = KvClient::new(channel.clone());
        let mut inspect = InspectClient::new(channel);
        let mut load = Load { kv, record: Record::new(), random: Random::new(3) };
        for _ in 0..200 {
            load.write(0).await;
        }
        load.kv.compact(CompactionRequest { revision: 20, physical: true }).await.unwrap();
        for (prefix, limit, oldest_first) in
            [("", 0, false), ("/a/", 7, false), ("/a/x/", 64, true), ("c", 1, true)]
        {
            // For each revision: the numbers of created, changed and deleted keys, and the checksum.
            let mut expected: BTreeMap<i64, ([i64; 3], api::undo::PlanSum)> = BTreeMap::new();
            for (key, versions) in load.record.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes())) {
                for (revision, pair) in versions.iter().filter(|(revision, _)| *revision > 20) {
                    let (counts, plan) = expected.entry(*revision).or_default();
                    counts[pair.as_ref().map_or(2, |pair| usize::from(pair.version > 1))] += 1;
                    let old =
                        versions.iter().rfind(|(at, _)| at < revision).and_then(|(_, old)| old.as_ref());
                    let [seen, wanted] = [pair.as_ref(), old]
                        .map(|pair| pair.map(|pair| (&pair.value[..], pair.mod_revision)));
                    plan.add(key, seen, wanted);
                }
            }
            let range_end = api::key_range::prefix_end(prefix.as_bytes());
            let mut request =
                LogRequest { key: prefix.into(), range_end, limit, oldest_first, ..Default::default() };
            let mut entries = Vec::new();
            loop {
                let page = inspect.log(request.clone()).await.unwrap().into_inner();
                assert_eq!(page.compact_revision, 20);
                entries.extend(page.entries);
                match page.next_revision {
                    0 => break,
                    next if oldest_first => request.from_revision = next,
                    next => request.to_revision = next,
                }
            }
            if !oldest_first {
                entries.reverse();
            }
            for entry in &entries {
                assert!(entry.prefix.starts_with(prefix.as_bytes()), "{entry:?}");
                assert!(entry.keys.iter().all(|one| one.key.starts_with(&entry.prefix)), "{entry:?}");
            }
            let found = entries
                .iter()
                .map(|entry| (entry.revision, ([entry.created, entry.changed, entry.deleted], entry.plan)));
            let expected =
                expected.into_iter().map(|(revision, (counts, plan))| (revision, (counts, plan.value())));
            assert_eq!(found.collect::<Vec<_>>(), Vec::from_iter(expected), "{prefix}");
        }
        for revision in [i64::MIN, -1, i64::MAX] {
            let request = LogRequest { from_revision: revision, limit: 1, ..Default::default() };
            let page = inspect.log(request).await.unwrap().into_inner();
            assert_eq!(page.entries.len(), usize::from(revision < 0));
        }
    });
}

#[test]
fn the_log_names_the_author_of_each_revision() {
    with_ports(async |client, _peer, _stop| {
        let call = async |agent: &str, path: &str, body: Value| {
            let request = format!("POST /v3/{path}");
            let agent = [("Host", "x"), ("User-Agent", agent)];
            let (status, _, text) =
                crate::common::ask_with(client, &request, &agent, &body.to_string()).await;
            assert_eq!(status, 200, "{text}");
            serde_json::from_str::<Value>(&text).unwrap()
        };
        for lease in [10, 11, 12] {
            call("setup", "lease/grant", json!({"ID": lease, "TTL": 600})).await;
        }
        call("putter", "kv/put", json!({"key": "YQ==", "lease": 10})).await;
        // These change nothing, and their responses have the revision of the put.
        call("bystander", "kv/deleterange", json!({"key": "Yg=="})).await;
        call("bystander", "lease/revoke", json!({"ID": 11})).await;
        call("revoker", "lease/revoke", json!({"ID": 10})).await;
        let held = call("locker", "lock/lock", json!({"name": "bA==", "lease": 12})).await;
        call("unlocker", "lock/unlock", json!({"key": held["key"]})).await;
        let log = call("reader", "inspect/log", json!({"oldest_first": true})).await;
        let entries = log["entries"].as_array().unwrap().iter();
        let seen: Vec<Value> = entries
            .map(|entry| json!([entry["author"]["user_agent"], entry["only_locks"], entry["lease"]]))
            .collect();
        let expected = json!([
            ["putter", null, null],
            ["revoker", null, "10"],
            ["locker", true, null],
            ["unlocker", true, null]
        ]);
        assert_eq!(json!(seen), expected);
        assert_eq!(log["entries"][0]["author"]["address"], "127.0.0.1");
    });
}

/// Numbers that a call could take for lengths and counts are no more than a client's wishes.
#[test]
fn unusual_inspect_requests_get_responses() {
    with_member(|channel, _stop| async move {
        let mut inspect = InspectClient::new(channel.clone());
        let put = PutRequest { key: "a/b/c".into(), ..Default::default() };
        KvClient::new(channel).put(put).await.unwrap();
        let most =
            UsageRequest { depth: u32::MAX, limit: u32::MAX, separator: "/b".into(), ..Default::default() };
        assert_eq!(inspect.usage(most).await.unwrap().into_inner().parts.len(), 2);
        let behind = UsageRequest { prefix: "a".into(), from: "z".into(), ..Default::default() };
        assert_eq!(inspect.usage(behind).await.unwrap().into_inner().parts.len(), 0);
        let future = DiffRequest { key: "a".into(), to_revision: i64::MAX, ..Default::default() };
        let refused = inspect.diff(future).await.unwrap().into_inner().message().await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
        for before in [-1, i64::MIN, i64::MAX] {
            let request = HistoryRequest { key: "a/b/c".into(), before, ..Default::default() };
            assert_eq!(inspect.history(request).await.unwrap().into_inner().versions.len(), 1);
        }
        inspect.overview(OverviewRequest {}).await.unwrap();
    });
}

/// Only the last seconds are counted. If a stall of the machine has pushed calls out of them, another member
/// is tried.
#[test]
fn top_reports_the_load_of_each_client() {
    assert!((0..10).any(|_| top_counts_all_calls()), "the first put was never counted");
}

/// Returns false if the first call was no longer counted in the end.
fn top_counts_all_calls() -> bool {
    let is_complete = &std::cell::Cell::new(false);
    with_member(|channel, _stop| async move {
        let mut kv = KvClient::new(channel.clone());
        for number in 0..10 {
            let key = Bytes::from(format!("/app/{}/{number}", ["x", "y"][usize::from(number % 5 == 0)]));
            kv.put(PutRequest { key: key.clone(), value: "v".into(), ..Default::default() }).await.unwrap();
            kv.range(RangeRequest { key, ..Default::default() }).await.unwrap();
        }
        let all = RangeRequest { key: "/app/x/".into(), range_end: "/app/x0".into(), ..Default::default() };
        kv.range(all).await.unwrap();
        let mut inspect = InspectClient::new(channel);
        let mut top = async |by: TopBy| {
            let request = TopRequest { by: by.into(), ..Default::default() };
            let answer = inspect.top(request).await.unwrap().into_inner();
            assert!(answer.seconds > 0.0 && answer.rows.iter().all(|row| row.error == 0));
            answer.rows
        };
        let of = |row: &TopRow| (row.name.clone(), row.reads, row.writes, row.lists);
        let folders: Vec<_> = top(TopBy::Prefix).await.iter().map(of).collect();
        let clients = top(TopBy::Client).await;
        let methods = top(TopBy::Method).await;
        let Some(puts) = methods.iter().find(|row| row.name == "etcdserverpb.KV/Put" && row.writes >= 10)
        else {
            return;
        };
        is_complete.set(true);
        assert_eq!((puts.reads, puts.writes), (0, 10));
        assert_eq!(folders, [("/app/x/".to_owned(), 8, 8, 1), ("/app/y/".to_owned(), 2, 2, 0)]);
        assert!(clients.len() == 1 && clients[0].name.contains("tonic"), "{clients:?}");
        assert!(inspect.curves(CurvesRequest {}).await.unwrap().into_inner().header.is_some());
    });
    is_complete.get()
}

#[test]
fn top_counts_the_bytes_of_a_transaction_for_their_own_keys() {
    with_member(|channel, _stop| async move {
        let mut kv = KvClient::new(channel.clone());
        let mut inspect = InspectClient::new(channel);
        let txn = |requests: Vec<Operation>| TxnRequest {
            success: requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect(),
            ..Default::default()
        };
        let put = |key: &str, size| {
            let key = key.to_owned().into();
            let value = vec![b'v'; size].into();
            Operation::RequestPut(PutRequest { key, value, ..Default::default() })
        };
        let read = |key: &str| {
            Operation::RequestRange(RangeRequest { key: key.to_owned().into(), ..Default::default() })
        };
        // The records of the second response are read while it is sent.
        for (small, large, size) in [("/a/k", "/b/k", 1_000), ("/c/k", "/d/k", 5_000)] {
            kv.txn(txn(vec![put(small, 1), put(large, size)])).await.unwrap();
            // Only the last seconds are counted, so the read is repeated after a stall.
            let rows = loop {
                kv.txn(txn(vec![read(small), Operation::RequestTxn(txn(vec![read(large)]))])).await.unwrap();
                let request = TopRequest { by: TopBy::Key.into(), ..Default::default() };
                let rows = inspect.top(request).await.unwrap().into_inner().rows;
                if rows.iter().any(|row| row.name == large) {
                    break rows;
                }
            };
            let row = |name| rows.iter().find(|row| row.name == name).unwrap();
            // On a busy machine the write may be too old to count.
            let moved = (row(large).reads + row(large).writes) * size as i64;
            assert!(row(small).bytes < 100 && (moved..moved + 100).contains(&row(large).bytes), "{rows:?}");
        }
    });
}
