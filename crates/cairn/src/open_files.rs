//! The limit of open files, and how many of them may be connections.
//!
//! If clients could use all file descriptors, the log could not open its next segment, and the member would stop.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tls::ConnectionLimit;

/// The descriptors that clients may not use (etcd's number). They are for the log, the store, snapshots, threads and
/// connections between members.
const RESERVED: u64 = 150;

/// The part of these that is for connections from other members: six from each of eight, and some more, since a
/// broken one may still be open when its successor arrives.
const FOR_PEERS: usize = 64;

/// The limits of connections.
pub(crate) struct Limits {
    /// For the client ports and the metrics ports together.
    pub(crate) clients: ConnectionLimit,
    /// For the peer port.
    pub(crate) peers: ConnectionLimit,
}

/// The maximum number of connections of a proxy. Raises the limit of open files first.
///
/// # Errors
/// The limit of open files is too low.
pub(crate) fn connections() -> Result<usize, String> {
    limits()?;
    for_clients(getrlimit(Resource::Nofile).current)
}

/// Raises the limit of open files to the maximum, as every Go program does, and divides it.
///
/// # Errors
/// The limit is too low to serve clients.
pub(crate) fn limits() -> Result<Limits, String> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If that fails, the limit stays as it is.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let most = for_clients(getrlimit(Resource::Nofile).current)?;
    let clients = ConnectionLimit::new(most);
    Ok(Limits { peers: clients.with_reserved(FOR_PEERS), clients })
}

/// The number of connections for clients with this limit of open files. None stands for no limit.
fn for_clients(files: Option<u64>) -> Result<usize, String> {
    let files = files.unwrap_or(u64::MAX);
    match files.checked_sub(RESERVED) {
        None | Some(0) => Err(format!(
            "file descriptor limit of etcd process is too low; please set higher: it is {files}, and {RESERVED} are \
             reserved for the WAL, the database and other members (LimitNOFILE=, ulimit -n)"
        )),
        Some(most) => Ok(usize::try_from(most).unwrap_or(usize::MAX)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn clients_cannot_use_up_the_files_of_the_member() {
        assert_eq!(for_clients(Some(1024)).unwrap(), 874);
        assert_eq!(for_clients(Some(151)).unwrap(), 1);
        assert!(for_clients(None).unwrap() > 1 << 30);
        for files in [0, 150] {
            let message = for_clients(Some(files)).unwrap_err();
            assert!(message.contains(&format!("it is {files}, and 150 are")), "{message}");
        }
    }
}
