//! Derives the members, replicas and problems of a cluster from the responses that a scan has collected. The
//! result depends only on the responses, and not on their order.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::cairnpb::{MemberReport, OverviewResponse, Peer};
use api::etcdserverpb::{Member, StatusResponse};

use crate::base::human;
use crate::connection::twins::is_same_process;

/// An address that was tried.
#[derive(Clone, Debug)]
pub(super) struct Visit {
    pub(super) address: String,
    /// Whether the address is in `--endpoints`.
    pub(super) is_named: bool,
    pub(super) found: Found,
}

#[derive(Clone, Debug)]
pub(super) enum Found {
    Process(Box<Process>),
    /// A process that does not serve yet, with its reason.
    Waiting(String),
    /// No member or replica responds, for this reason.
    Nothing(String),
}

/// What a member or a replica reports.
#[derive(Clone, Debug)]
pub(super) struct Process {
    pub(super) status: StatusResponse,
    /// Whether a quorum has confirmed that the process is up to date.
    pub(super) has_quorum: bool,
    pub(super) overview: Result<OverviewResponse, String>,
    /// The process's member list, in which a replica includes itself. Empty if the process refuses the
    /// request.
    pub(super) members: Vec<Member>,
    /// Whether a comparison with the anchor has shown that the process belongs to another cluster with the
    /// same ID.
    pub(super) is_twin: bool,
}

/// What a scan has learned about one member or replica.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServerRow {
    /// The server's entry in the member list.
    pub(crate) listed: Member,
    pub(crate) name: String,
    /// The address at which the server has responded, or should have.
    pub(crate) endpoint: String,
    /// Why the server has not responded at `endpoint`; `None` if it has.
    pub(crate) absence: Option<String>,
    /// The server's overview, received directly or through the anchor, or the reason why there is none.
    pub(crate) overview: Result<OverviewResponse, String>,
}

/// The kinds of findings, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    SecondCluster,
    /// Members disagree on the members or on the users.
    Disagreement,
    /// A member has another cluster secret, or none.
    Secret,
    /// A member runs, but the anchor cannot connect to it.
    Disconnected,
    /// A replica does not replicate, although the cluster has a quorum.
    StaleReplica,
    /// A process is not a member any longer.
    Former,
    /// A process runs, but does not serve clients yet.
    Waiting,
    /// Nothing responds at a named endpoint, and that endpoint is not already reported as an absent member's.
    Unresponsive,
}

/// A problem that a scan has found. An *absent* member, which has responded at no address, is reported in its
/// [`ServerRow`] instead.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    /// The name of the process, or else its address.
    pub(crate) name: String,
    pub(crate) endpoint: String,
    pub(crate) text: String,
}

/// The anchor's cluster, and whatever else the named endpoints lead to.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Topology {
    /// All members, sorted by name.
    pub(crate) members: Vec<ServerRow>,
    /// The replicas at named endpoints, sorted by name.
    pub(crate) replicas: Vec<ServerRow>,
    /// Whether at least one named endpoint leads to a member, and not to a replica.
    pub(crate) names_member: bool,
    pub(crate) findings: Vec<Finding>,
}

/// How a process relates to the anchor's cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    /// The process is a member or a replica of the cluster.
    Inside,
    Former,
    OtherCluster,
    /// The process has the cluster's ID, and accepts writes under a leader that is not a member.
    SplitBrain,
    /// The process has the cluster's ID, but another Raft log.
    Twin,
}

impl Visit {
    pub(super) fn process(&self) -> Option<&Process> {
        match &self.found {
            Found::Process(process) => Some(process),
            Found::Waiting(_) | Found::Nothing(_) => None,
        }
    }
}

impl Process {
    fn id(&self) -> u64 {
        self.status.header.unwrap_or_default().member_id
    }

    fn cluster_id(&self) -> u64 {
        self.status.header.unwrap_or_default().cluster_id
    }

