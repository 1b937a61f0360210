//! Rotates the server log's file by size.
//!
//! Old files are named as etcd names them, for programs that collect them: `etcd.log` is renamed to
//! `etcd-2026-11-20T05-46-02.123.log`, with the time of the rotation, and compressed to
//! `etcd-2026-11-20T05-46-02.123.log.gz`. A separate thread removes and compresses old files, at the start
//! and after each rotation.
//!
//! Errors of the log cannot be logged. If a rotation fails, the file grows, and the next line retries. The
//! thread repeats a failed removal or compression at its next run.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Local, Utc};
use flate2::Compression;
use flate2::write::GzEncoder;
use settings::logging::Rules;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The mode of a new log file, as with etcd: only the owner may read it.
const MODE: u32 = 0o600;

/// A log file that rotates.
pub(super) struct Rotating {
    path: PathBuf,
    rules: Rules,
    file: File,
    /// The size of `file`, in bytes.
    size: u64,
    /// Wakes the thread that removes and compresses old files; `None` if the rules need neither.
    upkeep: Option<SyncSender<()>>,
}

impl Rotating {
    /// Opens or creates the file, and creates missing directories.
    ///
    /// # Errors
    /// The file or its directory cannot be created or opened.
    pub(super) fn open(path: &Path, rules: Rules) -> io::Result<Rotating> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let file = append(path, MODE)?;
        let size = file.metadata()?.len();
        let upkeep = upkeep(path.to_owned(), rules.clone());
        Ok(Rotating { path: path.to_owned(), rules, file, size, upkeep })
    }

    fn rotate(&mut self) -> io::Result<()> {
        let rotated = Names::of(&self.path).unused(SystemTime::now(), self.rules.local_time);
        match fs::rename(&self.path, &rotated) {
            // The file was removed, so there is nothing to keep.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        let mode = self.file.metadata().map_or(MODE, |metadata| metadata.permissions().mode() & 0o777);
        match append(&self.path, mode) {
            Ok(file) => (self.file, self.size) = (file, 0),
            Err(error) => {
                let _ = fs::rename(&rotated, &self.path);
                return Err(error);
            }
        }
        if let Some(upkeep) = &self.upkeep {
            // If the channel is full, a wake-up is already pending, so the thread will see the rotated file.
            let _ = upkeep.try_send(());
        }
        Ok(())
    }
}

impl Write for Rotating {
    /// Writes as many whole lines as fit into the file, and at least one.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = |size: u64| self.rules.max_bytes.saturating_sub(size);
        let mut byte_count = whole_lines(bytes, room(self.size));
        // No whole line fits, so begin a new file.
        if byte_count == 0 && self.size > 0 {
            byte_count = whole_lines(bytes, room(0));
            if self.rotate().is_err() {
                byte_count = 0;
            }
        }
        // The line is larger than a file, or the rotation has failed. Write one line regardless of the limit.
        if byte_count == 0 {
            byte_count = bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |at| at + 1);
        }
        let written = self.file.write(&bytes[..byte_count])?;
        self.size += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The size of the whole lines that fit into `room`.
fn whole_lines(bytes: &[u8], room: u64) -> usize {
    let room = usize::try_from(room).unwrap_or(usize::MAX);
    if bytes.len() <= room {
        return bytes.len();
    }
    bytes[..room].iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)
}

fn append(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(mode).open(path)
}

/// The names of old files: `etcd-<time>.log` for `etcd.log`.
struct Names {
    directory: PathBuf,
    prefix: String,
    suffix: String,
}

impl Names {
    fn of(path: &Path) -> Names {
        let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let suffix = match path.extension() {
            Some(extension) => format!(".{}", extension.to_string_lossy()),
            None => String::new(),
        };
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        Names { directory, prefix: text(path.file_stem()) + "-", suffix }
    }

    /// An unused name for a file that is rotated now.
    fn unused(&self, now: SystemTime, local_time: bool) -> PathBuf {
        let taken = |path: &PathBuf| path.exists() || gzip_path(path).exists();
        let name = |millis| {
            let at = timestamp(now + Duration::from_millis(millis), local_time);
            self.directory.join(format!("{}{at}{}", self.prefix, self.suffix))
        };
        // If the name is taken, advance its time by a millisecond at a time.
        (0..1000).map(name).find(|path| !taken(path)).unwrap_or_else(|| name(0))
    }

