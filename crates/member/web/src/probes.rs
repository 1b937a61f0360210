//! The probes for containers: `/livez` checks that this process works, `/readyz` that the member can serve
//! all requests.
//!
//! A probe is a list of checks. Each check also has a path of its own, such as `/readyz/non_learner`, and
//! `?exclude=NAME` leaves a check out of its probe. Names and texts are etcd's.

use std::fmt::Write as _;
use std::sync::Arc;

use api::etcdserverpb::AlarmType;
use prometheus::{GaugeVec, IntCounterVec, Opts, Registry};
use server::Member;

use crate::health;

/// One check of a probe. Despite the type's name, a whole probe is a list of these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// There is no alarm CORRUPT.
    DataCorruption,
    /// A serializable read succeeds.
    SerializableRead,
    /// A linearizable read succeeds.
    LinearizableRead,
    /// The member is a voter.
    NonLearner,
}

const LIVE: &[Probe] = &[Probe::SerializableRead];
const READY: &[Probe] =
    &[Probe::DataCorruption, Probe::SerializableRead, Probe::LinearizableRead, Probe::NonLearner];

impl Probe {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &Arc<Member>) -> Result<(), String> {
        match self {
            Self::DataCorruption => match member.alarms().get(AlarmType::Corrupt.into()).next() {
                Some(_) => Err("alarm activated: CORRUPT".to_owned()),
                None => Ok(()),
            },
            Self::SerializableRead => health::read(member, true).await,
            Self::LinearizableRead => health::read(member, false).await,
            Self::NonLearner if member.is_learner() => Err("not supported for learner".to_owned()),
            Self::NonLearner => Ok(()),
        }
    }
}

/// The checks that a request's path selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    /// `livez` or `readyz`.
    kind: &'static str,
    checks: &'static [Probe],
}

/// The checks of a path, or None if the path does not belong to a probe.
pub(crate) fn find(path: &str) -> Option<Selection> {
    let mut parts = path.strip_prefix('/')?.splitn(2, '/');
    let (kind, all) = match parts.next()? {
        "livez" => ("livez", LIVE),
        "readyz" => ("readyz", READY),
        _ => return None,
    };
    let checks = match parts.next() {
        None => all,
        Some(name) => all.iter().position(|probe| probe.name() == name).map(|at| &all[at..=at])?,
    };
    Some(Selection { kind, checks })
}

/// Metrics of the checks' results.
pub(crate) struct ProbeMetrics {
    /// Whether the last run of each check succeeded.
    last: GaugeVec,
    /// All runs of each check, by result.
    all: IntCounterVec,
}

impl ProbeMetrics {
    /// Registers the metrics, once for each registry.
    pub(crate) fn new(registry: &Registry) -> Self {
        let last = Opts::new("etcd_server_healthcheck", "Whether the last run of a health check succeeded.");
        let last = GaugeVec::new(last, &["type", "name"]).expect("a valid metric name");
        let all = Opts::new("etcd_server_healthchecks_total", "Health checks, by result.");
        let all = IntCounterVec::new(all, &["type", "name", "status"]).expect("a valid metric name");
        registry.register(Box::new(last.clone())).expect("a metric name used once");
        registry.register(Box::new(all.clone())).expect("a metric name used once");
        Self { last, all }
    }

    fn count(&self, kind: &str, name: &str, is_good: bool) {
        self.last.with_label_values(&[kind, name]).set(f64::from(u8::from(is_good)));
        let status = if is_good { "success" } else { "error" };
        self.all.with_label_values(&[kind, name, status]).inc();
    }
}

/// The result of a probe.
pub(crate) struct ProbeResult {
    /// Whether every check passed.
    pub(crate) is_good: bool,
    /// A line for each check.
    pub(crate) lines: String,
}

/// Runs the checks that are not excluded.
pub(crate) async fn run(
    member: &Arc<Member>,
    metrics: &ProbeMetrics,
    selection: Selection,
    excluded: &[String],
) -> ProbeResult {
    let mut found = ProbeResult { is_good: true, lines: String::new() };
    for check in selection.checks.iter().filter(|check| !excluded.iter().any(|name| name == check.name())) {
        let name = check.name();
        let result = check.run(member).await;
        metrics.count(selection.kind, name, result.is_ok());
        let _ = match result {
            Ok(()) => writeln!(found.lines, "[+]{name} ok"),
            Err(text) => {
                found.is_good = false;
                writeln!(found.lines, "[-]{name} failed: {text}")
            }
        };
    }
    let includes = |check: &str| selection.checks == READY && !excluded.iter().any(|name| name == check);
    // The full `/readyz` has two more checks, which etcd lacks. The first fails if the certificate revocation
    // list has never been readable, because every client is then rejected. The second only reports the state
    // of the backups.
    if includes("revocation_list")
        && let Some(why) = server::unread_revocation_list(member).await
    {
        found.is_good = false;
        let _ = writeln!(found.lines, "[-]revocation_list failed: {why}");
    }
    if includes("backup")
        && let Some(backups) = server::backup_health(member)
    {
        let _ = match backups {
            server::BackupHealth::Good(text) => writeln!(found.lines, "[+]backup ok: {text}"),
            server::BackupHealth::Unknown(text) => writeln!(found.lines, "[?]backup unknown: {text}"),
            // Failing backups do not fail the probe, because the member serves clients as well as any other.
            server::BackupHealth::Bad(text) => {
                writeln!(found.lines, "[-]backup failed, which does not affect readiness: {text}")
            }
        };
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_found_by_path() {
        let found = |path: &str| find(path).map(|selection| (selection.kind, selection.checks));
        assert_eq!(found("/livez"), Some(("livez", LIVE)));
        assert_eq!(found("/readyz"), Some(("readyz", READY)));
        assert_eq!(found("/readyz/non_learner"), Some(("readyz", &[Probe::NonLearner][..])));
        assert_eq!(found("/livez/serializable_read"), Some(("livez", &[Probe::SerializableRead][..])));
        for path in ["/livez/non_learner", "/readyz/", "/readyz/x", "/livez/serializable_read/x", "/", ""] {
            assert_eq!(found(path), None, "{path}");
        }
    }
}
