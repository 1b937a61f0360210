//! Queries the members of the cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use api::UnaryRequest;
use api::etcdserverpb::{
    AlarmMember, AlarmRequest, AuthenticateRequest, HashKvRequest, Member as Listed, MemberListRequest,
    StatusRequest, StatusResponse, alarm_request::AlarmAction,
};
use futures_util::future::join_all;
use tls::Client as Tls;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Error, Settings, web};
use crate::connected::connect;
use crate::failure::{BAD_CONNECTION, Failure};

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
    /// The id of the member that has answered.
    pub(super) fn id(&self) -> u64 {
        self.status.header.map_or(0, |header| header.member_id)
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

/// Clients for all members.
pub(super) struct Members {
    settings: Settings,
    /// TLS for HTTP requests.
    web: Tls,
    timeout: Duration,
    /// The endpoints from the command line.
    endpoints: Vec<String>,
    /// The same endpoints, by member id. They are preferred, since advertised URLs may not be reachable from here.
    given: BTreeMap<u64, String>,
    /// The clients, by endpoint.
    clients: Mutex<BTreeMap<String, Client>>,
}

impl Members {
    /// Connects to the endpoints of the settings.
    ///
    /// # Errors
    /// None of them answers.
    pub(super) async fn of(settings: Settings, web: Tls, timeout: Duration) -> Result<Members, Failure> {
        let (endpoints, given) = (settings.endpoints.clone(), BTreeMap::new());
        let mut members = Members { settings, web, timeout, endpoints, given, clients: Mutex::default() };
        members.identify().await;
        if members.given.is_empty()
            && let Some(first) = members.endpoints.first()
            && let Err(message) = members.query_endpoint(first).await
        {
            return Err(Failure::new(BAD_CONNECTION, format!("no endpoint responds; {first}: {message}")));
        }
        Ok(members)
    }

    /// Finds out which members the given endpoints belong to.
    async fn identify(&mut self) {
        let asked = self.endpoints.iter().map(|endpoint| async {
            let info = self.query_endpoint(endpoint).await.ok()?;
            Some((info.id(), endpoint.clone()))
        });
        let found: Vec<(u64, String)> = join_all(asked).await.into_iter().flatten().collect();
        self.given.extend(found);
    }

    /// The deadline for a request that is sent now.
    fn until(&self) -> Option<Instant> {
        Some(Instant::now() + self.timeout)
    }

    /// Queries the member list and all members. Later requests go to any of them.
    ///
    /// # Errors
    /// The member list is not available.
    pub(super) async fn query_all(&mut self) -> Result<Vec<Member>, Failure> {
        let list = self.ask(MemberListRequest { linearizable: true }).await?;
        if list.members.iter().any(|member| !self.given.contains_key(&member.id)) {
            self.identify().await;
        }
        let info = join_all(list.members.iter().map(|listed| self.query(listed))).await;
        let members: Vec<Member> =
            list.members.into_iter().zip(info).map(|(listed, info)| Member { listed, info }).collect();
        let awake = members.iter().filter(|member| member.info.is_ok() && !member.listed.is_learner);
        let endpoints: Vec<String> = awake.filter_map(|member| self.endpoint(&member.listed)).collect();
        if !endpoints.is_empty() {
            self.settings.endpoints = endpoints;
        }
        Ok(members)
    }

    /// The endpoint of a member; None if it was never started.
    pub(super) fn endpoint(&self, member: &Listed) -> Option<String> {
        self.given.get(&member.id).or(member.client_ur_ls.first()).cloned()
    }

    /// Queries a member.
    ///
    /// # Errors
    /// Why it does not answer.
    pub(super) async fn query(&self, member: &Listed) -> Result<ServerInfo, String> {
        let endpoint = self.endpoint(member).ok_or("it has never been started")?;
        self.query_endpoint(&endpoint).await
    }

    async fn query_endpoint(&self, endpoint: &str) -> Result<ServerInfo, String> {
        let asked = async {
            web::reach(&self.settings, endpoint).await?;
            let asked = self.client(endpoint).await;
            let asked = match asked {
                Ok(client) => client.ask_whole(StatusRequest {}, self.until()).await,
                Err(error) => Err(error),
            };
            asked.map_err(|error| error.to_string())
        };
        let (metadata, status, _) = asked
            .await
            .inspect_err(|_| {
                // The next request connects and logs in again: a new server may not know the token.
                self.clients.lock().unwrap_or_else(PoisonError::into_inner).remove(endpoint);
            })?
            .into_parts();
        let kind = if metadata.contains_key("x-cairn-version") { Kind::Cairn } else { Kind::Etcd };
        Ok(ServerInfo { kind, status })
    }

    async fn client(&self, endpoint: &str) -> Result<Client, Error> {
        let known = self.clients.lock().unwrap_or_else(PoisonError::into_inner).get(endpoint).cloned();
        if let Some(client) = known {
            return Ok(client);
        }
        let client = match Client::connect(&self.settings.at(endpoint)).await {
            Err(error) if error.is(api::Error::NotSupportedForLearner) => {
                return self.connect_to_learner(endpoint).await;
            }
            client => client?,
        };
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        clients.insert(endpoint.to_owned(), client.clone());
        Ok(client)
    }

    /// Connects to a learner. Logins must go to another member, but learners accept their tokens.
    async fn connect_to_learner(&self, endpoint: &str) -> Result<Client, Error> {
        let Settings { user, password, .. } = &self.settings;
        let question = AuthenticateRequest { name: user.clone(), password: password.clone() };
        let token = Client::connect(&self.settings).await?.ask(question, self.until()).await?.token;
        Client::connect(&Settings { token, ..self.settings.at(endpoint) }).await
    }

    /// Sends a request to any member.
    ///
    /// # Errors
    /// Those of [`Client::ask`].
    pub(super) async fn ask<Q: UnaryRequest>(&self, question: Q) -> Result<Q::Response, Failure> {
        Ok(connect(&self.settings).await?.ask(question, self.until()).await?)
    }

    /// Sends a request to one member.
    ///
    /// # Errors
    /// Those of [`Client::ask`].
    pub(super) async fn ask_one<Q: UnaryRequest>(
        &self,
        member: &Listed,
        question: Q,
    ) -> Result<Q::Response, Error> {
        let endpoint = self
            .endpoint(member)
            .ok_or_else(|| Error::Settings("the member has no client URL".to_owned()))?;
        let answer = self.client(&endpoint).await?.ask(question, self.until()).await;
        if answer.is_err() {
            // The next request logs in again: a new server may not know the token.
            self.clients.lock().unwrap_or_else(PoisonError::into_inner).remove(&endpoint);
        }
        answer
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
        web::get(&self.settings, &self.web, &endpoint, path, self.timeout).await.ok()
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
            let asked = members.iter().map(|member| self.ask_one(&member.listed, HashKvRequest { revision }));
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
