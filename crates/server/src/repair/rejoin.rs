//! A repair while no member runs in this process: before the start, and after a failure.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use joining::{Condition, Grant, Network as _, Probe, RepairError, RepairRequest};
use peer::client::Credentials;
use tls::Listener;

use super::record::{Record, Repair, Stage};
use super::set_aside;
use crate::bootstrap;
use crate::calls::members;
use crate::calls::repair::ask_earlier_release;
use crate::config::{ClusterState, Config};
use crate::joining::{InitialCluster, Sockets, by_name};

/// How long a damaged member asks for its repair before it tries to start with its data, which a quorum may need.
const ASK_FOR: Duration = Duration::from_secs(5);

/// Free bytes that are left on the disk beside old and new data.
const RESERVE: u64 = 128 << 20;

/// Records that the member is damaged, so that the next start of the process asks for the repair. Returns false if the member
/// must not be repaired; the leader has then been asked to raise the alarm.
pub fn begin_repair(config: &Config, damage: &str) -> bool {
    if !config.auto_repair || config.force_new_cluster {
        return false;
    }
    if Record::read(&config.data_dir).member == 0
        && let Err(error) = recover_record(config)
    {
        log_refusal(damage, &error);
        return false;
    }
    let Err(obstacle) = record_damage(config, damage) else { return true };
    log_refusal(damage, &obstacle);
    let record = Record::read(&config.data_dir);
    let request = record.request(0, Some(obstacle));
    // The process exits whatever the response is.
    let _ =
        members::wait(joining::request_repair(record.cluster, &record.others, &request, &sockets(config)));
    false
}

/// Writes `repair.json` if it is lost or was never written, from the member list of a peer that the flags name. This member
/// is the one with its peer URLs, or else with its name. The leader checks later that this process listens there.
fn recover_record(config: &Config) -> Result<(), String> {
    let urls = config.join.iter().chain(config.initial_cluster.values().flatten());
    let network = sockets(config);
    let probes = join_all(urls.filter(|url| !config.peer_urls.contains(url)).map(|url| network.probe(url)));
    let find = |probe: Probe| {
        let Probe::Member(known) = probe else { return None };
        let started = || known.members.iter().filter(|member| !member.client_urls.is_empty());
        let own = started().find(|own| own.peer_urls.iter().any(|url| config.peer_urls.contains(url)));
        let own = own.or_else(|| started().find(|own| own.name == config.name))?;
        Some(Record::of(known.cluster_id, own, &known.members))
    };
    let Some(found) = members::wait(probes).into_iter().flatten().find_map(find) else { return Ok(()) };
    bootstrap::make_data_dir(&config.data_dir).map_err(|error| error.to_string())?;
    Record::update(&config.data_dir, |record| *record = found)
}

/// Writes the beginning of a repair to `repair.json`, unless it is there.
///
/// # Errors
/// The reason why the member must not be repaired.
pub(super) fn record_damage(config: &Config, damage: &str) -> Result<(), String> {
    let (now, record) = (backup::unix_time(), Record::read(&config.data_dir));
    if record.in_stage(Stage::Leaving).is_some() {
        return Ok(());
    }
    if let Some(obstacle) = record.obstacle(now, config.secret.is_set()).or_else(|| lacks_room(config)) {
        return Err(obstacle);
    }
    let (damage, former) = (damage.to_owned(), record.member);
    let last = Repair { since: now, damage, former, stage: Stage::Leaving, gets_vote: Some(false) };
    Record::update(&config.data_dir, |record| record.last = Some(last.clone()))?;
    tracing::warn!(
        "local-member-id" = format!("{former:x}"),
        damage = last.damage,
        "the member repairs itself: it asks the leader to replace it with a member without the damaged data"
    );
    Ok(())
}

pub(super) fn log_refusal(damage: &str, reason: &str) {
    tracing::error!(damage, reason, "the member is damaged, and does not repair itself");
}

pub(super) fn log_waiting(reason: &str) {
    tracing::warn!(reason, "waiting until the cluster takes this member back");
}

pub(super) fn sockets(config: &Config) -> Sockets<'_> {
    Sockets(Credentials { tls: &config.peer_tls, secret: Some(&config.secret) })
}

pub(super) fn lacks_room(config: &Config) -> Option<String> {
    free_space(&config.data_dir).and_then(|free| room_refusal(set_aside::size(&config.backend_path()), free))
}

/// A snapshot is received beside the store that is made of it, and the old data stay.
fn room_refusal(store: u64, free: u64) -> Option<String> {
    let needed = 2 * store + RESERVE;
    (free < needed).then(|| {
        format!("its disk has {free} free bytes, and new data beside the old ones may take {needed}; nothing is removed")
    })
}

