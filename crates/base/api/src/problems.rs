//! The catalog of all problems that a cluster can have, each with its severity, a command, and the operator's
//! next step.
//!
//! A member detects its own problems (`grpc/src/inspect/problems.rs`), and reports them in its overview and
//! as the metric `cairn_problem`. Commands, the console and the alerts only repeat them, except for those
//! that [no single member can detect](Kind::OUTSIDE). Each problem needs a rule in
//! `docs/reference/alerts.yml` and an entry in `docs/monitoring.md`, which a test checks.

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
    /// The condition is not urgent, or may be intended.
    Warning,
}

impl Severity {
    /// The severity's name in messages and metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

macro_rules! problems {
    ($($name:ident: $severity:ident, $command:literal, $next_step:literal;)*) => {
        /// The problems, each with its next step.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $(#[doc = $next_step] $name,)*
        }

        impl Kind {
            /// All kinds of problems.
            pub const ALL: &[Kind] = &[$(Kind::$name),*];
            const ROWS: &[(&str, Severity, &str, &str)] =
                &[$((stringify!($name), Severity::$severity, $next_step, $command)),*];
        }
    };
}

// Each row has the name, the severity, a shell command and the next step. The command performs the next step,
// or else prints the information that the step needs. It has no placeholder. A command that begins with
// `cairn` must accept connection flags, because `cairn status` and the console append those of their cluster.
problems! {
    ClusterDown: Critical, "journalctl -u cairn -u etcd -n 100", "Start the members, or read in their server logs why they exit. If their disks are gone, follow 'All machines are lost' in docs/recover.md.";
    NoLeader: Critical, "cairn status", "Start or reconnect more than half of the voting members. If their machines are gone, follow 'Most machines are lost' in docs/recover.md.";
    MemberDown: Error, "cairn status", "Start it, or check that its address can be reached from here.";
    MemberDisconnected: Error, "cairn status", "Start it, or make it reachable at its peer URL.";
    VoteWithheld: Error, "cairn status", "Start all other members. `cairn status` shows the cause and any other step.";
    MachinesMissing: Error, "cairn member list", "Start the other machines, or remove them from `--join` (`cairn init --remove HOST`).";
    ForceFlagSet: Warning, "sudo grep -ri force.new.cluster /etc/cairn", "Remove `--force-new-cluster` from the member's settings, and restart the member.";
    ElectionsRepeat: Warning, "cairn check cluster", "Check the members' disk latency, CPU load and network latency.";
    BadLink: Warning, "cairn check cluster", "Check the network, its MTU, and the load of both machines.";
    MemberBehind: Warning, "cairn check cluster", "Check its disk and its network.";
    SettingsDiffer: Warning, "cairn settings", "Give all members and replicas the same value, and restart those that change.";

    QuotaReached: Critical, "cairn du", "Compact, after deleting keys if necessary, or raise `--quota-backend-bytes`.";
    DataDiffers: Critical, "cairn status", "Replace the member that `cairn status` names, or restart all members with `--auto-repair`.";
    MemberListsDiffer: Critical, "cairn status", "Do not replace any member yet. Follow 'Members have different member lists' in docs/reference/corruption.md.";
    DiskStalled: Critical, "journalctl -k -n 100", "Check the disk, or stop the member.";
    DiskNearlyFull: Critical, "df -h", "Free or add disk space: a member exits when its disk is full.";
    DataDamaged: Error, "journalctl -u cairn -u etcd -n 100", "Check the member's disk. Replace the member unless `--auto-repair` repairs it.";
    QuotaNearlyReached: Error, "cairn du", "Compact, after deleting keys if necessary, or raise `--quota-backend-bytes`.";
    DiskSlow: Error, "cairn check cluster", "Give the member a faster disk, or its WAL a disk of its own (`--wal-dir`).";
    NoVolume: Error, "docker ps", "Move the data directory onto a persistent volume.";
    DataElsewhere: Warning, "journalctl -u cairn -u etcd -n 100", "Stop the member, and move its files or correct its settings.";
    DiskSpaceLow: Warning, "df -h", "Free or add disk space.";
    Repair: Warning, "journalctl -k -n 100", "Check the member's disk. After the repair, delete the directory with the damaged files, which `cairn status` shows.";
    NotCompacted: Warning, "cairn du", "Compact, or set `--auto-compaction-retention`.";
    StillCompressed: Warning, "cairn ctl defrag --command-timeout 1h", "Run `cairn ctl defrag --command-timeout 1h`.";

    KeyUnsafe: Critical, "cairn status", "Replace the key with an RSA key of 2048, 3072 or 4096 bits, or an ECDSA P-256 key.";
    CertificateExpires: Error, "cairn check cluster", "Renew the certificates before they expire (`cairn init`, then `cairn apply`). Members reload the files without a restart.";
    ClientCertificateExpires: Warning, "cairn clients", "Renew the client's certificate, and make that client connect again.";
    CertificateReloadFails: Error, "journalctl -u cairn -u etcd -n 100", "Correct the file before the next restart.";
    SecretDiffers: Error, "cairn status", "Give all members the same cluster secret (`cairn apply`).";
    PeerCredentialMissing: Warning, "cairn status", "Set the same `ETCD_CLUSTER_SECRET` on all members and replicas, and restart them one at a time.";
    PasswordIgnored: Error, "cairn auth status", "Run `cairn user add root` and `cairn auth enable`, or remove the variable.";
    RevocationsDiffer: Warning, "cairn status", "Give all members and replicas the same revocation lists (`cairn apply`).";
    AuthenticationOff: Warning, "cairn user list", "Run `cairn auth enable`, or delete the users.";
    TaskBlocked: Error, "journalctl -u cairn -u etcd -n 100", "Run `cairn status`, which shows the cause and the next step.";
    TaskPanicked: Error, "journalctl -u cairn -u etcd --grep panic", "Report this bug with the server log.";
    AccessLogLosesLines: Error, "df -h", "Check the free space and the speed of the disk that holds the access log.";
    ClocksDiffer: Error, "timedatectl status", "Synchronize the machines' clocks with NTP. Otherwise the times in logs and backups are misleading.";
    MemoryShort: Warning, "cairn top --once", "Find the heavy client with `cairn top`, or add memory.";
    Overloaded: Warning, "cairn top --once", "Find the heavy client with `cairn top`, or add memory.";
    JobSkipped: Warning, "cairn status", "Run `cairn status`, which shows the cause. Usually the job needs more memory or disk space.";

    BackupNotRestored: Critical, "cairn status", "Restore the older backups that `cairn status` shows. If you meant to start empty, run `cairn backup retire` with the ID of their timeline.";
    BackupMissing: Error, "cairn status", "Run Cairn with `--backup-url` on every member, or move the leadership to a member that has the flag.";
    BackupFails: Error, "cairn backup now", "Run `cairn backup now`. Unless its error names a remedy, check that the leader can write to `--backup-url`, and that there is space.";
    BackupOld: Error, "cairn backup now", "Run `cairn backup now`, and read its error.";
    BackupDrillFails: Error, "journalctl -u cairn -u etcd --grep drill", "Read the leader's server log, and run `cairn backup verify URL`.";
    BackupConflict: Error, "cairn status", "Stop the cluster that is a copy, or give it another `--backup-url`. Then run `cairn backup retire` with the ID of its timeline.";
    OldClusterRuns: Error, "cairn status", "Stop the old cluster, and follow 'The old machines return' in docs/recover.md.";
    BackupUnverified: Warning, "journalctl -u cairn -u etcd --grep drill", "Read the leader's server log. If the restore drill was skipped, add memory or disk space.";
    BackupGap: Warning, "journalctl -u cairn -u etcd --grep backup", "The leader's server log has the cause. If it was a long outage of the backup location, raise `--backup-log-bytes`.";
    BackupRetentionFails: Warning, "journalctl -u cairn -u etcd --grep backup", "Give the members permission to delete files at `--backup-url`.";
    OlderBackups: Warning, "cairn status", "Restore the older backups that `cairn status` shows, or set them aside as it says.";
    RestoreWouldFail: Warning, "cairn status", "Run `cairn status`, which shows the cause and the next step.";

    TwoWritableSides: Critical, "cairn status", "Stop the members of the old cluster at once.";
    Fenced: Critical, "cairn replica promote --revert", "Finish the promotion with `cairn replica promote --planned` at the replica, or cancel it with `cairn replica promote --revert`. After a failover, point the clients at the new cluster.";
    ReplicaBehind: Warning, "cairn status", "Run `cairn status` with the replica's endpoint, which shows the cause.";
    ReplicaGone: Warning, "cairn status", "Start the replica. If you have removed it, the alert clears after a day.";
    StandbyUnreachable: Warning, "journalctl -u cairn -u etcd -n 100", "Set the replica's `--listen-peer-urls` to an address that the members can reach.";
    StandbyUnusable: Warning, "cairn status", "Give the standby a name and URLs of its own (`cairn init --standby HOST`), and make it reachable at those URLs.";

    TenantRulesDiffer: Error, "cairn tenant list", "Switch any member that runs etcd to Cairn. Then run `cairn tenant set NAME` again with all of the tenant's flags.";
    TenantsOverlap: Error, "cairn tenant list", "End the shorter prefix with the slash or the colon that its keys use, as in `cairn tenant set NAME --prefix PREFIX/`.";
    TenantNearlyFull: Warning, "cairn tenant list", "Delete some of the tenant's keys, or raise its quota with `cairn tenant set NAME --quota SIZE`.";
    TenantShortOfSpace: Warning, "cairn top --once", "Find the client that keeps rewriting keys with `cairn top`, stop that client, and compact.";
    TenantShortensHistory: Warning, "cairn tenant list", "Limit the tenant's writes with `cairn tenant set NAME --write-rate SIZE`.";
    TenantQuotasExceedDatabase: Warning, "cairn tenant list", "Lower the tenants' quotas, or raise `--quota-backend-bytes`.";
    HistoryNotKept: Warning, "cairn status", "Run `cairn status`, which shows the cause.";
}

