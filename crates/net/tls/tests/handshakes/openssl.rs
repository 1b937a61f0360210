//! Certificates, keys and lists of openssl and other tools (`tests/data/make`): files that work with etcd
//! work here, and errors say what to do about others.

use super::*;

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/openssl").join(name)
}

/// Settings with this certificate and key.
fn pair(cert: &str, key: &str) -> Settings {
    Settings { cert_file: Some(data(cert)), key_file: Some(data(key)), ..Settings::default() }
}

fn only(settings: Settings, version: Version) -> Settings {
    Settings { versions: Versions { min: version, max: version }, ..settings }
}

/// Connects two sides with certificates of the same name, in both versions of TLS.
async fn both_sides(cert: &str, key: &str, authority: &str) {
    for version in [Version::Tls12, Version::Tls13] {
        let trusted_ca_file = Some(data(authority));
        let settings = only(Settings { trusted_ca_file, ..pair(cert, key) }, version);
        let met = meet(&server(settings.clone()), settings, "localhost").await;
        assert!(
            met.client.is_ok() && met.server.is_ok(),
            "{cert} {key} {version:?}: {:?} {:?}",
            met.client,
            met.server
        );
    }
}

#[tokio::test]
async fn every_hash_verifies_with_every_key_type() {
    for hash in ["sha256", "sha384", "sha512"] {
        for authority in ["ca", "p384-ca", "rsa-ca", "small-ca"] {
            both_sides(&format!("{hash}-{authority}.crt"), "leaf.key", &format!("{authority}.crt")).await;
        }
        both_sides(&format!("pss-{hash}.crt"), "leaf.key", "rsa-ca.crt").await;
    }
    both_sides("ed.crt", "leaf.key", "ed-ca.crt").await;
}

#[tokio::test]
async fn keys_of_all_usual_kinds_sign_on_both_sides() {
    for name in
        ["rsa-1024", "rsa-2048", "rsa-3072", "rsa-4096", "rsa-5120", "rsa-e3", "ed25519", "p-384", "p-521"]
    {
        both_sides(&format!("{name}.crt"), &format!("{name}.key"), "ca.crt").await;
    }
}

#[tokio::test]
async fn a_key_is_the_same_in_all_its_forms() {
    for (cert, keys) in [
        ("rsa-2048.crt", &["rsa-2048.pkcs1.key"][..]),
        ("p-384.crt", &["p-384.sec1.key", "p-384.sec1-alone.key", "p-384.alone.key"]),
        ("p-521.crt", &["p-521.sec1.key", "p-521.sec1-alone.key", "p-521.alone.key"]),
        (
            "ca-true.crt",
            &[
                "leaf.sec1.key",
                "leaf.sec1-alone.key",
                "leaf.alone.key",
                "leaf.parameters.key",
                "leaf.key.der",
            ],
        ),
        ("ca-true.crt.der", &["leaf.key"]),
    ] {
        for key in keys {
            both_sides(cert, key, "ca.crt").await;
        }
    }
}

#[tokio::test]
async fn client_certificates_are_verified_as_in_etcd() {
    let certificates = Certificates::new();
    let server = server(Settings { trusted_ca_file: Some(data("ca.crt")), ..certificates.open() });
    for (name, refusal) in [
        ("version-1", None),
        ("ca-true", None),
        ("any-usage", None),
        ("no-usage", None),
        ("critical-policy", None),
        ("critical-netscape", Some("unhandled critical extension")),
        ("critical-unknown", Some("unhandled critical extension 1.2.3.4")),
        ("code-signing", Some("incompatible key usage")),
        ("sha512-p384-ca", Some("unknown authority")),
    ] {
        let client = Settings {
            trusted_ca_file: Some(certificates.path("ca.crt")),
            ..pair(&format!("{name}.crt"), "leaf.key")
        };
        let met = meet(&server, client, "localhost").await;
        match refusal {
            None => assert_eq!(met.through().common_name().as_deref(), Some(name)),
            Some(words) => {
                let why = met.refused();
                assert!(why.contains(words), "{name}: {why}");
            }
        }
    }
    // SHA-1 is refused.
    let server = crate::server(Settings { trusted_ca_file: Some(data("rsa-ca.crt")), ..certificates.open() });
    let client =
        Settings { trusted_ca_file: Some(certificates.path("ca.crt")), ..pair("sha1.crt", "leaf.key") };
    let why = meet(&server, client, "localhost").await.refused();
    assert!(why.contains("SHA1-RSA is insecure"), "{why}");
}

