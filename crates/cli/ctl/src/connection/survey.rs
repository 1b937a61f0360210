//! The survey of a cluster, for every command that needs all of its members.
//!
//! It visits the named endpoints, and takes the member list from the best process there, the
//! *anchor*. It then visits all advertised addresses of the members that are still missing. This
//! file only collects the responses. [`census`] draws the conclusions, from IDs and not from
//! addresses: `localhost` or a load balancer can lead to any process.

pub(crate) mod census;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::cairnpb::MemberReport;
use api::etcdserverpb::AuthenticateRequest;
use api::problems::Kind;
use client::FailedAttempt;
use futures_util::future::join_all;
use tokio::time::timeout;

use self::census::{Census, Found, Process, Row, Visit};
use super::link::{Link, failure, gather, no_response, reason, silence};
use super::twins;
use crate::base::client::{Settings, web};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::sheet;

/// How much longer than the fastest process the others may take before they count as silent.
const GRACE: Duration = Duration::from_secs(1);

/// The conclusions of a survey, with its connections.
pub(crate) struct Survey {
    pub(crate) census: Census,
    pub(crate) anchor: Link,
    /// By address.
    links: BTreeMap<String, Link>,
}

impl Survey {
    /// The connection to a member or a replica, or why there is none.
    pub(crate) fn link(&self, row: &Row) -> Result<Link, String> {
        match &row.absence {
            Some(why) => Err(why.clone()),
            None => self.links.get(&row.endpoint).cloned().ok_or_else(|| silence(&row.endpoint)),
        }
    }

    /// Fails if the endpoints lead to more than one cluster.
    pub(crate) fn require_one_cluster(&self) -> Result<(), Failure> {
        self.census.second_cluster().map_or(Ok(()), |why| Err(Failure::new(ERROR, why)))
    }
}

/// How a command reaches the processes of a cluster.
#[derive(Clone)]
pub(crate) struct Surveyor {
    pub(crate) settings: Settings,
    pub(crate) timeout: Duration,
    /// Whether slow processes get the whole timeout.
    pub(crate) is_patient: bool,
    /// False if the identity of a member is enough. etcd 3.6.4 gives its status only to root.
    pub(crate) needs_status: bool,
    /// TLS for the question why a process waits.
    inquiry: tls::Client,
    /// TLS for `/metrics`.
    pub(super) http: tls::Client,
}

/// Connections by address, or why there are none.
type Opened = BTreeMap<String, Result<Link, Failure>>;

