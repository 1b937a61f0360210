//! Compares a hub over `mvcc::Store` with one over a simple model: the same calls give the same bytes.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{Change, Memory};
use api::etcdserverpb::WatchResponse;
use api::key_range::KeyRange;
use backend::{Backend, Seal, Storage, Target};
use bytes::Bytes;
use mvcc::{Prepared, ProgressState, Store, Writer};
use testkit::Random;
use watch::{Batch, Filters, Frame, Hub, Options, StreamId, WatchRequest};

/// A store and its model.
struct State {
    model: Memory,
    store: Store,
    writer: Writer,
    backend: Backend,
    index: u64,
}

impl State {
    fn new(path: std::path::PathBuf) -> State {
        let backend = Backend::open(Storage::File(path), backend::Options::default()).unwrap();
        let (store, writer, _) = Store::open(backend.clone()).unwrap();
        State { model: Memory::default(), store, writer, backend, index: 0 }
    }

    fn commit(&mut self, changes: &[Change]) {
        let expected = self.model.commit(changes);
        let mut txn = self.writer.begin();
        for change in changes {
            match change {
                Change::Put(key, value) => {
                    txn.put(key.clone().into(), value.clone().into(), 0);
                }
                Change::Delete(key) => {
                    txn.delete_range(&KeyRange::Key(key.clone().into()), |_, _| ());
                }
            }
        }
        let committed = txn.commit().unwrap();
        assert_eq!(committed.revision, self.model.revision);
        let records = committed.events.iter().map(|event| event.record.clone());
        assert!(records.eq(expected.iter().map(|event| event.record.clone())));
        self.seal(Vec::new());
    }

    fn seal(&mut self, ops: Vec<backend::TableOp>) {
        self.index += 1;
        self.backend.seal(Seal { index: self.index, term: 1, ops, ..Seal::default() });
    }

    fn compact(&mut self, revision: i64) {
        if let Ok(op) = self.writer.schedule_compaction(revision) {
            self.seal(vec![op]);
            self.model.compact(revision);
            while self.store.compact_step(3).unwrap().state == ProgressState::More {}
        }
    }

    /// Installs this state on `other`, which has applied less.
    fn install_on(&mut self, other: &mut State) {
        let export = self.backend.export().unwrap();
        let body = export.write_to(Cursor::new(Vec::new())).unwrap();
        let incoming = other.backend.receive(body, export.consistent().clone(), Target::Beside).unwrap();
        other.writer.install(Prepared::new(incoming).unwrap()).unwrap();
        (other.model, other.index) = (self.model.clone(), self.index);
    }
}

/// A member with two hubs, one over the model and one over the store, and another member that is sometimes
/// ahead.
struct Pair {
    here: State,
    ahead: State,
    hubs: [Hub; 2],
    installs: usize,
}

impl Pair {
    fn new(folder: &std::path::Path, seed: u64) -> Pair {
        let state = |name: &str| State::new(folder.join(format!("{seed}.{name}")));
        let here = state("here");
        let ahead = state("ahead");
        // High limits on bytes and no use of the index, since the store and the model would stop at different
        // events.
        let options = Options {
            stream_bytes: 1_500,
            step_rows: 5,
            step_keys: 0,
            response_events: 20,
            ..Options::default()
        };
        let hubs = [(); 2].map(|()| Hub::with_options(here.store.current_revision(), options.clone()));
        Pair { here, ahead, hubs, installs: 0 }
    }

    fn commit(&mut self, changes: &[Change]) {
        self.here.commit(changes);
        self.ahead.commit(changes);
    }

    fn compact(&mut self, revision: i64) {
        self.here.compact(revision);
        self.ahead.compact(revision);
    }

    /// The other member applies more entries; then its state is installed here.
    fn install(&mut self, rng: &mut Random, step: u64) {
        for at in 0..1 + rng.below(12) {
            self.ahead.commit(&[change(rng, step * 100 + at), Change::Put("z".into(), String::new())]);
        }
        if rng.one_in(10) {
            let revision = self.ahead.model.revision - rng.below(60) as i64;
            self.ahead.compact(revision);
        }
        self.ahead.install_on(&mut self.here);
        self.installs += 1;
        // The hub learns of this later and may get requests in between.
        let revision = self.here.model.revision;
        if rng.one_in(2) {
            self.both(|hub| hub.skip_to(revision));
        }
    }

    fn both(&mut self, call: impl Fn(&mut Hub)) {
        self.hubs.iter_mut().for_each(call);
    }

