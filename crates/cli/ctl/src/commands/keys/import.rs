//! `import`: writes the keys of a file.
//!
//! The whole file is checked, and compared with the cluster, before anything is written. Memory holds only a
//! [`Decision`] for each key. The code that prompts and writes is shared with `undo`. As in an undo, a key
//! that changes after the plan was made is left alone, and repeating the command resumes an interrupted run.

mod formats;
mod probe;
mod report;
mod reverse;
mod scanner;
mod source;

use api::cairnpb::{OverviewRequest, Tenant};
use api::etcdserverpb::StatusRequest;
use api::mvccpb::KeyValue;
use api::tenants::is_compaction_counter;
use api::undo::is_lock;
use go_compat::text;

use self::formats::Entry;
use self::probe::{Found, Probe};
use self::reverse::Reverse;
use self::source::Source;
use super::meter::Meter;
use crate::base::client::lease::Session;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::flags::ttl;
use crate::base::output::Printer;
use crate::base::{human, shell};
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::writing::consent::{self, Consent, Plan};
use crate::writing::plan::{Action, Rules, Step};
use crate::writing::quota;
use crate::writing::rates::Rates;
use crate::writing::write::{self, Batches, RequestSize, Written};

/// The approximate bytes that a write adds to the database, besides its key and value.
const ROW_OVERHEAD: i64 = 64;
/// The approximate bytes that a new key adds to its tenant's usage, besides the key and its value.
const TENANT_OVERHEAD: i64 = 10;

/// What happens to a key of the file. Here [`Action::PutBack`] means that the key is created.
#[derive(Clone, Copy)]
struct Decision {
    action: Action,
    /// The key's `mod_revision` when the plan was made; 0 if it did not exist.
    seen: i64,
    /// The lease that the key has in the cluster and keeps, or 0.
    lease: i64,
    /// Whether the import removes the key's lease.
    loses_lease: bool,
    /// The size of the key and its value in the cluster when the plan was made.
    replaced: u32,
}

impl Decision {
    /// Builds the step that writes an entry. `granted` is the ID of the lease for `--ttl`, or 0.
    fn step(self, entry: Entry, granted: i64) -> Step {
        let lease = if self.lease == 0 && entry.lease != 0 { granted } else { self.lease };
        let wanted = KeyValue { key: entry.key.clone(), value: entry.value, lease, ..KeyValue::default() };
        Step {
            replaced: self.replaced,
            loses_lease: self.loses_lease,
            ..Step::new(entry.key, self.action, Some(wanted), self.seen)
        }
    }
}

pub(super) async fn import(mut call: Call) -> Result<(), Failure> {
    let [path] = &call.args[..] else {
        return Err(Failure::args("import needs one file, or - for standard input"));
    };
    consent::check_flags(&call)?;
    let ttl = ttl(&call.flags)?;
    if ttl.is_some() && call.flags.is_set("without-lease") {
        return Err(Failure::args("--ttl cannot be combined with --without-lease"));
    }
    let source = Source::read(path, &call.flags)?;
    let cluster = Cluster::connect_to_voter(&mut call).await?;
    let is_json = cluster.output.is_json("import")?;
    consent::announce(&cluster).await?;
    let tenants = match cluster.link().overview().await {
        Err(error) if error.is(api::Error::PermissionDenied) => None,
        overview => Some(overview.map(|overview| overview.tenants).unwrap_or_default()),
    };
    let mut import = Import {
        call: &call,
        cluster: &cluster,
        source: &source,
        is_json,
        may_read_all: tenants.is_some(),
        decisions: Vec::with_capacity(source.count),
        bytes: 0,
        largest: None,
        has_leased: false,
        expiring: 0,
        rates: Rates::new(tenants.as_deref()),
        tenants: tenants.into_iter().flatten().map(|tenant| (tenant, 0)).collect(),
    };
    import.plan().await?;
    import.warn();
    match consent::obtain(&call, &cluster, is_json, &import).await? {
        Consent::NotNeeded => consent::print_text(is_json, "Nothing was written.\n"),
        Consent::InAdvance | Consent::Answered => import.run(ttl).await,
    }
}

