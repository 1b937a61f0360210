//! What `Slow`, `Clients` and `Top` report about the requests and watches of real connections.

use std::net::SocketAddr;
use std::sync::Arc;

use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{
    ClientsRequest, ClientsResponse, Finding, SlowRequest, SlowResponse, TopBy, TopRequest, TopRow,
};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use api::key_range::prefix_end;
use futures_util::stream;
use server::{AccessEntry, AccessLevel, AccessLog};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::common::{ask, with_config, with_ports};

/// A connection with this user agent, whose streams take no more than 64 KiB unread.
async fn connect(address: SocketAddr, agent: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.user_agent(agent).unwrap().initial_stream_window_size(64 << 10).connect().await.unwrap()
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() }
}

fn list(prefix: &'static str) -> RangeRequest {
    RangeRequest { key: prefix.into(), range_end: prefix_end(prefix.as_bytes()), ..RangeRequest::default() }
}

/// One stream with a watcher for each prefix.
async fn watch(channel: Channel, prefixes: Vec<String>) -> Streaming<WatchResponse> {
    let count = prefixes.len();
    let requests = prefixes.into_iter().map(|prefix| {
        let range_end = prefix_end(prefix.as_bytes());
        let create = WatchCreateRequest { key: prefix.into(), range_end, ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    });
    let requests = stream::iter(requests);
    let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    for _ in 0..count {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    responses
}

/// Requests a list of `/big/`. As a stream, its response is taken only when it is asked for.
async fn begin_list(channel: Channel) -> Streaming<RangeResponse> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let codec = api::codec::MessageCodec::<RangeRequest, RangeResponse>::default();
    let path = http::uri::PathAndQuery::from_static(api::Method::Range.path());
    client.server_streaming(tonic::Request::new(list("/big/")), path, codec).await.unwrap().into_inner()
}

/// Repeats `attempt` until it returns a result.
async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let mut polls = tokio::time::interval(std::time::Duration::from_millis(50));
    loop {
        polls.tick().await;
        if let Some(result) = attempt().await {
            return result;
        }
    }
}

async fn clients(channel: &Channel, prefix: &'static str) -> ClientsResponse {
    let request = ClientsRequest { prefix: prefix.into(), ..ClientsRequest::default() };
    InspectClient::new(channel.clone()).clients(request).await.unwrap().into_inner()
}

async fn slow(channel: &Channel) -> SlowResponse {
    let request = SlowRequest { limit: 1_000, ..SlowRequest::default() };
    InspectClient::new(channel.clone()).slow(request).await.unwrap().into_inner()
}

fn finding(response: SlowResponse, cause: &str) -> Option<Finding> {
    response.findings.into_iter().find(|finding| finding.cause == cause)
}

/// The first word of each connection's user agent, with its watches.
fn watch_counts(response: &ClientsResponse) -> Vec<(&str, i64)> {
    let rows = response.connections.iter().map(|connection| {
        let agent = &connection.client.as_ref().unwrap().user_agent;
        (agent.split(' ').next().unwrap(), connection.watch_count)
    });
    rows.collect()
}

#[test]
fn each_connection_is_a_row_with_its_watches_until_it_closes() {
    with_ports(async |address, _, _| {
        let operator = connect(address, "operator").await;
        // More watchers than are visited in one step.
        let many = (0..2_500).map(|number| format!("/jobs/{number}/")).collect();
        let first = watch(connect(address, "app").await, many).await;
        let _second = watch(connect(address, "app").await, vec!["/jobs/".into(), "/other/".into()]).await;

        let all = clients(&operator, "").await;
        assert_eq!(watch_counts(&all), [("app", 2_500), ("app", 2), ("operator", 0)]);
        assert_eq!(
            (all.connection_count, all.watch_count, all.connections[0].watches.len()),
            (3, 2_502, 100)
        );
        assert_ne!(all.connections[0].client, all.connections[1].client, "their ports differ");
        for (prefix, expected) in [
            ("/jobs/17/lock", &[("app", 1), ("app", 1)][..]),
            ("/jobs/17", &[("app", 111), ("app", 1)]),
            ("/other/a", &[("app", 1)]),
            ("/none", &[]),
        ] {
            assert_eq!(watch_counts(&clients(&operator, prefix).await), expected, "{prefix}");
        }
        drop(first);
        eventually(async || (clients(&operator, "").await.connection_count == 2).then_some(())).await;
    });
}

