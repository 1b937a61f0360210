//! The connection of a command to the cluster that the user named.
//!
//! Three rules are enforced here, for all commands:
//!
//! - *One cluster.* A connection is used only after the member behind it has reported the right cluster ID. A broken connection is
//!   not opened again silently: its replacement is checked, too, and must have the command's [`Landmark`]s.
//! - *Current answers.* The member confirms with a quorum that it is up to date, and its data is not known to be damaged. Otherwise
//!   [`Cluster::finish`] fails.
//! - *No waiting for a frozen endpoint.* All endpoints are tried at once, and the command uses one that responds.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use api::UnaryRequest;
use api::cairnpb::{LogRequest, MemberReport, MembersRequest, OverviewRequest, OverviewResponse};
use api::etcdserverpb::{Member, MemberListRequest, ResponseHeader, StatusRequest, StatusResponse};
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use super::landmark::Landmark;
use super::survey::census::Row;
use super::survey::{Survey, Surveyor};
use super::{shell, spelled, twins};
use crate::client::{Client, Error, Settings};
use crate::command::Call;
use crate::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::output::Output;

/// How long the other endpoints may take to report their cluster ID, once one of them can be used. They also get as long again as
/// that one took.
const IDENTITY_GRACE: Duration = Duration::from_millis(250);

/// Flags that limit what a command does. An empty value, as from an unset shell variable, must not remove the limit.
const GUARDS: [&str; 10] = [
    "cluster",
    "plan",
    "seen",
    "only",
    "written",
    "backup-url",
    "backup-cluster",
    "timeline",
    "since",
    "until",
];

/// Why the data of a member cannot be called current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// An alarm names the member, or it has found damage itself.
    Damaged,
    /// Members have different data, and no majority shows which one is damaged.
    Disputed,
    NoQuorum,
}

/// A connection to one member, whose identity is known.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) endpoint: String,
    pub(super) client: Client,
    pub(super) timeout: Duration,
    /// How long it took to connect and to log in.
    pub(super) took: Duration,
    pub(crate) is_cairn: bool,
    pub(crate) status: StatusResponse,
    /// False if the member was asked to confirm with a quorum that it is up to date, and could not.
    pub(crate) has_quorum: bool,
    /// Whether the member has found damage in its data. There may be no alarm for that.
    is_damaged: bool,
}

impl Link {
    /// A learner refuses logins. It is sent `token` instead, if a voting member has issued one.
    pub(super) async fn open(
        surveyor: &Surveyor,
        endpoint: &str,
        token: Option<&str>,
    ) -> Result<Link, Failure> {
        let settings = Settings { single_connection: true, ..surveyor.settings.at(endpoint) };
        let timeout = surveyor.timeout;
        let began = Instant::now();
        let greet = async {
            let connected = match (Client::connect(&settings).await, token) {
                (Err(error), Some(token)) if error.is(api::Error::NotSupportedForLearner) => {
                    let (user, password, token) = (String::new(), String::new(), token.to_owned());
                    Client::connect(&Settings { user, password, token, ..settings.clone() }).await
                }
                (connected, _) => connected,
            };
            let client = connected.map_err(|error| login_failure(endpoint, &error))?;
            let until = Some(Instant::now() + timeout);
            let response = match client.ask_whole(StatusRequest {}, until).await {
                Err(error) if error.is(api::Error::PermissionDenied) && !surveyor.needs_status => {
                    let list = client.ask_whole(MemberListRequest { linearizable: false }, until).await;
                    list.map(|list| {
                        list.map(|list| StatusResponse { header: list.header, ..Default::default() })
                    })
                }
                response => response,
            };
            match response {
                Ok(response) => Ok(Link {
                    endpoint: endpoint.to_owned(),
                    client,
                    timeout,
                    took: began.elapsed(),
                    is_cairn: response.metadata().contains_key("x-cairn-version"),
                    status: response.into_inner(),
                    has_quorum: true,
                    is_damaged: false,
                }),
                Err(Error::Late) => Err(Failure::new(ERROR, silence(endpoint))),
                Err(error) => Err(failure(error)),
            }
        };
        // A client retries until its deadline. This finds a closed or wrong port at once.
        let trouble = client::explain(&settings, endpoint).shared();
        let unreachable = |trouble| Failure::new(BAD_CONNECTION, trouble);
        tokio::select! {
            greeted = pin!(greet) => match greeted {
                Ok(link) => Ok(link),
                Err(failure) => Err(trouble.clone().await.map_or(failure, unreachable)),
            },
            Some(trouble) = trouble.clone() => Err(unreachable(trouble)),
        }
    }

