//! The one list of what can be wrong with a cluster.
//!
//! A member judges its own problems (`grpc/src/inspect/problems.rs`), and reports them in its overview and as the metric
//! `cairn_problem`. Commands, the console and the alerts only repeat them, except for those [seen from outside](Kind::OUTSIDE).
//! Each needs a rule in `docs/reference/alerts.yml` and an entry in `docs/monitoring.md`, which a test checks.

use crate::binary_size;
use crate::cairnpb::{CertificateExpiry, Certificates, Problem};
use crate::limits::CERTIFICATE_NOTICE;
use crate::tenants::WARN_PERCENT;

/// How urgent a problem is, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests fail, or are about to.
    Critical,
    /// The cluster serves, but a safeguard is gone or an outage approaches.
    Error,
    /// It can wait, or may be intended.
    Warning,
}

impl Severity {
    /// Its name in messages and labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

macro_rules! problems {
    ($($name:ident: $severity:ident, $next_step:literal;)*) => {
        /// The problems, each with its next step.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $(#[doc = $next_step] $name,)*
        }

        impl Kind {
            /// All of them.
            pub const ALL: &[Kind] = &[$(Kind::$name),*];
            const ROWS: &[(&str, Severity, &str)] = &[$((stringify!($name), Severity::$severity, $next_step)),*];
        }
    };
}

problems! {
    ClusterDown: Critical, "Start the members, or read in their server logs why they exit.";
    NoLeader: Critical, "Start or reconnect more than half of the voting members.";
    MemberDown: Error, "Start it, or see whether its address can be reached from here.";
    MemberDisconnected: Error, "Start it, or make it reachable at its peer URL.";
    VoteWithheld: Error, "Start all other members, or take the step that `cairn status` names.";
    MachinesMissing: Error, "Start the other machines, or take them out of `--join`.";
    ForceFlagSet: Warning, "Remove that setting, and restart the member.";
    ElectionsRepeat: Warning, "Check the disks, the processors and the round trips.";
    BadLink: Warning, "Check the network, its MTU, and the load of both machines.";
    MemberBehind: Warning, "Check its disk and its network.";

    QuotaReached: Critical, "Delete keys and compact, or raise `--quota-backend-bytes`.";
    DataDiffers: Critical, "Start all members with `--auto-repair`, or replace the one that the alarm names.";
    DiskStalled: Critical, "Check the disk, or stop the member.";
    DiskNearlyFull: Critical, "Free or add disk space: a member exits when its disk is full.";
    DataDamaged: Error, "Check its disk, and replace the member unless it repairs itself.";
    QuotaNearlyReached: Error, "Delete keys and compact, or raise `--quota-backend-bytes`.";
    DiskSlow: Error, "Give the WAL a disk of its own (`--wal-dir`), or a faster one.";
    NoVolume: Error, "Move the data directory onto a volume.";
    DataElsewhere: Warning, "Stop the member, and move its files or correct its settings.";
    DiskSpaceLow: Warning, "Free or add disk space.";
    Repair: Warning, "Check its disk. After the repair, remove the folder that `cairn status` names.";
    NotCompacted: Warning, "Compact, or set `--auto-compaction-retention`.";
    StillCompressed: Warning, "Run `cairn ctl defrag --command-timeout 1h`.";

    CertificateExpires: Error, "Replace the files in time: members read new ones without a restart.";
    CertificateReloadFails: Error, "Correct the file before the next restart.";
    SecretDiffers: Error, "Give all members the same cluster secret.";
    PasswordIgnored: Error, "Run `cairn auth enable`, or remove the variable.";
    RevocationsDiffer: Warning, "Give all members and replicas the same revocation lists.";
    AuthenticationOff: Warning, "Run `cairn auth enable`, or delete the users.";
    TaskBlocked: Error, "Take the step that `cairn status` names.";
    TaskPanicked: Error, "Report this bug with the server log.";
    AccessLogLosesLines: Error, "Check the free space and the speed of its disk.";
    ClocksDiffer: Error, "Let the machines keep time by NTP, or times in logs and backups mislead.";
    MemoryShort: Warning, "Find the heavy client with `cairn top`, or add memory.";
    Overloaded: Warning, "Find the heavy client with `cairn top`, or add memory.";
    JobSkipped: Warning, "Add the memory or disk space that `cairn status` asks for.";

    BackupMissing: Error, "Move the leadership, or run Cairn with that flag on every member.";
    BackupFails: Error, "Read the leader's server log. Check the bucket's credentials and free space.";
    BackupOld: Error, "Run `cairn backup now`, and read its error.";
    BackupDrillFails: Error, "Read the leader's server log, and run `cairn backup verify URL`.";
    BackupConflict: Error, "Stop the copy, and retire its backups.";
    BackupUnverified: Warning, "If the drill is skipped, add memory or disk space.";
    BackupGap: Warning, "To bridge longer outages of the bucket, raise `--backup-log-bytes`.";
    BackupRetentionFails: Warning, "Allow deletions in the bucket or folder.";
    BackupNotRestored: Warning, "Restore or retire the timeline that `cairn status` names.";
    RestoreWouldFail: Warning, "Take the step that `cairn status` names.";

    TwoWritableSides: Critical, "Stop the members of the old cluster at once.";
    Fenced: Critical, "Finish the promotion at the replica, or run `cairn replica promote --revert`.";
    ReplicaBehind: Warning, "Resolve the reason that `cairn status` names at the replica.";
    ReplicaGone: Warning, "Start it. If you have removed it, the alert ends after a day.";
    StandbyUnreachable: Warning, "Set its `--listen-peer-urls` to an address that the members reach.";
    StandbyUnusable: Warning, "Give it a name and URLs of its own, and make it reachable there.";

    TenantRulesDiffer: Error, "Upgrade that member, and run `cairn tenant set NAME` with all of its flags.";
    TenantNearlyFull: Warning, "Delete some of its keys, or run `cairn tenant set NAME --quota SIZE`.";
    TenantShortOfSpace: Warning, "Stop its update loop, and compact.";
    TenantShortensHistory: Warning, "Run `cairn tenant set NAME --write-rate SIZE`.";
    TenantQuotasExceedDatabase: Warning, "Lower them, or raise `--quota-backend-bytes`.";
    HistoryNotKept: Warning, "Resolve the reason that `cairn status` names.";
}

