//! `snapshot save`: saves the state of a member to a file.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use api::{Method, human_size};
use bolt::digest::Digest;
use futures_util::stream;
use go::{show_duration, system_words};

use crate::base::client::{Answers, Client, Error, Settings};
use crate::base::command::Call;
use crate::base::failure::{Failure, INTERRUPTED, is_terminal};
use crate::base::log::{Field, info};
use crate::base::output::text;

/// The length of the SHA-256 at the end of the stream.
const DIGEST: usize = 32;
/// The minimum page size of a database. Its length is a multiple of that.
const PAGE: u64 = 512;

pub(crate) async fn save(mut call: Call) -> Result<(), Failure> {
    let [path] = &call.args[..] else {
        return Err(Failure::args("snapshot save expects one argument <filename>"));
    };
    let path = path.clone();
    let is_limited = call.flags.is_given("command-timeout");
    let (settings, _) = call.settings().await?;
    let saving = download(&settings, Path::new(&path));
    let saved = match is_limited {
        true => tokio::time::timeout(call.timeout(), saving).await.unwrap_or(Err(Error::Late.to_string())),
        false => saving.await,
    };
    let version = saved.map_err(|message| Failure::new(INTERRUPTED, message))?;
    text(&format!("Snapshot saved at {path}\n"))?;
    if version.is_empty() { Ok(()) } else { text(&format!("Server version {version}\n")) }
}

/// A file that is removed when dropped, unless it was renamed.
pub(crate) struct Part(pub(crate) PathBuf);

impl Drop for Part {
    fn drop(&mut self) {
        // Fails if the file was renamed.
        let _ = fs::remove_file(&self.0);
    }
}

/// Downloads the state to a file beside `path`, checks and syncs it, and renames it. Returns the server's version.
async fn download(settings: &Settings, path: &Path) -> Result<String, String> {
    let [endpoint] = &settings.endpoints[..] else {
        let all = settings.endpoints.join(" ");
        return Err(format!("snapshot must be requested to one selected node, not multiple [{all}]"));
    };
    let client = Client::connect(settings).await.map_err(|error| error.to_string())?;
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    let part = Part(PathBuf::from(name));
    let shown = part.0.display().to_string();
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&part.0)
        .map_err(|error| format!("could not open {shown} (open {shown}: {})", system_words(&error)))?;
    info("created temporary db file", &[("path", Field::Text(&shown))]);
    let start = Instant::now();
    let opening = client.open(Method::Snapshot, stream::iter([SnapshotRequest {}]), false);
    let mut pieces = opening.await.map_err(|error: Error| error.to_string())?;
    info("fetching snapshot", &[("endpoint", Field::Text(endpoint))]);
    let failed = |error: &io::Error| format!("could not write snapshot: {}", system_words(error));
    let (mut size, mut version, mut digest, mut tail) = (0_u64, String::new(), Digest::default(), Vec::new());
    let mut progress = Progress { drawn: None };
    while let Some(piece) = next(&mut pieces).await? {
        file.write_all(&piece.blob).map_err(|error| failed(&error))?;
        size += piece.blob.len() as u64;
        tail.extend_from_slice(&piece.blob);
        let whole = tail.len().saturating_sub(DIGEST);
        digest.update(&tail[..whole]);
        tail.drain(..whole);
        if !piece.version.is_empty() {
            version = piece.version;
        }
        progress.draw(size, size + piece.remaining_bytes);
    }
    drop(progress);
    if size % PAGE != DIGEST as u64 {
        return Err(format!("sha256 checksum not found [bytes: {size}]"));
    }
    if digest.finish()[..] != tail[..] {
        return Err(
            "the sha256 checksum is not that of the bytes before it: they changed on their way".to_owned()
        );
    }
    file.sync_all().map_err(|error| format!("could not fsync snapshot: {}", system_words(&error)))?;
    drop(file);
    info(
        "fetched snapshot",
        &[
            ("endpoint", Field::Text(endpoint)),
            ("size", Field::Text(&human_size(size))),
            ("took", Field::Text(&show_duration(start.elapsed()))),
            ("etcd-version", Field::Text(&version)),
        ],
    );
    let to = path.display().to_string();
    fs::rename(&part.0, path)
        .map_err(|error| format!("could not rename {shown} to {to} ({})", system_words(&error)))?;
    info("saved", &[("path", Field::Text(&to))]);
    Ok(version)
}

async fn next(pieces: &mut Answers<SnapshotResponse>) -> Result<Option<SnapshotResponse>, String> {
    let failed = |status| format!("could not write snapshot: {}", Error::Refused(status));
    pieces.message().await.map_err(failed)
}

/// The progress on a terminal.
struct Progress {
    drawn: Option<Instant>,
}

impl Progress {
    fn draw(&mut self, done: u64, total: u64) {
        let is_due = self.drawn.is_none_or(|drawn| drawn.elapsed() > Duration::from_millis(100));
        if is_due && is_terminal() {
            self.drawn = Some(Instant::now());
            eprint!("\r\x1b[K{} of {}", human_size(done), human_size(total));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn.is_some() {
            eprint!("\r\x1b[K");
        }
    }
}
