//! Reads and checks `--backup-url`, the other `--backup-*` flags, and `--restore-if-empty`.

use backup::{Keys, Objects, Plan};
use server::{Backups, ClusterState};

use super::cluster;
use super::discovery::Discovery;
use crate::flags::Given;
use crate::invalid::Invalid;
use crate::note::{Level, Note};

/// Reads the backup flags. Returns `None` without `--backup-url`.
///
/// # Errors
/// A value is invalid, or a backup flag is given without `--backup-url`.
pub(super) fn new(given: &Given, notes: &mut Vec<Note>) -> Result<Option<Backups>, Invalid> {
    let url = given.text("backup-url");
    let key = given.text("backup-key-file");
    if url.is_empty() {
        let others = [
            "backup-schedule",
            "backup-retention",
            "backup-key-file",
            "backup-compression",
            "backup-drill-schedule",
            "backup-log-bytes",
        ];
        return match others.into_iter().find(|name| given.has(name)) {
            Some(other) => Err(Invalid::new(
                [other],
                format!(
                    "--{other} requires --backup-url; set --backup-url to enable backups, or remove \
                     --{other}"
                ),
            )),
            None => Ok(None),
        };
    }
    let to = Objects::open(&url, &tls::Client::default()).map_err(Invalid::of("backup-url"))?;
    notes.extend(
        to.warnings().iter().map(|warning| Note::new(Level::Warn, warning).text("flag", "--backup-url")),
    );
    // The fixed interval of incremental backups, and the amount of new entries that triggers one earlier.
    let (increments, increment_bytes) = Plan::INCREMENTS;
    let retention = given.has("backup-retention").then(|| given.text("backup-retention").parse());
    // If no key file is given, but an ignored setting looks like a misspelling of that flag, the member must
    // not write unencrypted backups. `Keys::misspelled` makes it write none.
    let mut ignored = notes.iter().filter_map(|note| Some(&note.ignored.as_ref()?.setting));
    let keys = match ignored.find(|setting| key.is_empty() && is_meant_as_key_file(setting)) {
        Some(setting) => Keys::misspelled(setting),
        None => Keys::read(&key).map_err(Invalid::of("backup-key-file"))?,
    };
    Ok(Some(Backups {
        to,
        keys,
        zstd: match given.text("backup-compression").as_str() {
            "none" => false,
            "zstd" => true,
            other => {
                return Err(Invalid::new(
                    ["backup-compression"],
                    format!("--backup-compression must be none or zstd, not {other:?}"),
                ));
            }
        },
        plan: Plan {
            schedule: given.text("backup-schedule").parse().map_err(Invalid::of("backup-schedule"))?,
            increments,
            increment_bytes,
            retention: retention.transpose().map_err(Invalid::of("backup-retention"))?,
            drills: match given.text("backup-drill-schedule").as_str() {
                "off" => None,
                schedule => Some(schedule.parse().map_err(Invalid::of("backup-drill-schedule"))?),
            },
        },
        log_bytes: log_bytes(given),
    }))
}

/// Whether an ignored variable or key is probably a misspelling of `backup-key-file`. A start script's own
/// variables, such as `ETCD_BACKUP_DIR` and `ETCD_BACKUP_KEEP`, do not count.
pub(super) fn is_meant_as_key_file(setting: &str) -> bool {
    let letters = setting.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "");
    let name = letters.strip_prefix("etcd").or(letters.strip_prefix("cairn")).unwrap_or(&letters);
    let name = name.replace("encryption", "").replace("backups", "backup");
    ["backupkey", "backupkeys", "backupkeypath", "backupkeyfilepath"].contains(&name.as_str())
        || strsim::damerau_levenshtein(&name, "backupkeyfile") <= 2
}

/// Refuses a `--restore-if-empty` that could not work. The check runs at every start, so that the mistake
/// shows before the disks are lost and the restore is needed.
pub(super) fn check_restore(
    member: &server::Config,
    initial_cluster: &str,
    discovery: &Discovery,
) -> Result<(), Invalid> {
    let names_others = cluster::parse(initial_cluster).is_ok_and(|members| members.len() > 1);
    let discovers = !discovery.srv.is_empty() || !discovery.service.endpoints.is_empty();
    if !member.restore_if_empty {
        Ok(())
    } else if member.backup.is_none() {
        Err(Invalid::new(["restore-if-empty"], "--restore-if-empty needs the --backup-url to restore from"))
    } else if member.cluster_state == ClusterState::New && (names_others || discovers) {
        Err(Invalid::new(
            ["restore-if-empty"],
            "--restore-if-empty needs a single member or --join: with --initial-cluster or discovery, each \
             member could restore a different state. Use --join instead, or remove --restore-if-empty",
        ))
    } else {
        Ok(())
    }
}

/// The effective `--backup-log-bytes`, which limits the WAL that is kept until it is backed up. Operators
/// size the disk by the database's quota, so a default above the quota is lowered to it, but not below three
/// WAL segments.
fn log_bytes(given: &Given) -> u64 {
    let bytes = given.unsigned("backup-log-bytes");
    let quota = i64::try_from(given.number("quota-backend-bytes")).unwrap_or(i64::MAX);
    match apply::Quota::from_flag(quota).limit() {
        Some(quota) if !given.has("backup-log-bytes") => {
            bytes.min(quota.max(3 * wal::Options::default().segment_bytes))
        }
        _ => bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_typos_are_detected_but_not_unrelated_variables() {
        let name = "backup-key-file";
        let without = |at: usize| format!("{}{}", &name[..at], &name[at + 1..]);
        let doubled = |at: usize| format!("{}{}", &name[..=at], &name[at..]);
        let typos = (0..name.len()).flat_map(|at| [without(at), doubled(at)]);
        let others =
            ["backup_key_file", "ETCD_BACKUP_KEYFILE", "ETCD_BACKUP_KEY", "ETCD_BACKUP_ENCRYPTION_KEY_FILE"];
        for setting in typos.chain(others.map(str::to_owned)) {
            assert!(is_meant_as_key_file(&setting), "{setting}");
        }
        for own in ["DIR", "KEEP", "FILE", "LOG_FILE", "ENV_FILE", "ACCESS_KEY", "SECRET_KEY", "S3_KEY"] {
            assert!(!is_meant_as_key_file(&format!("ETCD_BACKUP_{own}")), "{own}");
        }
    }
}
