//! Decides which part of the backups `undo` replays. The search begins with the last full backup before the
//! state to restore, or with the newest full backup if it looks for a deletion. It goes further back until it
//! has the start of each deletion that the undo reverses. A *route* is a full backup with the increments that
//! are replayed on top of it.

use backup::{Error, Route};
use kubernetes::{Container, is_encrypted};

use super::container::title;
use super::deletion_start::{self, Deletion, SOON, is_terminating};
use super::history::History;
use super::past::{CollectedKeys, PastVersions};
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::base::progress::Line;
use crate::reading::backups::check_encrypted;

/// The advice if the last deletion is not found. A search stops at a gap in the backups, because the gap may
/// hide a later deletion than those before it.
const LOG_ADVICE: &str = "`cairn log` lists the deletions that the backups have, also in earlier timelines";

/// What an undo looks for.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    /// The state at revision `to`. With `to_the_end`, also all later changes of the collected keys, up to the
    /// end of the backups.
    State { to: i64, to_the_end: bool },
    /// The deletion that has left the selected container deleted or terminating.
    Deletion,
    /// The last deletion of the selected container, which exists again.
    EarlierDeletion,
}

/// Collects the history that a goal needs, as far as the backups have it.
pub(super) async fn search(
    backups: &mut backup::History,
    mut collected: CollectedKeys,
    goal: Goal,
) -> Result<PastVersions, Failure> {
    let end = backups.timeline.last().revision;
    // The replay must include the revision `must_include`, and ends after the revision `until`.
    let (mut must_include, mut until) = match goal {
        Goal::State { to, to_the_end: true } => (to, end),
        // The replay continues for `SOON` seconds after `to`, because what Kubernetes did next shows whether
        // it was deleting an object.
        Goal::State { to, .. } => {
            // `backups.listed()` has the revision and time at the end of each backup file.
            let time = backups.listed().filter(|state| state.revision >= to).map(|state| state.time).min();
            let later = backups.listed().filter(|state| time.is_some_and(|time| state.time > time + SOON));
            (to, later.map(|state| state.revision).min().unwrap_or(end).max(to + 1))
        }
        Goal::Deletion | Goal::EarlierDeletion => (end, end),
    };
    // The route begins `earlier` full backups before the last full backup that precedes `must_include`. When
    // a replay is repeated from an older full backup, `extended` has the first and last revision of the
    // previous attempt.
    let mut earlier = 0;
    let mut extended = None;
    // Whether a damaged file prevents going further back.
    let mut is_blocked = false;
    loop {
        let route = backups.route(must_include, until, earlier, 0);
        if let Some((first, last)) = extended
            && !route.as_ref().is_ok_and(|route| route.end().revision >= last)
        {
            // The longer route ends too early, because a damaged file lies between the two full backups. The
            // search returns to the previous route.
            (must_include, earlier, extended, is_blocked) = (first, 0, None, true);
            continue;
        }
        let route = route.map_err(|gap| match goal {
            Goal::State { .. } => Failure::from(gap),
            _ => Failure::new(ERROR, format!("{gap}. {LOG_ADVICE}")),
        })?;
        let past = match replay(backups, &route, &collected).await {
            Ok(past) => past,
            Err(error) => {
                // `avoid` excludes the damaged file from later routes, and fails for any other error.
                eprintln!("{}; continuing without that file.", backups.avoid(error)?);
                continue;
            }
        };
        let history = History::Backups(&past);
        let first = route.full.revision;
        let deletion = match (&collected.container, goal) {
            (None, _) => Deletion::None,
            (Some(container), Goal::State { to, .. }) => {
                deletion_start::of_container(history, container, to).await?
            }
            (Some(container), Goal::Deletion) => {
                deletion_start::of_container(history, container, past.last).await?
            }
            (Some(container), Goal::EarlierDeletion) => deletion_start::last_of(history, container).await?,
        };
        // Whether the backups have the changes up to this full backup without a gap, so that the search can
        // go further back.
        let has_earlier = !is_blocked && backups.last_change(first) == Some(first);
        let exists = collected.container.as_ref().is_some_and(|one| past.at(&one.key(), past.last).is_some());
        // Whether the deletion may have begun before this replay did.
        let mut may_begin_earlier = matches!(deletion, Deletion::Compacted)
            || collected.container.as_ref().is_some_and(|one| may_be_marked(&past, one));
        let to = match (deletion, goal) {
            (Deletion::Began(mark), _) => Some(mark - 1),
            (_, Goal::State { to, .. }) => Some(to),
            (Deletion::None, _)
                if !may_begin_earlier
                    && (!exists || matches!(goal, Goal::EarlierDeletion))
                    && has_earlier =>
            {
                // This period has no deletion. Search the period before it, with about twice as many full
                // backups.
                (must_include, until, earlier, extended) = (first - 1, first, 2 * earlier + 1, None);
                continue;
            }
            _ => None,
        };
        // An object that was being deleted at `to` is restored as it was before its mark. That needs all its
        // versions, so its key is added to `whole`, the keys for which a replay keeps every version, and the
        // replay is repeated. If the key was in `whole` already and the version before its deletion is still
        // missing (`Deletion::Compacted`), the deletion may have begun before this replay.
        let known = collected.whole.len();
        for pair in to.into_iter().flat_map(|to| past.pairs(to)) {
            if past.is_deleted_after(&pair.key, pair.mod_revision)
                && collected.selects(&pair.key)
                && is_terminating(&pair.value)
            {
                may_begin_earlier |= !collected.whole.insert(pair.key.clone())
                    && matches!(
                        deletion_start::of_object(history, &pair.key, pair.mod_revision).await?,
                        Deletion::Compacted
                    );
            }
        }
        if may_begin_earlier && has_earlier {
            (must_include, earlier, extended) = (first - 1, earlier / 2, Some((first, past.last)));
        } else if collected.whole.len() == known {
            check_encrypted(backups, &route);
            return Ok(past);
        }
    }
}