    /// Whether the process has returned an overview, and that overview passes `test`.
    fn reports(&self, test: impl FnOnce(&OverviewResponse) -> bool) -> bool {
        self.overview.as_ref().is_ok_and(test)
    }

    pub(super) fn is_replica(&self) -> bool {
        self.reports(|own| own.is_replica)
    }

    fn is_fenced(&self) -> bool {
        self.reports(|own| own.fence.is_some())
    }

    /// Whether this process is a replica that reports itself as not replicating, while no quorum has
    /// confirmed it as up to date.
    fn is_stale_replica(&self) -> bool {
        let is_stale =
            self.reports(|own| own.replicas.iter().any(|one| one.id == self.id() && !one.is_current));
        self.is_replica() && is_stale && !self.has_quorum
    }

    fn listed(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn row(&self, address: &str, listed: Option<&Member>) -> ServerRow {
        let listed = listed.cloned().unwrap_or_else(|| Member { id: self.id(), ..Member::default() });
        ServerRow {
            name: name(&listed),
            listed,
            endpoint: address.to_owned(),
            absence: None,
            overview: self.overview.clone(),
        }
    }

    fn relation_to(&self, anchor: &Process) -> Relation {
        let leader = self.status.leader;
        let is_listed = anchor.listed(self.id()).is_some();
        let accepts_writes = leader != 0 && !self.is_fenced() && !self.is_stale_replica();
        let has_other_leader = anchor.listed(leader).is_none() && leader != anchor.status.leader;
        if self.cluster_id() != anchor.cluster_id() {
            Relation::OtherCluster
        } else if !is_listed && anchor.has_quorum && accepts_writes && has_other_leader {
            Relation::SplitBrain
        } else if !is_listed && !self.is_replica() {
            Relation::Former
        } else if self.is_twin || self.contradicts(anchor) {
            Relation::Twin
        } else {
            Relation::Inside
        }
    }

    /// Whether this member and the anchor report states that two members of one cluster cannot have. This
    /// check works for etcd too.
    fn contradicts(&self, anchor: &Process) -> bool {
        if self.is_replica() || anchor.is_replica() {
            return false;
        }
        let leaders = [self.status.leader, anchor.status.leader];
        let has_two_leaders = leaders[0] != leaders[1] && !leaders.contains(&0);
        if has_two_leaders && self.status.raft_term == anchor.status.raft_term {
            return true;
        }
        // Only member lists that are up to date must agree.
        let is_current = self.has_quorum || self.status.leader == self.id();
        if !is_current || !anchor.has_quorum || self.members.is_empty() {
            return false;
        }
        // If this member's list lacks the anchor, the list may be damaged and still belong to the same
        // cluster. Damage is assumed in two cases: both members have the same leader in the same term, or the
        // list has an unstarted learner with the anchor's peer URLs in place of the anchor.
        let peer_urls = anchor.listed(anchor.id()).map(|member| &member.peer_ur_ls);
        let has_anchors_urls =
            |one: &Member| one.is_learner && one.name.is_empty() && Some(&one.peer_ur_ls) == peer_urls;
        let shares_leader = leaders[0] == leaders[1] && self.status.raft_term == anchor.status.raft_term;
        if self.listed(anchor.id()).is_none() && (shares_leader || self.members.iter().any(has_anchors_urls))
        {
            return false;
        }
        // Up-to-date lists of one cluster have the same client URLs for the anchor, once it has published
        // any.
        let urls = [self, anchor].map(|one| one.listed(anchor.id()).map(|member| &member.client_ur_ls));
        urls[0] != urls[1] && urls.iter().flatten().all(|urls| !urls.is_empty())
    }

    /// Whether two different processes have the same member ID.
    fn is_duplicate_of(&self, other: &Process) -> bool {
        self.id() == other.id() && self.reports(|one| other.reports(|other| !is_same_process(one, other)))
    }
}

/// Chooses the anchor: the named address whose process is best informed about the cluster. IDs break ties,
/// and then addresses.
pub(super) fn anchor(visits: &[Visit]) -> Option<&str> {
    let named = visits.iter().filter(|visit| visit.is_named);
    let processes = named.filter_map(|visit| Some((visit.address.as_str(), visit.process()?)));
    let best = processes.max_by_key(|&(address, one)| {
        // The criteria are compared in the order of the tuple below. A fenced cluster has been replaced by a
        // promoted replica.
        let is_informed = (!one.members.is_empty(), one.has_quorum, !one.is_fenced());
        let role_rank = (!one.is_replica(), !one.status.is_learner);
        let progress = if one.has_quorum { 0 } else { one.status.raft_applied_index };
        // Cairn reports more than etcd, and a damaged member is less reliable.
        let is_undamaged_cairn = one.reports(|own| !own.cairn_version.is_empty() && !own.is_damaged);
        (
            is_informed,
            role_rank,
            progress,
            // In a damaged member list, an unstarted learner without a name takes the place of a real member.
            // So the list with more names is preferred.
            (one.members.iter().filter(|member| !member.name.is_empty()).count(), one.members.len()),
            is_undamaged_cairn,
            Reverse((one.cluster_id(), one.id(), address)),
        )
    });
    best.map(|(address, _)| address)
}

impl Topology {
    /// Draws the conclusions of a scan. `anchor` is the process at `address`, and `reports` are the reports
    /// that it has fetched from its peers.
    pub(super) fn of(
        address: &str,
        anchor: &Process,
        visits: &[Visit],
        reports: &[MemberReport],
    ) -> Topology {
        let mut visits: Vec<&Visit> = visits.iter().collect();
        // A process with several addresses is listed under the first one in this order: the anchor's address,
        // named addresses, others.
        visits.sort_by_key(|&visit| (visit.address != address, !visit.is_named, &visit.address));
        let mut topology = Topology::default();
        let mut present: BTreeMap<u64, (&Visit, &Process)> = BTreeMap::new();
        let mut tried_addresses = BTreeMap::new();
        for &visit in &visits {
            let why = match &visit.found {
                Found::Waiting(why) | Found::Nothing(why) => why.clone(),
                Found::Process(process) => {
                    let mut relation = process.relation_to(anchor);
                    if relation == Relation::Inside && !process.is_replica() {
                        let (_, first) = present.entry(process.id()).or_insert((visit, process));
                        relation = if process.is_duplicate_of(first) { Relation::Twin } else { relation };
                    }
                    if visit.is_named {
                        topology.add_named((&visit.address, process), relation, (address, anchor));
                    }
                    // If an absent member advertises this address, the reason for its absence is that another
                    // process responds here. Otherwise the text is unused.
                    leads_elsewhere(&visit.address, relation)
                }
            };
            tried_addresses.insert(visit.address.as_str(), (visit, why));
        }
        for listed in anchor.members.iter().filter(|listed| !anchor.is_replica() || listed.id != anchor.id())
        {
            let report = reports.iter().find(|report| report.id == listed.id);
            topology.members.push(match present.get(&listed.id) {
                Some((visit, process)) => process.row(&visit.address, Some(listed)),
                None => absent(listed, &anchor.members, &tried_addresses, report),
            });
        }
        for rows in [&mut topology.members, &mut topology.replicas] {
            rows.sort_by_key(|row| (row.name.clone(), row.listed.id));
        }
        topology.names_member = present.values().any(|(visit, _)| visit.is_named);
        visits.iter().filter(|visit| visit.is_named).for_each(|visit| topology.add_unserved(visit));
        topology.add_peer_findings(anchor, reports);
        topology.findings.sort();
        topology
    }

