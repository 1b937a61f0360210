//! Handshakes with certificates that are made for each test: which are trusted and which are not.
#![allow(clippy::unwrap_used)]

mod openssl;
mod resumption;
mod revocation;
mod trust;

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::{CipherSuite, NamedGroup, ProtocolVersion, SupportedCipherSuite};
use tempfile::TempDir;
use tests::authority::{Authority, Pair, Subject, replace};
use tls::{
    Acceptor, Ciphers, Client, Listener, Listening, Rejection, Server, Settings, Stream, Version, Versions,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

/// A directory with an authority and its certificates.
struct Certificates {
    dir: TempDir,
    authority: Authority,
}

impl Certificates {
    fn new() -> Certificates {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("authority");
        authority.write(&dir.path().join("ca.crt"));
        Certificates { dir, authority }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Settings with a certificate for `subject`, which trust this authority.
    fn of(&self, name: &str, subject: Subject<'_>) -> Settings {
        self.with(name, &self.authority.issue(subject))
    }

    fn with(&self, name: &str, pair: &Pair) -> Settings {
        let (cert, key) = pair.write(self.dir.path(), name);
        Settings {
            cert_file: Some(cert),
            key_file: Some(key),
            trusted_ca_file: Some(self.path("ca.crt")),
            ..Settings::default()
        }
    }

    /// A server on localhost that requires no certificate.
    fn open(&self) -> Settings {
        let settings =
            self.of("server", Subject { names: &["localhost", "127.0.0.1"], ..Subject::default() });
        Settings { trusted_ca_file: None, ..settings }
    }

    /// A client without certificate.
    fn nobody(&self) -> Settings {
        Settings { trusted_ca_file: Some(self.path("ca.crt")), ..Settings::default() }
    }

    fn client(&self, subject: Subject<'_>) -> Settings {
        self.of("client", subject)
    }
}

const ANN: Subject<'static> = Subject { common_name: "ann", names: &["ann.example.org"], serial: 7 };

fn server(settings: Settings) -> Server {
    Server::new(settings, &["h2", "http/1.1"]).unwrap()
}

/// The result on both sides. A client has succeeded when the server has answered.
struct Handshake {
    server: Result<Stream, Rejection>,
    client: Result<Stream, String>,
}

impl Handshake {
    fn through(self) -> Stream {
        self.client.unwrap();
        self.server.unwrap()
    }

    /// Why the server refused the client, which was notified.
    fn refused(self) -> String {
        assert!(self.client.is_err());
        self.server.unwrap_err().why
    }
}

/// Connects a client to a server, and sends a byte in both directions.
async fn meet(server: &Server, client: Settings, host: &str) -> Handshake {
    let client = Client::new(client).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let listening = Listener::tcp(listener, Acceptor::tls(server.clone())).listen().unwrap();
    let serving = async {
        let (socket, acceptor) = listening.accept().await.unwrap().into_tokio().unwrap();
        let mut stream = acceptor.accept(socket).await?;
        let mut byte = [0];
        let read = stream.read_exact(&mut byte).await;
        let refuse = |error: std::io::Error| Rejection { remote: None, why: error.to_string() };
        read.map_err(refuse)?;
        stream.write_all(&byte).await.map_err(refuse)?;
        stream.flush().await.map_err(refuse)?;
        Ok(stream)
    };
    let calling = async {
        let words = |error: std::io::Error| error.to_string();
        let socket = TcpStream::connect(address).await.map_err(words)?;
        let mut stream = client.connect(socket.into(), host).await.map_err(words)?;
        stream.write_all(b"x").await.map_err(words)?;
        stream.flush().await.map_err(words)?;
        stream.read_exact(&mut [0]).await.map_err(words)?;
        Ok(stream)
    };
    let (server, client) = tokio::join!(serving, calling);
    Handshake { server, client }
}

fn session(stream: &Stream) -> (Option<ProtocolVersion>, Option<CipherSuite>) {
    let Stream::Tls(stream, _) = stream else { panic!("plain") };
    let (_, session) = stream.get_ref();
    (session.protocol_version(), session.negotiated_cipher_suite().map(|suite| suite.suite()))
}

#[tokio::test]
async fn a_server_certificate_needs_a_trusted_ca_and_the_right_name() {
    let certificates = Certificates::new();
    let open = server(certificates.open());
    let stream = meet(&open, certificates.nobody(), "localhost").await.through();
    assert!(stream.is_secure());
    assert_eq!(stream.common_name(), None);
    meet(&open, certificates.nobody(), "127.0.0.1").await.through();
    let other_name = meet(&open, certificates.nobody(), "example.org").await;
    assert!(
        other_name
            .client
            .unwrap_err()
            .contains("certificate is valid for localhost, 127.0.0.1, not example.org")
    );
    let stranger = Settings {
        trusted_ca_file: Some(Authority::new("other").write(&certificates.path("other.crt"))),
        ..Settings::default()
    };
    let unknown = meet(&open, stranger, "localhost").await;
    assert!(unknown.client.unwrap_err().contains("signed by unknown authority") && unknown.server.is_err());
}

#[tokio::test]
async fn a_client_needs_a_trusted_certificate() {
    let certificates = Certificates::new();
    let server = server(Settings {
        trusted_ca_file: Some(certificates.path("ca.crt")),
        client_cert_auth: true,
        ..certificates.open()
    });
    let ann = meet(&server, certificates.client(ANN), "localhost").await.through();
    assert_eq!(ann.common_name().as_deref(), Some("ann"));
    let nameless = Subject { names: &["x"], ..Subject::default() };
    let nameless = meet(&server, certificates.client(nameless), "localhost").await.through();
    assert_eq!(nameless.common_name().as_deref(), Some(""));
    let none = meet(&server, certificates.nobody(), "localhost").await.refused();
    assert_eq!(none, "tls: client didn't provide a certificate");
    let forged = certificates.with("forged", &Authority::new("authority").issue(ANN));
    let forged = meet(&server, forged, "localhost").await.refused();
    assert!(forged.contains("signed by unknown authority"), "{forged}");
}

#[tokio::test]
async fn clients_may_use_a_certificate_of_their_own() {
    let certificates = Certificates::new();
    let server =
        server(Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() });
    let (cert, key) = certificates.authority.issue(ANN).write(certificates.dir.path(), "as-client");
    let other = Subject { common_name: "other", ..Subject::default() };
    let client = Settings {
        client_cert_file: Some(cert),
        client_key_file: Some(key),
        ..certificates.of("own", other)
    };
    assert_eq!(meet(&server, client, "localhost").await.through().common_name().as_deref(), Some("ann"));
}

#[tokio::test]
async fn only_listed_names_are_accepted() {
    let certificates = Certificates::new();
    let base = Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() };
    let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<String>>();
    for (settings, is_let_in) in [
        (Settings { allowed_cns: list(&["bob", "ann"]), ..base.clone() }, true),
        (Settings { allowed_cns: list(&["bob"]), ..base.clone() }, false),
        (Settings { allowed_hostnames: list(&["x", "ann.example.org"]), ..base.clone() }, true),
        (Settings { allowed_hostnames: list(&["example.org"]), ..base.clone() }, false),
    ] {
        let met = meet(&server(settings.clone()), certificates.client(ANN), "localhost").await;
        match is_let_in {
            true => drop(met.through()),
            false => {
                assert!(met.refused().contains("client certificate authentication failed"), "{settings:?}")
            }
        }
    }
    // The same rules apply to the server's certificate.
    let wary = |names: &[&str]| Settings { allowed_hostnames: list(names), ..certificates.client(ANN) };
    meet(&server(base.clone()), wary(&["127.0.0.1"]), "localhost").await.through();
    assert!(meet(&server(base), wary(&["127.0.0.2"]), "localhost").await.client.is_err());
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_at_once() {
    let certificates = Certificates::new();
    let list = certificates.path("revoked.crl");
    let server = server(Settings {
        trusted_ca_file: Some(certificates.path("ca.crt")),
        crl_file: Some(list.clone()),
        ..certificates.open()
    });
    let lost = meet(&server, certificates.client(ANN), "localhost").await.refused();
    assert!(lost.contains("No such file"), "without its list it believes nobody: {lost}");
    replace(&list, &certificates.authority.revoke(&[8]).0);
    meet(&server, certificates.client(ANN), "localhost").await.through();
    replace(&list, &certificates.authority.revoke(&[7, 8]).0);
    let revoked = meet(&server, certificates.client(ANN), "localhost").await.refused();
    assert_eq!(revoked, "transport: certificate serial 07 revoked");
    // The same in PEM, which earlier versions of etcd accepted.
    replace(&list, certificates.authority.revoke(&[9]).1.as_bytes());
    meet(&server, certificates.client(ANN), "localhost").await.through();
    replace(&list, certificates.authority.revoke(&[7]).1.as_bytes());
    meet(&server, certificates.client(ANN), "localhost").await.refused();
    replace(&list, b"garbage");
    meet(&server, certificates.client(ANN), "localhost").await.refused();
}

#[tokio::test]
async fn certificates_and_cas_are_renewed_without_a_restart() {
    let certificates = Certificates::new();
    let settings = Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() };
    let server = server(settings);
    let old = certificates.client(ANN);
    meet(&server, old.clone(), "localhost").await.through();
    // First the certificate, under another name.
    let renewed = certificates.authority.issue(Subject { names: &["renewed"], ..Subject::default() });
    fs::write(certificates.path("server.crt"), "half of it").unwrap();
    meet(&server, old.clone(), "localhost").await.through();
    renewed.write(certificates.dir.path(), "server");
    meet(&server, old.clone(), "renewed").await.through();
    assert!(meet(&server, old.clone(), "localhost").await.client.is_err());
    // Then the authority, that of the client first.
    let next = Authority::new("next");
    let both = certificates.authority.pem() + &next.pem();
    replace(&certificates.path("ca.crt"), both.as_bytes());
    next.issue(Subject { names: &["renewed"], ..Subject::default() })
        .write(certificates.dir.path(), "server");
    let new = certificates.with("new", &next.issue(ANN));
    meet(&server, old.clone(), "renewed").await.through();
    meet(&server, new.clone(), "renewed").await.through();
    next.write(&certificates.path("ca.crt"));
    meet(&server, new, "renewed").await.through();
    meet(&server, old, "renewed").await.refused();
}

