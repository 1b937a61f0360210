//! A resumed session has the identity of its full handshake, and only while a full handshake would succeed.

use std::sync::Arc;
use std::time::SystemTime;

use rustls::HandshakeKind::{Full, Resumed};
use rustls::{ALL_VERSIONS, ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsConnector;

use super::*;

/// A client that keeps its tickets.
fn client(
    certificates: &Certificates,
    pair: &Pair,
    version: &'static SupportedProtocolVersion,
) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(certificates.authority.pem().as_bytes()).unwrap()).unwrap();
    let chain = CertificateDer::pem_slice_iter(pair.cert.as_bytes()).map(Result::unwrap).collect();
    #[expect(deprecated, reason = "this client has no post-quantum key exchange")]
    let provider = rustls::crypto::ring::default_provider();
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap());
    Arc::new(config.unwrap()).into()
}

fn mutual(certificates: &Certificates) -> Settings {
    Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..certificates.open() }
}

/// The kind of the handshake and the client's name, or why the server has refused it.
async fn visit(client: &TlsConnector, server: &Server) -> Result<(HandshakeKind, String), String> {
    let (near, far) = UnixStream::pair().unwrap();
    let calling = async {
        // A ticket of TLS 1.3 arrives before the first data.
        client.connect("localhost".try_into().unwrap(), near).await?.read_u8().await
    };
    let serving = async {
        let mut stream = server.accept(far.into()).await.map_err(|rejection| rejection.why)?;
        stream.write_u8(7).await.unwrap();
        stream.flush().await.unwrap();
        Ok::<_, String>(stream)
    };
    let (read, stream) = tokio::join!(calling, serving);
    let stream = stream?;
    assert_eq!(read.unwrap(), 7);
    let Stream::Tls(tls, _) = &stream else { panic!("plain") };
    Ok((tls.get_ref().1.handshake_kind().unwrap(), stream.common_name().unwrap_or_default()))
}

/// Makes a full handshake, and then more resumed ones than a client gets tickets from one.
async fn resumes(client: &TlsConnector, server: &Server, name: &str) {
    for kind in [Full, Resumed, Resumed, Resumed] {
        assert_eq!(visit(client, server).await, Ok((kind, name.to_owned())));
    }
}

#[tokio::test]
async fn each_client_keeps_its_name_until_its_certificate_is_revoked() {
    for version in ALL_VERSIONS {
        let certificates = Certificates::new();
        let list = certificates.path("crl");
        replace(&list, &certificates.authority.revoke(&[]).0);
        let server = server(Settings { crl_file: Some(list.clone()), ..mutual(&certificates) });
        let [ann, bob] = [ANN, Subject { common_name: "bob", serial: 8, ..ANN }]
            .map(|subject| client(&certificates, &certificates.authority.issue(subject), version));
        resumes(&ann, &server, "ann").await;
        resumes(&bob, &server, "bob").await;
        replace(&list, &certificates.authority.revoke(&[ANN.serial]).0);
        assert_eq!(visit(&ann, &server).await.unwrap_err(), "transport: certificate serial 07 revoked");
        assert_eq!(visit(&bob, &server).await, Ok((Resumed, "bob".to_owned())));
        fs::remove_file(&list).unwrap();
        assert!(visit(&bob, &server).await.unwrap_err().contains("No such file"));
    }
}

#[tokio::test]
async fn a_ticket_is_valid_only_for_its_server_and_cas() {
    for version in ALL_VERSIONS {
        let certificates = Certificates::new();
        let [open, first, second] =
            [certificates.open(), mutual(&certificates), mutual(&certificates)].map(server);
        let ann = client(&certificates, &certificates.authority.issue(ANN), version);
        resumes(&ann, &open, "").await;
        resumes(&ann, &first, "ann").await;
        resumes(&ann, &second, "ann").await;
        Authority::new("other").write(&certificates.path("ca.crt"));
        assert!(visit(&ann, &second).await.unwrap_err().contains("signed by unknown authority"));
    }
}

#[tokio::test]
async fn an_expired_certificate_resumes_nothing() {
    for version in ALL_VERSIONS {
        let certificates = Certificates::new();
        let trusted = certificates.path("trusted.crt");
        let settings = Settings { trusted_ca_file: Some(trusted.clone()), ..certificates.open() };
        // A machine that is too slow for one lifetime gets the next.
        let mut resumed = None;
        for seconds in [1, 4, 16, 64] {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::default();
            params.not_after = (SystemTime::now() + Duration::from_secs(seconds)).into();
            let pair = Pair { cert: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() };
            replace(&trusted, pair.cert.as_bytes());
            let client = client(&certificates, &pair, version);
            let server = server(settings.clone());
            if visit(&client, &server).await.is_ok()
                && matches!(visit(&client, &server).await, Ok((Resumed, _)))
            {
                resumed = Some((client, server));
                break;
            }
        }
        let (client, server) = resumed.unwrap();
        let refusal =
            tests::wait_for("it expires", async || visit(&client, &server).await.err()).await.unwrap();
        assert!(refusal.ends_with("it has expired"), "{refusal}");
    }
}

#[tokio::test]
async fn a_chain_that_is_too_long_for_a_ticket_has_full_handshakes() {
    for version in ALL_VERSIONS {
        let certificates = Certificates::new();
        let mut pair = certificates.authority.issue(ANN);
        pair.cert += &certificates.authority.pem().repeat(100);
        let ann = client(&certificates, &pair, version);
        let server = server(mutual(&certificates));
        for _ in 0..3 {
            assert_eq!(visit(&ann, &server).await, Ok((Full, "ann".to_owned())));
        }
    }
}
