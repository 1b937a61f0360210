//! Renders the text that Prometheus scrapes: the registered metrics, and those that are read from the
//! member's state at scrape time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use admission::{Resource, Usage};
use api::ETCD_VERSION;
use api::access::{self, AccessDecision, Caller, Route};
use api::cairnpb::{Problem, Replica, Tenant};
use api::etcdserverpb::AlarmType;
use api::problems::Kind;
use controllers::compaction::quota;
use controllers::repair::record::Stage;
use prometheus::{Counter, Encoder, Gauge, GaugeVec, IntCounterVec, Opts, Registry, TextEncoder};

use crate::member::Member;
use crate::memory::Memory;
use crate::metrics::peers;

/// All metrics of the member, and the problems that were `found`, in Prometheus' text format.
///
/// A caller who may not list the tenants gets a checksum in place of each name.
pub fn scrape(member: &Member, found: &[Problem], caller: Caller) -> Vec<u8> {
    // The guard counts this scrape in the metrics about scrapes.
    let _scrape = member.metrics().scrapes().begin();
    let has_names =
        access::decide(Route::Metrics, caller, controllers::calls::policy(member)) == AccessDecision::Serve;
    let tenants = Tenants { all: service::tenants::list(member), has_names };
    let mut families = member.metrics().registry().gather();
    families.extend(current_values(member, &tenants).gather());
    families.extend(memory(member.memory()).gather());
    families.extend(jobs(member.jobs()).gather());
    families.extend(problems(found, &tenants).gather());
    families.sort_by(|a, b| a.name().cmp(b.name()));
    let mut text = Vec::new();
    // This fails only for a family without samples, which a registry never returns.
    let _ = TextEncoder::new().encode(&families, &mut text);
    text
}

/// The tenants, and whether the caller may see their names.
struct Tenants {
    all: Vec<Tenant>,
    has_names: bool,
}

impl Tenants {
    fn label(&self, name: &str) -> String {
        match self.has_names {
            true => name.to_owned(),
            false => {
                let mut digest = bolt::digest::Digest::default();
                digest.update(name.as_bytes());
                let [a, b, c, d, ..] = digest.finish();
                format!("#{:08x}", u32::from_be_bytes([a, b, c, d]))
            }
        }
    }
}

/// A registry of metrics that are created for a single scrape.
struct Readings(Registry);

impl Readings {
    fn gauge(&self, name: &str, help: &str, value: f64) {
        let gauge = Gauge::new(name, help).expect("a valid metric name");
        gauge.set(value);
        self.0.register(Box::new(gauge)).expect("a metric name used once");
    }

    fn counter(&self, name: &str, help: &str, value: f64) {
        let counter = Counter::new(name, help).expect("a valid metric name");
        counter.inc_by(value);
        self.0.register(Box::new(counter)).expect("a metric name used once");
    }

    /// Registers a gauge with the value 1, whose information is in its label.
    fn labelled(&self, name: &str, help: &str, label: &str, value: &str) {
        let gauge = GaugeVec::new(Opts::new(name, help), &[label]).expect("a valid metric name");
        gauge.with_label_values(&[value]).set(1.0);
        self.0.register(Box::new(gauge)).expect("a metric name used once");
    }
}

/// One gauge for each problem. The messages are left out, because a scrape needs no login.
fn problems(found: &[Problem], tenants: &Tenants) -> Registry {
    let options =
        Opts::new("cairn_problem", "1 while this member reports the problem; `cairn status` explains it.");
    let gauges = GaugeVec::new(options, &["name", "severity", "subject"]).expect("a valid metric name");
    // Each kind is exported as 0 by default. The kinds in `OUTSIDE` are left out, because only an observer
    // outside the member can detect them.
    for kind in Kind::ALL.iter().filter(|kind| !Kind::OUTSIDE.contains(kind)) {
        gauges.with_label_values(&[kind.name(), kind.severity().name(), ""]).set(0.0);
    }
    for Problem { name, severity, subject, .. } in found {
        let is_tenant = name.starts_with("Tenant") && !subject.is_empty();
        let subject = if is_tenant { tenants.label(subject) } else { subject.clone() };
        gauges.with_label_values(&[name, severity, &subject]).set(1.0);
    }
    let registry = Registry::new();
    registry.register(Box::new(gauges)).expect("a metric name used once");
    registry
}

