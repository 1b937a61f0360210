//! Runs of many seeds on several threads, with a summary; and a search for each planted bug, in a process of
//! its own.

use std::fmt;
use std::time::Duration;

pub use testkit::seeds::Bounds;

use super::plan::SECOND;
use super::{Fault, Report};

/// The results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Runs.
    pub seeds: u64,
    /// The sums of all runs.
    pub totals: Report,
    /// Seconds of processor time, of all threads.
    pub took: f64,
    /// The smallest number of kinds of faults in one run.
    pub fewest_kinds: usize,
    /// The seeds that failed, and how.
    pub failures: Vec<(u64, String)>,
}

impl Summary {
    fn add(&mut self, report: &Report, took: Duration) {
        self.took += took.as_secs_f64();
        let kinds = report.fault_counts.kinds();
        self.fewest_kinds = if self.seeds == 0 { kinds } else { self.fewest_kinds.min(kinds) };
        self.seeds += 1;
        self.totals.add(report);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { simulated, entries, responses, compared, fault_counts, .. } = &self.totals;
        let seconds = *simulated as f64 / SECOND as f64;
        writeln!(f, "{} seeds, {:.1} simulated hours", self.seeds, seconds / 3600.0)?;
        writeln!(f, "{:.0} times real time per core", seconds / self.took.max(1e-9))?;
        writeln!(f, "{entries} entries, {responses} watch responses, {compared} hashes compared")?;
        writeln!(f, "{} snapshots with dictionaries", self.totals.dictionaries)?;
        writeln!(f, "at least {} kinds of fault in each run:", self.fewest_kinds)?;
        for fault in Fault::ALL {
            writeln!(f, "  {:>9} {fault:?}", fault_counts.get(fault))?;
        }
        for (seed, what) in &self.failures {
            writeln!(f, "seed {seed} failed: {what}")?;
            writeln!(f, "to see it again: cargo sim {seed}")?;
        }
        Ok(())
    }
}

/// Runs seeds until one of the bounds is reached.
pub fn run(bounds: Bounds) -> Summary {
    let mut summary = Summary::default();
    testkit::seeds::run(bounds, super::run, |seed, result, took| match result {
        Ok(report) => summary.add(&report, took),
        Err(what) => summary.failures.push((seed, what)),
    });
    summary
}

