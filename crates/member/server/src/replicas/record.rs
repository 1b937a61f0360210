//! The files that give a data directory its role. Each is JSON, and a line with its checksum.
//!
//! | file in `member/` | meaning |
//! |---|---|
//! | `replica` | the directory is a replica's, or was one: [`Record`] |
//! | `replica-current-at` | when the replica was last known to be current |
//! | `replica-rival` | another replica has announced its promotion: [`Rival`] |
//! | `handed-over` | the cluster of this member has handed over to this life, which therefore has all of its data |

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// The name of a [`Record`].
pub(super) const FILE: &str = "replica";

const UNREADABLE: &str = "the file is damaged, or a later release has written it. A replica needs an empty data directory then. A \
    member, also a promoted replica, has data of its own: delete only this file, and remove --replica-of";

/// The identity of a replica, and how far it has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: u64,
    pub(super) cluster_id: u64,
    pub(super) stage: Stage,
}

/// The stages, in their order. A start continues `Fetched` and `Promoting` to the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// The store has the first snapshot, and the WAL may be missing.
    Fetched,
    /// The replica follows. It has asked the fence with this number to hand over to this life, if `claim` is set.
    Following { claim: Option<(u64, u64)> },
    /// It becomes a member of the life `life`. It had not been current for `age` seconds.
    Promoting { life: u64, age: i64 },
    /// It is a member. `sources` was its `--replica-of`.
    Promoted { sources: Vec<String>, is_planned: bool, last_revision: i64, first_revision: i64, age: i64 },
}

/// A replica that was about to be promoted from the life `life` without a fence.
#[derive(Serialize, Deserialize)]
pub(super) struct Rival {
    pub(super) life: u64,
    pub(super) id: u64,
    pub(super) name: String,
}

impl Rival {
    /// The rival in this life, if one is noted.
    pub(super) fn read(config: &Config, life: u64) -> Option<Rival> {
        read::<Rival>(&Rival::path(config)).ok()?.filter(|rival| rival.life == life)
    }

    pub(super) fn write(&self, config: &Config) -> io::Result<()> {
        replace(&Rival::path(config), self, true)
    }

    /// If this fails, a promotion needs `--force`.
    pub(super) fn forget(config: &Config) {
        let _ = fs::remove_file(Rival::path(config));
    }

    fn path(config: &Config) -> PathBuf {
        member_dir(config).join("replica-rival")
    }
}

pub(super) fn member_dir(config: &Config) -> PathBuf {
    config.data_dir.join("member")
}

fn encode(value: &impl Serialize) -> io::Result<String> {
    let json = serde_json::to_string(value)?;
    Ok(format!("{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes())))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (json, checksum) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
    serde_json::from_str(json)
        .ok()
        .filter(|_| checksum == format!("{:08x}\n", crc32c::crc32c(json.as_bytes())))
}

/// None if the file does not exist.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        bytes => decode(&bytes?).map(Some).ok_or_else(|| io::Error::other(UNREADABLE)),
    }
}

/// Replaces a file atomically, and with `is_synced` durably.
fn replace(path: &Path, value: &impl Serialize, is_synced: bool) -> io::Result<()> {
    let beside = path.with_extension("new");
    let mut file = File::create(&beside)?;
    wal::own_as_directory(&file, &beside);
    let sync = |file: &File| if is_synced { platform::sync_all(file) } else { Ok(()) };
    let written = file.write_all(encode(value)?.as_bytes()).and_then(|()| sync(&file));
    written.inspect_err(|_| drop(fs::remove_file(&beside)))?;
    fs::rename(&beside, path)?;
    path.parent().map_or(Ok(()), |dir| sync(&File::open(dir)?))
}

impl Record {
    pub(super) fn write(&self, member_dir: &Path) -> io::Result<()> {
        replace(&member_dir.join(FILE), self, true)
    }
}

pub(super) fn successor_path(config: &Config) -> PathBuf {
    member_dir(config).join("handed-over")
}

pub(super) fn write_successor(config: &Config, life: u64) -> io::Result<()> {
    replace(&successor_path(config), &life, true)
}

fn current_at_path(config: &Config) -> PathBuf {
    member_dir(config).join("replica-current-at")
}

/// The seconds since the noted time at which the replica was current.
pub(super) fn read_age(config: &Config) -> Option<i64> {
    backup::unix_time().checked_sub(read(&current_at_path(config)).ok()??).filter(|age| *age >= 0)
}

/// `time` is in seconds since 1970.
pub(super) fn write_current_at(config: &Config, time: i64) -> io::Result<()> {
    replace(&current_at_path(config), &time, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_the_first_release_are_read_and_damage_is_found() {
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
            (r#"{"Promoting":{"life":9,"age":-1}}"#, Stage::Promoting { life: 9, age: -1 }),
            (
                r#"{"Promoted":{"sources":["u"],"is_planned":true,"last_revision":5,"first_revision":5,"age":0}}"#,
                promoted,
            ),
        ] {
            let json = format!(r#"{{"id":1,"cluster_id":2,"stage":{json}}}"#);
            let file = format!("{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes()));
            assert_eq!(decode(file.as_bytes()), Some(Record { id: 1, cluster_id: 2, stage }));
            assert_eq!(decode::<Record>(file.replacen('1', "3", 1).as_bytes()), None);
        }
    }
}
