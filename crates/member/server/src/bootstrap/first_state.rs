//! Records the origin of a new member, and asks peers for theirs. [`duties::identity`] judges the responses.

use std::time::Duration;

use backup::Origin;
use datadir::StateFile;
use duties::calls::hashes::{self, HashError};
use duties::calls::members::{MEMBERS, decode};
use duties::corruption::hash_at;
use duties::identity::{Evidence, Probed, Verdict};
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue};
use peer::client;

use crate::bootstrap::first_start::FirstStart;
use crate::bootstrap::machines;
use crate::calls::members::{self, Known};
use crate::config::Config;
use crate::member::Member;
use crate::membership::identity;
use crate::spawn;

/// Ours: the [`Origin`] of a restored cluster as JSON, in the response with its members.
const ORIGIN: HeaderName = HeaderName::from_static("x-cairn-origin");

/// Ours: the random number of the process that responds, by which it recognizes its own address.
const PROCESS: HeaderName = HeaderName::from_static("x-cairn-process");

/// Ours: the addresses of [`machines::addresses`], with commas between them.
const MACHINES: HeaderName = HeaderName::from_static("x-cairn-machines");

/// How often a restored member asks its peers while it may be refusing one by mistake, and the time limit of each request.
const INTERVAL: Duration = Duration::from_millis(500);
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// How often it checks otherwise whether that has changed.
pub(super) const IDLE: Duration = Duration::from_secs(1);

/// The response of a member to a request for its member list.
pub(super) struct Response {
    pub(super) known: Known,
    pub(super) origin: Origin,
    pub(super) process: Option<HeaderValue>,
    /// None from etcd and earlier releases.
    pub(super) machines: Option<Vec<String>>,
}

impl Response {
    pub(super) fn probed(&self) -> Probed<'_> {
        Probed { known: &self.known, origin: &self.origin }
    }
}

/// Adds this process, its machines, and the origin of a restored cluster, to a response.
pub(crate) fn describe(member: &Member, headers: &mut HeaderMap) {
    headers.insert(PROCESS, duties::calls::hex(member.peers().process()));
    let machines = HeaderValue::try_from(machines::addresses(member).join(","));
    headers.extend(machines.ok().map(|machines| (MACHINES, machines)));
    let origin = Some(origin(member)).filter(|origin| origin.state.is_some());
    let value = origin.and_then(|origin| HeaderValue::from_bytes(&serde_json::to_vec(&origin).ok()?).ok());
    headers.extend(value.map(|value| (ORIGIN, value)));
}

pub(super) fn origin(member: &Member) -> Origin {
    member.identity.lock().origin().clone()
}

/// Records the first state at a member's first start. A member that joins takes that of its cluster.
pub(super) fn record(config: &Config, start: &FirstStart) -> Result<(), datadir::Error> {
    let urls = start.remotes.iter().flat_map(|other| &other.peer_urls);
    let answers =
        members::wait(join_all(urls.map(|url| ask(&config.peer_tls, url, TIMEOUT)))).unwrap_or_default();
    // A member from before the restore does not know this one.
    let lists_it = |response: &Response| response.known.members.iter().any(|other| other.id == start.id);
    let current = answers.into_iter().flatten().filter(lists_it);
    let origin =
        current.map(|response| response.origin).find(|origin| origin.state.is_some()).unwrap_or_default();
    let dir = config.dir();
    if Origin::read(&dir)? != origin {
        origin.write(&dir)?;
    }
    if start.entries.len() > 1 { dir.mark(StateFile::BeganEmpty) } else { dir.remove(StateFile::BeganEmpty) }
}

/// The cluster of the member at `url`, and its origin.
pub(super) async fn ask(tls: &tls::Client, url: &str, limit: Duration) -> Option<Response> {
    let response = client::send(tls, url, client::get(MEMBERS), limit).await.ok()?;
    let origin = response.headers().get(ORIGIN).and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
    let process = response.headers().get(PROCESS).cloned();
    let machines = response.headers().get(MACHINES).and_then(|urls| urls.to_str().ok());
    let machines = machines.map(|urls| urls.split(',').map(str::to_owned).collect());
    Some(Response { known: decode(&response).ok()?, origin: origin.unwrap_or_default(), process, machines })
}

/// In a restored cluster, finds out which peers have its log, and keeps that on disk. Never ends.
pub(crate) async fn monitor(member: &Member) {
    // The peers' thread may have confirmed members since the file was read.
    let dir = member.config().dir();
    let Some(mut stored) = Origin::read(&dir).ok().filter(|origin| origin.state.is_some()) else {
        return std::future::pending().await;
    };
    loop {
        let (cluster, has_leader) = (member.cluster(), member.raft().leader() != 0);
        let others = cluster.members.values().filter(|other| other.id != member.id());
        let unconfirmed = origin(member).unconfirmed;
        let is_in_doubt = !has_leader || others.clone().any(|other| unconfirmed.contains(&other.id));
        if is_in_doubt {
            let urls = others.flat_map(|other| other.peer_urls.iter().map(|url| (other.id, url)));
            join_all(urls.map(|(id, url)| examine(member, id, url))).await;
        }
        let origin = origin(member);
        if origin != stored {
            let (new, dir) = (origin.clone(), dir.clone());
            // After a failure the next round tries again.
            if matches!(spawn::blocking(move || new.write(&dir)).await, Ok(Ok(()))) {
                stored = origin;
            }
        }
        duties::sleep_until_aligned_tick(member, if is_in_doubt { INTERVAL } else { IDLE }).await;
    }
}

/// Asks one peer, and records what its answer proves.
async fn examine(member: &Member, id: u64, url: &str) {
    let Some(response) = ask(&member.config().peer_tls, url, TIMEOUT).await else { return };
    // A hash reads all data, so it is requested only if it is all that is missing.
    let learn = |has_same_hash| {
        identity::with(member, |own, view| own.learn(view, id, response.probed(), has_same_hash))
    };
    let evidence = Evidence::Probe { from: id, theirs: response.probed(), has_same_hash: true };
    if !learn(false)
        && identity::judge(member, evidence) == Verdict::Admit
        && has_restored_data(member, id, url, origin(member).revision).await
    {
        learn(true);
    }
}

/// Whether a peer has this member's data at the restored revision, as far as compactions leave that comparable.
async fn has_restored_data(member: &Member, id: u64, url: &str, revision: i64) -> bool {
    match hashes::request(member, url, id, None, revision).await {
        Ok(theirs) => !hash_at(member, revision).await.is_ok_and(|(ours, _)| {
            ours.compact_revision == theirs.compact_revision && ours.hash != theirs.hash
        }),
        Err(error) => matches!(error, HashError::Compacted),
    }
}
