//! Finds the [problems](api::problems) that a member can see.

mod quota;

use std::time::Duration;

use api::binary_size;
use api::cairnpb::{Fence, OverviewResponse, Peer, Problem, Tenant};
use api::etcdserverpb::{AlarmMember, AlarmType};
use api::problems::{self, Kind};
use api::tenants::WARN_PERCENT;
use mvcc::KeyRange;
use server::{AutoCompaction, Member};

/// How many entries another member may lack before that is a problem. A member that is further behind has a
/// slow disk or network, or has just restarted.
const MAX_LAG: u64 = 5_000;

/// The free disk space that should remain for the WAL, in addition to the room for a copy of the database.
const WAL_RESERVE: u64 = 1 << 30;

/// The size of old versions below which a missing compaction is not reported.
const MIN_OLD_BYTES: u64 = 64 << 20;

/// The free space below which a disk counts as nearly full: that of two more WAL segments.
const NEARLY_FULL: u64 = 128 << 20;

/// For how long lost lines of the access log are reported.
const LOSS_REPORTED: Duration = Duration::from_secs(900);

#[derive(Default)]
struct Problems(Vec<Problem>);

impl Problems {
    fn add(&mut self, kind: Kind, texts: impl IntoIterator<Item = impl Into<String>>) {
        self.0.extend(texts.into_iter().map(|text| kind.with(text)));
    }

    /// Like `add`, for problems whose next step is to change a setting.
    fn add_setting(&mut self, kind: Kind, texts: impl IntoIterator<Item = impl Into<String>>) {
        self.0.extend(texts.into_iter().map(|text| kind.with(text).by_setting()));
    }
}

/// All current and imminent problems of this process, the most severe first.
pub(super) fn of(member: &Member, overview: &OverviewResponse) -> Vec<Problem> {
    let mut found = Problems::default();
    for check in [availability, standby, storage, authentication, credentials, process, history] {
        check(member, overview, &mut found);
    }
    // `unrestored` reports that the cluster has started empty, although there are older backups. `is_own`
    // means that those backups are known to be this cluster's.
    if let Some(older) = member.scheduled_backups.unrestored() {
        found.add(if older.is_own { Kind::BackupNotRestored } else { Kind::OlderBackups }, Some(older.text));
    }
    // `forecast` returns a warning if `--restore-if-empty` would not bring the cluster back.
    found.add(Kind::RestoreWouldFail, member.scheduled_backups.forecast(member));
    found.0.extend(server::backup_problems(member));
    if let Some(other) = controllers::RepairHost::repairs(member).other_member_list() {
        // While the member lists differ, a member whose data differ from the rest may be the correct one.
        // Replacing a member is then unsafe, so the advice to do so is removed from the problems found so
        // far.
        problems::advise_no_replacement(&mut found.0);
        let fact = format!(
            "Member {other} and this member have different member lists, so they may disagree about the quorum."
        );
        found.0.push(Kind::MemberListsDiffer.advise(fact));
    }
    found.0.sort_by_key(Problem::rank);
    found.0
}

/// The problems that concern only this replica, and that the members cannot see.
pub(super) fn of_replica(member: &Member, overview: &OverviewResponse) -> Vec<Problem> {
    let mut found = Problems::default();
    for check in [standby, storage, process] {
        check(member, overview, &mut found);
    }
    found.0
}

fn standby(member: &Member, _: &OverviewResponse, found: &mut Problems) {
    found.0.extend(server::standby_advice(member));
    found.add(Kind::StandbyUnusable, server::standby::mistakes(member));
}

