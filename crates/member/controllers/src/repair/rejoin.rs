//! A repair while no member runs in this process: before the start, and after a failure.
//!
//! The *record* is the file `repair.json`, with the member's peers and its last repair. That repair is in the
//! stage `Leaving` until the damaged data is set aside, then `Joining`, and finally `Done`.

use std::io;
use std::time::Duration;

use clock::Clock;
use futures_util::future::join_all;

use super::RepairFiles;
use super::record::{self, LastRepair, RepairBlocker, RepairRecord, Stage};
use crate::joining::{Grant, PROBE_INTERVAL, Probe, RepairError};
use crate::{ControllerSettings, Transport};

/// How long a damaged member requests its repair before it tries to start with its damaged data. It does not
/// wait longer, because the cluster may need this member for a quorum.
const REQUEST_FOR: Duration = Duration::from_secs(5);

/// The reason why a process that has found damage exits instead of restarting for a repair.
#[derive(Debug)]
pub enum NotRepaired {
    /// The flags allow no repair.
    Disabled,
    /// The repair is blocked for this reason, which should be reported to the leader.
    Blocked(RepairBlocker),
}

/// The reason why a damaged machine cannot rejoin its cluster.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    /// The member was removed for good, as the leader's text explains.
    #[error("{0}")]
    Removed(String),
    /// The record has no repair any more.
    #[error("cannot continue the repair, because repair.json is missing from the data directory")]
    NoRecord,
    /// The damaged files cannot be renamed.
    #[error("cannot set the damaged data aside: {0}")]
    SetAside(io::Error),
    /// The record cannot be written.
    #[error("{0}")]
    Record(io::Error),
}

/// Records at the time `now` that the member is damaged, so that the next start of the process requests the
/// repair. If this function returns an error, pass the error to [`report_refusal`].
pub fn begin(
    files: &impl RepairFiles,
    settings: &ControllerSettings,
    now: i64,
    damage: &str,
) -> Result<(), NotRepaired> {
    if !settings.auto_repair || settings.has_force_flag() {
        return Err(NotRepaired::Disabled);
    }
    record_damage(files, settings.secret.is_set(), now, damage).map_err(|obstacle| {
        log_refusal(damage, &obstacle.to_string());
        NotRepaired::Blocked(obstacle)
    })
}

/// Rebuilds a repair record that is lost or was never written, from the member list of a peer at one of
/// `urls`. This member is identified by its peer URLs, or else by its name. The leader checks later that this
/// process listens at those URLs.
pub async fn find_record(
    peers: &(impl Transport + Clock),
    settings: &ControllerSettings,
    urls: &[String],
) -> Option<RepairRecord> {
    let mut probes = Vec::new();
    for url in urls {
        if !settings.peer_urls.contains(url) {
            probes.push(crate::joining::probe(peers, url));
        }
    }
    let probes = join_all(probes).await;
    probes.into_iter().find_map(|probe| {
        let Probe::Member(cluster_info) = probe else { return None };
        let started = || cluster_info.members.iter().filter(|member| !member.client_urls.is_empty());
        let own = started().find(|own| own.peer_urls.iter().any(|url| settings.peer_urls.contains(url)));
        let own = own.or_else(|| started().find(|own| own.name == settings.name))?;
        Some(record::of_member(cluster_info.cluster_id, own, &cluster_info.members))
    })
}

/// Asks the leader to raise the alarm for a blocked repair. The process exits whatever the response is.
pub async fn report_refusal(
    files: &impl RepairFiles,
    peers: &(impl Transport + Clock),
    refusal: NotRepaired,
) {
    let NotRepaired::Blocked(obstacle) = refusal else { return };
    let record = files.read_record();
    // The process number is 0, since this process is about to exit, and will not respond to the leader's
    // check.
    let request = record::request(&record, 0, Some(&obstacle));
    let _ = crate::joining::request_repair(record.cluster, &record.others, &request, peers).await;
}

