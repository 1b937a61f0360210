//! The first start of a member, which creates a cluster with others or joins one.
//!
//! The initial members of a cluster need not communicate: each computes the same IDs and first entries from
//! the same flags, so their logs are equal before the first message. A member that joins later starts with an
//! empty log. It gets its ID from the other members, which assigned the ID at `member add`.

use std::collections::BTreeMap;
use std::time::Duration;

use apply::{Cluster, Member};
use controllers::membership::ids::{cluster_id, member_id};
use controllers::membership::versions;
use raft::{Entry, HardState};

use crate::bootstrap::urls;
use crate::calls::members::{self, ClusterInfo, Failures};
use crate::config::{ClusterState, Config};
use crate::controller_host::PeerClient;

/// The time limit of each request of a member that joins (etcd's number).
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity and the first entries of a new member.
#[derive(Debug)]
pub(crate) struct FirstStart {
    pub(crate) id: u64,
    pub(crate) cluster_id: u64,
    /// The hard state, which marks all of `entries` as committed.
    pub(crate) hard_state: Option<HardState>,
    /// One configuration entry for each initial member. It is empty for a member that joins.
    pub(crate) entries: Vec<Entry>,
    /// The other members, if this member joins: its log will list them only later.
    pub(crate) remotes: Vec<Member>,
}

/// Computes the identity and the first entries of this member. It may send requests to other members, each
/// with a timeout.
///
/// # Errors
/// The member can neither create nor join the cluster. The message is etcd's.
pub(crate) fn decide(config: &Config) -> Result<FirstStart, String> {
    if !config.duties.initial_cluster.contains_key(&config.duties.name) {
        return Err(format!(
            "couldn't find local name {:?} in the initial cluster configuration",
            config.duties.name
        ));
    }
    match config.cluster_state {
        ClusterState::New => create_cluster(config),
        ClusterState::Existing => join(config),
    }
}

/// The members in `--initial-cluster`, in the order of their ids.
fn named(config: &Config) -> Result<BTreeMap<u64, Member>, String> {
    initial_members(&config.duties.initial_cluster, &config.cluster_token).map_err(|error| error.to_string())
}

/// Why the initial members cannot get their IDs. The messages are etcd's.
#[derive(Debug, thiserror::Error)]
pub enum MemberIdError {
    /// A member's peer URLs and the token hash to 0, which means "no member".
    #[error("cannot use 0 as member id")]
    Zero,
    /// Two members have the same ID, as happens when they have the same peer URLs.
    #[error("member exists with identical ID {id:x}: {first} and {second}")]
    Duplicate {
        /// The ID of both members.
        id: u64,
        /// The name that sorts first.
        first: String,
        /// The name of the other member.
        second: String,
    },
}

/// The initial members of a new cluster by their IDs. `named` maps each member's name to its peer URLs.
///
/// # Errors
/// Two members would have the same ID, or an ID would be 0.
pub fn initial_members(
    named: &BTreeMap<String, Vec<String>>,
    token: &str,
) -> Result<BTreeMap<u64, Member>, MemberIdError> {
    let mut members = BTreeMap::new();
    for (name, peer_urls) in named {
        let mut peer_urls = peer_urls.clone();
        peer_urls.sort();
        let id = member_id(&peer_urls, token);
        if id == 0 {
            return Err(MemberIdError::Zero);
        }
        let member = Member { id, name: name.clone(), peer_urls, ..Member::default() };
        if let Some(other) = members.insert(id, member) {
            return Err(MemberIdError::Duplicate { id, first: other.name, second: name.clone() });
        }
    }
    Ok(members)
}

/// The sorted peer URLs of all members except the one called `name`.
fn others_urls<'a>(members: impl IntoIterator<Item = &'a Member>, name: &str) -> Vec<String> {
    let others = members.into_iter().filter(|member| member.name != name);
    let mut urls: Vec<String> = others.flat_map(|member| member.peer_urls.iter().cloned()).collect();
    urls.sort();
    urls
}

