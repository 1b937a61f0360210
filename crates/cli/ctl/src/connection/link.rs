//! A connection to one member, and what its errors mean.

use std::pin::pin;
use std::time::Duration;

use api::UnaryRequest;
use api::cairnpb::{LogRequest, MemberReport, MembersRequest, OverviewRequest, OverviewResponse};
use api::confirmation::Confirmation;
use api::etcdserverpb::{Member, MemberListRequest, ResponseHeader, StatusRequest, StatusResponse};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use super::lost_quorum;
use crate::base::client::{Client, Error, Settings};
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};

/// Why a member's data cannot be trusted to be current and correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataProblem {
    /// An alarm names the member, or it has found damage itself.
    Damaged,
    /// Members have different data, and no majority shows which one is damaged.
    Disputed,
    /// The member could not confirm with a quorum that it is up to date.
    NoQuorum,
}

/// A connection to one member, whose identity is known.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) endpoint: String,
    pub(crate) client: Client,
    pub(crate) timeout: Duration,
    /// How long the connection and the login took.
    pub(crate) took: Duration,
    pub(crate) is_cairn: bool,
    pub(crate) status: StatusResponse,
    /// False if the member has failed to confirm with a quorum that it is up to date.
    pub(crate) has_quorum: bool,
    /// Whether the member has found damage in its data, with or without an alarm.
    is_damaged: bool,
    /// Set if the response to the first status request has confirmed that the member is up to date and has
    /// found no damage.
    pub(crate) confirmation: Option<Confirmation>,
}

