//! `undo --backup-url`: reads the wanted state from scheduled backups, and compares it with the running
//! cluster. The *wanted* state is the one that the undo restores.

use ::backup::{Caveat, Choice, Error, RestorePoint, Store, Until, Wanted};
use api::KeyRange;
use api::cairnpb::Difference;
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use api::undo::PlanSum;
use kubernetes::Container;

use super::container::{before_deletion, last_deletion, title};
use super::deletion_start::{self, Deletion};
use super::history::History;
use super::is_compacted;
use super::past::{CollectedKeys, PastVersions};
use super::search::{self, Goal};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::connection::cluster::Cluster;
use crate::connection::fingerprint::{self, Fingerprint};
use crate::connection::link::failure;
use crate::reading::backups::Location;
use crate::reading::point_in_time::{self, PointInTime, RevisionFlag};
use crate::reading::roots::Versions as _;
use crate::reading::scope::Scope;

/// The result of a search for the wanted state.
pub(super) enum Found {
    /// The revision to restore, and the backups if they were read.
    State(i64, Option<Box<Backup>>),
    /// There is no `--to`, and the container was created again after its last deletion.
    CreatedAgain {
        /// The revision that deleted the container.
        deleted: i64,
        /// Whether `deleted` is a revision of the running cluster, and not of another cluster or timeline.
        is_own: bool,
    },
}

/// The selected keys as the backups have them.
pub(super) struct Backup {
    pub(super) past: PastVersions,
    /// The revision whose state is wanted.
    pub(super) to: i64,
    /// The revision of `--seen`, if the cluster has compacted it and the backups have it.
    pub(super) seen: Option<i64>,
    /// The flags that lead a printed command to the same backups.
    pub(super) flags: Vec<String>,
    /// Whether the cluster still adds backups to this timeline (a branch of its backups' history).
    pub(super) is_latest: bool,
}

impl<'a> History<'a> {
    /// The backups if they were read, or else the cluster.
    pub(super) fn of(cluster: &'a Cluster, backup: Option<&'a Backup>) -> History<'a> {
        backup.map_or(History::Cluster(cluster), |backup| History::Backups(&backup.past))
    }
}

impl Backup {
    /// Reads the keys at `--to`, or before the deletion of the selected container. A state that the cluster
    /// never had is refused unless `--timeline` is given.
    pub(super) async fn read(
        call: &Call,
        cluster: &Cluster,
        scope: &Scope,
        location: Location,
        to: Option<RevisionFlag<'_>>,
        given_seen: Option<i64>,
    ) -> Result<Found, Failure> {
        let mut collected = CollectedKeys::of(scope);
        let revision_flag = match to {
            Some(revision_flag) => Some((revision_flag, revision_flag.parse(cluster).await?)),
            None => None,
        };
        // For a selected container, `--to` is moved below to before the container's deletion. That is not
        // done if `--plan` is given too, because the value of `--plan` is a checksum of the changes between
        // exactly `--to` and `--seen`.
        let container = scope.container().filter(|_| revision_flag.is_none() || !call.flags.is_given("plan"));
        let is_active = match &container {
            Some(container) if revision_flag.is_none() => is_active(cluster, container).await?,
            _ => false,
        };
        let seen = match given_seen {
            Some(seen) if is_compacted(cluster, seen).await => Some(seen),
            _ => None,
        };
        let wanted = Wanted {
            timeline: location.timeline,
            until: revision_flag.map_or(Until::Newest, |(_, point)| point.into()),
        };
        let own = cluster.id;
        let source = location.clone();
        let read = async move || {
            let (choice, found) = choose(&source, own, wanted).await?;
            let timeline = found.as_ref().map(|found| found.timeline).or(wanted.timeline);
            let mut backups = ::backup::History::open(&choice.archive, Wanted { timeline, ..wanted }).await?;
            let to = found.map(|found| found.moment.revision);
            // Here, `anchors` are the only revisions at which the replay of the backups keeps the complete
            // state.
            collected.anchors.extend(to.into_iter().chain(seen));
            let goal = match to {
                Some(to) => Goal::State { to, to_the_end: seen.is_some() },
                None if is_active => Goal::EarlierDeletion,
                None => Goal::Deletion,
            };
            let searched = search::search(&mut backups, collected, goal).await;
            Ok((choice.archive.cluster, backups, to, searched))
        };
        let nothing_done = |why: String| Failure::new(ERROR, format!("nothing was done: {why}"));
        let (id, backups, to, searched) =
            ::backup::on_thread(read).await.map_err(|error| nothing_done(error.to_string()))?;
        let past = searched.map_err(|failure| nothing_done(failure.message.unwrap_or_default()))?;
        if let Some(((revision_flag, PointInTime::Time(time)), to)) = revision_flag.zip(to) {
            revision_flag.echo(time, &format!("revision {to}"));
        }
        let history = History::Backups(&past);
        let to = match (container, to) {
            (Some(container), None) if is_active => {
                let deleted = last_deletion(history, &container).await?;
                return Ok(Found::CreatedAgain { deleted, is_own: id == own && backups.timeline.is_latest });
            }
            (Some(container), None)
                if matches!(
                    deletion_start::of_container(history, &container, past.last).await?,
                    Deletion::None | Deletion::Compacted
                ) =>
            {
                return Err(search::not_found(&backups, &past, &container));
            }
            (Some(container), Some(to)) if history.newest(&container.key(), to + 1).await?.is_none() => {
                let name = title(&container);
                eprintln!(
                    "The {name} did not exist at revision {to}. If it was deleted by then, leave out --to, or \
                     choose an earlier --to."
                );
                to
            }
            (Some(container), to) => before_deletion(history, &container, to, given_seen).await?,
            (None, to) => to.unwrap_or(past.last),
        };
        // If the checksum of the backups' changes between `to` and `seen` differs from `--plan`, then
        // `--seen` is a revision of another history. The backups' revision with that number is then not used.
        let seen =
            seen.filter(|seen| (to..=past.last).contains(seen) && has_given_sum(call, &past, *seen, to));
        let timeline = backups.timeline.id;
        let is_timeline_given = location.timeline.is_some();
        // Printed commands name the backups' cluster if it is not the running one, and always the timeline.
        let named = location.cluster.or((id != own).then_some(id));
        let flags = location.with(named, Some(timeline)).flags();
        let is_latest = backups.timeline.is_latest;
        let backup = Backup { past, to, seen, flags, is_latest };
        if id == own && backup.is_of_other_history(cluster).await? {
            let what = format!(
                "revision {to} in the backups belongs to another history: this cluster never had that state, \
                 which can happen after a restore"
            );
            if seen.is_some() {
                return Err(nothing_done(format!(
                    "{what}. So it has no such change to undo; check --endpoints"
                )));
            }
            if !is_timeline_given {
                return Err(nothing_done(format!(
                    "{what}. To use the cluster's own history, leave out --backup-url and --from-backup. To use the \
                     backups anyway, add --timeline {timeline}"
                )));
            }
            eprintln!("Note: {what}.");
        }
        Ok(Found::State(to, Some(Box::new(backup))))
    }

