//! The files that give a data directory its role.
//!
//! | file in `member/` | meaning |
//! |---|---|
//! | `replica` | the directory is a replica's, or was one: [`Record`] |
//! | `replica-current-at` | when the replica was last known to be current |
//! | `replica-rival` | another replica has announced its promotion: [`Rival`] |
//! | `former-sources` | the `--replica-of` that is ignored, since the replica has joined its cluster |
//! | `handed-over` | the cluster of this member has handed over to this incarnation, which therefore has all of its data |

use backup::Failover;
use datadir::{DataDir, Error, StateFile};
use duties::start::Role;
use replica::Learned;
use serde::{Deserialize, Serialize};

use super::catch_up::CatchUp;
use crate::config::Config;

pub(super) const UNREADABLE: &str = "this file is damaged, or was written by a later release of Cairn. On a \
    replica, start again with an empty data directory. On a member, including a promoted replica, keep the \
    data: delete only this file, and remove --replica-of";

/// The identity of a replica, and how far it has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(super) id: u64,
    pub(super) cluster_id: u64,
    pub(crate) stage: Stage,
    #[serde(flatten)]
    pub(crate) learned: Learned,
    /// It was a member until its cluster handed over, so it needs no `--replica-of`.
    #[serde(default)]
    pub(crate) was_member: bool,
    /// Its data differ from those of this incarnation, and must be fetched again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) differs_from: Option<u64>,
    /// The incarnation that it followed when it first had `--join`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) first_incarnation: Option<u64>,
}

/// The stages, in their order. A start continues `Fetched` and `Promoting` to the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The store has the state, and the WAL must be replaced.
    Fetched,
    /// The replica follows. It has asked the fence with this number to hand over to this incarnation, if `claim` is set.
    Following { claim: Option<(u64, u64)> },
    /// It becomes a member of `incarnation`. It had not been current for `age` seconds.
    Promoting {
        #[serde(rename = "life")]
        incarnation: u64,
        age: i64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failover: Option<Failover>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        catch_up: Option<CatchUp>,
    },
    /// It is a member. `sources` was its `--replica-of`.
    Promoted { sources: Vec<String>, is_planned: bool, last_revision: i64, first_revision: i64, age: i64 },
}

/// A replica that was about to be promoted from `incarnation` without a fence.
#[derive(Serialize, Deserialize)]
pub(super) struct Rival {
    #[serde(rename = "life")]
    pub(super) incarnation: u64,
    pub(super) id: u64,
    pub(super) name: String,
}

impl Rival {
    /// The rival in this incarnation, if one is noted.
    pub(super) fn read(config: &Config, incarnation: u64) -> Result<Option<Rival>, Error> {
        let rival = config.dir().read::<Rival>(StateFile::ReplicaRival)?;
        Ok(rival.filter(|rival| rival.incarnation == incarnation))
    }

    pub(super) fn write(&self, config: &Config) -> Result<(), Error> {
        config.dir().write(StateFile::ReplicaRival, self)
    }

    /// If this fails, a promotion needs `--force`.
    pub(super) fn forget(config: &Config) {
        let _ = config.dir().remove(StateFile::ReplicaRival);
    }
}

impl Record {
    /// The record of a new replica, whose store is complete.
    pub(super) fn new(id: u64, cluster_id: u64) -> Record {
        Record {
            id,
            cluster_id,
            stage: Stage::Fetched,
            learned: Learned::default(),
            was_member: false,
            differs_from: None,
            first_incarnation: None,
        }
    }

    /// The record that makes a replica of a member.
    pub(super) fn of_former_member(cluster_id: u64, sources: Vec<String>) -> Record {
        Record {
            learned: Learned::of_members(sources),
            was_member: true,
            ..Record::new(super::random_id(), cluster_id)
        }
    }

    pub(crate) fn role(&self) -> Role {
        match self.stage {
            Stage::Promoting { .. } => Role::Promoting,
            Stage::Promoted { .. } => Role::Promoted,
            _ if self.differs_from.is_some() => Role::Diverged,
            Stage::Fetched => Role::Fetched,
            Stage::Following { .. } => Role::Following,
        }
    }

    /// None if there is none.
    pub(crate) fn read(config: &Config) -> Result<Option<Record>, Error> {
        config.dir().read(StateFile::Replica)
    }

    pub(super) fn write(&self, dir: &DataDir) -> Result<(), Error> {
        dir.write(StateFile::Replica, self)
    }
}

pub(super) fn write_successor(config: &Config, incarnation: u64) -> Result<(), Error> {
    config.dir().write(StateFile::HandedOver, &incarnation)
}

/// The seconds since the noted time at which the replica was current.
pub(super) fn read_age(config: &Config) -> Result<Option<i64>, Error> {
    let noted = config.dir().read(StateFile::ReplicaCurrentAt)?;
    Ok(noted.and_then(|time| backup::unix_time().checked_sub(time)).filter(|age| *age >= 0))
}

/// `time` is in seconds since 1970.
pub(super) fn write_current_at(config: &Config, time: i64) -> Result<(), Error> {
    config.dir().write(StateFile::ReplicaCurrentAt, &time)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn records_of_the_first_release_are_read_and_damage_is_found() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataDir::new(temporary.path(), None);
        dir.create().unwrap();
        let decode = |bytes: &[u8]| {
            std::fs::write(dir.path(StateFile::Replica), bytes).unwrap();
            dir.read::<Record>(StateFile::Replica).ok().flatten()
        };
        let promoted = Stage::Promoted {
            sources: vec!["u".into()],
            is_planned: true,
            last_revision: 5,
            first_revision: 5,
            age: 0,
        };
        for (json, stage) in [
            (r#""Fetched""#, Stage::Fetched),
            (r#"{"Following":{"claim":[0,9]}}"#, Stage::Following { claim: Some((0, 9)) }),
            (
                r#"{"Promoting":{"life":9,"age":-1}}"#,
                Stage::Promoting { incarnation: 9, age: -1, failover: None, catch_up: None },
            ),
            (
                r#"{"Promoted":{"sources":["u"],"is_planned":true,"last_revision":5,"first_revision":5,"age":0}}"#,
                promoted,
            ),
        ] {
            let json = format!(r#"{{"id":1,"cluster_id":2,"stage":{json}}}"#);
            let file = format!("{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes()));
            assert_eq!(decode(file.as_bytes()), Some(Record { stage, ..Record::new(1, 2) }));
            assert_eq!(decode(file.replacen('1', "3", 1).as_bytes()), None);
        }
    }
}
