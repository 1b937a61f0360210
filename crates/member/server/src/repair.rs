//! The file and network operations of an automatic repair, which [`controllers::repair`] directs. They keep
//! the repair's record in `repair.json`, move the damaged data aside, and respond on the peer port while no
//! member runs.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use backend::footprint::{self, Footprint};
use controllers::joining::Condition;
use controllers::repair::RepairFiles;
use controllers::repair::record::{LastRepair, RepairBlocker, RepairRecord, Stage};
use controllers::repair::rejoin::{self, RejoinError};
use datadir::{Data, DataDir, Kept, Replacement};
use parking_lot::Mutex;
use platform::SpaceGuard;
use tls::Listener;

use crate::bootstrap::or_warn;
use crate::calls::members;
use crate::compaction::free_space::{compresses, warn_of_decompression};
use crate::config::{ClusterState, Config};
use crate::controller_host::PeerClient;
use crate::jobs::DISK_RESERVE;
use crate::joining::{InitialCluster, by_name};
use crate::member::Member;

impl RepairFiles for Config {
    fn read_record(&self) -> RepairRecord {
        or_warn(self.dir().state().map(|state| Some(state.operations.repair()))).unwrap_or_default()
    }

    fn update_record(&self, change: impl FnOnce(&mut RepairRecord)) -> io::Result<()> {
        // The lock is needed because the main thread writes the record when the member fails, while the
        // member's tasks still run.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        Ok(self.dir().update(|state| {
            let mut record = state.operations.repair();
            change(&mut record);
            state.operations.set_repair(record);
        })?)
    }

    fn check_replaceable(&self) -> Result<(), RepairBlocker> {
        // The free space at the last trial write, and whether the data fitted. The lock also serializes the
        // main thread and the member's tasks, whose trials use the same path.
        static TRIED: Mutex<Option<(u64, bool)>> = Mutex::new(None);
        let mut tried = TRIED.lock();
        // Tries the first step of `set_aside`, which is undone when `trial` is dropped.
        // `stage` creates the temporary directory that would replace the `member` directory.
        let trial = self.dir().stage(Replacement::Repair("trial".to_owned())).map_err(io::Error::from)?;
        let Some(free) = platform::free_bytes(&self.data_dir) else { return Ok(()) };
        // `store` is the space that a new copy of the database needs. If that figure cannot be read from the
        // damaged file, the file's size is used.
        let path = self.backend_path();
        let store =
            Footprint::read(&path).map_or_else(|| size(&path), |data| data.copy_bytes(compresses(self)));
        let bytes = footprint::with_slack(store);
        if free >= bytes + DISK_RESERVE {
            return Ok(());
        }
        // The data may still fit if the file system compresses, so a trial write decides. A blocked repair
        // checks every few seconds, so the result is reused until the free space changes by a tenth.
        tried.take_if(|(then, _)| then.abs_diff(free) > free / 10);
        let (_, fits) =
            tried.get_or_insert_with(|| (free, write_sample(&path, &trial.dir().database(), bytes).is_ok()));
        if *fits && free >= DISK_RESERVE {
            Ok(())
        } else {
            Err(RepairBlocker::NoRoom(free, bytes + DISK_RESERVE))
        }
    }

    fn has_data(&self) -> bool {
        self.dir().has_wal()
    }

    fn has_begun_to_set_aside(&self, repair: &LastRepair) -> bool {
        self.dir().has_committed(&replacement(repair)).unwrap_or(false)
    }

    fn set_aside(&self, repair: &LastRepair) -> io::Result<()> {
        warn_of_decompression(self, Footprint::read(&self.backend_path()).unwrap_or_default());
        let dir = self.dir();
        let why = replacement(repair);
        // Completes or discards a replacement of the `member` directory that was interrupted.
        dir.recover()?;
        dir.create()?;
        // `Kept` has the paths to which the old files are moved. An interrupted earlier attempt may have
        // moved them already.
        let Kept { member, wal } = match dir.kept(&why) {
            kept if dir.file_system().kind(&kept.member).is_ok() => kept,
            _ => dir.lock().and_then(|_lock| dir.stage(why)?.commit())?,
        };
        let kept: Vec<_> = [member].into_iter().chain(wal).collect();
        tracing::warn!(
            paths = kept.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(","),
            bytes = kept.iter().map(|path| size(path)).sum::<u64>(),
            damage = repair.damage,
            "moved this member's damaged data aside for the repair; delete the listed paths when you no \
             longer need them"
        );
        Ok(())
    }
}

/// Writes `bytes` bytes to the file `to`, by copying the file `from` as often as necessary. Fails before less
/// than [`DISK_RESERVE`] would be free.
fn write_sample(from: &Path, to: &Path, mut bytes: u64) -> io::Result<()> {
    let mut sample = SpaceGuard::leaving(File::create(to)?, DISK_RESERVE);
    while let copied @ 1.. = io::copy(&mut File::open(from)?.take(bytes), &mut sample)? {
        bytes -= copied;
    }
    Ok(())
}