impl Surveyor {
    pub(crate) fn new(call: &Call, settings: Settings) -> Surveyor {
        // Failed attempts are not logged: their result is reported once.
        let report = if call.flags.is_set("debug") { settings.report } else { |_: &FailedAttempt<'_>| {} };
        Surveyor {
            timeout: call.timeout(),
            // `slow` needs the report of the slowest process most.
            is_patient: call.flags.is_given("command-timeout") || call.name == "slow",
            needs_status: !call.is_for_keys(),
            // A port for gRPC alone refuses a handshake without h2.
            inquiry: settings.tls.speaking(&["http/1.1", "h2", tls::INQUIRY]),
            http: settings.tls.speaking(&["http/1.1"]),
            settings: Settings { report, ..settings },
        }
    }

    /// Surveys the cluster at the named endpoints. The anchor has a quorum if any of them has.
    pub(crate) async fn survey(&self) -> Result<Survey, Failure> {
        let mut opened = self.open_named().await;
        let confirming = opened.values_mut().flatten().map(|link| async move {
            link.has_quorum = false;
            link.catch_up().await.map(|()| link.has_quorum)
        });
        // Even a patient command waits for one quorum only.
        let confirmed = gather(confirming, |result| *result == Ok(true), |took| GRACE + 3 * took).await;
        confirmed.into_iter().flatten().try_for_each(|result| result.map(drop))?;
        self.complete(opened, None, true).await
    }

    /// Adds the next step to the failure of a survey, if nothing listens at the named endpoints. No process is left to report that.
    pub(crate) async fn advised(&self, mut failure: Failure) -> Failure {
        let dials = self.settings.endpoints.iter().map(|address| client::is_listening(address, GRACE));
        if let Some(why) = &mut failure.message
            && !join_all(dials).await.contains(&true)
        {
            *why += &format!("\nIf no member runs: {}", Kind::ClusterDown.next_step());
        }
        failure
    }

    /// Surveys without a request that needs a quorum, from the given anchor if there is one. If that anchor is a replica, the
    /// members are not visited: a command that works on a replica has no use for them.
    pub(crate) async fn glance(&self, anchor: Option<Link>) -> Result<Survey, Failure> {
        let leaves_replica = anchor.is_none();
        self.glance_from(anchor, leaves_replica).await
    }

    /// As [`Surveyor::glance`], but visits the members from a replica too.
    pub(crate) async fn glance_at_all(&self, anchor: Link) -> Result<Survey, Failure> {
        self.glance_from(Some(anchor), true).await
    }

    async fn glance_from(&self, anchor: Option<Link>, leaves_replica: bool) -> Result<Survey, Failure> {
        let mut opened = self.open_named().await;
        let address = anchor.as_ref().map(|link| link.endpoint.clone());
        opened.extend(address.clone().zip(anchor.map(Ok)));
        opened.values_mut().flatten().for_each(|link| link.has_quorum = false);
        self.complete(opened, address, leaves_replica).await
    }

    async fn complete(
        &self,
        mut opened: Opened,
        anchor: Option<String>,
        leaves_replica: bool,
    ) -> Result<Survey, Failure> {
        let mut visits = self.visit_all(&mut opened).await;
        let Some(address) = anchor.or_else(|| census::anchor(&visits).map(str::to_owned)) else {
            return Err(no_response(opened.into_values().filter_map(Result::err).collect()));
        };
        let anchor = opened[&address].clone()?;
        let own = visits.iter().find(|visit| visit.address == address).and_then(Visit::process);
        let mut own = own.cloned().expect("each open connection has a process");
        if own.members.is_empty() {
            own.members = anchor.members().await.map_err(failure)?;
        }
        let has_learner = own.members.iter().any(|member| member.is_learner);
        let token = if has_learner { self.token(&anchor).await } else { None };
        let reports = twins::reports(&anchor).await;
        mark_twins(&anchor, &reports, &opened, &mut visits).await;

        let first = Census::of(&address, &own, &visits, &reports);
        let needs_members = leaves_replica || !own.is_replica();
        let missing = first.members.into_iter().filter(|row| needs_members && row.absence.is_some());
        let (mut addresses, mut distant) = (BTreeSet::from_iter(opened.keys().cloned()), BTreeSet::new());
        for Row { listed, .. } in missing {
            // A member that responds to the anchor is not frozen, so it gets the whole timeout.
            if !self.is_patient && reports.iter().any(|report| report.id == listed.id && report.is_reachable)
            {
                distant.extend(listed.client_ur_ls.clone());
            }
            addresses.extend(listed.client_ur_ls);
        }
        addresses.retain(|address| match opened.get(address) {
            // A named learner may have refused the login.
            Some(Err(failure)) => {
                token.is_some() || distant.contains(address) && failure.message == Some(silence(address))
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
        Ok(Survey { census: Census::of(&address, &own, &visits, &reports), anchor, links })
    }

    /// How long other processes may take after the fastest, which needed `took`.
    pub(crate) fn grace(&self, took: Duration) -> Duration {
        if self.is_patient { 2 * self.timeout } else { GRACE + 3 * took }
    }

    /// Connects to whichever process has an address.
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

    /// Finds out what is at an address. Unless that is a member or a replica, `opened` then says why.
    async fn visit(&self, address: &str, opened: &mut Result<Link, Failure>) -> Found {
        let link = match opened {
            Ok(link) => link,
            Err(failure) => {
                return match self.inquire(address).await {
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

    /// Why the process at an address does not serve yet. etcd does not respond.
    pub(crate) async fn inquire(&self, address: &str) -> Option<String> {
        let page = web::get(&self.settings, &self.inquiry, address, tls::INQUIRY, GRACE).await.ok()?;
        let reason = page.strip_prefix(tls::INQUIRY)?.trim();
        Some(format!("{address} does not serve clients yet. It is {}", sheet::name(reason)))
    }

    /// A token for the user's password, which all members accept. It is empty while authentication is off.
    async fn token(&self, voter: &Link) -> Option<String> {
        let Settings { user, password, .. } = &self.settings;
        if user.is_empty() || password.is_empty() {
            return None;
        }
        match voter.ask(AuthenticateRequest { name: user.clone(), password: password.clone() }).await {
            Ok(response) => Some(response.token),
            Err(error) => error.is(api::Error::AuthNotEnabled).then(String::new),
        }
    }
}

/// Pairs addresses with their connections. None stands for one that was too slow.
fn by_address(
    addresses: &BTreeSet<String>,
    links: impl IntoIterator<Item = Option<Result<Link, Failure>>>,
) -> Opened {
    let pairs = addresses.iter().zip(links).map(|(address, link)| {
        (address.clone(), link.unwrap_or_else(|| Err(Failure::new(ERROR, silence(address)))))
    });
    pairs.collect()
}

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