/// The metrics of the background jobs. Their label is named `kind`, because Prometheus sets the label `job`
/// itself.
fn jobs(jobs: &crate::Jobs) -> Registry {
    let runs = Opts::new("cairn_background_runs_total", "Completed runs of a background job.");
    let runs = IntCounterVec::new(runs, &["kind"]).expect("a valid metric name");
    let skipped = Opts::new("cairn_background_skipped", "1 while a background job is due and is skipped.");
    let skipped = GaugeVec::new(skipped, &["kind"]).expect("a valid metric name");
    for (name, status) in jobs.all() {
        runs.with_label_values(&[name]).inc_by(status.runs);
        skipped.with_label_values(&[name]).set(flag(status.skipped.is_some()));
    }
    let registry = Registry::new();
    registry.register(Box::new(runs)).expect("a metric name used once");
    registry.register(Box::new(skipped)).expect("a metric name used once");
    registry
}

/// The memory limit, and each resource of the budget.
fn memory(memory: &Memory) -> Registry {
    let to = Readings(Registry::new());
    to.gauge(
        "cairn_memory_limit_bytes",
        "The memory limit; 0 if there is none.",
        memory.limit().unwrap_or(0) as f64,
    );
    let stalled = memory.stalled_readers() as f64;
    to.counter(
        "cairn_budget_stalled_readers_total",
        "Requests that were canceled because the client did not read the response.",
        stalled,
    );
    let usages = Resource::ALL.map(|resource| (resource.name(), memory.budget().usage(resource)));
    let gauge = |name: &str, help: &str, value: fn(&Usage) -> usize| {
        let gauge = GaugeVec::new(Opts::new(name, help), &["resource"]).expect("a valid metric name");
        usages
            .iter()
            .for_each(|(resource, usage)| gauge.with_label_values(&[resource]).set(value(usage) as f64));
        to.0.register(Box::new(gauge)).expect("a metric name used once");
    };
    gauge(
        "cairn_budget_capacity",
        "The capacity of a resource in the memory budget for requests.",
        |usage| usage.capacity,
    );
    gauge(
        "cairn_budget_withheld",
        "The part of a budget resource that is withheld, because the process is short of memory.",
        |usage| usage.withheld,
    );
    gauge("cairn_budget_used", "The part of a budget resource that requests have reserved.", |usage| {
        usage.used
    });
    gauge("cairn_budget_waiting_requests", "Requests that are waiting for a budget resource.", |usage| {
        usage.waiting
    });
    let counter = |name: &str, help: &str, value: fn(&Usage) -> u64| {
        let counter = IntCounterVec::new(Opts::new(name, help), &["resource"]).expect("a valid metric name");
        usages
            .iter()
            .for_each(|(resource, usage)| counter.with_label_values(&[resource]).inc_by(value(usage)));
        to.0.register(Box::new(counter)).expect("a metric name used once");
    };
    counter("cairn_budget_delayed_total", "Reservations that had to wait for a budget resource.", |usage| {
        usage.delayed
    });
    counter("cairn_budget_refused_total", "Requests that were refused because memory was short.", |usage| {
        usage.refused
    });
    to.0
}

/// A boolean as the value of a gauge.
fn flag(is: bool) -> f64 {
    if is { 1.0 } else { 0.0 }
}

/// The metrics that are read from the member's state at each scrape.
fn current_values(member: &Member, tenants: &Tenants) -> Registry {
    let to = Readings(Registry::new());
    health(member, &to);
    machine(member, &to);
    settings(member, &to);
    certificates(member, &to);
    store(member, &to);
    versions(member, &to);
    optional_features(member, &to);
    replicas(member, &to);
    tenancy(member, tenants, &to);
    process_metrics::register(&to.0);
    peers::read(member, &to.0);
    to.0
}

