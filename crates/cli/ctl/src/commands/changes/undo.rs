//! `undo`: restores keys to their state at an earlier revision.
//!
//! The whole plan is read before anything is written, so that a compaction does not stop the command halfway.
//! The plan is the difference between two fixed revisions, `--seen` and `--to`. It is therefore the same for
//! a dry run, for the command that the dry run prints, and for the command that resumes an interrupted run.
//! The checksum of that difference is remembered as the cluster's fingerprint, so that after a reconnect
//! nothing is written to a cluster with another history.
//!
//! With `--backup-url`, the modules `search` and `past` first collect the versions of the selected keys from
//! the backups. The module `history` lets the same planning code query either that collection or the cluster,
//! so both give the same plan.

mod backup;
mod blockers;
mod container;
mod deletion_start;
mod deletions;
mod history;
mod objects;
mod past;
mod report;
mod reverse;
mod search;
mod sweep;
mod target;

use std::collections::{BTreeMap, BTreeSet};

use api::KeyRange;
use api::cairnpb::{DiffRequest, Difference};
use api::etcdserverpb::{RangeRequest, StatusRequest};
use api::undo::PlanSum;
use bytes::Bytes;
use change_log::undo::{Command, Extent, Keys};
use go_compat::text;
use kubernetes::{Container, is_encrypted};

use self::backup::Backup;
use self::history::History;
use self::target::Target;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::{human, output, shell};
use crate::connection::cluster::Cluster;
use crate::connection::fingerprint::{self, Fingerprint};
use crate::connection::link::failure;
use crate::reading::backups::Location;
use crate::reading::point_in_time::{self, RevisionFlag};
use crate::reading::scope::Scope;
use crate::reading::tenants;
use crate::writing::consent::{self, Consent, Plan};
use crate::writing::plan::{self, Action, Rules, Step};
use crate::writing::revisions::Revisions;
use crate::writing::{quota, write};
use blockers::Blockers;
use deletions::Deletions;

/// The approximate size of a version in the database, without its key and value.
const ROW_OVERHEAD: usize = 64;

pub(super) async fn undo(mut call: Call) -> Result<(), Failure> {
    let Some(mut scope) = Scope::of(&call)? else {
        let has_path = call.args.len() > 1 && call.flags.is_set("from-backup");
        let hint = if has_path {
            "--from-backup takes no value: pass the location in --backup-url"
        } else {
            "the prefix \"\" means all keys"
        };
        return Err(Failure::args(format!(
            "undo needs exactly one prefix, or --tenant, --namespace, --crd or --kind; {hint}"
        )));
    };
    let finds_target = scope.container().is_some() && !call.flags.is_given("to");
    if call.flags.text("to").is_empty() && !finds_target {
        return Err(Failure::args("undo needs --to with a revision or a time"));
    }
    consent::check_flags(&call)?;
    let location = Location::of(&call)?;
    if call.flags.is_given("only") && location.is_some() {
        return Err(Failure::args("--only cannot be combined with --backup-url or --from-backup"));
    }
    let cluster = Cluster::connect_to_voter(&mut call).await?;
    let is_json = cluster.output.is_json("undo")?;
    consent::announce(&cluster).await?;
    scope.resolve(&call, &cluster).await?;
    let reads_backups = location.is_some();
    if !reads_backups {
        scope.check_names(&cluster).await;
    }
    let mut undo = Undo::plan(&call, &cluster, scope, location, is_json).await?;
    // With backups, the names are checked only if the plan is empty, because the backups have namespaces and
    // kinds that the cluster no longer has.
    if reads_backups && undo.steps.is_empty() {
        undo.scope.check_names(&cluster).await;
    }
    undo.check_found().await?;
    undo.check_blockers().await?;
    undo.check_gap().await?;
    let shown = match consent::obtain(&call, &cluster, is_json, &undo).await? {
        Consent::InAdvance => BTreeMap::new(),
        Consent::Answered => {
            // The prompt may have been open for a long time, so the blockers are checked again.
            undo.check_blockers().await?;
            undo.steps.iter().map(|step| (step.key.clone(), step.action)).collect()
        }
        Consent::NotNeeded => return Ok(()),
    };
    undo.run(&shown).await
}

