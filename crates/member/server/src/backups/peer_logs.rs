//! Reads committed entries from the WAL of other members, for a leader whose own WAL begins after the end of the backups.

use std::time::Duration;

use parking_lot::Mutex;
use raft::{Entry, Index, Term};

use crate::calls::log::{self, Log, LogError};
use crate::duty_host::PeerClient;
use crate::member::Member;

/// How long a member may send nothing in one request.
const SILENCE: Duration = Duration::from_secs(5);

/// How long the backups wait for a connected member that does not respond. After that, a gap is the smaller loss.
const PATIENCE: Duration = Duration::from_secs(120);

/// The WALs of the other members.
#[derive(Default)]
pub(super) struct PeerLogs {
    /// The term and the time in which a member first did not respond, unless a later read has had a result.
    silent_since: Mutex<Option<(u64, Duration)>>,
}

impl PeerLogs {
    /// See [`backup::Source::read_log_of_peers`].
    pub(super) async fn read(
        &self,
        member: &Member,
        after: Index,
        upto: Index,
    ) -> Result<Option<(Term, Vec<Entry>)>, String> {
        let cluster = member.cluster();
        let mut silence = None;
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
                    silence = Some(format!("cannot read the WAL of member {}: {error}", peer.name));
                }
                // The peer runs etcd, or shares no credential with this member. A retry would only delay the next full backup.
                Err(LogError::Refused(error)) => {
                    tracing::warn!(name = peer.name, error, "cannot read a member's WAL for the backups");
                }
            }
        }
        let mut silent_since = self.silent_since.lock();
        let (term, now) = (member.raft().term(), member.now());
        silent_since.take_if(|(earlier, _)| silence.is_none() || *earlier != term);
        match silence {
            Some(error) if now < silent_since.get_or_insert((term, now)).1 + PATIENCE => Err(error),
            _ => Ok(None),
        }
    }
}

/// The log of `peer`, from the first of its URLs that responds.
async fn request(member: &Member, peer: &apply::Member, after: Index) -> Result<Log, LogError> {
    let network = PeerClient::of(member.config());
    let mut failure = LogError::Refused("it has no peer URL".to_owned());
    for url in &peer.peer_urls {
        match log::request(&network, url, Some(after), SILENCE).await {
            Ok(log) if log.id == peer.id && log.cluster_id == member.cluster_id() => return Ok(log),
            Ok(_) => return Err(LogError::Refused("another process has its peer URL".to_owned())),
            Err(silence @ LogError::NoResponse(_)) => failure = silence,
            Err(refusal) => return Err(refusal),
        }
    }
    Err(failure)
}
