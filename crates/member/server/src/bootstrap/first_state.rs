//! The state with which a member's log began: a restored one, or the empty state of a new cluster.
//!
//! A restore keeps the IDs of the cluster and its members, so these do not tell a restored member from one that still has its
//! data from before. Members whose first states differ exchange neither log entries nor hashes.
//!
//! etcd, earlier releases and their data directories have no known first state. A restored cluster accepts such a peer only if it
//! was added after the restore, or once it has shown that it was restored too.

use std::collections::BTreeSet;
use std::time::Duration;

use apply::Cluster;
use backup::Origin;
use datadir::{DataDir, StateFile};
use duties::calls::hashes::{self, HashError};
use duties::calls::members::{MEMBERS, decode};
use duties::corruption::hash_at;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use peer::client;

use crate::bootstrap::first_start::FirstStart;
use crate::calls::members::{self, Known};
use crate::config::Config;
use crate::member::Member;
use crate::spawn;

/// The first state of a member that has created its cluster together with others. Restored states are hexadecimal digests.
const EMPTY: &str = "empty";

/// Ours: the [`Origin`] of a restored cluster as JSON, in the response with its members.
const ORIGIN: HeaderName = HeaderName::from_static("x-cairn-origin");

/// How often a restored member asks its peers while it may be refusing one by mistake, and the time limit of each request.
const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// How often it checks otherwise whether that has changed.
const IDLE: Duration = Duration::from_secs(1);

/// What a member knows about its own first state and those of its peers.
#[derive(Default)]
pub(crate) struct FirstState(Mutex<State>);

#[derive(Default)]
struct State {
    origin: Origin,
    began_empty: bool,
    /// Members that accepted peers list. They may have been added while this member was down.
    listed: BTreeSet<u64>,
}

impl FirstState {
    /// Reads the files in the member's directory.
    pub(crate) fn load(&self, dir: &DataDir) -> Result<(), datadir::Error> {
        let (origin, began_empty) = (Origin::read(dir)?, dir.has(StateFile::BeganEmpty)?);
        *self.0.lock() = State { origin, began_empty, listed: BTreeSet::new() };
        Ok(())
    }

    /// The first state that this member presents, if it is known.
    pub(crate) fn name(&self) -> Option<String> {
        let state = self.0.lock();
        state.origin.state.clone().or_else(|| state.began_empty.then(|| EMPTY.to_owned()))
    }

    fn origin(&self) -> Origin {
        self.0.lock().origin.clone()
    }

    /// Adds the origin of a restored cluster to a response.
    pub(crate) fn describe(&self, headers: &mut HeaderMap) {
        let origin = Some(self.origin()).filter(|origin| origin.state.is_some());
        let value =
            origin.and_then(|origin| HeaderValue::from_bytes(&serde_json::to_vec(&origin).ok()?).ok());
        headers.extend(value.map(|value| (ORIGIN, value)));
    }

    /// Whether a member may still have its data from before the restore.
    pub(crate) fn is_unconfirmed(&self, id: u64) -> bool {
        self.0.lock().origin.unconfirmed.contains(&id)
    }

    /// Whether the peer `id`, which presents the first state `theirs`, has the log of this member's `cluster`.
    pub(crate) fn accepts(&self, id: u64, theirs: Option<&str>, cluster: &Cluster) -> bool {
        let State { origin, listed, .. } = &mut *self.0.lock();
        match (origin.state.as_deref(), theirs) {
            (None, _) => true,
            (Some(ours), Some(theirs)) if ours == theirs => {
                origin.unconfirmed.remove(&id);
                listed.insert(id);
                true
            }
            (Some(_), Some(_)) => false,
            // The IDs of added members are new. A member that has just joined knows no members yet.
            (Some(_), None) => {
                let is_known = cluster.members.is_empty()
                    || cluster.members.contains_key(&id)
                    || cluster.removed.contains(&id)
                    || listed.contains(&id);
                is_known && !origin.unconfirmed.contains(&id)
            }
        }
    }
}

/// Records the first state at a member's first start. A member that joins takes that of its cluster.
pub(super) fn record(config: &Config, start: &FirstStart) -> Result<(), datadir::Error> {
    let urls = start.remotes.iter().flat_map(|other| &other.peer_urls);
    let answers =
        members::wait(join_all(urls.map(|url| ask(&config.peer_tls, url, TIMEOUT)))).unwrap_or_default();
    // A member from before the restore does not know this one.
    let current = answers.into_iter().flatten().filter(|(known, _)| find(known, start.id).is_some());
    let origin = current.map(|(_, origin)| origin).find(|origin| origin.state.is_some()).unwrap_or_default();
    let dir = config.dir();
    if Origin::read(&dir)? != origin {
        origin.write(&dir)?;
    }
    if start.entries.len() > 1 { dir.mark(StateFile::BeganEmpty) } else { dir.remove(StateFile::BeganEmpty) }
}