    pub(crate) fn header(&self) -> ResponseHeader {
        self.status.header.unwrap_or_default()
    }

    pub(super) fn is_learner(&self) -> bool {
        self.status.is_learner
    }

    /// The most serious reason not to trust the member's data.
    pub(super) fn doubt(&self) -> Option<Doubt> {
        // A status lists the alarms as text. Unlike the list of alarms, it needs no quorum and no permission.
        let has_alarm = |member: u64, kind: &str| {
            self.status.errors.iter().any(|error| error.trim() == format!("memberID:{member} alarm:{kind}"))
        };
        let id = self.header().member_id;
        if self.is_damaged || has_alarm(id, "CORRUPT") || has_alarm(id, "REPAIR_BLOCKED") {
            Some(Doubt::Damaged)
        } else if has_alarm(0, "CORRUPT")
            || self.status.errors.iter().any(|error| error.trim() == "alarm:CORRUPT")
        {
            Some(Doubt::Disputed)
        } else {
            (!self.has_quorum).then_some(Doubt::NoQuorum)
        }
    }

    /// Sends a request, with the whole `--command-timeout`.
    pub(crate) async fn ask<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.client.ask(request, Some(Instant::now() + self.timeout)).await
    }

    /// As [`Link::ask`], with time for the member to read all its data beside clients.
    pub(crate) async fn ask_to_read_all<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        const BYTES_PER_SECOND: u64 = 25_000_000;
        let reading = Duration::from_secs(self.status.db_size.unsigned_abs() / BYTES_PER_SECOND);
        self.client.ask(request, Some(Instant::now() + self.timeout + reading)).await
    }

    /// Waits until the member has applied everything that was committed before, and finds out what [`Link::doubt`] needs.
    pub(super) async fn catch_up(&mut self) -> Result<(), Failure> {
        let confirming = async {
            match self.is_learner() {
                // A learner refuses etcd's linearizable requests.
                true => self.ask(empty_log()).await.map(drop),
                false => self.ask(MemberListRequest { linearizable: true }).await.map(drop),
            }
        };
        let (confirmed, overview) = tokio::join!(confirming, self.ask(OverviewRequest {}));
        let is_confirmed = match confirmed {
            Err(error) if error.is(api::Error::PermissionDenied) => return Err(failure(error)),
            confirmed => confirmed.is_ok(),
        };
        self.is_damaged = overview.is_ok_and(|overview| overview.is_damaged);
        let has_status =
            self.or_known(self.ask(StatusRequest {}).await).map(|status| self.status = status).is_ok();
        self.has_quorum = is_confirmed && has_status;
        Ok(())
    }

    /// A new status, or the known one if this user gets none.
    fn or_known(&self, response: Result<StatusResponse, Error>) -> Result<StatusResponse, Error> {
        match response {
            Err(error) if error.is(api::Error::PermissionDenied) => Ok(self.status.clone()),
            response => response,
        }
    }

    /// How many of Cairn's own RPCs the member has: 0 for etcd, 1 for a release without `Log`, and 2 for all.
    async fn abilities(&self) -> u8 {
        let (overview, log) = tokio::join!(self.ask(OverviewRequest {}), self.ask(empty_log()));
        [overview.err(), log.err()]
            .iter()
            .map(|error| u8::from(!error.as_ref().is_some_and(is_unknown_call)))
            .sum()
    }

    /// The member list. A replica lists itself, and then the members.
    pub(super) async fn members(&self) -> Result<Vec<Member>, Error> {
        if !self.is_learner() {
            return Ok(self.ask(MemberListRequest { linearizable: false }).await?.members);
        }
        // A learner refuses etcd's request for it.
        let member = |MemberReport { id, name, client_urls, is_learner, .. }| Member {
            id,
            name,
            client_ur_ls: client_urls,
            is_learner,
            ..Member::default()
        };
        Ok(self.ask(MembersRequest {}).await?.members.into_iter().map(member).collect())
    }

    /// The member's overview. That of an etcd member has what its status has, and no `cairn_version`.
    pub(super) async fn overview(&self) -> Result<OverviewResponse, Error> {
        match self.ask(OverviewRequest {}).await {
            Err(error) if is_unknown_call(&error) => Ok(OverviewResponse {
                header: self.status.header,
                etcd_version: self.status.version.clone(),
                leader: self.status.leader,
                is_learner: self.status.is_learner,
                committed_index: self.status.raft_index,
                applied_index: self.status.raft_applied_index,
                db_size: self.status.db_size,
                db_size_in_use: self.status.db_size_in_use,
                quota: self.status.db_size_quota,
                advice: self.status.errors.clone(),
                ..OverviewResponse::default()
            }),
            response => response,
        }
    }
}