#[test]
fn a_watcher_that_does_not_read_is_named_until_it_has_caught_up() {
    with_ports(async |address, _, _| {
        let operator = connect(address, "operator").await;
        let mut frozen =
            watch(connect(address, "frozen").await, vec!["/quiet/".into(), "/busy/".into()]).await;
        let mut kv = KvClient::new(operator.clone());
        for number in 0..100 {
            kv.put(put(&format!("/busy/{number}"), &"v".repeat(9_000))).await.unwrap();
        }
        let found = eventually(async || finding(slow(&operator).await, "slow-client")).await;
        assert!(found.text.contains("(frozen ") && found.text.contains("its watch on /busy/"), "{found:?}");
        let connection = clients(&operator, "").await.connections.remove(0);
        assert_eq!(connection.client.unwrap().address, found.subject);
        let [busy, quiet] = &connection.watches[..] else { panic!("{:?}", connection.watches) };
        assert!(connection.unread >= 2.0 && (50..100).contains(&busy.behind), "{busy:?}");
        assert_eq!((&busy.key[..], &quiet.key[..], quiet.behind), (&b"/busy/"[..], &b"/quiet/"[..], 0));

        let mut events = 0;
        while events < 100 {
            events += frozen.message().await.unwrap().unwrap().events.len();
        }
        let is_current =
            |all: ClientsResponse| all.connections[0].unread == 0.0 && all.connections[0].lag().0 == 0;
        eventually(async || is_current(clients(&operator, "/busy/").await).then_some(())).await;
    });
}

#[test]
fn large_lists_hot_keys_and_errors_are_named_with_their_clients_and_without_values() {
    with_ports(async |address, _, _| {
        let operator = connect(address, "operator").await;
        let mut kv = KvClient::new(connect(address, "careless").await);
        for number in 0..400 {
            kv.put(put(&format!("/big/{number}"), &"hunter2".repeat(1_200))).await.unwrap();
        }
        let found = eventually(async || {
            kv.range(list("/big/")).await.unwrap();
            finding(slow(&operator).await, "large-lists")
        });
        let text = found.await.text;
        assert!(text.contains("(careless ") && text.contains("lists /big/ without a limit"), "{text}");
        assert!(text.contains(" of 3.2 MiB each at member default"), "{text}");

        let found = eventually(async || {
            let puts = (0..100).map(|_| async { kv.clone().put(put("/counter", "hunter2")).await.unwrap() });
            futures_util::future::join_all(puts).await;
            finding(slow(&operator).await, "hot-key")
        });
        assert_eq!(found.await.subject, "/counter");

        for _ in 0..10 {
            kv.put(PutRequest { lease: 404, ..put("/leased", "hunter2") }).await.unwrap_err();
        }
        let all = slow(&operator).await;
        assert!(!format!("{all:?}").contains("hunter2"));
        let text = finding(all, "errors").unwrap().text;
        assert!(text.contains("requested lease not found") && text.contains("for /leased"), "{text}");
    });
}

#[test]
fn a_list_is_timed_until_it_is_read_or_canceled() {
    with_ports(async |address, _, _| {
        let operator = connect(address, "operator").await;
        let mut kv = KvClient::new(operator.clone());
        for number in 0..200 {
            kv.put(put(&format!("/big/{number}"), &"v".repeat(9_000))).await.unwrap();
        }
        let idle = connect(address, "idle").await;
        let mut taken = begin_list(idle.clone()).await;
        let canceled = begin_list(idle).await;
        let found = eventually(async || finding(slow(&operator).await, "slow-client")).await;
        assert!(found.text.contains("(idle ") && found.text.contains("its responses"), "{found:?}");
        assert_eq!(taken.message().await.unwrap().unwrap().kvs.len(), 200);
        drop(canceled);

        let mut lists = eventually(async || {
            let mut requests = slow(&operator).await.requests;
            requests.retain(|request| request.method == "Range");
            (requests.len() == 2).then_some(requests)
        })
        .await;
        lists.sort_by(|a, b| a.code.cmp(&b.code));
        assert_eq!([&lists[0].code, &lists[1].code], ["Canceled", "OK"]);
        for list in lists {
            let (stage, seconds) = list.stages.unwrap().ranked()[0];
            assert!(stage == "sending" && seconds >= 2.0 && list.key == "/big/", "{list:?}");
        }
    });
}