/// The cluster of the member at `url`, and its origin.
async fn ask(tls: &tls::Client, url: &str, limit: Duration) -> Option<(Known, Origin)> {
    let response = client::send(tls, url, client::get(MEMBERS), limit).await.ok()?;
    let origin = response.headers().get(ORIGIN).and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
    Some((decode(&response).ok()?, origin.unwrap_or_default()))
}

fn find(known: &Known, id: u64) -> Option<&apply::Member> {
    known.members.iter().find(|member| member.id == id)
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
        let is_in_doubt =
            !has_leader || others.clone().any(|other| member.first_state.is_unconfirmed(other.id));
        if is_in_doubt {
            let urls = others.flat_map(|other| other.peer_urls.iter().map(|url| (other.id, url)));
            join_all(urls.map(|(id, url)| examine(member, id, url))).await;
        }
        let origin = member.first_state.origin();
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
    let Some((known, theirs)) = ask(&member.config().peer_tls, url, TIMEOUT).await else { return };
    let ours = member.first_state.origin();
    if known.cluster_id != member.cluster_id() || theirs.state.is_some() && theirs.state != ours.state {
        return;
    }
    if theirs.state.is_none() && ours.unconfirmed.contains(&id) {
        // In the cluster from before the restore, this member has published its client URLs.
        let is_fresh = find(&known, member.id()).is_some_and(|own| own.client_urls.is_empty());
        if !is_fresh || !has_restored_data(member, id, url, ours.revision).await {
            return;
        }
    }
    let mut state = member.first_state.0.lock();
    state.listed.extend(known.members.iter().map(|other| other.id));
    let is_confirmed =
        |other: &u64| *other == id || theirs.state.is_some() && !theirs.unconfirmed.contains(other);
    state.origin.unconfirmed.retain(|other| !is_confirmed(other));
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

/// Keeps the machines of `--join` from running as two clusters: one that was restored on one machine, and the old one on the
/// others. Whichever starts while the other one runs does not serve. Both answer peers before they ask, so one sees the other.
///
/// # Errors
/// This member must stop, for this reason.
pub(crate) async fn check_other_machines(member: &Member) -> Result<(), String> {
    let (config, ours, cluster) = (member.config(), member.first_state.origin(), member.cluster());
    let is_new = ours.state.is_some()
        && cluster.members.len() == 1
        && cluster.members.values().all(|own| own.client_urls.is_empty());
    // A machine that is switched off delays each start by this.
    let limit = if is_new { 5 * TIMEOUT } else { TIMEOUT };
    let answers = join_all(config.join.iter().map(|url| ask(&config.peer_tls, url, limit))).await;
    for (url, (known, theirs)) in
        config.join.iter().zip(answers).filter_map(|(url, found)| Some((url, found?)))
    {
        if known.cluster_id == member.cluster_id() && theirs.state == ours.state {
            continue;
        }
        if is_new {
            return Err(format!(
                "this member was restored, but {url} still runs cluster {:x}. To use the restored data, stop all other machines of \
                 --join and move their data directories away. To keep that cluster, move this machine's data directory away",
                known.cluster_id
            ));
        }
        let is_listed = known
            .members
            .iter()
            .any(|other| other.peer_urls.iter().any(|url| config.peer_urls.contains(url)));
        if theirs.state.is_some() && !is_listed {
            return Err(format!(
                "{url} runs a cluster that was restored from a backup, and this machine has its data from before. Move {} away, \
                 and it joins the restored cluster",
                config.data_dir.display()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_member_accepts_only_peers_with_its_log() {
        let origin = Origin { state: Some("a".to_owned()), unconfirmed: [2, 3].into(), ..Origin::default() };
        let own = FirstState(Mutex::new(State { origin, ..State::default() }));
        let members = (1..=4).map(|id| (id, apply::Member { id, ..apply::Member::default() })).collect();
        let cluster = Cluster { members, ..Cluster::default() };
        for (id, theirs, expected, case) in [
            (2, None, false, "a directory of etcd or of an earlier release"),
            (2, Some(EMPTY), false, "a founder of the old cluster"),
            (2, Some("b"), false, "another restore"),
            (9, None, false, "added before the restore"),
            (4, None, true, "added after the restore"),
            (2, Some("a"), true, "restored"),
            (2, None, true, "restored, and then rolled back to an earlier release"),
            (3, None, false, "still unconfirmed"),
        ] {
            assert_eq!(own.accepts(id, theirs, &cluster), expected, "{case}");
        }
        assert!(FirstState::default().accepts(9, None, &cluster), "a cluster that was not restored");
    }
}
