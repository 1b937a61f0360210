//! The hashes and sums of this member and of all others.

use api::etcdserverpb::AlarmType;
use futures_util::future::join_all;
use mvcc::{HashKv, ReadError};

use crate::background;
use crate::calls::hashes::{self, Answer, HashError};
use crate::calls::sums::{self, Report};
use crate::member::Member;

/// The answer of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerHash {
    /// The member's id.
    pub(crate) id: u64,
    /// Its hash, or why there is none.
    pub(crate) answer: Result<Answer, HashError>,
}

impl Member {
    /// The hash at a revision (0 means the current one), and this member's current revision. If a compaction to exactly
    /// this revision was hashed, the result is the hash of the history before it.
    pub(crate) async fn hash_at(&self, revision: i64) -> Result<(HashKv, i64), ReadError> {
        let store = self.store().clone();
        let current = store.current_revision();
        let kept = store.compacted_hashes().into_iter().find(|kept| kept.revision == revision);
        if let Some(kept) = kept {
            return Ok((kept, current));
        }
        let began = std::time::Instant::now();
        // This reads the whole store.
        let hash = background::run("hash", move || store.hash_kv(revision)).await;
        let hash = hash.map_err(|error| ReadError::Storage(backend::Error::Storage(error.to_string())))??;
        self.metrics().hash_rev.observe(began.elapsed().as_secs_f64());
        Ok((hash, current))
    }

    /// Asks all other members for their hashes at `revision`, at the same time. Each is tried at its URLs one after the
    /// other.
    pub(crate) async fn ask_hashes(&self, revision: i64) -> Vec<PeerHash> {
        self.ask_hashes_of(revision, |_| true).await
    }

    /// As [`Member::ask_hashes`], for some of the members.
    pub(crate) async fn ask_hashes_of(&self, revision: i64, is_asked: impl Fn(u64) -> bool) -> Vec<PeerHash> {
        let cluster = self.cluster();
        let others = cluster.members.values();
        let others =
            others.filter(|other| other.id != self.id() && !other.peer_urls.is_empty() && is_asked(other.id));
        join_all(others.map(|other| async {
            let mut answer = Err(HashError::Failed("no URL".to_owned()));
            for url in &other.peer_urls {
                let limit = self.request_timeout();
                let (ids, state) = ((self.cluster_id(), other.id), crate::calls::first_state(self));
                answer = hashes::ask(self.credentials(), url, ids, state, revision, limit).await;
                if self.first_state.is_unconfirmed(other.id) {
                    answer = Err(HashError::Failed(
                        "the members may have been restored from different states".to_owned(),
                    ));
                }
                match &answer {
                    Ok(_) => break,
                    Err(error) => tracing::warn!(
                        "local-member-id" = format!("{:x}", self.id()),
                        "requested-revision" = revision,
                        "remote-peer-endpoint" = url,
                        %error,
                        "failed hash kv request"
                    ),
                }
            }
            PeerHash { id: other.id, answer }
        }))
        .await
    }

    /// The reports of all members that respond with one, this one's first.
    pub(crate) async fn ask_sums(&self) -> Vec<(u64, Report)> {
        let own = (self.id(), Report::of(self));
        let cluster = self.cluster();
        let others = cluster.members.values();
        let others =
            others.filter(|other| other.id != self.id() && !self.first_state.is_unconfirmed(other.id));
        let answers = join_all(others.map(|other| async {
            for url in &other.peer_urls {
                let (ids, limit) = ((self.cluster_id(), other.id), self.request_timeout());
                let state = crate::calls::first_state(self);
                if let Some(report) = sums::ask(self.credentials(), url, ids, state, limit).await {
                    return Some((other.id, report));
                }
            }
            None
        }));
        std::iter::once(own).chain(answers.await.into_iter().flatten()).collect()
    }

    /// True if the alarm was raised for this member.
    pub(crate) fn has_corrupt_alarm(&self, id: u64) -> bool {
        self.alarms().get(AlarmType::Corrupt.into()).any(|alarm| alarm.member_id == id)
    }
}
