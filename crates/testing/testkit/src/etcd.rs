//! Real etcd, for tests of what Cairn shares with it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::{Member, Process};

/// The directory with the binaries of real etcd (`etcd`, `etcdctl`), if this machine has them.
pub fn etcd_directory() -> Option<PathBuf> {
    std::env::var_os("CAIRN_ETCD_BIN_DIR").filter(|directory| !directory.is_empty()).map(PathBuf::from)
}

/// As [`etcd_directory`], for a test with `#[ignore = "needs etcd"]`. `scripts/test/system` runs those if there is an etcd.
///
/// # Panics
/// If there is none.
pub fn etcd_binaries() -> PathBuf {
    etcd_directory().expect("CAIRN_ETCD_BIN_DIR is set; see scripts/install/etcd")
}

/// A lone etcd. It is killed when this is dropped.
pub struct Etcd {
    binaries: PathBuf,
    _process: Process,
    member: Member,
}

impl Etcd {
    /// Starts it on a data directory, and waits until it serves.
    ///
    /// # Errors
    /// Its log.
    pub fn start(binaries: &Path, data: &Path) -> Result<Etcd> {
        let member = Member::new("default", data)?;
        let process = member.launch(&binaries.join("etcd"), &[]).spawn()?;
        process.ready()?;
        Ok(Etcd { binaries: binaries.to_owned(), _process: process, member })
    }

    /// A command of etcdctl.
    pub fn etcdctl(&self) -> Command {
        let mut command = Command::new(self.binaries.join("etcdctl"));
        command.env("ETCDCTL_API", "3").env("ETCDCTL_ENDPOINTS", self.member.client.url());
        command
    }

    /// The output of etcdctl for this command line.
    ///
    /// # Panics
    /// If it fails.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        output(self.etcdctl().args(arguments))
    }
}

/// The output of a command.
///
/// # Panics
/// If it fails.
pub fn output(command: &mut Command) -> String {
    let output = command.output().expect("the command runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("the output is text")
}
