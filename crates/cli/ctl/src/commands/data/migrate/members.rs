//! Requests to the members that a survey has found, while their servers are replaced.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::UnaryRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{
    AlarmMember, AlarmRequest, HashKvRequest, Member as Listed, StatusRequest, StatusResponse,
};
use futures_util::future::join_all;
use tls::Client as Tls;
use tokio::time::{Instant, sleep};

use crate::base::client::{Error, Settings, web};
use crate::base::command::Call;
use crate::base::failure::{BAD_CONNECTION, ERROR, Failure};
use crate::connection::cluster::require_named;
use crate::connection::connected::connect;
use crate::connection::link::Link;
use crate::connection::survey::Surveyor;
use crate::connection::survey::census::Census;

/// How long hashes may differ because of running compactions.
const COMPARED_WITHIN: Duration = Duration::from_secs(60);

/// The server of a member.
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

/// A member's answer about itself.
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

/// A member, with its answer or an error.
#[derive(Clone, Debug)]
pub(super) struct Member {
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

    /// Whether it is a voter that runs another server.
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

    /// The name and the server.
    pub(super) fn described(&self) -> String {
        let name = self.name();
        match &self.info {
            Ok(ServerInfo { kind: Kind::Etcd, status }) => format!("{name} (etcd {})", status.version),
            Ok(ServerInfo { kind: Kind::Cairn, .. }) => format!("{name} (Cairn)"),
            Err(_) => format!("{name} (unreachable)"),
        }
    }
}

/// Connections to all members.
pub(super) struct Members {
    surveyor: Surveyor,
    cluster_id: u64,
    /// The endpoints are those of the voters that responded last.
    settings: Settings,
    /// TLS for HTTP requests.
    web: Tls,
    /// The result of the last survey.
    pub(super) census: Census,
    /// The last connection to each member, by its ID.
    links: Mutex<BTreeMap<u64, Link>>,
}

