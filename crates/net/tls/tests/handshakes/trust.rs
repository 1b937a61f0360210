//! Which certificates are trusted, and which may sign others, by Go's rules.

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, DnValue, GeneralSubtree,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use time::{Duration, OffsetDateTime};

use super::*;

/// A certificate, and the key with which it signs others.
struct Made {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

const AUTHORITY: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

fn params(common_name: &str, is_ca: IsCa) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = is_ca;
    params
}

fn made(params: CertificateParams, by: Option<&Made>) -> Made {
    of(params, KeyPair::generate().unwrap(), by)
}

fn of(params: CertificateParams, key: KeyPair, by: Option<&Made>) -> Made {
    let certificate = match by {
        Some(by) => params.signed_by(&key, &by.issuer).unwrap(),
        None => params.self_signed(&key).unwrap(),
    };
    Made { pem: certificate.pem(), issuer: Issuer::new(params, key) }
}

/// Connects a client with this chain to a server with these authorities. Returns the client's name, or why it
/// was refused.
async fn judge(trusted: &[&Made], shown: &[&Made]) -> Result<String, String> {
    let certificates = Certificates::new();
    let file = |name: &str, text: String| {
        fs::write(certificates.path(name), text).unwrap();
        Some(certificates.path(name))
    };
    let pem = |list: &[&Made]| list.iter().map(|made| made.pem.as_str()).collect::<String>();
    let server = server(Settings { trusted_ca_file: file("trusted", pem(trusted)), ..certificates.open() });
    let client = Settings {
        cert_file: file("shown", pem(shown)),
        key_file: file("key", shown[0].issuer.key().serialize_pem()),
        ..certificates.nobody()
    };
    let met = meet(&server, client, "localhost").await;
    match met.server {
        Ok(stream) => Ok(stream.common_name().unwrap()),
        Err(rejection) => Err(rejection.why),
    }
}

const UNKNOWN: &str = "tls: failed to verify certificate: x509: certificate signed by unknown authority";

#[tokio::test]
async fn a_trusted_leaf_certificate_signs_no_others() {
    let alice = made(params("alice", IsCa::ExplicitNoCa), None);
    let root = made(params("root", IsCa::ExplicitNoCa), Some(&alice));
    assert_eq!(judge(&[&alice], &[&alice]).await.unwrap(), "alice");
    let why = judge(&[&alice], &[&root]).await.unwrap_err();
    assert!(why.starts_with(UNKNOWN) && why.contains("CA:FALSE"), "{why}");
    let why = judge(&[&alice], &[&root, &alice]).await.unwrap_err();
    assert!(why.starts_with(UNKNOWN), "{why}");
}

