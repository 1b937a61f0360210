//! Sends requests to the members of a cluster while a migration replaces their servers. A scan finds the
//! members.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::UnaryRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmMember, AlarmRequest, Member as Listed, StatusRequest, StatusResponse};
use futures_util::future::join_all;
use tls::Client as Tls;
use tokio::time::{Instant, sleep};

use crate::base::client::{Error, Settings, web};
use crate::base::command::Call;
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::connection::cluster::require_named;
use crate::connection::comparison::{self, Difference, Subject};
use crate::connection::connected::connect;
use crate::connection::link::Link;
use crate::connection::scan::ClusterScanner;
use crate::connection::scan::topology::Topology;

/// How long a membership change is retried while etcd refuses it as unhealthy.
const CHANGE_RETRY_TIME: Duration = Duration::from_secs(60);

/// How long a comparison of the member lists waits for a member that is behind.
const MAX_WAIT_FOR_LISTS: Duration = Duration::from_secs(5);

/// The server program that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Etcd,
    Cairn,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Etcd => "etcd",
            Kind::Cairn => "Cairn",
        })
    }
}

/// What a member reports about itself.
#[derive(Clone, Debug)]
pub(super) struct ServerInfo {
    pub(super) kind: Kind,
    pub(super) status: StatusResponse,
}

impl ServerInfo {
    fn of(link: Link) -> ServerInfo {
        ServerInfo { kind: if link.is_cairn { Kind::Cairn } else { Kind::Etcd }, status: link.status }
    }
}

/// A member from the member list, with its own report or the reason why there is none.
#[derive(Clone, Debug)]
pub(super) struct Member {
    /// The member's entry in the member list.
    pub(super) listed: Listed,
    pub(super) info: Result<ServerInfo, String>,
}

impl Member {
    pub(super) fn kind(&self) -> Option<Kind> {
        self.info.as_ref().ok().map(|info| info.kind)
    }

    pub(super) fn leads(&self) -> bool {
        self.info.as_ref().is_ok_and(|info| info.status.leader == self.listed.id)
    }

    /// Whether the member is a voter that does not run the server `to` yet.
    pub(super) fn is_to_move(&self, to: Kind) -> bool {
        !self.listed.is_learner && self.kind() != Some(to)
    }

    /// The target of the downgrade that is in progress.
    pub(super) fn downgrade(&self) -> Option<&str> {
        let info = self.info.as_ref().ok()?.status.downgrade_info.as_ref()?;
        info.enabled.then_some(&info.target_version)
    }

    /// The name, or the id of a member that was never started.
    pub(super) fn name(&self) -> String {
        match &self.listed.name[..] {
            "" => format!("{:x}", self.listed.id),
            name => name.to_owned(),
        }
    }

    /// The major, minor and patch version of the member, if it runs etcd.
    pub(super) fn etcd_version(&self) -> Option<(u32, u32, u32)> {
        let info = self.info.as_ref().ok().filter(|info| info.kind == Kind::Etcd)?;
        let mut parts = info.status.version.split(['.', '-', '+']).map(|part| part.parse().ok());
        Some((parts.next()??, parts.next()??, parts.next()??))
    }

    /// The member's name with its server, such as `m1 (etcd 3.5.29)`.
    pub(super) fn described(&self) -> String {
        let name = self.name();
        match &self.info {
            Ok(ServerInfo { kind: Kind::Etcd, status }) => format!("{name} (etcd {})", status.version),
            Ok(ServerInfo { kind: Kind::Cairn, .. }) => format!("{name} (Cairn)"),
            Err(_) => format!("{name} (unreachable)"),
        }
    }
}

/// Whether all members are known to support `AuthStatus`. That request goes through the Raft log, and etcd
/// 3.4 panics when it applies the entry.
pub(super) fn support_auth_status(all: &[Member]) -> bool {
    all.iter()
        .all(|member| member.info.is_ok() && member.etcd_version().is_none_or(|version| version >= (3, 5, 0)))
}

/// Connections to all members.
pub(super) struct Members {
    scanner: ClusterScanner,
    cluster_id: u64,
    /// The server program that the members are migrated to.
    pub(super) to: Kind,
    /// The client's settings. Their endpoints are those of the voters that responded in the last scan.
    settings: Settings,
    /// The TLS client for HTTP requests.
    web: Tls,
    /// The result of the last scan.
    pub(super) topology: Topology,
    /// The last connection to each member, by its ID.
    links: Mutex<BTreeMap<u64, Link>>,
}

