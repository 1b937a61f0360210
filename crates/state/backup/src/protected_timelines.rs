//! Keeps an empty start or a restore from dropping a timeline's data unless an operator requests it.
//!
//! A timeline with keys is *protected* until an operator retires it, or chooses to continue from another
//! state that has keys. An *empty start* creates the timeline's cluster again without data. Members that find
//! a protected timeline wait instead of starting empty. If they cannot see the backups, as on a share that is
//! not mounted, they do start empty. Their new timeline later records the protected timelines as *left out*
//! (`unrestored`), and a restore then needs `--timeline`.
//!
//! In a [`Timeline`], `end` is the catalog entry of the newest manifest, and `newest()` is that manifest.
//! `last()` is the last saved state, which may be later than that manifest.

use std::collections::{BTreeMap, BTreeSet};

use apply::recovery::{self, RecoveryDecision, RecoveryFacts, RecoveryKind, Surviving};
use futures_util::future::join_all;

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::choice::{Store, described};
use crate::error::Error;
use crate::location::Place;
use crate::manifest::{Id, Member};
use crate::planted::{Fault, is_planted};
use crate::search::{Until, Wanted};
use crate::timeline::Timeline;

impl Timeline {
    fn has_keys(&self) -> bool {
        // An empty store has revision 1.
        self.last().revision > 1
    }

    /// Whether one of `members` is also a member of this timeline's cluster, by name and peer URL. A URL with
    /// `localhost` is ignored, since it identifies no machine.
    pub(crate) fn has_one_of(&self, members: &[Member]) -> bool {
        let is_same = |one: &Member, other: &Member| {
            one.name == other.name
                && one
                    .peer_urls
                    .iter()
                    .any(|url| other.peer_urls.contains(url) && !url.contains("//localhost:"))
        };
        self.newest().members.iter().any(|one| members.iter().any(|other| is_same(one, other)))
    }

    /// The timelines whose data this one has left out by accident, and that no operator has retired since.
    pub(crate) fn left_out<'a>(&self, timelines: &'a [Timeline]) -> Vec<&'a Timeline> {
        // `unrestored` has IDs as they appear in the names of manifests (`end.name.timeline`). That equals
        // `id` except after a fork: the branches share the ID in the name, and each has its last writer as
        // its `id`.
        let is_named = |other: &&Timeline| self.newest().unrestored.contains(&other.end.name.timeline);
        timelines.iter().filter(is_named).filter(|other| !other.is_retired).collect()
    }
}

impl Catalog {
    /// The protected ones among `timelines`, which are all timelines of this catalog.
    pub(crate) fn protected_timelines<'a>(&self, timelines: &'a [Timeline]) -> Vec<&'a Timeline> {
        // A timeline with keys that is not retired is protected in three cases: it is latest, it was left out
        // by a timeline that no later one has replaced (`heads`), or it is the newest timeline with keys.
        // `ids` collects the last two cases. `is_followed` is true if a later timeline has replaced this one.
        // A head is latest unless it is retired.
        let heads = timelines.iter().filter(|one| !self.is_followed(&one.end));
        let mut ids =
            BTreeSet::<Id>::from_iter(heads.flat_map(|one| one.left_out(timelines)).map(|one| one.id));
        ids.extend(timelines.iter().rfind(|one| one.has_keys()).map(|one| one.id));
        let is_protected =
            |one: &&Timeline| one.has_keys() && !one.is_retired && (one.is_latest || ids.contains(&one.id));
        timelines.iter().filter(is_protected).collect()
    }

    /// Whether an operator has given up these backups: the folder has timelines, but none is latest or
    /// protected, and no broken manifest could be the newest one.
    pub(crate) fn is_given_up(&self) -> bool {
        let timelines = self.timelines();
        !timelines.is_empty()
            && self.broken_heads().next().is_none()
            && timelines.iter().all(|one| !one.is_latest)
            && self.protected_timelines(&timelines).is_empty()
    }
}

/// Fails if `chosen`, the timeline that the request `wanted` selects, has left out the data of an earlier
/// timeline, unless the request names a timeline or a point to restore.
pub(crate) fn check_choice(timelines: &[Timeline], chosen: &Timeline, wanted: Wanted) -> Result<(), Error> {
    let left_out = chosen.left_out(timelines);
    // All kinds of recovery share the rule in `recovery::decide`: data that survive elsewhere, here in the
    // left-out timelines, are dropped only at an explicit request.
    let facts = RecoveryFacts {
        recovery_kind: RecoveryKind::Restore,
        surviving: if left_out.is_empty() { Surviving::Nothing } else { Surviving::State },
        is_explicit: wanted != Until::Newest.into() || is_planted(Fault::RestoresEmptyStart),
        // These say whether the chosen state is known to have every acknowledged write, and whether its
        // cluster refuses writes in favor of another. Neither affects the decision for a restore.
        has_every_write: false,
        is_fenced: false,
    };
    if recovery::decide(facts) != RecoveryDecision::WouldDropWrites {
        return Ok(());
    }
    let line = |one: &Timeline, which| {
        format!("\n  --timeline {} selects {} ({which})", one.id, described(one.last()))
    };
    Err(Error::Ambiguous(format!(
        "the newest backups are of a cluster that started without the data of older backups; run `cairn \
         restore` with one of these:{}{}",
        String::from_iter(left_out.iter().map(|one| line(one, "the older data"))),
        line(chosen, "without the older data")
    )))
}

/// Returns a message about the protected backups that `initial_members` would leave out by creating `cluster`
/// empty, with the operator's options. Returns `None` if there are no such backups.
///
/// Backups count if they have this cluster ID, or name one of these members, since a cluster that was
/// restored or has grown has another ID.
///
/// # Errors
/// No such backups were found, but a part of the store could not be read.
pub async fn own_backups(
    store: &Store,
    cluster: u64,
    initial_members: &[Member],
) -> Result<Option<String>, Error> {
    // A missing directory is normal for a new cluster, since the first leader creates it.
    if let Place::Missing(_) = store.root.place().await? {
        return Ok(None);
    }
    let archives = store.all().await?;
    let read = async |archive: &Archive| Catalog::of_manifests(archive, &mut Cache::new()).await;
    let mut found = BTreeMap::new();
    let mut failure = None;
    for (archive, catalog) in archives.iter().zip(join_all(archives.iter().map(read)).await) {
        let Ok(catalog) = catalog.map_err(|error| failure = Some(error)) else { continue };
        let timelines = catalog.timelines();
        let is_own = |one: &&Timeline| archive.cluster == cluster || one.has_one_of(initial_members);
        found.extend(
            catalog
                .protected_timelines(&timelines)
                .into_iter()
                .filter(is_own)
                .map(|one| (one.id, one.last())),
        );
    }
    let Some(newest) = found.values().max_by_key(|end| end.time) else {
        return failure.map_or(Ok(None), Err);
    };
    let retire =
        Vec::from_iter(found.keys().map(|id| format!("`cairn backup retire {id} URL`"))).join(" and ");
    Ok(Some(format!(
        "this member has no data, but --backup-url has backups of its cluster, up to {}. If the other members \
         serve, follow 'One disk is lost' in docs/recover.md. Otherwise, to get the data back, mount the data \
         disks, or run `cairn restore URL` with the members' flags. To begin without the data, run {retire}, \
         or set --allow-empty-start on all members. URL is the value of --backup-url",
        described(*newest)
    )))
}
