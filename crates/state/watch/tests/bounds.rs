//! Memory limits, checked by counting the bytes that are alive.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::{Change, Memory};
use api::key_range::KeyRange;
use bytes::Bytes;
use mvcc::Revision;
use watch::{Batch, Chunk, Event, History, HistoryError, Hub, Options, StreamId, WatchRequest};

/// Bytes that are counted until the last reference is dropped.
struct Tracked {
    bytes: Vec<u8>,
    alive: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.alive.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// A store that generates one put of the same size for every revision.
struct Endless {
    size: usize,
    keys: i64,
    alive: Arc<AtomicUsize>,
}

impl Endless {
    fn new(size: usize, keys: i64) -> Endless {
        Endless { size, keys, alive: Arc::default() }
    }

    fn event(&self, revision: i64) -> Event {
        self.alive.fetch_add(self.size, Ordering::Relaxed);
        let bytes = vec![0; self.size];
        let record = Bytes::from_owner(Tracked { bytes, alive: self.alive.clone() });
        let key = Bytes::from(format!("key{}", revision % self.keys));
        let revision = Revision::new(revision, 0);
        Event { tombstone: false, revision, key, version: 2, create_revision: 1, lease: 0, record }
    }

    fn batch(&self, revision: i64) -> Arc<Batch> {
        Arc::new(Batch::new(vec![self.event(revision)]).unwrap())
    }

    fn alive(&self) -> usize {
        self.alive.load(Ordering::Relaxed)
    }
}

impl History for Endless {
    fn events(
        &self,
        from: i64,
        to: i64,
        max_bytes: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Chunk, HistoryError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        for revision in from..=to {
            if bytes > max_bytes {
                return Ok(Chunk { events: events.into(), next: revision });
            }
            let event = self.event(revision);
            if filter(&event.key) {
                bytes += event.record.len();
                events.push(event);
            }
        }
        Ok(Chunk { events: events.into(), next: to + 1 })
    }

    fn previous(&self, events: &watch::Events) -> Result<Box<dyn watch::Previous>, HistoryError> {
        Ok(Box::new(vec![None; events.len()]))
    }