/// Raft's state, damage and the quota.
fn health(member: &Member, to: &Readings) {
    let raft = member.raft();
    to.gauge("etcd_server_has_leader", "Whether a leader is known.", flag(raft.leader() != 0));
    to.gauge("etcd_server_is_leader", "Whether this member is the leader.", flag(raft.is_leader()));
    to.gauge("etcd_server_is_learner", "Whether this member is a learner.", flag(member.is_learner()));
    to.gauge("etcd_server_proposals_committed_total", "The committed index.", raft.committed() as f64);
    to.gauge("etcd_server_proposals_applied_total", "The applied index.", raft.applied() as f64);
    to.gauge(
        "etcd_server_proposals_pending",
        "Proposals that are waiting to be applied.",
        raft.pending() as f64,
    );
    to.counter("etcd_server_leader_changes_seen_total", "Leader changes seen.", raft.leader_changes() as f64);
    // A missing quota, as on a replica, is reported as infinite. With 0, etcd's alerts would find the
    // database over its quota.
    let limit = if member.quota() == 0 { f64::INFINITY } else { member.quota() as f64 };
    to.gauge(
        "etcd_server_quota_backend_bytes",
        "The database quota in bytes; infinite if there is none.",
        limit,
    );
    let used = quota::percent(member.backend().size_in_use(), member.quota());
    to.gauge(
        "cairn_server_data_damaged",
        "Whether this member has found damage in its database or WAL.",
        flag(member.damage().is_some()),
    );
    to.gauge(
        "cairn_server_vote_withheld",
        "Whether this member does not vote: it has lost entries, is a clone, or has another cluster's data.",
        flag(crate::withheld_vote_reason(member).is_some()),
    );
    to.gauge(
        "cairn_server_blocked_tasks",
        "Tasks that keep failing or wait for an operator; `cairn status` explains them.",
        crate::waits(member).len() as f64,
    );
    to.gauge(
        "cairn_server_quota_nearly_reached",
        "Whether the database has reached 80% of its quota.",
        flag(member.quota() > 0 && used >= quota::WARN),
    );
}

fn machine(member: &Member, to: &Readings) {
    let clock = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    to.gauge("cairn_server_clock_seconds", "The Unix time on this machine.", clock);
    let options =
        Opts::new("cairn_disk_free_bytes", "Free space on the disk of the directory `data` or `wal`.");
    let gauges = GaugeVec::new(options, &["directory"]).expect("a valid metric name");
    for (directory, free) in crate::disks_free(member) {
        gauges.with_label_values(&[directory]).set(free as f64);
    }
    to.0.register(Box::new(gauges)).expect("a metric name used once");
}

/// The checksum by which an alert compares the settings of members. A replica has none, because fewer of its
/// settings must match.
fn settings(member: &Member, to: &Readings) {
    if !member.replication.is_replica() {
        to.gauge(
            "cairn_server_client_settings_checksum",
            "A checksum of the member's settings that clients can notice; `cairn settings` shows them.",
            crc32c::crc32c(member.client_settings().join("\n").as_bytes()).into(),
        );
    }
}

/// The metrics of certificates. A member without TLS has none.
fn certificates(member: &Member, to: &Readings) {
    let certificates = crate::certificates(member);
    let Some(first) = certificates.expiries.iter().map(|one| one.time).min() else { return };
    to.gauge(
        "cairn_tls_expiry_timestamp_seconds",
        "Unix time of the earliest expiry among the certificates and CAs in use.",
        first as f64,
    );
    to.gauge(
        "cairn_tls_reload_failing",
        "Whether reloading a TLS certificate, key or CA file fails.",
        flag(!certificates.failures.is_empty()),
    );
    if let Some(count) = certificates.revoked {
        to.gauge(
            "cairn_tls_revoked_certificates",
            "The number of certificates that --client-crl-file revokes.",
            count as f64,
        );
    }
}