impl Members {
    /// Connects to the endpoints of the settings.
    ///
    /// # Errors
    /// No endpoint responds, or the endpoints lead to several clusters.
    pub(super) async fn of(call: &Call, settings: Settings, to: Kind) -> Result<Members, Failure> {
        let mut scanner = ClusterScanner::new(call, settings.clone());
        scanner.waits_full_timeout = true;
        let scan = scanner.scan().await.map_err(|failure| {
            Failure::new(
                BAD_CONNECTION,
                format!("no endpoint responds; {}", failure.message.unwrap_or_default()),
            )
        })?;
        scan.require_one_cluster()?;
        require_named(call, &scan.anchor.endpoint, scan.anchor.header())?;
        Ok(Members {
            scanner,
            to,
            cluster_id: scan.anchor.header().cluster_id,
            web: settings.tls.speaking(&["http/1.1"]),
            settings,
            topology: scan.topology,
            links: Mutex::default(),
        })
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<u64, Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The deadline for a request that is sent now.
    fn until(&self) -> Option<Instant> {
        Some(Instant::now() + self.scanner.timeout)
    }

    /// Scans the cluster. Later requests go to the members that respond.
    ///
    /// # Errors
    /// There is no quorum, or the endpoints lead to another cluster.
    pub(super) async fn query_all(&mut self) -> Result<Vec<Member>, Failure> {
        let scan = self.scanner.scan().await?;
        scan.require_one_cluster()?;
        let anchor = &scan.anchor.endpoint;
        if scan.anchor.header().cluster_id != self.cluster_id {
            return Err(Failure::new(
                ERROR,
                format!(
                    "{anchor} now reports another cluster ID than when this command started; check which \
                     server runs at that address"
                ),
            ));
        }
        if !scan.anchor.has_quorum {
            let absences: String = scan.topology.absences().map(|line| format!("; {line}")).collect();
            return Err(Failure::new(ERROR, format!("{anchor} cannot reach a quorum{absences}")));
        }
        let mut members = Vec::new();
        let mut voters = Vec::new();
        for row in &scan.topology.members {
            let link = scan.link(row);
            if let Ok(link) = &link {
                self.links().insert(row.listed.id, link.clone());
                voters.extend((!row.listed.is_learner).then(|| link.endpoint.clone()));
            }
            members.push(Member { listed: row.listed.clone(), info: link.map(ServerInfo::of) });
        }
        // The voters' addresses are added to the endpoints of later scans, because all members in
        // `--endpoints` may be replaced.
        let known = &mut self.scanner.settings.endpoints;
        known.retain(|endpoint| !voters.contains(endpoint));
        known.extend(voters.clone());
        if !voters.is_empty() {
            self.settings.endpoints = voters;
        }
        self.topology = scan.topology;
        // An unstarted learner that only some voters have in their member lists does not really exist, and so
        // never responds. Such a learner is left out, so that it does not block a migration back to etcd.
        let is_unstarted = |member: &Member| member.listed.is_learner && member.listed.name.is_empty();
        if self.to == Kind::Etcd
            && members.iter().any(is_unstarted)
            && let Some(lists) = self.compare_lists(&members).await
        {
            members.retain(|member| !is_unstarted(member) || !lists.names_member(member.listed.id));
        }
        Ok(members)
    }

    /// The voters that respond, with their names.
    pub(super) async fn voter_links(&self, all: &[Member]) -> Vec<(String, Link)> {
        let voters = all.iter().filter(|member| !member.listed.is_learner && member.info.is_ok());
        let links = voters.map(async |member| Some((member.name(), self.link(&member.listed).await.ok()?)));
        join_all(links).await.into_iter().flatten().collect()
    }

    /// Compares the member lists of the voters that respond. Returns `None` if no difference is found.
    pub(super) async fn compare_lists(&self, all: &[Member]) -> Option<Difference> {
        let voters = self.voter_links(all).await;
        comparison::compare(&voters, &[Subject::Members], MAX_WAIT_FOR_LISTS).await.differences.pop()
    }

    /// The address at which a member has responded last.
    fn endpoint(&self, member: &Listed) -> Option<String> {
        self.links().get(&member.id).map(|link| link.endpoint.clone())
    }

    /// Queries a member.
    ///
    /// # Errors
    /// The member does not respond.
    pub(super) async fn query(&self, member: &Listed) -> Result<ServerInfo, String> {
        self.link(member).await.map(ServerInfo::of)
    }

    /// Returns a connection to a member, with a fresh status. A broken connection is replaced by one that
    /// leads to the same cluster ID and member ID.
    pub(super) async fn link(&self, member: &Listed) -> Result<Link, String> {
        let leads_to_member =
            |link: &Link| (link.header().cluster_id, link.header().member_id) == (self.cluster_id, member.id);
        let known = self.links().get(&member.id).cloned();
        let addresses = match known {
            Some(mut link) => {
                let status = link.send(StatusRequest {}).await;
                if status.map(|status| link.status = status).is_ok() && leads_to_member(&link) {
                    return Ok(link);
                }
                vec![link.endpoint]
            }
            None => [&self.scanner.settings.endpoints[..], &member.client_ur_ls].concat(),
        };
        let opened = join_all(addresses.iter().map(|address| self.scanner.open(address, None))).await;
        let link = opened.into_iter().flatten().find(leads_to_member);
        let link = link.ok_or_else(|| format!("member {:x} does not respond", member.id))?;
        self.links().insert(member.id, link.clone());
        Ok(link)
    }

    /// If the process that serves at a member's address does not belong to this cluster, returns its member
    /// ID.
    pub(super) async fn foreign_member_at(&self, member: &Listed) -> Option<u64> {
        let rows = &self.topology.members;
        let row = rows.iter().find(|row| row.listed.id == member.id)?;
        let header = self.scanner.open(&row.endpoint, None).await.ok()?.header();
        let is_member =
            header.cluster_id == self.cluster_id && rows.iter().any(|row| row.listed.id == header.member_id);
        (!is_member).then_some(header.member_id)
    }

    /// Sends a request to any member.
    ///
    /// # Errors
    /// The errors of [`client::Client::call`].
    pub(super) async fn send<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Failure> {
        Ok(connect(&self.settings).await?.call(request, self.until()).await?)
    }

    /// Sends a request to one member.
    ///
    /// # Errors
    /// The errors of [`client::Client::call`].
    pub(super) async fn send_to<Q: UnaryRequest>(
        &self,
        member: &Listed,
        request: Q,
    ) -> Result<Q::Response, Error> {
        self.link(member).await.map_err(Error::Settings)?.send(request).await
    }

    /// Changes the membership. etcd refuses that until all members have been connected for some seconds.
    ///
    /// # Errors
    /// The cluster refuses the change for another reason, or for longer than [`CHANGE_RETRY_TIME`].
    pub(super) async fn change<Q: UnaryRequest + Clone>(&self, request: Q) -> Result<Q::Response, Failure> {
        let until = Instant::now() + CHANGE_RETRY_TIME;
        loop {
            let client = connect(&self.settings).await?;
            match client.call(request.clone(), self.until()).await {
                Err(error) if error.is(api::Error::Unhealthy) && Instant::now() < until => {
                    sleep(Duration::from_secs(1)).await;
                }
                response => return Ok(response?),
            }
        }
    }

    /// The active alarms.
    ///
    /// # Errors
    /// No member returns the alarms.
    pub(super) async fn alarms(&self) -> Result<Vec<AlarmMember>, Failure> {
        let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
        Ok(self.send(request).await?.alarms)
    }

    /// Fetches a page over HTTP; None if there is none.
    pub(super) async fn page(&self, member: &Listed, path: &str) -> Option<String> {
        let endpoint = self.endpoint(member)?;
        web::get(&self.settings, &self.web, &endpoint, path, self.scanner.timeout).await.ok()
    }

    /// The cluster version that a member knows, such as `3.5`.
    pub(super) async fn cluster_version(&self, member: &Listed) -> Option<String> {
        let page = self.page(member, "/version").await?;
        let version = page.split_once("\"etcdcluster\":\"")?.1.split('"').next()?;
        Some(version.rsplit_once('.').map_or(version, |(minor, _)| minor).to_owned())
    }
}