#[tokio::test]
async fn a_revocation_list_may_be_of_version_1() {
    let certificates = Certificates::new();
    let list = certificates.path("crl");
    fs::copy(data("crl-1.pem"), &list).unwrap();
    let server = server(Settings {
        trusted_ca_file: Some(data("ca.crt")),
        crl_file: Some(list.clone()),
        ..certificates.open()
    });
    let client = |name: &str| Settings {
        trusted_ca_file: Some(certificates.path("ca.crt")),
        ..pair(&format!("{name}.crt"), "leaf.key")
    };
    meet(&server, client("any-usage"), "localhost").await.through();
    assert!(meet(&server, client("ca-true"), "localhost").await.refused().ends_with(" revoked"));
    // A file may have the lists of two authorities.
    let both = certificates.authority.revoke(&[7]).1 + &fs::read_to_string(data("crl-1.pem")).unwrap();
    replace(&list, both.as_bytes());
    meet(&server, client("any-usage"), "localhost").await.through();
    meet(&server, client("ca-true"), "localhost").await.refused();
    // With a damaged list every certificate may be revoked.
    let half = certificates.authority.revoke(&[7, 8, 9]).0;
    for length in (0..half.len()).step_by(7) {
        replace(&list, &half[..length]);
        let why = meet(&server, client("any-usage"), "localhost").await.refused();
        assert!(why.contains("x509: malformed crl"), "{length} bytes: {why}");
    }
}