    fn pull(&mut self, stream: StreamId) -> Option<Frame> {
        let [a, b] = &mut self.hubs;
        let of_model = a.next(stream, &self.here.model).unwrap();
        let of_store = b.next(stream, &self.here.store).unwrap();
        let shown = |frame: &Option<Frame>| frame.as_ref().map(Frame::to_message);
        assert_eq!(shown(&of_model), shown(&of_store));
        assert_eq!(a.has_more(stream), b.has_more(stream));
        of_store
    }
}

fn change(rng: &mut Random, step: u64) -> Change {
    let key = ["a", "b", "c"][rng.below(3) as usize].to_string();
    if rng.one_in(4) { Change::Delete(key) } else { Change::Put(key, step.to_string()) }
}

fn request(rng: &mut Random, current: i64) -> WatchRequest {
    let keys = ["a", "b", "c"];
    let key = |rng: &mut Random| Bytes::from(keys[rng.below(3) as usize]);
    let range = match rng.below(3) {
        0 => KeyRange::From(key(rng)),
        1 => KeyRange::prefix(&key(rng)),
        _ => KeyRange::Key(key(rng)),
    };
    WatchRequest {
        start_revision: if rng.one_in(4) { 0 } else { 1 + rng.below(current as u64 + 2) as i64 },
        filters: Filters { no_put: rng.one_in(6), no_delete: rng.one_in(6) },
        prev_kv: rng.one_in(2),
        ..WatchRequest::new(range)
    }
}

/// The state of a client, which checks every response.
struct Client {
    start: i64,
    range: KeyRange,
    filters: Filters,
    /// It has received all events below this revision.
    next: i64,
    /// Whether the creation was confirmed.
    created: bool,
}

impl Client {
    fn take(&mut self, response: &WatchResponse, record_at: &Memory) {
        if response.canceled {
            assert!(self.next < response.compact_revision, "canceled without need: {response:?}");
            return;
        }
        let revision = response.header.as_ref().unwrap().revision;
        if response.created || !self.created {
            self.created |= response.created;
            return;
        }
        if response.events.is_empty() {
            assert!(revision >= self.start - 1, "progress below the start");
            return self.reach(revision, record_at, 0);
        }
        let told = response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision);
        assert!(told.clone().all(|at| at >= self.next), "back to {told:?} from {}", self.next);
        self.reach(revision, record_at, response.events.len());
    }

    /// Checks that all events up to `revision` were sent, and their number.
    fn reach(&mut self, revision: i64, record_at: &Memory, events: usize) {
        let missed = record_at.events.iter().filter(|event| {
            (self.next..=revision).contains(&event.revision.main)
                && self.range.contains(&event.key)
                && !(if event.tombstone { self.filters.no_delete } else { self.filters.no_put })
        });
        assert_eq!(missed.count(), events, "from {} to {revision}", self.next);
        self.next = self.next.max(revision + 1);
    }
}

#[test]
fn the_store_and_the_model_give_the_same_events() {
    let folder = tempfile::tempdir().unwrap();
    let mut events = 0;
    let mut installs = 0;
    let mut ended = 0;
    let sample = testkit::seeds::each(0..16, |seed| {
        let mut rng = Random::new(seed);
        let mut pair = Pair::new(folder.path(), seed);
        let streams: Vec<StreamId> = (0..2).map(|_| pair.hubs.each_mut().map(Hub::open_stream)[0]).collect();
        let mut clients: BTreeMap<(StreamId, i64), Client> = BTreeMap::new();
        let mut next_id = 1;
        for step in 0..800 {
            let stream = streams[rng.below(2) as usize];
            let current = pair.here.model.revision;
            match rng.below(20) {
                0..8 => {
                    let change = change(&mut rng, step);
                    pair.commit(&[change, Change::Put("z".into(), String::new())]);
                }
                8..12 if current > pair.hubs[0].revision() => {
                    let batch: Arc<Batch> =
                        Arc::new(pair.here.model.batch(pair.hubs[0].revision() + 1, current));
                    pair.both(|hub| hub.publish(&batch));
                }
                12..14 => {
                    let request = WatchRequest { watch_id: next_id, ..request(&mut rng, current) };
                    next_id += 1;
                    let start =
                        if request.start_revision == 0 { current + 1 } else { request.start_revision };
                    let range = request.range.clone();
                    let filters = request.filters;
                    clients.insert(
                        (stream, request.watch_id),
                        Client { start, range, filters, next: start, created: false },
                    );
                    pair.both(|hub| hub.create(stream, request.clone(), current));
                }
                14 => pair.both(|hub| hub.request_progress(stream, current)),
                15 if rng.one_in(9) => pair.compact(current - rng.below(90) as i64),
                15 if rng.one_in(2) => pair.install(&mut rng, step),
                16 if rng.one_in(2) => {
                    pair.here.backend.flush().unwrap();
                }
                17 => pair.both(|hub| hub.tick(Duration::from_secs(step * 100))),
                _ => events += take(&mut pair, stream, &mut clients, &mut ended),
            }
        }
        let current = pair.here.model.revision;
        pair.both(|hub| hub.skip_to(current));
        for stream in streams {
            while pair.hubs[0].has_more(stream) {
                events += take(&mut pair, stream, &mut clients, &mut ended);
            }
        }
        for client in clients.values_mut() {
            client.reach(current, &pair.here.model, 0);
        }
        installs += pair.installs;
    });
    sample.reached("events", events as u64, 4_000);
    sample.reached("installed snapshots", installs as u64, 150);
    sample.reached("compacted watchers", ended as u64, 30);
}