/// A planned undo.
struct Undo<'a> {
    call: &'a Call,
    cluster: &'a Cluster,
    is_json: bool,
    scope: Scope,
    /// The revision whose state is wanted.
    to: i64,
    /// The selected keys as the backups have them, with `--backup-url`.
    backup: Option<Backup>,
    /// The flags that select the backups. A printed command has them even if the backups were not read, since
    /// the history may be compacted before it runs.
    source: Vec<String>,
    /// The last revision that is undone.
    seen: i64,
    /// The current revision when the plan was made.
    current: i64,
    /// Whether only deletions are reversed: with `--only-deleted`, and for a container without `--to`.
    only_deleted: bool,
    /// The revisions of `--only`. If there are any, keys that another revision has changed are not undone.
    only: Revisions,
    /// The revisions that this undo has written: in this run, and in the interrupted runs that it resumes
    /// (`--written`).
    written: Revisions,
    /// The checksum of the plan, which printed commands carry in `--plan`.
    sum: PlanSum,
    rules: Rules,
    /// The keys of `--overwrite`, which are restored even if they were written after `seen`.
    overwritten: BTreeSet<Bytes>,
    /// The containers whose deletion the plan stops: they are terminating, and the plan makes them active
    /// again.
    stopped: BTreeSet<Container>,
    /// The reasons why Kubernetes could not use objects that the plan writes.
    blockers: Blockers,
    /// Sorted by key while the plan is made, and then in the order of writing.
    steps: Vec<Step>,
}

impl<'a> Undo<'a> {
    async fn plan(
        call: &'a Call,
        cluster: &'a Cluster,
        scope: Scope,
        location: Option<Location>,
        is_json: bool,
    ) -> Result<Self, Failure> {
        let given = match RevisionFlag::of(call, "seen").filter(|revision_flag| revision_flag.text != "0") {
            Some(revision_flag) => Some(revision_flag.revision(cluster).await?),
            None => None,
        };
        let Target { to, seen: given, backup } =
            Target::find(call, cluster, &scope, location.clone(), given).await?;
        let source = backup.as_ref().map(|backup| backup.flags.clone());
        let source = source.or(location.map(|location| location.flags())).unwrap_or_default();
        // Reading a backup can take long, so the current revision is read again afterwards.
        let current = if backup.is_some() { deletions::revision(cluster).await? } else { cluster.revision };
        let given = given.unwrap_or(current);
        if given > current {
            return Err(Failure::args(format!(
                "--seen: revision {given} does not exist yet; the current revision is {current}"
            )));
        }
        // `given` is the revision of `--seen`. If the cluster has compacted it and the backups lack it, the
        // plan is made for the current revision instead. That plan is accepted only if it has the checksum of
        // `--plan`, which shows that the existing keys have not changed since `given`.
        let is_compacted =
            backup.as_ref().is_some_and(|backup| backup.seen.is_none()) && is_compacted(cluster, given).await;
        let seen = if is_compacted { current } else { given };
        let revisions = |flag: &str, after: i64, last: i64| {
            Revisions::parse(call.flags.text(flag), after + 1..=last).ok_or_else(|| {
                Failure::args(format!(
                    "--{flag} needs revisions such as 5-9,12, after {after} and up to {last}"
                ))
            })
        };
        // With a backup, `to` may be later than `seen`, because the backup can be from before a restore, or
        // from another cluster.
        if to > seen && backup.is_none() {
            return Err(Failure::args(match to > current {
                true => format!("--to: revision {to} does not exist yet; the current revision is {current}"),
                false => format!("--to: revision {to} is later than --seen {seen}; give an earlier --to"),
            }));
        }
        let rules = Rules {
            leases: write::leases(cluster).await?,
            without_lease: call.flags.is_set("without-lease"),
            include_leased: call.flags.is_set("include-leased"),
            named: BTreeSet::new(),
            is_exact: scope.is_exact,
        };
        let (sum, overwritten, stopped, steps, written) = Default::default();
        let only = revisions("only", to, seen)?;
        let mut undo = Undo {
            call,
            cluster,
            is_json,
            scope,
            to,
            backup,
            source,
            seen,
            current,
            only_deleted: call.flags.is_set("only-deleted") || !call.flags.is_given("to"),
            only,
            written,
            sum,
            rules,
            overwritten,
            stopped,
            blockers: Blockers::default(),
            steps,
        };
        undo.read_first_steps().await?;
        if is_compacted && !undo.has_given_sum() {
            return Err(undo.outdated(given));
        }
        undo.check_sum()?;
        if !is_compacted {
            undo.written = revisions("written", seen, current)?;
        }
        undo.keep_only().await?;
        undo.scope.find_roots(cluster, undo.steps.iter().filter_map(|step| step.wanted.as_ref())).await?;
        // Encryption hides whether a container is terminating. An encrypted container is assumed to be
        // terminating if it has changed and has lost objects.
        undo.stopped.extend(sweep::possibly_stopped(&undo.scope, &undo.steps));
        objects::skip_terminating_versions(
            History::of(cluster, undo.backup.as_ref()),
            &mut undo.steps,
            &undo.rules,
        )
        .await?;
        undo.mark_later_writes().await?;
        undo.add_overwritten().await?;
        // A sweep is Kubernetes' deletion of a container's objects. After writing, the undo waits only for
        // the sweeps that may still run.
        undo.forget_finished_sweeps().await?;
        // If `--seen` is compacted, a plan that puts back a missing key is refused, unless `--overwrite`
        // names that key. The key may have been created and deleted again in the compacted revisions.
        let revives = |step: &Step| step.action == Action::PutBack && !undo.overwritten.contains(&step.key);
        if is_compacted && undo.steps.iter().any(revives) {
            return Err(undo.outdated(given));
        }
        undo.blockers = undo.past_blockers().await?;
        objects::order(&mut undo.steps, &undo.scope);
        // If a tenant's quota would refuse the writes, its steps that free bytes are moved to the front.
        quota::make_room(&tenants::known(cluster).await, &mut undo.steps);
        Ok(undo)
    }

