//! The connection of a command to the cluster that the user named.
//!
//! Three rules are enforced here, for all commands:
//!
//! - *One cluster.* A connection is used only after the member behind it has reported the right cluster ID. A broken connection is
//!   not opened again silently: its replacement is checked, too.
//! - *Current answers.* The member confirms with a quorum that it is up to date. Otherwise [`Cluster::finish`] fails.
//! - *No waiting for a frozen endpoint.* All endpoints are tried at once, and the command uses one that responds.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use api::cairnpb::{LogRequest, MemberReport, MembersRequest, OverviewRequest, OverviewResponse};
use api::etcdserverpb::{
    AuthenticateRequest, Member, MemberListRequest, ResponseHeader, StatusRequest, StatusResponse,
};
use client::FailedAttempt;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use super::shell;
use crate::client::calls::Question;
use crate::client::{Client, Error, Settings};
use crate::command::Call;
use crate::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::output::Output;

/// How long the other endpoints may take to report their cluster ID, once one of them can be used.
const IDENTITY_GRACE: Duration = Duration::from_millis(250);

/// How much longer than the fastest member the others may take before they count as silent.
const MEMBER_GRACE: Duration = Duration::from_secs(1);

/// A connection to one member, whose identity is known.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) endpoint: String,
    pub(super) client: Client,
    status: StatusResponse,
    timeout: Duration,
}