    fn compact_revision(&self) -> i64 {
        0
    }
}

fn drain(hub: &mut Hub, stream: StreamId, history: &dyn History) -> usize {
    let mut events = 0;
    while hub.has_more(stream) {
        events += hub.next(stream, history).unwrap().map_or(0, |frame| frame.events());
    }
    events
}

fn all() -> WatchRequest {
    WatchRequest::new(KeyRange::all())
}

#[test]
fn a_gibibyte_of_events_is_not_kept_for_streams_that_never_read() {
    let store = Endless::new(256 << 10, 1);
    let mut hub = Hub::new(1);
    let stuck = hub.open_stream();
    let reads = hub.open_stream();
    for watcher in 0..100 {
        let request = WatchRequest { prev_kv: watcher % 2 == 0, ..all() };
        hub.create(stuck, request, 1);
    }
    hub.create(reads, all(), 1);
    drain(&mut hub, reads, &store);
    for revision in 2..2 + 4096 {
        hub.publish(&store.batch(revision));
        // The other stream gets every event at once.
        assert_eq!(drain(&mut hub, reads, &store), 1, "revision {revision}");
        let bound = Options::default().stream_bytes + (1 << 20);
        assert!(store.alive() <= bound, "{} bytes alive at revision {revision}", store.alive());
        assert!(hub.counts().pending_bytes <= bound);
    }
    assert_eq!(hub.counts().slow_watchers, 100);
    // The slow stream gets all events when it is read.
    assert_eq!(drain(&mut hub, stuck, &store), 100 * 4096);
    assert_eq!((hub.counts().slow_watchers, hub.counts().pending_bytes, store.alive()), (0, 0, 0));
    // There is room again, so new events are queued.
    hub.publish(&store.batch(4098));
    hub.publish(&store.batch(4099));
    assert_eq!((hub.counts().slow_watchers, hub.counts().pending_events), (0, 202));
}

#[test]
fn many_stuck_streams_share_one_bound() {
    let options = Options { hub_bytes: 4 << 20, ..Options::default() };
    let store = Endless::new(16 << 10, 500);
    let mut hub = Hub::with_options(1, options.clone());
    for stream in 0..500 {
        let id = hub.open_stream();
        let key = Bytes::from(format!("key{stream}"));
        hub.create(id, WatchRequest::new(KeyRange::Key(key)), 1);
    }
    for revision in 2..30_000 {
        hub.publish(&store.batch(revision));
    }
    let bound = options.hub_bytes + 500 * store.size;
    assert!(store.alive() <= bound, "{} bytes alive", store.alive());
    assert_eq!(hub.counts().slow_watchers, 500);
}

#[test]
fn unsynced_watchers_read_history_together() {
    let mut store = Memory::default();
    for n in 0..2_000 {
        store.commit(&[Change::Put(format!("key{}", n % 10), "v".into())]);
    }
    let mut hub = Hub::new(store.revision);
    let stream = hub.open_stream();
    for n in 0..3_000 {
        let key = Bytes::from(format!("key{}", n % 20));
        // Each watcher starts a little later, so the lowest group merges with all others.
        let start_revision = 2 + n % 500;
        hub.create(stream, WatchRequest { start_revision, ..WatchRequest::new(KeyRange::Key(key)) }, 2_001);
    }
    let mut wanted = 0;
    for event in &store.events {
        let key: i64 = std::str::from_utf8(&event.key[3..]).unwrap().parse().unwrap();
        wanted += (0..3_000).filter(|n| n % 20 == key && 2 + n % 500 <= event.revision.main).count();
    }
    assert_eq!(drain(&mut hub, stream, &store), wanted);
    let twice = 2 * store.events.len();
    assert!(store.rows.get() <= twice, "{} rows read for {} events", store.rows.get(), store.events.len());
}

#[test]
fn steps_shrink_where_revisions_are_large() {
    let mut store = Memory::default();
    for n in 0..200 {
        let changes: Vec<Change> = (0..100).map(|k| Change::Put(format!("key{k}"), n.to_string())).collect();
        store.commit(&changes);
    }
    let options = Options { step_rows: 100, ..Options::default() };
    let mut hub = Hub::with_options(store.revision, options);
    let stream = hub.open_stream();
    let nothing = WatchRequest::new(KeyRange::Key(Bytes::from_static(b"nothing")));
    hub.create(stream, WatchRequest { start_revision: 2, ..nothing }, store.revision);
    while store.rows.get() == 0 {
        hub.next(stream, &store).unwrap();
    }
    store.most_rows.set(0);
    drain(&mut hub, stream, &store);
    assert_eq!(store.rows.get(), 200 * 100);
    assert!(store.most_rows.get() <= 200, "{} rows in a step of 100", store.most_rows.get());
}

#[test]
fn a_watcher_far_behind_does_not_delay_a_nearer_one() {
    let mut store = Memory::default();
    for _ in 0..50_000 {
        store.commit(&[Change::Put("far".into(), "v".into())]);
    }
    store.commit(&[Change::Put("near".into(), "v".into())]);
    let mut hub = Hub::new(store.revision);
    let stream = hub.open_stream();
    let watch = |key: &'static str, start_revision| {
        let range = KeyRange::Key(Bytes::from_static(key.as_bytes()));
        WatchRequest { start_revision, ..WatchRequest::new(range) }
    };
    hub.create(stream, watch("far", 2), store.revision);
    hub.create(stream, watch("near", store.revision - 10), store.revision);
    let mut pulls = 0;
    while hub.next(stream, &store).unwrap().is_none_or(|frame| frame.watch_id() != 1 || frame.events() == 0) {
        pulls += 1;
        assert!(pulls < 10, "the near one still waits");
    }
    assert!(store.most_rows.get() <= Options::default().step_rows);
}

