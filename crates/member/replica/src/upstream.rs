//! What a replica knows about its sources, and the reads and writes that wait for one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use api::cairnpb::Replica;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use crate::LearnedPeers;
use crate::host::{Error, Host, ReplicaHost};
use crate::source::describe;
use crate::wire::{Call, Position, Reason, Refusal, Request, Response, Source};

/// The lowest value of `State::limit`, the timeout after which a source counts as silent. That timeout adapts
/// to the measured duration of requests, and doubles if it was too short.
pub(crate) const SHORTEST_LIMIT: Duration = Duration::from_secs(2);
/// The highest value of `State::limit`.
pub(crate) const LONGEST_LIMIT: Duration = Duration::from_secs(32);
/// The bytes of commands that may wait for the source.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// The peer URL of a source.
pub(crate) type Url = Arc<str>;
/// A callback for the read index, which gets None if no leader can be reached.
pub(crate) type Reader = Box<dyn FnOnce(Option<u64>) + Send>;
/// A callback for the result of forwarding a command.
pub(crate) type Writer = Box<dyn FnOnce(Forwarded) + Send>;

/// The result of forwarding a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarded {
    /// A member has the command, or may have it. Its log entry brings the outcome.
    Sent,
    /// The connection broke, and the command may be in the log.
    Interrupted,
    /// The command is in no log, and may be forwarded again.
    NotSent,
    /// The command is in no log, because too many commands are waiting.
    Busy,
    /// The command exceeds the member's `--max-request-bytes`.
    TooLarge,
}

/// The state of a replica's connection to its cluster.
pub struct Upstream {
    /// The peer URLs of the sources that `--replica-of` names.
    pub(crate) named: Vec<String>,
    pub(crate) max_lag: Duration,
    /// For how long the replica had not been current when this process started.
    age_at_start: Duration,
    pub(crate) state: Mutex<State>,
    /// The source in use. It has confirmed the replica's last entry, or is sending a snapshot.
    pub(crate) attached: watch::Sender<Option<Url>>,
    /// The source that the replica has chosen to follow. It becomes `attached` too once it serves the
    /// replica.
    pub(crate) wanted: watch::Sender<Url>,
    /// The reads that wait for the next request for a read index.
    pub(crate) readers: Mutex<Vec<Reader>>,
    pub(crate) has_readers: Notify,
    /// The commands that wait to be forwarded, and their total size.
    pub(crate) writers: Mutex<(VecDeque<(Bytes, Writer)>, usize)>,
    pub(crate) has_writers: Notify,
}

pub(crate) struct State {
    /// The last entry on this replica's disk.
    pub(crate) position: Position,
    /// What the replica has learned about members and other replicas, and keeps across restarts.
    pub(crate) learned: LearnedPeers,
    /// The last response of the source in use. None during a snapshot.
    pub(crate) source: Option<Source>,
    pub(crate) term: u64,
    pub(crate) leader: u64,
    /// The highest read index so far.
    pub(crate) read_index: u64,
    /// The start and the duration of the last successful linearizable read. The replica has applied all that
    /// was committed at that start.
    pub(crate) current_at: Option<(Duration, Duration)>,
    /// The last failure of each source, until it serves the replica again.
    pub(crate) problems: BTreeMap<Url, String>,
    /// The sources whose entries were found to differ from the replica's. They are remembered because a
    /// snapshot from one of them would replace the replica's history unnoticed.
    pub(crate) diverged: BTreeSet<Url>,
    /// The URL and the refusal text of a source that has continued with another history. It is cleared when a
    /// source serves the replica again.
    pub(crate) disowned: Option<String>,
    /// The current timeout of a request for entries, after which the source counts as silent.
    pub(crate) limit: Duration,
}

impl Upstream {
    /// A replica whose last entry is `position`. `named` are the peer URLs of its sources, best first, and
    /// `learned` is the last result of [`Upstream::learned`].
    pub fn new(named: Vec<String>, learned: LearnedPeers, max_lag: Duration, position: Position) -> Upstream {
        let first =
            Url::from(named.iter().chain(&learned.members).next().expect("a replica has a source").as_str());
        let state = State {
            position,
            learned,
            source: None,
            term: position.term,
            leader: 0,
            read_index: 0,
            current_at: None,
            problems: BTreeMap::new(),
            diverged: BTreeSet::new(),
            disowned: None,
            limit: SHORTEST_LIMIT,
        };
        Upstream {
            named,
            max_lag,
            age_at_start: Duration::ZERO,
            state: Mutex::new(state),
            attached: watch::Sender::new(None),
            wanted: watch::Sender::new(first),
            readers: Mutex::default(),
            has_readers: Notify::new(),
            writers: Mutex::default(),
            has_writers: Notify::new(),
        }
    }