fn login_failure(endpoint: &str, error: &Error) -> Failure {
    let message = match error {
        _ if error.is(api::Error::NotSupportedForLearner) => learner_refusal(endpoint, "check a password"),
        _ if error.is_unavailable() => format!(
            "the login at {endpoint} did not complete ({error}): a password needs a quorum, a client certificate does not"
        ),
        _ => error.to_string(),
    };
    Failure::new(BAD_CONNECTION, message)
}

pub(super) fn learner_refusal(endpoint: &str, task: &str) -> String {
    format!("{endpoint} is a learner, which cannot {task}: add a voting member to --endpoints")
}

/// What a command needs from the member that it uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    /// Any data, however old.
    Response,
    /// Current data.
    Quorum,
    /// Writes, which a learner refuses.
    Voter,
}

/// A request that lists nothing.
fn empty_log() -> LogRequest {
    LogRequest { from_revision: i64::MAX, ..LogRequest::default() }
}

/// A member of the cluster, with a connection to it or the reason why there is none.
pub(super) struct Reached {
    pub(super) name: String,
    pub(super) link: Result<Link, String>,
}

/// The cluster that a command works on.
pub(super) struct Cluster {
    pub(super) id: u64,
    /// The current revision when the command began.
    pub(super) revision: i64,
    pub(super) output: Output,
    pub(super) settings: Settings,
    pub(super) timeout: Duration,
    surveyor: Surveyor,
    needs: Needs,
    link: RefCell<Link>,
    /// What every new connection must have.
    landmarks: RefCell<Vec<Landmark>>,
    /// The flags that lead a printed command to this cluster.
    pub(super) flags: String,
}

impl Cluster {
    /// Connects with the flags and the environment of a command.
    pub(super) async fn connect(call: &mut Call) -> Result<Cluster, Failure> {
        // `get --consistency s` asks for an answer without a quorum.
        let needs_quorum = call.flags.text("consistency") != "s" || call.flags.is_given("at");
        Cluster::connect_for(call, if needs_quorum { Needs::Quorum } else { Needs::Response }).await
    }

    /// As [`Cluster::connect`], for a command that writes.
    pub(super) async fn connect_to_voter(call: &mut Call) -> Result<Cluster, Failure> {
        Cluster::connect_for(call, Needs::Voter).await
    }

    async fn connect_for(call: &mut Call, needs: Needs) -> Result<Cluster, Failure> {
        let find = async |surveyor: &Surveyor, wanted| Ok((choose(surveyor, wanted, needs).await?, ()));
        Ok(Cluster::connect_by(call, needs, find).await?.0)
    }

