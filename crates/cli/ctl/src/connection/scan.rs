//! Scans a cluster: contacts all of its members, for the commands that need every one.
//!
//! A scan visits the named endpoints, and reads the member list from the best-informed process among them,
//! the *anchor*. It then visits all advertised addresses of the members that are still missing. This file
//! only collects the responses. [`topology`] draws the conclusions, from IDs and not from addresses, because
//! `localhost` or a load balancer can lead to any process.

pub(crate) mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::cairnpb::MemberReport;
use api::etcdserverpb::AuthenticateRequest;
use api::problems::Kind;
use client::FailedAttempt;
use futures_util::future::join_all;
use tokio::time::timeout;

use self::topology::{Found, Process, ServerRow, Topology, Visit};
use super::link::{Link, failure, gather, no_response, no_response_text, reason};
use super::twins;
use crate::base::client::{Settings, web};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;

/// The fixed part of the time that slower processes get after the fastest has responded
/// ([`ClusterScanner::grace`]). It is also the timeout of a connection check and of an inquiry.
const GRACE: Duration = Duration::from_secs(1);

/// The result of a scan, with the connections that it has opened.
pub(crate) struct Scan {
    pub(crate) topology: Topology,
    pub(crate) anchor: Link,
    /// The open connections, by address.
    links: BTreeMap<String, Link>,
}

impl Scan {
    /// The connection to a member or a replica, or why there is none.
    pub(crate) fn link(&self, row: &ServerRow) -> Result<Link, String> {
        match &row.absence {
            Some(why) => Err(why.clone()),
            None => self.links.get(&row.endpoint).cloned().ok_or_else(|| no_response_text(&row.endpoint)),
        }
    }

    /// Fails if the endpoints lead to more than one cluster.
    pub(crate) fn require_one_cluster(&self) -> Result<(), Failure> {
        self.topology.second_cluster().map_or(Ok(()), |why| Err(Failure::new(ERROR, why)))
    }
}

/// The settings with which a command connects to the processes of a cluster, and scans it.
#[derive(Clone)]
pub(crate) struct ClusterScanner {
    pub(crate) settings: Settings,
    pub(crate) timeout: Duration,
    /// Whether slow processes get the whole timeout.
    pub(crate) waits_full_timeout: bool,
    /// False if the identity of a member is enough, and its status is not needed. etcd 3.6.4 returns its
    /// status only to root.
    pub(crate) needs_status: bool,
    /// The TLS client for an *inquiry*: the HTTP request with which [`ClusterScanner::why_not_serving`] gets
    /// the state of a starting server.
    inquiry: tls::Client,
    /// The TLS client for `/metrics`.
    pub(super) http: tls::Client,
}

/// Connections by address, or why there are none.
type Opened = BTreeMap<String, Result<Link, Failure>>;

