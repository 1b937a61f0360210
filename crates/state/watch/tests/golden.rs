//! The commands of the scripts in `tests/golden`, whose output are the responses that a client receives.
//!
//! | command                   | what it does                                                            |
//! | ------------------------- | ----------------------------------------------------------------------- |
//! | `put k v`, `delete k`     | one transaction, published at once                                      |
//! | `txn put k v; delete k`   | several changes in one revision                                         |
//! | `batch put k v; put k v`  | several revisions in one batch                                          |
//! | `quiet put k v`           | a transaction that is not published yet                                 |
//! | `publish`, `skip`         | publish it; or skip to the current revision                             |
//! | `newest`, `all`           | publish the last revision only; all revisions, again if necessary       |
//! | `compact n`               | compact the store                                                       |
//! | `hub name=value …`        | a new hub with these options                                            |
//! | `open s`, `close s`       | a stream                                                                |
//! | `behind s on`, `behind s off` | whether its client is too slow                                      |
//! | `create s range options`  | a watcher: `k`, `k..l` or `k..`; `start=n id=n prev_kv noput nodelete notify fragment` |
//! | `floor s n range options` | the same, for a client that sees history compacted to `n`               |
//! | `cancel s id`, `progress s`, `refuse s reason` | requests on a stream                               |
//! | `pull s`, `next s`        | all responses; or one call of `next`                                    |
//! | `tick seconds`, `counts`, `woken` | the clock; metrics; woken streams                               |
//! | `bursts milliseconds`     | the notifications that follow a progress request, at this time         |
//! | `break on`, `break off`   | whether reads of history fail                                           |

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{Change, Memory};
use api::etcdserverpb::WatchResponse;
use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use watch::{Hub, Options, StreamId, WatchRequest};

struct World {
    store: Memory,
    hub: Hub,
    streams: BTreeMap<String, StreamId>,
}

impl World {
    fn new(options: Options) -> World {
        World { store: Memory::default(), hub: Hub::with_options(1, options), streams: BTreeMap::new() }
    }

    fn run(&mut self, line: &str, out: &mut String) {
        let (command, rest) = line.split_once(' ').unwrap_or((line, ""));
        let words: Vec<&str> = rest.split_whitespace().collect();
        let current = self.store.revision;
        let stream = |world: &World| world.streams[words[0]];
        match command {
            "put" | "delete" => {
                self.store.commit(&changes(line));
                self.publish();
            }
            "txn" => {
                self.store.commit(&changes(rest));
                self.publish();
            }
            "batch" | "quiet" => {
                for part in rest.split(';') {
                    self.store.commit(&changes(part));
                }
                if command == "batch" {
                    self.publish();
                }
            }
            "publish" => self.publish(),
            "skip" => self.hub.skip_to(current),
            "newest" => self.hub.publish(&Arc::new(self.store.batch(current, current))),
            "all" => self.hub.publish(&Arc::new(self.store.batch(2, current))),
            "compact" => self.store.compact(words[0].parse().unwrap()),
            "hub" => *self = World::new(options(&words)),
            "open" => {
                let id = self.hub.open_stream();
                self.streams.insert(words[0].into(), id);
            }
            "behind" => self.hub.set_behind(stream(self), words[1] == "on"),
            "close" => self.hub.close_stream(stream(self)),
            "create" => self.hub.create(stream(self), request(&words[1..]), current),
            "floor" => {
                let request = request(&words[2..]);
                let floor = words[1].parse().unwrap();
                self.hub.create_compacted_to(stream(self), request, current, floor);
            }
            "cancel" => self.hub.cancel(stream(self), words[1].parse().unwrap(), current),
            "revoke" => {
                let readable = |range: &mvcc::KeyRange| range.start() != words[1].as_bytes();
                self.hub.revoke(stream(self), 0, &mut 100, readable, &"denied".into(), current);
            }
            "progress" => self.hub.request_progress(stream(self), current),
            "refuse" => self.hub.refuse(stream(self), &words[1..].join(" "), current),
            "tick" => self.hub.tick(Duration::from_secs(words[0].parse().unwrap())),
            "bursts" => {
                if let Some(next) = self.hub.send_bursts(Duration::from_millis(words[0].parse().unwrap())) {
                    writeln!(out, "again at {next:?}").unwrap();
                }
            }
            "break" => self.store.broken.set(words[0] == "on"),
            "next" => match self.hub.next(stream(self), &self.store) {
                Ok(Some(frame)) => writeln!(out, "{}", show(&frame.to_message())).unwrap(),
                Ok(None) if self.hub.has_more(stream(self)) => writeln!(out, "nothing yet").unwrap(),
                Ok(None) => writeln!(out, "nothing").unwrap(),
                Err(error) => writeln!(out, "error: {error}").unwrap(),
            },
            "pull" => {
                let stream = stream(self);
                let before = out.len();
                while self.hub.has_more(stream) {
                    if let Some(frame) = self.hub.next(stream, &self.store).unwrap() {
                        assert_eq!(frame.encoded_len(), frame.to_bytes().len());
                        writeln!(out, "{}", show(&frame.to_message())).unwrap();
                    }
                }
                if out.len() == before {
                    writeln!(out, "nothing").unwrap();
                }
            }
            "counts" => {
                let c = self.hub.counts();
                let pending = c.pending_events;
                let held = c.pending_bytes > 0;
                let sent = c.sent_events;
                let all = c.watchers;
                let slow = c.slow_watchers;
                let streams = c.streams;
                writeln!(
                    out,
                    "streams={streams} watchers={all} slow={slow} pending={pending} held={held} sent={sent}"
                )
                .unwrap();
            }
            "woken" => {
                let mut woken = Vec::new();
                self.hub.take_woken(&mut woken);
                let name = |id| self.streams.iter().find(|(_, known)| **known == id).unwrap().0.as_str();
                let names: Vec<&str> = woken.into_iter().map(name).collect();
                writeln!(out, "woken: {}", names.join(" ")).unwrap();
            }
            _ => panic!("no such command: {line}"),
        }
    }