async fn replay(
    backups: &backup::History,
    route: &Route,
    collected: &CollectedKeys,
) -> Result<PastVersions, Error> {
    let mut past = PastVersions::new(collected.clone(), route.full.moment());
    let mut line = Line::new();
    let progress = &mut |what: &str, done, total| line.draw(what, done, total);
    backups.replay_in_memory(route, &|key| collected.has(key), &mut past, progress).await?;
    Ok(past)
}

/// Whether an encrypted container may already have its mark in the full backup. Encryption hides the
/// `deletionTimestamp`, so there are only two signs: the container was written again within `SOON` seconds of
/// the backup, or it is a Namespace that lacks its default ServiceAccount while the Namespace `default` has
/// one.
fn may_be_marked(past: &PastVersions, container: &Container) -> bool {
    let key = container.key();
    let first = past.first;
    let has_account =
        |one: &Container| one.default_account().is_none_or(|key| past.at(&key, first.revision).is_some());
    let has_lost_account =
        !has_account(container) && has_account(&Container::namespace(&container.root, "default"));
    past.at(&key, first.revision).is_some_and(|pair| pair.version > 1 && is_encrypted(&pair.value))
        && (has_lost_account || past.is_written_by(&key, first.time + SOON))
}

/// The failure for a search whose result, `past`, does not contain the start of the container's deletion.
pub(super) fn not_found(backups: &backup::History, past: &PastVersions, container: &Container) -> Failure {
    let name = title(container);
    let first = past.first.revision;
    let gap = backups.last_change(first).unwrap_or(backups.first().revision);
    let why = if past.at(&container.key(), past.last).is_some_and(|pair| !is_terminating(&pair.value)) {
        format!(
            "{name} was not deleted up to revision {}, where the backups end. Run `cairn backup now` and repeat \
             the command, or give --to",
            past.last
        )
    } else {
        let limit = if gap < first {
            backups.gap(gap, first)
        } else {
            format!("they begin with {}", backup::described(past.first))
        };
        format!(
            "the start of a deletion of {name} was not found in the backups under {}, and {limit}. Check the \
             name, or give --to with a revision or time at which it existed. {LOG_ADVICE}",
            human::key(&container.root)
        )
    };
    Failure::new(ERROR, format!("nothing was done: {why}"))
}