    /// The evidence that the named endpoints lead to more than one cluster.
    pub(crate) fn second_cluster(&self) -> Option<&str> {
        let finding = self.findings.iter().find(|finding| finding.kind == Kind::SecondCluster)?;
        Some(&finding.text)
    }

    /// A line for each absent member.
    pub(crate) fn absences(&self) -> impl Iterator<Item = String> {
        self.members.iter().filter_map(|row| Some(format!("{}: {}", row.name, row.absence.as_ref()?)))
    }

    /// Records the findings for the process at the named endpoint `other`, and its row if it is a replica.
    /// `own` is the anchor's address.
    fn add_named(
        &mut self,
        (other, process): (&str, &Process),
        relation: Relation,
        (own, anchor): (&str, &Process),
    ) {
        let row = process.row(other, process.listed(process.id()));
        let second = |text: String| Some(row.finding(Kind::SecondCluster, text));
        self.findings.extend(match relation {
            Relation::Inside => None,
            Relation::Former => {
                Some(row.finding(Kind::Former, format!("{other} is not a member of this cluster.")))
            }
            Relation::OtherCluster => second(format!(
                "{other} belongs to cluster {:x}, and {own} to cluster {:x}: list only one cluster in \
                 --endpoints",
                process.cluster_id(),
                anchor.cluster_id()
            )),
            Relation::SplitBrain => second(format!(
                "split brain: {own} and {other} have the same cluster ID but different leaders, and both \
                 accept writes. Stop the side that clients must not use"
            )),
            Relation::Twin => second(format!(
                "{own} and {other} belong to different clusters with the same ID: list only one cluster in \
                 --endpoints"
            )),
        });
        if !process.is_replica() || self.replicas.iter().any(|known| known.listed == row.listed) {
            return;
        }
        if process.is_stale_replica() && anchor.has_quorum {
            let text = "This replica is not replicating from the cluster, so its promotion would lose \
                        writes. Check the replica's server log for the cause.";
            self.findings.push(row.finding(Kind::StaleReplica, text.to_owned()));
        }
        if process.is_stale_replica() || relation == Relation::Inside {
            self.replicas.push(row);
        }
    }