impl Kind {
    /// Those that `cairn_problem` lacks, since their rules compare several processes.
    pub const OUTSIDE: &[Kind] = &[
        Kind::ClusterDown,
        Kind::MemberDown,
        Kind::MemberBehind,
        Kind::RevocationsDiffer,
        Kind::ClocksDiffer,
        Kind::BackupMissing,
        Kind::TwoWritableSides,
        Kind::ReplicaGone,
        Kind::TenantRulesDiffer,
    ];

    /// Its name in messages and labels.
    pub fn name(self) -> &'static str {
        Self::ROWS[self as usize].0
    }

    /// How urgent it is.
    pub fn severity(self) -> Severity {
        Self::ROWS[self as usize].1
    }

    /// What an operator does about it.
    pub fn next_step(self) -> &'static str {
        Self::ROWS[self as usize].2
    }

    /// An occurrence whose text has its own next step.
    pub fn with(self, text: impl Into<String>) -> Problem {
        Problem {
            name: self.name().to_owned(),
            severity: self.severity().name().to_owned(),
            subject: String::new(),
            text: text.into(),
            next_step: self.next_step().to_owned(),
            command: "cairn status".to_owned(),
        }
    }

    /// An occurrence whose text is `fact` and the usual next step.
    pub fn advise(self, fact: impl std::fmt::Display) -> Problem {
        self.with(format!("{fact} {}", self.next_step()))
    }
}

impl Problem {
    /// Sets the subject.
    #[must_use]
    pub fn about(self, subject: impl Into<String>) -> Problem {
        Problem { subject: subject.into(), ..self }
    }

    /// Whether it is of this kind. A later release may report kinds that this one lacks.
    pub fn is(&self, kind: Kind) -> bool {
        self.name == kind.name()
    }

    /// The severity that its reporter gave it.
    pub fn rank(&self) -> Severity {
        let known = [Severity::Critical, Severity::Error].into_iter().find(|one| one.name() == self.severity);
        known.unwrap_or(Severity::Warning)
    }
}

/// Judges the bytes in use against a quota, which is 0 if there is none.
pub fn of_quota(used: u64, quota: u64) -> Option<Problem> {
    (used.saturating_mul(100).checked_div(quota)? >= WARN_PERCENT.unsigned_abs()).then(|| {
        let (used, quota) = (binary_size(used), binary_size(quota));
        Kind::QuotaNearlyReached
            .advise(format!("The store takes {used} of its quota of {quota}. At the quota all writes stop."))
    })
}

/// Judges certificates at `now`, in seconds since 1970.
pub fn of_certificates(certificates: &Certificates, now: i64) -> Vec<Problem> {
    let failures = certificates.failures.iter().map(|error| {
        Kind::CertificateReloadFails.with(format!(
            "A TLS file cannot be reloaded: {error}. Correct it before the next restart. Until then the former certificates stay in use."
        ))
    });
    let expiries = certificates.expiries.iter().filter_map(|CertificateExpiry { description, time }| {
        let when = match time.saturating_sub(now) {
            CERTIFICATE_NOTICE.. => return None,
            ..0 => "has expired".to_owned(),
            0..86_400 => "expires within a day".to_owned(),
            left => format!("expires within {} days", left / 86_400 + 1),
        };
        Some(
            Kind::CertificateExpires
                .with(format!("The {description} {when}. Replace the file: that needs no restart.")),
        )
    });
    failures.chain(expiries).collect()
}
