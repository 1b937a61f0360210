//! Renames the data of a damaged member, so that they are kept as evidence and a new member can begin in their place.
//!
//! ```text
//! DATA/member                    ──▶  DATA/member-damaged-TIME
//! WAL/*.wal (with --wal-dir)     ──▶  WAL/damaged-TIME/*.wal
//! ```
//!
//! Nothing is copied, so this needs no space. A crash leaves some of it undone, and the next call does the rest.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use wal::{Disk as _, RealDisk};

use crate::config::Config;
use crate::membership::shared_secret;

/// Where the data of a repair that began at `time` are kept.
pub(crate) fn kept(config: &Config, time: &str) -> PathBuf {
    config.data_dir.join(format!("member-damaged-{time}"))
}

/// Where the WAL is kept if it is outside the data directory. Its directory may be a volume, which cannot be renamed.
fn kept_log(config: &Config, time: &str) -> Option<PathBuf> {
    let log = config.wal_dir();
    (config.wal_dir.is_some() || log.is_symlink()).then(|| log.join(format!("damaged-{time}")))
}

/// True if some of the data have been set aside, so that the member must not start with the rest.
pub(crate) fn has_begun(config: &Config, time: &str) -> bool {
    kept(config, time).exists() || kept_log(config, time).is_some_and(|log| log.exists())
}

/// Instructions for putting the data back.
pub(crate) fn how_to_undo(config: &Config, time: &str) -> String {
    let member = config.data_dir.join("member");
    let data = format!("replace {} with {}", member.display(), kept(config, time).display());
    match kept_log(config, time) {
        None => data,
        Some(log) => format!(
            "replace the files in {} with those in {}, remove that directory, {data}",
            config.wal_dir().display(),
            log.display()
        ),
    }
}

/// Sets everything aside; `time` is the same in each call for one repair. Returns the new paths.
pub(crate) fn set_aside(config: &Config, time: &str) -> io::Result<Vec<PathBuf>> {
    let (member, log) = (config.data_dir.join("member"), config.wal_dir());
    let kept = kept(config, time);
    let mut all = vec![kept.clone()];
    if let Some(kept_log) = kept_log(config, time) {
        move_files(&log, &kept_log)?;
        all.push(kept_log);
    }
    if member.exists() && !kept.exists() {
        fs::rename(&member, &kept)?;
        File::open(&config.data_dir)?.sync_all()?;
    }
    RealDisk.create_dir(&member)?;
    // What does not belong to the data, but to the place.
    let (link, secret) = (kept.join("wal"), kept.join(shared_secret::NOTE));
    if link.is_symlink() && !log.is_symlink() {
        symlink(fs::read_link(link)?, member.join("wal"))?;
    }
    if secret.exists() {
        fs::write(member.join(shared_secret::NOTE), "")?;
    }
    File::open(&member)?.sync_all()?;
    Ok(all)
}

fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return Ok(());
    }
    RealDisk.create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    File::open(to)?.sync_all()?;
    File::open(from)?.sync_all()
}

/// The bytes that files and directories take on the disk.
pub(crate) fn size(path: &Path) -> u64 {
    let own = path.symlink_metadata().map_or(0, |metadata| metadata.blocks() * 512);
    let inside = (!path.is_symlink()).then(|| fs::read_dir(path).ok()).flatten();
    let inside = inside.into_iter().flatten().flatten();
    own + inside.map(|entry| size(&entry.path())).sum::<u64>()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn everything_is_kept_also_after_a_crash_at_any_step() {
        for (apart, linked, done) in
            [(false, false, 0), (false, true, 0), (true, false, 0), (true, false, 1), (true, false, 2)]
        {
            let directory = tempfile::tempdir().unwrap();
            let (data, log) = (directory.path().join("data"), directory.path().join("log"));
            fs::create_dir_all(data.join("member")).unwrap();
            fs::create_dir_all(&log).unwrap();
            let config = Config { wal_dir: apart.then(|| log.clone()), ..Config::new(data.clone()) };
            match linked {
                true => symlink(&log, data.join("member/wal")).unwrap(),
                false if !apart => fs::create_dir(data.join("member/wal")).unwrap(),
                false => {}
            }
            fs::write(data.join("member/cairn.redb"), "rows").unwrap();
            fs::write(data.join("member").join(shared_secret::NOTE), "").unwrap();
            fs::write(config.wal_dir().join("0.wal"), "entries").unwrap();
            assert!(config.holds_member());
            if done > 0 {
                fs::create_dir(log.join("damaged-now")).unwrap();
                fs::rename(log.join("0.wal"), log.join("damaged-now/0.wal")).unwrap();
            }
            if done > 1 {
                fs::rename(data.join("member"), data.join("member-damaged-now")).unwrap();
            }
            for _ in 0..2 {
                let kept = set_aside(&config, "now").unwrap();
                assert!(!config.holds_member());
                assert_eq!(fs::read_to_string(kept[0].join("cairn.redb")).unwrap(), "rows");
                let entries = if apart || linked { kept[1].join("0.wal") } else { kept[0].join("wal/0.wal") };
                assert_eq!(fs::read_to_string(entries).unwrap(), "entries");
                assert!(data.join("member").join(shared_secret::NOTE).exists());
                assert_eq!(data.join("member/wal").is_symlink(), linked);
                assert!(size(&kept[0]) > 0);
            }
        }
    }
}