#[test]
fn new_events_do_not_keep_a_watcher_from_catching_up() {
    let mut store = Memory::default();
    for _ in 0..5_000 {
        store.commit(&[Change::Put("old".into(), "v".into())]);
    }
    let mut hub = Hub::new(store.revision);
    let stream = hub.open_stream();
    for _ in 0..100 {
        hub.create(stream, WatchRequest::new(KeyRange::Key(Bytes::from_static(b"new"))), store.revision);
    }
    let old =
        WatchRequest { start_revision: 2, ..WatchRequest::new(KeyRange::Key(Bytes::from_static(b"old"))) };
    hub.create(stream, old, store.revision);
    let mut old_events = 0;
    // The queue is never empty: every hundred frames there are a hundred more.
    for _ in 0..10 {
        store.commit(&[Change::Put("new".into(), "v".into())]);
        hub.publish(&Arc::new(store.batch(store.revision, store.revision)));
        for _ in 0..100 {
            let frame = hub.next(stream, &store).unwrap().expect("the line is never empty");
            old_events += if frame.watch_id() == 100 { frame.events() } else { 0 };
        }
    }
    assert_eq!(old_events, 5_000);
}

#[test]
fn requests_of_a_client_that_never_reads_are_bounded() {
    let store = Memory::default();
    let mut hub = Hub::new(1);
    let stream = hub.open_stream();
    let mut asked = 0;
    while !hub.is_backed_up(stream) {
        match asked % 3 {
            0 => hub.create(stream, all(), 1),
            1 => hub.request_progress(stream, 1),
            _ => hub.cancel(stream, asked / 3, 1),
        }
        asked += 1;
        assert!(asked <= 16);
    }
    drain(&mut hub, stream, &store);
    assert!(!hub.is_backed_up(stream));
}

#[test]
fn thousands_of_watchers_are_created_and_canceled_under_writes() {
    let mut store = Memory::default();
    let mut hub = Hub::new(1);
    let stream = hub.open_stream();
    for round in 0..3_000 {
        store.commit(&[Change::Put("a".into(), "v".into())]);
        // The store is one revision ahead of the hub, which a watcher from now on does not include.
        hub.create(stream, WatchRequest::new(KeyRange::Key(Bytes::from_static(b"a"))), store.revision);
        hub.publish(&Arc::new(store.batch(store.revision, store.revision)));
        store.commit(&[Change::Put("a".into(), "v".into())]);
        hub.publish(&Arc::new(store.batch(store.revision, store.revision)));
        let created = hub.next(stream, &store).unwrap().unwrap().to_message();
        assert_eq!((created.created, created.watch_id), (true, round));
        let events = hub.next(stream, &store).unwrap().unwrap().to_message();
        let revisions: Vec<i64> =
            events.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
        assert_eq!(revisions, [created.header.unwrap().revision + 1], "round {round}");
        hub.cancel(stream, round, store.revision);
        assert!(hub.next(stream, &store).unwrap().unwrap().to_message().canceled);
    }
    assert_eq!(hub.counts().watchers, 0);
}

/// Each cancel once scanned all ended watchers, which takes minutes for so many.
#[test]
fn compacted_watchers_are_canceled_without_a_scan_and_get_no_progress() {
    const WATCHERS: i64 = 200_000;
    let mut store = Memory::default();
    for _ in 0..5 {
        store.commit(&[Change::Put("a".into(), "v".into())]);
    }
    store.compact(store.revision);
    let mut hub = Hub::new(store.revision);
    let stream = hub.open_stream();
    let request =
        WatchRequest { start_revision: 2, ..WatchRequest::new(KeyRange::Key(Bytes::from_static(b"a"))) };
    (0..WATCHERS).for_each(|_| hub.create(stream, request.clone(), store.revision));
    let responses = |hub: &mut Hub| std::iter::from_fn(|| hub.next(stream, &store).unwrap()).count() as i64;
    assert_eq!(responses(&mut hub), 2 * WATCHERS, "created, and canceled by the compaction");
    hub.request_progress(stream, store.revision);
    (0..WATCHERS).for_each(|id| hub.cancel(stream, id, store.revision));
    assert_eq!(responses(&mut hub), WATCHERS);
}