    /// The time in the name of an old file, compressed or not.
    fn timestamp<'a>(&self, name: &'a str) -> Option<&'a str> {
        let name = name.strip_suffix(".gz").unwrap_or(name);
        let at = name.strip_prefix(&self.prefix)?.strip_suffix(&self.suffix)?;
        let shape = |byte: u8| if byte.is_ascii_digit() { b'0' } else { byte };
        at.bytes().map(shape).eq(*b"0000-00-00T00-00-00.000").then_some(at)
    }
}

/// Formats a time for a file name. The names sort by time, unless the clock was set back.
fn timestamp(at: SystemTime, local_time: bool) -> String {
    const SHAPE: &str = "%Y-%m-%dT%H-%M-%S%.3f";
    match local_time {
        true => DateTime::<Local>::from(at).format(SHAPE).to_string(),
        false => DateTime::<Utc>::from(at).format(SHAPE).to_string(),
    }
}

/// Starts the thread that removes and compresses old files, and returns the sender that wakes the thread.
/// Returns `None` if the rules need neither removal nor compression.
fn upkeep(path: PathBuf, rules: Rules) -> Option<SyncSender<()>> {
    if rules.max_days.is_none() && rules.max_files.is_none() && !rules.compress {
        return None;
    }
    let (wake, woken) = sync_channel(1);
    let _ = wake.try_send(());
    let clean_up = move || {
        while woken.recv().is_ok() {
            clean_up(&path, &rules, SystemTime::now());
        }
    };
    // Without the thread, old files accumulate, but the log continues.
    let _ = std::thread::Builder::new().name("log-upkeep".to_owned()).spawn(clean_up);
    Some(wake)
}

/// Removes old files beyond the limits, and compresses the others if configured.
fn clean_up(path: &Path, rules: &Rules, now: SystemTime) {
    let names = Names::of(path);
    let here = if names.directory.as_os_str().is_empty() { Path::new(".") } else { &names.directory };
    let Ok(entries) = fs::read_dir(here) else { return };
    let mut rotated: Vec<(String, PathBuf)> = entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()))
        .filter_map(|entry| {
            Some((names.timestamp(&entry.file_name().to_string_lossy())?.to_owned(), entry.path()))
        })
        .collect();
    // Newest first.
    rotated.sort_by(|a, b| b.cmp(a));
    // The timestamp before which files are removed. Timestamps are compared as text.
    let oldest_kept = rules
        .max_days
        .and_then(|days| now.checked_sub(DAY.saturating_mul(u32::try_from(days).unwrap_or(u32::MAX))))
        .map(|oldest| timestamp(oldest.max(SystemTime::UNIX_EPOCH), rules.local_time));
    let mut seen_timestamps: Vec<String> = Vec::new();
    for (at, path) in rotated {
        // A file that is being compressed has two names and counts once.
        if seen_timestamps.last() != Some(&at) {
            seen_timestamps.push(at.clone());
        }
        let too_many = rules.max_files.is_some_and(|most| seen_timestamps.len() as u64 > most);
        if too_many || oldest_kept.as_ref().is_some_and(|oldest| at < *oldest) {
            let _ = fs::remove_file(&path);
        } else if rules.compress && path.extension().is_none_or(|extension| extension != "gz") {
            let _ = compress(&path);
        }
    }
}

/// Replaces `x` by `x.gz`. An incomplete `x.gz` is overwritten.
fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let mode = plain.metadata()?.permissions().mode() & 0o777;
    let target = gzip_path(path);
    let pack = |plain: &mut File| {
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&target)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        let mut encoder = GzEncoder::new(file, Compression::default());
        io::copy(plain, &mut encoder)?;
        encoder.finish()
    };
    match pack(&mut plain) {
        Ok(_) => fs::remove_file(path),
        Err(error) => {
            let _ = fs::remove_file(&target);
            Err(error)
        }
    }
}

fn gzip_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    PathBuf::from(name)
}

#[cfg(test)]
#[path = "rotate_tests.rs"]
mod tests;