fn availability(member: &Member, overview: &OverviewResponse, found: &mut Problems) {
    found.0.extend(overview.fence.as_ref().map(about_fence));
    if let Some(obstacle) = server::replica_lag_reason(member) {
        let served = if member.gate().is_closed() { "No keys" } else { "Only serializable reads" };
        found.add(Kind::ReplicaBehind, [format!("{served} are served, because {obstacle}.")]);
    } else if overview.leader == 0 {
        found.0.push(Kind::NoLeader.advise("There is no leader, so nothing can be written."));
    }
    found.add(Kind::VoteWithheld, server::withheld_vote_reason(member));
    found.0.extend(overview.alarms.iter().filter_map(|alarm| about_alarm(member, alarm)));
    if !member.alarms().corrupt() {
        found.0.extend(about_consistency(member));
    }
    for peer in &overview.peers {
        let name = name(member, peer.id);
        let secret = peer.lacks_secret.then(|| {
            Kind::SecretDiffers.advise(format!("Member {name} lacks this member's cluster secret."))
        });
        found
            .0
            .extend(secret.into_iter().chain(about_peer(member, overview, peer)).map(|one| one.about(&name)));
    }
    if !overview.is_replica {
        let members = member.cluster().members.len();
        found.add(Kind::MachinesMissing, about_missing_machines(members, member.config().duties.join.len()));
        if members > 1 && member.config().duties.has_force_flag() {
            let fact = "This member runs with --force-new-cluster, which can remove the other members \
                        from the cluster at a restart while they are down.";
            found.0.push(Kind::ForceFlagSet.advise(fact));
        }
        found.0.extend(member.recent.repeated_elections(members, member.now()));
    }
}

fn storage(member: &Member, overview: &OverviewResponse, found: &mut Problems) {
    if let Some(damage) = member.damage() {
        let text =
            format!("This member's data are damaged. {} The damage: {damage}", server::damage_advice(member));
        found.0.push(Kind::DataDamaged.with(text).about(&overview.name));
    }
    found.add(Kind::Repair, server::repair_advice(member));
    found.add(Kind::NoVolume, &member.config().volume_warning);
    found.add(Kind::DataElsewhere, &member.config().directory_warning);
    if let Some(seconds) = member.disk_silence().map(|silent| silent.as_secs()) {
        let text = format!(
            "The disk of the WAL has not responded for {seconds} s. Check the disk, or stop this member."
        );
        found.add(Kind::DiskStalled, [text]);
    }
    found.0.extend(member.recent.slow_disk(member.now()));
    found.0.extend(quota::nearly_reached(member));
    if crate::maintenance::is_still_compressed(member) {
        let what = "Compression is off, but the database is still compressed.";
        let remedy = "To decompress it, run `cairn ctl defrag --command-timeout 1h`. To keep it \
                      compressed, set --compression zstd again.";
        found.add(Kind::StillCompressed, [format!("{what} {remedy}")]);
    }
    // The size of the copy that a defragmentation would write. A quarter is added below as a margin.
    let copy = member.backend().file().copy_bytes();
    if let Some((directory, free)) = server::disks_free(member).find(|(_, free)| *free < NEARLY_FULL) {
        let fact = format!("The disk has {} left for --{directory}-dir.", binary_size(free));
        found.0.push(Kind::DiskNearlyFull.advise(fact));
    } else if let Some(free) = server::disk_free(member).filter(|free| *free < copy / 4 * 5 + WAL_RESERVE) {
        found.0.push(Kind::DiskSpaceLow.advise(format!(
            "The disk has {} left. That may be too little for the WAL and for the copy of the database \
             that a defragmentation writes.",
            binary_size(free)
        )));
    }
}

fn authentication(member: &Member, _: &OverviewResponse, found: &mut Problems) {
    if let Some(advice) = server::password_advice(member) {
        found.add(Kind::PasswordIgnored, [advice]);
    } else if member.auth().read(|store| !store.is_enabled() && !store.users().is_empty()) {
        let fact = "Users exist, but authentication is off, so every client can read and change everything.";
        found.0.push(Kind::AuthenticationOff.advise(fact));
    }
}

/// Reports a problem if the members need a peer credential, and have none.
fn credentials(member: &Member, _: &OverviewResponse, found: &mut Problems) {
    let settings = &member.config().duties;
    let needs_peers = settings.auto_replace || member.cluster().members.len() > 1;
    if needs_peers && controllers::calls::lacks_credential(member) {
        let lack = match controllers::RepairHost::certificate(member) {
            api::access::Certificate::Client => {
                "the members' certificates could be a client's: one CA signs both, and they are not valid for \
                 servers or name no host"
            }
            _ => "the members have neither a cluster secret nor peer certificates",
        };
        found.0.push(Kind::PeerCredentialMissing.advise(format!(
            "Clients need a credential, but {lack}. Automatic repairs, --join and replicas are refused."
        )));
    }
}

