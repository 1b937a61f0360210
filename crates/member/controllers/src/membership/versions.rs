//! The cluster's version: the highest one that all members support.
//!
//! The leader asks the others for their versions, and proposes the cluster's. A new cluster gets its version
//! with its first leader. It rises once the last member was upgraded, and falls only in a downgrade. Members
//! older than the cluster's version may not take part.
//!
//! So no older etcd can join after a rise. A cluster that came from etcd therefore *keeps* its version until
//! the log records that no downgrade is wanted. `cairn migrate finish` and `etcdctl downgrade cancel` write
//! that record. Until then, the members can be rolled back to their former etcd.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use api::ETCD_VERSION;
use api::membershippb::ClusterVersionSetRequest;
use apply::Cluster;
use futures_util::future::join_all;

use super::{MembershipHost, downgrade};
use crate::Transport;
use crate::calls::versions::{self, Versions};

/// The interval at which a leader checks whether the version can rise (etcd's number).
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// The first version of a cluster if not all members have reported their versions.
const LOWEST: Version = Version { major: 3, minor: 0 };

/// The first version of clusters that began with Cairn. A lower one shows that the cluster came from etcd.
const FIRST_OF_CAIRN: Version = Version { major: 3, minor: 7 };

/// A version of etcd without its patch, which makes no difference to clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    major: u64,
    minor: u64,
}

impl Version {
    /// The version whose API this member implements.
    pub(crate) fn own() -> Self {
        Self::parse(ETCD_VERSION).expect("the constant is a valid version")
    }

    /// The cluster version, once there is one.
    pub(crate) fn of(cluster: &Cluster) -> Option<Self> {
        cluster.version.as_deref().and_then(Self::parse)
    }

    /// Parses `major.minor.patch`, with anything after it.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let core = text.split(['-', '+']).next()?;
        let mut parts = core.split('.').map(|part| part.parse::<u64>().ok());
        let version = Self { major: parts.next()??, minor: parts.next()?? };
        parts.next()??;
        parts.next().is_none().then_some(version)
    }

    /// `major.minor`.
    pub(crate) fn short(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }

    pub(crate) fn is_one_below(self, other: Self) -> bool {
        self.major == other.major && Some(self.minor) == other.minor.checked_sub(1)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}

/// Keeps the cluster version up to date while this member leads. Never returns.
pub(crate) async fn monitor(host: &impl MembershipHost) {
    let mut leader = host.leadership().watch_leader();
    // The term and the time of the last update.
    let mut updated: Option<(u64, Duration)> = None;
    let downgrade_interval = host.settings().downgrade_check;
    let mut downgrade_checked = host.now();
    loop {
        let remaining = |since: Duration, interval: Duration| interval.saturating_sub(host.now() - since);
        let delay = match updated {
            // Nothing is due while another member leads.
            _ if !host.raft().is_leader() => None,
            Some((term, at)) if term == host.raft().term() => Some(match downgrade_interval.is_zero() {
                true => remaining(at, CHECK_INTERVAL),
                false => remaining(at, CHECK_INTERVAL).min(remaining(downgrade_checked, downgrade_interval)),
            }),
            _ => Some(host.settings().heartbeat),
        };
        match delay {
            Some(delay) => _ = clock::timeout(host, delay, leader.changed()).await,
            None => _ = leader.changed().await,
        }
        // A leader begins once the first entry of its term is applied: only then does it know what earlier
        // leaders proposed. The lessor (the table of leases) becomes primary when that entry is applied, so
        // `is_primary` serves as the test.
        if !host.raft().is_leader() || !host.engine().shared().lessor.lock().is_primary() {
            continue;
        }
        if !downgrade_interval.is_zero() && host.now() - downgrade_checked >= downgrade_interval {
            downgrade_checked = host.now();
            finish_downgrade(host).await;
        }
        let term = host.raft().term();
        if updated.is_some_and(|(in_term, at)| in_term == term && host.now() - at < CHECK_INTERVAL) {
            continue;
        }
        if updated.is_none_or(|(in_term, _)| in_term != term) && is_kept(&host.cluster()) {
            tracing::info!(
                "cluster-version" = host.cluster().version,
                "the cluster version is not raised, so that a rollback to etcd stays possible; `cairn \
                 migrate finish` raises it"
            );
        }
        updated = Some((term, host.now()));
        update(host).await;
    }
}

