//! Watches through the proxy: each client gets every event once and in order, whatever other clients do.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use etcd_client::{Client, CompactionOptions, ConnectOptions, Permission};
use tests::{Cluster, Plan, Proxy, System, resident_bytes, wait_for};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::{Proxied, metric};

/// A stream of watchers.
struct Stream {
    ask: mpsc::UnboundedSender<WatchRequest>,
    answers: Streaming<WatchResponse>,
}

fn of(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), start_revision, ..Default::default() }
}

impl Stream {
    async fn open(channel: &Channel) -> Result<Self> {
        let (ask, asked) = mpsc::unbounded_channel();
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let answers = client.watch(UnboundedReceiverStream::new(asked)).await?.into_inner();
        Ok(Self { ask, answers })
    }

    fn ask(&self, request: RequestUnion) -> Result<()> {
        Ok(self.ask.send(WatchRequest { request_union: Some(request) })?)
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        let answer = tokio::time::timeout(tests::TIMEOUT, self.answers.message()).await;
        answer.context("the proxy says nothing")??.context("the stream has ended")
    }

    /// Creates a watcher. Returns the response.
    async fn create(&mut self, create: WatchCreateRequest) -> Result<WatchResponse> {
        self.ask(RequestUnion::CreateRequest(create))?;
        loop {
            let answer = self.next().await?;
            if answer.created {
                return Ok(answer);
            }
        }
    }

    /// The revisions of the next `count` events.
    async fn revisions(&mut self, count: usize) -> Result<Vec<i64>> {
        let mut found = Vec::new();
        while found.len() < count {
            let answer = self.next().await?;
            ensure!(!answer.canceled, "{answer:?}");
            found.extend(revisions(&answer));
        }
        Ok(found)
    }
}

fn revisions(answer: &WatchResponse) -> Vec<i64> {
    answer.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision)).collect()
}

async fn channel(endpoint: String) -> Result<Channel> {
    Ok(Endpoint::from_shared(endpoint)?.connect().await?)
}

crate::test_with_both!(ten_thousand_equal_watchers_share_one_watch);
async fn ten_thousand_equal_watchers_share_one_watch(system: System) -> Result<()> {
    const STREAMS: usize = 100;
    const EACH: usize = 100;
    let proxied = Proxied::start(system, &[], &[])?;
    let mut streams = Vec::new();
    for number in 0..STREAMS {
        if number % 20 == 0 {
            streams.push((channel(proxied.proxy.endpoint()).await?, Vec::new()));
        }
        let (channel, of_channel) = streams.last_mut().context("a channel")?;
        let stream = Stream::open(channel).await?;
        (0..EACH).try_for_each(|_| stream.ask(RequestUnion::CreateRequest(of("k", 0))))?;
        of_channel.push(stream);
    }
    let mut streams: Vec<Stream> = streams.into_iter().flat_map(|(_, streams)| streams).collect();
    for stream in &mut streams {
        for id in 0..EACH as i64 {
            let answer = stream.next().await?;
            assert!(answer.created && answer.watch_id == id, "{answer:?}");
        }
    }
    let watchers = || metric(proxied.server.client_port(), "/metrics", "etcd_debugging_mvcc_watcher_total");
    wait_for("the cluster has one watcher", async || (watchers().ok()? == 1.0).then_some(())).await?;
    let coalesced = "etcd_grpc_proxy_watchers_coalescing_total";
    let port = proxied.proxy.client_port();
    assert_eq!(metric(port, "/proxy/metrics", coalesced)?, (STREAMS * EACH - 1) as f64);
    let mut client = proxied.proxy.client().await?;
    let revision = client.put("k", "v", None).await?.header().context("a header")?.revision();
    for stream in &mut streams {
        let mut told = [false; EACH];
        for _ in 0..EACH {
            let answer = stream.next().await?;
            assert_eq!(revisions(&answer), [revision]);
            assert!(!std::mem::replace(&mut told[usize::try_from(answer.watch_id)?], true));
        }
    }
    drop(streams);
    wait_for("the cluster has none left", async || (watchers().ok()? == 0.0).then_some(())).await?;
    Ok(())
}