fn create_cluster(config: &Config) -> Result<FirstStart, String> {
    let members = named(config)?;
    let own = members.values().find(|member| member.name == config.duties.name);
    let id = own.map(|member| member.id).unwrap_or_default();
    let urls = others_urls(members.values(), &config.duties.name);
    if !urls.is_empty() {
        // If another member knows that a member with this ID has run, this machine has lost its disk. It must
        // not start empty, because the cluster relies on its earlier votes and acknowledgments.
        let limit = config.bootstrap_timeout;
        let known =
            members::request_from_any(&PeerClient::of(config), urls, limit, Failures::Expected, |_| true)
                .ok();
        if known.is_some_and(|known| was_started(&known.members, id)) {
            return Err(already_bootstrapped(config, id));
        }
    }
    let ids: Vec<u64> = members.keys().copied().collect();
    let (hard_state, entries) = controllers::startup::initial_entries(members.values());
    Ok(FirstStart {
        id,
        cluster_id: cluster_id(&ids),
        hard_state: Some(hard_state),
        entries,
        remotes: Vec::new(),
    })
}

/// The error for a member that has run before and has lost its data. It begins with etcd's message.
fn already_bootstrapped(config: &Config, id: u64) -> String {
    let name = &config.duties.name;
    let urls = config.duties.initial_cluster.get(name).map(|urls| urls.join(",")).unwrap_or_default();
    format!(
        "member {id:x} has already been bootstrapped, but its data directory {} is empty. Check that its \
         disk is mounted. If the data are lost, run `cairn member remove {id:x}` and `cairn member add {} \
         --peer-urls={}`, and start the member with the settings that the second command prints. See \
         docs/recover.md",
        config.data_dir.display(),
        tty::shell::quoted(name),
        tty::shell::quoted(&urls)
    )
}

/// Whether member `id` has run before. A member publishes its client URLs at its first start.
fn was_started(members: &[Member], id: u64) -> bool {
    members.iter().any(|member| member.id == id && !member.client_urls.is_empty())
}

fn join(config: &Config) -> Result<FirstStart, String> {
    let named = named(config)?;
    let urls = others_urls(named.values(), &config.duties.name);
    let matches_flags =
        |known: &ClusterInfo| find_own_id(&named, &known.members, &config.duties.name).is_ok();
    let known = members::request_from_any(
        &PeerClient::of(config),
        urls,
        JOIN_TIMEOUT,
        Failures::Logged,
        matches_flags,
    )
    .map_err(|error| format!("cannot fetch cluster info from peer urls: {error}"))?;
    let validation_error = |error| format!("error validating peerURLs {}: {error}", show(&known));
    let own = find_own_id(&named, &known.members, &config.duties.name).map_err(validation_error)?;
    let others: Vec<Member> = known.members.iter().filter(|member| member.id != own).cloned().collect();
    let cluster = Cluster {
        members: known.members.iter().map(|member| (member.id, member.clone())).collect(),
        ..Cluster::default()
    };
    let peers = PeerClient::of(config);
    let compatible = versions::is_compatible(&peers, &cluster, own, config.request_timeout());
    if members::wait(compatible) != Some(true) {
        return Err("incompatible with current running cluster".to_owned());
    }
    if was_started(&known.members, own) {
        // A member with this id has given votes and acknowledgements that an empty disk does not have: it
        // could vote twice, and acknowledged entries could be lost.
        return Err(already_bootstrapped(config, own));
    }
    let learners = known.members.iter().filter(|member| member.is_learner).count();
    if learners > config.duties.learner_limit() {
        return Err(format!(
            "current cluster has {learners} learners, exceeding maxLearners limit of {}",
            config.duties.max_learners
        ));
    }
    Ok(FirstStart {
        id: own,
        cluster_id: known.cluster_id,
        hard_state: None,
        entries: Vec::new(),
        remotes: others,
    })
}