/// A planned import.
struct Import<'a> {
    call: &'a Call,
    cluster: &'a Cluster,
    source: &'a Source,
    is_json: bool,
    /// Whether the user may read all keys. False if the overview was denied, which only root may read.
    may_read_all: bool,
    /// The decision for each key, in the order of the file.
    decisions: Vec<Decision>,
    /// The bytes that the writes add to the database.
    bytes: i64,
    /// The key with the largest request.
    largest: Option<(Entry, Decision)>,
    /// Whether a key is written that needs the lease of `--ttl`.
    has_leased: bool,
    /// The number of keys that will expire because they keep their lease in the cluster (`--include-leased`),
    /// although they have no lease in the file.
    expiring: usize,
    /// The tenants, each with the bytes that the writes add to it.
    tenants: Vec<(Tenant, i64)>,
    /// The tenants' write rates, which pace the import.
    rates: Rates,
}

impl<'a> Import<'a> {
    /// The sender of the requests that only read or check.
    fn probe(&self) -> Probe<'a> {
        let Import { cluster, source, may_read_all, .. } = *self;
        Probe { cluster, source, batch: write::batch(&self.call.flags), may_read_all }
    }

    async fn plan(&mut self) -> Result<(), Failure> {
        let source = self.source;
        let mut meter = Meter::new("Comparing");
        for part in source.parts() {
            let part = part?;
            for (entry, now) in part.iter().zip(self.probe().read(&part).await?) {
                self.decide(entry, now)?;
            }
            meter.show(self.decisions.len(), Some(source.count));
        }
        Ok(())
    }

    /// Prints notes about effects of the plan that the user may not expect.
    fn warn(&self) {
        let is_newer = |one: &&Decision| one.action == Action::Change && self.source.predates(one.seen);
        if let keys @ 1.. = self.decisions.iter().filter(is_newer).count() {
            let keys = human::count(keys, "key", "keys");
            eprintln!(
                "Note: if the file is from this cluster, the import overwrites {keys} that changed after the \
                 export."
            );
        }
        if self.expiring > 0 {
            let keys = human::count(self.expiring, "key has", "keys have");
            eprintln!(
                "Note: {keys} a lease in the cluster but none in the file, and will expire. To make such keys \
                 permanent, add --without-lease."
            );
        }
        if self.call.flags.is_given("ttl") && self.has_writes() && !self.has_leased {
            eprintln!("Note: --ttl has no effect. It applies only to keys that have a lease in the file.");
        }
    }

    /// Adds the decision for an entry of the file. `now` is the key's state in the cluster.
    fn decide(&mut self, entry: &Entry, now: Option<Found>) -> Result<(), Failure> {
        let flags = &self.call.flags;
        let lease = now.map_or(0, |now| now.lease);
        let lacks_lease = entry.lease != 0 && lease == 0;
        // A key with a lease only in the cluster will expire, although the file has it as permanent.
        let has_extra_lease = entry.lease == 0 && lease != 0;
        let loses_lease = has_extra_lease && flags.is_set("without-lease");
        let gets_lease = lacks_lease && flags.is_given("ttl");
        let is_same = now.is_some_and(|now| now.has_same_value) && !loses_lease && !gets_lease;
        // The actions are shared with `undo`. Here `Spared` skips Kubernetes' compaction counter, and
        // `Expired` skips a key that has a lease only in the file, unless `--ttl` or `--without-lease` is
        // given. `Lock` skips the key of a lock, and `Leased` a key with a lease in the cluster.
        let action = match now {
            _ if is_same && !has_extra_lease => Action::AlreadyDone,
            _ if is_compaction_counter(&entry.key) => Action::Spared,
            _ if entry.is_lock || is_lock(&entry.key, lease) => Action::Lock,
            _ if lease != 0 && !flags.is_set("include-leased") => Action::Leased,
            _ if is_same => Action::AlreadyDone,
            _ if lacks_lease && !flags.is_given("ttl") && !flags.is_set("without-lease") => Action::Expired,
            Some(_) => Action::Change,
            None => Action::PutBack,
        };
        if action.writes() && !self.source.info.has_values && !flags.is_set("empty-values") {
            let why = "would get an empty value: the file has no values, like the output of `etcdctl get \
                       --keys-only`. If all values are meant to be empty, add --empty-values";
            return Err(self.source.refusal(entry, why));
        }
        let (seen, replaced) = now.map_or((0, 0), |now| (now.mod_revision, now.size as u32));
        let decision =
            Decision { action, seen, lease: if loses_lease { 0 } else { lease }, loses_lease, replaced };
        let is_imported = action.writes() || action == Action::AlreadyDone;
        self.expiring += usize::from(is_imported && has_extra_lease && !loses_lease);
        self.decisions.push(decision);
        if !action.writes() {
            return Ok(());
        }
        let size = (entry.key.len() + entry.value.len()) as i64;
        self.bytes += size + ROW_OVERHEAD;
        self.has_leased |= lacks_lease;
        let growth = now.map_or(size + TENANT_OVERHEAD, |now| size - now.size as i64);
        for (_, added) in self.tenants.iter_mut().filter(|(tenant, _)| entry.key.starts_with(&tenant.prefix))
        {
            *added += growth;
        }
        // The key occurs three times in its transaction: in the comparison, the write and the read.
        let request_size = |entry: &Entry| 3 * entry.key.len() + entry.value.len();
        if self.largest.as_ref().is_none_or(|(largest, _)| request_size(largest) < request_size(entry)) {
            self.largest = Some((entry.clone(), decision));
        }
        Ok(())
    }

    /// Prints the keys whose action passes the filter. Keys that already match the file are never printed.
    fn list(&self, filter: impl Fn(Action) -> bool) -> Result<(), Failure> {
        let is_listed =
            |decision: &Decision| decision.action != Action::AlreadyDone && filter(decision.action);
        if !self.decisions.iter().any(is_listed) {
            return Ok(());
        }
        let mut decisions = self.decisions.iter();
        let mut out = Printer::new();
        for part in self.source.parts() {
            let listed = part?.into_iter().zip(&mut decisions).filter(|(_, decision)| is_listed(decision));
            listed.for_each(|(entry, decision)| {
                report::line(&entry.key, decision.action, self.is_json, &mut out)
            });
            out.flush()?;
        }
        Ok(())
    }

    /// Sends requests that change nothing, to find keys that the members would refuse. A dry run skips this,
    /// so that it needs only the permission to read.
    async fn check_requests(&self) -> Result<(), Failure> {
        let Some((entry, decision)) = &self.largest else { return Ok(()) };
        self.probe().check_size(entry, write::request(&decision.step(entry.clone(), 0))).await?;
        // Only root may read the overview, and root may write all keys, so the permissions need no check.
        if self.cluster.send(OverviewRequest {}).await.is_ok() {
            return Ok(());
        }
        let mut meter = Meter::new("Checking permissions");
        let mut decisions = self.decisions.iter();
        for part in self.source.parts() {
            let mut part = part?;
            part.retain(|_| decisions.next().is_some_and(|decision| decision.action.writes()));
            self.probe().check_permissions(&part).await?;
            meter.show(self.source.count - decisions.len(), Some(self.source.count));
        }
        Ok(())
    }

    /// Writes the plan, and updates `decisions` with the results. `granted` is the ID of the lease for
    /// `--ttl`, or 0. Returns the reason if the writing stopped early.
    async fn write(&mut self, granted: i64, reverse: &mut Reverse) -> Result<Option<Failure>, Failure> {
        let cluster = self.cluster;
        let mut rules = Rules::default();
        let mut size = RequestSize::new(write::batch(&self.call.flags), cluster.timeout);
        size.rates = std::mem::take(&mut self.rates);
        let mut batches = Batches::new(self.source.count, size, None)?;
        for part in self.source.parts() {
            let decisions = &mut self.decisions[batches.progress.steps..];
            let pairs = part?.into_iter().zip(decisions.iter());
            let mut steps: Vec<Step> = pairs.map(|(entry, decision)| decision.step(entry, granted)).collect();
            let send = async |steps: &mut [Step]| -> Result<Written, Failure> {
                let written = write::write_batch(cluster, steps, &mut rules).await?;
                if let Written::Done(Some(revision)) = written {
                    reverse.add(revision, steps);
                }
                Ok(written)
            };
            batches.write(&mut steps, send).await;
            decisions.iter_mut().zip(steps).for_each(|(decision, step)| decision.action = step.action);
            if batches.progress.stop.is_some() {
                break;
            }
        }
        self.decisions.truncate(batches.progress.steps);
        Ok(batches.progress.stop)
    }

    async fn run(mut self, ttl: Option<i64>) -> Result<(), Failure> {
        self.check_requests().await?;
        // The session renews the lease until the import ends.
        let granted = match ttl.filter(|_| self.has_leased) {
            Some(ttl) => Session::start(&self.cluster.link().client, ttl).await.map_err(failure)?.lease,
            None => 0,
        };
        let unchanged = report::count(&self.decisions, Action::AlreadyDone);
        // Collects what is written, for the command that undoes the import.
        let mut reverse = Reverse::default();
        let stop = self.write(granted, &mut reverse).await?;
        // `write` has installed handlers for SIGINT and SIGTERM. From here on these signals terminate the
        // process again.
        crate::base::default_signals::restore();
        self.list(|action| self.is_json || !action.writes())?;
        consent::print_text(self.is_json, &report::summary(&self.decisions, true))?;
        if let keys @ 1.. = report::count(&self.decisions, Action::AlreadyDone).saturating_sub(unchanged) {
            let keys = human::count(keys, "key", "keys");
            eprintln!(
                "Note: undoing this import will not revert {keys} that another client or a retried request \
                 had just written with the same value."
            );
        }
        consent::print_text(self.is_json, &reverse.text(self.cluster).await)?;
        if let Some(Failure { message, code }) = stop {
            let why = message.unwrap_or_default();
            let [done, all] =
                [self.decisions.len(), self.source.count].map(|keys| human::number(keys as i64));
            let resume = self.command();
            return Err(Failure::new(
                code,
                format!("{why}; the import stopped after {done} of {all} keys. To resume: {resume}"),
            ));
        }
        self.shortfall().map_or(Ok(()), Err)
    }
}