fn store(member: &Member, to: &Readings) {
    to.gauge(
        "etcd_disk_defrag_inflight",
        "Whether a defragmentation is running.",
        flag(member.defragmentations.running() > 0),
    );
    let store = member.store();
    to.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision.",
        store.current_revision() as f64,
    );
    to.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction.",
        // With kept history, clients see their floor as the compacted revision. The empty name stands for
        // clients without a user.
        member.cluster().tenancy.floor(store, "") as f64,
    );
    let auth = member.auth();
    to.gauge("etcd_debugging_auth_revision", "The revision of users and roles.", auth.revision() as f64);
    to.gauge("etcd_debugging_mvcc_keys_total", "Live keys.", store.live_keys() as f64);
    to.gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Size of the database file.",
        member.backend().size() as f64,
    );
    to.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Bytes of the database file that are in use.",
        member.backend().file().bytes_in_use() as f64,
    );
    to.gauge(
        "cairn_compression_saved_bytes",
        "Bytes by which compression makes the database file smaller than its reported size.",
        member.backend().file().saved_bytes() as f64,
    );
    to.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "Open read transactions, including the current state.",
        member.backend().open_reads() as f64,
    );
    let ranges = member.metrics().ranges.get() as f64;
    to.counter("etcd_debugging_mvcc_range_total", "Ranges seen by this member.", ranges);
    if let Some(alarms) = alarms(member) {
        to.0.register(Box::new(alarms)).expect("a metric name used once");
    }
}

/// The kept history and the tenants, if there are any.
fn tenancy(member: &Member, shown: &Tenants, to: &Readings) {
    let history = crate::kept_history(member);
    if let Some(history) = &history {
        to.gauge(
            "cairn_history_keep_seconds",
            "How long the cluster keeps history that clients have compacted (--keep-history).",
            history.seconds as f64,
        );
        to.gauge(
            "cairn_history_oldest_timestamp_seconds",
            "When the oldest kept revision was written; 0 if nothing was removed, or the time is unknown.",
            history.oldest_time as f64,
        );
        let is_short = flag(!history.shortfall.is_empty());
        to.gauge(
            "cairn_history_short",
            "Whether less history is kept than --keep-history specifies.",
            is_short,
        );
    }
    let tenants = &shown.all;
    let gauge = |name: &str, help: &str, value: &dyn Fn(&Tenant) -> f64| {
        let gauge = GaugeVec::new(Opts::new(name, help), &["tenant"]).expect("a valid metric name");
        tenants
            .iter()
            .for_each(|tenant| gauge.with_label_values(&[&shown.label(&tenant.name)]).set(value(tenant)));
        to.0.register(Box::new(gauge)).expect("a metric name used once");
    };
    gauge("cairn_tenant_size_bytes", "The size of a tenant's existing keys.", &|tenant| tenant.bytes as f64);
    gauge("cairn_tenant_quota_bytes", "The quota of a tenant.", &|tenant| tenant.quota as f64);
    gauge("cairn_tenant_quota_nearly_reached", "Whether a tenant has reached 80% of its quota.", &|tenant| {
        flag(tenant.percent() >= api::tenants::WARN_PERCENT)
    });
    gauge("cairn_tenant_old_versions_bytes", "The size of a tenant's old versions.", &|tenant| {
        tenant.old_bytes as f64
    });
    gauge(
        "cairn_tenant_short_of_space",
        "Whether a tenant's writes are throttled because the database is nearly full.",
        &|tenant| flag(tenant.is_short_of_space),
    );
    gauge(
        "cairn_tenant_shortens_history",
        "Whether a tenant is the main reason why less history is kept than --keep-history specifies.",
        &|tenant| flag(history.as_ref().is_some_and(|history| history.shortened_by == tenant.name)),
    );
    if !tenants.is_empty() {
        let total = api::tenants::total_quota(tenants);
        to.gauge(
            "cairn_tenants_quota_bytes",
            "The sum of the quotas of all tenants that are not nested in another tenant.",
            total as f64,
        );
    }
    let counter = |name: &str, help: &str, value: fn(&Tenant) -> i64| {
        let counter = IntCounterVec::new(Opts::new(name, help), &["tenant"]).expect("a valid metric name");
        for tenant in tenants {
            counter.with_label_values(&[&shown.label(&tenant.name)]).inc_by(value(tenant).unsigned_abs());
        }
        to.0.register(Box::new(counter)).expect("a metric name used once");
    };
    counter("cairn_tenant_refusals_total", "Writes of a tenant that this member has refused.", |tenant| {
        tenant.refusals
    });
    counter("cairn_tenant_delays_total", "Writes of a tenant that this member has throttled.", |tenant| {
        tenant.delays
    });
}