crate::test_with_both!(late_watchers_get_every_event_once);
/// Watchers are created during events for others, from the current revision or from a given one.
async fn late_watchers_get_every_event_once(system: System) -> Result<()> {
    const PUTS: i64 = 600;
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    let first = client.put("k", "0", None).await?.header().context("a header")?.revision();
    let last = first + PUTS;
    let writing = tokio::spawn(async move {
        for number in 0..PUTS {
            client.put("k", number.to_string(), None).await?;
        }
        anyhow::Ok(())
    });
    let mut reader = proxied.proxy.client().await?;
    let mut watchers = Vec::new();
    let channel = channel(proxied.proxy.endpoint()).await?;
    for number in 0..60 {
        let channel = channel.clone();
        let found = reader.get("k", None).await?;
        let current = found.header().context("a header")?.revision();
        watchers.push(tokio::spawn(async move {
            let mut stream = Stream::open(&channel).await?;
            let start = match number % 4 {
                0 => 0,
                1 => current + 1,
                2 => current,
                _ => first,
            };
            let created = stream.create(of("k", start)).await?;
            let told = created.header.context("a header")?.revision;
            ensure!(told >= current, "{told} after {current}");
            let begin = if start == 0 { told + 1 } else { start };
            let expected: Vec<i64> = (begin..=last).collect();
            ensure!(stream.revisions(expected.len()).await? == expected, "from {begin} on");
            Ok(())
        }));
    }
    writing.await??;
    for watcher in watchers {
        watcher.await??;
    }
    Ok(())
}

crate::test_with_both!(a_client_that_does_not_read_delays_no_other_and_loses_nothing);
async fn a_client_that_does_not_read_delays_no_other_and_loses_nothing(system: System) -> Result<()> {
    const PUTS: usize = 200;
    let value = vec![b'x'; 256 << 10];
    let proxied = Proxied::start(system, &["--quota-backend-bytes", "0"], &[])?;
    let mut client = proxied.proxy.client().await?;
    let stalled = channel(proxied.proxy.endpoint()).await?;
    let reading = channel(proxied.proxy.endpoint()).await?;
    let mut stalled = Stream::open(&stalled).await?;
    let mut reading = Stream::open(&reading).await?;
    stalled.create(of("k", 0)).await?;
    reading.create(of("k", 0)).await?;
    let before = resident_bytes(proxied.proxy.pid())?;
    let mut all = Vec::new();
    for _ in 0..PUTS {
        let put = client.put("k", value.clone(), None).await?;
        all.push(put.header().context("a header")?.revision());
        assert_eq!(reading.revisions(1).await?, all[all.len() - 1..]);
    }
    let grown = resident_bytes(proxied.proxy.pid())?.saturating_sub(before) >> 20;
    println!("the proxy grew by {grown} MiB");
    // No metric counts these events. Each put waits for the reader, so scheduling does not change the
    // backlog.
    assert!(grown < 40, "50 MiB have passed, and the proxy grew by {grown} MiB");
    assert_eq!(stalled.revisions(PUTS).await?, all);
    Ok(())
}

crate::test_with_both!(many_clients_that_do_not_read_delay_no_other);
/// Events and snapshots that wait for slow clients must not fill the connection that all clients share.
async fn many_clients_that_do_not_read_delay_no_other(system: System) -> Result<()> {
    const STALLED: usize = 8;
    const PUTS: usize = 20;
    let value = vec![b'x'; 256 << 10];
    let proxied = Proxied::start(system, &["--quota-backend-bytes", "0"], &[])?;
    let mut stalled = Vec::new();
    for number in 0..STALLED {
        let mut stream = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
        stream.create(of(&format!("k{number}"), 0)).await?;
        stalled.push((stream, Vec::new()));
    }
    let mut client = proxied.server.client().await?;
    for _ in 0..PUTS {
        for (number, (_, revisions)) in stalled.iter_mut().enumerate() {
            let put = client.put(format!("k{number}"), value.clone(), None).await?;
            revisions.push(put.header().context("a header")?.revision());
        }
    }
    let are_gone = async || {
        let port = proxied.server.client_port();
        let watchers = metric(port, "/metrics", "etcd_debugging_mvcc_watcher_total").ok()?;
        (watchers == 0.0).then_some(())
    };
    wait_for("the cluster keeps nothing for them", are_gone).await?;
    let mut snapshots = Vec::new();
    for _ in 0..8 {
        let mut client = proxied.proxy.client().await?;
        let begun = tokio::time::timeout(tests::TIMEOUT, client.snapshot()).await;
        snapshots.push(begun.context("others wait")??);
    }
    let mut other = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
    other.create(of("other", 0)).await?;
    let mut client = proxied.proxy.client().await?;
    let put = client.put("other", "v", None);
    let put = tokio::time::timeout(tests::TIMEOUT, put).await.context("others wait")??;
    assert_eq!(other.revisions(1).await?, [put.header().context("a header")?.revision()]);
    for (stream, revisions) in &mut stalled {
        assert_eq!(stream.revisions(PUTS).await?, *revisions);
    }
    Ok(())
}

