//! The conclusions of a survey: a function of the responses alone, in whatever order they are.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::cairnpb::{MemberReport, OverviewResponse, Peer};
use api::etcdserverpb::{Member, StatusResponse};

use crate::base::sheet;
use crate::connection::twins::is_same_process;

/// An address that was tried.
#[derive(Clone, Debug)]
pub(super) struct Visit {
    pub(super) address: String,
    /// Whether it is in `--endpoints`.
    pub(super) is_named: bool,
    pub(super) found: Found,
}

#[derive(Clone, Debug)]
pub(super) enum Found {
    Process(Box<Process>),
    /// A process that does not serve yet, with its reason.
    Waiting(String),
    Nothing(String),
}

/// What a member or a replica reports.
#[derive(Clone, Debug)]
pub(super) struct Process {
    pub(super) status: StatusResponse,
    /// Whether a quorum has confirmed that it is up to date.
    pub(super) has_quorum: bool,
    pub(super) overview: Result<OverviewResponse, String>,
    /// Its member list, in which a replica includes itself. Empty if it refuses the request.
    pub(super) members: Vec<Member>,
    /// Whether a comparison with the anchor has shown another cluster with the same ID.
    pub(super) is_twin: bool,
}

/// A member or a replica.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) listed: Member,
    pub(crate) name: String,
    /// The address at which it has responded, or should have.
    pub(crate) endpoint: String,
    /// Why it has not responded there.
    pub(crate) absence: Option<String>,
    /// Its overview, from itself or through the anchor, or why there is none.
    pub(crate) said: Result<OverviewResponse, String>,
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
    /// A replica does not follow, although the cluster has a quorum.
    Stranded,
    /// A process is not a member any longer.
    Former,
    Waiting,
    /// Nothing responds at a named endpoint, which no missing member advertises.
    Silent,
}

/// Something wrong, other than a member that is absent.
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
pub(crate) struct Census {
    /// All members, by name.
    pub(crate) members: Vec<Row>,
    /// The replicas at named endpoints, by name.
    pub(crate) replicas: Vec<Row>,
    /// False if the named endpoints lead to replicas only.
    pub(crate) names_member: bool,
    pub(crate) findings: Vec<Finding>,
}

/// What a process is to the anchor's cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    /// One of its members or replicas.
    Inside,
    Former,
    OtherCluster,
    /// It has the cluster's ID, and accepts writes under a leader that is no member.
    OtherSide,
    /// It has the cluster's ID, but another log.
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

    fn reports(&self, test: impl FnOnce(&OverviewResponse) -> bool) -> bool {
        self.overview.as_ref().is_ok_and(test)
    }

    pub(super) fn is_replica(&self) -> bool {
        self.reports(|own| own.is_replica)
    }

    fn is_fenced(&self) -> bool {
        self.reports(|own| own.fence.is_some())
    }

    fn is_stale_replica(&self) -> bool {
        let is_stale =
            self.reports(|own| own.replicas.iter().any(|one| one.id == self.id() && !one.is_current));
        self.is_replica() && is_stale && !self.has_quorum
    }

    fn listed(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn row(&self, address: &str, listed: Option<&Member>) -> Row {
        let listed = listed.cloned().unwrap_or_else(|| Member { id: self.id(), ..Member::default() });
        Row {
            name: name(&listed),
            listed,
            endpoint: address.to_owned(),
            absence: None,
            said: self.overview.clone(),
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
            Relation::OtherSide
        } else if !is_listed && !self.is_replica() {
            Relation::Former
        } else if self.is_twin || self.contradicts(anchor) {
            Relation::Twin
        } else {
            Relation::Inside
        }
    }

    /// Whether two members report what those of one cluster cannot. This works for etcd too.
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
        // In one cluster whose member lists differ, the anchor can be missing, or a learner that never started can have its place.
        let peer_urls = anchor.listed(anchor.id()).map(|member| &member.peer_ur_ls);
        let has_its_place =
            |one: &Member| one.is_learner && one.name.is_empty() && Some(&one.peer_ur_ls) == peer_urls;
        let shares_leader = leaders[0] == leaders[1] && self.status.raft_term == anchor.status.raft_term;
        if self.listed(anchor.id()).is_none() && (shares_leader || self.members.iter().any(has_its_place)) {
            return false;
        }
        let urls = [self, anchor].map(|one| one.listed(anchor.id()).map(|member| &member.client_ur_ls));
        urls[0] != urls[1] && urls.iter().flatten().all(|urls| !urls.is_empty())
    }

    /// Whether two processes have one member ID.
    fn doubles(&self, other: &Process) -> bool {
        self.id() == other.id() && self.reports(|one| other.reports(|other| !is_same_process(one, other)))
    }
}