fn versions(member: &Member, to: &Readings) {
    to.labelled("etcd_server_id", "This member's id.", "server_id", &format!("{:x}", member.id()));
    to.labelled(
        "etcd_server_version",
        "The etcd version whose API is served.",
        "server_version",
        ETCD_VERSION,
    );
    // Cairn has no Go version.
    to.labelled(
        "etcd_server_go_version",
        "Always none, because Cairn is not written in Go.",
        "server_go_version",
        "none",
    );
    to.labelled("cairn_server_version", "Cairn's own version.", "server_version", env!("CARGO_PKG_VERSION"));
    if let Some(version) = &member.cluster().version {
        // The label has only the major and minor version, since the patch version makes no difference to a
        // cluster.
        let version = version.rsplit_once('.').map_or(version.as_str(), |(feature, _)| feature);
        to.labelled("etcd_cluster_version", "The cluster's version.", "cluster_version", version);
    }
}

fn optional_features(member: &Member, to: &Readings) {
    let features = &member.config().features;
    if !features.is_empty() {
        let options = Opts::new("etcd_server_feature_enabled", "Feature gates, and whether they are on.");
        let gauges = GaugeVec::new(options, &["name", "stage"]).expect("a valid metric name");
        for feature in features {
            gauges.with_label_values(&[feature.name, feature.stage]).set(flag(feature.is_on));
        }
        to.0.register(Box::new(gauges)).expect("a metric name used once");
    }
    if member.config().extensive_metrics {
        to.0.register(Box::new(written(member))).expect("a metric name used once");
    }
    to.gauge(
        "cairn_server_backups_configured",
        "Whether this member writes backups while it is the leader.",
        flag(member.config().backup.is_some() && !member.replication.is_replica()),
    );
    if member.config().backup.is_some() && member.raft().is_leader() {
        backups(member, to);
    }
    if member.config().duties.auto_repair {
        let (since, is_over) =
            member.repairs.last().map_or((0, true), |last| (last.since, last.stage == Stage::Done));
        to.gauge(
            "cairn_repair_active",
            "Whether this member is being repaired automatically, and cannot vote yet.",
            flag(!is_over),
        );
        to.gauge(
            "cairn_repair_last_timestamp_seconds",
            "When this member last began to repair itself.",
            since as f64,
        );
    }
    if let Some(log) = &member.config().access_log {
        let lines = |counted: &AtomicU64| counted.load(Ordering::Relaxed) as f64;
        to.counter(
            "cairn_access_log_lines_total",
            "Lines written to the access log.",
            lines(&log.counts.written),
        );
        to.counter(
            "cairn_access_log_lost_lines_total",
            "Access log lines dropped because the disk was full or too slow.",
            lines(&log.counts.lost),
        );
    }
}

/// The metrics of the fence, of this replica, and of the replicas that follow this process. A cluster that
/// never had a replica exports only the member's name. The alert for missing replicas uses that name to
/// recognize a former replica that has become a member.
fn replicas(member: &Member, to: &Readings) {
    let lineage = &member.cluster().lineage;
    let is_replica = member.replication.is_replica();
    let is_fenced = lineage.fence.is_some();
    if !is_replica {
        to.labelled(
            "cairn_server_member",
            "Always 1 on a member. The label `name` holds the member's name.",
            "name",
            &member.config().duties.name,
        );
    }
    // A cluster gets its first incarnation with its first replica.
    if lineage.incarnation == 0 {
        return;
    }
    to.gauge("cairn_server_is_replica", "Whether this process is a replica.", flag(is_replica));
    to.gauge(
        "cairn_server_fenced",
        "Whether the cluster refuses writes because of the promotion of a replica.",
        flag(is_fenced),
    );
    let mut replicas = crate::replicas(member);
    // Replicas that are gone are left out: they may follow another source by now, or have become members.
    let cluster = member.cluster();
    // A replica that is no longer current and has a member's name has become that member.
    let has_joined =
        |one: &Replica| !one.is_current && cluster.members.values().any(|it| it.name == one.name);
    replicas.retain(|one| !replica::is_gone(one) && (one.id == member.id() || !has_joined(one)));
    let gauge = |name: &str, help: &str, value: fn(&Replica) -> f64| {
        let gauge = GaugeVec::new(Opts::new(name, help), &["replica", "replica_id", "source_id"])
            .expect("a valid metric name");
        for replica in &replicas {
            let labels =
                [replica.name.clone(), format!("{:x}", replica.id), format!("{:x}", replica.source_id)];
            gauge.with_label_values(&labels).set(value(replica));
        }
        to.0.register(Box::new(gauge)).expect("a metric name used once");
    };
    gauge("cairn_replica_lag_seconds", "How far a replica is behind the cluster.", |replica| replica.lag);
    gauge("cairn_replica_current", "Whether a replica is within its --replica-max-lag.", |replica| {
        flag(replica.is_current)
    });
}