    /// The request for the whole range at a revision.
    fn keys(&self, revision: i64) -> RangeRequest {
        let (key, range_end) = self.past.collected.scope.range();
        RangeRequest { key, range_end, revision, ..RangeRequest::default() }
    }

    /// Whether the cluster's keys show that it never had the wanted state.
    async fn is_of_other_history(&self, cluster: &Cluster) -> Result<bool, Failure> {
        let link = cluster.link();
        let then = self.keys(self.to);
        let mut count = 0;
        let mut differs = false;
        let range = KeyRange::from_request(&then.key, &then.range_end);
        let compare = |live: KeyValue| {
            count += usize::from(self.past.collected.has(&live.key));
            differs |= self.contradicts(&live);
        };
        match fingerprint::read_keys(&link, then, compare).await {
            Ok(_) => {
                Ok(differs
                    || count != self.past.pairs(self.to).filter(|pair| range.contains(&pair.key)).count())
            }
            Err(error) if error.is(api::Error::FutureRev) => Ok(true),
            // The wanted revision is compacted, but the current keys that already existed then can still
            // contradict the backups.
            Err(error) if error.is(api::Error::Compacted) => {
                let compare = |live: KeyValue| differs |= self.contradicts(&live);
                fingerprint::read_keys(&link, self.keys(0), compare).await.map_err(failure)?;
                Ok(differs)
            }
            Err(error) => Err(failure(error)),
        }
    }

    /// Whether `live`, a key's version in the cluster at the wanted revision or later, is impossible if the
    /// cluster once had the backups' state.
    fn contradicts(&self, live: &KeyValue) -> bool {
        // Whether `live` is the backups' version `stored`, or a later update of it without a deletion in
        // between.
        let is_origin = |stored: &KeyValue| {
            let is_same = (stored.mod_revision, &stored.value) == (live.mod_revision, &live.value);
            stored.create_revision == live.create_revision && (is_same || live.mod_revision > self.to)
        };
        live.create_revision <= self.to
            && self.past.collected.has(&live.key)
            && !self.past.at(&live.key, self.to).is_some_and(is_origin)
    }