#[tokio::test]
async fn a_failed_renewal_is_reported_with_the_pair_that_stays_in_use() {
    for broken in ["server.key", "server.crt", "ca.crt"] {
        let certificates = Certificates::new();
        let settings = Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() };
        let client = Client::new(settings.clone()).unwrap();
        let server = server(settings.clone());
        let before = tls::CertificateFiles::of(&settings).expiries(0);
        // There was no handshake yet.
        let renewed = certificates.authority.issue(Subject { common_name: "renewed", ..Subject::default() });
        renewed.write(certificates.dir.path(), "server");
        let contents = fs::read(certificates.path(broken)).unwrap();
        replace(&certificates.path(broken), b"");
        tokio::join!(server.reload(), client.reload());
        assert_eq!([server.expiries(0), client.expiries(0)], [before.clone(), before]);
        assert!(server.failures()[0].contains(broken) && client.failure().unwrap().contains(broken));
        replace(&certificates.path(broken), &contents);
        tokio::join!(server.reload(), client.reload());
        assert_eq!((server.failures(), client.failure()), (Vec::new(), None));
        assert_eq!(server.expiries(0)[0].common_name, "renewed");
    }
}

#[tokio::test]
async fn client_certificates_are_reloaded_too() {
    let certificates = Certificates::new();
    let server =
        server(Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() });
    let client = Client::new(certificates.client(ANN)).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let listening = Listener::tcp(listener, Acceptor::tls(server)).listen().unwrap();
    let name = async || {
        let serving = async {
            let (socket, acceptor) = listening.accept().await.unwrap().into_tokio().unwrap();
            acceptor.accept(socket).await.unwrap().common_name().unwrap()
        };
        let calling = async {
            let socket = TcpStream::connect(address).await.unwrap();
            client.connect(socket.into(), "localhost").await.unwrap()
        };
        tokio::join!(serving, calling).0
    };
    assert_eq!(name().await, "ann");
    certificates
        .authority
        .issue(Subject { common_name: "ann the second", ..ANN })
        .write(certificates.dir.path(), "client");
    assert_eq!(name().await, "ann the second");
}

