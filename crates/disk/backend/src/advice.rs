//! Advises the kernel how the store's file will be read.

use std::fs::File;

/// Turns read-ahead off for the store's file until this is dropped. Reading only the rows skips the values
/// between them, so read-ahead would read megabytes for nothing.
pub struct RandomReads(Option<File>);

impl RandomReads {
    /// `file` must share its handle with the one that is read; advice does not apply to other handles.
    pub(crate) fn begin(file: Option<File>) -> RandomReads {
        file.iter().for_each(|file| advise(file, true));
        RandomReads(file)
    }
}

impl Drop for RandomReads {
    fn drop(&mut self) {
        self.0.iter().for_each(|file| advise(file, false));
    }
}

/// Turns read-ahead off or on for a handle. Ignores errors, since advice is optional.
pub(crate) fn advise(file: &File, scattered: bool) {
    platform::advise(file, if scattered { platform::Advice::Random } else { platform::Advice::Normal });
}
