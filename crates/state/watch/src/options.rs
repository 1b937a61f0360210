//! Limits and intervals of a hub.

use std::time::Duration;

/// Limits and intervals of a [`Hub`](crate::Hub). A member uses the defaults.
#[derive(Clone, Debug)]
pub struct Options {
    /// Bytes of queued events of one stream above which its watchers become unsynced. Events in the queues of
    /// several watchers count once, and each queue entry counts too.
    pub stream_bytes: usize,
    /// The limit on the bytes of queued events of all streams together. Above it, only streams with less than
    /// [`Options::min_stream_bytes`] accept more.
    pub hub_bytes: usize,
    /// Bytes that a stream may hold even above [`Options::hub_bytes`], so that slow streams do not affect
    /// those that keep up. With many streams it is reduced to `hub_bytes` divided by their number.
    pub min_stream_bytes: usize,
    /// Maximum size in bytes of a response with several revisions. A single revision may be larger.
    pub response_bytes: usize,
    /// Maximum number of events of a response with several revisions.
    pub response_events: usize,
    /// For watchers that have set `fragment`, a response is split once its encoded size reaches this many
    /// bytes. The default is the request size limit (1.5 MiB) plus etcd's allowance for gRPC's overhead (512
    /// KiB).
    pub fragment_bytes: usize,
    /// Approximate number of rows that one step through history reads. It limits how long a step blocks the
    /// thread.
    pub step_rows: usize,
    /// Number of keys that one step may visit in the index to find the changes of its watchers, instead of
    /// reading all rows.
    pub step_keys: usize,
    /// Approximate number of bytes of events that one step through history reads.
    pub step_bytes: usize,
    /// Number of frames after which a stream's unsynced watchers get a step, even if the stream always has
    /// something to send.
    pub frames_per_step: usize,
    /// While a stream has at least this many queued control responses (created, canceled, progress), no
    /// further requests are read from it.
    pub control_backlog: usize,
    /// The time between two progress notifications to an idle watcher. Each stream lengthens it by a random
    /// jitter of at most a tenth, so that streams opened together do not notify together.
    pub progress_interval: Duration,
    /// Whether, for a short time after a progress request, watchers are notified of every new revision: see
    /// [`Hub::send_bursts`](crate::Hub::send_bursts).
    pub progress_bursts: bool,
    /// The seed for the jitter that each stream adds to `progress_interval`.
    pub seed: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            stream_bytes: 8 << 20,
            hub_bytes: 128 << 20,
            min_stream_bytes: 64 << 10,
            response_bytes: 1 << 20,
            response_events: 1_024,
            fragment_bytes: (1536 << 10) + (512 << 10),
            step_rows: 1_024,
            step_keys: 1_000,
            step_bytes: 1 << 20,
            frames_per_step: 64,
            control_backlog: 16,
            progress_interval: Duration::from_secs(600),
            progress_bursts: false,
            seed: 0,
        }
    }
}
