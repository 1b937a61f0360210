//! The file `repair.json`: how a damaged member finds its cluster, and what has become of its last repair.
//!
//! It is in the data directory, and not among the data: it must be readable when those are not.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use joining::{MIN_VOTERS, RepairRequest};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const FILE: &str = "repair.json";

/// The seconds in which a member repairs itself once at most.
const DAY: i64 = 24 * 60 * 60;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The cluster's id.
    pub(crate) cluster: u64,
    /// The member's id; 0 if the member is not known.
    pub(crate) member: u64,
    pub(crate) peer_urls: Vec<String>,
    /// The peer URLs of all other members.
    pub(crate) others: Vec<String>,
    /// The number of voting members, including one that is being repaired.
    pub(crate) voters: usize,
    /// Whether the member is a learner. Earlier releases do not write it.
    pub(crate) is_learner: bool,
    /// True if users log in, and the members share no secret by which one knows the other.
    pub(crate) closed: bool,
    /// The last repair.
    pub(crate) last: Option<Repair>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repair {
    /// When it began, in seconds since 1970.
    pub(crate) since: i64,
    /// What was damaged.
    pub(crate) damage: String,
    /// The id that the member had.
    pub(crate) former: u64,
    pub(crate) stage: Stage,
    /// Whether the cluster has promised it a vote. None if an earlier release began or granted the repair.
    #[serde(default)]
    pub(crate) gets_vote: Option<bool>,
}

impl Repair {
    /// When it began, as the names of files have it.
    pub(crate) fn file_time(&self) -> String {
        backup::time_text(self.since).replace(':', "")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    /// The damaged data are in their place, or some of them are.
    Leaving,
    /// They are set aside, and the member is a learner without them.
    Joining,
    /// The member has its former role.
    Done,
}

impl Record {
    /// The record of the member `own` among `members`, without a repair.
    pub(crate) fn of<'a>(
        cluster: u64,
        own: &apply::Member,
        members: impl IntoIterator<Item = &'a apply::Member> + Clone,
    ) -> Record {
        let others = members.clone().into_iter().filter(|other| other.id != own.id);
        Record {
            cluster,
            member: own.id,
            peer_urls: own.peer_urls.clone(),
            others: others.flat_map(|other| other.peer_urls.iter().cloned()).collect(),
            voters: members.into_iter().filter(|member| !member.is_learner).count(),
            is_learner: own.is_learner,
            ..Record::default()
        }
    }

    /// Reads the record; an empty one if there is none, or if it is damaged too.
    pub(crate) fn read(data_dir: &Path) -> Record {
        let bytes = std::fs::read(data_dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Changes the file, durably.
    ///
    /// # Errors
    /// It cannot be written.
    pub(crate) fn update(data_dir: &Path, change: impl FnOnce(&mut Record)) -> Result<(), String> {
        // The main thread writes it when the member fails, while the member's tasks still run.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        let mut record = Record::read(data_dir);
        change(&mut record);
        record.write(data_dir).map_err(|error| format!("cannot write {FILE}: {error}"))
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(FILE);
        let beside: PathBuf = path.with_extension("new");
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&beside)?;
        wal::own_as_directory(&file, &beside);
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        std::fs::rename(&beside, &path)?;
        File::open(data_dir)?.sync_all()
    }

    /// The last repair, if it is in this stage.
    pub(crate) fn in_stage(&self, stage: Stage) -> Option<&Repair> {
        self.last.as_ref().filter(|last| last.stage == stage)
    }

    /// The request for a repair, from the process with this random number.
    pub(crate) fn request(&self, process: u64, obstacle: Option<String>) -> RepairRequest {
        RepairRequest {
            member: self.member,
            peer_urls: self.peer_urls.clone(),
            process: Some(process),
            obstacle,
        }
    }

    /// True if the member, which has returned as a learner to a cluster with so many voters, was a voter.
    pub(crate) fn is_owed_vote(&self, voters: usize) -> bool {
        let promised = self.last.as_ref().and_then(|last| last.gets_vote);
        // Earlier releases keep no role, but a voter is missing if it was one.
        promised.unwrap_or(!self.is_learner && voters < self.voters)
    }

    /// Why the member does not ask for a repair now. These checks can only prevent one: the leader decides.
    pub(crate) fn obstacle(&self, now: i64, has_secret: bool) -> Option<String> {
        if self.member == 0 {
            return Some(
                "it does not know its cluster, and no member that --join or --initial-cluster names responds and lists it; \
                 start it again when they run"
                    .to_owned(),
            );
        }
        if self.voters < MIN_VOTERS && !self.is_learner {
            return Some(joining::too_few_voters(self.voters));
        }
        if self.closed && !has_secret {
            return Some(
                "authentication is on, so members know each other by a secret that all share: give them the same \
                 ETCD_CLUSTER_SECRET"
                    .to_owned(),
            );
        }
        // A clock that was put back makes a repair later, never earlier.
        let last = self.last.as_ref().filter(|last| now.saturating_sub(last.since) < DAY)?;
        Some(format!(
            "it has done so at {}, and does so once in a day at most: the disk may be failing, or the majority may be \
             wrong ({})",
            backup::time_text(last.since),
            last.damage
        ))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn record(voters: usize) -> Record {
        Record { cluster: 1, member: 2, voters, ..Record::default() }
    }

    #[test]
    fn a_member_repairs_itself_once_a_day_and_never_beside_a_single_other_one() {
        let refused = |record: &Record, now| record.obstacle(now, false).unwrap_or_default();
        assert_eq!(record(3).obstacle(0, false), None);
        assert!(refused(&Record::default(), 0).contains("does not know its cluster"));
        for voters in [1, 2] {
            assert!(refused(&record(voters), 0).contains("too few"));
        }
        assert!(refused(&Record { closed: true, ..record(3) }, 0).contains("ETCD_CLUSTER_SECRET"));
        assert_eq!(Record { closed: true, ..record(3) }.obstacle(0, true), None, "it has the secret by now");
        let last = Repair {
            since: 1_000_000,
            damage: "x".to_owned(),
            former: 9,
            stage: Stage::Done,
            gets_vote: None,
        };
        let again = Record { last: Some(last), ..record(3) };
        for now in [0, 1_000_000, 1_000_000 + DAY - 1] {
            assert!(refused(&again, now).contains("once in a day"), "{now}");
        }
        assert_eq!(again.obstacle(1_000_000 + DAY, false), None);
    }

    #[test]
    fn the_files_of_fbcf692_are_understood() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/repair-fbcf692");
        for (name, stage) in [("leaving", Stage::Leaving), ("joining", Stage::Joining), ("done", Stage::Done)]
        {
            let record = Record::read(&fixtures.join(name));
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
        assert_eq!(Record::read(directory.path()), Record::default());
        record(3).write(directory.path()).unwrap();
        assert_eq!(Record::read(directory.path()), record(3));
        std::fs::write(directory.path().join(FILE), "{").unwrap();
        assert_eq!(Record::read(directory.path()), Record::default());
    }
}