#[tokio::test]
async fn tls_1_3_uses_the_post_quantum_key_exchange() {
    let certificates = Certificates::new();
    for (version, expected) in
        [(Version::Tls13, NamedGroup::X25519MLKEM768), (Version::Tls12, NamedGroup::X25519)]
    {
        let limited = |settings| Settings { versions: Versions { min: version, max: version }, ..settings };
        let open = certificates.open();
        let ann = certificates.client(ANN);
        for (serving, calling) in [(limited(open.clone()), ann.clone()), (open, limited(ann))] {
            let Stream::Tls(stream, _) = meet(&server(serving), calling, "localhost").await.through() else {
                panic!("plain")
            };
            assert_eq!(stream.get_ref().1.negotiated_key_exchange_group().unwrap().name(), expected);
        }
    }
}

#[tokio::test]
async fn a_client_gets_its_preferred_curve_without_another_round_trip() {
    use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
    use rustls::pki_types::{CertificateDer, pem::PemObject as _};
    let certificates = Certificates::new();
    let server = server(certificates.open());
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificates.path("ca.crt")).unwrap()).unwrap();
    for offered in [vec![X25519, SECP256R1, SECP384R1], vec![SECP256R1, X25519], vec![SECP384R1]] {
        #[expect(deprecated, reason = "this client has no post-quantum key exchange")]
        let mut provider = rustls::crypto::ring::default_provider();
        provider.kx_groups.clone_from(&offered);
        let builder = rustls::ClientConfig::builder_with_provider(provider.into());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder.with_root_certificates(roots.clone()).with_no_client_auth();
        let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        let calling = connector.connect("localhost".try_into().unwrap(), near);
        let (served, called) = tokio::join!(server.accept(far.into()), calling);
        served.unwrap();
        let (_, session) = called.unwrap().into_inner();
        assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), offered[0].name());
        assert_eq!(session.handshake_kind(), Some(rustls::HandshakeKind::Full));
    }
}

