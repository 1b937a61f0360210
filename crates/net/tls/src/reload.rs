//! Caches what was read from files until one of them changes.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Error;

/// What identifies a version of a file: its inode, its length, and the times of the last change of its contents and of its
/// inode.
type Stamp = (u64, u64, (i64, i64), (i64, i64));

type Read<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

/// A value that is made from files. Each access checks their metadata, and reads them only if these have changed.
pub(crate) struct Reloading<T> {
    files: Vec<PathBuf>,
    read: Read<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    /// The versions of the files that were read last; none for a missing file.
    stamps: Option<Vec<Option<Stamp>>>,
    /// The last value that could be read.
    good: Option<Arc<T>>,
    failure: Option<Arc<Error>>,
}

impl<T> Reloading<T> {
    /// Reads `files` with `read` at the first access.
    pub(crate) fn new(
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, Error> + Send + Sync + 'static,
    ) -> Reloading<T> {
        let state = Mutex::new(State { stamps: None, good: None, failure: None });
        Reloading { files, read: Box::new(read), state }
    }

    /// Reads the files at once, so that there is a value even if they are broken before the first access.
    pub(crate) fn loaded(self) -> Result<Reloading<T>, Error> {
        let stamps = Some(self.stamps());
        let good = Some(Arc::new((self.read)()?));
        Ok(Reloading { state: Mutex::new(State { stamps, good, failure: None }), ..self })
    }

    /// Why the files cannot be read now.
    pub(crate) fn failure(&self) -> Option<String> {
        self.refresh().failure.as_ref().map(ToString::to_string)
    }

    /// The current value.
    ///
    /// # Errors
    /// The files cannot be read now.
    pub(crate) fn now(&self) -> Result<Arc<T>, Arc<Error>> {
        let state = self.refresh();
        match (&state.failure, &state.good) {
            (None, Some(good)) => Ok(Arc::clone(good)),
            (Some(failure), _) => Err(Arc::clone(failure)),
            (None, None) => Err(Arc::new(Error::Settings("nothing was read".to_owned()))),
        }
    }

    /// The current value, or the last one that could be read: some of the files may be renewed and others not yet.
    ///
    /// # Errors
    /// The files could never be read.
    pub(crate) fn now_or_before(&self) -> Result<Arc<T>, Arc<Error>> {
        let good = self.refresh().good.clone();
        good.map_or_else(|| self.now(), Ok)
    }

    fn stamps(&self) -> Vec<Option<Stamp>> {
        self.files.iter().map(|file| file.metadata().ok().map(stamp)).collect()
    }

    fn refresh(&self) -> parking_lot::MutexGuard<'_, State<T>> {
        let mut state = self.state.lock();
        // Taken before reading, so that the next access notices a change during reading.
        let stamps = self.stamps();
        let is_same = state.stamps.as_ref() == Some(&stamps);
        // An error of the system, such as too many open files, can end without a change.
        if is_same && !matches!(state.failure.as_deref(), Some(Error::File { .. })) {
            return state;
        }
        state.stamps = Some(stamps);
        match (self.read)() {
            Ok(value) => (state.good, state.failure) = (Some(Arc::new(value)), None),
            Err(error) if is_same => state.failure = Some(Arc::new(error)),
            Err(error) => {
                let what = if state.good.is_some() {
                    "failed to re-read TLS files"
                } else {
                    "failed to read TLS files"
                };
                tracing::warn!(%error, "{what}");
                state.failure = Some(Arc::new(error));
            }
        }
        state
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
        assert!(value.failure().is_some());
        assert_eq!(value.failure(), None);
    }

    #[test]
    fn files_are_read_again_when_they_change_and_only_then() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        let reads = Arc::new(AtomicUsize::new(0));
        let (path, count) = (file.clone(), Arc::clone(&reads));
        let text = Reloading::new(vec![file.clone()], move || {
            count.fetch_add(1, Ordering::Relaxed);
            fs::read_to_string(&path).map_err(|error| Error::file(&path, error))
        });
        assert!(text.now().is_err() && text.now_or_before().is_err());
        fs::write(&file, "one").unwrap();
        assert_eq!(*text.now().unwrap(), "one");
        let before = reads.load(Ordering::Relaxed);
        for _ in 0..10 {
            assert_eq!(*text.now().unwrap(), "one");
        }
        assert_eq!(reads.load(Ordering::Relaxed), before);
        // As certificates are renewed: a file of the same length is moved to its place.
        let new = dir.path().join("new");
        fs::write(&new, "two").unwrap();
        fs::rename(&new, &file).unwrap();
        assert_eq!(*text.now().unwrap(), "two");
        fs::remove_file(&file).unwrap();
        assert!(text.now().is_err(), "strictly: it is not there");
        assert_eq!(*text.now_or_before().unwrap(), "two");
        fs::write(&file, "three").unwrap();
        assert_eq!(*text.now().unwrap(), "three");
    }
}