    /// Connects to the anchor of a survey. Endpoints of a second cluster are left to the caller.
    pub(super) async fn survey(call: &mut Call) -> Result<(Cluster, Survey), Failure> {
        let find = async |surveyor: &Surveyor, wanted| {
            let survey = surveyor.survey().await?;
            check_identities(&[(survey.anchor.endpoint.clone(), survey.anchor.header())], wanted)?;
            Ok((survey.anchor.clone(), survey))
        };
        Cluster::connect_by(call, Needs::Quorum, find).await
    }

    async fn connect_by<T>(
        call: &mut Call,
        needs: Needs,
        find: impl AsyncFnOnce(&Surveyor, Option<u64>) -> Result<(Link, T), Failure>,
    ) -> Result<(Cluster, T), Failure> {
        let wanted = wanted_cluster(call)?;
        // Before the environment is merged into the flags.
        let given = shell::connection_flags(&call.flags);
        let (settings, output) = call.settings().await?;
        let user_agent = format!("cairn-{}/{}", call.name, env!("CARGO_PKG_VERSION"));
        let reads_kept_history = !call.is_for_keys() || call.flags.is_given("at");
        let mut settings = Settings { user_agent, reads_kept_history, ..settings };
        // The members decide how large a value can be.
        if call.flags.int("max-request-bytes") <= 0 {
            settings.max_request_bytes = i32::MAX as usize;
        }
        // These request fewer keys if a response is too large.
        if ["ls", "export", "import"].contains(&call.name) && call.flags.int("max-recv-bytes") <= 0 {
            settings.max_recv_bytes = 32 << 20;
        }
        let surveyor = Surveyor::new(call, settings)?;
        let Surveyor { settings, timeout, .. } = surveyor.clone();
        let (link, found) = find(&surveyor, wanted).await?;
        let ResponseHeader { cluster_id: id, revision, .. } = link.header();
        let endpoints = shell::word(settings.endpoints.join(",").as_bytes());
        let cluster = Cluster {
            id,
            revision,
            output,
            settings,
            timeout,
            surveyor,
            needs,
            link: RefCell::new(link),
            landmarks: RefCell::default(),
            flags: format!("--cluster {id:x} --endpoints {endpoints}{given}"),
        };
        Ok((cluster, found))
    }

    /// The connection that is in use.
    pub(super) fn link(&self) -> Link {
        self.link.borrow().clone()
    }

    /// Sends a request that is safe to repeat. If the member fails, it is sent once more over a new connection.
    pub(super) async fn ask<Q: UnaryRequest + Clone>(&self, request: Q) -> Result<Q::Response, Error> {
        self.ask_among(1, request).await
    }