    /// Records that the replica was last current `age` before this process started.
    #[must_use]
    pub fn aged(self, age: Duration) -> Upstream {
        Upstream { age_at_start: age, ..self }
    }

    /// The last entry on this replica's disk.
    pub fn position(&self) -> Position {
        self.state.lock().position
    }

    /// The last time up to which this process is known to have applied all entries.
    pub fn current_at(&self) -> Option<Duration> {
        self.state.lock().current_at.map(|(at, _)| at)
    }

    /// Whether [`Upstream::current_at`] is within `--replica-max-lag` of `now`.
    pub fn is_current(&self, now: Duration) -> bool {
        self.current_at().is_some_and(|at| now.saturating_sub(at) < self.max_lag)
    }

    /// Whether commands can reach the log. They need no current replica, only a source that has not reported
    /// the loss of its leader.
    pub fn can_forward(&self, now: Duration) -> bool {
        let has_leader = self.state.lock().source.as_ref().is_none_or(|source| source.leader != 0);
        self.is_current(now) || has_leader && self.attached.borrow().is_some()
    }

    /// Whether the source in use is sending a snapshot, or has more entries. The link is then busy, and
    /// requests are slow.
    pub(crate) fn is_catching_up(&self) -> bool {
        let is_attached = self.attached.borrow().is_some();
        let state = self.state.lock();
        is_attached && state.source.as_ref().is_none_or(|source| source.applied > state.position.index)
    }

    /// The interval of the reads that show the replica to be current.
    pub(crate) fn probe_interval(&self) -> Duration {
        (self.max_lag / 5).min(Duration::from_secs(1))
    }

    /// How far the replica's data is behind. This is the duration of the last successful linearizable read.
    /// Once the next such read is overdue, it is the time since the last one began.
    pub fn lag(&self, now: Duration) -> Duration {
        let Some((at, took)) = self.state.lock().current_at else {
            return now.saturating_add(self.age_at_start);
        };
        let age = now.saturating_sub(at);
        if age > took + 2 * self.probe_interval() { age } else { took }
    }

    /// The URL of the source in use.
    pub fn source_url(&self) -> Option<Arc<str>> {
        self.attached.borrow().clone()
    }

    /// The last failure of each source that has one, as sentences without a full stop.
    pub fn problems(&self) -> Vec<String> {
        let urls = self.urls();
        let state = self.state.lock();
        urls.iter().filter_map(|url| Some(format!("{url} {}", state.problems.get(url)?))).collect()
    }

    /// The reason why this replica's history counts as abandoned: a source has continued with another
    /// history, and no other source serves this replica. Silence of the sources neither begins nor ends that
    /// state.
    pub fn abandonment(&self) -> Option<String> {
        self.state.lock().learned.abandoned.clone()
    }

    /// The IDs of the replicas between the cluster and this one.
    pub(crate) fn path(&self) -> Vec<u64> {
        self.state.lock().source.as_ref().map(|source| source.path.clone()).unwrap_or_default()
    }

    /// The status reports of this replica, and then of those that follow it.
    pub fn reports(&self, host: &impl ReplicaHost) -> Vec<Replica> {
        let now = host.now();
        let id = host.ids().1;
        let source_id = self.state.lock().source.as_ref().map_or(0, |source| source.id);
        let lag = self.lag(now).as_secs_f64();
        let is_current = self.is_current(now);
        let own = Replica { id, source_id, applied_index: host.applied(), lag, is_current, ..host.details() };
        [own]
            .into_iter()
            .chain(host.feed().replicas(now).into_iter().filter(|other| other.id != id))
            .collect()
    }

    /// Joins the next request for a read index. All reads that wait share it.
    pub fn read(&self, reader: impl FnOnce(Option<u64>) + Send + 'static) {
        self.readers.lock().push(Box::new(reader));
        self.has_readers.notify_one();
    }

    /// An index that covers all entries which were committed before this call. None if no leader can be
    /// reached.
    pub async fn read_index(&self) -> Option<u64> {
        let (sender, index) = oneshot::channel();
        self.read(move |index| _ = sender.send(index));
        index.await.ok().flatten()
    }

    /// Forwards a command. Commands enter the log in the order of these calls.
    pub fn write(&self, data: Bytes, writer: impl FnOnce(Forwarded) + Send + 'static) {
        let mut writers = self.writers.lock();
        if writers.1 > MAX_QUEUED_BYTES {
            drop(writers);
            return writer(Forwarded::Busy);
        }
        writers.1 += data.len();
        writers.0.push_back((data, Box::new(writer)));
        self.has_writers.notify_one();
    }

    /// A request of this replica.
    pub fn request(&self, host: &impl Host, call: Option<Call>) -> Request {
        let (cluster_id, replica) = host.ids();
        Request {
            cluster_id,
            incarnation: host.lineage().incarnation,
            replica,
            position: self.position(),
            call,
            ..Request::default()
        }
    }