    /// Records a finding for a named endpoint at which nothing serves, unless the row of an absent member
    /// already reports that endpoint.
    fn add_unserved(&mut self, Visit { address, found, .. }: &Visit) {
        let (kind, text) = match found {
            Found::Process(_) => return,
            Found::Waiting(why) => (Kind::Waiting, why.clone()),
            Found::Nothing(why) => (Kind::Unresponsive, why.clone()),
        };
        let has_address = |row: &ServerRow| row.endpoint.rsplit("://").next() == address.rsplit("://").next();
        if !self.members.iter().any(|row| row.absence.is_some() && has_address(row)) {
            self.findings.push(Finding { kind, name: address.clone(), endpoint: address.clone(), text });
        }
    }

    /// Whether any member has a peer connection to the member of `row`.
    fn is_reached(&self, row: &ServerRow) -> bool {
        self.members.iter().any(|other| row.seen_by(&other.overview).is_some_and(|peer| peer.is_connected))
    }

    /// Finds the members that run, but have another secret or cannot be reached by the anchor.
    fn add_peer_findings(&mut self, anchor: &Process, reports: &[MemberReport]) {
        let accusers_of = |row: &ServerRow| -> Vec<&ServerRow> {
            let accuses =
                |other: &&ServerRow| row.seen_by(&other.overview).is_some_and(|peer| peer.lacks_secret);
            self.members.iter().filter(accuses).collect()
        };
        for row in &self.members {
            let against = accusers_of(row);
            // A member's *accusers* (`against`) are the members that report it as lacking their secret. A
            // member with a wrong secret accuses all others too, so one accusation proves nothing. A member
            // is blamed only if it has at least as many accusers as one of its accusers has.
            if against.iter().any(|other| accusers_of(other).len() <= against.len()) {
                let names: Vec<&str> = against.iter().map(|other| other.name.as_str()).collect();
                let is_admitted = against
                    .iter()
                    .filter_map(|other| row.seen_by(&other.overview))
                    .any(|peer| peer.is_connected);
                let text = format!(
                    "This member lacks the cluster secret of {}, so {}. Give all members the same cluster \
                     secret.",
                    names.join(", "),
                    if is_admitted {
                        "the secret does not protect the peer port yet"
                    } else {
                        "its peer connections are refused"
                    }
                );
                self.findings.push(row.finding(Kind::Secret, text));
            } else if against.is_empty()
                && row.absence.is_none()
                && row.seen_by(&anchor.overview).is_some_and(|peer| !peer.is_connected)
                && !self.is_reached(row)
                && let Some(report) = reports.iter().find(|one| one.id == row.listed.id && !one.is_reachable)
            {
                let text = format!(
                    "This member is running, but the other members cannot reach it at its peer URL {} ({}). \
                     Check the network, or run `cairn member update` if that URL has changed.",
                    row.listed.peer_ur_ls.join(","),
                    report.error
                );
                self.findings.push(row.finding(Kind::Disconnected, text));
            }
        }
    }
}

impl ServerRow {
    fn finding(&self, kind: Kind, text: String) -> Finding {
        Finding { kind, name: self.name.clone(), endpoint: self.endpoint.clone(), text }
    }

