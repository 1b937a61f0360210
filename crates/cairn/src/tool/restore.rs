//! `cairn snapshot restore`, and the parts that `cairn restore` shares with it: the flags of the new member,
//! and the instructions for the other members.

use std::path::{Path, PathBuf};

use api::secrets::is_secret;
use ctl::{Call, Failure};
use settings::config::cluster;
use settings::config::directories::Directories;
use settings::config::url::{self, Url};
use settings::note::{Level, Note};
use tty::shell::quoted;

use super::progress::show_progress;
use super::single_file;
use crate::logging;
use crate::offline::{self, Restore};

pub(super) fn restore(call: &Call) -> Result<String, Failure> {
    make(&parse(call)?)
}

/// Creates the member's data directory, with etcdutl's log messages. Returns the text to print.
pub(super) fn make(options: &Restore) -> Result<String, Failure> {
    // From here on, SIGINT and SIGTERM remove the unfinished files.
    ctl::cleanup::on_signals()?;
    super::files::warn_of_decompression(&options.snapshot, options.compresses);
    // If the log cannot be started, the restore continues without it.
    let format = Some(logging::Format::Console);
    let _ = logging::start(&logging::Options { format, ..logging::Options::default() });
    // The guard flushes the log on return, so that an error message is printed after the log's lines.
    let _finish = logging::Finish;
    let data_dir = options.data_dir.display().to_string();
    let note = |message: &str| {
        Note::new(Level::Info, message)
            .text("path", &options.snapshot.display().to_string())
            .text("wal-dir", &options.wal_dir.as_deref().unwrap_or(Path::new("")).display().to_string())
            .text("data-dir", &data_dir)
    };
    logging::note(&note("restoring snapshot"));
    let restored = show_progress(|progress| offline::restore(options, progress))?;
    logging::note(
        &note("restored snapshot")
            .text("local-member-id", &format!("{:x}", restored.member_id))
            .text("cluster-id", &format!("{:x}", restored.cluster_id))
            .with("current-rev", restored.revision),
    );
    // `rescued_revision` is set if the source was a member's store instead of a snapshot.
    Ok(restored.rescued_revision.map_or_else(String::new, |revision| {
        format!(
            "The restored database has all writes up to revision {revision}. Any later writes were only in \
             the WAL, and are not restored.\n"
        )
    }))
}

/// Reads the arguments and checks whatever can be checked without opening a file.
fn parse(call: &Call) -> Result<Restore, Failure> {
    let snapshot = single_file(call)?;
    if call.program() == "cairn" && call.args[0].contains("://") && !snapshot.exists() {
        let meant = format!("cairn restore {}", quoted(&call.args[0]));
        return Err(Failure::from(format!("snapshot restore needs a file\nDid you mean {meant}?")));
    }
    let bump = Some(call.flags.uint("bump-revision")).filter(|bump| *bump > 0);
    if bump.is_some() != call.flags.is_set("mark-compacted") {
        return Err(Failure::args("--mark-compacted required if --revision-bump > 0"));
    }
    let etcd_wal_dir = call.flags.text("etcd-wal-dir");
    Ok(Restore {
        snapshot,
        etcd_wal_dir: Some(etcd_wal_dir).filter(|dir| !dir.is_empty()).map(PathBuf::from),
        skip_hash_check: call.flags.is_set("skip-hash-check"),
        bump,
        has_db_hard_link: call.program() != "cairn",
        ..new_member(call)?
    })
}

/// Reads the flags that describe the new member, which both restore commands have.
pub(super) fn new_member(call: &Call) -> Result<Restore, Failure> {
    let text = |name| call.flags.text(name).to_owned();
    let name = text("name");
    let advertised =
        Url::parse_list(&text("initial-advertise-peer-urls")).map_err(|error| error.to_string())?;
    let members = cluster::parse_initial(&name, &text("initial-cluster"), &advertised)
        .map_err(|error| error.to_string())?;
    let Directories { data: data_dir, wal } =
        Directories::of_command(&text("data-dir"), &text("wal-dir"), &name)
            .map_err(|error| error.to_string())?;
    let wal_dir = wal.unwrap_or_else(|| data_dir.join("member").join("wal"));
    Ok(Restore {
        members: members.iter().map(|(name, urls)| (name.clone(), url::strings(urls))).collect(),
        name,
        token: text("initial-cluster-token"),
        data_dir,
        wal_dir: Some(wal_dir),
        compresses: super::files::compresses(call)?,
        ..Restore::default()
    })
}

