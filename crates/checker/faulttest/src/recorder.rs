//! Writes the histories and the journal of a run, as lines of EDN. Buffered lines are appended every second,
//! so memory does not grow, and a killed run leaves all but its last lines.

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
    /// The zero of the run's clock.
    begun: Cell<Instant>,
    /// For each file name, the number of lines so far, and the text that is not flushed yet.
    files: RefCell<HashMap<String, (u64, String)>>,
    /// The number of operations that have succeeded, for the progress messages.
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

    /// Resets the run's clock to zero. It is called before the first line is added.
    pub(crate) fn start(&self) {
        self.begun.set(Instant::now());
    }

    pub(crate) fn now(&self) -> Duration {
        self.begun.get().elapsed()
    }

    /// Buffers a line for `file`. The line is an EDN map: `kind` is its `:type`, and `rest` has the entries
    /// that follow.
    pub(crate) fn add(&self, file: &str, kind: &str, rest: &str) {
        let mut files = self.files.borrow_mut();
        let (index, text) = files.entry(file.to_owned()).or_default();
        *text += &format!("{{:index {index}, :time {}, :type :{kind}, {rest}}}\n", self.now().as_nanos());
        *index += 1;
        self.successes.update(|count| count + u64::from(kind == "ok"));
    }

    /// Adds an event to the journal. `function` and `value` are the `:f` and `:value` of its line.
    pub(crate) fn journal(&self, function: &str, value: &str) {
        self.add(JOURNAL, "info", &format!(":process :nemesis, :f :{function}, :value {value}"));
    }

    /// Records a reason why the run cannot pass. Unless the check finds a violation, the verdict is then
    /// "undecided".
    pub(crate) fn mark_undecided(&self, reason: &str) {
        self.journal("doubt", &string(reason));
    }

    /// Records a remark for the summary, which does not affect the verdict.
    pub(crate) fn note(&self, sentence: &str) {
        self.journal("note", &string(sentence));
    }

    pub(crate) fn has_file(&self, file: &str) -> bool {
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

    /// Writes the journal's last line, with the number of lines of each workload. The checker uses it to
    /// detect missing lines.
    pub(crate) fn finish(&self) -> Result<()> {
        let counts = Workload::ALL.map(Workload::name).map(|workload| {
            let files = self.files.borrow();
            let workload_files = files.iter().filter(|(name, _)| Path::new(name).starts_with(workload));
            format!(":{workload} {}", workload_files.map(|(_, (lines, _))| lines).sum::<u64>())
        });
        self.journal("end", &format!("{{{}}}", counts.join(", ")));
        self.flush()
    }
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)?.write_all(text.as_bytes())
}
