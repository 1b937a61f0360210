//! Finds the *survivors* of a disaster: the backups, members and replicas that may have newer entries than
//! this process. A forced start or a promotion then compares its log with theirs ([`controllers::recovery`]).

pub(crate) mod backups;

use std::collections::BTreeSet;
use std::time::Duration;

use backup::{Parent, SavedLog};
use controllers::Signing;
use controllers::calls::{hashes, members};
use controllers::recovery::survivors::{Compared, Reach, ReadError, Survivor, Tail};
use futures_util::future::join_all;
use raft::{Entry, Index, Term};
use replica::Link as _;

use crate::bootstrap::StartError;
use crate::calls::log;
use crate::config::Config;
use crate::controller_host::PeerClient;

/// The timeout of the first request to a member or a replica. A process that does not respond in this time
/// counts as lost.
const FIRST_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of each further request to a process that has already responded.
const LATER_TIMEOUT: Duration = Duration::from_secs(60);

/// A survivor that the search has found: a timeline of the backups, or a process (member or replica) that has
/// responded.
pub(crate) struct Found<'a> {
    /// How far the survivor's log and revision go.
    reach: Reach,
    /// The survivor's name, worded as the subject of a sentence.
    name: String,
    /// How the operator can continue with the survivor's data instead.
    advice: String,
    log: Log<'a>,
    has_leader: bool,
}

/// Where a survivor's entries can be read.
enum Log<'a> {
    Saved(Box<SavedLog>),
    AtPeer(PeerClient<'a>, String),
    /// The process has revealed only its revision or index. The string is the reason why it has not sent its
    /// log.
    Withheld(String),
}

/// A process that looks for survivors.
#[derive(Clone, Copy)]
pub(crate) struct Search<'a> {
    pub(crate) config: &'a Config,
    pub(crate) id: u64,
    pub(crate) cluster_id: u64,
    pub(crate) incarnation: u64,
}

impl<'a> Search<'a> {
    /// Returns the `timelines` of the backups, and the processes of this incarnation at `urls`. All URLs are
    /// queried concurrently. `tail` is the end of this process's own log.
    pub(crate) async fn run(
        self,
        tail: &Tail,
        timelines: Vec<SavedLog>,
        urls: &BTreeSet<String>,
    ) -> Vec<Found<'a>> {
        let mut requests = Vec::new();
        for url in urls.iter().filter(|url| !self.config.duties.peer_urls.contains(url)) {
            requests.push(self.query(tail, url, Self::is_peer));
        }
        let processes = join_all(requests).await.into_iter().flatten();
        timelines.into_iter().map(Found::of_timeline).chain(processes).collect()
    }

    /// Like [`Search::run`] with the URLs of the `standbys`. It also queries the processes at the URLs of the
    /// `members`, and checks whether they have a leader. A process at a member's URL is a survivor whatever
    /// its incarnation and member ID: it may have had a forced start already, or this data directory may be a
    /// copy of that process's.
    pub(crate) async fn for_forced_start(
        self,
        tail: &Tail,
        timelines: Vec<SavedLog>,
        members: &BTreeSet<String>,
        standbys: &BTreeSet<String>,
    ) -> Vec<Found<'a>> {
        let network = PeerClient::of(self.config);
        let query = async |url: &String| {
            let quorum_check = async {
                // With `--force-new-cluster-drop-writes` a leader does not matter, because the operator has
                // already decided.
                !self.config.duties.force_new_cluster_drop_writes
                    && members::has_quorum(&network, url, FIRST_TIMEOUT).await
            };
            let is_counted = |search: Self, _, cluster_id, _| cluster_id == search.cluster_id;
            let (found, has_leader) = tokio::join!(self.query(tail, url, is_counted), quorum_check);
            found.map(|found| if has_leader { found.with_leader() } else { found })
        };
        let standbys = standbys - members;
        let (mut found, members) =
            tokio::join!(self.run(tail, timelines, &standbys), join_all(members.iter().map(query)));
        found.extend(members.into_iter().flatten());
        found
    }

    /// Queries the process at `url`. A process that does not send its log, for example without a common
    /// credential, still reveals its revision or its index. `is_survivor` decides from the process's ID,
    /// cluster ID and incarnation whether it is a survivor.
    async fn query(
        self,
        tail: &Tail,
        url: &str,
        is_survivor: fn(Self, u64, u64, u64) -> bool,
    ) -> Option<Found<'a>> {
        let network = PeerClient::of(self.config);
        let (log, member, greeting) = tokio::join!(
            log::request(&network, url, None, FIRST_TIMEOUT),
            members::query(&network, url, Signing::Unsigned, FIRST_TIMEOUT),
            network.send(url, replica::wire::Request::default(), FIRST_TIMEOUT),
        );
        let force = "start that member with --force-new-cluster instead".to_owned();
        let promote = |url: &str| {
            format!("run `cairn replica promote --failover --endpoints {}` instead", tty::shell::quoted(url))
        };
        match (log, member) {
            (Ok(log), _) => {
                let last = (Term(log.last_term), Index(log.last_index));
                let committed = Index(log.committed);
                let (name, advice) = match log.replica_url.as_str() {
                    "" => (format!("member {}", log.name), force),
                    url => (format!("replica {}", log.name), promote(url)),
                };
                is_survivor(self, log.id, log.cluster_id, log.incarnation).then(|| Found {
                    reach: Reach { last, committed, revision: log.revision, is_current: true },
                    name,
                    advice,
                    log: Log::AtPeer(network, url.to_owned()),
                    has_leader: false,
                })
            }
            (Err(why), Some(member)) => {
                let origin = self.config.dir().state().ok()?.identity.origin;
                let cluster_id = member.cluster_info.cluster_id;
                let revision = match member.status {
                    // A member with another origin belongs to a different restore of the cluster.
                    Some(_) if member.origin.state != origin.state => return None,
                    Some(status) if !is_survivor(self, status.id, cluster_id, self.incarnation) => {
                        return None;
                    }
                    Some(status) => status.revision,
                    // Only Cairn reports a status, so this member runs etcd.
                    None => hashes::revision_of_etcd(&network, url, self.cluster_id, LATER_TIMEOUT).await?,
                };
                (cluster_id == self.cluster_id).then(|| Found {
                    reach: tail.reach_of_revision(revision),
                    name: format!("the member at {url}"),
                    advice: force,
                    log: Log::Withheld(why.to_string()),
                    has_leader: false,
                })
            }
            // The process is no member. A replica still reveals its identity in response to an empty request.
            (Err(why), None) => {
                let source = greeting.ok()?.source;
                self.is_peer(source.id, source.cluster_id, source.incarnation).then(|| Found {
                    reach: tail.reach_of_index(Index(source.applied)),
                    name: format!("the replica at {url}"),
                    advice: "run `cairn replica promote` for that replica instead".to_owned(),
                    log: Log::Withheld(why.to_string()),
                    has_leader: false,
                })
            }
        }
    }

    /// Whether another process belongs to this cluster and incarnation. Incarnation 0 matches any other,
    /// because a lagging member may not know that the first incarnation has begun.
    fn is_peer(self, id: u64, cluster_id: u64, incarnation: u64) -> bool {
        let is_same = incarnation == self.incarnation || incarnation.min(self.incarnation) == 0;
        id != self.id && cluster_id == self.cluster_id && is_same
    }
}