/// The proxy resumes the watch at another member. Clients do not notice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_survives_its_member() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--unsafe-no-fsync"])).await?;
    let proxy = Proxy::start("grpc-proxy", &cluster.endpoints(&[0, 1, 2]), &[])?;
    let channel = channel(proxy.endpoint()).await?;
    let mut streams = Vec::new();
    for _ in 0..8 {
        let mut stream = Stream::open(&channel).await?;
        stream.create(of("k", 1)).await?;
        streams.push(stream);
    }
    let mut written = Vec::new();
    let mut late = Vec::new();
    for round in 0..3 {
        cluster.kill(round)?;
        // A new watcher while the shared watch may be broken. Its first request may fail.
        let came = wait_for("a new watcher is let in", async || {
            let mut stream = Stream::open(&channel).await.ok()?;
            let begin = stream.create(of("k", 0)).await.ok()?.header?.revision;
            Some((stream, begin))
        });
        late.push(came.await?);
        let mut client = cluster.client(&cluster.others(round)).await?;
        for _ in 0..20 {
            let put =
                wait_for("a write goes through", async || client.put("k", "v", None).await.ok()).await?;
            written.push(put.header().context("a header")?.revision());
        }
        cluster.restart(round).await?;
    }
    let last = *written.last().context("a write")?;
    late.extend(streams.into_iter().map(|stream| (stream, 0)));
    for (stream, begin) in &mut late {
        let mut told = Vec::new();
        while told.last() != Some(&last) {
            told.extend(stream.revisions(1).await?);
        }
        // A write with unknown outcome was repeated, so there may be two events.
        assert!(told.is_sorted_by(|one, next| one < next), "{told:?}");
        let mut due = written.iter().filter(|revision| *revision > begin);
        assert!(due.all(|revision| told.contains(revision)), "{told:?} from {begin} on");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_are_sent_at_once_get_the_responses_of_a_member() -> Result<()> {
    let proxied = Proxied::start(System::Cairn, &[], &[])?;
    for seed in 0..3 {
        let mut responses = Vec::new();
        for endpoint in [proxied.server.endpoint(), proxied.proxy.endpoint()] {
            let mut stream = Stream::open(&channel(endpoint).await?).await?;
            let mut random = testkit::Random::new(seed);
            for _ in 0..200 {
                let create = of(&format!("k{}", random.below(40)), 0);
                let watch_id = random.below(150);
                stream.ask(match random.below(20) {
                    0 => RequestUnion::CancelRequest(WatchCancelRequest { watch_id }),
                    1 => RequestUnion::CreateRequest(WatchCreateRequest { range_end: "a".into(), ..create }),
                    2..8 => RequestUnion::CreateRequest(WatchCreateRequest { watch_id, ..create }),
                    _ => RequestUnion::CreateRequest(create),
                })?;
            }
            const LAST: i64 = 1_000;
            stream
                .ask(RequestUnion::CreateRequest(WatchCreateRequest { watch_id: LAST, ..of("last", 0) }))?;
            let mut received: Vec<(i64, bool, bool, String)> = Vec::new();
            while received.last().is_none_or(|(id, ..)| *id != LAST) {
                let WatchResponse { watch_id, created, canceled, cancel_reason, .. } = stream.next().await?;
                received.push((watch_id, created, canceled, cancel_reason));
            }
            responses.push(received);
        }
        assert_eq!(responses[0], responses[1], "seed {seed}");
    }
    Ok(())
}

crate::test_with_both!(a_compacted_watcher_is_canceled_and_may_resume);
async fn a_compacted_watcher_is_canceled_and_may_resume(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    for _ in 0..10 {
        client.put("k", "v", None).await?;
    }
    client.compact(8, Some(CompactionOptions::new().with_physical())).await?;
    let mut stream = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
    let mut fine = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
    fine.create(of("k", 8)).await?;
    assert_eq!(fine.revisions(4).await?, [8, 9, 10, 11]);
    for _ in 0..2 {
        let id = stream.create(of("k", 3)).await?.watch_id;
        let end = stream.next().await?;
        assert_eq!((end.watch_id, end.canceled, end.compact_revision), (id, true, 8));
        // As clients do after a cancellation.
        let back = stream.create(of("k", end.compact_revision)).await?.watch_id;
        assert_eq!(stream.revisions(4).await?, [8, 9, 10, 11]);
        stream.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: back }))?;
        assert!(stream.next().await?.canceled);
    }
    client.put("k", "v", None).await?;
    assert_eq!(fine.revisions(1).await?, [12]);
    Ok(())
}

