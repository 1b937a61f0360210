//! Runs a real etcd and its etcdctl, for tests of Cairn's compatibility with them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::{Member, Process};

/// The directory with the binaries of real etcd (`etcd`, `etcdctl`), if this machine has them.
pub fn etcd_directory() -> Option<PathBuf> {
    std::env::var_os("CAIRN_ETCD_BIN_DIR").filter(|directory| !directory.is_empty()).map(PathBuf::from)
}

/// The directory of [`etcd_directory`], for a test with `#[ignore = "needs etcd"]`. `scripts/test/system`
/// runs such tests if etcd is installed.
///
/// # Panics
/// If `CAIRN_ETCD_BIN_DIR` is not set.
pub fn etcd_binaries() -> PathBuf {
    etcd_directory().expect("CAIRN_ETCD_BIN_DIR is set; see scripts/install/etcd")
}

/// A single-member etcd cluster. Its process is killed when this value is dropped.
pub struct Etcd {
    binaries: PathBuf,
    _process: Process,
    member: Member,
}

impl Etcd {
    /// Starts etcd on a data directory, and waits until it serves.
    ///
    /// # Errors
    /// Fails if etcd does not become ready. The error contains its log.
    pub fn start(binaries: &Path, data: &Path) -> Result<Etcd> {
        let member = Member::new("default", data)?;
        let process = member.launch(&binaries.join("etcd"), &[]).spawn()?;
        process.ready()?;
        Ok(Etcd { binaries: binaries.to_owned(), _process: process, member })
    }

    /// An etcdctl command without arguments, whose endpoint is this etcd.
    pub fn etcdctl(&self) -> Command {
        let mut command = Command::new(self.binaries.join("etcdctl"));
        command.env("ETCDCTL_API", "3").env("ETCDCTL_ENDPOINTS", self.member.client.url());
        command
    }

    /// Runs etcdctl against this etcd, and returns its standard output.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        output(self.etcdctl().args(arguments))
    }
}

/// Runs a command, and returns its standard output.
///
/// # Panics
/// If the command fails.
pub fn output(command: &mut Command) -> String {
    let output = command.output().expect("the command runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("the output is text")
}