fn process(member: &Member, overview: &OverviewResponse, found: &mut Problems) {
    // `waits` reports background work that keeps failing or is blocked, and recent panics.
    found.0.extend(server::waits(member));
    if member.memory().budget().is_short() {
        let text = "The process has nearly reached its --memory-limit, or exceeds it, so it admits fewer \
                    requests. If this persists, raise the limit.";
        found.add_setting(Kind::MemoryShort, [text]);
    }
    found.0.extend(
        overview.budget.iter().flat_map(super::budget::advice).map(|fact| Kind::Overloaded.advise(fact)),
    );
    found.0.extend(
        overview.certificates.iter().flat_map(|all| problems::of_certificates(all, overview.clock / 1_000)),
    );
    found.0.extend(member.clients.expiring_certificates());
    found
        .0
        .extend(server::unsafe_keys(member.config()).into_iter().map(|why| Kind::KeyUnsafe.with(why + ".")));
    let last_loss = member.config().access_log.as_ref().and_then(|log| *log.counts.last_loss.lock());
    if last_loss.is_some_and(|at| at.elapsed() < LOSS_REPORTED) {
        found.0.push(Kind::AccessLogLosesLines.advise("The access log has recently lost lines."));
    }
    for (job, status) in member.jobs().all() {
        let text = status.skipped.map(|reason| format!("The {job} is skipped: {reason}."));
        found.0.extend(text.map(|text| Kind::JobSkipped.with(text).about(job)));
    }
}

/// Finds the problems of tenants, of kept history and of uncompacted old versions.
fn history(member: &Member, overview: &OverviewResponse, found: &mut Problems) {
    for tenant in &overview.tenants {
        found
            .0
            .extend(about_tenant(tenant).map(|text| Kind::TenantNearlyFull.with(text).about(&tenant.name)));
    }
    let cluster = member.cluster();
    // In an overlap, the `outer` tenant's prefix encloses another tenant's. Each outer tenant is reported
    // only once.
    let mut named = std::collections::BTreeSet::new();
    for overlap in cluster.tenancy.tenants().overlaps().filter(|overlap| named.insert(&overlap.outer.name)) {
        let user = &overlap.outer.user;
        let command = overlap.command();
        let problem =
            Kind::TenantsOverlap.with(format!("The {overlap}, so user {user} gets the keys of both."));
        // The command is put in the text, and not set with `run`. `cairn status` and the console add their
        // own `--user` to a command that is set with `run`, and this command would take that flag for the
        // tenant's user.
        let step = format!("Run `{command}`, after moving any of its keys that lie outside that prefix.");
        found.0.push(problem.instead(step).about(&overlap.outer.name));
    }
    found.add(Kind::TenantShortOfSpace, about_slowed_tenants(&overview.tenants));
    found.add(Kind::TenantShortensHistory, overview.history_warning());
    found.add_setting(Kind::TenantQuotasExceedDatabase, overview.quota_warning());
    if let Some(history) = overview.history.as_ref().filter(|history| history.asked_seconds > history.seconds)
        && !history.shortfall.is_empty()
    {
        found.add(Kind::HistoryNotKept, [format!("--keep-history is not in effect: {}.", history.shortfall)]);
    }
    let sizes = member.store().sizes(&KeyRange::all());
    // Clients have compacted, and the old versions remain only as kept history.
    let is_kept = member.cluster().tenancy.highest_floor() > member.store().compact_revision();
    if member.config().duties.auto_compaction == AutoCompaction::Off
        && !is_kept
        && sizes.old_bytes() > MIN_OLD_BYTES.max(4 * sizes.bytes)
    {
        let problem = Kind::NotCompacted.with(format!(
            "Old versions of keys occupy {}, and the current keys only {}. Compact, or set --auto-compaction-retention.",
            binary_size(sizes.old_bytes()),
            binary_size(sizes.bytes)
        ));
        found
            .0
            .push(problem.by_setting().run(format!("cairn compact {}", member.store().current_revision())));
    }
}

