//! Reads committed entries from the WAL of other members, for a leader whose own WAL begins after the end of
//! the backups.

use std::time::Duration;

use parking_lot::Mutex;
use raft::{Entry, Index, Term};

use crate::calls::log::{self, Log, LogError};
use crate::controller_host::PeerClient;
use crate::member::Member;

/// The time without data after which a request fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the backups wait for a connected member that does not respond. After that, a gap in the backups
/// does less harm than a further delay.
const MAX_WAIT: Duration = Duration::from_secs(120);

/// The WALs of the other members.
#[derive(Default)]
pub(super) struct PeerLogs {
    /// The Raft term and the time at which a peer first failed to respond. It is cleared when a peer sends
    /// entries, when all peers respond, or when the term changes.
    silent_since: Mutex<Option<(u64, Duration)>>,
}

impl PeerLogs {
    /// Returns the term of the entry `after` and the committed entries that follow it, at most up to `upto`,
    /// from the first peer that has them. Returns None if no peer has them. But if a peer does not respond,
    /// that peer may have them, so this method returns an error and the caller retries. After [`MAX_WAIT`] of
    /// such errors, it returns None.
    pub(super) async fn read(
        &self,
        member: &Member,
        after: Index,
        upto: Index,
    ) -> Result<Option<(Term, Vec<Entry>)>, backup::Error> {
        let cluster = member.cluster();
        let mut no_response = None;
        for peer in
            controllers::backups::connected_peers(member).iter().filter_map(|id| cluster.members.get(id))
        {
            match request(member, peer, after).await {
                Ok(log) => {
                    let Ok(Some((term, mut entries))) = log.entries_after(after) else { continue };
                    entries.retain(|entry| entry.index <= upto.min(Index(log.committed)));
                    if !entries.is_empty() {
                        *self.silent_since.lock() = None;
                        return Ok(Some((term, entries)));
                    }
                }
                Err(LogError::NoResponse(error)) => {
                    no_response = Some(format!("cannot read the WAL of member {}: {error}", peer.name));
                }
                // The peer runs etcd, or shares no credential with this member. A retry cannot succeed, and
                // would only delay the full backup that is needed if no peer supplies the entries.
                Err(LogError::Refused(error)) => {
                    tracing::warn!(name = peer.name, error, "cannot read a member's WAL for the backups");
                }
            }
        }
        let mut silent_since = self.silent_since.lock();
        let term = member.raft().term();
        let now = member.now();
        silent_since.take_if(|(earlier, _)| no_response.is_none() || *earlier != term);
        match no_response {
            Some(error) if now < silent_since.get_or_insert((term, now)).1 + MAX_WAIT => {
                Err(backup::Error::Local(error))
            }
            _ => Ok(None),
        }
    }
}

/// The log of `peer`, from the first of its URLs that responds.
async fn request(member: &Member, peer: &apply::Member, after: Index) -> Result<Log, LogError> {
    let network = PeerClient::of(member.config());
    let mut failure = LogError::Refused("it has no peer URL".to_owned());
    for url in &peer.peer_urls {
        match log::request(&network, url, Some(after), IDLE_TIMEOUT).await {
            Ok(log) if log.id == peer.id && log.cluster_id == member.cluster_id() => return Ok(log),
            Ok(_) => return Err(LogError::Refused("another process has its peer URL".to_owned())),
            Err(no_response @ LogError::NoResponse(_)) => failure = no_response,
            Err(refusal) => return Err(refusal),
        }
    }
    Err(failure)
}