    /// Refuses an empty plan for a container that does not exist, which would look like a success.
    async fn check_found(&self) -> Result<(), Failure> {
        if let Some(container) = self.scope.container().filter(|_| self.steps.is_empty())
            && self.read(&container.key().into(), 0).await?.is_none()
        {
            let name = container::title(&container);
            let why = format!(
                "{name} does not exist, and there is nothing to restore from revision {}; check the name \
                 and --to",
                self.to
            );
            return Err(Failure::new(ERROR, format!("nothing was done: {why}")));
        }
        Ok(())
    }

    /// The source of the wanted versions.
    fn history(&self) -> History<'_> {
        History::of(self.cluster, self.backup.as_ref())
    }

    /// The backups, if they have revision `seen` and the cluster has compacted it.
    fn compacted(&self) -> Option<&Backup> {
        self.backup.as_ref().filter(|backup| backup.seen == Some(self.seen))
    }

    /// Refuses to put back a key that may have been created and deleted again in revisions that neither the
    /// cluster nor the backups have.
    async fn check_gap(&self) -> Result<(), Failure> {
        let revives = |step: &Step| step.action == Action::PutBack && !self.overwritten.contains(&step.key);
        let Some(backup) = self.compacted() else { return Ok(()) };
        // The last revision that the backups have.
        let last = backup.past.last;
        if !self.steps.iter().any(revives) || !is_compacted(self.cluster, last).await {
            return Ok(());
        }
        let gap = format!(
            "the changes that followed revision {last} are compacted, and the backups lack them, so a missing key \
             may have been created and deleted again"
        );
        if self.call.flags.is_set("force") {
            eprintln!("Note: {gap}.");
            return Ok(());
        }
        self.show()?;
        let advice = match backup.is_latest {
            true => "If that revision is recent, run `cairn backup now` and repeat the command",
            false => "That timeline has ended, for example by a restore",
        };
        Err(Failure::new(
            ERROR,
            format!("nothing was done: {gap}. {advice}. To put the keys back anyway, add --force"),
        ))
    }

    /// The refusal of a command whose `--seen`, the revision `given`, is compacted.
    fn outdated(&self, given: i64) -> Failure {
        let flags = [self.choices(), vec!["--dry-run".to_owned()]].concat();
        let line = self.line(self.to, self.seen, self.sum, flags, false);
        let why = format!(
            "the plan was made at revision {given}, which is now compacted, and the keys may have changed \
             since"
        );
        Failure::new(ERROR, format!("nothing was done: {why}. To see a new plan: {line}"))
    }

    /// The request for the differences of the whole range.
    fn request(&self, from_revision: i64, to_revision: i64) -> DiffRequest {
        let (key, range_end) = self.scope.range();
        DiffRequest { key, range_end, from_revision, to_revision, keys_only: false }
    }

    /// Passes the selected differences to `visit`, in parts.
    async fn visit(
        &self,
        request: DiffRequest,
        mut visit: impl FnMut(Vec<Difference>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        point_in_time::differences(self.cluster, request, |mut part| {
            part.retain(|difference| self.scope.has(difference));
            visit(part)
        })
        .await
    }

    /// Plans all selected keys. With `only_deleted`, plans only the keys that were deleted or marked for
    /// deletion.
    async fn read_first_steps(&mut self) -> Result<(), Failure> {
        if !self.only_deleted {
            return self.read_steps(|_| true).await;
        }
        // The keys whose later version is encrypted. The differences lead backwards, from `seen` to `to`, so
        // `before` is the later version.
        let mut unreadable = BTreeSet::new();
        self.read_steps(|difference| {
            let encrypted = difference.before.as_ref().filter(|later| is_encrypted(&later.value));
            unreadable.extend(encrypted.map(|later| Bytes::copy_from_slice(&later.key)));
            objects::may_be_deleted(difference)
        })
        .await?;
        // A key that was deleted and then created again is left alone. `revives` means that the key was
        // deleted after the wanted version, and `Change` that it exists again.
        for step in self.steps.iter_mut().filter(|step| step.action == Action::Change && step.revives) {
            step.action = Action::WrittenLater;
        }
        self.scope
            .find_roots(self.cluster, self.steps.iter().filter_map(|step| step.wanted.as_ref()))
            .await?;
        let suspected = sweep::possibly_stopped(&self.scope, &self.steps);
        objects::keep_encrypted_updates(&mut self.steps, &unreadable, &self.stopped, &suspected);
        Ok(())
    }

    /// Plans the selected keys that pass the filter, and computes the plan's checksum. `self.sum` must be
    /// empty at the start.
    async fn read_steps(&mut self, mut filter: impl FnMut(&Difference) -> bool) -> Result<(), Failure> {
        let request = self.request(self.seen, self.to);
        // `whole` is the checksum for the fingerprint, and covers the whole range. The plan's checksum covers
        // only the selected keys. The two are equal up to the first unselected key, so `whole` is `None`
        // until there.
        let mut whole = None;
        let mut add = |difference: Difference| {
            if !self.scope.has(&difference) {
                return fingerprint::add_difference(whole.get_or_insert(self.sum), &difference);
            }
            if let Some(whole) = &mut whole {
                fingerprint::add_difference(whole, &difference);
            }
            fingerprint::add_difference(&mut self.sum, &difference);
            if !filter(&difference) {
                return;
            }
            self.stopped.extend(sweep::stopped(&self.scope, &difference));
            // Kubernetes' Leases and Events are left alone unless the user has selected them explicitly.
            let is_spared = self.scope.spares(&difference);
            if let Some(step) = self.rules.step(difference) {
                let action = if is_spared { Action::Spared } else { step.action };
                self.steps.push(Step { action, ..step });
            }
        };
        if let Some(backup) = &self.backup {
            match backup.seen == Some(self.seen) {
                true => backup.past.differences(self.seen, self.to).for_each(add),
                false => {
                    backup.differences(self.cluster, self.seen, self.to).await?.into_iter().for_each(add)
                }
            }
        } else {
            point_in_time::differences(self.cluster, request.clone(), |part| {
                part.into_iter().for_each(&mut add);
                Ok(())
            })
            .await?;
            self.cluster.remember(Fingerprint::Differences(request, whole.unwrap_or(self.sum)));
        }
        Ok(())
    }

    /// Drops the keys that a revision outside of `--only` has changed.
    async fn keep_only(&mut self) -> Result<(), Failure> {
        if self.only.span().is_some() {
            let mut others = BTreeSet::new();
            for gap in self.only.gaps(self.to + 1..=self.seen) {
                others.extend(self.changed_in(gap).await?);
            }
            self.steps.retain(|step| !others.contains(&step.key));
        }
        Ok(())
    }

    /// Whether the plan's checksum matches `--plan`.
    fn has_given_sum(&self) -> bool {
        u32::from_str_radix(self.call.flags.text("plan"), 16).is_ok_and(|printed| self.sum.matches(printed))
    }

    /// Refuses a printed command that was made for another history.
    fn check_sum(&self) -> Result<(), Failure> {
        let given = self.call.flags.text("plan");
        if given.is_empty() || self.has_given_sum() {
            return Ok(());
        }
        let why = "the command was edited, or this is another cluster with the same ID. To see a new plan, \
                   run the command with --dry-run instead of --plan and --yes";
        Err(Failure::new(
            ERROR,
            format!("nothing was done: the keys to undo do not match --plan {given}: {why}"),
        ))
    }

    /// Refuses a plan that would raise the alarm `NOSPACE`. That stops all writers, and the usual remedy, a
    /// compaction, would destroy the values that are not back yet.
    async fn check_quota(&self) -> Result<(), Failure> {
        quota::check(&tenants::known(self.cluster).await, &self.steps)?;
        let written =
            self.steps.iter().filter(|step| step.action.writes()).filter_map(|step| step.wanted.as_ref());
        let bytes: usize = written.map(|pair| pair.key.len() + pair.value.len() + ROW_OVERHEAD).sum();
        let member = self.cluster.send(StatusRequest {}).await.map_err(failure)?;
        let bytes = bytes as i64;
        let room = (member.db_size_quota - member.db_size_in_use).max(0);
        if bytes == 0 || member.db_size_quota <= 0 || bytes < room {
            return Ok(());
        }
        let bytes = human::size(bytes);
        let room = human::size(room);
        let advice = "raise --quota-backend-bytes, or undo a narrower prefix. Do not compact: that destroys the old values";
        let message = format!(
            "nothing was done: the undo would write {bytes}, but only {room} of the database quota is free; \
             {advice}"
        );
        Err(Failure::new(ERROR, message))
    }

    /// Marks the steps whose keys were written after revision `seen`, so that a dry run shows what a real run
    /// would do.
    async fn mark_later_writes(&mut self) -> Result<(), Failure> {
        if self.seen == self.current {
            return Ok(());
        }
        let request = self.request(self.seen, self.current);
        let backup = self.backup.as_ref().filter(|backup| backup.seen == Some(self.seen));
        let mut mark = |part: Vec<Difference>| {
            for later in &part {
                let step = plan::position(&self.steps, later).map(|at| &mut self.steps[at]);
                if let Some(step) = step.filter(|step| step.action.writes()) {
                    step.mark_written_later(later.after.as_ref());
                }
            }
            Ok(())
        };
        if let Some(backup) = backup {
            // The backups yield differences only from the cluster to their own state, so the direction is
            // swapped.
            let back = backup.differences(self.cluster, self.current, self.seen).await?.into_iter();
            mark(
                back.map(|Difference { before, after }| Difference { before: after, after: before })
                    .collect(),
            )?;
            for step in self.steps.iter_mut().filter(|step| step.action == Action::PutBack) {
                if backup.past.is_deleted_after(&step.key, self.seen) {
                    step.mark_written_later(None);
                }
            }
        } else {
            point_in_time::differences(self.cluster, request, mark).await?;
        }
        // Also skip the missing keys that were created and deleted again after `seen`, which no diff shows.
        self.deletions().mark(&mut self.steps, self.current).await.map(drop)
    }

    fn deletions(&self) -> Deletions<'a> {
        Deletions { cluster: self.cluster, seen: self.seen, named: self.overwritten.clone() }
    }

    /// Plans the keys of `--overwrite`, starting from their current versions instead of those at revision
    /// `seen`.
    async fn add_overwritten(&mut self) -> Result<(), Failure> {
        let DiffRequest { key, range_end, .. } = self.request(0, 0);
        let range = KeyRange::from_request(&key, &range_end);
        for value in self.call.flags.each("overwrite").into_iter().filter(|value| !value.is_empty()) {
            let key = text::bytes(value);
            if !range.contains(&key) || !self.scope.contains(&key) {
                let scope = [vec![human::key(&self.scope.prefix)], self.scope.flags()].concat().join(" ");
                return Err(Failure::args(format!(
                    "--overwrite: the key {} is outside of the keys to undo ({scope})",
                    human::key(&key)
                )));
            }
            self.overwritten.insert(key);
        }
        self.rules.named.extend(self.overwritten.iter().cloned());
        self.steps.retain(|step| !self.overwritten.contains(&step.key));
        let mut named = Vec::new();
        for key in &self.overwritten {
            let before = self.read(key, 0).await?;
            let after = self.wanted(key).await?;
            named.extend(self.rules.step(Difference { before, after }));
        }
        objects::skip_terminating_versions(self.history(), &mut named, &self.rules).await?;
        self.steps.append(&mut named);
        self.steps.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(())
    }

    async fn read(&self, key: &Bytes, revision: i64) -> Result<Option<api::mvccpb::KeyValue>, Failure> {
        let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
        Ok(self.cluster.send(request).await.map_err(failure)?.kvs.pop())
    }

    /// Reads the version of a key at `--to`.
    async fn wanted(&self, key: &Bytes) -> Result<Option<api::mvccpb::KeyValue>, Failure> {
        match &self.backup {
            Some(backup) => Ok(backup.past.at(key, self.to).cloned()),
            None => self.read(key, self.to).await,
        }
    }

    fn print_text(&self, text: &str) -> Result<(), Failure> {
        consent::print_text(self.is_json, text)
    }

    /// Prints these steps. In human-readable output, Kubernetes' Leases and Events are left out, because the
    /// summary counts them.
    fn list<'s>(&self, steps: impl Iterator<Item = &'s Step>) -> Result<(), Failure> {
        let common = format!("\"cluster_id\":{},\"to\":{},\"seen\":{}", self.cluster.id, self.to, self.seen);
        let mut out = output::Printer::new();
        for step in steps {
            match step.action {
                Action::AlreadyDone => {}
                _ if self.is_json => report::json(step, &self.blockers, &common, &mut out),
                Action::Spared => {}
                _ => report::plain(step, &self.blockers, &mut out),
            }
        }
        out.flush()
    }

    /// The flags that a printed command needs to select the same keys and values, including `--written`.
    fn choices(&self) -> Vec<String> {
        let switches = ["without-lease", "include-leased", "force"]
            .into_iter()
            .filter(|name| self.call.flags.is_set(name));
        let mut flags: Vec<String> = switches.map(|name| format!("--{name}")).collect();
        flags.extend(self.only_deleted.then(|| "--only-deleted".to_owned()));
        flags.extend(self.overwritten.iter().map(|key| format!("--overwrite {}", shell::word(key))));
        flags.extend_from_slice(&self.source);
        flags.extend(self.only.flag("only").into_iter().chain(self.written.flag("written")));
        flags
    }

    /// The command that reverses the changes of the selected keys between two revisions.
    fn line(&self, to: i64, seen: i64, sum: PlanSum, flags: Vec<String>, is_confirmed: bool) -> String {
        self.line_for(Extent::Changes { to, seen, plan: Some(sum.value()) }, flags, is_confirmed)
    }

    fn line_for(&self, extent: Extent, mut flags: Vec<String>, is_confirmed: bool) -> String {
        let given = &self.call.flags;
        flags.extend(
            given.is_given("max-txn-ops").then(|| format!("--max-txn-ops {}", given.uint("max-txn-ops"))),
        );
        flags.splice(..0, self.scope.flags());
        let keys = Keys::new(&self.scope.prefix, self.scope.is_exact);
        Command { keys, extent, flags, is_confirmed }.text(&self.cluster.flags)
    }

    /// The most steps in the first write request.
    fn batch(&self) -> usize {
        write::batch(&self.call.flags)
    }

    /// Writes the plan, and reports what was done. `shown` has the actions that the user has already seen; a
    /// key is listed again only if its action has changed.
    async fn run(mut self, shown: &BTreeMap<Bytes, Action>) -> Result<(), Failure> {
        let deletions = self.deletions();
        let batch = self.batch();
        let resume = self.command();
        let before = self.written.clone();
        let Undo { steps, rules, written, .. } = &mut self;
        let progress = deletions.write(steps, rules, batch, written, Some(&resume)).await?;
        let sweeps_result = if progress.stop.is_none() { self.wait_for_sweeps().await } else { Ok(()) };
        let has_written = self.written != before;
        // The undo has happened, so a failure to build the reverse command is only reported.
        let reverse = self.reverse().await.unwrap_or_else(|failure| {
            format!(
                "The undo has written keys, but the command that reverses it cannot be printed: {}.\n",
                failure.message.unwrap_or_default()
            )
        });
        let done = if progress.stop.is_some() { &self.steps[..progress.steps] } else { &self.steps[..] };
        self.list(done.iter().filter(|step| shown.get(&step.key) != Some(&step.action)))?;
        if progress.stop.is_none() || has_written {
            self.print_text(&report::summary(done, self.to, true))?;
        }
        self.print_text(&reverse)?;
        if let Some(Failure { message, code }) = progress.stop {
            let why = message.unwrap_or_default();
            let done = done.len() as i64;
            let all = self.steps.len();
            let how_far = format!("{} of {}", human::number(done), human::count(all, "key", "keys"));
            return Err(Failure::new(
                code,
                format!("{why}; the undo stopped after {how_far}. To resume: {}", self.command()),
            ));
        }
        sweeps_result?;
        self.shortfall().map_or(Ok(()), Err)
    }
}