    /// As [`Cluster::ask`], for one of `count` requests that share the link, and so get the sum of their timeouts.
    pub(super) async fn ask_among<Q: UnaryRequest + Clone>(
        &self,
        count: usize,
        request: Q,
    ) -> Result<Q::Response, Error> {
        let ask = |request| async move {
            let link = self.link();
            link.client.ask(request, Some(Instant::now() + link.timeout * count as u32)).await
        };
        let error = match ask(request.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if !error.is_unavailable() || self.link().doubt().is_some() {
            return Err(error);
        }
        match self.reconnect().await {
            Ok(true) => ask(request).await,
            Ok(false) => Err(error),
            Err(failure) => Err(Error::Settings(failure.message.unwrap_or_default())),
        }
    }

    /// Replaces the connection by one to a member with current data and the same history. False if no member is current.
    async fn reconnect(&self) -> Result<bool, Failure> {
        let link = choose(&self.surveyor, Some(self.id), self.needs).await?;
        if link.doubt().is_some() {
            return Ok(false);
        }
        self.check_history(&link, true).await?;
        self.link.replace(link);
        Ok(true)
    }

    /// Makes every new connection prove that it has this landmark. It replaces an earlier one of its kind.
    pub(super) fn remember(&self, landmark: Landmark) {
        let mut landmarks = self.landmarks.borrow_mut();
        landmarks.retain(|other| std::mem::discriminant(other) != std::mem::discriminant(&landmark));
        landmarks.push(landmark);
    }

    /// Remembers the landmark of a revision, for a command that may run long enough to reconnect.
    pub(super) async fn remember_revision(&self, revision: i64) {
        if let Some(landmark) = Landmark::change(&self.link(), revision).await {
            self.remember(landmark);
        }
    }

    /// Fails unless the member has the landmarks. A connection that stayed open is not refused because they are compacted.
    async fn check_history(&self, link: &Link, is_new: bool) -> Result<(), Failure> {
        let refusal = |why: &str| Err(Failure::new(ERROR, format!("{} {why}", link.endpoint)));
        let other = "now leads to a cluster with the same ID but another history, such as a restored copy";
        if link.header().revision < self.revision {
            return refusal(other);
        }
        let landmarks = self.landmarks.borrow().clone();
        for landmark in landmarks {
            match landmark.is_at(link).await {
                Ok(true) => {}
                Err(error) if error.is(api::Error::Compacted) => {
                    if is_new && landmark.is_required() {
                        return refusal(
                            "was reconnected, and the revisions that identify the cluster are compacted",
                        );
                    }
                }
                Err(error) if !error.is(api::Error::FutureRev) => return Err(failure(error)),
                _ => return refusal(other),
            }
        }
        Ok(())
    }

    /// Checks again that the member is of this cluster and not damaged, and changes to another member if it is damaged.
    pub(super) async fn refresh(&self) -> Result<(), Failure> {
        let response = self.ask(StatusRequest {}).await;
        let status = self.link().or_known(response).map_err(failure)?;
        check_identities(&[(self.link().endpoint, status.header.unwrap_or_default())], Some(self.id))?;
        self.link.borrow_mut().status.errors = status.errors;
        if self.link().doubt().is_some() {
            self.reconnect().await?;
        }
        self.unless_current("the command has stopped")
    }

    /// As [`Cluster::refresh`], and checks the landmarks, too: behind a proxy, an open connection can lead elsewhere.
    pub(super) async fn verify(&self) -> Result<(), Failure> {
        self.refresh().await?;
        self.check_history(&self.link(), false).await
    }

    /// False if no named member could reach a quorum.
    pub(super) fn has_quorum(&self) -> bool {
        self.link.borrow().has_quorum
    }

    /// Fails without a quorum. For commands that do not use the member's data.
    pub(super) fn require_quorum(&self) -> Result<(), Failure> {
        if self.has_quorum() { Ok(()) } else { self.require_current() }
    }

    /// Fails unless the data of the member in use is current. For commands that are useless or harmful with other data.
    pub(super) fn require_current(&self) -> Result<(), Failure> {
        self.unless_current("nothing was done")
    }

    /// The result of a command that has printed its answer.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        let is_old = self.link().doubt() == Some(Doubt::NoQuorum);
        self.unless_current(if is_old {
            "this answer may be out of date"
        } else {
            "this answer may be wrong"
        })
    }

    fn unless_current(&self, consequence: &str) -> Result<(), Failure> {
        let link = self.link();
        let why = match link.doubt() {
            None => return Ok(()),
            Some(Doubt::NoQuorum) => "cannot reach a quorum",
            Some(Doubt::Damaged) => {
                "has corrupt data (see `cairn status`); add another member to --endpoints"
            }
            Some(Doubt::Disputed) => {
                "may have corrupt data: members differ (alarm CORRUPT; see `cairn status`)"
            }
        };
        Err(Failure::new(ERROR, format!("{consequence}: {} {why}", link.endpoint)))
    }

    /// Surveys from the connection in use. The rows are all members, or the replica in use: commands stay with it.
    pub(super) async fn rows(&self) -> Result<(Vec<Row>, Survey), Failure> {
        // This replaces a broken connection.
        self.ask(StatusRequest {}).await.map_err(failure)?;
        let survey = self.surveyor.glance(Some(self.link())).await?;
        let replica = survey.census.replicas.iter().find(|row| row.endpoint == survey.anchor.endpoint);
        Ok((replica.map_or_else(|| survey.census.members.clone(), |row| vec![row.clone()]), survey))
    }