/// Asks all members for their versions, and proposes a new cluster version if necessary.
pub(crate) async fn update(host: &impl MembershipHost) {
    // The term in which this member leads.
    let term = host.engine().primary_term();
    let cluster = host.cluster();
    let responses = request_all(host, &cluster, host.id(), host.settings().request_timeout()).await;
    if is_kept(&cluster) {
        return;
    }
    let current = Version::of(&cluster);
    let version = match decide(current, lowest(&responses), target(&cluster)) {
        Ok(Some(version)) => version,
        Ok(None) => return,
        Err(error) => return tracing::error!(%error, "failed to monitor cluster version"),
    };
    match current {
        None => {
            tracing::info!("cluster-version" = %version, "setting up initial cluster version using v3 API")
        }
        Some(current) => {
            tracing::info!(from = %current, to = %version, "updating cluster version using v3 API")
        }
    }
    // The requests may have taken seconds, in which another leader may have set a later version.
    match host.commit(ClusterVersionSetRequest { ver: version.to_string() }, Some(term)).await {
        Ok(()) => tracing::info!("cluster-version" = %version, "cluster version is updated"),
        Err(error) => tracing::warn!(%error, "failed to update cluster version"),
    }
}

/// Ends the downgrade once all members run its target version.
async fn finish_downgrade(host: &impl MembershipHost) {
    let cluster = host.cluster();
    let Some(Some(target)) = target(&cluster) else { return };
    if !all_run(target, &request_all(host, &cluster, host.id(), host.settings().request_timeout()).await) {
        return;
    }
    tracing::info!("cluster-version" = %target, "the cluster has been downgraded");
    if let Err(error) = downgrade::set_target(host, None).await {
        tracing::warn!(?error, "failed to cancel downgrade");
    }
}

fn all_run(target: Version, responses: &BTreeMap<u64, Option<Versions>>) -> bool {
    responses.values().all(|response| server_version(response) == Some(target))
}

fn server_version(response: &Option<Versions>) -> Option<Version> {
    Version::parse(&response.as_ref()?.etcdserver)
}

/// The versions of all members by ID; none for those that do not respond. No request is sent to the member
/// `own`.
async fn request_all(
    transport: &impl Transport,
    cluster: &Cluster,
    own: u64,
    limit: Duration,
) -> BTreeMap<u64, Option<Versions>> {
    let others = cluster.members.values().filter(|other| other.id != own);
    let responses = join_all(others.map(|other| async move {
        let response = versions::request(transport, &other.peer_urls, limit).await;
        if response.is_none() {
            tracing::warn!("remote-member-id" = format!("{:x}", other.id), "failed to get version");
        }
        (other.id, response)
    }));
    responses.await.into_iter().chain([(own, Some(Versions::of(cluster)))]).collect()
}

/// The lowest version of all members; none unless all are known.
fn lowest(responses: &BTreeMap<u64, Option<Versions>>) -> Option<Version> {
    responses.values().map(server_version).collect::<Option<Vec<_>>>()?.into_iter().min()
}

/// True if the cluster came from etcd and keeps its version, so that a rollback stays possible. Any record of
/// a downgrade, even of a cancelled one, ends that.
pub(crate) fn is_kept(cluster: &Cluster) -> bool {
    let version = Version::of(cluster);
    // `LOWEST` is not kept, since it only means that not all members had reported their versions.
    version.is_some_and(|version| LOWEST < version && version < FIRST_OF_CAIRN) && cluster.downgrade.is_none()
}

/// The target version of the downgrade. `None` if there is no downgrade, and `Some(None)` if its target
/// cannot be parsed.
fn target(cluster: &Cluster) -> Option<Option<Version>> {
    let downgrade = cluster.downgrade.as_ref().filter(|downgrade| downgrade.enabled)?;
    Some(Version::parse(&downgrade.target_version))
}

/// The target of a downgrade is not one minor version below the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid downgrade target")]
struct InvalidTarget;

/// The new version of the cluster, if it must change.
fn decide(
    current: Option<Version>,
    lowest: Option<Version>,
    target: Option<Option<Version>>,
) -> Result<Option<Version>, InvalidTarget> {
    let Some(current) = current else { return Ok(Some(lowest.unwrap_or(LOWEST))) };
    let Some(lowest) = lowest else { return Ok(None) };
    if let Some(target) = target {
        let target = target.ok_or(InvalidTarget)?;
        if target == current {
            return Ok(None);
        }
        let is_allowed = target.is_one_below(current) && target.is_one_below(lowest);
        return if is_allowed { Ok(Some(target)) } else { Err(InvalidTarget) };
    }
    let rises = current.major == lowest.major && current < lowest;
    Ok(rises.then_some(lowest))
}