impl Kind {
    /// The problems that only an observer outside the member can detect. The metric `cairn_problem` lacks
    /// them, so their alert rules compare several processes or read other metrics.
    pub const OUTSIDE: &[Kind] = &[
        Kind::ClusterDown,
        Kind::MemberDown,
        Kind::MemberBehind,
        Kind::SettingsDiffer,
        Kind::RevocationsDiffer,
        Kind::ClocksDiffer,
        Kind::BackupMissing,
        Kind::TwoWritableSides,
        Kind::ReplicaGone,
        Kind::TenantRulesDiffer,
    ];

    /// The problem's name in messages and metric labels.
    pub fn name(self) -> &'static str {
        Self::ROWS[self as usize].0
    }

    /// How urgent the problem is.
    pub fn severity(self) -> Severity {
        Self::ROWS[self as usize].1
    }

    /// What the operator should do about the problem.
    pub fn next_step(self) -> &'static str {
        Self::ROWS[self as usize].2
    }

    /// The shell command that performs the next step, or else prints the information that the step needs.
    pub fn command(self) -> &'static str {
        Self::ROWS[self as usize].3
    }

    /// Creates a problem of this kind with exactly this text, which should already include a next step.
    pub fn with(self, text: impl Into<String>) -> Problem {
        Problem {
            name: self.name().to_owned(),
            severity: self.severity().name().to_owned(),
            subject: String::new(),
            text: text.into(),
            next_step: self.next_step().to_owned(),
            command: self.command().to_owned(),
        }
    }

    /// Creates a problem of this kind whose text is `fact`, followed by the default next step.
    pub fn advise(self, fact: impl std::fmt::Display) -> Problem {
        self.with(format!("{fact} {}", self.next_step()))
    }
}

