//! `--initial-cluster`: checks for the first start of a member. A member with data ignores the flag.

use std::collections::BTreeMap;

use server::ClusterState;

use super::Config;
use super::url::{self, Scheme, Url, UrlError};

/// The peer URLs of members by name, each list sorted.
pub type Members = BTreeMap<String, Vec<Url>>;

/// Why a member cannot start with an initial cluster. The messages are etcd's.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A peer URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// Like `Url`, with the prefix that etcd's server adds to the message at its start.
    #[error("error setting up initial cluster: {0}")]
    Setup(UrlError),
    /// The cluster has no member with this name.
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NotListed(String),
    /// The member advertises other URLs than the cluster has for it. The text names the difference.
    #[error("{0}")]
    OtherUrls(String),
    /// A URL occurs twice. The fields are the word for the cluster, such as `initial`, and its members.
    #[error("{0} cluster {members} has duplicate url", members = show(.1))]
    DuplicateUrl(&'static str, Members),
    /// An error whose likely cause is that the member has no name.
    #[error("{0}; --name is empty")]
    EmptyName(Box<ClusterError>),
    /// An error whose likely cause is that the member's name contains `,` or `=`, the separators of
    /// `--initial-cluster`. The second field is that name.
    #[error("{0}; --name must not contain , or = (it is {1:?})")]
    SeparatorInName(Box<ClusterError>, String),
}

impl Config {
    /// Parses `initial_cluster` and checks that this member can bootstrap or join that cluster. May resolve
    /// host names.
    ///
    /// # Errors
    /// etcd's message for what is wrong.
    pub fn initial_members(&self, initial_cluster: &str) -> Result<Members, ClusterError> {
        let name = &self.member.duties.name;
        let with_cause = |error: ClusterError| match name.as_str() {
            "" => ClusterError::EmptyName(Box::new(error)),
            _ if name.contains([',', '=']) => ClusterError::SeparatorInName(Box::new(error), name.clone()),
            _ => error,
        };
        let members = parse(initial_cluster).map_err(ClusterError::Setup).map_err(with_cause)?;
        // The advertised URLs are compared only for a new cluster. A member that joins an existing cluster
        // was added to it before, possibly with other URLs.
        let is_new = self.member.cluster_state == ClusterState::New;
        check(&members, name, is_new.then_some(&self.advertise_peer_urls)).map_err(with_cause)?;
        Ok(members)
    }
}

/// Parses `--initial-cluster` for the member `name`, which advertises the URLs `advertised`.
///
/// # Errors
/// etcd's message for what is wrong.
pub fn parse_initial(name: &str, initial_cluster: &str, advertised: &[Url]) -> Result<Members, ClusterError> {
    let members = parse(initial_cluster)?;
    check(&members, name, Some(advertised))?;
    Ok(members)
}

/// Checks that `members` has the member `name`, with the URLs `advertised` if those are given, and no URL
/// twice.
fn check(members: &Members, name: &str, advertised: Option<&[Url]>) -> Result<(), ClusterError> {
    let Some(urls) = members.get(name) else {
        return Err(ClusterError::NotListed(name.to_owned()));
    };
    if let Some(advertised) = advertised {
        check_advertised(name, advertised, urls).map_err(ClusterError::OtherUrls)?;
    }
    check_unique(members, "initial")
}

/// Checks that no URL occurs twice in `members`.
///
/// # Errors
/// etcd's message, in which `kind` names the cluster.
pub fn check_unique(members: &Members, kind: &'static str) -> Result<(), ClusterError> {
    let mut all: Vec<&str> = members.values().flatten().map(Url::as_str).collect();
    all.sort_unstable();
    match all.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(ClusterError::DuplicateUrl(kind, members.clone())),
        false => Ok(()),
    }
}

/// Checks that a member advertises the addresses that `--initial-cluster` has for it. Two URLs also match if
/// their hosts resolve to the same address.
fn check_advertised(name: &str, advertised: &[Url], urls: &[Url]) -> Result<(), String> {
    if advertised.len() == urls.len() && (advertised == urls || resolved(advertised) == resolved(urls)) {
        return Ok(());
    }
    // The URLs in `of` that `from` lacks.
    let absent = |from: &[Url], of: &[Url]| -> Vec<String> {
        of.iter().filter(|url| !from.contains(url)).map(Url::to_string).collect()
    };
    let named = |url: &String| format!("{name}={url}");
    let announced = url::join(advertised);
    let missing = absent(advertised, urls);
    if !missing.is_empty() {
        let missing: Vec<String> = missing.iter().map(named).collect();
        return Err(format!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={announced}",
            missing.join(",")
        ));
    }
    let cluster: Vec<String> = url::strings(advertised).iter().map(named).collect();
    let cluster = cluster.join(",");
    match absent(urls, advertised) {
        missing if !missing.is_empty() => Err(format!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={cluster}",
            missing.join(",")
        )),
        _ => Err(format!("failed to resolve {announced} to match --initial-cluster={cluster}")),
    }
}

/// The URLs with their hosts resolved, sorted. As in etcd, `localhost` is not resolved and does not equal
/// 127.0.0.1. A name that does not resolve is kept as it is.
fn resolved(urls: &[Url]) -> Vec<String> {
    let resolve = |url: &Url| {
        let is_resolvable = url.host != "localhost" && matches!(url.scheme, Scheme::Http | Scheme::Https);
        let found = is_resolvable.then(|| dns::addresses(&url.host, url.port).ok()).flatten();
        match found.unwrap_or_default().first() {
            Some(address) => format!("{:?} {address}", url.scheme),
            None => url.to_string(),
        }
    };
    let mut all: Vec<String> = urls.iter().map(resolve).collect();
    all.sort();
    all
}

/// Parses `name=url,name=url`.
///
/// # Errors
/// etcd's message for an invalid URL.
pub fn parse(text: &str) -> Result<Members, UrlError> {
    let mut members = Members::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in members.values_mut() {
        urls.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    }
    Ok(members)
}

/// The members in the form of `--initial-cluster`, sorted.
pub fn show(members: &Members) -> String {
    let pairs = |(name, urls): (&String, &Vec<Url>)| {
        urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<String>>()
    };
    let mut pairs: Vec<String> = members.iter().flat_map(pairs).collect();
    pairs.sort();
    pairs.join(",")
}
