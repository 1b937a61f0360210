//! Binds sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};

/// The most connections that may wait to be accepted, as in Go. The system may allow fewer
/// (`net.core.somaxconn`). If the backlog is full, a client's system retries after a second.
const BACKLOG: i32 = 4096;

/// Binds a socket and listens. As in Go, a listener on `0.0.0.0` also listens on all IPv6 addresses. It
/// listens on IPv4 only if the system has no IPv6, or if the port is taken for IPv6.
pub fn bind(address: SocketAddr, reuse_address: bool, reuse_port: bool) -> io::Result<TcpListener> {
    if address.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        && let Ok(listener) =
            bind_to((Ipv6Addr::UNSPECIFIED, address.port()).into(), reuse_address, reuse_port)
    {
        return Ok(listener);
    }
    bind_to(address, reuse_address, reuse_port)
}

/// Binds a socket to exactly this address, and listens.
pub fn bind_to(address: SocketAddr, reuse_address: bool, reuse_port: bool) -> io::Result<TcpListener> {
    let domain = if address.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        socket.set_only_v6(false)?;
    }
    // Like Go, always set `SO_REUSEADDR`, so that a port can be bound again while old connections linger. So
    // `--socket-reuse-address` has no further effect.
    let _ = reuse_address;
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::TcpStream;

    use super::*;

    #[test]
    fn the_wildcard_address_accepts_ipv4_and_ipv6() {
        let listener = bind((Ipv4Addr::UNSPECIFIED, 0).into(), false, false).unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        // Only if the system has IPv6.
        if let Ok(probe) = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) {
            drop(probe);
            TcpStream::connect((Ipv6Addr::LOCALHOST, port)).unwrap();
        }
        let taken = bind((Ipv4Addr::UNSPECIFIED, port).into(), false, false).unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        let narrow = bind_to((Ipv4Addr::UNSPECIFIED, 0).into(), false, false).unwrap();
        assert!(narrow.local_addr().unwrap().is_ipv4());
    }
}
