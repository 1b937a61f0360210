//! Writes the files of a run. Lines are appended every second, so memory does not grow and a killed run leaves a prefix.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use history_checker::edn::string;
use history_checker::{JOURNAL, Workload};

pub(crate) struct Recorder {
    directory: PathBuf,
    begun: Cell<Instant>,
    /// The number of lines of each file, and those that are not written yet.
    files: RefCell<HashMap<String, (u64, String)>>,
    pub(crate) successes: Cell<u64>,
}

impl Recorder {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            begun: Instant::now().into(),
            files: RefCell::default(),
            successes: 0.into(),
        }
    }

    /// Sets the time to zero, before the first line.
    pub(crate) fn start(&self) {
        self.begun.set(Instant::now());
    }

    pub(crate) fn now(&self) -> Duration {
        self.begun.get().elapsed()
    }

    /// Adds a line. `rest` has the entries of its map that follow `:type`.
    pub(crate) fn add(&self, file: &str, kind: &str, rest: &str) {
        let mut files = self.files.borrow_mut();
        let (index, text) = files.entry(file.to_owned()).or_default();
        *text += &format!("{{:index {index}, :time {}, :type :{kind}, {rest}}}\n", self.now().as_nanos());
        *index += 1;
        self.successes.update(|count| count + u64::from(kind == "ok"));
    }

    pub(crate) fn journal(&self, function: &str, value: &str) {
        self.add(JOURNAL, "info", &format!(":process :nemesis, :f :{function}, :value {value}"));
    }

    /// Records why the run cannot pass.
    pub(crate) fn doubt(&self, reason: &str) {
        self.journal("doubt", &string(reason));
    }

    pub(crate) fn note(&self, sentence: &str) {
        self.journal("note", &string(sentence));
    }

    pub(crate) fn has(&self, file: &str) -> bool {
        self.files.borrow().contains_key(file)
    }

    pub(crate) fn flush(&self) -> Result<()> {
        for (name, (_, text)) in self.files.borrow_mut().iter_mut().filter(|(_, (_, text))| !text.is_empty())
        {
            let path = self.directory.join(name);
            append(&path, &std::mem::take(text))
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Writes the last line, by which the judge knows that nothing is missing.
    pub(crate) fn finish(&self) -> Result<()> {
        let counts = Workload::ALL.map(Workload::name).map(|workload| {
            let files = self.files.borrow();
            let own = files.iter().filter(|(name, _)| Path::new(name).starts_with(workload));
            format!(":{workload} {}", own.map(|(_, (lines, _))| lines).sum::<u64>())
        });
        self.journal("end", &format!("{{{}}}", counts.join(", ")));
        self.flush()
    }
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)?.write_all(text.as_bytes())
}