impl Problem {
    /// Sets the subject: the member, replica, tenant or job that the problem is about.
    #[must_use]
    pub fn about(self, subject: impl Into<String>) -> Problem {
        Problem { subject: subject.into(), ..self }
    }

    /// Replaces the default command with a more specific one.
    #[must_use]
    pub fn run(self, command: impl Into<String>) -> Problem {
        Problem { command: command.into(), ..self }
    }

    /// Replaces the default next step with a more specific one, also at the end of the text.
    #[must_use]
    pub fn instead(self, next_step: impl Into<String>) -> Problem {
        let fact = self.text.trim_end_matches(&self.next_step).trim_end();
        let next_step = next_step.into();
        Problem { text: format!("{fact} {next_step}"), next_step, ..self }
    }

    /// For a next step that changes a flag: appends that flags belong in `cluster.env`. `cairn apply`
    /// installs the settings from that file on each machine, and stops if it finds that a machine's settings
    /// were edited by hand.
    #[must_use]
    pub fn by_setting(self) -> Problem {
        let place = "If you set up the cluster with `cairn init`, set flags in its `cluster.env`, and run `cairn apply`.";
        Problem {
            text: format!("{} {place}", self.text),
            next_step: format!("{} {place}", self.next_step),
            ..self
        }
    }