#[test]
fn queue_entries_of_stuck_streams_count_against_the_bound() {
    // The least memory of a place.
    const PLACE: usize = 40;
    for (streams, watchers) in [(80, 100), (2_000, 1), (2, 5_000)] {
        let options = Options { hub_bytes: 1 << 20, ..Options::default() };
        let store = Endless::new(10, 1);
        let mut hub = Hub::with_options(1, options.clone());
        for _ in 0..streams {
            let stream = hub.open_stream();
            (0..watchers).for_each(|_| hub.create(stream, all(), 1));
        }
        (2..3_000).for_each(|revision| hub.publish(&store.batch(revision)));
        let counts = hub.counts();
        let all = streams * watchers;
        assert!(counts.pending_events * PLACE <= counts.pending_bytes, "{counts:?}");
        assert!(counts.pending_bytes <= 2 * options.hub_bytes + all * 4 * PLACE, "{counts:?}");
        assert_eq!(counts.slow_watchers, all);
    }
}

#[test]
fn a_quiet_watcher_waits_for_one_response_per_other_watcher() {
    testkit::seeds::each(0..30, |seed| {
        let mut random = testkit::Random::new(seed);
        let mut store = Memory::default();
        let mut hub = Hub::with_options(1, Options { response_events: 8, ..Options::default() });
        let stream = hub.open_stream();
        let busy = 1 + random.below(20) as usize;
        let of = |key: &'static str| WatchRequest::new(KeyRange::Key(key.into()));
        (0..busy).for_each(|_| hub.create(stream, of("busy"), 1));
        hub.create(stream, of("quiet"), 1);
        drain(&mut hub, stream, &store);
        let mut put = |hub: &mut Hub, key: &str| {
            store.commit(&[Change::Put(key.into(), "v".into())]);
            hub.publish(&Arc::new(store.batch(store.revision, store.revision)));
        };
        (0..200).for_each(|_| put(&mut hub, "busy"));
        hub.set_behind(stream, true);
        let history = Memory::default();
        (0..random.below(3 * busy as u64)).for_each(|_| drop(hub.next(stream, &history)));
        hub.create(stream, of("new"), hub.revision());
        put(&mut hub, "new");
        put(&mut hub, "quiet");
        let frames = Vec::from_iter((0..2 * busy + 3).map(|_| hub.next(stream, &history).unwrap().unwrap()));
        assert!(frames[0].to_message().created);
        for id in [busy, busy + 1] {
            assert!(
                frames[1..].iter().any(|frame| frame.watch_id() == id as i64),
                "watcher {id} still waits"
            );
        }
        assert!(frames[1..].iter().all(|frame| frame.watch_id() >= busy as i64 || frame.events() == 8));
    });
}

#[test]
fn watchers_of_different_ranges_share_one_copy_of_a_put() {
    const WATCHERS: usize = 100_000;
    // The most memory of a place in a queue. A copy of the event has ten times as much.
    const PLACE: usize = 200;
    for (streams, is_from_history) in [(1, false), (1, true), (100, false), (100, true)] {
        let store = Endless::new(1_000, 1);
        let mut hub = Hub::new(1);
        let streams = Vec::from_iter((0..streams).map(|_| hub.open_stream()));
        for number in 0..WATCHERS {
            let range = KeyRange::Range { start: "key".into(), end: format!("l{number}").into() };
            hub.create(streams[number % streams.len()], WatchRequest::new(range), 1);
        }
        streams.iter().for_each(|stream| _ = drain(&mut hub, *stream, &store));
        let mut sent = 0;
        if is_from_history {
            hub.skip_to(2);
            for stream in &streams {
                sent += hub.next(*stream, &store).unwrap().unwrap().events();
            }
        } else {
            hub.publish(&store.batch(2));
        }
        let counts = hub.counts();
        assert_eq!((counts.slow_watchers, sent + counts.pending_events), (0, WATCHERS));
        assert!(counts.pending_bytes <= WATCHERS * PLACE, "{counts:?}");
        sent += streams.iter().map(|stream| drain(&mut hub, *stream, &store)).sum::<usize>();
        assert_eq!((sent, hub.counts().pending_bytes, store.alive()), (WATCHERS, 0, 0));
    }
}
