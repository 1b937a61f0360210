//! Caches what was read from files until one of them changes.
//!
//! A file system can hang, so each cached value has a thread that checks its files. While that thread is
//! stuck, the last value stays in use.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::Error;

/// How long callers wait for a check of the files, counted from its start. After that, the file system counts
/// as hanging.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// What identifies a version of a file: its inode, its length, and the times of the last change of its
/// contents and of its inode.
type Stamp = (u64, u64, (i64, i64), (i64, i64));

type ReadFiles<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

/// The channel that requests a check from the thread. A request is the sender of a oneshot channel. The
/// thread drops it once it has completed a check that began after the request, and that wakes the requester.
type Requests = mpsc::Sender<oneshot::Sender<()>>;

/// A value that is made from files.
pub(crate) struct Reloading<T> {
    files: Vec<PathBuf>,
    read: ReadFiles<T>,
    /// Never held during a call to the file system.
    state: Mutex<State<T>>,
}

struct State<T> {
    /// The versions of the files that were read last; none for a missing file.
    stamps: Option<Vec<Option<Stamp>>>,
    /// The last value that could be read.
    last_good: Option<Arc<T>>,
    /// The error of the last read, if it has failed.
    failure: Option<Arc<Error>>,
    /// When the last check began, and whether it still runs.
    checked: Instant,
    is_checking: bool,
    /// The channel to the checking thread, once that has been started.
    thread: Option<Requests>,
}

impl<T> State<T> {
    /// How long a caller may still wait for a check. `None` if the running check has exceeded
    /// [`CHECK_TIMEOUT`], so that the file system counts as hanging.
    fn time_left(&self) -> Option<Duration> {
        if self.is_checking { CHECK_TIMEOUT.checked_sub(self.checked.elapsed()) } else { Some(CHECK_TIMEOUT) }
    }
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Creates a value that `read` builds from `files` at the first check.
    pub(crate) fn new(
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, Error> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let checked = Instant::now();
        let state =
            State { stamps: None, last_good: None, failure: None, checked, is_checking: false, thread: None };
        Arc::new(Reloading { files, read: Box::new(read), state: Mutex::new(state) })
    }

    /// Reads the files now, on the calling thread, so that there is a value even if they become invalid
    /// before the first check.
    pub(crate) fn loaded(self: Arc<Self>) -> Result<Arc<Self>, Error> {
        let stamps = self.stamps();
        let last_good = (self.read)()?;
        self.state.lock().stamps = Some(stamps);
        self.state.lock().last_good = Some(Arc::new(last_good));
        Ok(self)
    }

    /// Begins to read the files in the background. [`Self::reload`] then waits for this first read only up to
    /// [`CHECK_TIMEOUT`], and not indefinitely.
    pub(crate) fn loading(self: Arc<Self>) -> Arc<Self> {
        // `request_check` limits the wait only if `stamps` is set. An empty list differs from the real
        // stamps, so the check still treats the files as changed, and reads them.
        self.state.lock().stamps = Some(Vec::new());
        self.request_check();
        self
    }

    /// Why the files cannot be read.
    pub(crate) fn failure(&self) -> Option<String> {
        let state = self.state.lock();
        match self.files.first().filter(|_| state.time_left().is_none()) {
            Some(file) => Some(format!("{}: the file system does not respond", file.display())),
            None => state.failure.as_ref().map(ToString::to_string),
        }
    }

    /// The result of the last check.
    pub(crate) fn now(&self) -> Result<Arc<T>, Arc<Error>> {
        let state = self.state.lock();
        match (&state.failure, &state.last_good) {
            (None, Some(last_good)) => Ok(Arc::clone(last_good)),
            (Some(failure), _) => Err(Arc::clone(failure)),
            (None, None) => Err(Arc::new(Error::Settings("the TLS files have not been read yet".to_owned()))),
        }
    }

    /// The last value that could be read, even if the last check has failed. During a renewal, some files may
    /// be new and others not yet.
    ///
    /// # Errors
    /// The files could never be read.
    pub(crate) fn now_or_before(&self) -> Result<Arc<T>, Arc<Error>> {
        let last_good = self.state.lock().last_good.clone();
        last_good.map_or_else(|| self.now(), Ok)
    }

    /// Waits until the value reflects the current files, unless the file system hangs.
    pub(crate) async fn reload(self: &Arc<Self>) {
        if let Some((limit, checked)) = self.request_check() {
            let _ = tokio::time::timeout(limit, checked).await;
        }
    }

    /// Requests a check of the files. Returns how long to wait, and a receiver that completes after the
    /// check. `None` if there is nothing to wait for: the file system hangs, or the check has run on this
    /// thread.
    pub(crate) fn request_check(self: &Arc<Self>) -> Option<(Duration, oneshot::Receiver<()>)> {
        let (request, checked) = oneshot::channel();
        let limit = {
            let mut state = self.state.lock();
            // Before the first read there is no value to fall back on, so the caller waits without a limit.
            let limit = if state.stamps.is_some() { state.time_left()? } else { Duration::MAX };
            let thread = state.thread.take().or_else(|| self.start_thread());
            state.thread = thread.filter(|thread| thread.send(request).is_ok());
            state.thread.is_some().then_some(limit)
        };
        if limit.is_none() {
            // No thread could be started, so check on the calling thread.
            self.check();
        }
        Some((limit?, checked))
    }