    /// Whether the problem is of this kind. Names are compared, since a later release may report kinds that
    /// this one lacks.
    pub fn is(&self, kind: Kind) -> bool {
        self.name == kind.name()
    }

    /// Parses the problem's field `severity`, so that problems can be ranked. An unknown severity counts as a
    /// warning.
    pub fn rank(&self) -> Severity {
        let known = [Severity::Critical, Severity::Error].into_iter().find(|one| one.name() == self.severity);
        known.unwrap_or(Severity::Warning)
    }
}

/// Removes the advice to replace a member from these problems. Call it while member lists differ: the member
/// that differs from the rest may then be the correct one.
pub fn advise_no_replacement(problems: &mut [Problem]) {
    let lists_differ = Kind::MemberListsDiffer;
    for problem in problems {
        let fact = match &problem.subject {
            _ if problem.is(Kind::DataDiffers) => {
                "The alarm CORRUPT is raised, and writes are refused".to_owned()
            }
            name if problem.is(Kind::DataDamaged) => format!("The data of member {name} are damaged"),
            _ => continue,
        };
        problem.text = format!("{fact}, and the member lists differ. {}", lists_differ.next_step());
        (problem.next_step, problem.command) =
            (lists_differ.next_step().to_owned(), lists_differ.command().to_owned());
    }
}

/// Returns a problem if `used` bytes nearly fill the database's quota. A `quota` of 0 means that there is
/// none.
pub fn of_quota(used: u64, quota: u64) -> Option<Problem> {
    // The database warns at the same percentage of its quota as a tenant does.
    (used.saturating_mul(100).checked_div(quota)? >= WARN_PERCENT.unsigned_abs()).then(|| {
        let used = binary_size(used);
        let quota = binary_size(quota);
        Kind::QuotaNearlyReached.advise(format!(
            "The database uses {used} of its quota of {quota}. When it reaches the quota, all writes are refused."
        ))
    })
}

/// Describes a certificate's expiry, as in `expires within 3 days`. `None` if the expiry is too far away to
/// report. Both times are in seconds since 1970.
pub fn expiry_in_words(expiry: i64, now: i64) -> Option<String> {
    match expiry.saturating_sub(now) {
        CERTIFICATE_NOTICE.. => None,
        ..0 => Some("has expired".to_owned()),
        0..86_400 => Some("expires within a day".to_owned()),
        left => Some(format!("expires within {} days", left / 86_400 + 1)),
    }
}

/// The problems of certificates that cannot be reloaded or that expire soon. `now` is in seconds since 1970.
pub fn of_certificates(certificates: &Certificates, now: i64) -> Vec<Problem> {
    let failures = certificates.failures.iter().map(|error| {
        Kind::CertificateReloadFails.with(format!(
            "A TLS file cannot be reloaded: {error}. Correct the file before the next restart. Until then \
             the former certificates stay in use."
        ))
    });
    let expiries = certificates.expiries.iter().filter_map(|CertificateExpiry { description, time }| {
        let when = expiry_in_words(*time, now)?;
        Some(Kind::CertificateExpires.with(format!(
            "The {description} {when}. Replace the file; no restart is needed. If `cairn init` issued the \
             certificate, run `cairn init` again to renew it, and `cairn apply` to install it."
        )))
    });
    failures.chain(expiries).collect()
}