crate::test_with_both!(progress_never_precedes_events_and_never_decreases);
/// Kubernetes requests progress ten times a second, and waits for the revision that it has read.
async fn progress_never_precedes_events_and_never_decreases(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    client.put("busy", "v", None).await?;
    let mut stream = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
    stream.create(of("busy", 1)).await?;
    stream.create(of("silent", 0)).await?;
    stream.create(WatchCreateRequest { range_end: "z".into(), ..of("a", 0) }).await?;
    let mut writer = proxied.server.client().await?;
    let writing = tokio::spawn(async move {
        for _ in 0..300 {
            writer.put("busy", "v", None).await?;
        }
        anyhow::Ok(())
    });
    let (mut told, mut events) = (0, BTreeMap::<i64, i64>::new());
    for _ in 0..40 {
        let read = client.get("busy", None).await?.header().context("a header")?.revision();
        stream.ask(RequestUnion::ProgressRequest(WatchProgressRequest {}))?;
        loop {
            let answer = stream.next().await?;
            let revision = answer.header.context("a header")?.revision;
            if answer.watch_id == -1 {
                ensure!(revision >= read && revision >= told, "{revision} after {told}, read {read}");
                told = revision;
                break;
            }
            let seen = revisions(&answer);
            ensure!(seen.iter().all(|revision| *revision > told), "{seen:?} after {told}");
            events.insert(answer.watch_id, *seen.last().context("an event")?);
        }
        ensure!(events.values().all(|revision| *revision <= told), "{events:?} before {told}");
    }
    writing.await??;
    Ok(())
}

crate::test_with_both!(notices_of_progress_come_while_nobody_writes);
/// The cluster tells at regular times that all is well, and clients take silence for a dead connection.
async fn notices_of_progress_come_while_nobody_writes(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &["--watch-progress-notify-interval=1s"], &[])?;
    let mut stream = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
    let create = || WatchCreateRequest { progress_notify: true, ..of("idle", 0) };
    let made = [stream.create(create()).await?.watch_id, stream.create(create()).await?.watch_id];
    let mut told = BTreeMap::<i64, usize>::new();
    while made.iter().any(|id| told.get(id).is_none_or(|times| *times < 2)) {
        let answer = stream.next().await?;
        ensure!(answer.events.is_empty() && !answer.canceled, "{answer:?}");
        *told.entry(answer.watch_id).or_default() += 1;
    }
    Ok(())
}

crate::test_with_both!(a_watch_from_now_works_after_a_restore_to_an_older_revision);
/// A cluster that was restored from a backup may have a lower revision than before.
async fn a_watch_from_now_works_after_a_restore_to_an_older_revision(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    for _ in 0..10 {
        client.put("k", "v", None).await?;
    }
    let stopped = proxied.server.kill()?;
    std::fs::remove_dir_all(stopped.directory())?;
    let server = stopped.start()?;
    let mut stream = Stream::open(&channel(proxied.proxy.endpoint()).await?).await?;
    assert_eq!(stream.create(of("k", 0)).await?.header.context("a header")?.revision, 1);
    server.client().await?.put("k", "v", None).await?;
    assert_eq!(stream.revisions(1).await?, [2]);
    Ok(())
}