/// Identifies the operation that replaces the `member` directory with an empty one for this repair. The
/// operation is named after the repair's start time.
fn replacement(repair: &LastRepair) -> Replacement {
    Replacement::Repair(crate::bootstrap::file_time(repair.since))
}

/// The bytes that files and directories occupy on the disk.
fn size(path: &Path) -> u64 {
    let own = path.symlink_metadata().map_or(0, |metadata| metadata.blocks() * 512);
    let inside = (!path.is_symlink()).then(|| std::fs::read_dir(path).ok()).flatten();
    own + inside.into_iter().flatten().flatten().map(|entry| size(&entry.path())).sum::<u64>()
}

/// Moves `repair.json` into the `member` directory, if an earlier release has left it outside and no repair
/// is in progress.
pub(crate) fn move_record(config: &Config) {
    // After a failure the record stays at its old path, where it is still found.
    let _ = config.dir().update(datadir::MemberState::tidy_repair_record);
}

/// Instructions for putting back the data that a repair has set aside.
fn how_to_undo(dir: &DataDir, repair: &LastRepair) -> String {
    let Kept { member, wal } = dir.kept(&replacement(repair));
    let log = wal.map(|kept| {
        let wal = dir.wal().display();
        let kept = kept.display();
        format!("replace the files in {wal} with those in {kept}, remove that directory, ")
    });
    format!("{}replace {} with {}", log.unwrap_or_default(), dir.member().display(), member.display())
}

/// Records that the member is damaged, so that the next start of the process requests the repair. Returns
/// false if the member must not be repaired; the leader has then been asked to raise the alarm.
pub(crate) fn begin_repair(config: &Config, damage: &str) -> bool {
    let peers = PeerClient::of(config);
    if config.duties.auto_repair
        && !config.duties.has_force_flag()
        // A member ID of 0 means that the record is lost.
        && config.read_record().member == 0
        && let Err(error) = recover_record(config, &peers)
    {
        rejoin::log_refusal(damage, &error.to_string());
        return false;
    }
    let Err(refusal) = rejoin::begin(config, &config.duties, backup::unix_time(), damage) else {
        return true;
    };
    members::wait(rejoin::report_refusal(config, &peers, refusal));
    false
}

/// Like `begin_repair`, for a member that has failed while it ran. Also returns false if the member is not
/// damaged, or may have the only copy of the data.
pub fn begin_repair_of(member: &Member) -> bool {
    let damage = member.damage().filter(|_| !member.repairs.may_be_only_copy());
    damage.is_some_and(|damage| begin_repair(member.config(), &damage))
}

/// Recreates a lost `repair.json` from the member list of a peer in `--join` or `--initial-cluster`, if one
/// responds.
fn recover_record(config: &Config, peers: &PeerClient<'_>) -> Result<(), Box<dyn std::error::Error>> {
    let urls: Vec<String> =
        config.duties.join.iter().chain(config.duties.initial_cluster.values().flatten()).cloned().collect();
    let Some(found) = members::wait(rejoin::find_record(peers, &config.duties, &urls)).flatten() else {
        return Ok(());
    };
    config.dir().create()?;
    Ok(config.update_record(|record| *record = found).map_err(RepairBlocker::from)?)
}

/// Requests the repair, and sets the damaged data aside once it is granted. Meanwhile it responds on
/// `listeners`, the peer ports: the leader checks which process has the member's address, and liveness probes
/// connect there.
///
/// Returns the cluster that the emptied member must join. Returns None if the repair is blocked and the data
/// are still in place: the member then starts with them, and repeats its request. Also returns None, and
/// abandons the repair, if this machine has no data and another cluster has replaced its cluster.
pub async fn rejoin(
    config: &Config,
    listeners: Vec<Listener>,
) -> Result<Option<InitialCluster>, RejoinError> {
    let name = &config.duties.name;
    let process = crate::run::random();
    for listener in listeners {
        tokio::spawn(peer::respond_to_all(listener, move || {
            apply::to_json(&Condition { process, is_damaged: true })
        }));
    }
    let dir = config.dir();
    let peers = PeerClient::of(config);
    let record = config.read_record();
    let is_empty =
        crate::start::contents(&dir).is_ok_and(|found| matches!(found.data, Data::None | Data::Unused));
    let grant = tokio::select! {
        biased;
        grant = rejoin::rejoin(config, &peers, process) => grant?,
        () = rejoin::wait_until_replaced(&peers, &record, &config.duties, &config.replica_of), if is_empty => {
            tracing::warn!(
                "abandoning the unfinished repair in repair.json, because its cluster has been replaced by \
                 another one; starting as a new machine without data"
            );
            dir.update(|state| state.operations.abandon_repair()).map_err(|error| RejoinError::Record(error.into()))?;
            None
        }
    };
    Ok(grant.map(|grant| InitialCluster {
        state: ClusterState::Existing,
        members: by_name(name, &grant.successor.peer_urls, &grant.members),
    }))
}