/// Checks the next response, and returns its number of events.
fn take(
    pair: &mut Pair,
    stream: StreamId,
    clients: &mut BTreeMap<(StreamId, i64), Client>,
    ended: &mut usize,
) -> usize {
    let Some(frame) = pair.pull(stream) else { return 0 };
    let response = frame.to_message();
    let record_at = &pair.here.model;
    if response.watch_id < 0 {
        for (_, client) in clients.iter_mut().filter(|((of, _), _)| *of == stream) {
            client.take(&response, record_at);
        }
    } else {
        let key = (stream, response.watch_id);
        clients.get_mut(&key).unwrap().take(&response, record_at);
        if response.canceled {
            clients.remove(&key);
            *ended += 1;
        }
    }
    frame.events()
}

/// gRPC clients accept 4 MiB by default, and fail at each attempt on a longer response that need not be so
/// long.
#[test]
fn previous_values_count_for_the_size_of_a_response_and_survive_a_compaction() {
    const VALUE: usize = 200_000;
    let folder = tempfile::tempdir().unwrap();
    let mut pair = State::new(folder.path().join("db"));
    let keys: Vec<String> = (0..20).map(|number| format!("k{number:02}")).collect();
    for key in &keys {
        pair.commit(&[Change::Put(key.clone(), "v".repeat(VALUE))]);
    }
    let start_revision = pair.store.current_revision() + 1;
    for key in &keys {
        pair.commit(&[Change::Delete(key.clone())]);
    }
    let mut hub = Hub::new(pair.store.current_revision());
    let stream = hub.open_stream();
    let create = api::etcdserverpb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    hub.create(stream, WatchRequest::from_message(&create), 0);
    let frames: Vec<_> = std::iter::from_fn(|| hub.next(stream, &pair.store).unwrap()).collect();
    pair.compact(pair.store.current_revision());
    let mut deleted = Vec::new();
    for frame in frames {
        assert!(frame.encoded_len() <= (1 << 20) + 100, "a response of {} bytes", frame.encoded_len());
        let pieces: Vec<Bytes> = frame.clone().into_pieces().map(Result::unwrap).collect();
        assert!(pieces.iter().all(|piece| piece.len() < 2 * VALUE));
        assert_eq!((pieces.concat().len(), pieces.concat().into()), (frame.encoded_len(), frame.to_bytes()));
        let previous = frame.to_message().events.into_iter().map(|event| event.prev_kv.unwrap());
        deleted.extend(previous.map(|kv| (kv.key, kv.value.len())));
    }
    assert_eq!(deleted, keys.into_iter().map(|key| (Bytes::from(key), VALUE)).collect::<Vec<_>>());
}