    /// The entry for this server among the peers in another server's overview.
    pub(crate) fn seen_by<'a>(&self, other: &'a Result<OverviewResponse, String>) -> Option<&'a Peer> {
        other.as_ref().ok()?.peers.iter().find(|peer| peer.id == self.listed.id)
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.name, self.text)
    }
}

/// The member's name, or its ID if it has never started and so has no name.
fn name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { human::one_line(&member.name) }
}

fn leads_elsewhere(address: &str, relation: Relation) -> String {
    let other = match relation {
        Relation::Inside | Relation::Former => "member",
        Relation::OtherCluster => "cluster",
        Relation::SplitBrain | Relation::Twin => "cluster with the same ID",
    };
    format!(
        "from this machine, its client URL {address} leads to another {other}: add an address that reaches \
         this member to --endpoints"
    )
}

/// Builds the row of a member that has responded at no address. The row names the address that is most likely
/// the member's own.
fn absent(
    listed: &Member,
    all: &[Member],
    tried_addresses: &BTreeMap<&str, (&Visit, String)>,
    report: Option<&MemberReport>,
) -> ServerRow {
    let tried = listed.client_ur_ls.iter().filter_map(|url| tried_addresses.get(url.as_str()));
    // Prefer an address that few members advertise, then one at which no other process responds, then one
    // with a starting server.
    let likeliest = tried.min_by_key(|(visit, _)| {
        let owners = all.iter().filter(|member| member.client_ur_ls.contains(&visit.address)).count();
        (owners, visit.process().is_some(), !matches!(visit.found, Found::Waiting(_)))
    });
    let lost = report.filter(|report| !report.is_reachable);
    // A new member knows that it is a learner only once it has the cluster's data, so the role is taken from
    // the member list.
    let overview = report.and_then(|report| report.overview.clone());
    let overview = overview.map(|own| OverviewResponse { is_learner: listed.is_learner, ..own });
    let why = match (likeliest, lost) {
        (None, _) if overview.is_some() => {
            "it is a new member, and still needs the leader's snapshot or Raft log".to_owned()
        }
        (None, _) => "it has not started yet".to_owned(),
        (Some((visit, why)), Some(report)) if visit.process().is_some() => {
            format!("it does not respond at its peer URL ({}); {why}", report.error)
        }
        (Some((_, why)), _) => why.clone(),
    };
    ServerRow {
        listed: listed.clone(),
        name: name(listed),
        endpoint: likeliest.map(|(visit, _)| visit.address.clone()).unwrap_or_default(),
        overview: overview.ok_or_else(|| why.clone()),
        absence: Some(why),
    }
}