#[test]
fn a_long_response_is_in_the_access_log_before_it_is_read_and_succeeds_as_json() {
    let (lines, mut logged) = tokio::sync::mpsc::unbounded_channel();
    let write = Arc::new(move |entry: &AccessEntry<'_>| _ = lines.send(entry.method.to_owned()));
    let log = AccessLog { level: AccessLevel::All, write, counts: Arc::default() };
    with_config(
        web::Access::default(),
        true,
        |config, _| config.access_log = Some(log),
        async |address, _, _| {
            let operator = connect(address, "operator").await;
            let mut kv = KvClient::new(operator.clone());
            for number in 0..200 {
                kv.put(put(&format!("/big/{number}"), &"v".repeat(9_000))).await.unwrap();
            }
            let _unread = begin_list(connect(address, "idle").await).await;
            while logged.recv().await.unwrap() != api::Method::Range.path() {}

            // Encoding so much as JSON is slow enough to be listed, except in an optimised build.
            for _ in 0..5 {
                let (status, _) =
                    ask(address, "POST /v3/kv/range", r#"{"key":"L2JpZy8=","range_end":"L2JpZzA="}"#).await;
                assert_eq!(status, 200);
            }
            let requests = slow(&operator).await.requests;
            assert!(requests.iter().all(|request| request.code == "OK"), "{requests:?}");
        },
    );
}

#[test]
fn top_counts_events_errors_and_times_by_key_by_folder_and_for_a_prefix() {
    with_ports(async |address, _, _| {
        let operator = connect(address, "operator").await;
        let mut kv = KvClient::new(operator.clone());
        let mut watchers = watch(connect(address, "watcher").await, vec!["/a/".into(), "/b/x/".into()]).await;
        let top = async |by: TopBy, prefix: &'static str| {
            let request = TopRequest { by: by.into(), prefix: prefix.into(), ..TopRequest::default() };
            let rows = InspectClient::new(operator.clone()).top(request).await.unwrap().into_inner().rows;
            // Only the last seconds count, so the numbers depend on the machine's speed.
            let columns = |row: &TopRow| {
                assert!(row.slowest_microseconds * row.timed >= row.microseconds, "{row:?}");
                let all = [
                    ("writes", row.writes),
                    ("events", row.watches),
                    ("errors", row.failures),
                    ("time", row.microseconds),
                ];
                let used =
                    Vec::from_iter(all.into_iter().filter(|(_, count)| *count > 0).map(|(name, _)| name));
                let name = row.name.trim_start_matches("127.0.0.1 ").split(' ').next().unwrap();
                format!("{name}: {}", used.join(" "))
            };
            let mut rows = Vec::from_iter(rows.iter().map(columns));
            rows.sort();
            rows
        };
        let cases = [
            (
                TopBy::Key,
                "",
                &["/a/1: writes events time", "/b/x/1: writes events time", "/b/y: writes errors time"][..],
            ),
            (
                TopBy::Prefix,
                "",
                &["/a/: writes events time", "/b/: writes errors time", "/b/x/: writes events time"],
            ),
            (TopBy::Key, "/a", &["/a/1: writes events time"]),
            (TopBy::Client, "/b/", &["operator: writes errors time", "watcher: events"]),
            (TopBy::Client, "/b/y", &["operator: writes errors time"]),
        ];
        for (by, prefix, expected) in cases {
            let mut rows = Vec::new();
            // The first request for a prefix that is no folder begins its count, and a stall can outlast the
            // counts.
            for _ in 0..10 {
                for key in ["/a/1", "/b/x/1"] {
                    kv.put(put(key, &"v".repeat(5_000))).await.unwrap();
                    watchers.message().await.unwrap();
                }
                kv.put(PutRequest { lease: 404, ..put("/b/y", "") }).await.unwrap_err();
                rows = top(by, prefix).await;
                if rows == expected {
                    break;
                }
            }
            assert_eq!(rows, expected, "{by:?} of {prefix:?}");
        }
    });
}