#[test]
fn packed_deletions_give_the_same_responses_as_single_events() {
    const KEYS: usize = 2_500;
    let folder = tempfile::tempdir().unwrap();
    let mut state = State::new(folder.path().join("db"));
    let key = |number: usize| format!("k{number:04}");
    state.commit(&(0..KEYS).map(|number| Change::Put(key(number), "old".into())).collect::<Vec<_>>());
    let mut txn = state.writer.begin();
    txn.put("a".into(), "before".into(), 0);
    txn.delete_range(&KeyRange::prefix(&"k".into()), |_, _| ());
    txn.put(key(7).into(), "after".into(), 0);
    let packed = txn.commit().unwrap().events;
    let listed: Vec<watch::Event> = packed.iter().map(std::borrow::Cow::into_owned).collect();
    assert_eq!((packed.listed().len(), listed.len()), (2, KEYS + 2));

    let range = |start, end| KeyRange::range(key(start).into(), key(end).into());
    let ranges = [
        KeyRange::all(),
        range(5, 2_000),
        range(3, 9),
        KeyRange::Key(key(KEYS - 1).into()),
        range(KEYS, 9_999),
    ];
    // Without events, the watchers read history. With many others, each key is looked up.
    let responses = |events: Option<watch::Events>, others: usize| {
        let mut hub = Hub::with_options(2, Options { fragment_bytes: 9_000, ..Options::default() });
        let stream = hub.open_stream();
        let idle = hub.open_stream();
        (0..others)
            .for_each(|at| hub.create(idle, WatchRequest::new(KeyRange::Key(format!("z{at}").into())), 2));
        for (range, kind) in ranges.iter().flat_map(|range| (0..4).map(move |kind| (range.clone(), kind))) {
            let filters = Filters { no_delete: kind == 3, ..Filters::default() };
            hub.create(
                stream,
                WatchRequest { prev_kv: kind == 1, fragment: kind == 2, filters, ..WatchRequest::new(range) },
                2,
            );
        }
        match events {
            Some(events) => hub.publish(&Arc::new(Batch::new(events).unwrap())),
            None => hub.skip_to(3),
        }
        let mut responses: BTreeMap<i64, Vec<Bytes>> = BTreeMap::new();
        while let Some(frame) = hub.next(stream, &state.store).unwrap() {
            assert_eq!(frame.to_bytes().len(), frame.encoded_len());
            responses.entry(frame.watch_id()).or_default().push(frame.to_bytes());
        }
        assert_eq!(hub.counts().pending_bytes, 0);
        responses
    };
    let expected = responses(Some(listed.into()), 0);
    assert!(expected[&2].len() > 4, "fragments");
    assert!(responses(Some(packed.clone()), 0) == expected);
    assert!(responses(Some(packed), 400) == expected);
    assert!(responses(None, 0) == expected);
}

/// Short puts, a long value, a long deletion, and short puts again.
fn with_long_revisions(folder: &std::path::Path) -> State {
    let mut state = State::new(folder.join("db"));
    let short =
        |state: &mut State| (0..20).for_each(|at| state.commit(&[Change::Put("a".into(), at.to_string())]));
    short(&mut state);
    state.commit(&[Change::Put("a".into(), "short".into()), Change::Put("b".into(), "v".repeat(100_000))]);
    let mut txn = state.writer.begin();
    (0..9_000).for_each(|at| _ = txn.put(format!("k{at:04}").into(), "old".into(), 0));
    txn.commit();
    let mut txn = state.writer.begin();
    txn.delete_range(&KeyRange::prefix(&"k".into()), |_, _| ());
    txn.put("a".into(), "beside".into(), 0);
    txn.commit();
    let mut txn = state.writer.begin();
    txn.put("a".into(), "last".into(), 0);
    txn.commit();
    state
}

#[test]
fn limited_steps_leave_long_revisions_to_the_caller_and_give_the_same_events() {
    let folder = tempfile::tempdir().unwrap();
    let store = with_long_revisions(folder.path()).store;
    // Returns the events of each watcher, and the memory of each long revision.
    let replay_with = |ranges: &[KeyRange], limit: Option<usize>, step_keys: usize| {
        let mut hub =
            Hub::with_options(store.current_revision(), Options { step_keys, ..Options::default() });
        let stream = hub.open_stream();
        limit.into_iter().for_each(|limit| hub.limit_steps(stream, limit));
        for (start_revision, range) in (2..).step_by(7).zip(ranges) {
            hub.create(
                stream,
                WatchRequest { start_revision, prev_kv: true, ..WatchRequest::new(range.clone()) },
                0,
            );
        }
        let (mut events, mut long_ones) = (BTreeMap::<i64, Vec<_>>::new(), Vec::new());
        while hub.has_more(stream) {
            let mut room = limit.unwrap_or(usize::MAX);
            if let Some(long) = hub.is_catch_up_due(stream).then(|| hub.take_deferred_step(stream)).flatten()
            {
                room = long.measure(&store).unwrap().memory;
                long_ones.push(room);
                hub.supply(stream, &long, &long.read(&store).unwrap().unwrap());
            } else if let Some(frame) = hub.next(stream, &store).unwrap() {
                events.entry(frame.watch_id()).or_default().extend(frame.to_message().events);
            }
            assert!(
                ranges.len() > 1 || hub.counts().pending_bytes / 2 <= room,
                "{:?} of {room}",
                hub.counts()
            );
        }
        (events, long_ones)
    };
    let replay = |ranges: &[KeyRange], limit| replay_with(ranges, limit, Options::default().step_keys);
    let a = KeyRange::Key("a".into());
    let k = KeyRange::Key("k0007".into());
    for ranges in [&[KeyRange::all()][..], &[a.clone(), k, KeyRange::Key("b".into())]] {
        let expected = replay_with(ranges, None, 0).0;
        for limit in [1, 10_000] {
            assert!(replay(ranges, Some(limit)).0 == expected, "{limit}");
        }
    }
    let long_ones = replay(&[KeyRange::all()], Some(10_000)).1;
    assert!(matches!(long_ones[..], [100_000..110_000, _, 200_000..1_000_000]), "{long_ones:?}");
    // A step does not visit 9,000 rows, even if it keeps few of them. Only those need memory.
    let quiet = [a];
    let (events, long_ones) = replay_with(&quiet, Some(10_000), 0);
    assert!(matches!(long_ones[..], [0, 1..1_000]), "{long_ones:?}");
    // With the index, it never meets them.
    assert!(replay(&quiet, Some(10_000)) == (events, Vec::new()));
}