impl Link {
    /// Connects to an endpoint, logs in and reads the status. A learner refuses logins, so it is sent `token`
    /// instead, if a voting member has issued one. Unless `needs_status` is set, a user who may not read the
    /// status gets only the member's identity.
    pub(crate) async fn open(
        settings: &Settings,
        http: &tls::Client,
        timeout: Duration,
        needs_status: bool,
        endpoint: &str,
        token: Option<&str>,
    ) -> Result<Link, Failure> {
        let settings = Settings { single_connection: true, ..settings.at(endpoint) };
        let began = Instant::now();
        let handshake = async {
            let connected = match (Client::connect(&settings).await, token) {
                (Err(error), Some(token)) if error.is(api::Error::NotSupportedForLearner) => {
                    let user = String::new();
                    let password = String::new();
                    let token = token.to_owned();
                    Client::connect(&Settings { user, password, token, ..settings.clone() }).await
                }
                (connected, _) => connected,
            };
            let client = match connected {
                Ok(client) => client,
                Err(error) => return Err(login_failure(&settings, http, endpoint, &error).await),
            };
            let until = Some(Instant::now() + timeout);
            let response = match client.call_with_metadata(StatusRequest {}, until).await {
                Err(error) if error.is(api::Error::PermissionDenied) && !needs_status => {
                    let list =
                        client.call_with_metadata(MemberListRequest { linearizable: false }, until).await;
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
                    confirmation: (response.metadata().get(api::confirmation::HEADER))
                        .and_then(|value| Confirmation::parse(value.to_str().ok()?)),
                    status: response.into_inner(),
                    has_quorum: true,
                    is_damaged: false,
                }),
                // `Late` means that the deadline has passed.
                Err(Error::Late) => Err(Failure::new(ERROR, no_response_text(endpoint))),
                Err(error) => Err(failure(error)),
            }
        };
        // The handshake retries until its deadline. `explain` probes the endpoint meanwhile, and so detects a
        // closed or wrong port at once. It yields the cause, or `None` if a server responds there.
        let cause = client::explain(&settings, endpoint).shared();
        let unreachable = |cause| Failure::new(BAD_CONNECTION, cause);
        tokio::select! {
            opened = pin!(handshake) => match opened {
                Ok(link) => Ok(link),
                Err(failure) => Err(cause.clone().await.map_or(failure, unreachable)),
            },
            Some(cause) = cause.clone() => Err(unreachable(cause)),
        }
    }

    pub(crate) fn header(&self) -> ResponseHeader {
        self.status.header.unwrap_or_default()
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.status.is_learner
    }

    /// The most serious reason not to trust the member's data.
    pub(crate) fn data_problem(&self) -> Option<DataProblem> {
        // A status lists the alarms as text. Unlike the Alarm RPC, it needs no quorum and no permission.
        let has_alarm = |member: u64, kind: &str| {
            self.status.errors.iter().any(|error| error.trim() == format!("memberID:{member} alarm:{kind}"))
        };
        // REPAIR_BLOCKED means that the member is damaged and cannot repair itself. A CORRUPT alarm with the
        // ID 0, or without an ID, blames no particular member.
        let id = self.header().member_id;
        if self.is_damaged || has_alarm(id, "CORRUPT") || has_alarm(id, "REPAIR_BLOCKED") {
            Some(DataProblem::Damaged)
        } else if has_alarm(0, "CORRUPT")
            || self.status.errors.iter().any(|error| error.trim() == "alarm:CORRUPT")
        {
            Some(DataProblem::Disputed)
        } else {
            (!self.has_quorum).then_some(DataProblem::NoQuorum)
        }
    }

    /// Whether the member's data is damaged, or differs from the majority's. The latter raises no alarm.
    pub(super) fn has_bad_data(&self) -> bool {
        self.data_problem() == Some(DataProblem::Damaged) || divergence(&self.status).is_some()
    }

    /// Sends a request, with the whole `--command-timeout`.
    pub(crate) async fn send<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.client.call(request, Some(Instant::now() + self.timeout)).await
    }

    /// As [`Link::send`], with extra time for a request that makes the member read its whole database while
    /// it serves clients.
    pub(crate) async fn send_with_time_to_read<Q: UnaryRequest>(
        &self,
        request: Q,
    ) -> Result<Q::Response, Error> {
        const BYTES_PER_SECOND: u64 = 25_000_000;
        let reading = Duration::from_secs(self.status.db_size.unsigned_abs() / BYTES_PER_SECOND);
        self.client.call(request, Some(Instant::now() + self.timeout + reading)).await
    }

    /// Waits until the member has applied everything that was committed before this call, and refreshes the
    /// state that [`Link::data_problem`] checks.
    pub(crate) async fn catch_up(&mut self) -> Result<(), Failure> {
        let confirming = async {
            match self.is_learner() {
                // A learner refuses etcd's linearizable requests.
                true => self.send(empty_log()).await.map(drop),
                false => self.send(MemberListRequest { linearizable: true }).await.map(drop),
            }
        };
        let (confirmed, overview) = tokio::join!(confirming, self.send(OverviewRequest {}));
        let is_confirmed = match confirmed {
            Err(error) if error.is(api::Error::PermissionDenied) => return Err(failure(error)),
            confirmed => confirmed.is_ok(),
        };
        self.is_damaged = overview.is_ok_and(|overview| overview.is_damaged);
        let has_status =
            self.or_last_status(self.send(StatusRequest {}).await).map(|status| self.status = status).is_ok();
        self.has_quorum = is_confirmed && has_status;
        Ok(())
    }

    /// Returns the status in `response`, or the last known status if this user may not read one.
    pub(super) fn or_last_status(
        &self,
        response: Result<StatusResponse, Error>,
    ) -> Result<StatusResponse, Error> {
        match response {
            Err(error) if error.is(api::Error::PermissionDenied) => Ok(self.status.clone()),
            response => response,
        }
    }

    /// Ranks the member by how many of Cairn's own RPCs it supports: 0 for etcd, 1 for a release without
    /// `Log`, and 2 for all.
    pub(super) async fn rpc_support(&self) -> u8 {
        // Only releases with all RPCs add a confirmation (`api::confirmation`) to their status response.
        if self.confirmation.is_some() {
            return 2;
        }
        let (overview, log) = tokio::join!(self.send(OverviewRequest {}), self.send(empty_log()));
        [overview.err(), log.err()]
            .iter()
            .map(|error| u8::from(!error.as_ref().is_some_and(is_unknown_rpc)))
            .sum()
    }

    /// The member list. A replica lists itself, and then the members.
    pub(crate) async fn members(&self) -> Result<Vec<Member>, Error> {
        if !self.is_learner() {
            return Ok(self.send(MemberListRequest { linearizable: false }).await?.members);
        }
        // A learner refuses etcd's MemberList RPC, so Cairn's Members RPC is used.
        let member = |MemberReport { id, name, client_urls, is_learner, .. }| Member {
            id,
            name,
            client_ur_ls: client_urls,
            is_learner,
            ..Member::default()
        };
        Ok(self.send(MembersRequest {}).await?.members.into_iter().map(member).collect())
    }

    /// Returns the member's overview. etcd lacks that RPC, so its overview is built from its status, and has
    /// no `cairn_version`.
    pub(crate) async fn overview(&self) -> Result<OverviewResponse, Error> {
        match self.send(OverviewRequest {}).await {
            Err(error) if is_unknown_rpc(&error) => Ok(OverviewResponse {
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

async fn login_failure(settings: &Settings, http: &tls::Client, endpoint: &str, error: &Error) -> Failure {
    let message = match error {
        _ if error.is(api::Error::NotSupportedForLearner) => learner_refusal(endpoint, "check a password"),
        _ if error.is_unavailable() => {
            let rule = "a login with a password needs a quorum, but a client certificate works without one";
            // The member's metrics, which need no login, show whether it has lost its quorum.
            match lost_quorum::report(settings, http, endpoint).await {
                Some(report) => format!("{report}. Start or reconnect the other members to log in: {rule}"),
                None => format!("the login at {endpoint} did not complete ({error}): {rule}"),
            }
        }
        _ => error.to_string(),
    };
    Failure::new(BAD_CONNECTION, message)
}

pub(crate) fn learner_refusal(endpoint: &str, task: &str) -> String {
    format!("{endpoint} is a learner, which cannot {task}: add a voting member to --endpoints")
}

/// A Log request that matches no revision. It probes for the RPC, and serves as a linearizable read on a
/// learner.
fn empty_log() -> LogRequest {
    LogRequest { from_revision: i64::MAX, ..LogRequest::default() }
}

/// The failure of a command that can use none of its endpoints. It joins the messages of the endpoints'
/// `failures`, and has their lowest exit code.
pub(crate) fn no_response(failures: Vec<Failure>) -> Failure {
    let code = failures.iter().map(|failure| failure.code).min().unwrap_or(BAD_CONNECTION);
    let mut messages: Vec<String> = failures.into_iter().filter_map(|failure| failure.message).collect();
    messages.dedup();
    Failure::new(
        code,
        if messages.is_empty() {
            "no endpoint is given; set --endpoints".to_owned()
        } else {
            messages.join("; ")
        },
    )
}

/// Runs all futures concurrently. After the first good result, the others get `grace(elapsed)` more time. A
/// future that is still pending then yields `None`.
pub(crate) async fn gather<T>(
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

pub(crate) fn no_response_text(endpoint: &str) -> String {
    format!("{endpoint} does not respond")
}

/// Whether an error means that the server lacks one of Cairn's own RPCs.
pub(crate) fn is_unknown_rpc(error: &Error) -> bool {
    let is_unknown = |text: &str| text.starts_with("unknown service") || text.starts_with("unknown method");
    matches!(error, Error::Refused(status) if is_unknown(status.message()))
}

/// Converts the error of a request into the command's failure, with advice where there is some.
pub(crate) fn failure(error: Error) -> Failure {
    let message = match &error {
        // An older Cairn lacks only the method, whereas etcd lacks the whole service.
        Error::Refused(status) if status.message().starts_with("unknown method") => {
            "this server does not support the command: it runs an older release"
        }
        _ if is_unknown_rpc(&error) => "this member does not support the command: it runs etcd",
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
pub(crate) fn reason(error: Error) -> String {
    failure(error).message.unwrap_or_default()
}

/// The error with which a member reports in its status that its data differs from the majority's.
pub(crate) fn divergence(status: &StatusResponse) -> Option<&String> {
    status.errors.iter().find(|error| error.contains("serves no keys"))
}
