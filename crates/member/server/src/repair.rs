//! The files and sockets of [`duties::repair`]: `repair.json`, the damaged data, and the peer port while no member runs.

mod set_aside;

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;

use duties::DutySettings;
use duties::repair::RepairFiles;
use duties::repair::record::{self, LastRepair, Obstacle, RepairRecord, Stage};
use duties::repair::rejoin::{self, RejoinError};
use joining::Condition;
use parking_lot::Mutex;
use tls::Listener;

use crate::calls::members;
use crate::config::{ClusterState, Config};
use crate::duty_host::PeerClient;
use crate::joining::{InitialCluster, by_name};
use crate::member::Member;

impl RepairFiles for Config {
    fn read_record(&self) -> RepairRecord {
        RepairRecord::decode(&std::fs::read(self.data_dir.join(record::FILE)).unwrap_or_default())
    }

    fn update_record(&self, change: impl FnOnce(&mut RepairRecord)) -> io::Result<()> {
        // The main thread writes it when the member fails, while the member's tasks still run.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        let mut record = self.read_record();
        change(&mut record);
        let path = self.data_dir.join(record::FILE);
        let beside = path.with_extension("new");
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&beside)?;
        wal::own_as_directory(&file, &beside);
        file.write_all(&serde_json::to_vec_pretty(&record)?)?;
        file.sync_all()?;
        std::fs::rename(&beside, &path)?;
        File::open(&self.data_dir)?.sync_all()
    }

    fn check_room(&self) -> Result<(), Obstacle> {
        let Ok(disk) = rustix::fs::statvfs(&self.data_dir) else { return Ok(()) };
        record::check_room(set_aside::size(&self.backend_path()), disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn has_data(&self) -> bool {
        self.holds_member()
    }

    fn has_begun_to_set_aside(&self, repair: &LastRepair) -> bool {
        set_aside::has_begun(self, &repair.file_time())
    }

    fn set_aside(&self, repair: &LastRepair) -> io::Result<()> {
        let kept = set_aside::set_aside(self, &repair.file_time())?;
        tracing::warn!(
            paths = kept.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(","),
            bytes = kept.iter().map(|path| set_aside::size(path)).sum::<u64>(),
            damage = repair.damage,
            "set the damaged data aside; remove them when nobody needs them any more"
        );
        Ok(())
    }
}

/// Records that the member is damaged, so that the next start of the process requests the repair. Returns false if the member
/// must not be repaired; the leader has then been asked to raise the alarm.
pub fn begin_repair(config: &Config, damage: &str) -> bool {
    let (settings, peers) = (config.duty_settings(), PeerClient::new(&config.peer_tls, &config.secret));
    if config.auto_repair
        && !config.force_new_cluster
        && config.read_record().member == 0
        && let Err(error) = recover_record(config, &settings, &peers)
    {
        rejoin::log_refusal(damage, &error.to_string());
        return false;
    }
    let Err(refusal) = rejoin::begin(config, &settings, backup::unix_time(), damage) else { return true };
    members::wait(rejoin::report_refusal(config, &peers, refusal));
    false
}

/// Writes `repair.json` from the member list of a peer that the flags name, if one responds.
fn recover_record(
    config: &Config,
    settings: &DutySettings,
    peers: &PeerClient<'_>,
) -> Result<(), Box<dyn std::error::Error>> {
    let urls: Vec<String> =
        config.join.iter().chain(config.initial_cluster.values().flatten()).cloned().collect();
    let Some(found) = members::wait(rejoin::find_record(peers, settings, &urls)).flatten() else {
        return Ok(());
    };
    crate::bootstrap::make_data_dir(&config.data_dir)?;
    Ok(config.update_record(|record| *record = found).map_err(Obstacle::from)?)
}

/// True if a start has to begin with [`rejoin()`].
pub fn is_repairing(config: &Config) -> bool {
    rejoin::is_repairing(config, &config.duty_settings())
}

/// Requests the repair, and sets the damaged data aside once it is granted. Meanwhile it responds on `listeners`, the peer
/// ports: the leader checks which process has the member's address, and liveness probes connect there.
///
/// Returns the flags of a first start as `name`. Returns none if the repair is blocked and the data are in place: the member
/// then starts with them, and repeats its request.
pub async fn rejoin(
    config: &Config,
    name: &str,
    listeners: Vec<Listener>,
) -> Result<Option<InitialCluster>, RejoinError> {
    let process = crate::run::random();
    for listener in listeners {
        tokio::spawn(peer::answer_all(listener, apply::to_json(&Condition { process, is_damaged: true })));
    }
    let grant =
        rejoin::rejoin(config, &PeerClient::new(&config.peer_tls, &config.secret), name, process).await?;
    Ok(grant.map(|grant| InitialCluster {
        state: ClusterState::Existing,
        members: by_name(name, &grant.successor.peer_urls, &grant.members),
    }))
}

/// Checks that `--force-new-cluster` does not make an empty cluster of a member whose data a repair has set aside. `is_empty` is
/// true if the member has no state.
///
/// # Errors
/// What the operator has to do to use those data.
pub(crate) fn check_forced_start(config: &Config, is_empty: bool) -> Result<(), String> {
    match config.read_record().last.filter(|last| last.stage != Stage::Done) {
        Some(last) if is_empty && config.has_begun_to_set_aside(&last) => Err(format!(
            "--force-new-cluster would begin an empty cluster: a repair has set this member's data aside, and it has received no \
             others yet. Use it on another member; or, to use the damaged data, {} and start again",
            set_aside::how_to_undo(config, &last.file_time())
        )),
        _ => Ok(()),
    }
}

/// Advice for the operator about the last repair: that it is in progress, or has left data behind.
pub fn repair_advice(member: &Member) -> Option<String> {
    let last = member.repairs.last()?;
    let since = backup::time_text(last.since);
    let kept = set_aside::kept(member.config(), &last.file_time());
    match last.stage {
        Stage::Leaving => Some(format!(
            "This member is damaged, and has been waiting for its repair since {since}. Its log has the reason."
        )),
        Stage::Joining => Some(format!(
            "This member repairs itself since {since}: its data were damaged, and it gets those of the others."
        )),
        Stage::Done => kept.exists().then(|| {
            format!(
                "This member has repaired itself at {since}, since its data were damaged. Check its disk, and remove {} when it \
                 is no longer needed.",
                kept.display()
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use super::*;

    #[test]
    fn the_files_of_fbcf692_are_understood() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/repair-fbcf692");
        for (name, stage) in [("leaving", Stage::Leaving), ("joining", Stage::Joining), ("done", Stage::Done)]
        {
            let record = Config::new(fixtures.join(name)).read_record();
            let last = record.in_stage(stage).unwrap();
            assert!(last.former != 0 && record.cluster != 0 && !last.damage.is_empty(), "{record:?}");
            assert_eq!((record.peer_urls.len(), record.others.len(), record.voters), (1, 2, 3));
            assert_eq!(record.request(7, None).member == last.former, stage != Stage::Done);
            assert!(record.is_owed_vote(2), "a voter is missing");
            assert!(!record.is_owed_vote(3), "all voters are there, so it was a learner");
        }
    }

    #[test]
    fn what_is_written_is_read_and_a_damaged_file_is_no_record() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config::new(directory.path().to_owned());
        assert_eq!(config.read_record(), RepairRecord::default());
        config.update_record(|record| record.member = 2).unwrap();
        assert_eq!(config.read_record(), RepairRecord { member: 2, ..RepairRecord::default() });
        std::fs::write(directory.path().join(record::FILE), "{").unwrap();
        assert_eq!(config.read_record(), RepairRecord::default());
    }
}
