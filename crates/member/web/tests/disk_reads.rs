//! A request whose rows are in no cache waits for a thread that may read the disk. Other clients of its shard
//! are served meanwhile.

use std::time::Duration;

use admission::{Class, Client, Connection, Resource};
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::range_request::SortTarget;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::*;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use server::Member;
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};
use web::Access;

use crate::common::with_running;

const KINDS: [&str; 11] = [
    "get",
    "list",
    "sorted list",
    "stream",
    "two lists",
    "comparison",
    "put",
    "deletion",
    "history",
    "history with previous values",
    "event with its previous value",
];

/// The number of keys of a case. A stream's first chunk has ten.
const KEYS: usize = 12;

/// Keys that only one request reads.
struct Case {
    channel: Channel,
    prefix: String,
    length: usize,
    /// The revision of the first key.
    first: i64,
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

impl Case {
    fn key(&self, number: usize) -> Bytes {
        format!("{}/{number:02}", self.prefix).into()
    }

    fn value(&self, number: usize) -> Bytes {
        vec![number as u8; self.length].into()
    }

    fn range(&self, from: usize, to: usize) -> RangeRequest {
        RangeRequest { key: self.key(from), range_end: self.key(to), ..RangeRequest::default() }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    async fn put(&self, number: usize, value: Bytes, prev_kv: bool) -> PutResponse {
        let put = PutRequest { key: self.key(number), value, prev_kv, ..PutRequest::default() };
        self.kv().put(put).await.unwrap().into_inner()
    }

    /// The first `count` values from `start_revision` on, or the previous ones after new puts.
    async fn watch(&self, start_revision: i64, prev_kv: bool, count: usize) -> Vec<KeyValue> {
        let key = self.key(0);
        let range_end = self.key(KEYS);
        let create =
            WatchCreateRequest { key, range_end, start_revision, prev_kv, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.channel.clone());
        let mut responses = client.watch(tokio_stream::iter([request])).await.unwrap().into_inner();
        assert!(responses.next().await.unwrap().unwrap().created);
        for number in (0..count).filter(|_| prev_kv) {
            self.put(number, Bytes::new(), false).await;
        }
        let mut found = Vec::new();
        while found.len() < count {
            let events = responses.next().await.unwrap().unwrap().events.into_iter();
            found.extend(events.filter_map(|event| if prev_kv { event.prev_kv } else { event.kv }));
        }
        found
    }

    /// Returns pairs from the first key on, and their expected number.
    async fn ask(&self, kind: &str) -> (Vec<KeyValue>, usize) {
        let mut kv = self.kv();
        let all = self.range(0, KEYS);
        let lists = |response: tonic::Response<TxnResponse>| {
            Vec::from_iter(response.into_inner().responses.into_iter().flat_map(|op| match op.response {
                Some(Response::ResponseRange(range)) => range.kvs,
                other => panic!("{other:?}"),
            }))
        };
        match kind {
            "get" => {
                (kv.range(RangeRequest { range_end: Bytes::new(), ..all }).await.unwrap().into_inner().kvs, 1)
            }
            "list" => (kv.range(all).await.unwrap().into_inner().kvs, KEYS),
            "sorted list" => {
                let sorted = RangeRequest { sort_target: SortTarget::Value.into(), ..all };
                (kv.range(sorted).await.unwrap().into_inner().kvs, KEYS)
            }
            "stream" => {
                let chunks: Vec<_> = kv.range_stream(all).await.unwrap().into_inner().collect().await;
                (
                    chunks.into_iter().flat_map(|chunk| chunk.unwrap().range_response.unwrap().kvs).collect(),
                    KEYS,
                )
            }
            "two lists" => {
                // The first is in the write buffer.
                self.put(0, self.value(0), false).await;
                let success =
                    [self.range(0, 1), self.range(1, KEYS)].map(Request::RequestRange).map(op).into();
                (lists(kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap()), KEYS)
            }
            "comparison" => {
                let target = CompareTarget::Value.into();
                let target_union = Some(TargetUnion::Value(self.value(1)));
                let compare = vec![Compare { key: self.key(1), target, target_union, ..Compare::default() }];
                let success = vec![op(Request::RequestRange(self.range(0, 1)))];
                (lists(kv.txn(TxnRequest { compare, success, failure: Vec::new() }).await.unwrap()), 1)
            }
            "put" => (Vec::from_iter(self.put(0, Bytes::new(), true).await.prev_kv), 1),
            "deletion" => {
                let delete = DeleteRangeRequest { key: all.key, range_end: all.range_end, prev_kv: true };
                (kv.delete_range(delete).await.unwrap().into_inner().prev_kvs, KEYS)
            }
            "history" => (self.watch(self.first, false, KEYS).await, KEYS),
            "history with previous values" => (self.watch(self.first, true, KEYS).await, KEYS),
            "event with its previous value" => (self.watch(0, true, 2).await, 2),
            _ => unreachable!("{kind}"),
        }
    }
}

/// Runs a request while all threads for the disk are taken, until it waits for one.
async fn beside_a_busy_disk(member: &Member, case: &Case, kind: &str) -> (Vec<KeyValue>, usize) {
    let budget = member.memory().budget();
    let client =
        Client { connection: Connection::new(String::new()), user: String::new(), class: Class::Normal };
    let threads = Vec::from_iter(std::iter::from_fn(|| budget.try_reserve(Resource::DiskReads, &client, 1)));
    let _reads = Vec::from_iter((0..=threads.len()).map(|_| budget.count_disk_read()));
    let meanwhile = async {
        while budget.usage(Resource::DiskReads).waiting == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        case.put(KEYS, "short".into(), false).await;
        assert_eq!(case.kv().range(case.range(KEYS, KEYS + 1)).await.unwrap().into_inner().count, 1);
    };
    let mut request = std::pin::pin!(case.ask(kind));
    tokio::select! {
        _ = &mut request => panic!("{kind} of {} bytes has read the disk on its shard", case.length),
        () = meanwhile => drop(threads),
    }
    request.await
}

#[test]
fn each_kind_of_read_waits_for_the_disk_on_another_thread() {
    let change = |config: &mut server::Config, _| (config.shards, config.max_request_bytes) = (1, 1 << 20);
    with_running(
        Access::default(),
        false,
        change,
        || (),
        async |running| {
            let channel =
                Endpoint::from_shared(format!("http://{}", running.client)).unwrap().connect().await.unwrap();
            // Responses of one part, of several, and of more than a mebibyte.
            for (length, kind) in
                [600, 30_000, 100_000].into_iter().flat_map(|length| KINDS.map(|kind| (length, kind)))
            {
                let prefix = format!("{kind} {length}");
                let first = running.member.store().current_revision() + 1;
                // Sorting longer values is a long read, which has another thread in any case.
                let length = if kind == "sorted list" { length.min(10_000) } else { length };
                let case = Case { channel: channel.clone(), prefix, length, first };
                for number in 0..KEYS {
                    case.put(number, case.value(number), false).await;
                }
                while running.member.backend().buffered_bytes() > 0 {
                    running.member.backend().flush_all().unwrap();
                }
                let (found, count) = beside_a_busy_disk(&running.member, &case, kind).await;
                let expected = (0..count).map(|number| (case.key(number), case.value(number)));
                assert!(
                    found.into_iter().map(|pair| (pair.key, pair.value)).eq(expected),
                    "{kind} of {length} bytes"
                );
            }
        },
    );
}
