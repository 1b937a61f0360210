//! DNS queries that the C library does not offer: SRV records, and all names of an address instead of the
//! first. The servers are those in `/etc/resolv.conf`. Addresses of hosts come from the C library, which
//! knows more sources.
//!
//! Messages are read and written by `simple-dns`, and `resolv.conf` by `resolv-conf`. This crate only queries
//! one server after the other, and reports failures with the texts of Go's resolver, as etcd does.
//! `hickory-resolver` would do all of it, but would add 40 crates.

mod cache;
mod hosts;
mod zone;

pub use cache::lookup_cached;
pub use hosts::{addresses, lookup};
pub use zone::without_zone;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use resolv_conf::ScopedIp;
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE, header_buffer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// The maximum length of a name, in bytes.
const MAX_NAME: usize = 253;
/// The size of the buffer for a received datagram. It exceeds [`EDNS_PAYLOAD`], because some servers send
/// more than they were asked to.
const MAX_DATAGRAM: usize = 4096;
/// The longest response that servers are asked to send as a datagram (EDNS, RFC 6891). This size passes all
/// networks without fragmentation.
const EDNS_PAYLOAD: u16 = 1232;
/// The port of name servers.
const PORT: u16 = 53;

/// The name servers, and how to query them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    /// The search domains.
    search: Vec<String>,
    /// Names with at least this many dots are tried without a search domain first.
    dots: usize,
    /// The timeout of a query.
    timeout: Duration,
    /// The number of attempts with each server.
    attempts: u32,
    tcp_only: bool,
}

/// An SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Service {
    /// The lowest value is preferred.
    pub priority: u16,
    /// The share of the load among records of equal priority.
    pub weight: u16,
    /// The host name, without a final dot.
    pub target: String,
    /// The port on that host.
    pub port: u16,
}

impl Service {
    /// The target to look up: a fully qualified name with its final dot, so that no search domain is appended
    /// (RFC 2782).
    pub fn host(&self) -> String {
        match self.target.parse::<IpAddr>() {
            // An IP address is not allowed in an SRV record, but is accepted.
            Ok(_) => self.target.clone(),
            Err(_) => format!("{}.", self.target),
        }
    }
}

/// A type of record.
trait Record: Sized {
    const TYPE: TYPE;

    /// Parses a record. Returns None for another type, or for a record that declares the service unavailable.
    fn read(data: &RData<'_>) -> Option<Self>;
}

impl Record for Service {
    const TYPE: TYPE = TYPE::SRV;

    fn read(data: &RData<'_>) -> Option<Service> {
        match data {
            // The root as target means that the service is not available (RFC 2782).
            RData::SRV(srv) if srv.target.to_string().is_empty() => None,
            RData::SRV(srv) => Some(Service {
                priority: srv.priority,
                weight: srv.weight,
                target: host(&srv.target),
                port: srv.port,
            }),
            _ => None,
        }
    }
}

/// A PTR record.
struct Pointer(String);

impl Record for Pointer {
    const TYPE: TYPE = TYPE::PTR;

    fn read(data: &RData<'_>) -> Option<Pointer> {
        match data {
            RData::PTR(pointer) => Some(Pointer(host(&pointer.0))),
            _ => None,
        }
    }
}

/// Why a query failed, with the message of Go's resolver.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    name: String,
    server: Option<SocketAddr>,
    reason: Reason,
}

#[derive(Debug, PartialEq, Eq)]
enum Reason {
    /// The name does not exist or has no such records. Other servers are not asked.
    NotFound,
    /// The server reports another error.
    Misbehaving,
    /// The server does not understand the query; old ones do not know EDNS.
    NotUnderstood,
    /// The response over TCP cannot be parsed, is truncated, or belongs to another query.
    Unreadable,
    /// A record has an invalid host name.
    Malformed,
    /// The server is unreachable or does not respond.
    Unreachable(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lookup {}", self.name)?;
        if let Some(server) = self.server {
            write!(f, " on {server}")?;
        }
        match &self.reason {
            Reason::NotFound => f.write_str(": no such host"),
            Reason::Misbehaving | Reason::NotUnderstood => f.write_str(": server misbehaving"),
            Reason::Unreadable => f.write_str(": cannot unmarshal DNS message"),
            Reason::Malformed => f.write_str(": DNS response contained records which contain invalid names"),
            Reason::Unreachable(message) => write!(f, ": {message}"),
        }
    }
}

impl Resolver {
    /// The name servers in `/etc/resolv.conf`, or one on this machine if there is no such file.
    pub fn system() -> Resolver {
        Resolver::read(&std::fs::read("/etc/resolv.conf").unwrap_or_default())
    }

    /// These name servers, without search domains.
    pub fn at(servers: Vec<SocketAddr>) -> Resolver {
        Resolver { servers, ..Resolver::read(&[]) }
    }