fn free_space(dir: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// True if a start has to begin with [`rejoin`].
pub fn is_repairing(config: &Config) -> bool {
    let last = Record::read(&config.data_dir).last.filter(|_| !config.force_new_cluster);
    last.is_some_and(|last| match last.stage {
        Stage::Leaving => config.auto_repair || set_aside::has_begun(config, &last.file_time()),
        Stage::Joining => !config.holds_member(),
        Stage::Done => false,
    })
}

/// Asks the leader for the repair, and sets the damaged data aside once it is granted. Meanwhile it answers on `listeners`, the
/// peer ports: the leader checks who has the member's address, and liveness probes connect there.
///
/// Returns the flags of a first start as `name`. Returns none if the repair is blocked and the data are in place: the member
/// then starts with them, and goes on asking.
///
/// # Errors
/// The member was removed for good, or its files cannot be changed.
pub async fn rejoin(
    config: &Config,
    name: &str,
    listeners: Vec<Listener>,
) -> Result<Option<InitialCluster>, String> {
    let record = Record::read(&config.data_dir);
    let last = record.last.clone().ok_or("repair.json is gone")?;
    let process = getrandom::u64().map_err(|error| format!("no random number: {error}"))?;
    for listener in listeners {
        tokio::spawn(peer::answer_all(listener, apply::to_json(&Condition { process, is_damaged: true })));
    }
    let has_data = config.holds_member() && !set_aside::has_begun(config, &last.file_time());
    let (began, network, mut logged) = (Instant::now(), sockets(config), String::new());
    let (grant, gets_vote) = loop {
        let request = record.request(process, lacks_room(config));
        match ask(&network, &record, &request, name).await {
            Ok((grant, Leader::Current)) => {
                let gets_vote = grant.gets_vote.or(last.gets_vote);
                break (grant, gets_vote);
            }
            Ok((grant, Leader::Earlier)) => break (grant, None),
            Err(RepairError::Removed(reason)) => return Err(reason),
            Err(RepairError::Blocked(reason)) if reason != logged => {
                log_waiting(&reason);
                logged = reason;
            }
            Err(_) => {}
        }
        if has_data && began.elapsed() > ASK_FOR {
            return Ok(None);
        }
        network.pause().await;
    };
    if last.stage == Stage::Leaving {
        let kept = set_aside::set_aside(config, &last.file_time());
        let kept = kept.map_err(|error| format!("cannot set the damaged data aside: {error}"))?;
        tracing::warn!(
            paths = kept.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(","),
            bytes = kept.iter().map(|path| set_aside::size(path)).sum::<u64>(),
            damage = last.damage,
            "set the damaged data aside; remove them when nobody needs them any more"
        );
    }
    let Grant { successor, members, .. } = grant;
    Record::update(&config.data_dir, |record| {
        record.member = successor.id;
        record.last = Some(Repair { stage: Stage::Joining, gets_vote, ..last });
    })?;
    let members = by_name(name, &successor.peer_urls, &members);
    Ok(Some(InitialCluster { state: ClusterState::Existing, members }))
}

/// The release of the leader that has granted a repair.
enum Leader {
    Current,
    /// It keeps no record of repairs in the log.
    Earlier,
}

async fn ask(
    network: &Sockets<'_>,
    record: &Record,
    request: &RepairRequest,
    name: &str,
) -> Result<(Grant, Leader), RepairError> {
    match joining::request_repair(record.cluster, &record.others, request, network).await {
        Ok(grant) => Ok((grant, Leader::Current)),
        Err(RepairError::Blocked(reason)) if request.obstacle.is_none() => {
            let earlier = ask_earlier_release(network, (record.cluster, &record.others), request, name).await;
            earlier.unwrap_or(Err(RepairError::Blocked(reason))).map(|grant| (grant, Leader::Earlier))
        }
        Err(error) => Err(error),
    }
}

/// Checks that `--force-new-cluster` does not make an empty cluster of a member whose data a repair has set aside. `is_empty` is
/// true if the member has no state.
///
/// # Errors
/// What the operator has to do to use those data.
pub(crate) fn check_forced_start(config: &Config, is_empty: bool) -> Result<(), String> {
    let last = Record::read(&config.data_dir).last.filter(|last| last.stage != Stage::Done);
    match last {
        Some(last) if is_empty && set_aside::has_begun(config, &last.file_time()) => Err(format!(
            "--force-new-cluster would begin an empty cluster: a repair has set this member's data aside, and it has received no \
             others yet. Use it on another member; or, to use the damaged data, {} and start again",
            set_aside::how_to_undo(config, &last.file_time())
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_keeps_its_damaged_data_while_the_disk_has_no_room_for_others() {
        for (store, free) in [(0, RESERVE), (1 << 30, (2 << 30) + RESERVE)] {
            assert_eq!(room_refusal(store, free), None);
            let refusal = room_refusal(store, free - 1).unwrap_or_default();
            assert!(refusal.contains("nothing is removed"), "{refusal}");
        }
    }
}
