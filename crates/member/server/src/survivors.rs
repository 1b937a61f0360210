//! Finds the backups, members and replicas with which a forced start or a promotion compares its log. [`controllers::recovery`] compares.

pub(crate) mod backups;

use std::collections::BTreeSet;
use std::time::Duration;

use backup::{Parent, SavedLog};
use controllers::Signing;
use controllers::calls::{hashes, members};
use controllers::recovery::survivors::{Compared, Reach, Survivor, Tail};
use futures_util::future::join_all;
use raft::{Entry, Index, Term};
use replica::Link as _;

use crate::bootstrap::StartError;
use crate::calls::log;
use crate::config::Config;
use crate::duty_host::PeerClient;

/// A member or a replica that has not responded after so long counts as lost.
const SILENCE: Duration = Duration::from_secs(5);

/// The limit for each further request to what has responded.
const PATIENCE: Duration = Duration::from_secs(60);

/// A timeline of the backups, a member or a replica that has responded.
pub(crate) struct Found<'a> {
    reach: Reach,
    /// It is the subject of a sentence.
    name: String,
    /// How the operator continues with its data.
    advice: String,
    log: Log<'a>,
    has_leader: bool,
}

enum Log<'a> {
    Saved(Box<SavedLog>),
    AtPeer(PeerClient<'a>, String),
    /// The process has only shown how far it is.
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
    /// The `timelines` of the backups, and the processes of this incarnation at these peer URLs, which it asks all at once.
    pub(crate) async fn run(
        self,
        tail: &Tail,
        timelines: Vec<SavedLog>,
        urls: &BTreeSet<String>,
    ) -> Vec<Found<'a>> {
        let mut questions = Vec::new();
        for url in urls.iter().filter(|url| !self.config.duties.peer_urls.contains(url)) {
            questions.push(self.ask(tail, url, Self::is_peer));
        }
        let processes = join_all(questions).await.into_iter().flatten();
        timelines.into_iter().map(Found::of_timeline).chain(processes).collect()
    }

    /// The same for the standbys, and also the processes at the addresses of the members, with whether they have a leader.
    /// These count in any incarnation and with any ID: one may have been forced already, or be the original of this copy.
    pub(crate) async fn for_forced_start(
        self,
        tail: &Tail,
        timelines: Vec<SavedLog>,
        members: &BTreeSet<String>,
        standbys: &BTreeSet<String>,
    ) -> Vec<Found<'a>> {
        let network = PeerClient::of(self.config);
        let ask = async |url: &String| {
            let round = async {
                // The operator has decided already.
                !self.config.duties.force_new_cluster_drop_writes
                    && members::has_quorum(&network, url, SILENCE).await
            };
            let is_counted = |search: Self, _, cluster_id, _| cluster_id == search.cluster_id;
            let (found, has_leader) = tokio::join!(self.ask(tail, url, is_counted), round);
            found.map(|found| if has_leader { found.with_leader() } else { found })
        };
        let standbys = standbys - members;
        let (mut found, members) =
            tokio::join!(self.run(tail, timelines, &standbys), join_all(members.iter().map(ask)));
        found.extend(members.into_iter().flatten());
        found
    }

    /// A process that does not send its log, as without a common credential, still shows its revision or its index.
    /// `counts` gets its ID, its cluster's ID and its incarnation.
    async fn ask(self, tail: &Tail, url: &str, counts: fn(Self, u64, u64, u64) -> bool) -> Option<Found<'a>> {
        let network = PeerClient::of(self.config);
        let (log, member, greeting) = tokio::join!(
            log::request(&network, url, None, SILENCE),
            members::ask(&network, url, Signing::Unsigned, SILENCE),
            network.send(url, replica::wire::Request::default(), SILENCE),
        );
        let force = "start that member with --force-new-cluster instead".to_owned();
        let promote = |url: &str| {
            format!("run `cairn replica promote --failover --endpoints {}` instead", tty::shell::quoted(url))
        };
        match (log, member) {
            (Ok(log), _) => {
                let (last, committed) = ((Term(log.last_term), Index(log.last_index)), Index(log.committed));
                let (name, advice) = match log.replica_url.as_str() {
                    "" => (format!("member {}", log.name), force),
                    url => (format!("replica {}", log.name), promote(url)),
                };
                counts(self, log.id, log.cluster_id, log.incarnation).then(|| Found {
                    reach: Reach { last, committed, revision: log.revision, is_current: true },
                    name,
                    advice,
                    log: Log::AtPeer(network, url.to_owned()),
                    has_leader: false,
                })
            }
            (Err(why), Some(member)) => {
                let origin = self.config.dir().state().ok()?.identity.origin;
                let cluster_id = member.known.cluster_id;
                let revision = match member.standing {
                    Some(_) if member.origin.state != origin.state => return None,
                    Some(standing) if !counts(self, standing.id, cluster_id, self.incarnation) => {
                        return None;
                    }
                    Some(standing) => standing.revision,
                    None => hashes::revision_of_etcd(&network, url, self.cluster_id, PATIENCE).await?,
                };
                (cluster_id == self.cluster_id).then(|| Found {
                    reach: tail.reach_of_revision(revision),
                    name: format!("the member at {url}"),
                    advice: force,
                    log: Log::Withheld(why.to_string()),
                    has_leader: false,
                })
            }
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

    /// A member that is behind may not know of an incarnation that has just begun.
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

    /// The same member, whose cluster has shown that it has a leader.
    fn with_leader(self) -> Self {
        let advice =
            "keep using its cluster, and add this machine to it with an empty data directory".to_owned();
        Found { has_leader: true, advice, ..self }
    }

    /// Its name in messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The peer URL from which its entries come; none for the backups.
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

    async fn read(&self, after: Index) -> Result<Option<(Term, Vec<Entry>)>, String> {
        match &self.log {
            Log::Saved(log) => log.read(after).await.map_err(|error| error.to_string()),
            Log::Withheld(why) => Err(why.clone()),
            Log::AtPeer(network, url) => {
                let log = log::request(network, url, Some(after), PATIENCE).await;
                log.map_err(|error| error.to_string())?.entries_after(after)
            }
        }
    }
}

/// The explanation if writes have survived that the compared log cannot take. `flag` drops them.
pub(crate) fn loss(found: &[Found<'_>], compared: &Compared, flag: &str) -> Option<String> {
    let (at, why) = compared.ahead.as_ref()?;
    let Found { name, advice, .. } = &found[*at];
    Some(format!(
        "{name} has newer writes, which cannot be taken from there: {why}. To keep them, {advice}. To drop \
         them, add {flag}"
    ))
}

/// Logs from where a log was continued, and to which revision.
pub(crate) fn report(found: &[Found<'_>], compared: &Compared, revision: i64) {
    if !compared.taken_from.is_empty() {
        let from = Vec::from_iter(compared.taken_from.iter().map(|at| found[*at].name())).join(", ");
        let hint = "to go back to an older state, use a copy of it with --force-new-cluster-drop-writes";
        tracing::warn!(from, revision, hint, "took the newer log entries that have survived elsewhere");
    }
}

/// Runs a comparison from any thread. It applies entries, so it gets the stack for that, and it leaves a hanging share behind.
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