fn about_alarm(member: &Member, alarm: &AlarmMember) -> Option<Problem> {
    let who = name(member, alarm.member_id);
    Some(match alarm.alarm() {
        AlarmType::Nospace => quota::reached(member, &who),
        AlarmType::Corrupt if alarm.member_id == 0 => Kind::DataDiffers.with(
            "Members have different data, and writes are refused. No majority of the members agrees, so \
             the damaged member is unknown. Start all members, and remove no data until the CORRUPT alarm \
             names a member. If the members agree again and the alarm stays, run `cairn alarm disarm`.",
        ),
        AlarmType::Corrupt if !member.cluster().members.contains_key(&alarm.member_id) => {
            about_restored_alarm(
                &who,
                "The cluster has no such member, so the alarm probably came with restored data.",
            )
        }
        AlarmType::Corrupt if member.is_unchanged_since_restore() => about_restored_alarm(
            &who,
            "Nothing was written since the restore, so the alarm may have come with the restored data.",
        ),
        AlarmType::Corrupt => about_diverged_member(member, alarm.member_id, ", and writes are refused"),
        // Cairn's own alarm type is not in etcd's enum, and so decodes as `None`.
        AlarmType::None if alarm.alarm == apply::REPAIR_BLOCKED => Kind::DataDamaged
            .with(format!(
                "Member {who} is damaged, and its repair is blocked or --auto-repair is not set. The \
                 server logs of that member and of the leader have the reason."
            ))
            .about(who),
        AlarmType::None => return None,
    })
}

/// The problem for a CORRUPT alarm that may have come with restored data. No member can determine whether
/// those data are really corrupt, so the operator must check.
fn about_restored_alarm(who: &str, origin: &str) -> Problem {
    Kind::DataDiffers
        .with(format!("Writes are refused because of the alarm CORRUPT of member {who}. {origin}"))
        .instead("Check the data, and run `cairn alarm disarm`. Members raise the alarm again if their data differ.")
        .run("cairn alarm disarm")
}

/// The differences between members' data that this member has found, for the time in which no CORRUPT alarm
/// is raised.
fn about_consistency(member: &Member) -> Vec<Problem> {
    let consistency_status = controllers::corruption::consistency_status(member);
    if consistency_status.is_diverged {
        return vec![about_diverged_member(member, member.id(), ", so it serves no keys")];
    }
    // A difference is confirmed if a majority of the voters has the same data, so that the member `id` is the
    // damaged one.
    let about = |id: &u64| match consistency_status.is_confirmed {
        true => about_diverged_member(member, *id, ""),
        false => {
            let own = name(member, member.id());
            let other = name(member, *id);
            // The names are sorted, so that both members report the same text.
            let one = (&own).min(&other);
            let other = (&own).max(&other);
            Kind::DataDiffers
                .with(format!(
                    "Members {one} and {other} have different data, and no majority shows which one is damaged."
                ))
                .instead(
                    "Start all members, remove no data, and follow 'Without a majority' in \
                     docs/reference/corruption.md.",
                )
        }
    };
    consistency_status.differing.iter().map(about).collect()
}

/// The problem for the member `id`, whose data have diverged from the majority's. Removing that member loses
/// nothing, but would prevent its automatic repair, so the advice depends on `--auto-repair`.
fn about_diverged_member(member: &Member, id: u64, consequence: &str) -> Problem {
    let fact = format!("Member {} has different data from the other members{consequence}.", name(member, id));
    // The command that removes the member, in backticks.
    let removal = controllers::joining::removal(&member.cluster(), id);
    let by_hand = format!("run {removal}, and add the member again with an empty data directory");
    let problem = Kind::DataDiffers.with(fact).about(name(member, id));
    match member.config().duties.auto_repair {
        true => problem.instead(format!(
            "If all members have --auto-repair, the member repairs itself. Otherwise {by_hand}."
        )),
        false => problem
            .instead(format!("Restart all members with --auto-repair; or {by_hand}."))
            .run(removal.trim_matches('`')),
    }
}

fn about_tenant(tenant: &Tenant) -> Option<String> {
    let name = &tenant.name;
    let quota = binary_size(tenant.quota.unsigned_abs());
    let consequence = match tenant.bytes >= tenant.quota {
        true => "The tenant is full, so its new keys are refused.",
        false => "New keys that would exceed the quota are refused.",
    };
    (tenant.percent() >= WARN_PERCENT).then(|| {
        format!(
            "Tenant {name} has used {}% of its quota of {quota}. {consequence} Delete keys, or run `cairn \
             tenant set {name} --quota SIZE`.",
            tenant.percent()
        )
    })
}

fn about_slowed_tenants(tenants: &[Tenant]) -> Option<String> {
    let slowed: Vec<&Tenant> = tenants.iter().filter(|tenant| tenant.is_short_of_space).collect();
    let name = &slowed.iter().max_by_key(|tenant| tenant.old_bytes)?.name;
    let others = if slowed.len() > 1 { " and others" } else { "" };
    Some(format!(
        "The database is nearly full, so large writes of tenant {name}{others} are slowed or refused until \
         a compaction makes room. `cairn top` shows which clients write the most."
    ))
}