    /// Parses `resolv.conf`. Invalid lines are ignored, as in the C library.
    fn read(file: &[u8]) -> Resolver {
        let (config, _) = resolv_conf::Config::parse_with_errors(file);
        let mut servers: Vec<SocketAddr> = config.nameservers.iter().map(address).collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        let count = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
        Resolver {
            servers,
            search: config.get_last_search_or_domain().cloned().collect(),
            dots: count(config.ndots),
            timeout: Duration::from_secs(config.timeout.max(1).into()),
            attempts: config.attempts.max(1),
            tcp_only: config.use_vc,
        }
    }

    /// The SRV records of a name, preferred ones first.
    ///
    /// # Errors
    /// There are no records, or no server responds.
    pub async fn srv(&self, name: &str) -> Result<Vec<Service>, Failure> {
        let failed = |server, reason| Failure { name: name.to_owned(), server, reason };
        let mut last = failed(None, Reason::NotFound);
        for full in self.candidates(name) {
            match self.query_all::<Service>(&full).await {
                Ok(mut records) => {
                    // An invalid name was parsed as an empty one.
                    let is_host = |record: &Service| !record.target.is_empty();
                    if !records.iter().all(is_host) {
                        return Err(failed(None, Reason::Malformed));
                    }
                    records.sort();
                    return Ok(records);
                }
                Err((server, reason)) => last = failed(server, reason),
            }
        }
        Err(last)
    }

    /// All names of an address, without final dots; empty if no server responds.
    pub async fn names(&self, address: IpAddr) -> Vec<String> {
        let full = match address.to_canonical() {
            IpAddr::V4(address) => {
                let [a, b, c, d] = address.octets();
                format!("{d}.{c}.{b}.{a}.in-addr.arpa")
            }
            IpAddr::V6(address) => {
                let digits = address.octets().into_iter().rev().flat_map(|byte| [byte & 15, byte >> 4]);
                digits.map(|digit| format!("{digit:x}.")).collect::<String>() + "ip6.arpa"
            }
        };
        let found = self.query_all::<Pointer>(&full).await.unwrap_or_default();
        found.into_iter().map(|Pointer(name)| name).filter(|name| !name.is_empty()).collect()
    }

    /// The full names to try, in order.
    fn candidates(&self, name: &str) -> Vec<String> {
        let candidates = match name.strip_suffix('.') {
            Some(full) => vec![full.to_owned()],
            None => {
                let mut names: Vec<String> = self
                    .search
                    .iter()
                    .map(|suffix| suffix.trim_matches('.'))
                    .filter(|suffix| !suffix.is_empty())
                    .map(|suffix| format!("{name}.{suffix}"))
                    .collect();
                let first = name.matches('.').count() >= self.dots;
                names.insert(if first { 0 } else { names.len() }, name.to_owned());
                names
            }
        };
        candidates.into_iter().filter(|name| name.len() <= MAX_NAME).collect()
    }

    /// Queries one server after the other for a full name. The error has the server that failed last.
    async fn query_all<R: Record>(&self, name: &str) -> Result<Vec<R>, (Option<SocketAddr>, Reason)> {
        let mut last = (None, Reason::NotFound);
        for _ in 0..self.attempts {
            for server in &self.servers {
                let query = async {
                    match query(*server, name, self.tcp_only, Some(EDNS_PAYLOAD)).await {
                        Err(Reason::NotUnderstood) => query(*server, name, self.tcp_only, None).await,
                        answer => answer,
                    }
                };
                let answer = tokio::time::timeout(self.timeout, query).await;
                match answer.unwrap_or_else(|_| Err(Reason::Unreachable("i/o timeout".to_owned()))) {
                    Ok(records) => return Ok(records),
                    Err(Reason::NotFound) => return Err((Some(*server), Reason::NotFound)),
                    Err(reason) => last = (Some(*server), reason),
                }
            }
        }
        Err(last)
    }
}

fn address(server: &ScopedIp) -> SocketAddr {
    match server {
        // The scope after `%` in an IPv6 address must be a number. The name of an interface is not supported,
        // and counts as scope 0.
        ScopedIp::V6(ip, Some(scope)) => {
            SocketAddrV6::new(*ip, PORT, 0, scope.parse().unwrap_or_default()).into()
        }
        ScopedIp::V6(ip, None) => (IpAddr::V6(*ip), PORT).into(),
        ScopedIp::V4(ip) => (IpAddr::V4(*ip), PORT).into(),
    }
}