    /// Connects to each of [`Cluster::rows`].
    pub(super) async fn reach_all(&self) -> Result<Vec<Reached>, Failure> {
        let (rows, survey) = self.rows().await?;
        Ok(rows.into_iter().map(|row| Reached { link: survey.link(&row), name: row.name }).collect())
    }

    /// Runs a request for each member at once. The result is none for a member that is much slower than the fastest.
    pub(super) async fn gather<T, E>(
        &self,
        requests: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    ) -> Vec<Option<Result<T, E>>> {
        gather(requests, Result::is_ok, |took| self.surveyor.grace(took)).await
    }
}

/// The cluster that `--cluster` names. Fails if a flag that limits the command is empty.
pub(super) fn wanted_cluster(call: &Call) -> Result<Option<u64>, Failure> {
    let is_empty = |flag: &&str| call.flags.is_given(flag) && call.flags.text(flag).is_empty();
    if let Some(flag) = GUARDS.into_iter().map(|flag| spelled(&call.flags, flag)).find(is_empty) {
        return Err(Failure::args(format!("--{flag} is empty: give it a value, or leave it out")));
    }
    Ok(match call.flags.text(spelled(&call.flags, "cluster")) {
        "" => None,
        text => Some(u64::from_str_radix(text, 16).map_err(|_| {
            Failure::args(format!("--cluster: {text:?} is not a hexadecimal ID; `cairn status` prints it"))
        })?),
    })
}

/// Refuses a response from another cluster than the one that `--cluster` names. For commands that have no [`Cluster`].
pub(crate) fn require_named(call: &Call, endpoint: &str, header: ResponseHeader) -> Result<(), Failure> {
    check_identities(&[(endpoint.to_owned(), header)], wanted_cluster(call)?)
}

/// Tries all endpoints, and returns the most capable one that is up to date and undamaged, or else the one with the newest data.
async fn choose(surveyor: &Surveyor, wanted: Option<u64>, needs: Needs) -> Result<Link, Failure> {
    let settings = &surveyor.settings;
    let needs_quorum = needs != Needs::Response;
    let identities = &RefCell::new(Vec::new());
    let attempts = settings.endpoints.iter().map(|endpoint| async move {
        let mut link = match surveyor.open(endpoint, None).await {
            Ok(link) => link,
            Err(Failure { code, message }) => {
                return Err(Failure { code, message: surveyor.inquire(endpoint).await.or(message) });
            }
        };
        identities.borrow_mut().push((endpoint.clone(), link.header()));
        if needs == Needs::Voter && link.is_learner() {
            return Err(Failure::new(ERROR, learner_refusal(endpoint, "write")));
        }
        if needs_quorum {
            link.catch_up().await?;
        }
        let has_choice = needs_quorum && link.has_quorum && settings.endpoints.len() > 1;
        let abilities = if has_choice { link.abilities().await } else { 0 };
        Ok::<_, Failure>((link, abilities))
    });
    let is_good = |result: &Result<(Link, u8), Failure>| {
        result.as_ref().is_ok_and(|(link, _)| link.has_quorum && link.doubt() != Some(Doubt::Damaged))
    };
    let results = gather(attempts, is_good, |took| IDENTITY_GRACE + took).await;
    let identities = identities.take();
    check_identities(&identities, wanted)?;
    // Of equal ones the last is the maximum, so this prefers the endpoint that was named first.
    let best = results.iter().flatten().flatten().rev().max_by_key(|(link, abilities)| {
        let rank = if link.has_quorum { i64::from(!link.is_learner()) } else { link.header().revision };
        (link.has_quorum, link.doubt() != Some(Doubt::Damaged), rank, *abilities)
    });
    if let Some((link, _)) = best {
        if needs_quorum {
            check_twins(link, results.iter().flatten().flatten().map(|(other, _)| other)).await?;
        }
        return Ok(link.clone());
    }
    Err(no_response(results.into_iter().flatten().filter_map(Result::err).collect()))
}