#[tokio::test]
async fn records_are_limited_only_where_the_key_can_be_updated() {
    let certificates = Certificates::new();
    let aes_128 = Ciphers::new(vec!["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned()]).unwrap();
    for (max, ciphers, expected) in [
        (Version::Tls12, Ciphers::default(), u64::MAX),
        (Version::Tls12, aes_128, u64::MAX),
        (Version::Tls13, Ciphers::default(), 1 << 24),
    ] {
        let versions = Versions { min: Version::Tls12, max };
        let server = server(Settings { versions, ciphers, ..certificates.open() });
        let handshake = meet(&server, certificates.nobody(), "localhost").await;
        // Each side counts the records that it sends.
        for stream in [handshake.server.unwrap(), handshake.client.unwrap()] {
            let Stream::Tls(stream, _) = &stream else { panic!("plain") };
            let common = match stream.get_ref().1.negotiated_cipher_suite().unwrap() {
                SupportedCipherSuite::Tls12(suite) => &suite.common,
                SupportedCipherSuite::Tls13(suite) => &suite.common,
            };
            assert_eq!(common.confidentiality_limit, expected, "{:?}", common.suite);
        }
    }
}

#[tokio::test]
async fn the_zone_of_an_address_is_not_part_of_its_name() {
    let certificates = Certificates::new();
    let settings = certificates.of("server", Subject { names: &["fe80::1"], ..Subject::default() });
    let serving = server(Settings { trusted_ca_file: None, ..settings });
    meet(&serving, certificates.nobody(), "fe80::1%25eth0").await.through();
}

#[tokio::test]
async fn versions_and_cipher_suites_follow_the_settings() {
    let certificates = Certificates::new();
    let only = |version| Versions { min: version, max: version };
    let older = only(Version::Tls12);
    let newer = only(Version::Tls13);
    let of = |versions, suites: &[&str]| Settings {
        versions,
        ciphers: Ciphers::new(suites.iter().map(|name| (*name).to_owned()).collect()).unwrap(),
        ..certificates.open()
    };
    let any = Versions::default();
    let calling = |versions| Settings { versions, ..certificates.client(ANN) };
    const AES: &str = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    const CHACHA: &str = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    for (server_settings, client_settings, spoken) in [
        (of(any, &[]), calling(any), Some(ProtocolVersion::TLSv1_3)),
        (of(older, &[]), calling(any), Some(ProtocolVersion::TLSv1_2)),
        (of(any, &[]), calling(older), Some(ProtocolVersion::TLSv1_2)),
        (of(newer, &[]), calling(older), None),
        (of(older, &[]), calling(newer), None),
        (of(any, &[AES]), calling(older), Some(ProtocolVersion::TLSv1_2)),
        (of(any, &["TLS_AES_128_GCM_SHA256"]), calling(older), None),
    ] {
        let case = format!("{:?} {:?}", server_settings.versions, client_settings.versions);
        let met = meet(&server(server_settings), client_settings, "localhost").await;
        match spoken {
            Some(version) => assert_eq!(session(&met.through()).0, Some(version), "{case}"),
            None => assert!(met.server.is_err() && met.client.is_err(), "{case}"),
        }
    }
    for (name, suite) in [
        (AES, CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        (CHACHA, CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ] {
        let met = meet(&server(of(older, &[name])), calling(any), "localhost").await;
        assert_eq!(session(&met.through()).1, Some(suite));
    }
}

#[tokio::test]
async fn the_address_of_a_peer_must_match_its_certificate() {
    let certificates = Certificates::new();
    let settings = Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() };
    let strict = server(Settings { check_addresses: true, ..settings.clone() });
    let from = |names| certificates.client(Subject { names, ..Subject::default() });
    meet(&strict, from(&["127.0.0.1"]), "localhost").await.through();
    meet(&strict, from(&[]), "localhost").await.through();
    let elsewhere = meet(&strict, from(&["10.0.0.1"]), "localhost").await.refused();
    assert_eq!(elsewhere, "x509: certificate is valid for 10.0.0.1, not 127.0.0.1");
    meet(&server(settings), from(&["10.0.0.1"]), "localhost").await.through();
}

#[tokio::test]
async fn connections_without_a_ca_are_encrypted() {
    let certificates = Certificates::new();
    let dir = certificates.path("fixtures");
    let made = tls::self_signed(&dir, &["127.0.0.1".to_owned()], 1).unwrap();
    let mode =
        |path: &Path| std::os::unix::fs::PermissionsExt::mode(&fs::metadata(path).unwrap().permissions());
    assert_eq!(mode(&dir) & 0o777, 0o700, "it holds a key");
    let key = fs::metadata(dir.join("key.pem")).unwrap();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777, 0o600);
    let server = server(made.clone());
    meet(&server, made.clone(), "127.0.0.1").await.through();
    assert!(meet(&server, certificates.nobody(), "127.0.0.1").await.client.is_err(), "nobody vouches for it");
    let before = fs::read(dir.join("cert.pem")).unwrap();
    assert_eq!(tls::self_signed(&dir, &[], 1).unwrap(), made);
    assert_eq!(fs::read(dir.join("cert.pem")).unwrap(), before, "it is made once");
    let words = |years| tls::self_signed(&certificates.path("none"), &[], years).unwrap_err().to_string();
    assert_eq!(words(0), "selfSignedCertValidity is invalid,it should be greater than 0");
    assert!(words(u64::MAX).ends_with("after the year 9999; lower --self-signed-cert-validity"));
}

/// Keys and self-signed certificates of openssl.
#[tokio::test]
async fn keys_may_have_three_formats() {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data");
    for (name, kind) in [("rsa", "RSA PRIVATE KEY"), ("ec", "EC PRIVATE KEY"), ("p521", "EC PRIVATE KEY")] {
        let cert = data.join(format!("{name}.crt"));
        let key = data.join(format!("{name}.key"));
        assert!(fs::read_to_string(&key).unwrap().contains(kind));
        let settings = Settings {
            trusted_ca_file: Some(cert.clone()),
            cert_file: Some(cert),
            key_file: Some(key),
            ..Settings::default()
        };
        let met = meet(&server(settings.clone()), settings.clone(), "localhost").await;
        assert_eq!(met.through().common_name().as_deref(), Some(name));
        let other_name = meet(&server(settings.clone()), settings, "127.0.0.1").await;
        assert!(other_name.client.is_err(), "its name counts all the same");
    }
}

/// Certificates and keys on P-521 by openssl, with each hash, in both versions of TLS and on both sides. The
/// trust rules are the same for them.
#[tokio::test]
async fn certificates_on_p_521_are_accepted() {
    let certificates = Certificates::new();
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/p521");
    let file = |name: &str| Some(data.join(name));
    let of = |cert: &str, version| Settings {
        cert_file: file(cert),
        key_file: file("leaf.key"),
        trusted_ca_file: file("ca.crt"),
        versions: Versions { min: version, max: version },
        ..Settings::default()
    };
    for version in [Version::Tls12, Version::Tls13] {
        for hash in ["sha256", "sha384", "sha512"] {
            let settings = of(&format!("{hash}.crt"), version);
            let met = meet(&server(settings.clone()), settings, "localhost").await;
            assert_eq!(met.through().common_name().as_deref(), Some(hash));
        }
        // Another curve works with its own authority, and other certificates with none.
        let versions = Versions { min: version, max: version };
        let ours = of("sha512.crt", version);
        let mixed = server(Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..ours.clone() });
        let ann = Settings { trusted_ca_file: file("ca.crt"), versions, ..certificates.client(ANN) };
        assert_eq!(meet(&mixed, ann, "localhost").await.through().common_name().as_deref(), Some("ann"));
        meet(&mixed, ours.clone(), "localhost").await.refused();
        let stranger = Settings { versions, ..certificates.nobody() };
        assert!(meet(&server(ours), stranger, "localhost").await.client.is_err());
    }
}

#[test]
fn invalid_files_are_reported_at_the_start() {
    let certificates = Certificates::new();
    let good = certificates.open();
    let words = |settings: Settings| Server::new(settings, &[]).unwrap_err().to_string();
    let missing = words(Settings { key_file: Some(certificates.path("none.key")), ..good.clone() });
    assert!(missing.starts_with("open ") && missing.contains("none.key: No such file"), "{missing}");
    let (_, other) = certificates.authority.issue(ANN).write(certificates.dir.path(), "other");
    let mismatch = words(Settings { key_file: Some(other), ..good.clone() });
    assert!(mismatch.ends_with("tls: private key does not match public key"), "{mismatch}");
    fs::write(certificates.path("empty"), "").unwrap();
    let empty = words(Settings { cert_file: Some(certificates.path("empty")), ..good.clone() });
    assert!(
        empty.ends_with("tls: failed to find any PEM data in certificate input: the file is empty"),
        "{empty}"
    );
    let no_authority = words(Settings { trusted_ca_file: Some(certificates.path("empty")), ..good.clone() });
    assert!(no_authority.ends_with("the file is empty"), "{no_authority}");
    let half = words(Settings { client_cert_file: Some(certificates.path("empty")), ..good });
    assert!(half.starts_with("ClientKeyFile and ClientCertFile must both be present"), "{half}");
}

#[tokio::test]
async fn a_listener_accepts_tls_alone_or_plain_connections_too() {
    let certificates = Certificates::new();
    let server = server(certificates.open());
    let client = Client::new(certificates.nobody()).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let both = Listener::tcp(listener, Acceptor { plain: true, tls: Some(server.clone()) }).listen().unwrap();
    let enter = async |listening: &Listening| {
        let (socket, acceptor) = listening.accept().await.unwrap().into_tokio().unwrap();
        acceptor.accept(socket).await
    };
    let mut plain = TcpStream::connect(address).await.unwrap();
    plain.write_all(b"GET /").await.unwrap();
    let mut stream = enter(&both).await.unwrap();
    assert!(!stream.is_secure());
    let mut five = [0; 5];
    stream.read_exact(&mut five).await.unwrap();
    assert_eq!(&five, b"GET /", "nothing of it is lost");
    let call = async { client.connect(TcpStream::connect(address).await.unwrap().into(), "localhost").await };
    let (entered, called) = tokio::join!(enter(&both), call);
    assert!(entered.unwrap().is_secure() && called.is_ok());
    drop(TcpStream::connect(address).await.unwrap());
    assert_eq!(enter(&both).await.unwrap_err().why, "EOF");

    // The same at a path of the file system.
    let path = certificates.path("socket");
    let secured = Listener::unix(&path, Acceptor::tls(server)).unwrap().listen().unwrap();
    let call = async { client.connect(UnixStream::connect(&path).await.unwrap().into(), "localhost").await };
    let (entered, called) = tokio::join!(enter(&secured), call);
    assert!(entered.unwrap().is_secure() && called.is_ok());
    let mut plain = UnixStream::connect(&path).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let not_tls = enter(&secured).await.unwrap_err().why;
    assert_eq!(not_tls, "tls: first record does not look like a TLS handshake");
    drop(secured);
    assert!(!path.exists());
}

/// As port scanners and some load balancers do.
#[tokio::test]
async fn the_address_of_a_client_that_resets_its_connection_is_known() {
    let certificates = Certificates::new();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let listening = Listener::tcp(listener, Acceptor::tls(server(certificates.open()))).listen().unwrap();
    let client = std::net::TcpStream::connect(address).unwrap();
    let from = client.local_addr().unwrap();
    socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);
    let (socket, acceptor) = listening.accept().await.unwrap().into_tokio().unwrap();
    assert_eq!(acceptor.accept(socket).await.unwrap_err().remote, Some(from));
}

#[tokio::test(start_paused = true)]
async fn a_silent_handshake_times_out() {
    let certificates = Certificates::new();
    let (near, _far) = UnixStream::pair().unwrap();
    let acceptor = Acceptor { plain: true, tls: Some(server(certificates.open())) };
    assert_eq!(
        acceptor.accept(near.into()).await.unwrap_err().why,
        "the client connected, but sent no data before the timeout"
    );
    let (near, _far) = UnixStream::pair().unwrap();
    let start = tokio::time::Instant::now();
    let late = Acceptor::tls(server(certificates.open())).accept(near.into()).await.unwrap_err();
    assert_eq!(late.why, "TLS handshake timed out");
    assert_eq!(start.elapsed().as_secs(), Duration::from_secs(10).as_secs());
}

/// A distant client acknowledges HTTP/2 frames while it reads. After the close, that would cause a reset.
#[tokio::test(start_paused = true)]
async fn a_closing_connection_stays_open_until_its_client_is_silent() {
    let (server, mut client) = tokio::io::duplex(64);
    tokio::spawn(tls::close(server));
    for (pause, is_open) in [(900, true), (900, true), (900, true), (1_100, false)] {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        assert_eq!(client.write_all(b"more").await.is_ok(), is_open);
    }
}