/// Checks that `--force-new-cluster` does not make an empty cluster of a member whose data a repair has set
/// aside. `is_empty` is true if the member has no state.
///
/// # Errors
/// The forced cluster would be empty. The message explains how to use the data that were set aside.
pub(crate) fn check_forced_start(config: &Config, is_empty: bool) -> Result<(), String> {
    match config.read_record().last.filter(|last| last.stage != Stage::Done) {
        Some(last) if is_empty && config.has_begun_to_set_aside(&last) => Err(format!(
            "refusing --force-new-cluster, which would start an empty cluster: an unfinished repair has \
             moved this member's damaged data aside, and no new data has arrived yet. Use \
             --force-new-cluster on another member. Or, to use the damaged data, {} and start again",
            how_to_undo(&config.dir(), &last)
        )),
        _ => Ok(()),
    }
}

/// Advice for the operator about the last repair: that it is in progress, or has left data behind.
pub fn repair_advice(member: &Member) -> Option<String> {
    let last = member.repairs.last()?;
    let since = backup::time_text(last.since);
    let kept = member.config().dir().kept(&replacement(&last)).member;
    match last.stage {
        Stage::Leaving => Some(format!(
            "This member's data is damaged. It has been waiting since {since} for its automatic repair to \
             start."
        )),
        Stage::Joining => Some(format!(
            "This member's data was damaged. It has been repairing itself since {since}, by copying the data \
             from the other members."
        )),
        Stage::Done => kept.exists().then(|| {
            format!(
                "This member has repaired itself at {since}: it replaced its damaged data with a copy from \
                 the other members. Check its disk, and delete the damaged data in {} when you no longer \
                 need it.",
                kept.display()
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// When a member fails, its main thread and its repair controller both run this check.
    #[test]
    fn two_threads_find_a_directory_replaceable_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config::new(directory.path().join("data"));
        config.dir().create().unwrap();
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| (0..50).for_each(|_| config.check_replaceable().unwrap()));
            }
        });
    }

    #[test]
    fn the_files_of_fbcf692_are_understood() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/repair-fbcf692");
        for (name, stage) in [("leaving", Stage::Leaving), ("joining", Stage::Joining), ("done", Stage::Done)]
        {
            let record = Config::new(fixtures.join(name)).read_record();
            let last = record.in_stage(stage).unwrap();
            assert!(last.former != 0 && record.cluster != 0 && !last.damage.is_empty(), "{record:?}");
            assert_eq!((record.peer_urls.len(), record.others.len(), record.voters), (1, 2, 3));
            assert_eq!(
                controllers::repair::record::request(&record, 7, None).member == last.former,
                stage != Stage::Done
            );
            assert!(record.is_owed_vote(2), "a voter is missing");
            assert!(!record.is_owed_vote(3), "all voters are there, so it was a learner");
        }
    }

    #[test]
    fn the_files_of_5b93d97e_keep_their_contents_and_move_into_member_unless_a_repair_runs() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/repair-5b93d97e");
        for (name, stays) in [("idle", false), ("leaving", true), ("joining", true), ("done", false)] {
            let directory = tempfile::tempdir().unwrap();
            let config = Config::new(directory.path().to_owned());
            let beside = directory.path().join("repair.json");
            let old = std::fs::read(fixtures.join(name).join("repair.json")).unwrap();
            config.dir().create().unwrap();
            std::fs::write(&beside, &old).unwrap();
            move_record(&config);
            let old: serde_json::Value = serde_json::from_slice(&old).unwrap();
            assert_eq!((serde_json::to_value(config.read_record()).unwrap(), beside.exists()), (old, stays));
        }
    }

    #[test]
    fn the_record_is_beside_member_only_during_a_repair() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config::new(directory.path().to_owned());
        let is_beside = || directory.path().read_dir().unwrap().count() > 1;
        config.dir().create().unwrap();
        for stage in [Stage::Leaving, Stage::Joining, Stage::Done] {
            let last = LastRepair { since: 1, damage: "x".to_owned(), former: 2, stage, gets_vote: None };
            config.update_record(|record| record.last = Some(last.clone())).unwrap();
            assert_eq!((config.read_record().last, is_beside()), (Some(last), stage != Stage::Done));
        }
        std::fs::write(config.dir().member().join("repair.json"), "{").unwrap();
        assert_eq!(config.read_record(), RepairRecord::default(), "a damaged file is no record");
    }
}