#[tokio::test]
async fn a_ca_must_be_valid_and_allowed_to_sign() {
    type Change = fn(&mut CertificateParams, OffsetDateTime);
    let changes: [(Change, Option<&str>); 6] = [
        (|_, _| (), None),
        (|params, _| params.key_usages = vec![KeyUsagePurpose::KeyCertSign], None),
        (|params, _| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], Some("lacks keyCertSign")),
        (|params, _| params.is_ca = IsCa::NoCa, Some("lacks CA:TRUE")),
        (|params, now| params.not_after = now - Duration::days(1), Some("it has expired")),
        (|params, now| params.not_before = now + Duration::days(1), Some("it is not yet valid")),
    ];
    let root = made(params("root", AUTHORITY), None);
    for (change, flaw) in changes {
        // As a trusted certificate, and as an intermediate one.
        for above in [None, Some(&root)] {
            let mut changed = params("authority", AUTHORITY);
            change(&mut changed, OffsetDateTime::now_utc());
            let authority = made(changed, above);
            let ann = made(params("ann", IsCa::NoCa), Some(&authority));
            let judged = judge(&[above.unwrap_or(&authority)], &[&ann, &authority]).await;
            match flaw {
                None => assert_eq!(judged.unwrap(), "ann"),
                Some(flaw) => {
                    let why = judged.unwrap_err();
                    assert!(why.starts_with(UNKNOWN) && why.contains(flaw), "{why}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_chain_is_found_in_any_order_of_certificates() {
    let old = made(params("old", AUTHORITY), None);
    let new = made(params("new", AUTHORITY), None);
    let first = made(params("first", AUTHORITY), Some(&new));
    let second = made(params("second", AUTHORITY), Some(&first));
    let ann = made(params("ann", IsCa::NoCa), Some(&second));
    let stranger = made(params("stranger", AUTHORITY), None);
    // Each of the two authorities has signed the other one, with the same key.
    let key = |made: &Made| KeyPair::from_pem(&made.issuer.key().serialize_pem()).unwrap();
    let crossed = of(params("new", AUTHORITY), key(&new), Some(&old));
    let back = of(params("old", AUTHORITY), key(&old), Some(&new));
    for (trusted, shown) in [
        (vec![&new], vec![&ann, &second, &first]),
        (vec![&new], vec![&ann, &stranger, &first, &new, &second]),
        (vec![&stranger, &old], vec![&ann, &crossed, &back, &first, &second]),
        (vec![&second], vec![&ann]),
    ] {
        assert_eq!(judge(&trusted, &shown).await.unwrap(), "ann");
    }
    for (trusted, shown) in [
        (vec![&new], vec![&ann, &second]),
        (vec![&stranger], vec![&ann, &crossed, &back, &first, &second, &new, &old, &stranger]),
    ] {
        assert!(judge(&trusted, &shown).await.unwrap_err().starts_with(UNKNOWN));
    }
    // An authority of the same name has not signed it.
    let false_second = made(params("second", AUTHORITY), None);
    assert!(
        judge(&[&false_second], &[&ann])
            .await
            .unwrap_err()
            .contains("does not match its issuer's public key")
    );
}

#[tokio::test]
async fn name_and_path_length_constraints_are_enforced() {
    let mut narrow = params("narrow", IsCa::Ca(BasicConstraints::Constrained(0)));
    narrow.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![
            GeneralSubtree::DnsName("example.org".to_owned()),
            GeneralSubtree::IpAddress(CidrSubnet::V4([10, 0, 0, 0], [255, 0, 0, 0])),
        ],
        excluded_subtrees: vec![GeneralSubtree::DnsName("x.example.org".to_owned())],
    });
    let narrow = made(narrow, None);
    let named = |name: &str| {
        let mut named = CertificateParams::new([name.to_owned()]).unwrap();
        named.distinguished_name = params("ann", IsCa::NoCa).distinguished_name;
        made(named, Some(&narrow))
    };
    for name in ["a.example.org", "10.1.2.3"] {
        assert_eq!(judge(&[&narrow], &[&named(name)]).await.unwrap(), "ann", "{name}");
    }
    for name in ["example.com", "a.x.example.org", "11.0.0.1"] {
        let why = judge(&[&narrow], &[&named(name)]).await.unwrap_err();
        assert!(why.contains("is not authorized to sign for this name"), "{why}");
    }
    let between = made(params("between", AUTHORITY), Some(&narrow));
    let ann = made(params("ann", IsCa::NoCa), Some(&between));
    assert!(judge(&[&narrow], &[&ann, &between]).await.unwrap_err().contains("too many intermediates"));
}

#[tokio::test]
async fn the_last_common_name_counts_in_whatever_character_set() {
    let authority = made(params("authority", AUTHORITY), None);
    for last in [
        DnValue::Utf8String("jörg".to_owned()),
        DnValue::BmpString("jörg".try_into().unwrap()),
        DnValue::UniversalString("jörg".try_into().unwrap()),
    ] {
        let mut both = params("alice", IsCa::NoCa);
        // The same kind once more: rcgen keeps one value of each.
        both.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), last);
        assert_eq!(judge(&[&authority], &[&made(both, Some(&authority))]).await.unwrap(), "jörg");
    }
}

/// A client that keeps sending can still read why it was refused.
#[tokio::test]
async fn a_refused_client_gets_an_alert_with_the_reason() {
    let certificates = Certificates::new();
    let authority = made(params("authority", AUTHORITY), None);
    let list = certificates.path("crl");
    fs::write(&list, certificates.authority.revoke(&[7]).0).unwrap();
    let trusted = certificates.authority.pem() + &authority.pem;
    fs::write(certificates.path("trusted"), trusted).unwrap();
    let settings = Settings {
        trusted_ca_file: Some(certificates.path("trusted")),
        crl_file: Some(list),
        allowed_cns: vec!["ann".to_owned()],
        ..certificates.open()
    };
    let server = server(settings);
    let issue = |file: &str, name: &str, change: fn(&mut CertificateParams)| {
        let mut params = params(name, IsCa::NoCa);
        change(&mut params);
        let made = made(params, Some(&authority));
        certificates.with(file, &Pair { cert: made.pem, key: made.issuer.key().serialize_pem() })
    };
    let yesterday =
        |params: &mut CertificateParams| params.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    let of_servers = |params: &mut CertificateParams| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    };
    for version in [Version::Tls12, Version::Tls13] {
        for (client, alert) in [
            (certificates.nobody(), "CertificateRequired"),
            (certificates.with("forged", &Authority::new("authority").issue(ANN)), "UnknownCA"),
            (issue("late", "ann", yesterday), "CertificateExpired"),
            (issue("server-only", "ann", of_servers), "BadCertificate"),
            (issue("bob", "bob", |_| ()), "BadCertificate"),
            (certificates.client(ANN), "CertificateRevoked"),
        ] {
            let client = Settings {
                versions: Versions { min: version, max: version },
                trusted_ca_file: Some(certificates.path("ca.crt")),
                ..client
            };
            let met = meet(&server, client, "localhost").await;
            let told = met.client.err().unwrap();
            assert_eq!(told, format!("received fatal alert: {alert}"), "{version:?}: {:?}", met.server);
        }
    }
}