/// The cluster token for a restore of the cluster with the ID `source`.
///
/// The cluster ID is computed from `--initial-cluster` and `--initial-cluster-token`. All clusters that are
/// restored without these flags would share one default ID, and so one backup folder. Therefore the token
/// gets `source` as a suffix, unless one of the two flags is given or the default ID is `source` itself.
pub(super) fn token(call: &Call, options: &Restore, source: u64) -> String {
    let has_flags = ["initial-cluster", "initial-cluster-token"].iter().any(|flag| call.flags.is_given(flag));
    let ids = server::initial_members(&options.members, &options.token)
        .map(|initial_members| Vec::from_iter(initial_members.into_keys()));
    match has_flags || ids.is_ok_and(|ids| server::cluster_id(&ids) == source) {
        true => options.token.clone(),
        false => format!("{}-{source:x}", options.token),
    }
}

/// The flags of `cairn restore` that are the same for all members. The command's other flags describe one
/// member, or select the state to restore.
const SHARED_FLAGS: [&str; 6] =
    ["backup-url", "key-file", "cluster", "initial-cluster", "initial-cluster-token", "compression"];

/// What to do on the other machines after the restore `call`. `state` has the flags that select exactly the
/// restored state.
pub(super) fn next_steps(call: &Call, options: &Restore, state: &str) -> String {
    if options.members.len() == 1 {
        return "the restored cluster has a single member. For a cluster of several members:\n\
            - with --join: restore nothing on the other machines, and start them with empty data \
            directories\n\
            - with --initial-cluster: restore again into an empty directory, with this member's --name, \
            --initial-cluster and --initial-advertise-peer-urls; that prints the commands for the other \
            members\n"
            .to_owned();
    }
    let is_given =
        |name: &&str| call.flags.known().iter().any(|flag| flag.name == *name) && call.flags.is_given(name);
    // The commands that this function prints have these two flags, from `state`. A call with both is taken to
    // be such a command, and needs no further instructions.
    if ["index", "bump-revision"].iter().all(is_given) {
        return String::new();
    }
    let mut steps = "restore the other members with these commands, and then start all members:\n".to_owned();
    let url = call.args.iter().map(String::as_str);
    let mut urls = url.chain(["backup-url"].into_iter().filter(is_given).map(|flag| call.flags.text(flag)));
    // `is_secret` checks a flag's name and value. The URL may be an argument, so no name is passed.
    if urls.any(|url| is_secret("", url)) {
        steps += "\n  # on each, first set ETCD_BACKUP_URL to the URL of the backups, which has a secret\n";
    }
    for (name, urls) in options.members.iter().filter(|(name, _)| **name != options.name) {
        let shared =
            SHARED_FLAGS.into_iter().filter(is_given).map(|flag| (flag, call.flags.text(flag).to_owned()));
        let shared = shared.filter(|(flag, value)| !is_secret(flag, value));
        let own = [("name", name.clone()), ("initial-advertise-peer-urls", urls.join(","))];
        let paths = ["data-dir", "wal-dir"].into_iter().filter(is_given);
        let paths = paths.map(|flag| (flag, path_of(call.flags.text(flag), &options.name, name)));
        let flags =
            shared.chain(own).chain(paths).map(|(flag, value)| format!("--{flag} {}", quoted(&value)));
        let url = call.args.iter().filter(|url| !is_secret("", url));
        let words: Vec<String> = url.map(|url| quoted(url)).chain([state.to_owned()]).chain(flags).collect();
        steps += &format!("\n  # on {name}\n  cairn restore {}\n", words.join(" "));
    }
    steps + "\n"
}