/// Matches the cluster's members (`known`) with those of `--initial-cluster` (`named`) by their peer URLs.
/// Returns the ID of the member called `name`.
fn find_own_id(named: &BTreeMap<u64, Member>, known: &[Member], name: &str) -> Result<u64, String> {
    if known.len() != named.len() {
        return Err("member count is unequal".to_owned());
    }
    let mut own = None;
    for member in known {
        let matching = named.values().find(|one| urls::equal(&one.peer_urls, &member.peer_urls));
        let Some(matching) = matching else {
            return Err(format!(
                "PeerURLs: no match found for existing member ({:x}, [{}])",
                member.id,
                member.peer_urls.join(" ")
            ));
        };
        if matching.name == name {
            own = Some(member.id);
        }
    }
    own.ok_or_else(|| format!("couldn't find local name {name:?} among the members of the cluster"))
}

/// Formats a cluster and its members for an error message.
fn show(known: &ClusterInfo) -> String {
    let member =
        |member: &Member| format!("{:x} {:?} [{}]", member.id, member.name, member.peer_urls.join(" "));
    let members: Vec<String> = known.members.iter().map(member).collect();
    format!("{{ClusterID:{:x} Members:[{}]}}", known.cluster_id, members.join(", "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use raft::{Index, Term};

    use super::*;

    fn config(urls: &[(&str, &str)], name: &str) -> Config {
        let initial_cluster =
            urls.iter().map(|(name, url)| ((*name).to_owned(), vec![(*url).to_owned()])).collect();
        Config {
            duties: controllers::ControllerSettings {
                name: name.to_owned(),
                initial_cluster,
                ..Default::default()
            },
            bootstrap_timeout: Duration::from_millis(1),
            ..Config::new("unused".into())
        }
    }

    /// The ids that etcd 3.5.1 logs for these flags, and the entries that it writes.
    #[test]
    fn bootstrap_ids_and_entries_equal_etcds() {
        // No member listens at this address, though an unrelated process might, briefly.
        let urls = [
            ("a", "http://127.0.0.1:17380"),
            ("b", "http://127.0.0.1:27380"),
            ("c", "http://127.0.0.1:37380"),
        ];
        let ids = [0x866b_2327_9458_7293, 0x99bc_a5ff_d3b6_b513, 0xaae4_76f2_4b12_16a3];
        for ((name, _), id) in urls.iter().zip(ids) {
            let founding = decide(&config(&urls, name)).unwrap();
            assert_eq!((founding.id, founding.cluster_id), (id, 0x4a4b_568f_09b2_546e));
            let commit = HardState { term: Term(1), vote: None, commit: Index(3) };
            assert_eq!(founding.hard_state, Some(commit));
            let places: Vec<_> = founding.entries.iter().map(|entry| (entry.term, entry.index)).collect();
            assert_eq!(places, [(Term(1), Index(1)), (Term(1), Index(2)), (Term(1), Index(3))]);
            let first = b"\x08\x00\x10\x00\x18\x93\xe5\xe1\xa2\xf9\xe4\xc8\xb5\x86\x01\"\x4b\
                {\"id\":9685874076489904787,\"peerURLs\":[\"http://127.0.0.1:17380\"],\"name\":\"a\"}";
            assert_eq!(&*founding.entries[0].data, first);
        }
    }

    #[test]
    fn a_member_missing_from_the_initial_cluster_cannot_start() {
        let error = decide(&config(&[("a", "http://127.0.0.1:1")], "z")).unwrap_err();
        assert_eq!(error, "couldn't find local name \"z\" in the initial cluster configuration");
    }

    #[test]
    fn ids_are_assigned_by_urls() {
        let config = config(&[("a", "http://127.0.0.1:1"), ("b", "http://127.0.0.2:1")], "b");
        let named = named(&config).unwrap();
        let known = |id, url: &str| Member { id, peer_urls: vec![url.to_owned()], ..Member::default() };
        let cluster = [known(7, "http://127.0.0.1:1"), known(8, "http://127.0.0.2:1")];
        assert_eq!(find_own_id(&named, &cluster, "b"), Ok(8));
        assert_eq!(find_own_id(&named, &cluster[..1], "b"), Err("member count is unequal".to_owned()));
        let stranger = [known(7, "http://127.0.0.1:1"), known(8, "http://127.0.0.9:1")];
        let error = find_own_id(&named, &stranger, "b").unwrap_err();
        assert_eq!(error, "PeerURLs: no match found for existing member (8, [http://127.0.0.9:1])");
    }
}