/// The reason why this member must not take part in a cluster of that version, if there is one.
pub fn refuses(cluster_version: Option<&str>) -> Option<String> {
    let cluster = Version::parse(cluster_version?)?;
    (Version::own() < cluster).then(|| {
        format!(
            "invalid downgrade; server version is lower than determined cluster version \
             (current-server-version: {}, determined-cluster-version: {}.{})",
            Version::own(),
            cluster.major,
            cluster.minor
        )
    })
}

/// True if this member can join a running cluster: at least one other member reports a version that this
/// member supports, and none reports an unsupported cluster version.
pub async fn is_compatible(transport: &impl Transport, cluster: &Cluster, own: u64, limit: Duration) -> bool {
    let responses = request_all(transport, cluster, own, limit).await;
    let others = cluster.members.values().filter(|other| other.id != own);
    let urls: Vec<&str> = others.flat_map(|other| &other.peer_urls).map(String::as_str).collect();
    let is_downgrading = versions::request_downgrade_enabled(transport, &urls, limit).await;
    compatible(
        responses.iter().filter(|(id, _)| **id != own).map(|(_, responses)| responses.as_ref()),
        is_downgrading,
    )
}

/// The rule of [`is_compatible`]. `others` has the response of each other member, or None if it gave none.
fn compatible<'a>(others: impl Iterator<Item = Option<&'a Versions>>, is_downgrading: bool) -> bool {
    let own = Version::own();
    // During a downgrade to this member's version, the cluster still has the next higher version.
    let above = Version { minor: own.minor + 1, ..own };
    let known = if is_downgrading { above..=above } else { LOWEST..=own };
    let mut found = false;
    for versions in others.flatten() {
        let Some(cluster) = Version::parse(&versions.etcdcluster) else {
            // A new cluster has no version until its leader has asked all members. The member's own version
            // is checked instead, since the cluster's will not be higher.
            found |= Version::parse(&versions.etcdserver).is_some_and(|server| known.contains(&server));
            continue;
        };
        if !known.contains(&cluster) {
            tracing::warn!(
                "remote-member-cluster-version" = %cluster,
                "minimum-cluster-version-supported" = %known.start(),
                "maximum-cluster-version-supported" = %known.end(),
                "cluster version of remote member is not compatible"
            );
            return false;
        }
        found = true;
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn version(text: &str) -> Version {
        Version::parse(&format!("{text}.0")).unwrap()
    }

    #[test]
    fn only_major_and_minor_versions_are_parsed() {
        for text in ["3.5.1", "3.5.0-alpha.1", "3.5.99+git"] {
            assert_eq!(Version::parse(text), Some(Version { major: 3, minor: 5 }), "{text}");
        }
        for text in ["", "3", "3.5", "3.5.x", "3.5.1.2", "not_decided", "v3.5.1"] {
            assert_eq!(Version::parse(text), None, "{text}");
        }
        assert_eq!(version("3.5").to_string(), "3.5.0");
    }

    /// etcd's cases: what is, the lowest of the members, the target of a downgrade, what follows.
    #[test]
    fn the_cluster_version_follows_the_lowest_member_and_a_downgrade() {
        let cases = [
            (None, None, None, Ok(Some("3.0"))),
            (None, Some("3.5"), None, Ok(Some("3.5"))),
            (Some("3.5"), None, None, Ok(None)),
            (Some("3.5"), Some("3.5"), None, Ok(None)),
            (Some("3.0"), Some("3.7"), None, Ok(Some("3.7"))),
            (Some("3.5"), Some("3.6"), None, Ok(Some("3.6"))),
            (Some("3.6"), Some("3.5"), None, Ok(None)),
            (Some("3.7"), Some("4.0"), None, Ok(None)),
            (Some("3.7"), Some("3.7"), Some("3.6"), Ok(Some("3.6"))),
            (Some("3.6"), Some("3.7"), Some("3.6"), Ok(None)),
            (Some("3.6"), Some("3.6"), Some("3.6"), Ok(None)),
            (Some("3.7"), Some("3.7"), Some("3.5"), Err(InvalidTarget)),
            (Some("3.7"), Some("3.6"), Some("3.6"), Err(InvalidTarget)),
        ];
        for (current, lowest, target, expected) in cases {
            let found = decide(current.map(version), lowest.map(version), target.map(|t| Some(version(t))));
            let expected = expected.map(|version| version.map(self::version));
            assert_eq!(found, expected, "{current:?} {lowest:?} {target:?}");
        }
    }

    #[test]
    fn the_version_of_a_former_etcd_cluster_rises_only_on_request() {
        let cluster = |version: &str| Cluster { version: Some(version.to_owned()), ..Cluster::default() };
        assert!(is_kept(&cluster("3.5.0")) && is_kept(&cluster("3.6.0")));
        assert!(!is_kept(&cluster("3.7.0")), "founded by Cairn");
        assert!(!is_kept(&cluster("3.0.0")), "not known yet");
        assert!(!is_kept(&Cluster::default()));
        let downgrade = Some(apply::Downgrade { target_version: String::new(), enabled: false });
        assert!(!is_kept(&Cluster { downgrade, ..cluster("3.5.0") }), "asked for");
    }

    #[test]
    fn an_unresponsive_member_keeps_the_cluster_version_unchanged() {
        let responses = |text: &str| Some(Versions { etcdserver: text.to_owned(), ..Versions::default() });
        let all = BTreeMap::from([(1, responses("3.7.1")), (2, responses("3.5.1")), (3, responses("3.6.0"))]);
        assert_eq!(lowest(&all), Some(version("3.5")));
        let mut silent = all.clone();
        silent.insert(2, None);
        assert_eq!(lowest(&silent), None);
        let down = BTreeMap::from([(1, responses("3.6.9")), (2, responses("3.6.0"))]);
        assert!(all_run(version("3.6"), &down) && !all_run(version("3.5"), &down));
        assert!(!all_run(version("3.7"), &all) && !all_run(version("3.5"), &silent));
        let mut odd = all;
        odd.insert(2, responses("?"));
        assert_eq!(lowest(&odd), None);
    }

    #[test]
    fn a_member_older_than_the_cluster_cannot_join() {
        assert_eq!(refuses(None), None);
        assert_eq!(refuses(Some("3.0.0")), None);
        assert_eq!(refuses(Some("3.7.0")), None);
        assert!(refuses(Some("3.8.0")).unwrap().starts_with("invalid downgrade; server version is lower"));
    }

    #[test]
    fn joining_needs_one_known_version_and_no_unknown_one() {
        let responses = |text: &str| Versions { etcdcluster: text.to_owned(), ..Versions::default() };
        let ask = |versions: &[Option<&str>], downgrade| {
            let responses: Vec<Option<Versions>> = versions.iter().map(|text| text.map(responses)).collect();
            compatible(responses.iter().map(Option::as_ref), downgrade)
        };
        assert!(!ask(&[], false), "nobody has answered");
        assert!(!ask(&[None, Some("not_decided")], false));
        assert!(ask(&[None, Some("3.0.0"), Some("3.7.0")], false));
        assert!(!ask(&[Some("3.7.0"), Some("3.8.0")], false));
        assert!(!ask(&[Some("2.3.0")], false));
        assert!(ask(&[Some("3.8.0")], true), "on its way down to ours");
        assert!(!ask(&[Some("3.7.0")], true));
    }

    #[test]
    fn a_cluster_without_a_version_can_be_joined_if_it_cannot_get_a_later_one() {
        let ask = |members: &[(&str, &str)]| {
            let responses = Vec::from_iter(members.iter().map(|(server, cluster)| Versions {
                etcdserver: (*server).to_owned(),
                etcdcluster: (*cluster).to_owned(),
                ..Versions::default()
            }));
            compatible(responses.iter().map(Some), false)
        };
        assert!(ask(&[("3.7.5", "not_decided")]));
        assert!(ask(&[("3.8.0", "not_decided"), ("3.6.1", "not_decided")]));
        assert!(ask(&[("3.8.0", "not_decided"), ("3.8.0", "3.7.0")]));
        assert!(!ask(&[("3.8.0", "not_decided")]));
        assert!(!ask(&[("3.7.5", "not_decided"), ("3.8.0", "3.8.0")]));
    }
}
