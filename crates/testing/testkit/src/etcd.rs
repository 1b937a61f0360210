//! Real etcd, for tests of what Cairn shares with it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::{Port, Process};

/// The directory with the binaries of real etcd (`etcd`, `etcdctl`), if this machine has them.
pub fn etcd_directory() -> Option<PathBuf> {
    std::env::var_os("CAIRN_ETCD_BIN_DIR").filter(|directory| !directory.is_empty()).map(PathBuf::from)
}

/// etcd's flags for a member: its name and data, its URLs for clients and for peers, and `name=URL` of all founders.
pub fn member_flags(name: &str, data: &Path, client: &str, peer: &str, founders: &str) -> Vec<String> {
    let data = data.display().to_string();
    let flags = [
        ("name", name),
        ("data-dir", data.as_str()),
        ("listen-client-urls", client),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer),
        ("initial-advertise-peer-urls", peer),
        ("initial-cluster", founders),
    ];
    flags.iter().map(|(flag, value)| format!("--{flag}={value}")).collect()
}

/// The place of the leader among members that tell their id, that of their leader, and their term: if all agree.
pub fn agreed_leader(told: &[(u64, u64, u64)]) -> Option<usize> {
    let &(_, leader, term) = told.first()?;
    let agree = told.iter().all(|&(_, other, at)| (other, at) == (leader, term));
    told.iter().position(|&(id, _, _)| agree && id == leader)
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
    client: Port,
    _peer: Port,
    _process: Process,
}

impl Etcd {
    /// Starts it on a data directory, and waits until it serves.
    ///
    /// # Errors
    /// Its log.
    pub fn start(binaries: &Path, data: &Path) -> Result<Etcd> {
        let (client, peer) = (Port::reserve()?, Port::reserve()?);
        let founders = format!("default={}", peer.url());
        let flags = member_flags("default", data, &client.url(), &peer.url(), &founders);
        let process = Process::spawn(&binaries.join("etcd"), &flags, &[])?;
        process.ready()?;
        Ok(Etcd { binaries: binaries.to_owned(), client, _peer: peer, _process: process })
    }

    /// A command of etcdctl.
    pub fn etcdctl(&self) -> Command {
        let mut command = Command::new(self.binaries.join("etcdctl"));
        command.env("ETCDCTL_API", "3").env("ETCDCTL_ENDPOINTS", self.client.url());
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