impl Members {
    /// Connects to the endpoints of the settings.
    ///
    /// # Errors
    /// None of them responds, or they lead to several clusters.
    pub(super) async fn of(call: &Call, settings: Settings) -> Result<Members, Failure> {
        let mut surveyor = Surveyor::new(call, settings.clone());
        surveyor.is_patient = true;
        let survey = surveyor.survey().await.map_err(|failure| {
            Failure::new(
                BAD_CONNECTION,
                format!("no endpoint responds; {}", failure.message.unwrap_or_default()),
            )
        })?;
        survey.require_one_cluster()?;
        require_named(call, &survey.anchor.endpoint, survey.anchor.header())?;
        Ok(Members {
            surveyor,
            cluster_id: survey.anchor.header().cluster_id,
            web: settings.tls.speaking(&["http/1.1"]),
            settings,
            census: survey.census,
            links: Mutex::default(),
        })
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<u64, Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The deadline for a request that is sent now.
    fn until(&self) -> Option<Instant> {
        Some(Instant::now() + self.surveyor.timeout)
    }

    /// Surveys the cluster. Later requests go to the members that respond.
    ///
    /// # Errors
    /// There is no quorum, or the endpoints lead to another cluster.
    pub(super) async fn query_all(&mut self) -> Result<Vec<Member>, Failure> {
        let survey = self.surveyor.survey().await?;
        survey.require_one_cluster()?;
        let anchor = &survey.anchor.endpoint;
        if survey.anchor.header().cluster_id != self.cluster_id {
            return Err(Failure::new(ERROR, format!("{anchor} now leads to another cluster")));
        }
        if !survey.anchor.has_quorum {
            let absences: String = survey.census.absences().map(|line| format!("; {line}")).collect();
            return Err(Failure::new(ERROR, format!("{anchor} cannot reach a quorum{absences}")));
        }
        let mut members = Vec::new();
        let mut voters = Vec::new();
        for row in &survey.census.members {
            let link = survey.link(row);
            if let Ok(link) = &link {
                self.links().insert(row.listed.id, link.clone());
                voters.extend((!row.listed.is_learner).then(|| link.endpoint.clone()));
            }
            members.push(Member { listed: row.listed.clone(), info: link.map(ServerInfo::of) });
        }
        // The named members may all be replaced.
        let known = &mut self.surveyor.settings.endpoints;
        known.retain(|endpoint| !voters.contains(endpoint));
        known.extend(voters.clone());
        if !voters.is_empty() {
            self.settings.endpoints = voters;
        }
        self.census = survey.census;
        Ok(members)
    }

    /// The address at which a member has responded last.
    fn endpoint(&self, member: &Listed) -> Option<String> {
        self.links().get(&member.id).map(|link| link.endpoint.clone())
    }

    /// Queries a member.
    ///
    /// # Errors
    /// It does not respond.
    pub(super) async fn query(&self, member: &Listed) -> Result<ServerInfo, String> {
        self.link(member).await.map(ServerInfo::of)
    }

    /// A connection with a new status. A broken one is replaced by one that leads to the same IDs.
    async fn link(&self, member: &Listed) -> Result<Link, String> {
        let is_it =
            |link: &Link| (link.header().cluster_id, link.header().member_id) == (self.cluster_id, member.id);
        let known = self.links().get(&member.id).cloned();
        let addresses = match known {
            Some(mut link) => {
                let status = link.ask(StatusRequest {}).await;
                if status.map(|status| link.status = status).is_ok() && is_it(&link) {
                    return Ok(link);
                }
                vec![link.endpoint]
            }
            None => [&self.surveyor.settings.endpoints[..], &member.client_ur_ls].concat(),
        };
        let opened = join_all(addresses.iter().map(|address| self.surveyor.open(address, None))).await;
        let link = opened.into_iter().flatten().find(is_it);
        let link = link.ok_or_else(|| format!("member {:x} does not respond", member.id))?;
        self.links().insert(member.id, link.clone());
        Ok(link)
    }

    /// The ID of a process that serves at a member's address, and is not of this cluster.
    pub(super) async fn stranger_at(&self, member: &Listed) -> Option<u64> {
        let rows = &self.census.members;
        let row = rows.iter().find(|row| row.listed.id == member.id)?;
        let header = self.surveyor.open(&row.endpoint, None).await.ok()?.header();
        let is_member =
            header.cluster_id == self.cluster_id && rows.iter().any(|row| row.listed.id == header.member_id);
        (!is_member).then_some(header.member_id)
    }

    /// Sends a request to any member.
    ///
    /// # Errors
    /// Those of [`client::Client::ask`].
    pub(super) async fn ask<Q: UnaryRequest>(&self, question: Q) -> Result<Q::Response, Failure> {
        Ok(connect(&self.settings).await?.ask(question, self.until()).await?)
    }

    /// Sends a request to one member.
    ///
    /// # Errors
    /// Those of [`client::Client::ask`].
    pub(super) async fn ask_one<Q: UnaryRequest>(
        &self,
        member: &Listed,
        question: Q,
    ) -> Result<Q::Response, Error> {
        self.link(member).await.map_err(Error::Settings)?.ask(question).await
    }

    /// Changes the membership. etcd refuses that until all members have been connected for some seconds.
    ///
    /// # Errors
    /// It refuses for another reason, or for too long.
    pub(super) async fn change<Q: UnaryRequest + Clone>(&self, question: Q) -> Result<Q::Response, Failure> {
        let until = Instant::now() + COMPARED_WITHIN;
        loop {
            let client = connect(&self.settings).await?;
            match client.ask(question.clone(), self.until()).await {
                Err(error) if error.is(api::Error::Unhealthy) && Instant::now() < until => {
                    sleep(Duration::from_secs(1)).await;
                }
                answer => return Ok(answer?),
            }
        }
    }

    /// The active alarms.
    ///
    /// # Errors
    /// They are not available.
    pub(super) async fn alarms(&self) -> Result<Vec<AlarmMember>, Failure> {
        let question = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
        Ok(self.ask(question).await?.alarms)
    }

    /// Fetches a page over HTTP; None if there is none.
    pub(super) async fn page(&self, member: &Listed, path: &str) -> Option<String> {
        let endpoint = self.endpoint(member)?;
        web::get(&self.settings, &self.web, &endpoint, path, self.surveyor.timeout).await.ok()
    }

    /// The cluster version that a member knows, such as `3.5`.
    pub(super) async fn cluster_version(&self, member: &Listed) -> Option<String> {
        let page = self.page(member, "/version").await?;
        let version = page.split_once("\"etcdcluster\":\"")?.1.split('"').next()?;
        Some(version.rsplit_once('.').map_or(version, |(minor, _)| minor).to_owned())
    }

    /// Compares the data of all voters. Returns the revision at which they are equal.
    ///
    /// # Errors
    /// They differ, a hash is not available, or compactions prevented the comparison.
    pub(super) async fn compare(&self, members: &[Member]) -> Result<i64, String> {
        const DENIED: [api::Error; 2] = [api::Error::PermissionDenied, api::Error::UserEmpty];
        let members: Vec<&Member> = members.iter().filter(|member| !member.listed.is_learner).collect();
        let until = Instant::now() + COMPARED_WITHIN;
        loop {
            // The current revision of one member, which the others reach soon.
            let revision = match members.first() {
                Some(first) => {
                    self.query(&first.listed).await?.status.header.map_or(0, |header| header.revision)
                }
                None => return Err("the cluster has no members".to_owned()),
            };
            let asked = members.iter().map(|member| async move {
                let link = self.link(&member.listed).await.map_err(Error::Settings)?;
                link.ask_to_read_all(HashKvRequest { revision }).await
            });
            let mut hashes = Vec::new();
            let mut trouble = String::new();
            for (member, answer) in members.iter().zip(join_all(asked).await) {
                match answer {
                    Ok(hash) => hashes.push((hash.compact_revision, hash.hash, member.name())),
                    Err(error) => {
                        trouble = format!("cannot get the hash of {}: {error}", member.name());
                        if DENIED.iter().any(|denied| error.is(*denied)) {
                            return Err(trouble);
                        }
                    }
                }
            }
            if let Some((one, other)) = find_difference(&hashes) {
                return Err(format!("at revision {revision} {one} and {other} have different data"));
            }
            let is_compared = hashes.windows(2).all(|pair| pair[0].0 == pair[1].0);
            if trouble.is_empty() && is_compared {
                return Ok(revision);
            }
            if Instant::now() > until {
                let message = "cannot compare the members while they are compacting".to_owned();
                return Err(if trouble.is_empty() { message } else { trouble });
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Finds two members with the same compact revision and different hashes. Other hashes are not comparable.
fn find_difference(hashes: &[(i64, u32, String)]) -> Option<(&str, &str)> {
    let mut first: BTreeMap<i64, (u32, &str)> = BTreeMap::new();
    hashes.iter().find_map(|(compacted, hash, name)| {
        let (other, whose) = *first.entry(*compacted).or_insert((*hash, name));
        (other != *hash).then_some((whose, &name[..]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_compared_at_equal_compacted_revisions() {
        let hashes = |all: [(i64, u32); 3]| {
            let names = ["a", "b", "c"].map(str::to_owned);
            let hashes: Vec<_> =
                all.into_iter().zip(names).map(|((at, hash), name)| (at, hash, name)).collect();
            find_difference(&hashes).map(|(one, other)| format!("{one}{other}"))
        };
        assert_eq!(hashes([(5, 1), (5, 1), (5, 1)]), None);
        assert_eq!(hashes([(5, 1), (7, 2), (5, 1)]), None, "one has compacted more");
        assert_eq!(hashes([(5, 1), (7, 2), (5, 3)]).as_deref(), Some("ac"));
    }
}