    fn publish(&mut self) {
        let batch = self.store.batch(self.hub.revision() + 1, self.store.revision);
        self.hub.publish(&Arc::new(batch));
    }
}

fn changes(text: &str) -> Vec<Change> {
    let change = |part: &str| match part.split_whitespace().collect::<Vec<_>>()[..] {
        ["put", key, value] => match value.split_once('*') {
            Some((one, times)) => Change::Put(key.into(), one.repeat(times.parse().unwrap())),
            None => Change::Put(key.into(), value.into()),
        },
        ["delete", key] => Change::Delete(key.into()),
        _ => panic!("no such change: {part}"),
    };
    text.split(';').map(change).collect()
}

fn options(words: &[&str]) -> Options {
    let mut options = Options::default();
    for word in words {
        let (name, value) = word.split_once('=').unwrap();
        let number: usize = value.parse().unwrap();
        match name {
            "stream_bytes" => options.stream_bytes = number,
            "hub_bytes" => options.hub_bytes = number,
            "min_stream_bytes" => options.min_stream_bytes = number,
            "response_bytes" => options.response_bytes = number,
            "response_events" => options.response_events = number,
            "fragment_bytes" => options.fragment_bytes = number,
            "frames_per_step" => options.frames_per_step = number,
            "step_rows" => options.step_rows = number,
            "progress_bursts" => options.progress_bursts = number > 0,
            _ => panic!("no such bound: {word}"),
        }
    }
    options
}

fn request(words: &[&str]) -> WatchRequest {
    let key = |text: &str| Bytes::from(text.to_string());
    let range = match words[0].split_once("..") {
        None => KeyRange::Key(key(words[0])),
        Some((start, "")) => KeyRange::From(key(start)),
        Some((start, end)) => KeyRange::range(key(start), key(end)),
    };
    let mut request = WatchRequest::new(range);
    for word in &words[1..] {
        match word.split_once('=').unwrap_or((word, "")) {
            ("start", revision) => request.start_revision = revision.parse().unwrap(),
            ("id", id) => request.watch_id = id.parse().unwrap(),
            ("prev_kv", _) => request.prev_kv = true,
            ("noput", _) => request.filters.no_put = true,
            ("nodelete", _) => request.filters.no_delete = true,
            ("notify", _) => request.progress_notify = true,
            ("fragment", _) => request.fragment = true,
            _ => panic!("no such option: {word}"),
        }
    }
    request
}

fn show(response: &WatchResponse) -> String {
    let mut kind = Vec::new();
    if response.created {
        kind.push("created");
    }
    if response.canceled {
        kind.push("canceled");
    }
    if !response.events.is_empty() {
        kind.push("events");
    }
    if kind.is_empty() {
        kind.push("progress");
    }
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let mut out = format!("{} id={} revision={revision}", kind.join(" "), response.watch_id);
    if response.compact_revision != 0 {
        write!(out, " compact_revision={}", response.compact_revision).unwrap();
    }
    if !response.cancel_reason.is_empty() {
        write!(out, " reason=\"{}\"", response.cancel_reason).unwrap();
    }
    if response.fragment {
        write!(out, " fragment").unwrap();
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let kind = if event.r#type == 1 { "delete" } else { "put" };
        write!(out, " | {kind} {}", pair(kv)).unwrap();
        if let Some(prev) = &event.prev_kv {
            write!(out, " was {}", pair(prev)).unwrap();
        }
    }
    out
}

fn pair(kv: &KeyValue) -> String {
    let text = |bytes: &Bytes| match bytes.len() {
        0..=12 => String::from_utf8_lossy(bytes).into_owned(),
        len => format!("({len} bytes)"),
    };
    match kv.version {
        0 => format!("{}@{}", text(&kv.key), kv.mod_revision),
        version => format!("{}={}@{}v{version}", text(&kv.key), text(&kv.value), kv.mod_revision),
    }
}

#[test]
fn golden_scripts() {
    testkit::golden::lines(
        || World::new(Options::default()),
        |world, line| {
            let mut out = String::new();
            world.run(line, &mut out);
            out
        },
    );
}