/// The path of the member `other` that corresponds to a path of `own`: `m1.etcd` becomes `m2.etcd`.
fn path_of(path: &str, own: &str, other: &str) -> String {
    let (above, last) = path.split_at(path.trim_end_matches('/').rfind('/').map_or(0, |slash| slash + 1));
    match last.strip_prefix(own).filter(|rest| rest.is_empty() || rest.starts_with(['.', '/'])) {
        Some(rest) => format!("{above}{other}{rest}"),
        None => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::tool::commands::CAIRN;

    #[test]
    fn the_first_restore_prints_the_commands_for_the_other_members() {
        let steps = |line: &str| {
            let line: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let call = ctl::parse(&CAIRN, &line).unwrap();
            next_steps(&call, &new_member(&call).unwrap(), "STATE")
        };
        let first = "restore s3://b?x=1&y=2 --at 10m --name a --initial-cluster a=http://h:1,b=http://h:2 \
                     --initial-advertise-peer-urls http://h:1 --data-dir /a/a.etcd --wal-dir /log/all";
        let printed = steps(first);
        let commands: Vec<&str> = printed.lines().filter_map(|line| line.strip_prefix("  cairn ")).collect();
        let second = "restore 's3://b?x=1&y=2' STATE --initial-cluster a=http://h:1,b=http://h:2 --name b \
                      --initial-advertise-peer-urls http://h:2 --data-dir /a/b.etcd --wal-dir /log/all";
        assert_eq!(commands, [second]);
        assert_eq!(steps(&format!("{first} --index 5 --bump-revision 9")), "");
        assert_eq!(steps(&format!("{first} --index 5")), printed, "an operator has chosen that state");
        for spelling in ["", "--backup-url "] {
            let printed =
                steps(&first.replace("s3://b?x=1", &format!("{spelling}s3://b?proxy_url=a:hunter2@p")));
            assert!(
                printed.contains("set ETCD_BACKUP_URL") && printed.contains("cairn restore STATE --initial")
            );
            assert!(!printed.contains("hunter2"), "{printed}");
        }
        assert!(steps("restore s3://b").contains("start them with empty data directories"));
    }

    #[test]
    fn clusters_that_are_restored_without_flags_keep_different_ids() {
        const DEFAULT: u64 = 0xcdf8_1819_4e3a_8c32;
        let id = |line: &str, source| {
            let line: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let call = ctl::parse(&CAIRN, &line).unwrap();
            let options = new_member(&call).unwrap();
            let initial_members =
                server::initial_members(&options.members, &token(&call, &options, source)).unwrap();
            server::cluster_id(&Vec::from_iter(initial_members.into_keys()))
        };
        let [one, other, default] = [1, 2, DEFAULT].map(|source| id("restore s3://b", source));
        assert!(one != other && one != DEFAULT && default == DEFAULT);
        assert_eq!(
            id("restore s3://b --initial-cluster default=http://localhost:2380", 1),
            DEFAULT,
            "as etcdutl"
        );
    }

    #[test]
    fn flags_are_read_as_etcdutl_reads_them() {
        let line = "snapshot restore --skip-hash-check=true --mark-compacted --bump-revision=7 \
                    --name a --initial-cluster a=http://h:1,b=http://h:2 --initial-cluster-token t \
                    --initial-advertise-peer-urls http://h:1 --wal-dir w f --initial-memory-map-size 1";
        let line: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let call = ctl::parse(&CAIRN, &line).unwrap();
        let what = parse(&call).unwrap();
        assert_eq!((what.snapshot, what.data_dir), (PathBuf::from("f"), PathBuf::from("a.etcd")));
        assert_eq!((what.wal_dir, what.bump), (Some(PathBuf::from("w")), Some(7)));
        assert_eq!((what.token.as_str(), what.skip_hash_check), ("t", true));
        assert_eq!(what.members["b"], ["http://h:2"]);
    }
}
