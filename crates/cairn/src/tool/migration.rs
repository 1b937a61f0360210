//! `cairn migrate`: etcdutl's command of that name, and the subcommands that etcdutl does not have.

use std::path::Path;

use ctl::{Call, Failure};
use datadir::DataDir;
use migrate::Exported;
use settings::config::directories::Directories;
use settings::note::{Level, Note};

use super::confirm::confirm;
use super::progress::show_progress;
use super::retry::retry_while_in_use;
use super::{member_files, required};
use crate::logging;
use crate::offline;

/// etcdutl's `migrate`: checks the target version as etcdutl does, and changes nothing, since all versions
/// use the same files.
pub(super) fn check_version(call: &Call) -> Result<String, Failure> {
    required(call, &["data-dir", "target-version"])?;
    let version = call.flags.text("target-version");
    let parts: Vec<&str> = version.split('.').collect();
    let [major, minor] = parts[..] else {
        return Err(Failure::args(format!("wrong target version format, expected \"X.Y\", got {version:?}")));
    };
    let (Ok(major), Ok(minor)) = (major.parse::<u32>(), minor.parse::<u32>()) else {
        return Err(Failure::args(format!(
            "failed to parse target version: {version}.0 is not in dotted-tri format"
        )));
    };
    if (major, minor) < (3, 5) {
        return Err(Failure::args(format!("target version {version:?} not supported. Minimal \"3.5\"")));
    }
    let files = member_files(call, "")?;
    retry_while_in_use(call, || offline::check_stopped(files.root()))?;
    let format = Some(logging::Format::Console);
    let _ = logging::start(&logging::Options { format, ..logging::Options::default() });
    logging::note(&Note::new(Level::Info, "storage version up-to-date").text("storage-version", version));
    Ok(String::new())
}

/// The directories that `--data-dir` and `--wal-dir` name. Fails with a suggestion if the member is in a
/// subdirectory.
fn member_dirs(call: &Call) -> Result<DataDir, Failure> {
    let dirs = member_files(call, call.flags.text("wal-dir"))?;
    // Debian's package and the container images keep the data in a subdirectory of the well-known path, so
    // operators often pass the parent.
    let mut below = dirs.root().read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let has_member = |dir: &DataDir| dir.contents().is_ok_and(|found| found.has_member());
    if !has_member(&dirs)
        && let Some(meant) = below.find(|dir| has_member(&DataDir::new(dir, None)))
    {
        let given = dirs.root().display();
        let meant = tty::shell::path(&meant);
        return Err(format!("{given} is not a data directory; did you mean --data-dir {meant}?").into());
    }
    Ok(dirs)
}

/// `migrate export`: converts a stopped member's data directory to etcd's format.
pub(super) fn export(call: &Call) -> Result<String, Failure> {
    let dirs = member_dirs(call)?;
    let to = call.flags.text("to");
    let in_place = call.flags.is_set("in-place");
    if to.is_empty() != in_place {
        return Err(Failure::args("migrate export requires either --to or --in-place"));
    }
    let to = &if in_place {
        dirs.root().to_owned()
    } else {
        Directories::of_command(to, "", "").map_err(|error| error.to_string())?.data
    };
    // An export is refused if the cluster rejects writes because a replica is being promoted (a *fence*), or
    // if it keeps history that clients have compacted. Ending either state needs a quorum. For a cluster
    // without a quorum, `--lift-fence` and `--compact` make the export itself end that state.
    let [lift_fence, compact] = ["lift-fence", "compact"].map(|flag| call.flags.is_set(flag));
    let overrides = migrate::Overrides { lift_fence, compact };
    let exported = retry_while_in_use(call, || {
        show_progress(|progress| match in_place {
            true => migrate::export_in_place(&dirs, overrides, progress),
            false => migrate::export(&dirs, to, overrides, progress),
        })
    })
    .map_err(failure)?;
    let mut summary = summary(&exported, to);
    if !in_place && !call.flags.text("wal-dir").is_empty() {
        summary += "The copy has its own WAL, so start etcd without --wal-dir.\n";
    }
    Ok(summary)
}

/// The result of an export, and what to do next.
fn summary(exported: &Exported, at: &Path) -> String {
    // `kept` is the path of Cairn's own files, which the export leaves on the disk.
    let Exported { member_id, cluster_id, version, kept, .. } = exported;
    // Cuts the patch number off the cluster version: `3.6.0` becomes `3.6`.
    let version = version.as_deref().and_then(|version| version.rsplit_once('.')).map(|(minor, _)| minor);
    let version = version.unwrap_or("3.5");
    format!(
        "Converted member {member_id:x} of cluster {cluster_id:x} to an etcd data directory: {}\n\
         Start etcd {version} or later on that directory, with the member's previous etcd flags.\n\
         Cairn's own files are in {}. Both copies are the same member: once you start one, never start the \
         other.\n",
        at.display(),
        kept.display()
    )
}

/// `migrate clean`: deletes the old files that a conversion has kept.
pub(super) fn clean(call: &Call) -> Result<String, Failure> {
    let dirs = member_dirs(call)?;
    // The files from before the conversion that are no longer needed.
    let removable = migrate::dispensable(&dirs).map_err(failure)?;
    let removable: Vec<String> = removable.iter().map(|path| path.display().to_string()).collect();
    if call.flags.is_set("dry-run") {
        return Ok(removable.iter().map(|path| format!("Would remove {path}\n")).collect());
    }
    confirm(call, &removable)?;
    let removed = dirs.remove_converted().map_err(failure)?;
    if removed.is_empty() {
        return Ok("There is nothing to remove.\n".to_owned());
    }
    Ok(removed.iter().map(|path| format!("Removed {}\n", path.display())).collect())
}

fn failure(error: impl Into<migrate::Error>) -> Failure {
    let error: migrate::Error = error.into();
    Failure::from(error.to_string())
}