/// Writes the beginning of a repair to the record, unless it is there.
pub(super) fn record_damage(
    files: &impl RepairFiles,
    has_secret: bool,
    now: i64,
    damage: &str,
) -> Result<(), RepairBlocker> {
    let record = files.read_record();
    if record.in_stage(Stage::Leaving).is_some() {
        return Ok(());
    }
    record::check(&record, now, has_secret)?;
    files.check_replaceable()?;
    let former = record.member;
    let last = LastRepair {
        since: now,
        damage: damage.to_owned(),
        former,
        stage: Stage::Leaving,
        // The leader's grant sets the real role.
        gets_vote: Some(false),
    };
    files.update_record(|stored| {
        // If the record cannot be read a second time, `stored` is empty, and a repair based on it would never
        // find its cluster. The record that was checked then takes its place.
        if stored.member == 0 {
            *stored = record;
        }
        stored.last = Some(last);
    })?;
    tracing::warn!(
        "local-member-id" = format!("{former:x}"),
        damage,
        "the member repairs itself: it asks the leader to remove it and to add it again without the damaged data"
    );
    Ok(())
}

/// Logs why a damaged member is not repaired.
pub fn log_refusal(damage: &str, reason: &str) {
    tracing::error!(damage, reason, "the member is damaged, and does not repair itself");
}

pub(super) fn log_waiting(reason: &str) {
    tracing::warn!(reason, "waiting until the cluster takes this member back for its repair");
}

/// True if a start has to begin with [`rejoin`].
pub fn is_repairing(files: &impl RepairFiles, settings: &ControllerSettings) -> bool {
    let last = files.read_record().last.filter(|_| !settings.force_new_cluster);
    last.is_some_and(|last| match last.stage {
        Stage::Leaving => settings.auto_repair || files.has_begun_to_set_aside(&last),
        Stage::Joining => !files.has_data(),
        Stage::Done => false,
    })
}

/// Requests the repair, and sets the damaged data aside once it is granted. Meanwhile the caller must respond
/// to the leader's check at the member's peer URLs, with the process number `process` and the fact that the
/// member is damaged.
///
/// Returns none if the repair is blocked and the data are in place: the member then starts with them, and
/// repeats its request.
pub async fn rejoin(
    files: &impl RepairFiles,
    peers: &(impl Transport + Clock),
    process: u64,
) -> Result<Option<Grant>, RejoinError> {
    let record = files.read_record();
    let last = record.last.clone().ok_or(RejoinError::NoRecord)?;
    let has_data = files.has_data() && !files.has_begun_to_set_aside(&last);
    let began = peers.now();
    let mut logged = String::new();
    // Advice to append to a refusal, for a machine that has no data to start with.
    let way_out = match has_data {
        true => "",
        false => {
            "; if the cluster was restored or created again, remove repair.json from the data directory and start again"
        }
    };
    let grant = loop {
        let request = record::request(&record, process, files.check_replaceable().err().as_ref());
        match crate::joining::request_repair(record.cluster, &record.others, &request, peers).await {
            // If the operator has added the successor, the grant does not say whether it gets a vote. The
            // value in the record then applies.
            Ok(grant) => break Grant { gets_vote: grant.gets_vote.or(last.gets_vote), ..grant },
            Err(RepairError::Removed(reason)) => return Err(RejoinError::Removed(reason + way_out)),
            Err(RepairError::Blocked(reason)) if reason != logged => {
                log_waiting(&format!("{reason}{way_out}"));
                logged = reason;
            }
            Err(_) => {}
        }
        if has_data && peers.now() - began > REQUEST_FOR {
            return Ok(None);
        }
        peers.sleep(PROBE_INTERVAL).await;
    };
    if last.stage == Stage::Leaving {
        files.set_aside(&last).map_err(RejoinError::SetAside)?;
    }
    let joining = LastRepair { stage: Stage::Joining, gets_vote: grant.gets_vote, ..last };
    let recorded =
        files.update_record(|record| (record.member, record.last) = (grant.successor.id, Some(joining)));
    recorded.map_err(RejoinError::Record)?;
    Ok(Some(grant))
}

/// Returns once the cluster of the record has been replaced, as after a restore. A machine without data then
/// has nothing to repair, and starts like any empty one. `sources` are the URLs of `--replica-of`.
pub async fn wait_until_replaced(
    peers: &(impl Transport + Clock),
    record: &RepairRecord,
    settings: &ControllerSettings,
    sources: &[String],
) {
    let is_other = |url: &&String| !settings.peer_urls.contains(url) && !record.peer_urls.contains(url);
    let named = settings.join.iter().chain(sources).chain(settings.initial_cluster.values().flatten());
    let named: Vec<String> = named.filter(is_other).cloned().collect();
    // True if only `--initial-cluster` names the cluster. A new cluster must then list this machine: see
    // `is_replaced`.
    let must_be_listed = settings.join.is_empty() && sources.is_empty();
    loop {
        let former = join_all(record.others.iter().map(|url| crate::joining::probe(peers, url))).await;
        let named = join_all(named.iter().map(|url| crate::joining::probe(peers, url))).await;
        if is_replaced(record.cluster, &former, &named, must_be_listed.then_some(&settings.peer_urls[..])) {
            return;
        }
        peers.sleep(PROBE_INTERVAL).await;
    }
}