    /// Returns the differences from the cluster's selected keys at revision `from` to the backups' keys at
    /// `to`, in key order. The checksum of the cluster's keys is remembered as a fingerprint.
    pub(super) async fn differences(
        &self,
        cluster: &Cluster,
        from: i64,
        to: i64,
    ) -> Result<Vec<Difference>, Failure> {
        let is_selected = |pair: &&KeyValue| self.past.collected.selects(&pair.key);
        let mut wanted = self.past.pairs(to).filter(is_selected).peekable();
        let mut found = Vec::new();
        let deleted = |pair: &KeyValue| Difference { before: None, after: Some(pair.clone()) };
        let compare = |live: KeyValue| {
            found.extend(std::iter::from_fn(|| wanted.next_if(|pair| pair.key < live.key)).map(deleted));
            let after = wanted.next_if(|pair| pair.key == live.key);
            if after != Some(&live) && is_selected(&&live) {
                found.push(Difference { before: Some(live), after: after.cloned() });
            }
        };
        match fingerprint::read_keys(&cluster.link(), self.keys(from), compare).await {
            Ok(sum) => cluster.remember(Fingerprint::Keys(self.keys(from), sum)),
            Err(error) => return Err(point_in_time::out_of_range(cluster, error).await),
        }
        found.extend(wanted.map(deleted));
        Ok(found)
    }
}

/// Whether a container exists in the cluster, and nothing shows that it is being deleted.
async fn is_active(cluster: &Cluster, container: &Container) -> Result<bool, Failure> {
    let request = RangeRequest { key: container.key().into(), ..RangeRequest::default() };
    let Some(pair) = cluster.send(request).await.map_err(failure)?.kvs.pop() else { return Ok(false) };
    let deletion = deletion_start::of_container(History::Cluster(cluster), container, cluster.revision).await;
    // An encrypted container hides its mark, so its history is checked too. A history that cannot be read
    // shows no deletion.
    Ok(!deletion_start::is_terminating(&pair.value) && matches!(deletion, Ok(Deletion::None) | Err(_)))
}

/// Whether the checksum of the differences between two revisions of the backups matches `--plan`. True
/// without that flag.
fn has_given_sum(call: &Call, past: &PastVersions, seen: i64, to: i64) -> bool {
    let mut sum = PlanSum::default();
    past.differences(seen, to).for_each(|difference| fingerprint::add_difference(&mut sum, &difference));
    !call.flags.is_given("plan")
        || u32::from_str_radix(call.flags.text("plan"), 16).is_ok_and(|given| sum.matches(given))
}

/// Chooses the backups for the running cluster with the ID `own`, and finds the wanted restore point unless
/// the newest state is wanted. Prints a warning for each choice that the operator may not expect.
async fn choose(
    location: &Location,
    own: u64,
    wanted: Wanted,
) -> Result<(Choice, Option<RestorePoint>), Error> {
    let store = location.open()?;
    let mut id = location.cluster.unwrap_or(own);
    // The backups of another cluster are used only if `--backup-cluster` names it, or if the running cluster
    // has replaced it.
    if location.cluster.is_none() {
        // `id_with` finds the ID under which this cluster's history has the wanted point. On failure, it
        // returns the IDs of related clusters that have that point.
        match store.id_with(own, wanted).await {
            Ok(found) => id = found,
            Err(others) => others.iter().for_each(|id| {
                eprintln!(
                    "The backups of a related cluster cover this revision or time. To read them, add \
                     --backup-cluster {id:x}"
                )
            }),
        }
        if id != own {
            eprintln!(
                "The requested revision or time is from before a restore, when the cluster had the ID {id:x}."
            );
        }
    }
    eprintln!("Reading {}", location.title(id));
    let choice = Store { cluster: Some(id), ..store }.choose(wanted).await.map_err(|error| match error {
        Error::NotCovered(why) => Error::NotCovered(format!(
            "{why} for cluster {id:x}; to read the backups of another cluster, add --backup-cluster"
        )),
        error => error,
    })?;
    if wanted.until == Until::Newest {
        return Ok((choice, None));
    }
    let found = ::backup::find(&choice.archive, wanted).await?;
    for caveat in choice.caveats(&found) {
        match caveat {
            Caveat::Earlier(_, timeline) | Caveat::Retired(_, timeline) => eprintln!(
                "The keys are read from timeline {timeline}, an earlier history of this cluster, not from its \
                 current history."
            ),
            // Neither warning applies to an undo. `Unencrypted` is about one full backup, but the undo's
            // search may begin with another. `Hidden` warns that a gap may hide a later state of the same
            // revision, but all states of one revision have the same keys.
            Caveat::Unencrypted(_) | Caveat::Hidden(..) => {}
            caveat => eprintln!("{caveat}"),
        }
    }
    Ok((choice, Some(found)))
}