impl Link {
    /// A learner refuses logins. It is sent `token` instead, if a voting member has issued one.
    async fn open(
        settings: &Settings,
        endpoint: &str,
        timeout: Duration,
        token: Option<&str>,
    ) -> Result<Link, Failure> {
        let settings = Settings { single_connection: true, ..settings.at(endpoint) };
        let greet = async {
            let connected = match (Client::connect(&settings).await, token) {
                (Err(error), Some(token)) if error.is(api::Error::NotSupportedForLearner) => {
                    let (user, password, token) = (String::new(), String::new(), token.to_owned());
                    Client::connect(&Settings { user, password, token, ..settings.clone() }).await
                }
                (connected, _) => connected,
            };
            let client = connected.map_err(|error| login_failure(endpoint, &error))?;
            match client.ask(StatusRequest {}, Some(Instant::now() + timeout)).await {
                Ok(status) => Ok(Link { endpoint: endpoint.to_owned(), client, status, timeout }),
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

    pub(super) fn header(&self) -> ResponseHeader {
        self.status.header.unwrap_or_default()
    }

    pub(super) fn is_learner(&self) -> bool {
        self.status.is_learner
    }

    /// Sends a request, with the whole `--command-timeout`.
    pub(super) async fn ask<Q: Question>(&self, request: Q) -> Result<Q::Answer, Error> {
        self.client.ask(request, Some(Instant::now() + self.timeout)).await
    }

    /// Waits until the member has applied everything that was committed before. False if it cannot reach a quorum.
    async fn catch_up(&mut self) -> Result<bool, Failure> {
        let confirmed = match self.is_learner() {
            // A learner refuses etcd's linearizable requests.
            true => self.ask(empty_log()).await.map(drop),
            false => self.ask(MemberListRequest { linearizable: true }).await.map(drop),
        };
        let is_current = match confirmed {
            Err(error) if error.is(api::Error::PermissionDenied) => return Err(failure(error)),
            confirmed => confirmed.is_ok(),
        };
        Ok(self.ask(StatusRequest {}).await.map(|status| self.status = status).is_ok() && is_current)
    }

    /// How many of Cairn's own RPCs the member has: 0 for etcd, 1 for a release without `Log`, and 2 for all.
    async fn abilities(&self) -> u8 {
        let (overview, log) = tokio::join!(self.ask(OverviewRequest {}), self.ask(empty_log()));
        [overview.err(), log.err()]
            .iter()
            .map(|error| u8::from(!error.as_ref().is_some_and(is_unknown_call)))
            .sum()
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

fn learner_refusal(endpoint: &str, task: &str) -> String {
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
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) endpoint: String,
    pub(super) link: Result<Link, String>,
}

/// The cluster that a command works on.
pub(super) struct Cluster {
    pub(super) id: u64,
    /// The current revision when the command began.
    pub(super) revision: i64,
    /// False if no named member could reach a quorum.
    pub(super) is_current: bool,
    pub(super) output: Output,
    pub(super) settings: Settings,
    pub(super) timeout: Duration,
    /// Whether the user chose the timeout, so that slow members get all of it.
    is_patient: bool,
    needs: Needs,
    link: RefCell<Link>,
    /// The IDs of the members behind the named endpoints, as far as they responded.
    named: Vec<(String, u64)>,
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
        let wanted = match call.flags.text("cluster-id") {
            "" => None,
            text => Some(u64::from_str_radix(text, 16).map_err(|_| {
                Failure::args(format!(
                    "--cluster-id: {text:?} is not a hexadecimal ID; `cairn status` prints it"
                ))
            })?),
        };
        // Before the environment is merged into the flags.
        let given = shell::connection_flags(&call.flags);
        let (settings, output) = call.settings().await?;
        // Failed attempts are not logged: their result is reported once.
        let report = if call.flags.is_set("debug") { settings.report } else { |_: &FailedAttempt<'_>| {} };
        let user_agent = format!("cairn-{}/{}", call.name, env!("CARGO_PKG_VERSION"));
        let settings = Settings { report, user_agent, ..settings };
        let timeout = call.timeout();
        let Chosen { link, is_current, named } = choose(&settings, timeout, wanted, needs).await?;
        let ResponseHeader { cluster_id: id, revision, .. } = link.header();
        let endpoints = shell::word(settings.endpoints.join(",").as_bytes());
        Ok(Cluster {
            id,
            revision,
            is_current,
            output,
            settings,
            timeout,
            is_patient: call.flags.is_given("command-timeout"),
            needs,
            link: RefCell::new(link),
            named,
            flags: format!("--cluster-id {id:x} --endpoints {endpoints}{given}"),
        })
    }

    /// The connection that is in use.
    pub(super) fn link(&self) -> Link {
        self.link.borrow().clone()
    }

    /// Sends a request that is safe to repeat. If the member fails, it is sent once more over a new connection.
    pub(super) async fn ask<Q: Question + Clone>(&self, request: Q) -> Result<Q::Answer, Error> {
        let error = match self.link().ask(request.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if !error.is_unavailable() || !self.is_current {
            return Err(error);
        }
        match choose(&self.settings, self.timeout, Some(self.id), self.needs).await {
            // A cluster with the same ID and an older revision is another one, or has been restored.
            Ok(Chosen { link, is_current: true, .. }) if link.header().revision >= self.revision => {
                self.link.replace(link.clone());
                link.ask(request).await
            }
            Ok(_) => Err(error),
            Err(failure) => Err(Error::Settings(failure.message.unwrap_or_default())),
        }
    }

    /// Fails unless the member in use is up to date. For commands that are useless or harmful with old data.
    pub(super) fn require_quorum(&self) -> Result<(), Failure> {
        self.unless_current("nothing was done")
    }

    /// The result of a command that has printed its answer.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        self.unless_current("this answer may be out of date")
    }

    fn unless_current(&self, consequence: &str) -> Result<(), Failure> {
        let message = || format!("{consequence}: {} cannot reach a quorum", self.link().endpoint);
        if self.is_current { Ok(()) } else { Err(Failure::new(ERROR, message())) }
    }

    /// The member list of the member in use.
    pub(super) async fn members(&self) -> Result<Vec<Member>, Error> {
        if !self.link().is_learner() {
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

    /// A token for the user's password, which all members accept. It is empty while authentication is off.
    async fn token(&self) -> Option<String> {
        let Settings { user, password, .. } = &self.settings;
        if user.is_empty() || password.is_empty() {
            return None;
        }
        match self.link().ask(AuthenticateRequest { name: user.clone(), password: password.clone() }).await {
            Ok(response) => Some(response.token),
            Err(error) => error.is(api::Error::AuthNotEnabled).then(String::new),
        }
    }

    /// Connects to every member, sorted by name: at a named endpoint if there is one, otherwise where it advertises. An advertised
    /// address can lead elsewhere from this machine, so the IDs of the cluster and of the member must match.
    pub(super) async fn reach_all(&self) -> Result<Vec<Reached>, Failure> {
        let members = self.members().await.map_err(failure)?;
        let addresses = |member: &Member| -> Vec<String> {
            let named = self.named.iter().find(|(_, id)| *id == member.id);
            named.map_or_else(|| member.client_ur_ls.clone(), |(endpoint, _)| vec![endpoint.clone()])
        };
        let mut endpoints = self.settings.endpoints.clone();
        for address in members.iter().flat_map(addresses) {
            if !endpoints.contains(&address) {
                endpoints.push(address);
            }
        }
        let token = if members.iter().any(|member| member.is_learner) { self.token().await } else { None };
        let opening = endpoints
            .iter()
            .map(|endpoint| Link::open(&self.settings, endpoint, self.timeout, token.as_deref()));
        let opened = self.gather(opening).await;
        let reach = |member: &Member| {
            let name = if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() };
            let is_it =
                |link: &&Link| (link.header().cluster_id, link.header().member_id) == (self.id, member.id);
            if let Some(link) = opened.iter().flatten().flatten().find(is_it) {
                return Reached {
                    id: member.id,
                    name,
                    endpoint: link.endpoint.clone(),
                    link: Ok(link.clone()),
                };
            }
            let endpoint = addresses(member).into_iter().next().unwrap_or_default();
            let why = match endpoints.iter().position(|tried| *tried == endpoint).map(|at| &opened[at]) {
                None => "it has not started yet".to_owned(),
                Some(None) => silence(&endpoint),
                Some(Some(Err(failure))) => failure.message.clone().unwrap_or_default(),
                Some(Some(Ok(other))) => format!(
                    "from here, its address {endpoint} leads to another {}: add one that reaches it to --endpoints",
                    if other.header().cluster_id == self.id { "member" } else { "cluster" }
                ),
            };
            Reached { id: member.id, name, endpoint, link: Err(why) }
        };
        let mut reached: Vec<Reached> = members.iter().map(reach).collect();
        reached.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(reached)
    }

    /// Runs a request for each member at once. The result is none for a member that is much slower than the fastest.
    pub(super) async fn gather<T, E>(
        &self,
        requests: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    ) -> Vec<Option<Result<T, E>>> {
        let grace = |took| if self.is_patient { 2 * self.timeout } else { MEMBER_GRACE + 3 * took };
        gather(requests, Result::is_ok, grace).await
    }
}

struct Chosen {
    link: Link,
    is_current: bool,
    named: Vec<(String, u64)>,
}

/// Tries all endpoints, and returns the most capable one that is up to date, or else the one with the newest data.
async fn choose(
    settings: &Settings,
    timeout: Duration,
    wanted: Option<u64>,
    needs: Needs,
) -> Result<Chosen, Failure> {
    let needs_quorum = needs != Needs::Response;
    let identities = &RefCell::new(Vec::new());
    let attempts = settings.endpoints.iter().map(|endpoint| async move {
        let mut link = Link::open(settings, endpoint, timeout, None).await?;
        identities.borrow_mut().push((endpoint.clone(), link.header()));
        if needs == Needs::Voter && link.is_learner() {
            return Err(Failure::new(ERROR, learner_refusal(endpoint, "write")));
        }
        let is_current = !needs_quorum || link.catch_up().await?;
        let has_choice = needs_quorum && is_current && settings.endpoints.len() > 1;
        let abilities = if has_choice { link.abilities().await } else { 0 };
        Ok::<_, Failure>((link, is_current, abilities))
    });
    let results = gather(attempts, |result| matches!(result, Ok((_, true, _))), |_| IDENTITY_GRACE).await;
    let identities = identities.take();
    check_identities(&identities, wanted)?;
    let named = identities.into_iter().map(|(endpoint, header)| (endpoint, header.member_id)).collect();
    // Of equal ones the last is the maximum, so this prefers the endpoint that was named first.
    let best =
        results.iter().flatten().flatten().rev().max_by_key(
            |(link, is_current, abilities)| match is_current {
                true => (true, i64::from(!link.is_learner()), *abilities),
                false => (false, link.header().revision, 0),
            },
        );
    if let Some((link, is_current, _)) = best {
        return Ok(Chosen { link: link.clone(), is_current: *is_current, named });
    }
    let failures: Vec<Failure> = results.into_iter().flatten().filter_map(Result::err).collect();
    let code = failures.iter().map(|failure| failure.code).min().unwrap_or(BAD_CONNECTION);
    let mut messages: Vec<String> = failures.into_iter().filter_map(|failure| failure.message).collect();
    messages.dedup();
    Err(Failure::new(
        code,
        if messages.is_empty() { "there is no endpoint".to_owned() } else { messages.join("; ") },
    ))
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

/// Runs all futures at once. After the first good result, the others get `grace` of the time that it took.
async fn gather<T>(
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

fn silence(endpoint: &str) -> String {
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