/// Planted bugs that whole clusters show, each with the scenario that finds it and with what it does.
/// [`crate::core`] has those that raft alone shows.
///
/// `renew-in-any-term` is not among them, since no client can notice it. A client counts from its request,
/// and each later term begins after that, with all of the lease's time by the log. So the lease outlives the
/// promise, whichever leader renewed it. The tests of `lease` check the rule itself.
#[rustfmt::skip]
pub const PLANTED: &[(&str, &str, &str)] = &[
    ("skip-fsync", "storm", "the log is not synced"),
    ("skip-directory-sync", "storm", "a new segment's name is not synced"),
    ("ghost-tail", "storm", "replay skips a truncation at or below the snapshot"),
    ("release-unflushed", "storm", "the log is released before the store has its effects"),
    ("forget-vote", "storm", "a restart forgets the vote"),
    ("vote-request-before-durable", "storm", "votes are asked for before term and own vote are durable (etcd-io/raft 551)"),
    ("ack-before-durable", "storm", "an acknowledgement leaves before the write it rests on"),
    ("count-unsynced-self", "storm", "a leader counts its own unsynced entry"),
    ("apply-before-durable", "storm", "entries are applied before they are durable here"),
    ("snapshot-overtakes", "storm", "a snapshot overtakes entries that were handed out before it (etcd-io/raft 543)"),
    ("put-overtakes", "storm", "a put that any thread may apply overtakes what is left to the thread \"apply\""),
    ("apply-out-of-order", "storm", "two entries change places on their way to the machine"),
    ("commit-old-term", "storm", "an entry of an old term is committed by counting"),
    ("vote-for-shorter-log", "storm", "5.4.1: a vote for a log that lacks committed entries"),
    ("vote-after-loss", "rolled-back-disk", "a member that knows that it has lost entries goes on voting"),
    ("loss-forgotten-at-restart", "rolled-back-disk", "a member that has lost entries votes again after a restart"),
    ("alarm-trusts-the-leader", "wrong-hashes", "the alarm CORRUPT names the members that differ from a damaged leader"),
    ("start-compares-nothing", "old-difference", "members do not compare their keys after a start"),
    ("outvoted-member-serves", "old-difference", "a member that differs from a majority goes on serving keys"),
    ("outvoted-member-backs-up", "old-difference", "a member that differs from a majority goes on writing backups"),
    ("verdict-forgotten-at-restart", "old-difference", "a member that differs from a majority serves keys after a restart"),
    ("empty-store-is-compared", "emptied-store", "two hashes of one store without keys count as a difference"),
    ("hasty-elections", "slow-disks", "the election timer runs while a vote is being written"),
    ("late-round-ignored", "distance", "only the last read round counts, so a slow member completes no read"),
    ("heartbeat-resets-window", "distance", "a response to a heartbeat has all entries from the WAL sent again"),
    ("probe-entry-by-entry", "distance", "a former leader is sent an append for each entry that it has lost"),
    ("commit-beyond-match", "storm", "heartbeats carry a commit index beyond the match"),
    ("truncate-on-old-append", "storm", "5.3: an old append cuts the log"),
    ("range-without-round", "storm", "a linearizable range is read without a read round"),
    ("stale-password-accepted", "storm", "a member checks a password against the users that it has applied so far"),
    ("stale-token-writes", "storm", "a write is applied although users have changed since its caller was identified"),
    ("read-without-round", "storm", "a read index without a round of heartbeats"),
    ("read-before-first-commit", "storm", "a read index before the term's first commit"),
    ("newest-conf-in-snapshot", "late-snapshot", "a snapshot carries a later configuration"),
    ("snapshot-without-conf", "storm", "a snapshot's configuration is not put in force"),
    ("index-apart-from-rows", "storm", "the applied index is durable before the effects"),
    ("old-index-after-install", "storm", "an installed state keeps the old index"),
    ("flush-garbles-a-value", "storm", "what one member stores is not what it applied"),
    ("replay-differs", "storm", "the outcome of an entry depends on the member's role"),
    ("lease-not-restored", "storm", "leases are not loaded from the store"),
    ("proposed-twice", "storm", "an unanswered proposal is made again"),
    ("tombstone-at-compact-revision-dropped", "storm", "a watch misses the delete at the compacted revision"),
    ("progress-overtakes", "storm", "a progress notice overtakes events"),
    ("events-join-ahead-of-progress", "storm", "new events are sent before a progress response that waits"),
    ("full-mailbox-forgets", "storm", "events that found no room in a shard's mailbox are not read from history"),
    ("install-unannounced", "late-snapshot", "watchers are not notified of an installed state"),
    ("watch-jumps", "storm", "a watcher that compaction passed goes on behind the hole"),
    ("events-split", "storm", "one revision in several responses"),
    ("renew-without-round", "storm", "a deposed leader renews leases"),
    ("drop-checkpoint", "storm", "a leader change gives leases their full time again"),
    ("short-leases-begin-anew", "lease-expiry", "short leases get all of their time at every change of leaders"),
    ("sleep-counts", "storm", "leases lose the time in which their leader slept, or its clock jumped"),
    ("checkpoint-after-renewal", "storm", "a checkpoint on its way cuts a renewed lease short"),
    ("revoke-in-any-term", "deposed-leaders", "a deposed leader's revocation is passed on"),
    ("replica-stale-read", "replicas", "a read at a replica joins a request that was sent before it arrived"),
    ("source-behind", "replicas", "a replica installs the snapshot of a source that is behind it"),
    ("slow-source-left", "slow-link", "a replica that catches up leaves the only source that keeps the log for it"),
    ("abandoned-replica-serves", "restored-source", "a replica serves a history that its source has abandoned"),
    ("claim-stored-late", "promotion", "the cluster hands over to a replica that would not know it after a crash"),
    ("revert-needs-a-fence", "promotion", "a revert does not stop a promotion whose fence is on its way"),
    ("survivors-ignored", "recovery", "a forced start or a promotion drops writes that have survived elsewhere"),
    ("forced-revisions-reused", "recovery", "a forced start hands out the revisions of lost writes again"),
    ("loss-unrecorded", "recovery", "an interrupted forced start forgets that its member had lacked entries"),
    ("leader-ignored", "recovery", "a forced start takes the entries of a cluster that has a leader"),
    ("branch-ignored", "recovery", "a forced start serves beside the writes that follow an earlier one"),
    ("used-flag-forces-again", "starts", "a forgotten --force-new-cluster removes the voters that were added since"),
    ("foreign-wal-replayed", "starts", "a database starts with the WAL of another history"),
    ("restore-takes-any-wal", "starts", "a restored database starts with the WAL from before the restore"),
    ("restored-copy-takes-old-wal", "starts", "a restored member/snap is put in place alone, and starts with the old WAL"),
    ("copied-database-ignored", "starts", "a copy of member/snap and member/wal is put back, and its database is not used"),
    ("unmounted-wal-empties", "starts", "a member starts empty because the disk of its WAL is not mounted"),
    ("replaced-database-deleted", "starts", "a database that a copy replaces is not kept"),
    ("unreadable-counts-as-absent", "starts", "a state file that cannot be read counts as missing"),
    ("distrust-outlives-its-role", "starts", "a member that becomes a replica keeps the verdict against its former data"),
    ("role-changes-first", "starts", "an interrupted promotion leaves a member without its origin"),
    ("replacement-forgets-the-secret", "starts", "a repaired member accepts unsigned requests"),
    ("killed-change-stays-unsynced", "killed-promotion", "a power cut undoes a promotion that a restarted member has relied on"),
    ("restored-wal-unsynced", "starts", "a restore commits before its WAL is durable"),
    ("converted-wal-unsynced", "starts", "a conversion commits before its WAL is durable"),
    ("origins-not-compared", "identity", "members that were restored from different states admit each other"),
    ("unconfirmed-admitted", "identity", "a restored member admits any peer that presents no origin"),
    ("hash-confirms", "identity", "an equal hash at the restored revision shows that a peer was restored"),
    ("late-member-refused", "identity", "a restored member of etcd that caught up elsewhere is never admitted"),
    ("emptied-disk-admitted", "identity", "the IDs of directories are not compared"),
    ("addressee-ignored", "identity", "requests for the member that had this address count against this one"),
    ("one-peer-stops-a-member", "identity", "a member stops without a majority against it"),
    ("clone-heard", "identity", "a clone is admitted beside its original"),
    ("old-image-serves", "identity", "an image of the only voter ignores the members that were added later"),
    ("every-restore-serves", "operator", "a machine of --join that was restored alone serves beside the others"),
    ("equal-restores-both-serve", "operator", "two machines of --join that were restored from one state pass for one cluster"),
    ("one-machine-stops-a-member", "operator", "a machine of --join without a majority stops a member of another cluster"),
    ("lone-members-all-serve", "operator", "machines that have each run alone go on so with --join"),
    ("checked-only-at-start", "operator", "two clusters that started apart both go on once they reach each other"),
    ("judged-before-recovery", "incomplete-restore", "a member compares itself with another cluster before it has applied its log"),
    ("admitted-while-starting", "growth", "a machine joins before the only member has corrected its address"),
    ("lost-region-serves", "failover", "members ignore that their standby has replaced them"),
    ("cut-off-region-serves", "failover", "members that kept serving ignore that their standby has replaced them"),
    ("drill-stops-the-cluster", "failover", "a promotion without a stated intent fences its former cluster"),
    ("fenced-after-revert", "failover", "one failover fences a cluster a second time"),
    ("every-founder-restores", "restore-if-empty", "a late founder restores the backups of the cluster that it is founding"),
    ("bootstrap-beside-restore", "restore-if-empty", "founders begin an empty cluster while the first one reads the backups"),
    ("silence-ends-the-wait", "empty-start", "a founder takes backups that it cannot read for none"),
    ("any-founder-is-followed", "empty-start", "a founder follows another one that has not served yet"),
    ("late-founder-waits", "empty-start", "a late founder waits beside the backups that its peers write"),
    ("bootstrap-without-all", "join", "a machine without data bootstraps while an address does not answer"),
    ("lost-disk-keeps-its-id", "join", "a member that lost its disk returns under its id"),
    ("replace-the-living", "replacements", "a machine replaces a member that runs, by its name"),
    ("two-join-at-once", "replacements", "a machine is admitted while another one joins"),
    ("restart-undoes-removal", "scaling", "a removed member joins again although its token has not changed"),
    ("promote-too-early", "storm", "a learner gets its vote without having the log"),
    ("two-repairs-at-once", "repair", "a member is removed for its repair while another one is being repaired"),
    ("repaired-learner-votes", "repair", "a learner returns from its repair with a vote"),
    ("copy-is-repaired", "repair", "a copy of a member's directory is granted that member's repair"),
    ("dead-learner-blocks", "join", "a learner that lost its disk cannot be replaced"),
    ("revoked-watch-continues", "storm", "a watcher gets events after its user has lost the permission"),
    ("scrub-skips-the-wal", "cold-damage", "the scrub checks only the store"),
    ("lock-after-any-release", "locks", "a waiter takes the lock when the key before its own is deleted"),
    ("canceled-call-unlocks", "locks", "a canceled call deletes a key with which another call has returned"),
    ("abandoned-write-proposed", "abandoned", "a write that is in no log is proposed after its caller has gone"),
    ("retry-keeps-the-key", "abandoned", "a failed retry protects the key of a failed request from its deletion"),
    ("late-write-ignored", "abandoned", "a key stays that a former leader has passed on after its request failed"),
    ("waits-count", "blocked-shards", "a lease expires while its renewal waits for a blocked shard"),
    ("former-leader-awaited", "forwarded-renewals", "only a timer sends a renewal to the next leader"),
    ("floor-falls", "tenants", "a compaction below its caller's floor lowers that floor"),
    ("floor-ignored", "tenants", "a client reads the kept history below its floor"),
    ("quota-ignored", "quotas", "a full tenant gets new keys"),
    ("write-rate-ignored", "quotas", "a tenant writes faster than its rate"),
    ("runaway-not-slowed", "quotas", "the old versions of one tenant fill the database"),
    ("small-writes-held", "quotas", "a tenant that is slowed cannot renew its Leases"),
    ("history-never-cut", "quotas", "kept history stays although space is short"),
    ("cut-passes-floors", "quotas", "a shortage removes versions that no client has compacted"),
    ("leader-without-key-stays", "backup-key", "a member without the key of the backups goes on leading"),
    ("restored-alarm-stays", "backups", "the alarm NOSPACE of a member from before a restore never ends"),
    ("nospace-stays", "quotas", "the alarm NOSPACE stays although there is room again"),
    ("rows-gone-after-miss", "cache-misses", "a compaction or a snapshot removes the rows of a read before it is repeated"),
    ("fresh-revision-refused", "cache-misses", "a revision that another member has acknowledged counts as a future one"),
    ("miss-closes-the-store", "cache-misses", "a miss of the caches counts as a failure of the disk"),
    ("etcd-not-asked", "beside-etcd", "a member decides on a learner by its own limit, although etcd would respond"),
    ("restart-forgets-etcd", "beside-etcd", "a member that restarts beside a silent etcd adds a learner that etcd has refused"),
    ("etcd-decision-unflushed", "beside-etcd", "a crash loses the decision on a learner, and no etcd is left to ask"),
];

/// Searches for every planted bug, or only one, for at most so many seconds each. Returns true if all were
/// found.
pub fn planted(only: Option<&str>, seconds: u64) -> bool {
    let seconds = seconds.to_string();
    let bugs = PLANTED
        .iter()
        .map(|(name, scenario, what)| (*name, *what, vec!["hunt", scenario, "--seconds", &seconds]));
    crate::hunt::search(bugs, only)
}