/// Queries a server over UDP, and over TCP if the response is truncated. `edns_payload` is the longest
/// datagram to announce with EDNS, or None for no EDNS.
async fn query<R: Record>(
    server: SocketAddr,
    name: &str,
    tcp_only: bool,
    edns_payload: Option<u16>,
) -> Result<Vec<R>, Reason> {
    let unreachable = |error: io::Error| Reason::Unreachable(error.to_string());
    let id = getrandom::u32().map_err(|error| Reason::Unreachable(error.to_string()))? as u16;
    let question = question(id, name, R::TYPE, edns_payload).ok_or(Reason::NotFound)?;
    if !tcp_only {
        let local: SocketAddr = match server {
            SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
            SocketAddr::V6(_) => ([0u16; 8], 0).into(),
        };
        // A random port for each query makes forged responses unlikely.
        let socket = UdpSocket::bind(local).await.map_err(unreachable)?;
        socket.connect(server).await.map_err(unreachable)?;
        socket.send(&question).await.map_err(unreachable)?;
        let mut buffer = vec![0; MAX_DATAGRAM];
        loop {
            let length = socket.recv(&mut buffer).await.map_err(unreachable)?;
            match read(&buffer[..length], id, name) {
                DnsReply::Whole(records) => return records,
                DnsReply::Truncated => break,
                // The packet is forged or malformed. The real response may follow.
                DnsReply::None => {}
            }
        }
    }
    let mut stream = TcpStream::connect(server).await.map_err(unreachable)?;
    let length = u16::try_from(question.len()).map_err(|_| Reason::NotFound)?;
    stream.write_all(&[&length.to_be_bytes()[..], &question].concat()).await.map_err(unreachable)?;
    let length = stream.read_u16().await.map_err(unreachable)?;
    let mut answer = vec![0; length.into()];
    stream.read_exact(&mut answer).await.map_err(unreachable)?;
    match read(&answer, id, name) {
        DnsReply::Whole(records) => records,
        DnsReply::Truncated | DnsReply::None => Err(Reason::Unreadable),
    }
}

/// Encodes a query. None if the name is invalid.
fn question(id: u16, name: &str, kind: TYPE, edns_payload: Option<u16>) -> Option<Vec<u8>> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let kind = QTYPE::TYPE(kind);
    let class = QCLASS::CLASS(CLASS::IN);
    packet.questions.push(Question::new(Name::new(name).ok()?, kind, class, false));
    *packet.opt_mut() =
        edns_payload.map(|udp_packet_size| OPT { udp_packet_size, version: 0, opt_codes: Vec::new() });
    packet.build_bytes_vec().ok()
}

/// A received packet.
enum DnsReply<R> {
    /// The packet is not a response to the query.
    None,
    /// The response is truncated.
    Truncated,
    /// The response is complete.
    Whole(Result<Vec<R>, Reason>),
}

/// Parses a packet as the response to the query `id` for `name`.
fn read<R: Record>(bytes: &[u8], id: u16, name: &str) -> DnsReply<R> {
    let Ok(packet) = Packet::parse(bytes) else {
        // A truncated packet may end within a record.
        let has = |flags| header_buffer::has_flags(bytes, flags).unwrap_or_default();
        let is_ours = header_buffer::id(bytes).is_ok_and(|other| other == id) && has(PacketFlag::RESPONSE);
        return if is_ours && has(PacketFlag::TRUNCATION) { DnsReply::Truncated } else { DnsReply::None };
    };
    let queried = packet.questions.first().map(|question| question.qname.to_string());
    let is_ours = packet.id() == id
        && packet.has_flags(PacketFlag::RESPONSE)
        && queried.is_some_and(|queried| queried.eq_ignore_ascii_case(name));
    if !is_ours {
        return DnsReply::None;
    }
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return DnsReply::Truncated;
    }
    let records = packet.answers.iter().filter_map(|answer| R::read(&answer.rdata));
    DnsReply::Whole(match packet.rcode() {
        RCODE::NameError => Err(Reason::NotFound),
        RCODE::NoError => match records.collect::<Vec<R>>() {
            none if none.is_empty() => Err(Reason::NotFound),
            records => Ok(records),
        },
        RCODE::FormatError | RCODE::NotImplemented => Err(Reason::NotUnderstood),
        _ => Err(Reason::Misbehaving),
    })
}

