//! The limit of open files, and how many of them may be connections.
//!
//! If clients could use all file descriptors, the WAL could not open its next segment, and the member would
//! stop.

use admission::{Machine, MemoryLimit};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tls::ConnectionLimit;

/// The number of file descriptors that are reserved for connections from other members. Eight peers with six
/// connections each need 48. The other 16 are a margin, since a broken connection may still be open when its
/// replacement arrives.
const FOR_PEERS: usize = 64;

/// The limits of connections.
pub(crate) struct Limits {
    /// For the client ports and the metrics ports together.
    pub(crate) clients: ConnectionLimit,
    /// For the peer port.
    pub(crate) peers: ConnectionLimit,
}

/// Detects the resources that this process may use. Raises the limit of open files to the maximum first, as
/// every Go program does.
pub(crate) fn machine(memory: MemoryLimit) -> Machine {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If that fails, the limit stays as it is.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    Machine {
        memory: memory.bytes(|path| std::fs::read_to_string(path).ok()),
        files: getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok()),
        ..Machine::detect()
    }
}

/// Divides the limit of open files between client and peer connections.
///
/// # Errors
/// The limit is too low to serve clients.
pub(crate) fn limits(memory: MemoryLimit) -> Result<Limits, String> {
    let clients = ConnectionLimit::new(for_clients(machine(memory))?);
    // Peers share the clients' limit, and have a reserve in addition.
    Ok(Limits { peers: clients.with_reserved(FOR_PEERS), clients })
}

/// The number of connections for clients.
///
/// # Errors
/// As for [`limits`].
pub(crate) fn for_clients(machine: Machine) -> Result<usize, String> {
    let files = machine.files.unwrap_or(usize::MAX);
    let reserved = machine.reserved_files();
    match files.saturating_sub(reserved) {
        0 => Err(format!(
            "file descriptor limit of etcd process is too low; please set higher: the limit is {files}, and \
             {reserved} are reserved for the WAL, the database and other members (LimitNOFILE=, ulimit -n)"
        )),
        most => Ok(most),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn clients_cannot_use_up_the_files_of_the_member() {
        let for_clients = |files| for_clients(Machine { cores: 64, memory: None, files });
        assert_eq!(for_clients(Some(1024)).unwrap(), 826);
        assert_eq!(for_clients(Some(151)).unwrap(), 1);
        assert!(for_clients(None).unwrap() > 1 << 30);
        for files in [0, 150] {
            let message = for_clients(Some(files)).unwrap_err();
            assert!(message.contains(&format!("it is {files}, and 150 are")), "{message}");
        }
    }
}
