//! Ports that stay free while a server is down.
//!
//! The system may give a port of its ephemeral range to any outgoing connection, and a restarted server then finds its
//! port taken. These ports lie below that range. A locked file marks each one that is in use, for other test processes.

use std::fs::File;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, bail};

/// The lowest port. Most services of the machine use lower ones.
const LOWEST: u32 = 10_000;

/// A port of 127.0.0.1 that no other test uses while this value exists.
#[derive(Debug)]
pub struct Port {
    number: u16,
    lock: File,
}

impl Port {
    /// Reserves a port on which nobody listens.
    ///
    /// # Errors
    /// If there is none, or the directory of the lock files cannot be used.
    pub fn reserve() -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let ports = lowest_of_the_system().saturating_sub(LOWEST);
        // Each process begins at another port, so that it seldom finds a locked file.
        let first = std::process::id().wrapping_mul(97);
        for _ in 0..ports {
            let number = LOWEST + first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % ports;
            if let Some(port) = Self::claim(number.try_into()?)? {
                return Ok(port);
            }
        }
        bail!("no port below {} is free", LOWEST + ports)
    }

    /// Reserves this port, unless it is reserved already or has a listener.
    ///
    /// # Errors
    /// If the directory of the lock files cannot be used.
    pub fn claim(number: u16) -> Result<Option<Self>> {
        let path = lock_directory()?.join(number.to_string());
        let lock = File::options().create(true).truncate(false).write(true).open(&path);
        let port = Self { number, lock: lock.with_context(|| format!("opening {}", path.display()))? };
        let Some(Ok(listener)) = port.lock.try_lock().ok().map(|()| TcpListener::bind(port.address())) else {
            return Ok(None);
        };
        // A child that another thread is starting has copies of all descriptors until its `exec`, so closing is not enough.
        let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
        Ok(Some(port))
    }

    /// Its number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Its address.
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }

    /// Its URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Its URL with TLS.
    pub fn secure_url(&self) -> String {
        format!("https://{}", self.address())
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // Closing is not enough; see `claim`.
        let _ = self.lock.unlock();
    }
}

fn lock_directory() -> Result<PathBuf> {
    let user = rustix::process::getuid().as_raw();
    let directory = tempfile::env::temp_dir().join(format!("cairn-test-ports-{user}"));
    std::fs::create_dir_all(&directory).with_context(|| format!("making {}", directory.display()))?;
    Ok(directory)
}

/// The first ephemeral port.
fn lowest_of_the_system() -> u32 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let lowest = range.split_whitespace().next().and_then(|lowest| lowest.parse().ok());
    lowest.filter(|lowest| *lowest > LOWEST + 1_000).unwrap_or(32_768)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reserved_ports_differ_and_lie_below_those_of_the_system() {
        let ports: Vec<Port> = (0..50).map(|_| Port::reserve().unwrap()).collect();
        let mut numbers: Vec<u16> = ports.iter().map(Port::number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), 50);
        assert!(numbers.iter().all(|&number| u32::from(number) < lowest_of_the_system()));
    }

    #[test]
    fn a_reserved_port_is_not_given_out_again() {
        let port = Port::reserve().unwrap();
        assert!(Port::claim(port.number()).unwrap().is_none());
    }
}