impl Found<'_> {
    fn of_timeline(log: SavedLog) -> Self {
        Found {
            reach: Reach {
                last: (Term(log.term), Index(log.end.index)),
                committed: Index(log.end.index),
                revision: log.end.revision,
                is_current: log.is_latest,
            },
            name: format!("timeline {} of the backups", log.timeline),
            advice: format!("restore the cluster with `cairn restore --timeline {}`", log.timeline),
            log: Log::Saved(Box::new(log)),
            has_leader: false,
        }
    }

    /// Marks a member whose cluster has a leader, and changes the advice to match.
    fn with_leader(self) -> Self {
        let advice =
            "keep using its cluster, and add this machine to it with an empty data directory".to_owned();
        Found { has_leader: true, advice, ..self }
    }

    /// The survivor's name in messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The peer URL from which the survivor's entries come, or None if they do not come from a process.
    pub(crate) fn url(&self) -> Option<&str> {
        if let Log::AtPeer(_, url) = &self.log { Some(url) } else { None }
    }
}

impl Survivor for Found<'_> {
    fn reach(&self) -> Reach {
        self.reach
    }

    fn has_leader(&self) -> bool {
        self.has_leader
    }

    fn timeline(&self) -> Option<Parent> {
        let Log::Saved(log) = &self.log else { return None };
        Some(Parent { timeline: log.timeline, index: log.end.index, revision: log.end.revision })
    }

    async fn read(&self, after: Index) -> Result<Option<(Term, Vec<Entry>)>, ReadError> {
        match &self.log {
            Log::Saved(log) => log.read(after).await.map_err(ReadError::Backups),
            Log::Withheld(why) => Err(ReadError::Withheld(why.clone())),
            Log::AtPeer(network, url) => {
                let log = log::request(network, url, Some(after), LATER_TIMEOUT).await;
                let log = log.map_err(|error| ReadError::Request(error.to_string()))?;
                log.entries_after(after).map_err(ReadError::Request)
            }
        }
    }
}

/// The message for newer writes that have survived, but cannot be appended to this process's log. `flag` is
/// the command-line flag with which the operator can accept their loss.
pub(crate) fn loss(found: &[Found<'_>], compared: &Compared, flag: &str) -> Option<String> {
    // `ahead` is the most advanced survivor whose writes were not copied, with the reason.
    let (at, why) = compared.ahead.as_ref()?;
    let Found { name, advice, .. } = &found[*at];
    Some(format!(
        "{name} has newer writes, which cannot be taken from there: {why}. To keep them, {advice}. To drop \
         them, add {flag}"
    ))
}

/// Logs the names of the survivors that have supplied entries, and the revision after those entries.
pub(crate) fn report(found: &[Found<'_>], compared: &Compared, revision: i64) {
    if !compared.taken_from.is_empty() {
        let from = Vec::from_iter(compared.taken_from.iter().map(|at| found[*at].name())).join(", ");
        let hint = "to go back to an older state, use a copy of it with --force-new-cluster-drop-writes";
        tracing::warn!(from, revision, hint, "took the newer log entries that have survived elsewhere");
    }
}

/// Runs a comparison on a temporary thread and runtime, and blocks until it is done. The thread has a large
/// stack, because the comparison applies entries. The runtime does not wait for reads that hang on a network
/// file system.
pub(crate) fn wait<T: Send, F: Future<Output = Result<T, StartError>>>(
    work: impl FnOnce() -> F + Send,
) -> Result<T, StartError> {
    let failed = |error| StartError::Io("recovery".into(), error);
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let result = runtime.block_on(work());
        runtime.shutdown_background();
        result
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(api::limits::TXN_STACK_BYTES);
        let ended = thread.spawn_scoped(scope, run).map_err(failed)?.join();
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