/// A watch that requires a leader is canceled without one, and may be created again later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_that_require_a_leader_end_without_one() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections().flags(&["--unsafe-no-fsync"])).await?;
    let proxy = Proxy::start("grpc-proxy", &cluster.endpoints(&[0]), &[])?;
    let channel = channel(proxy.endpoint()).await?;
    let watch = async || {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(of("k", 0))) };
        let asked = tokio_stream::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
        let mut request = tonic::Request::new(asked);
        request.metadata_mut().insert("hasleader", "true".parse()?);
        anyhow::Ok(WatchClient::new(channel.clone()).watch(request).await?.into_inner())
    };
    let mut wants = watch().await?;
    assert!(wants.message().await?.context("an answer")?.created);
    let mut indifferent = Stream::open(&channel).await?;
    indifferent.create(of("k", 0)).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let end = tokio::time::timeout(tests::TIMEOUT, wants.message()).await?.unwrap_err();
    assert_eq!((end.code(), end.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    cluster.restart(1).await?;
    let revision = wait_for("a write goes through", async || {
        let mut client = cluster.client(&[0]).await.ok()?;
        Some(client.put("k", "v", None).await.ok()?.header()?.revision())
    })
    .await?;
    assert_eq!(indifferent.revisions(1).await?, [revision]);
    assert!(watch().await?.message().await?.context("an answer")?.created);
    Ok(())
}

crate::test_with_both!(watches_need_a_valid_token_and_permissions);
/// After its token has expired, a client needs a new one for new watches. Existing watches go on.
async fn watches_need_a_valid_token_and_permissions(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &["--auth-token-ttl", "1"], &[])?;
    let mut client = proxied.proxy.client().await?;
    for user in ["root", "ann", "bob"] {
        client.user_add(user, "pass", None).await?;
        client.role_add(user).await?;
        client.user_grant_role(user, user).await?;
    }
    client.role_grant_permission("ann", Permission::read_write("k")).await?;
    client.auth_enable().await?;
    let user = async |name: &str| {
        let options = ConnectOptions::new().with_user(name, "pass");
        Client::connect([proxied.proxy.endpoint()], Some(options)).await
    };
    // On a busy machine a token may expire before its first use.
    let watch_as = async |name: &str| {
        wait_for("a token is accepted", async || {
            let mut watch = user(name).await.ok()?.watch("k", None).await.ok()?;
            let response = watch.message().await.ok()??;
            (!response.cancel_reason().contains("invalid auth token")).then_some((watch, response))
        })
        .await
    };
    let (first, created) = watch_as("ann").await?;
    assert!(created.created() && !created.canceled(), "{created:?}");
    // The first token must expire, and a check would renew it. A longer pause changes nothing.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let (second, created) = watch_as("ann").await?;
    assert!(created.created() && !created.canceled(), "{created:?}");
    let (_, refusal) = watch_as("bob").await?;
    assert!(refusal.canceled() && refusal.cancel_reason().contains("permission denied"), "{refusal:?}");
    wait_for("a put succeeds", async || user("ann").await.ok()?.put("k", "v", None).await.ok()).await?;
    for mut watch in [first, second] {
        assert_eq!(watch.message().await?.context("an event")?.events().len(), 1);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_permission_cancels_only_its_watcher() -> Result<()> {
    let proxied = Proxied::start(System::Cairn, &["--bcrypt-cost=4"], &[])?;
    let mut client = proxied.proxy.client().await?;
    for user in ["root", "ann"] {
        client.user_add(user, "pass", None).await?;
        client.role_add(user).await?;
        client.user_grant_role(user, user).await?;
    }
    for key in ["lost", "kept"] {
        client.role_grant_permission("ann", Permission::read(key)).await?;
    }
    client.auth_enable().await?;
    let user = async |name| {
        tests::connect_as(Some((name, "pass")), &[proxied.proxy.endpoint()], tests::TIMEOUT).await
    };
    let mut root = user("root").await?;
    let mut stream = user("ann").await?.watch("lost", None).await?;
    stream.watch("kept", None).await?;
    let mut next = async || stream.message().await?.context("the stream has ended");
    let lost = next().await?.watch_id();
    let kept = next().await?.watch_id();
    root.role_revoke_permission("ann", "lost", None).await?;
    let end = next().await?;
    ensure!(
        end.canceled() && end.watch_id() == lost && end.cancel_reason().contains("permission denied"),
        "{end:?}"
    );
    for key in ["lost", "kept"] {
        root.put(key, "v", None).await?;
    }
    let event = next().await?;
    assert_eq!((event.watch_id(), event.events().len()), (kept, 1));
    Ok(())
}
