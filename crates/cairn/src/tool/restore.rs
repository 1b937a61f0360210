//! `snapshot restore`.

use std::path::{Path, PathBuf};

use super::commands::Call;
use super::failure::Failure;
use super::progress::show_progress;
use super::single_file;
use crate::config::cluster;
use crate::config::url::{self, Url};
use crate::logging;
use crate::note::{Level, Note};
use crate::offline::{self, Restore};

pub(super) fn restore(call: &Call) -> Result<String, Failure> {
    make(&parse(call)?)
}

/// Makes the member.
pub(super) fn make(options: &Restore) -> Result<String, Failure> {
    // A restore does not depend on the log.
    let format = Some(logging::Format::Console);
    let _ = logging::start(&logging::Options { format, ..logging::Options::default() });
    // Written before an error is printed, which then comes last.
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
    Ok(String::new())
}

/// Reads the arguments and checks whatever can be checked without opening a file.
fn parse(call: &Call) -> Result<Restore, Failure> {
    let snapshot = single_file(call)?;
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
        ..new_member(call)?
    })
}

/// Reads what is the same for all kinds of backups.
pub(super) fn new_member(call: &Call) -> Result<Restore, Failure> {
    let text = |name| call.flags.text(name).to_owned();
    let name = text("name");
    let advertised = Url::parse_list(&text("initial-advertise-peer-urls"))?;
    let members = cluster::parse_initial(&name, &text("initial-cluster"), &advertised)?;
    let data_dir = match text("data-dir") {
        dir if dir.is_empty() => format!("{name}.etcd"),
        dir => dir,
    };
    let data_dir = PathBuf::from(data_dir);
    let wal_dir = match text("wal-dir") {
        dir if dir.is_empty() => data_dir.join("member").join("wal"),
        dir => PathBuf::from(dir),
    };
    Ok(Restore {
        snapshot: PathBuf::new(),
        etcd_wal_dir: None,
        members: members.iter().map(|(name, urls)| (name.clone(), url::strings(urls))).collect(),
        name,
        token: text("initial-cluster-token"),
        data_dir,
        wal_dir: Some(wal_dir),
        skip_hash_check: false,
        bump: None,
        parent: None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::tool::commands::CAIRN;

    #[test]
    fn flags_are_read_as_etcdutl_reads_them() {
        let line = "snapshot restore --skip-hash-check=true --mark-compacted --bump-revision=7 \
                    --name a --initial-cluster a=http://h:1,b=http://h:2 --initial-cluster-token t \
                    --initial-advertise-peer-urls http://h:1 --wal-dir w f --initial-memory-map-size 1";
        let line: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let (_, call) = crate::tool::parse(&CAIRN, &line).unwrap();
        let what = parse(&call).unwrap();
        assert_eq!((what.snapshot, what.data_dir), (PathBuf::from("f"), PathBuf::from("a.etcd")));
        assert_eq!((what.wal_dir, what.bump), (Some(PathBuf::from("w")), Some(7)));
        assert_eq!((what.token.as_str(), what.skip_hash_check), ("t", true));
        assert_eq!(what.members["b"], ["http://h:2"]);
    }
}