    /// Starts the thread that checks the files. It exits when this value is dropped.
    fn start_thread(self: &Arc<Self>) -> Option<Requests> {
        let this = Arc::downgrade(self);
        let (sender, requests) = mpsc::channel();
        let serve = move || {
            while let (Ok(_first), Some(this)) = (requests.recv(), this.upgrade()) {
                // One check serves all waiting requests. `_first` and `_others` are dropped after the check,
                // which wakes their requesters.
                let _others: Vec<_> = requests.try_iter().collect();
                this.check();
            }
        };
        std::thread::Builder::new().name("tls-files".to_owned()).spawn(serve).ok().map(|_| sender)
    }

    fn stamps(&self) -> Vec<Option<Stamp>> {
        self.files.iter().map(|file| file.metadata().ok().map(stamp)).collect()
    }

    /// Reads the files on the calling thread, if their metadata have changed.
    fn check(&self) {
        let mut state = self.state.lock();
        (state.checked, state.is_checking) = (Instant::now(), true);
        // The stamps are taken before reading, so that the next check notices a change during the read.
        let stamps = Some(MutexGuard::unlocked(&mut state, || self.stamps()));
        let is_same = state.stamps == stamps;
        // Retry an I/O error even if the files are unchanged, since its cause, such as too many open files,
        // can be temporary.
        if !is_same || matches!(state.failure.as_deref(), Some(Error::File { .. })) {
            match MutexGuard::unlocked(&mut state, &self.read) {
                Ok(value) => {
                    if state.last_good.is_some() {
                        let files = Vec::from_iter(self.files.iter().map(|file| file.to_string_lossy()));
                        tracing::info!(files = files.join(","), "reloaded TLS files");
                    }
                    (state.last_good, state.failure) = (Some(Arc::new(value)), None);
                }
                // The failure of these unchanged files was logged already.
                Err(error) if is_same => state.failure = Some(Arc::new(error)),
                Err(error) => {
                    let what = if state.last_good.is_some() {
                        "failed to re-read TLS files"
                    } else {
                        "failed to read TLS files"
                    };
                    tracing::warn!(%error, "{what}");
                    state.failure = Some(Arc::new(error));
                }
            }
        }
        (state.stamps, state.is_checking) = (stamps, false);
    }
}

fn stamp(file: Metadata) -> Stamp {
    (file.ino(), file.size(), (file.mtime(), file.mtime_nsec()), (file.ctime(), file.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn an_error_of_the_system_is_retried_without_a_change() {
        let reads = AtomicUsize::new(0);
        let value = Reloading::new(Vec::new(), move || match reads.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Error::file("f".as_ref(), std::io::Error::other("too many open files"))),
            _ => Ok(()),
        });
        value.check();
        assert!(value.failure().is_some());
        value.check();
        assert_eq!(value.failure(), None);
    }

    #[test]
    fn files_are_read_again_when_they_change_and_only_then() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        let reads = Arc::new(AtomicUsize::new(0));
        let path = file.clone();
        let count = Arc::clone(&reads);
        let text = Reloading::new(vec![file.clone()], move || {
            count.fetch_add(1, Ordering::Relaxed);
            fs::read_to_string(&path).map_err(|error| Error::file(&path, error))
        });
        text.check();
        assert!(text.now().is_err() && text.now_or_before().is_err());
        fs::write(&file, "one").unwrap();
        text.check();
        assert_eq!(*text.now().unwrap(), "one");
        let before = reads.load(Ordering::Relaxed);
        for _ in 0..10 {
            text.check();
            assert_eq!(*text.now().unwrap(), "one");
        }
        assert_eq!(reads.load(Ordering::Relaxed), before);
        // As certificates are renewed: a file of the same length is moved to its place.
        let new = dir.path().join("new");
        fs::write(&new, "two").unwrap();
        fs::rename(&new, &file).unwrap();
        text.check();
        assert_eq!(*text.now().unwrap(), "two");
        fs::remove_file(&file).unwrap();
        text.check();
        assert!(text.now().is_err(), "strictly: it is not there");
        assert_eq!(*text.now_or_before().unwrap(), "two");
        fs::write(&file, "three").unwrap();
        text.check();
        assert_eq!(*text.now().unwrap(), "three");
    }

    #[tokio::test]
    async fn the_last_value_is_used_while_a_read_hangs() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (results, read) = mpsc::sync_channel(1);
        let read = Mutex::new(read);
        results.send("old").unwrap();
        let value = Reloading::new(vec![file.path().into()], move || Ok(read.lock().recv().unwrap()));
        let value = value.loaded().unwrap();
        fs::write(&file, "changed").unwrap();
        while value.failure().is_none() {
            value.reload().await;
        }
        assert!(value.failure().unwrap().ends_with("does not respond"));
        assert!(futures_util::FutureExt::now_or_never(value.reload()).is_some());
        assert_eq!(*value.now().unwrap(), "old");
        results.send("new").unwrap();
        ::tests::wait_for("the read ends", async || value.failure().is_none().then_some(())).await.unwrap();
        assert_eq!(*value.now().unwrap(), "new");
    }
}