impl ClusterScanner {
    pub(crate) fn new(call: &Call, settings: Settings) -> ClusterScanner {
        // Without `--debug`, failed attempts are not logged, because their final result is reported once.
        let report = if call.flags.is_set("debug") { settings.report } else { |_: &FailedAttempt<'_>| {} };
        ClusterScanner {
            timeout: call.timeout(),
            // `cairn slow` always waits, because the slowest process has its most important report.
            waits_full_timeout: call.flags.is_given("command-timeout") || call.name == "slow",
            needs_status: !call.is_for_keys(),
            // `speaking` sets the ALPN protocols. h2 is among them because a port that serves only gRPC
            // refuses a handshake without it. `tls::INQUIRY` is the word that marks an inquiry: as a
            // protocol, as the HTTP path, and at the start of the response.
            inquiry: settings.tls.speaking(&["http/1.1", "h2", tls::INQUIRY]),
            http: settings.tls.speaking(&["http/1.1"]),
            settings: Settings { report, ..settings },
        }
    }

    /// Scans the cluster at the named endpoints. The anchor has a quorum if any named endpoint has one.
    pub(crate) async fn scan(&self) -> Result<Scan, Failure> {
        let mut opened = self.open_named().await;
        let confirming = opened.values_mut().flatten().map(|link| async move {
            // `catch_up` makes a linearizable request, and sets `has_quorum` if that succeeds.
            link.has_quorum = false;
            link.catch_up().await.map(|()| link.has_quorum)
        });
        // Once one endpoint has confirmed a quorum, the others get only a short grace period, even with
        // `waits_full_timeout`.
        let confirmed = gather(confirming, |result| *result == Ok(true), |took| GRACE + 3 * took).await;
        confirmed.into_iter().flatten().try_for_each(|result| result.map(drop))?;
        self.complete(opened, None, true).await
    }

    /// Adds advice to the failure of a scan if nothing listens at the named endpoints. Advice usually comes
    /// from a member's overview, but here no member runs.
    pub(crate) async fn with_advice(&self, mut failure: Failure) -> Failure {
        let dials = self.settings.endpoints.iter().map(|address| client::is_listening(address, GRACE));
        if let Some(why) = &mut failure.message
            && !join_all(dials).await.contains(&true)
        {
            *why += &format!("\nIf no member runs: {}", Kind::ClusterDown.next_step());
        }
        failure
    }

    /// Scans without any request that needs a quorum, from the given anchor if there is one. If the given
    /// anchor is a replica, the members are not visited, because a command that works on a replica does not
    /// need them.
    pub(crate) async fn scan_without_quorum(&self, anchor: Option<Link>) -> Result<Scan, Failure> {
        let visits_members = anchor.is_none();
        self.scan_from(anchor, visits_members).await
    }

    /// As [`ClusterScanner::scan_without_quorum`], but visits the members from a replica too.
    pub(crate) async fn scan_all_without_quorum(&self, anchor: Link) -> Result<Scan, Failure> {
        self.scan_from(Some(anchor), true).await
    }

    async fn scan_from(&self, anchor: Option<Link>, visits_members: bool) -> Result<Scan, Failure> {
        let mut opened = self.open_named().await;
        let address = anchor.as_ref().map(|link| link.endpoint.clone());
        opened.extend(address.clone().zip(anchor.map(Ok)));
        opened.values_mut().flatten().for_each(|link| link.has_quorum = false);
        self.complete(opened, address, visits_members).await
    }

    /// Completes a scan from the connections to the named endpoints: chooses the anchor unless its address is
    /// given, and visits the members that are still missing.
    async fn complete(
        &self,
        mut opened: Opened,
        anchor: Option<String>,
        visits_members: bool,
    ) -> Result<Scan, Failure> {
        let mut visits = self.visit_all(&mut opened).await;
        let Some(address) = anchor.or_else(|| topology::anchor(&visits).map(str::to_owned)) else {
            return Err(no_response(opened.into_values().filter_map(Result::err).collect()));
        };
        let anchor = opened[&address].clone()?;
        // `own` is what the anchor reports about itself.
        let own = visits.iter().find(|visit| visit.address == address).and_then(Visit::process);
        let mut own = own.cloned().expect("each open connection has a process");
        if own.members.is_empty() {
            own.members = anchor.members().await.map_err(failure)?;
        }
        let has_learner = own.members.iter().any(|member| member.is_learner);
        // A learner refuses logins, so it needs a token from a voter.
        let token = if has_learner { self.token(&anchor).await } else { None };
        // What the anchor has learned from the other members over its peer connections.
        let reports = twins::reports(&anchor).await;
        mark_twins(&anchor, &reports, &opened, &mut visits).await;

        // A preliminary topology shows which members have not responded at a named endpoint.
        let first = Topology::of(&address, &own, &visits, &reports);
        let needs_members = visits_members || !own.is_replica();
        let missing = first.members.into_iter().filter(|row| needs_members && row.absence.is_some());
        let mut addresses = BTreeSet::from_iter(opened.keys().cloned());
        // The addresses of *distant* members: those that respond to the anchor, but have not responded to
        // this scan.
        let mut distant = BTreeSet::new();
        for ServerRow { listed, .. } in missing {
            // A member that responds to the anchor is not frozen, so it gets the whole timeout.
            if !self.waits_full_timeout
                && reports.iter().any(|report| report.id == listed.id && report.is_reachable)
            {
                distant.extend(listed.client_ur_ls.clone());
            }
            addresses.extend(listed.client_ur_ls);
        }
        addresses.retain(|address| match opened.get(address) {
            // A named endpoint that has failed is tried again if it may be a learner that refused the login,
            // or a distant member that was too slow.
            Some(Err(failure)) => {
                token.is_some()
                    || distant.contains(address) && failure.message == Some(no_response_text(address))
            }
            link => link.is_none(),
        });
        let limit = anchor.took + self.grace(anchor.took);
        let opening = addresses.iter().map(|address| {
            let limit = if distant.contains(address) { limit.max(self.timeout) } else { limit };
            timeout(limit, self.open(address, token.as_deref()))
        });
        let links = join_all(opening).await;
        let mut more = by_address(&addresses, links.into_iter().map(Result::ok));
        more.values_mut().flatten().for_each(|link| link.has_quorum = false);
        let mut later = self.visit_all(&mut more).await;
        mark_twins(&anchor, &reports, &more, &mut later).await;

        visits.retain(|visit| !addresses.contains(&visit.address));
        visits.extend(later);
        let links = opened.into_values().chain(more.into_values()).flatten();
        let links = links.map(|link| (link.endpoint.clone(), link)).collect();
        Ok(Scan { topology: Topology::of(&address, &own, &visits, &reports), anchor, links })
    }

    /// How long other processes may take after the fastest, which needed `took`.
    pub(crate) fn grace(&self, took: Duration) -> Duration {
        if self.waits_full_timeout { 2 * self.timeout } else { GRACE + 3 * took }
    }

    /// Connects to the process at `address`, whichever process that is.
    pub(crate) async fn open(&self, address: &str, token: Option<&str>) -> Result<Link, Failure> {
        Link::open(&self.settings, &self.http, self.timeout, self.needs_status, address, token).await
    }

    async fn open_named(&self) -> Opened {
        let addresses: BTreeSet<String> = self.settings.endpoints.iter().cloned().collect();
        let opening = addresses.iter().map(|address| self.open(address, None));
        by_address(&addresses, gather(opening, Result::is_ok, |took| self.grace(took)).await)
    }

    async fn visit_all(&self, opened: &mut Opened) -> Vec<Visit> {
        join_all(opened.iter_mut().map(|(address, link)| async move {
            let is_named = self.settings.endpoints.contains(address);
            Visit { address: address.clone(), is_named, found: self.visit(address, link).await }
        }))
        .await
    }

    /// Finds out what runs at an address. If that is neither a serving member nor a serving replica, `opened`
    /// afterwards holds a failure with the reason.
    async fn visit(&self, address: &str, opened: &mut Result<Link, Failure>) -> Found {
        let link = match opened {
            Ok(link) => link,
            Err(failure) => {
                return match self.why_not_serving(address).await {
                    Some(why) => Found::Waiting(failure.message.insert(why).clone()),
                    None => Found::Nothing(failure.message.clone().unwrap_or_default()),
                };
            }
        };
        let (members, overview) = tokio::join!(link.members(), link.overview());
        let members = members.unwrap_or_default();
        // A gRPC proxy lists itself, without an ID.
        if members.iter().any(|member| member.id == 0) {
            let advice = "this command needs the address of a member in --endpoints";
            let why = format!("{address} is a gRPC proxy, which hides the cluster's members: {advice}");
            *opened = Err(Failure::new(ERROR, &why));
            return Found::Nothing(why);
        }
        Found::Process(Box::new(Process {
            status: link.status.clone(),
            has_quorum: link.has_quorum,
            overview: overview.map_err(reason),
            members,
            is_twin: false,
        }))
    }

    /// Queries why the process at an address does not serve clients yet. Only a Cairn server that is starting
    /// responds to this query.
    pub(crate) async fn why_not_serving(&self, address: &str) -> Option<String> {
        let page = web::get(&self.settings, &self.inquiry, address, tls::INQUIRY, GRACE).await.ok()?;
        let reason = page.strip_prefix(tls::INQUIRY)?.trim();
        Some(format!("{address} does not serve clients yet. It is {}", human::one_line(reason)))
    }

    /// Logs in with the user's password, and returns a token that all members accept, including learners. The
    /// token is empty while authentication is off.
    async fn token(&self, voter: &Link) -> Option<String> {
        let Settings { user, password, .. } = &self.settings;
        if user.is_empty() || password.is_empty() {
            return None;
        }
        match voter.send(AuthenticateRequest { name: user.clone(), password: password.clone() }).await {
            Ok(response) => Some(response.token),
            Err(error) => error.is(api::Error::AuthNotEnabled).then(String::new),
        }
    }
}

/// Pairs addresses with their connections. In `links`, `None` stands for an attempt that was too slow.
fn by_address(
    addresses: &BTreeSet<String>,
    links: impl IntoIterator<Item = Option<Result<Link, Failure>>>,
) -> Opened {
    let pairs = addresses.iter().zip(links).map(|(address, link)| {
        (address.clone(), link.unwrap_or_else(|| Err(Failure::new(ERROR, no_response_text(address)))))
    });
    pairs.collect()
}

/// Sets `is_twin` for each visited process that has the anchor's cluster ID but belongs to another cluster.
async fn mark_twins(anchor: &Link, reports: &[MemberReport], opened: &Opened, visits: &mut [Visit]) {
    join_all(visits.iter_mut().map(|visit| async move {
        if let Found::Process(process) = &mut visit.found
            && let Some(Ok(link)) = opened.get(&visit.address)
            && link.endpoint != anchor.endpoint
            && link.header().cluster_id == anchor.header().cluster_id
        {
            process.is_twin = twins::are_twins(anchor, link, reports).await;
        }
    }))
    .await;
}
