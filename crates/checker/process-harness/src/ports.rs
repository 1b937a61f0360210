//! Reserves TCP ports for test servers, so that a port stays free while its server is down.
//!
//! The kernel may give a port of its ephemeral range to any outgoing connection, and a restarted server would
//! then find its port in use. Reserved ports therefore lie below that range. Each has a locked file, which
//! keeps other test processes from using it.

use std::fs::File;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, bail};

/// The lowest port that is reserved. Most services of the machine use lower ports.
const LOWEST: u32 = 10_000;

/// A port of 127.0.0.1 that no other test uses while this value exists.
#[derive(Debug)]
pub struct Port {
    number: u16,
    lock: File,
}

impl Port {
    /// Reserves a port that has no listener.
    ///
    /// # Errors
    /// Fails if no port is free, or if the directory of the lock files cannot be used.
    pub fn reserve() -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let port_count = first_ephemeral_port().saturating_sub(LOWEST);
        // Each process begins at another port, so that it seldom finds a locked file.
        let first = std::process::id().wrapping_mul(97);
        for _ in 0..port_count {
            let number = LOWEST + first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % port_count;
            if let Some(port) = Self::claim(number.try_into()?)? {
                return Ok(port);
            }
        }
        bail!("no port below {} is free", LOWEST + port_count)
    }

    /// Reserves this port, unless it is reserved already or has a listener.
    ///
    /// # Errors
    /// Fails if the directory of the lock files cannot be used.
    pub fn claim(number: u16) -> Result<Option<Self>> {
        let path = lock_directory()?.join(number.to_string());
        let lock = File::options().create(true).truncate(false).write(true).open(&path);
        let port = Self { number, lock: lock.with_context(|| format!("opening {}", path.display()))? };
        let Some(Ok(listener)) = port.lock.try_lock().ok().map(|()| TcpListener::bind(port.address())) else {
            return Ok(None);
        };
        // The listener was bound only to test that the port is free. It is shut down, not just closed. A
        // child that another thread is starting has copies of all descriptors until its `exec`, and would
        // keep the port bound.
        let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
        Ok(Some(port))
    }

    /// The port number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// The socket address on 127.0.0.1.
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }

    /// The `http` URL of the port.
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// The `https` URL of the port.
    pub fn secure_url(&self) -> String {
        format!("https://{}", self.address())
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // Closing the file would not release the lock while a child that is being started has a copy of the
        // descriptor.
        let _ = self.lock.unlock();
    }
}

fn lock_directory() -> Result<PathBuf> {
    let user = rustix::process::getuid().as_raw();
    let directory = tempfile::env::temp_dir().join(format!("cairn-test-ports-{user}"));
    std::fs::create_dir_all(&directory).with_context(|| format!("making {}", directory.display()))?;
    Ok(directory)
}

/// The first port of the kernel's ephemeral range, or Linux's default if that is unknown or too low.
fn first_ephemeral_port() -> u32 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let lowest = range.split_whitespace().next().and_then(|lowest| lowest.parse().ok());
    lowest.filter(|lowest| *lowest > LOWEST + 1_000).unwrap_or(32_768)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reserved_ports_are_distinct_and_below_the_ephemeral_range() {
        let port_count: Vec<Port> = (0..50).map(|_| Port::reserve().unwrap()).collect();
        let mut numbers: Vec<u16> = port_count.iter().map(Port::number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), 50);
        assert!(numbers.iter().all(|&number| u32::from(number) < first_ephemeral_port()));
    }

    #[test]
    fn a_reserved_port_is_not_given_out_again() {
        let port = Port::reserve().unwrap();
        assert!(Port::claim(port.number()).unwrap().is_none());
    }
}