/// The failure of a command that can use none of its endpoints.
pub(super) fn no_response(failures: Vec<Failure>) -> Failure {
    let code = failures.iter().map(|failure| failure.code).min().unwrap_or(BAD_CONNECTION);
    let mut messages: Vec<String> = failures.into_iter().filter_map(|failure| failure.message).collect();
    messages.dedup();
    Failure::new(
        code,
        if messages.is_empty() { "there is no endpoint".to_owned() } else { messages.join("; ") },
    )
}

/// Refuses endpoints of different clusters, and of another cluster than `wanted`.
fn check_identities(identities: &[(String, ResponseHeader)], wanted: Option<u64>) -> Result<(), Failure> {
    let Some((first, header)) = identities.first() else { return Ok(()) };
    let expected = wanted.unwrap_or(header.cluster_id);
    let Some((endpoint, other)) = identities.iter().find(|(_, header)| header.cluster_id != expected) else {
        return Ok(());
    };
    let found = format!("{endpoint} belongs to cluster {:x}", other.cluster_id);
    Err(match wanted {
        Some(_) => Failure::new(ERROR, format!("{found}, but this command is for cluster {expected:x}")),
        None => {
            Failure::new(ERROR, format!("{found}, and {first} to cluster {expected:x}: name one cluster"))
        }
    })
}

/// Refuses endpoints of different clusters that have the same ID.
async fn check_twins(chosen: &Link, all: impl Iterator<Item = &Link>) -> Result<(), Failure> {
    let others: Vec<&Link> = all.filter(|other| other.endpoint != chosen.endpoint).collect();
    let verdicts = join_all(others.iter().map(|other| twins::are_twins(chosen, other, &[]))).await;
    let Some((twin, _)) = others.iter().zip(verdicts).find(|(_, is_twin)| *is_twin) else { return Ok(()) };
    let why = "belong to different clusters with the same ID: name one cluster";
    Err(Failure::new(ERROR, format!("{} and {} {why}", chosen.endpoint, twin.endpoint)))
}

/// Runs all futures at once. After the first good result, the others get `grace` of the time that it took.
pub(super) async fn gather<T>(
    futures: impl Iterator<Item = impl Future<Output = T>>,
    is_good: impl Fn(&T) -> bool,
    grace: impl Fn(Duration) -> Duration,
) -> Vec<Option<T>> {
    let began = Instant::now();
    let mut running: FuturesUnordered<_> =
        futures.enumerate().map(|(at, future)| future.map(move |result| (at, result))).collect();
    let mut results: Vec<Option<T>> = std::iter::repeat_with(|| None).take(running.len()).collect();
    let mut deadline = None;
    loop {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, running.next()).await.ok().flatten(),
            None => running.next().await,
        };
        let Some((at, result)) = next else { return results };
        if deadline.is_none() && is_good(&result) {
            deadline = Some(Instant::now() + grace(began.elapsed()));
        }
        results[at] = Some(result);
    }
}

pub(super) fn silence(endpoint: &str) -> String {
    format!("{endpoint} does not respond")
}

/// Whether the server does not have an RPC of Cairn's own.
pub(super) fn is_unknown_call(error: &Error) -> bool {
    let is_unknown = |text: &str| text.starts_with("unknown service") || text.starts_with("unknown method");
    matches!(error, Error::Refused(status) if is_unknown(status.message()))
}

/// The error of a request, with advice where there is some.
pub(super) fn failure(error: Error) -> Failure {
    let message = match &error {
        _ if is_unknown_call(&error) => {
            "this member lacks the RPC: it runs etcd, or an earlier version of Cairn"
        }
        _ if error.is(api::Error::UserEmpty) => "authentication is on: log in, for example with --user root",
        _ if error.is(api::Error::PermissionDenied) => "permission denied: this command needs the role root",
        Error::Late => "there was no response within --command-timeout",
        // Cairn's own messages need no gRPC code beside them.
        Error::Refused(status) if status.message().starts_with("this member ") => status.message(),
        _ => return error.into(),
    };
    Failure::new(ERROR, message)
}

/// The message of [`failure`].
pub(super) fn reason(error: Error) -> String {
    failure(error).message.unwrap_or_default()
}
