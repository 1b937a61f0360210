//! `snapshot save`: saves the state of a member to a file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use api::{Method, human_size};
use bolt::digest::Digest;
use futures_util::stream;
use go_compat::flags::Flag;
use go_compat::{show_duration, system_words};

use crate::base::cleanup::Unfinished;
use crate::base::client::{Client, Error, Responses};
use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::{Failure, INTERRUPTED, is_terminal};
use crate::base::flags::switch;
use crate::base::log::{Field, info};
use crate::base::output::{self, text};
use crate::base::scratch::Scratch;
use crate::connection::waiting;

/// The length of the SHA-256 at the end of the stream.
const DIGEST_BYTES: usize = 32;
/// The minimum page size of a database, in bytes. The length of every database is a multiple of this size.
const PAGE: u64 = 512;

/// The usage of the command.
pub(crate) const USAGE: &str = "save <filename>";

/// The flags of `cairn snapshot save`. etcdctl's command has none.
pub(crate) static CAIRN_FLAGS: [Flag; 1] =
    [switch("force", "save the data even if it differs from that of a majority of the members")];

pub(crate) async fn save(mut call: Call) -> Result<(), Failure> {
    let [path] = &call.args[..] else {
        return Err(Failure::args("snapshot save expects one argument <filename>"));
    };
    let path = path.clone();
    let has_timeout = call.flags.is_given("command-timeout");
    // True if the command was called as `cairn snapshot save`, the alias of etcdctl's command.
    let is_cairn = is_etcdctl_alias(call.command());
    let (mut settings, _) = call.settings().await?;
    settings.accepts_differing_data = is_cairn && call.flags.is_set("force");
    let [endpoint] = &settings.endpoints[..] else {
        let all = settings.endpoints.join(" ");
        let why = format!("snapshot must be requested to one selected node, not multiple [{all}]");
        return Err(Failure::new(INTERRUPTED, why));
    };
    let is_piped = is_cairn && path == "-";
    if is_piped {
        output::require_redirection()?;
    }
    let until = tokio::time::Instant::now() + call.timeout();
    // Under the name `cairn`, wait a limited time for the endpoint to respond. Under the name `etcdctl`, this
    // call returns at once. The exit code of a failed save is `INTERRUPTED`, whatever the cause.
    waiting::for_member(&call, &settings)
        .await
        .map_err(|failure| Failure { code: INTERRUPTED, ..failure })?;
    let saving = async {
        let client = Client::connect(&settings).await.map_err(|error| error.to_string())?;
        if is_piped {
            return download(&client, endpoint, &mut tty::stdout()).await;
        }
        if !is_cairn {
            return save_file(&client, endpoint, &path, format!("{path}.part")).await;
        }
        // `cairn` downloads into a new directory, because the operator may already have a file or a symbolic
        // link at `{path}.part`, the name that etcdctl uses.
        let dir = Path::new(&path).parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        let scratch = Scratch::within(dir)
            .map_err(|error| format!("cannot write to {}: {}", dir.display(), error.kind()))?;
        save_file(&client, endpoint, &path, scratch.path().join("part").display().to_string()).await
    };
    let saved = match has_timeout {
        true => tokio::time::timeout_at(until, saving).await.unwrap_or(Err(Error::Late.to_string())),
        false => saving.await,
    };
    let version = saved.map_err(|message| Failure::new(INTERRUPTED, message))?;
    if is_piped {
        return Ok(());
    }
    text(&format!("Snapshot saved at {path}\n"))?;
    if version.is_empty() { Ok(()) } else { text(&format!("Server version {version}\n")) }
}

/// Downloads the state to `part`, syncs it, and renames it to `path`. Returns the server's version.
async fn save_file(client: &Client, endpoint: &str, path: &str, part: String) -> Result<String, String> {
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&part)
        .map_err(|error| format!("could not open {part} (open {part}: {})", system_words(&error)))?;
    // This guard removes the partial file if the download fails or is interrupted.
    let _unfinished = Unfinished::new(part.clone().into());
    info("created temporary db file", &[("path", Field::Text(&part))]);
    let version = download(client, endpoint, &mut file).await?;
    file.sync_all().map_err(|error| format!("could not fsync snapshot: {}", system_words(&error)))?;
    drop(file);
    fs::rename(&part, path)
        .map_err(|error| format!("could not rename {part} to {path} ({})", system_words(&error)))?;
    info("saved", &[("path", Field::Text(path))]);
    Ok(version)
}

/// Downloads and checks the state. Returns the server's version.
async fn download(client: &Client, endpoint: &str, file: &mut dyn Write) -> Result<String, String> {
    let start = Instant::now();
    let opening = client.open(Method::Snapshot, stream::iter([SnapshotRequest {}]), false);
    let mut pieces = opening.await.map_err(|error: Error| error.to_string())?;
    info("fetching snapshot", &[("endpoint", Field::Text(endpoint))]);
    let failed = |error: &io::Error| format!("could not write snapshot: {}", system_words(error));
    let mut size = 0_u64;
    let mut version = String::new();
    let mut digest = Digest::default();
    let mut tail = Vec::new();
    let mut progress = Progress { drawn_at: None };
    while let Some(piece) = next(&mut pieces).await? {
        file.write_all(&piece.blob).map_err(|error| failed(&error))?;
        size += piece.blob.len() as u64;
        tail.extend_from_slice(&piece.blob);
        // The last `DIGEST_BYTES` bytes are held back, since they may be the checksum itself.
        let hashable_bytes = tail.len().saturating_sub(DIGEST_BYTES);
        digest.update(&tail[..hashable_bytes]);
        tail.drain(..hashable_bytes);
        if !piece.version.is_empty() {
            version = piece.version;
        }
        progress.draw(size, size + piece.remaining_bytes);
    }
    drop(progress);
    // A complete snapshot consists of whole pages, followed by the checksum.
    if size % PAGE != DIGEST_BYTES as u64 {
        return Err(format!("sha256 checksum not found [bytes: {size}]"));
    }
    if digest.finish()[..] != tail[..] {
        return Err(
            "the snapshot does not match its sha256 checksum: it was corrupted during the download; run the \
             command again"
                .to_owned(),
        );
    }
    file.flush().map_err(|error| failed(&error))?;
    info(
        "fetched snapshot",
        &[
            ("endpoint", Field::Text(endpoint)),
            ("size", Field::Text(&human_size(size))),
            ("took", Field::Text(&show_duration(start.elapsed()))),
            ("etcd-version", Field::Text(&version)),
        ],
    );
    Ok(version)
}

async fn next(pieces: &mut Responses<SnapshotResponse>) -> Result<Option<SnapshotResponse>, String> {
    let failed = |status| format!("could not write snapshot: {}", Error::Refused(status));
    pieces.message().await.map_err(failed)
}

/// The progress on a terminal.
struct Progress {
    drawn_at: Option<Instant>,
}

impl Progress {
    fn draw(&mut self, done: u64, total: u64) {
        let is_redraw_due =
            self.drawn_at.is_none_or(|drawn_at| drawn_at.elapsed() > Duration::from_millis(100));
        if is_redraw_due && is_terminal() {
            self.drawn_at = Some(Instant::now());
            tty::stderr().progress(&format!("{} of {}", human_size(done), human_size(total)));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn_at.is_some() {
            tty::stderr().progress("");
        }
    }
}