/// A host name; empty if it is invalid.
fn host(name: &Name) -> String {
    let name = name.to_string();
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.len() <= MAX_NAME && name.bytes().all(fits) { name } else { String::new() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn name_servers_are_read_from_the_file() {
        let text = "# by hand\nnameserver 10.0.0.1\nnameserver fe80::1%3\nnonsense here\n\
                    search a.example b.example\noptions ndots:2 timeout:3 attempts:4 use-vc\n";
        let read = Resolver::read(text.as_bytes());
        let servers: Vec<String> = read.servers.iter().map(SocketAddr::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[fe80::1%3]:53"]);
        assert_eq!(read.timeout, Duration::from_secs(3));
        assert_eq!((read.attempts, read.tcp_only), (4, true));
        assert_eq!(read.candidates("x"), ["x.a.example", "x.b.example", "x"]);
        assert_eq!(read.candidates("x.y.z"), ["x.y.z", "x.y.z.a.example", "x.y.z.b.example"]);
        assert_eq!(read.candidates("x."), ["x"]);
        assert!(read.candidates(&"x.".repeat(130)).is_empty());
        let nothing = Resolver::read(&[]);
        assert_eq!(nothing.servers, [SocketAddr::from(([127, 0, 0, 1], 53))]);
        assert_eq!((nothing.attempts, nothing.timeout), (2, Duration::from_secs(5)));
    }

    /// Malformed packets are ignored, without a panic.
    #[test]
    fn malformed_packets_are_ignored() {
        let good = question(7, "_x._tcp.example", TYPE::SRV, Some(EDNS_PAYLOAD)).unwrap_or_default();
        for cut in 0..good.len() {
            assert!(matches!(read::<Service>(&good[..cut], 7, "_x._tcp.example"), DnsReply::None));
            for bit in 0..8 {
                let mut bytes = good.clone();
                bytes[cut] ^= 1 << bit;
                let _ = read::<Service>(&bytes, 7, "_x._tcp.example");
            }
        }
        // The query itself is no answer.
        assert!(matches!(read::<Service>(&good, 7, "_x._tcp.example"), DnsReply::None));
    }

    /// A name server that knows EDNS, and one that does not. Neither speaks TCP.
    #[tokio::test]
    async fn many_records_come_in_one_datagram() {
        use simple_dns::ResourceRecord;
        use simple_dns::rdata::SRV;
        for (knows_edns, count) in [(true, 14), (false, 2)] {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let resolver = Resolver::at(vec![socket.local_addr().unwrap()]);
            tokio::spawn(async move {
                let mut buffer = [0; 512];
                while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                    let question = Packet::parse(&buffer[..length]).unwrap();
                    let edns_payload = question.opt().map(|opt| usize::from(opt.udp_packet_size));
                    let mut reply = Packet::new_reply(question.id());
                    let asked = question.questions[0].clone();
                    reply.questions.push(asked.clone());
                    if edns_payload.is_some() && !knows_edns {
                        *reply.rcode_mut() = RCODE::FormatError;
                    } else {
                        for port in 0..count {
                            let target = Name::new_unchecked("member.example");
                            let data = RData::SRV(SRV { priority: 0, weight: 0, port, target });
                            reply.answers.push(ResourceRecord::new(asked.qname.clone(), CLASS::IN, 60, data));
                        }
                    }
                    let mut bytes = reply.build_bytes_vec().unwrap();
                    if bytes.len() > edns_payload.unwrap_or(512) {
                        reply.answers.clear();
                        reply.set_flags(PacketFlag::TRUNCATION);
                        bytes = reply.build_bytes_vec().unwrap();
                    }
                    socket.send_to(&bytes, from).await.unwrap();
                }
            });
            let found = resolver.srv("_etcd-client._tcp.example").await.unwrap();
            assert_eq!(found.len(), usize::from(count));
            assert_eq!(found[0].host(), "member.example.");
        }
    }

    #[tokio::test]
    async fn an_address_has_all_its_names() {
        use simple_dns::ResourceRecord;
        use simple_dns::rdata::PTR;
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = Resolver::at(vec![socket.local_addr().unwrap()]);
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let question = Packet::parse(&buffer[..length]).unwrap();
                let queried = question.questions[0].clone();
                let names: &[&str] = match queried.qname.to_string().as_str() {
                    "6.8.9.10.in-addr.arpa" => &["10-9-8-6.client.test", "a.peer.test", "no host"],
                    "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa" => {
                        &["six.test"]
                    }
                    _ => &[],
                };
                let mut reply = Packet::new_reply(question.id());
                for name in names {
                    let data = RData::PTR(PTR(Name::new_unchecked(name)));
                    reply.answers.push(ResourceRecord::new(queried.qname.clone(), CLASS::IN, 60, data));
                }
                reply.questions.push(queried);
                socket.send_to(&reply.build_bytes_vec().unwrap(), from).await.unwrap();
            }
        });
        for (address, names) in [
            ("10.9.8.6", &["10-9-8-6.client.test", "a.peer.test"][..]),
            ("::ffff:10.9.8.6", &["10-9-8-6.client.test", "a.peer.test"]),
            ("2001:db8::1", &["six.test"]),
            ("10.9.8.7", &[]),
        ] {
            assert_eq!(resolver.names(address.parse().unwrap()).await, names, "{address}");
        }
    }
}
