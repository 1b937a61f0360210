//! The command line.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};

use crate::access::Access;

const USAGE: &str =
    "usage: history DIR [--seconds N] [--replicas] [--serializable] [--unguarded] [--from-now]
       [--endpoints URL,URL [--cacert FILE] [--cert FILE --key FILE] [--insecure-skip-tls-verify]
        [--user NAME[:PASSWORD]] [--password PASSWORD]]";

/// Flags of etcdctl with a value. Their variables are read, too.
const ETCDCTL: [&str; 6] = ["endpoints", "cacert", "cert", "key", "user", "password"];

pub(crate) struct Options {
    pub(crate) directory: PathBuf,
    pub(crate) seconds: u64,
    /// Whether the clients use six replicas instead of the members.
    pub(crate) replicas: bool,
    pub(crate) planted: Planted,
    /// The caller's cluster. Without one, three members are started.
    pub(crate) access: Option<Access>,
}

/// Mistakes that a checker has to notice.
#[derive(Clone, Copy, Default)]
pub(crate) struct Planted {
    /// `--serializable`: reads of registers and lists ask no leader.
    pub(crate) stale_reads: bool,
    /// `--unguarded`: who holds a lock or an office writes without a look at its token.
    pub(crate) unguarded_writes: bool,
    /// `--from-now`: watchers that come back do not say what they have seen.
    pub(crate) forgetful_watchers: bool,
}

impl Options {
    /// Reads the arguments of this process.
    ///
    /// # Errors
    /// They are not understood, or a file is invalid.
    pub(crate) fn read() -> Result<Self> {
        let (mut directory, mut seconds, mut planted) = (None, 30, Planted::default());
        let (mut etcdctl, mut skip_verify, mut replicas) = (BTreeMap::new(), false, false);
        let mut words = std::env::args().skip(1);
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else {
                if word.starts_with('-') || directory.replace(PathBuf::from(word)).is_some() {
                    bail!(USAGE);
                }
                continue;
            };
            let (name, value) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag, None),
            };
            let mut value = || value.clone().or_else(|| words.next()).context(USAGE);
            match name {
                "seconds" => seconds = value()?.parse().context("--seconds takes a number")?,
                "replicas" => replicas = true,
                "serializable" => planted.stale_reads = true,
                "unguarded" => planted.unguarded_writes = true,
                "from-now" => planted.forgetful_watchers = true,
                "insecure-skip-tls-verify" => skip_verify = true,
                name if ETCDCTL.contains(&name) => _ = etcdctl.insert(name.to_owned(), value()?),
                _ => bail!(USAGE),
            }
        }
        let directory = directory.context(USAGE)?;
        // The variables alone do not mean that somebody wants all this on the cluster that they name.
        let access = match etcdctl.contains_key("endpoints") {
            true => {
                Some(Access::read(|name| etcdctl.get(name).cloned().or_else(|| variable(name)), skip_verify)?)
            }
            false if etcdctl.is_empty() => None,
            false => bail!("name your cluster with --endpoints\n{USAGE}"),
        };
        Ok(Self { directory, seconds, replicas, planted, access })
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(format!("ETCDCTL_{}", name.to_ascii_uppercase())).ok().filter(|value| !value.is_empty())
}