    /// Records the failure of a source, and logs it if it is new.
    pub(crate) fn note_problem(&self, url: &Url, error: &Error) {
        let problem = error.to_string();
        if self.state.lock().problems.insert(Url::clone(url), problem.clone()).as_ref() != Some(&problem) {
            tracing::warn!(error = format!("{url} {problem}"), "cannot follow a source");
        }
    }

    /// Records the failure of a source and switches to the next one, unless the replica has done so already.
    pub(crate) fn give_up(&self, url: &Url, error: &Error) {
        if *self.wanted.borrow() != *url {
            return;
        }
        self.note_problem(url, error);
        let urls = self.urls();
        let next = &urls[urls.iter().position(|known| known == url).map_or(0, |at| (at + 1) % urls.len())];
        self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, Url::clone(next)) != *next);
    }

    /// Waits briefly for a source. After a handover it waits for the successor, so that clients see a pause
    /// and no error.
    pub(crate) async fn source(&self, host: &impl Host) -> Result<Url, Error> {
        let mut attached = self.attached.subscribe();
        let waiting = async { attached.wait_for(Option::is_some).await.ok().and_then(|url| url.clone()) };
        let time_limit = async {
            host.sleep(SHORTEST_LIMIT / 2).await;
            if host.lineage().successor().is_some() {
                host.sleep(self.max_lag.saturating_sub(SHORTEST_LIMIT / 2)).await;
            }
            None
        };
        let at = clock::race(waiting, time_limit).await;
        at.ok_or_else(|| Error::Unreachable("this replica is not connected to any source".to_owned()))
    }

    /// Sends a request to the source `url`, and cancels it if the replica switches to another source. A
    /// request with commands is cancelled only after a further delay, since commands with an unknown outcome
    /// cannot be repeated. Only requests for entries have the short time limit that detects a silent source.
    /// All others wait as long as a client does.
    pub(crate) async fn send(
        &self,
        host: &impl Host,
        url: &Url,
        request: Request,
    ) -> Result<Response, Error> {
        let mut wanted = self.wanted.subscribe();
        let mut attached = self.attached.subscribe();
        let is_feed = matches!(request.call, Some(Call::Feed(_)));
        let has_commands = matches!(request.call, Some(Call::Propose(_)));
        let limit = self.state.lock().limit;
        let cancelled = async move {
            match is_feed {
                true => drop(wanted.wait_for(|wanted| wanted != url).await),
                false => drop(attached.wait_for(|attached| attached.as_ref() != Some(url)).await),
            }
            if has_commands {
                host.sleep(limit).await;
            }
            Err(Error::TimedOut)
        };
        // `timeouts().1` is the time for which a client's request waits.
        let limit = if is_feed { limit } else { limit.max(host.timeouts().1) };
        let mut response = clock::race(host.send(url, request, limit), cancelled).await?;
        // `describe(host)` describes this replica, and `continues` is true if its history took over the
        // source's incarnation in a planned promotion. The source then still belongs to the replaced cluster.
        // It cannot know that, so its own refusal would give wrong advice.
        if response.refusal.is_some() && describe(host).continues(response.source.incarnation) {
            return Err(Error::Refused(Refusal::new(
                Reason::Unavailable,
                "has been replaced by a promoted replica",
            )));
        }
        if let Some(refusal) = &response.refusal
            && shows_other_history(&describe(host), &response.source, refusal)
        {
            self.state.lock().disowned = Some(format!("{url} {}", refusal.text));
        }
        response.refusal.take().map_or(Ok(response), |refusal| Err(Error::Refused(refusal)))
    }
}

/// Whether a refusal shows that `source` has continued without the history of the replica `own`. A refusal
/// from the cluster that a failover has replaced does not count.
fn shows_other_history(own: &Source, source: &Source, refusal: &Refusal) -> bool {
    let is_other = (source.cluster_id, source.incarnation) != (own.cluster_id, own.incarnation);
    let is_replaced = own.predecessor != 0 && own.predecessor == source.incarnation;
    match refusal.reason() {
        Reason::Diverged => true,
        Reason::Incompatible => is_other && !is_replaced && !source.continues(own.incarnation),
        _ => false,
    }
}

/// Sends a call to the source in use, which passes it on to a member.
///
/// # Errors
/// There is no source, or it has failed or refused.
pub async fn call(host: &impl Host, upstream: &Upstream, call: Call) -> Result<Response, Error> {
    relay(host, upstream, call, 0).await
}

/// As [`call`], for a call that `hops` replicas have passed on already.
pub(crate) async fn relay(
    host: &impl Host,
    upstream: &Upstream,
    call: Call,
    hops: u32,
) -> Result<Response, Error> {
    let url = upstream.source(host).await?;
    upstream.send(host, &url, Request { hops, ..upstream.request(host, Some(call)) }).await
}