/// True if no machine responds for `cluster`, and the machines that the flags name have continued without it.
/// Silence alone proves nothing. `former` and `named` are the probes of the recorded peers and of the flags'
/// addresses. If only `--initial-cluster` names the cluster, `own_urls` has this machine's peer URLs, and the
/// new cluster must list one of them. Otherwise the machine would bootstrap the old cluster again.
fn is_replaced(cluster: u64, former: &[Probe], named: &[Probe], own_urls: Option<&[String]>) -> bool {
    let is_alive = former
        .iter()
        .chain(named)
        .filter_map(Probe::member)
        .any(|cluster_info| cluster_info.cluster_id == cluster);
    let shows_new_cluster = |probe: &Probe| match probe {
        Probe::Member(cluster_info) => own_urls.is_none_or(|own| {
            cluster_info.members.iter().flat_map(|one| &one.peer_urls).any(|url| own.contains(url))
        }),
        // A replica that was a member until its cluster moved to other machines.
        Probe::FormerMember(_) => own_urls.is_none(),
        Probe::Unreachable | Probe::Misaddressed(_) | Probe::Applicant(_) => false,
    };
    // An applicant is a machine without data.
    let are_all_empty = !named.is_empty() && named.iter().all(|probe| matches!(probe, Probe::Applicant(_)));
    !is_alive && (are_all_empty || named.iter().any(shows_new_cluster))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::joining::ClusterInfo;

    /// A record whose file returns an I/O error when a change reads it, so that it counts as missing.
    struct UnreadableInChanges(RefCell<RepairRecord>);

    impl RepairFiles for UnreadableInChanges {
        fn read_record(&self) -> RepairRecord {
            self.0.borrow().clone()
        }

        fn update_record(&self, change: impl FnOnce(&mut RepairRecord)) -> io::Result<()> {
            self.0.take();
            change(&mut self.0.borrow_mut());
            Ok(())
        }

        fn check_replaceable(&self) -> Result<(), RepairBlocker> {
            Ok(())
        }

        fn has_data(&self) -> bool {
            true
        }

        fn has_begun_to_set_aside(&self, _: &LastRepair) -> bool {
            false
        }

        fn set_aside(&self, _: &LastRepair) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_repair_knows_its_cluster_after_a_read_error() {
        let others = vec!["http://m2:2380".to_owned()];
        let record = RepairRecord { cluster: 7, member: 1, others, voters: 3, ..RepairRecord::default() };
        let files = UnreadableInChanges(RefCell::new(record.clone()));
        assert!(record_damage(&files, true, 0, "damage").is_ok());
        let stored = files.read_record();
        assert!(stored.in_stage(Stage::Leaving).is_some());
        assert_eq!(RepairRecord { last: None, ..stored }, record);
    }

    #[test]
    fn a_repair_is_abandoned_only_if_the_cluster_was_replaced() {
        let of = |cluster_id| {
            let members = vec![apply::Member { peer_urls: vec!["listed".to_owned()], ..Default::default() }];
            Probe::Member(ClusterInfo { cluster_id, members })
        };
        for (former, named, place, expected, case) in [
            (of(2), of(2), None, true, "restored on the same machines"),
            (Probe::Unreachable, of(2), None, true, "restored on others"),
            (Probe::Unreachable, Probe::FormerMember(Vec::new()), None, true, "moved"),
            (of(2), of(2), Some("listed"), true, "added to the restored cluster"),
            (of(2), of(2), Some("other"), false, "not added"),
            (Probe::Unreachable, Probe::Unreachable, None, false, "the cluster is down"),
            (of(2), Probe::Unreachable, None, false, "a stranger has a former address"),
            (of(1), of(2), None, false, "the cluster still runs"),
        ] {
            let place = place.map(|url| vec![url.to_owned()]);
            assert_eq!(is_replaced(1, &[former], &[named], place.as_deref()), expected, "{case}");
        }
    }
}