impl Plan for Undo<'_> {
    fn has_writes(&self) -> bool {
        self.steps.iter().any(|step| step.action.writes())
    }

    fn shortfall(&self) -> Option<Failure> {
        report::shortfall(&self.steps, self.seen)
            .map(|keys| format!("not everything was undone: {keys}").into())
    }

    async fn check(&self) -> Result<(), Failure> {
        self.check_quota().await
    }

    /// Prints the plan. The keys that it overwrites or deletes come last, so that they are still on the
    /// screen at the prompt.
    fn show(&self) -> Result<(), Failure> {
        let mut steps = Vec::from_iter(&self.steps);
        // JSON keeps the order of writing.
        if !self.is_json {
            steps.sort_by_key(|step| {
                (step.action.writes(), matches!(step.action, Action::Change | Action::Delete))
            });
        }
        self.list(steps.into_iter())?;
        self.print_text(&report::summary(&self.steps, self.to, false))?;
        self.print_text(&self.blockers.summary())?;
        report::shortfall(&self.steps, self.seen)
            .map_or(Ok(()), |keys| self.print_text(&format!("Not undone: {keys}.\n")))
    }

    /// The command that writes this plan, or the rest of it.
    fn command(&self) -> String {
        self.line(self.to, self.seen, self.sum, self.choices(), true)
    }
}

async fn is_compacted(cluster: &Cluster, revision: i64) -> bool {
    let read = RangeRequest { key: Bytes::from_static(b"\0"), revision, ..RangeRequest::default() };
    cluster.send(read).await.is_err_and(|error| error.is(api::Error::Compacted))
}