impl Plan for Import<'_> {
    fn has_writes(&self) -> bool {
        self.largest.is_some()
    }

    fn shortfall(&self) -> Option<Failure> {
        report::shortfall(&self.decisions).map(|keys| format!("not everything was imported: {keys}").into())
    }

    /// Prints the plan. The keys that it overwrites come last, so that they are still on the screen at the
    /// prompt.
    fn show(&self) -> Result<(), Failure> {
        self.list(|action| action != Action::Change)?;
        self.list(|action| action == Action::Change)?;
        let left = report::shortfall(&self.decisions).map(|keys| format!("Not imported: {keys}.\n"));
        let summary = report::summary(&self.decisions, false);
        consent::print_text(self.is_json, &format!("{summary}{}", left.unwrap_or_default()))
    }

    /// Checks the quotas of the tenants and of the cluster. Exceeding the cluster's quota would stop all
    /// writers.
    async fn check(&self) -> Result<(), Failure> {
        for (tenant, growth) in self.tenants.iter().filter(|(_, growth)| *growth > 0) {
            // `quota::check` expects a list of `Step`s, so one artificial step carries the growth of all
            // writes to the tenant.
            let sum = Step { growth: *growth, ..Step::new(tenant.prefix.clone(), Action::PutBack, None, 0) };
            quota::check(std::slice::from_ref(tenant), &[sum])?;
        }
        // etcd 3.5 reports no quota, and 3.6 may report it only to root.
        let member = self.cluster.send(StatusRequest {}).await.unwrap_or_default();
        let room = (member.db_size_quota - member.db_size_in_use).max(0);
        if member.db_size_quota <= 0 || self.bytes <= room {
            return Ok(());
        }
        let why = format!(
            "the import would write {}, but only {} of the database quota is free",
            human::size(self.bytes),
            human::size(room)
        );
        Err(Failure::from(format!("nothing was written: {why}; raise --quota-backend-bytes")))
    }

    fn command(&self) -> String {
        let given = &self.call.flags;
        let path = &self.call.args[0];
        // A path that begins with a dash would be parsed as a flag.
        let folder = if path.len() > 1 && path.starts_with('-') { "./" } else { "" };
        let mut line = format!("cairn import {folder}{}", shell::word(&text::bytes(path)));
        for flag in self.call.command().flags.iter().filter(|flag| !["yes", "dry-run"].contains(&flag.name)) {
            let name = flag.name;
            match flag.is_switch() {
                true if given.is_set(name) => line += &format!(" --{name}"),
                false if given.is_given(name) => {
                    line += &format!(" --{name} {}", shell::word(&text::bytes(given.text(name))));
                }
                _ => {}
            }
        }
        format!("{line} {} --yes", self.cluster.flags)
    }
}