fn backups(member: &Member, to: &Readings) {
    let status = member.scheduled_backups.status();
    let backup::Status { newest, full, failures, gaps_found: gaps, .. } = status;
    // Before this leader's first backup the time is 0, so that the backups look as old as possible.
    let newest = newest.map_or((0, 0), |newest| (newest.time, newest.revision));
    let (full_time, full_size) = full.unwrap_or_default();
    to.gauge(
        "cairn_backup_newest_timestamp_seconds",
        "The newest point in time that can be restored.",
        newest.0 as f64,
    );
    to.gauge("cairn_backup_newest_revision", "The newest revision that can be restored.", newest.1 as f64);
    to.gauge("cairn_backup_full_timestamp_seconds", "When the last full backup was made.", full_time as f64);
    to.gauge("cairn_backup_full_size_bytes", "The size of the last full backup.", full_size as f64);
    to.gauge(
        "cairn_backup_failures",
        "Failed backup attempts since the last successful one.",
        failures as f64,
    );
    to.counter(
        "cairn_backup_gaps_total",
        "Gaps that this leader has found in the backups: revisions that cannot be restored.",
        gaps as f64,
    );
    to.gauge(
        "cairn_backup_retention_failing",
        "Whether the last attempt to delete old backups has failed.",
        f64::from(u8::from(status.retention_error.is_some())),
    );
    to.gauge(
        "cairn_backup_conflicts",
        "Other clusters with the same cluster ID that have written to the same backup location.",
        status.conflicts.len() as f64,
    );
    if member.config().backup.as_ref().is_some_and(|backups| backups.plan.drills.is_some()) {
        to.gauge(
            "cairn_backup_drill_timestamp_seconds",
            "When a restore drill last succeeded; 0 before the first one.",
            status.drilled.unwrap_or(0) as f64,
        );
        to.gauge(
            "cairn_backup_drill_failures",
            "Restore drills that failed since the last success.",
            status.drill_failures as f64,
        );
    }
}

/// What the member has written to its disk.
fn written(member: &Member) -> IntCounterVec {
    let options = Opts::new("cairn_disk_written_bytes_total", "Bytes written to the disk, by cause.");
    let counters = IntCounterVec::new(options, &["cause"]).expect("a valid metric name");
    let log = ("log", member.metrics().wal_bytes.get() as u64);
    for (cause, bytes) in member.backend().written_by_cause().chain([log]) {
        counters.with_label_values(&[cause]).inc_by(bytes);
    }
    counters
}

/// One sample for each active alarm, as in etcd; none without alarms.
fn alarms(member: &Member) -> Option<GaugeVec> {
    let options = Opts::new("etcd_debugging_server_alarms", "Active alarms, by member and type.");
    let gauges = GaugeVec::new(options, &["server_id", "alarm_type"]).expect("a valid metric name");
    let mut any = false;
    for alarm in member.alarms().get(AlarmType::None.into()) {
        let kind = apply::Alarms::name(alarm.alarm);
        gauges.with_label_values(&[format!("{:x}", alarm.member_id).as_str(), kind]).set(1.0);
        any = true;
    }
    any.then_some(gauges)
}