#[tokio::test]
async fn files_may_contain_several_blocks_in_any_order() {
    let certificates = Certificates::new();
    let read = |name: &str| fs::read_to_string(data(name)).unwrap();
    let (ca, other, cert, key) = (read("ca.crt"), read("rsa-ca.crt"), read("ca-true.crt"), read("leaf.key"));
    let wide: Vec<u8> =
        [0xfeff_u16].into_iter().chain(ca.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    let broken = ca.replacen("MII", "MIIA", 1);
    let authorities: [Vec<u8>; 9] = [
        format!("{}{ca}", other.trim_end()).into(),
        format!("{}{other}", ca.trim_end()).into(),
        format!("\u{feff}{ca}").into(),
        ca.replace('\n', "\r\n").into(),
        format!("subject=/CN=ca\nissuer: é\n\n{ca}").into(),
        format!("{broken}{ca}").into(),
        format!("{key}{ca}").into(),
        fs::read(data("trusted.pem")).unwrap(),
        wide,
    ];
    for (place, authority) in authorities.iter().enumerate() {
        fs::write(certificates.path("trusted"), authority).unwrap();
        let server =
            server(Settings { trusted_ca_file: Some(certificates.path("trusted")), ..certificates.open() });
        let client = Settings {
            trusted_ca_file: Some(certificates.path("ca.crt")),
            ..pair("ca-true.crt", "leaf.key")
        };
        let met = meet(&server, client, "localhost").await;
        assert!(met.client.is_ok(), "{place}: {:?}", met.server);
    }
    // One file for all, its authority first; and several keys, of which the second is meant.
    let all = format!("{}{}{}{cert}", ca.trim_end(), read("rsa-2048.key"), key.trim_end());
    fs::write(certificates.path("all"), all).unwrap();
    let all = Settings {
        cert_file: Some(certificates.path("all")),
        key_file: Some(certificates.path("all")),
        ..Settings::default()
    };
    let client = Settings { trusted_ca_file: Some(data("ca.crt")), ..Settings::default() };
    let met = meet(&server(all), client, "localhost").await;
    let Stream::Tls(stream, _) = met.client.unwrap() else { panic!("plain") };
    assert_eq!(stream.get_ref().1.peer_certificates().unwrap().len(), 2, "the whole chain is shown");
}

/// The error of a server with these files.
fn words(cert: &Path, key: &Path) -> String {
    let cert_file = Some(cert.to_owned());
    let key_file = Some(key.to_owned());
    Server::new(Settings { cert_file, key_file, ..Settings::default() }, &[]).unwrap_err().to_string()
}

#[test]
fn errors_about_unusable_keys_name_a_solution() {
    for (key, cause) in [
        ("locked.key", "openssl pkey -in"),
        ("locked-old.key", "openssl pkey -in"),
        ("secp224r1.key", "secp224r1"),
        ("secp256k1.key", "secp256k1"),
        ("explicit.key", "openssl ec -in FILE -param_enc named_curve"),
        ("x25519.key", "X25519"),
        ("ed448.key", "Ed448"),
        ("rsa-pss.key", "PSS"),
        ("rsa-512.key", "512 bits"),
        ("pair.p12", "PKCS #12"),
        ("ca.crt", "found a certificate rather than a key"),
        ("request.csr", "CSR"),
        ("crl-1.pem", "revocation list"),
    ] {
        let told = words(&data("ca-true.crt"), &data(key));
        assert!(told.contains(key) && told.contains(cause), "{told}");
    }
}

#[test]
fn errors_about_files_without_certificates_name_their_kind() {
    for (cert, cause) in [
        ("pair.p12", "openssl pkcs12"),
        ("chain.p7b", "openssl pkcs7"),
        ("chain.der.p7b", "openssl pkcs7"),
        ("request.csr", "CSR"),
        ("leaf.key", "PEM inputs may have been switched"),
    ] {
        let told = words(&data(cert), &data("leaf.key"));
        assert!(told.contains(cert) && told.contains(cause), "{told}");
        let authority = Settings { trusted_ca_file: Some(data(cert)), ..pair("ca-true.crt", "leaf.key") };
        let told = Server::new(authority, &[]).unwrap_err().to_string();
        assert!(told.contains(cert) && told.contains(cause), "{told}");
    }
    let certificates = Certificates::new();
    let whole = fs::read_to_string(data("ca-true.crt")).unwrap();
    let half = certificates.path("half.crt");
    fs::write(&half, format!("{whole}{}", &whole[..whole.len() / 2])).unwrap();
    let told = words(&half, &data("leaf.key"));
    assert!(
        told.contains("certificate 2 in the file cannot be parsed"),
        "half a chain is not served: {told}"
    );
}

/// Errors about a damaged key contain nothing of it.
#[test]
fn no_part_of_a_key_is_in_any_message() {
    let certificates = Certificates::new();
    for name in ["leaf.key", "leaf.sec1.key", "rsa-1024.key", "locked.key", "locked-old.key", "ed25519.key"] {
        let whole = fs::read_to_string(data(name)).unwrap();
        let body: String = whole.lines().filter(|line| !line.contains([':', '-', ' '])).collect();
        let lines: Vec<&str> = whole.lines().collect();
        let spoilt = [
            whole.replace('\n', "\\n"),
            whole.replace('\n', " "),
            whole.replace('\n', ""),
            whole.replace("-----", ""),
            whole.replace("-----\n", ""),
            whole.replacen("-----\n", "-----", 1),
            whole.replace("BEGIN ", "BEGIN"),
            whole.replace("PRIVATE KEY", "KEY"),
            whole.replace('A', "%"),
            whole.to_lowercase(),
            lines[1..].join("\n"),
            lines[..lines.len() - 1].join("\n"),
            [lines[0], &lines[1][1..], lines[lines.len() - 1]].join("\n"),
            body.clone(),
            format!("-----BEGIN {body}-----\n{whole}"),
            format!("-----BEGIN {body} PRIVATE KEY-----\nx\n-----END {body} PRIVATE KEY-----\n"),
        ];
        for text in spoilt {
            let file = certificates.path("spoilt");
            fs::write(&file, &text).unwrap();
            for (cert, key) in [(data("ca-true.crt"), file.clone()), (file.clone(), data("leaf.key"))] {
                let settings = Settings { cert_file: Some(cert), key_file: Some(key), ..Settings::default() };
                let Err(error) = Server::new(settings, &[]) else { continue };
                let told = format!("{error} {error:?}");
                let lower = told.to_lowercase();
                for part in body.as_bytes().windows(6) {
                    let part = std::str::from_utf8(part).unwrap();
                    let numbers = format!("{:?}", part.as_bytes());
                    let is_told = lower.contains(&part.to_lowercase())
                        || told.contains(numbers.trim_matches(['[', ']']));
                    assert!(!is_told, "{name}: {told}");
                }
            }
        }
    }
}