#[test]
fn a_long_revision_that_is_compacted_while_it_waits_cancels_its_watchers() {
    let folder = tempfile::tempdir().unwrap();
    let mut state = with_long_revisions(folder.path());
    let current = state.store.current_revision();
    let mut hub = Hub::new(current);
    let stream = hub.open_stream();
    hub.limit_steps(stream, 1);
    hub.create(stream, WatchRequest { start_revision: 2, ..WatchRequest::new(KeyRange::all()) }, current);
    assert!(hub.next(stream, &state.store).unwrap().unwrap().to_message().created);
    assert!(hub.next(stream, &state.store).unwrap().is_none());
    let long = hub.take_deferred_step(stream).unwrap();
    state.compact(10);
    assert_eq!(long.measure(&state.store).unwrap().memory, 0);
    assert!(long.read(&state.store).unwrap().is_none());
    assert_eq!(hub.next(stream, &state.store).unwrap().unwrap().to_message().compact_revision, 10);
}

#[test]
fn a_measured_deletion_gives_the_same_responses() {
    let folder = tempfile::tempdir().unwrap();
    let store = with_long_revisions(folder.path()).store;
    let deletion = store.current_revision() - 1;
    let responses = |is_measured: bool| {
        let mut hub =
            Hub::with_options(deletion - 1, Options { fragment_bytes: 50_000, ..Options::default() });
        let stream = hub.open_stream();
        for kind in 0..4 {
            let prev_kv = kind % 2 == 1;
            let fragment = kind >= 2;
            hub.create(stream, WatchRequest { prev_kv, fragment, ..WatchRequest::new(KeyRange::all()) }, 0);
        }
        let events = store.history(deletion, i64::MAX, usize::MAX, &mut |_| true).unwrap().events;
        hub.publish(&Arc::new(Batch::new(events).unwrap()));
        let mut frames = Vec::new();
        let mut measured = 0;
        loop {
            if let Some(measurement) = watch::Measurement::due(&hub, stream, &store).filter(|_| is_measured) {
                measurement.run();
                measured += 1;
            }
            let Some(frame) = hub.next(stream, &store).unwrap() else { return (frames, measured) };
            assert_eq!(frame.to_bytes().len(), frame.encoded_len());
            let keys = frame.to_message().events.into_iter().map(|event| event.kv.unwrap().key);
            assert!(frame.keys().step_by(7).eq(keys.step_by(7)));
            frames.push(frame.to_bytes());
        }
    };
    let (expected, _) = responses(false);
    let (frames, measured) = responses(true);
    assert!(frames == expected && frames.len() > 12);
    assert_eq!(measured, 2, "with and without previous pairs");
}

/// etcd's `TestV3WatchProgressWaitsForSync` expects the store's revision in every header of this replay.
#[test]
fn a_replay_of_1001_small_puts_is_one_response() {
    let directory = tempfile::tempdir().unwrap();
    let mut state = State::new(directory.path().join("db"));
    (0..1_001).for_each(|n| state.commit(&[Change::Put("key".into(), n.to_string())]));
    let mut hub = Hub::new(1_002);
    let stream = hub.open_stream();
    let request = WatchRequest { start_revision: 1, ..WatchRequest::new(KeyRange::Key("key".into())) };
    hub.create(stream, request, 1_002);
    let [_created, replay] = [(); 2].map(|()| hub.next(stream, &state.store).unwrap().unwrap().to_message());
    assert_eq!((replay.events.len(), replay.header.unwrap().revision), (1_001, 1_002));
}
