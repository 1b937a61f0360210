//! Looks up SRV records at a name server of the test.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use discovery::{Advertised, Resolver, SrvMembers, by_srv};
use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

/// The records of a name: priority, target, port.
type Zone = BTreeMap<&'static str, Vec<(u16, &'static str, u16)>>;

/// More records than this do not fit into one of its datagrams.
const FIT: usize = 4;

/// A name server of one zone, for as long as the test's runtime lives.
async fn serve(zone: Zone) -> Resolver {
    // One port for both kinds of sockets.
    let (udp, tcp) = loop {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let at = udp.local_addr().unwrap();
    let by_tcp = zone.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut buffer).await {
            // An unrelated answer and an invalid packet come first.
            udp.send_to(b"nonsense", from).await.unwrap();
            let mut other = answer(&zone, &buffer[..length], FIT);
            other[0] ^= 0xff;
            udp.send_to(&other, from).await.unwrap();
            udp.send_to(&answer(&zone, &buffer[..length], FIT), from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut question = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut question).await.unwrap();
            let answer = answer(&by_tcp, &question, usize::MAX);
            stream.write_u16(answer.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&answer).await.unwrap();
        }
    });
    Resolver::at(vec![at])
}

fn answer(zone: &Zone, question: &[u8], fit: usize) -> Vec<u8> {
    let question = Packet::parse(question).unwrap();
    let asked = question.questions[0].clone();
    let name = asked.qname.to_string();
    let mut reply = Packet::new_reply(question.id());
    match zone.get(name.as_str()) {
        None if name.contains("broken") => *reply.rcode_mut() = RCODE::ServerFailure,
        None => *reply.rcode_mut() = RCODE::NameError,
        Some(records) if records.len() > fit => reply.set_flags(PacketFlag::TRUNCATION),
        Some(records) => {
            for &(priority, target, port) in records {
                let target = Name::new_unchecked(target);
                let data = RData::SRV(SRV { priority, weight: 0, port, target });
                reply.answers.push(ResourceRecord::new(asked.qname.clone(), CLASS::IN, 60, data));
            }
        }
    }
    reply.questions.push(asked);
    reply.build_bytes_vec_compressed().unwrap()
}

fn advertised(scheme: &'static str, host: &str, port: u16) -> Vec<Advertised> {
    vec![Advertised { scheme, host: host.to_owned(), port, url: format!("{scheme}://{host}:{port}") }]
}

/// The result for `example.com` in `zone`, for the member `m` at port 2 of this machine.
async fn find(zone: Zone, suffix: &str, scheme: &'static str) -> SrvMembers {
    by_srv(&serve(zone).await, "example.com", suffix, "m", &advertised(scheme, "127.0.0.1", 2)).await
}

const PLAIN: &str = "_etcd-server._tcp.example.com";
const SSL: &str = "_etcd-server-ssl._tcp.example.com";

#[tokio::test]
async fn a_member_finds_its_own_record_by_address() {
    let records = vec![(1, "127.0.0.9", 2), (0, "localhost", 2), (2, "127.0.0.1", 3)];
    let found = find(BTreeMap::from([(PLAIN, records)]), "", "http").await;
    assert_eq!(found.members, ["m=http://localhost:2", "0=http://127.0.0.9:2", "1=http://127.0.0.1:3"]);
    let [absent] = found.errors.try_into().unwrap();
    let words = format!("error querying DNS SRV records for _etcd-server-ssl lookup {SSL} on 127.0.0.1:");
    assert!(absent.starts_with(&words) && absent.ends_with(": no such host"), "{absent}");
}

#[tokio::test]
async fn a_suffix_selects_one_cluster_of_a_domain() {
    let zone = BTreeMap::from([
        (PLAIN, vec![(0, "127.0.0.1", 7)]),
        ("_etcd-server-blue._tcp.example.com", vec![(0, "127.0.0.1", 8)]),
    ]);
    assert_eq!(find(zone, "blue", "http").await.members, ["0=http://127.0.0.1:8"]);
}

#[tokio::test]
async fn records_with_and_without_tls_are_combined() {
    let zone = BTreeMap::from([
        (PLAIN, vec![(0, "127.0.0.1", 5), (0, "127.0.0.1", 6)]),
        (SSL, vec![(0, "127.0.0.1", 2), (1, "127.0.0.1", 4)]),
    ]);
    let found = find(zone, "", "https").await;
    let members =
        ["m=https://127.0.0.1:2", "0=https://127.0.0.1:4", "0=http://127.0.0.1:5", "1=http://127.0.0.1:6"];
    assert_eq!(found, SrvMembers { members: members.map(str::to_owned).to_vec(), errors: Vec::new() });
}

#[tokio::test]
async fn a_member_is_not_found_under_the_other_scheme() {
    let zone = || BTreeMap::from([(SSL, vec![(0, "127.0.0.1", 2)])]);
    let found = find(zone(), "", "http").await;
    assert_eq!(
        (found.members.len(), found.errors[0].as_str()),
        (
            0,
            "error querying DNS SRV records for _etcd-server-ssl bootstrap at https://127.0.0.1:2 from DNS for \
             etcd-server-ssl has scheme mismatch with expected peer http://127.0.0.1:2"
        )
    );
    // Other records are still used.
    let mut zone = zone();
    zone.entry(SSL).or_default().push((1, "127.0.0.1", 3));
    assert_eq!(find(zone, "", "http").await.members, ["0=https://127.0.0.1:3"]);
}

/// An answer that does not fit into a datagram is fetched over TCP.
#[tokio::test]
async fn a_response_too_large_for_a_datagram_is_read_over_tcp() {
    let records: Vec<_> = (0..9).map(|at| (at, "127.0.0.1", at + 1)).collect();
    let found = find(BTreeMap::from([(PLAIN, records)]), "", "http").await;
    assert_eq!(found.members.len(), 9);
    assert_eq!(found.members[1], "m=http://127.0.0.1:2");
}

#[tokio::test]
async fn a_record_that_names_no_host_is_refused() {
    let zone = BTreeMap::from([(PLAIN, vec![(0, "no host", 1), (1, "127.0.0.1", 2)])]);
    let found = find(zone, "", "http").await;
    assert!(found.members.is_empty());
    assert!(found.errors[1].contains("records which contain invalid names"), "{}", found.errors[1]);
}

#[tokio::test]
async fn the_next_name_server_is_asked_after_a_failure() {
    // A server that does not answer, then one that refuses.
    let free: SocketAddr = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let SrvMembers { errors, .. } =
        by_srv(&Resolver::at(vec![free]), "example.com", "", "m", &advertised("http", "127.0.0.1", 2)).await;
    assert!(errors.iter().all(|words| words.contains("refused")), "{errors:?}");
    let resolver = serve(Zone::new()).await;
    let found = by_srv(&resolver, "broken.example", "", "m", &advertised("http", "127.0.0.1", 2)).await;
    assert!(found.errors[0].ends_with(": server misbehaving"), "{:?}", found.errors);
}