/// The named address whose process knows the cluster best. IDs break ties, and then addresses.
pub(super) fn anchor(visits: &[Visit]) -> Option<&str> {
    let named = visits.iter().filter(|visit| visit.is_named);
    let processes = named.filter_map(|visit| Some((visit.address.as_str(), visit.process()?)));
    let best = processes.max_by_key(|&(address, one)| {
        let is_informed = (!one.members.is_empty(), one.has_quorum, !one.is_fenced());
        let votes = (!one.is_replica(), !one.status.is_learner);
        let progress = if one.has_quorum { 0 } else { one.status.raft_applied_index };
        let is_able = one.reports(|own| !own.cairn_version.is_empty() && !own.is_damaged);
        (
            is_informed,
            votes,
            progress,
            // Where member lists differ, the wrong one has a learner that never started in the place of a member.
            (one.members.iter().filter(|member| !member.name.is_empty()).count(), one.members.len()),
            is_able,
            Reverse((one.cluster_id(), one.id(), address)),
        )
    });
    best.map(|(address, _)| address)
}

impl Census {
    /// `anchor` is the process at `address`, and `reports` are those that it has fetched from its peers.
    pub(super) fn of(address: &str, anchor: &Process, visits: &[Visit], reports: &[MemberReport]) -> Census {
        let mut visits: Vec<&Visit> = visits.iter().collect();
        // A process with several addresses is known by the first.
        visits.sort_by_key(|&visit| (visit.address != address, !visit.is_named, &visit.address));
        let mut census = Census::default();
        let mut present: BTreeMap<u64, (&Visit, &Process)> = BTreeMap::new();
        let mut obstacles = BTreeMap::new();
        for &visit in &visits {
            let why = match &visit.found {
                Found::Waiting(why) | Found::Nothing(why) => why.clone(),
                Found::Process(process) => {
                    let mut relation = process.relation_to(anchor);
                    if relation == Relation::Inside && !process.is_replica() {
                        let (_, first) = present.entry(process.id()).or_insert((visit, process));
                        relation = if process.doubles(first) { Relation::Twin } else { relation };
                    }
                    if visit.is_named {
                        census.add_named((&visit.address, process), relation, (address, anchor));
                    }
                    leads_elsewhere(&visit.address, relation)
                }
            };
            obstacles.insert(visit.address.as_str(), (visit, why));
        }
        for listed in anchor.members.iter().filter(|listed| !anchor.is_replica() || listed.id != anchor.id())
        {
            let report = reports.iter().find(|report| report.id == listed.id);
            census.members.push(match present.get(&listed.id) {
                Some((visit, process)) => process.row(&visit.address, Some(listed)),
                None => absent(listed, &anchor.members, &obstacles, report),
            });
        }
        for rows in [&mut census.members, &mut census.replicas] {
            rows.sort_by_key(|row| (row.name.clone(), row.listed.id));
        }
        census.names_member = present.values().any(|(visit, _)| visit.is_named);
        visits.iter().filter(|visit| visit.is_named).for_each(|visit| census.add_vacant(visit));
        census.add_peer_trouble(anchor, reports);
        census.findings.sort();
        census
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

    /// Accounts for the process at a named endpoint.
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
            Relation::OtherSide => second(format!(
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
            self.findings.push(row.finding(Kind::Stranded, text.to_owned()));
        }
        if process.is_stale_replica() || relation == Relation::Inside {
            self.replicas.push(row);
        }
    }

    /// Accounts for a named endpoint at which nothing serves, unless the row of a member does.
    fn add_vacant(&mut self, Visit { address, found, .. }: &Visit) {
        let (kind, text) = match found {
            Found::Process(_) => return,
            Found::Waiting(why) => (Kind::Waiting, why.clone()),
            Found::Nothing(why) => (Kind::Silent, why.clone()),
        };
        let is_there = |row: &Row| row.endpoint.rsplit("://").next() == address.rsplit("://").next();
        if !self.members.iter().any(|row| row.absence.is_some() && is_there(row)) {
            self.findings.push(Finding { kind, name: address.clone(), endpoint: address.clone(), text });
        }
    }

    fn is_reached(&self, row: &Row) -> bool {
        self.members.iter().any(|other| row.seen_by(&other.said).is_some_and(|peer| peer.is_connected))
    }

    /// Finds the members that run, but have another secret or cannot be reached by the anchor.
    fn add_peer_trouble(&mut self, anchor: &Process, reports: &[MemberReport]) {
        let witnesses = |row: &Row| -> Vec<&Row> {
            let objects = |other: &&Row| row.seen_by(&other.said).is_some_and(|peer| peer.lacks_secret);
            self.members.iter().filter(objects).collect()
        };
        for row in &self.members {
            let against = witnesses(row);
            // A member with a wrong secret objects to all others.
            if against.iter().any(|other| witnesses(other).len() <= against.len()) {
                let names: Vec<&str> = against.iter().map(|other| other.name.as_str()).collect();
                let is_admitted =
                    against.iter().filter_map(|other| row.seen_by(&other.said)).any(|peer| peer.is_connected);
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

impl Row {
    fn finding(&self, kind: Kind, text: String) -> Finding {
        Finding { kind, name: self.name.clone(), endpoint: self.endpoint.clone(), text }
    }

    pub(crate) fn seen_by<'a>(&self, other: &'a Result<OverviewResponse, String>) -> Option<&'a Peer> {
        other.as_ref().ok()?.peers.iter().find(|peer| peer.id == self.listed.id)
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.name, self.text)
    }
}

/// A member that was never started has only its ID.
fn name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { sheet::name(&member.name) }
}

fn leads_elsewhere(address: &str, relation: Relation) -> String {
    let other = match relation {
        Relation::Inside | Relation::Former => "member",
        Relation::OtherCluster => "cluster",
        Relation::OtherSide | Relation::Twin => "cluster with the same ID",
    };
    format!(
        "from this machine, its client URL {address} leads to another {other}: add an address that reaches \
         this member to --endpoints"
    )
}

/// The row of a member that has responded nowhere. It names the address that is most likely its own.
fn absent(
    listed: &Member,
    all: &[Member],
    obstacles: &BTreeMap<&str, (&Visit, String)>,
    report: Option<&MemberReport>,
) -> Row {
    let tried = listed.client_ur_ls.iter().filter_map(|url| obstacles.get(url.as_str()));
    let likeliest = tried.min_by_key(|(visit, _)| {
        let owners = all.iter().filter(|member| member.client_ur_ls.contains(&visit.address)).count();
        (owners, visit.process().is_some(), !matches!(visit.found, Found::Waiting(_)))
    });
    let lost = report.filter(|report| !report.is_reachable);
    // A new member learns its role from the cluster's data.
    let said = report.and_then(|report| report.overview.clone());
    let said = said.map(|own| OverviewResponse { is_learner: listed.is_learner, ..own });
    let why = match (likeliest, lost) {
        (None, _) if said.is_some() => {
            "it is a new member, and still needs the leader's snapshot or Raft log".to_owned()
        }
        (None, _) => "it has not started yet".to_owned(),
        (Some((visit, why)), Some(report)) if visit.process().is_some() => {
            format!("it does not respond at its peer URL ({}); {why}", report.error)
        }
        (Some((_, why)), _) => why.clone(),
    };
    Row {
        listed: listed.clone(),
        name: name(listed),
        endpoint: likeliest.map(|(visit, _)| visit.address.clone()).unwrap_or_default(),
        said: said.ok_or_else(|| why.clone()),
        absence: Some(why),
    }
}
