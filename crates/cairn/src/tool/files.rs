//! The commands `snapshot status`, `hashkv` and `defrag`, which work on a snapshot file or a stopped member.

use std::path::Path;
use std::time::Instant;

use api::human_size;
use ctl::{Call, Failure};

use super::print::{self, Format};
use super::progress::{Line, show_progress};
use super::retry::retry_while_in_use;
use super::{member_files, single_file};
use crate::offline;

pub(super) fn status(call: &Call) -> Result<String, Failure> {
    let file = single_file(call)?;
    let format = Format::parse(call.flags.text("write-out"))?;
    let status = show_progress(|progress| offline::status(&file, progress))?;
    Ok(print::status(&status, format))
}

pub(super) fn hash(call: &Call) -> Result<String, Failure> {
    let file = single_file(call)?;
    let format = Format::parse(call.flags.text("write-out"))?;
    let hash = show_progress(|progress| offline::hash_kv(&file, call.flags.int("rev"), progress))?;
    Ok(print::hash_kv(&hash, format))
}

pub(super) fn defragment(call: &Call) -> Result<String, Failure> {
    // The member's files in `--data-dir`. The empty string means that no separate WAL directory is given.
    let files = member_files(call, "")?;
    let dir = files.root().display();
    let compresses = compresses(call)?;
    warn_of_decompression(&files.database(), compresses);
    let began = Instant::now();
    let defragment = || {
        let mut line = Line::new();
        offline::defragment(files.root(), compresses, |done, total| line.draw("defragmenting", done, total))
    };
    let (before, after) = retry_while_in_use(call, defragment)
        .map_err(|error| Failure::from(format!("Failed to defragment etcd data[{dir}] ({error})")))?;
    // The summary goes to standard error, like etcdutl's messages, since it is not meant for programs.
    let before = human_size(before);
    let after = human_size(after);
    eprintln!("defragmented {dir} from {before} to {after} in {:.1} s", began.elapsed().as_secs_f64());
    Ok(String::new())
}

/// Prints a warning if `file` is a compressed store and its data are about to be written without compression.
/// `compresses` is true if the new store will be compressed.
pub(super) fn warn_of_decompression(file: &Path, compresses: bool) {
    // The footprint has the sizes of the store's data with and without compression.
    if let Some(warning) = backend::footprint::Footprint::read(file).and_then(|data| data.warning(compresses))
    {
        eprintln!("warning: {warning}");
    }
}

/// Whether `--compression`, or else `ETCD_COMPRESSION`, selects zstd.
pub(super) fn compresses(call: &Call) -> Result<bool, Failure> {
    match super::backup::or_variable(call.flags.text("compression"), "ETCD_COMPRESSION").as_str() {
        "" | "none" => Ok(false),
        "zstd" => Ok(true),
        other => Err(Failure::args(format!("--compression must be none or zstd, not {other:?}"))),
    }
}
