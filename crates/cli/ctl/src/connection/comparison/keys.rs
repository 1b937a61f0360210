//! Compares the keys of members by their hashes at one revision.
//!
//! Two hashes are comparable if both members have compacted to the same revision, and a key exists at the
//! hashed revision. The second condition is needed because etcd's hash of a store without keys includes the
//! old versions that a running compaction has yet to delete. A difference is reported only when a second
//! comparison finds one too.

use std::time::Duration;

use api::etcdserverpb::{HashKvRequest, RangeRequest, StatusRequest};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::catch_up;
use crate::base::client::Error;
use crate::connection::link::{Link, reason};

/// The pause before the hashes are requested again.
const RETRY: Duration = Duration::from_secs(1);

/// The result of [`compare`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Keys {
    Same {
        revision: i64,
    },
    /// The hashes differ. The text is a sentence with the revision and the hashes.
    Different(String),
    /// The members have compacted to different revisions.
    CompactedDifferently,
    /// The hashes prove nothing, or could not be read. The text has the reason.
    NotCompared(String),
}

/// The hash of one member.
struct Hash<'a> {
    member: &'a str,
    compact_revision: i64,
    value: u32,
}

/// Why a member gave no hash.
struct NoHash {
    why: String,
    /// Whether the user lacks the permission, so that a retry cannot help.
    is_denied: bool,
}

/// Compares voters, given with their names. While their hashes are not comparable, it retries for up to
/// `max_wait`.
pub(crate) async fn compare(members: &[(String, Link)], max_wait: Duration) -> Keys {
    let until = Instant::now() + max_wait;
    let mut has_differed = false;
    loop {
        let keys = match compare_once(members, max_wait).await {
            Ok(keys) => keys,
            Err(NoHash { why, is_denied: true }) => return Keys::NotCompared(why),
            Err(NoHash { why, is_denied: false }) => Keys::NotCompared(why),
        };
        match keys {
            Keys::Different(_) if !has_differed => has_differed = true,
            Keys::CompactedDifferently | Keys::NotCompared(_) if Instant::now() < until => {}
            keys => return keys,
        }
        sleep(RETRY).await;
    }
}

async fn compare_once(members: &[(String, Link)], max_wait: Duration) -> Result<Keys, NoHash> {
    let no_hash = |name: &str, error: Error| NoHash {
        is_denied: error.is(api::Error::PermissionDenied) || error.is(api::Error::UserEmpty),
        why: format!("cannot get the hash of {name}: {}", reason(error)),
    };
    let statuses = || {
        try_join_all(members.iter().map(|(name, link)| async move {
            link.send(StatusRequest {}).await.map_err(|error| no_hash(name, error))
        }))
    };
    let goal_index = statuses().await?.iter().map(|status| status.raft_index).max().unwrap_or(0);
    // The message about the first member that has not applied `goal_index` in time.
    let mut behind = None;
    for (name, link) in members {
        if let Err(why) = catch_up(link, goal_index, max_wait).await {
            behind = Some(format!("cannot compare the latest writes of {name}: {why}"));
            break;
        }
    }
    // The hashes are taken at the lowest of the members' revisions, which all of them have. Unless a member
    // is behind, that revision includes every write that was committed before this comparison.
    let revision = statuses().await?.iter().map(|status| status.header.unwrap_or_default().revision).min();
    let revision = revision.unwrap_or(0);
    let hashes = try_join_all(members.iter().map(|(member, link)| async move {
        let hash = link.send_with_time_to_read(HashKvRequest { revision }).await;
        let hash = hash.map_err(|error| no_hash(member, error))?;
        Ok(Hash { member, compact_revision: hash.compact_revision, value: hash.hash })
    }))
    .await?;
    let keys = compare_hashes(revision, &hashes);
    let is_compacted = hashes.iter().any(|hash| hash.compact_revision > 0);
    if matches!(keys, Keys::Different(_)) && is_compacted && have_no_keys(members, revision).await {
        return Ok(Keys::NotCompared(
            "the members have no keys, and etcd's hash of an empty store depends on the progress of a \
             compaction; put any key"
                .to_owned(),
        ));
    }
    // If a member is behind, the result is `NotCompared`, unless the hashes differ. A difference is still
    // reported, because it may explain why the member is behind: the other members disconnect a corrupt
    // member.
    Ok(behind.filter(|_| !matches!(keys, Keys::Different(_))).map_or(keys, Keys::NotCompared))
}

fn compare_hashes(revision: i64, hashes: &[Hash<'_>]) -> Keys {
    for one in hashes {
        let comparable = hashes.iter().filter(|other| other.compact_revision == one.compact_revision);
        if comparable.clone().any(|other| other.value != one.value) {
            let each = Vec::from_iter(comparable.map(|hash| format!("{}: {:08x}", hash.member, hash.value)));
            return Keys::Different(format!(
                "the members have different data at revision {revision}, where their KV hashes differ ({})",
                each.join(", ")
            ));
        }
    }
    match hashes.windows(2).all(|pair| pair[0].compact_revision == pair[1].compact_revision) {
        true => Keys::Same { revision },
        false => Keys::CompactedDifferently,
    }
}

/// Whether every member confirms that it has no key at this revision.
async fn have_no_keys(members: &[(String, Link)], revision: i64) -> bool {
    let count = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        serializable: true,
        count_only: true,
        ..RangeRequest::default()
    };
    let counts = join_all(members.iter().map(|(_, link)| link.send(count.clone()))).await;
    counts.iter().all(|counted| counted.as_ref().is_ok_and(|counted| counted.count == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_compared_at_equal_compacted_revisions() {
        let compared = |all: [(i64, u32); 3]| {
            let hashes = all.into_iter().zip(["a", "b", "c"]);
            let hash = |((compact_revision, value), member)| Hash { member, compact_revision, value };
            compare_hashes(9, &Vec::from_iter(hashes.map(hash)))
        };
        assert_eq!(compared([(5, 1), (5, 1), (5, 1)]), Keys::Same { revision: 9 });
        assert_eq!(compared([(5, 1), (7, 2), (5, 1)]), Keys::CompactedDifferently);
        let found = compared([(7, 2), (5, 1), (5, 3)]);
        assert!(
            matches!(&found, Keys::Different(what) if what.ends_with("(b: 00000001, c: 00000003)")),
            "{found:?}"
        );
    }
}