fn about_fence(Fence { replica_name: name, is_final, is_failover, .. }: &Fence) -> Problem {
    match is_final {
        true => Kind::Fenced
            .with(format!(
                "The promoted replica {name} has replaced this cluster, which will never accept writes again."
            ))
            .instead(
                "The members and replicas will follow that replica as soon as it serves clients. If that \
                 replica is stopped, start it.",
            )
            .run("cairn status"),
        false if *is_failover => Kind::Fenced
            .with(format!(
                "The promoted standby {name} has replaced this cluster in a failover. This cluster serves \
                 no keys, and may have writes that {name} lacks."
            ))
            .instead(
                "Point the clients at the new cluster, and follow 'Recover from a lost region' in \
                 docs/replicas.md. To use this cluster instead, stop the new one, and run `cairn replica \
                 promote --revert` here.",
            )
            .run("cairn status"),
        false => Kind::Fenced.with(format!(
            "Writes are refused for the promotion of replica {name}. Finish the promotion with `cairn \
             replica promote --planned` at that replica, or cancel it with `cairn replica promote --revert`."
        )),
    }
}

/// Warns if `--join` lists more machines than there are members. Machines that never joined are in no member
/// list, so no other check notices them. With three or more members there is no warning: the cluster may have
/// shrunk on purpose, and kept its flags.
fn about_missing_machines(members: usize, machines: usize) -> Option<String> {
    let state = match members {
        1 => "This is the only member",
        2 => "Two members tolerate no failure",
        _ => return None,
    };
    (machines > members).then(|| {
        format!(
            "{state}, but --join names {machines} machines. Start the other machines, or read in their \
             server logs why they have not joined. If you have removed them, delete them from --join \
             (`cairn init --remove HOST`)."
        )
    })
}

fn about_peer(member: &Member, overview: &OverviewResponse, peer: &Peer) -> Option<Problem> {
    let who = name(member, peer.id);
    if !peer.is_connected {
        let error =
            member.peers().dial_failure(peer.id).map(|error| format!(" ({error})")).unwrap_or_default();
        let urls = member.cluster().members.get(&peer.id)?.peer_urls.join(",");
        // A removal is suggested only while there is a leader, because it needs a quorum.
        let removal = match overview.leader {
            0 => String::new(),
            _ => format!(
                " If it is gone for good, run {}, so that a new machine can join. If you set up the \
                 cluster with `cairn init`, run `cairn init --remove HOST` and `cairn apply` instead.",
                controllers::joining::removal(&member.cluster(), peer.id)
            ),
        };
        return Some(Kind::MemberDisconnected.with(format!(
            "Member {who} is not connected: it does not run, or cannot be reached{error}. Start it, or make it reachable at its peer URL {urls}.{removal}"
        )));
    }
    if member.has_bad_link(peer.id) {
        let own = name(member, member.id());
        let one = (&own).min(&who);
        let other = (&own).max(&who);
        return Some(Kind::BadLink.with(format!(
            "The link between {one} and {other} loses packets or stalls. Check the network between them, its MTU, and the load of both machines."
        )));
    }
    let behind = overview.committed_index.saturating_sub(peer.matched_index);
    (peer.matched_index > 0 && behind > MAX_LAG).then(|| {
        Kind::MemberBehind.advise(format!("Member {who} is {behind} Raft log entries behind the leader."))
    })
}

/// The name of a member, or its ID if it has never started or is unknown.
fn name(member: &Member, id: u64) -> String {
    match member.cluster().members.get(&id).map(|member| member.name.as_str()) {
        None | Some("") => format!("{id:x}"),
        Some(name) => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::about_missing_machines;

    #[test]
    fn machines_are_missed_until_the_cluster_tolerates_a_failure() {
        let beginning = |members, machines| Some(about_missing_machines(members, machines)?[..11].to_owned());
        assert_eq!(beginning(1, 3).as_deref(), Some("This is the"));
        assert_eq!(beginning(2, 3).as_deref(), Some("Two members"));
        for (members, machines) in [(1, 0), (1, 1), (2, 0), (2, 2), (3, 3), (3, 5)] {
            assert_eq!(beginning(members, machines), None, "{members} of {machines}");
        }
    }
}
