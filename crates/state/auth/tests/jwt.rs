//! Signed tokens of Cairn and of etcd.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use auth::{Caller, Error, Jwt};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

const NOW: Duration = Duration::from_secs(1_800_000_000);

fn read(name: &str) -> std::io::Result<Vec<u8>> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name))
}

fn jwt(options: &[(&str, &str)]) -> Result<Jwt, String> {
    Jwt::new(options, read).map_err(|error| error.to_string())
}

fn both(method: &str, private: &str, public: &str) -> (Jwt, Jwt) {
    let signs = jwt(&[("sign-method", method), ("priv-key", private)]).unwrap();
    let checks = if public.is_empty() {
        signs.clone()
    } else {
        jwt(&[("sign-method", method), ("pub-key", public)]).unwrap()
    };
    (signs, checks)
}

const KEYS: [(&str, &str, &str); 18] = [
    ("HS256", "hmac.key", ""),
    ("HS384", "hmac.key", ""),
    ("HS512", "hmac.key", ""),
    ("RS256", "rsa.pem", "rsa.pub"),
    ("RS384", "rsa-old.pem", "rsa.pub"),
    ("RS512", "rsa.pem", "rsa.pub"),
    ("PS256", "rsa.pem", "rsa.pub"),
    ("PS384", "rsa.pem", "rsa.pub"),
    ("PS512", "rsa.pem", "rsa.pub"),
    ("ES256", "p256.pem", "p256.pub"),
    ("ES256", "p256-old.pem", "p256.pub"),
    ("ES256", "p256.pem", "p256.crt"),
    ("ES384", "p384.pem", "p384.pub"),
    ("ES384", "p384-old.pem", "p384.pub"),
    ("ES512", "p521.pem", "p521.pub"),
    ("ES512", "p521-old.pem", "p521.pub"),
    ("EdDSA", "ed.pem", "ed.pub"),
    ("EdDSA", "ed.pem", ""),
];

#[test]
fn tokens_are_verified_with_the_public_key() {
    for (method, private, public) in KEYS {
        let (signs, checks) = both(method, private, public);
        let token = signs.sign("ann", 7, NOW).unwrap();
        let ann = Some(Caller { user: "ann".into(), revision: 7 });
        assert_eq!(checks.caller(&token, NOW), ann, "{method} {private}");
        assert_eq!(signs.caller(&token, NOW), ann, "{method} {private}");
        assert_eq!(Jwt::revision_of(&token), Some(7));
        assert_eq!(signs.weakness(), None, "{method} {private}");
        assert_eq!(checks.caller(&token, NOW + Duration::from_secs(299)), ann);
        assert_eq!(checks.caller(&token, NOW + Duration::from_secs(300)), None, "five minutes are over");
        // With any letter changed, the token is invalid.
        for at in (0..token.len()).step_by(7) {
            let mut forged = token.clone().into_bytes();
            forged[at] = if forged[at] == b'A' { b'B' } else { b'A' };
            let forged = String::from_utf8(forged).unwrap();
            // The last letter of a part has unused bits.
            let harmless = forged.char_indices().nth(at + 1).is_none_or(|(_, next)| next == '.');
            assert!(harmless || checks.caller(&forged, NOW).is_none(), "{method}: {forged}");
        }
        if !public.is_empty() {
            assert_eq!(checks.sign("ann", 7, NOW), Err(Error::VerifyOnly), "{method}");
        }
    }
    assert_eq!(Error::VerifyOnly.message(), "auth: token signing attempted with verify-only key");
}

#[test]
fn tokens_of_etcd_are_understood() {
    let tokens = String::from_utf8(read("etcd-tokens.txt").unwrap()).unwrap();
    let mut understood = 0;
    for line in tokens.lines() {
        let (method, token) = line.split_once(' ').unwrap();
        let (_, private, public) = KEYS.iter().find(|(known, ..)| *known == method).unwrap();
        let (_, checks) = both(method, private, public);
        assert_eq!(checks.caller(token, NOW), Some(Caller { user: "root".into(), revision: 3 }), "{method}");
        understood += 1;
    }
    assert_eq!(understood, 9);
}

/// Only the configured method is accepted: not "none", and not HMAC with the public key.
#[test]
fn only_the_configured_signing_method_is_accepted() {
    let (signs, checks) = both("RS256", "rsa.pem", "rsa.pub");
    let token = signs.sign("ann", 7, NOW).unwrap();
    let (_, claims_and_signature) = token.split_once('.').unwrap();
    let (claims, _) = claims_and_signature.split_once('.').unwrap();
    for header in [r#"{"alg":"none"}"#, r#"{"alg":"HS256"}"#, r#"{"alg":"PS256"}"#, "{}", "x", ""] {
        let header = BASE64_URL_SAFE_NO_PAD.encode(header);
        assert_eq!(checks.caller(&format!("{header}.{claims_and_signature}"), NOW), None);
        assert_eq!(checks.caller(&format!("{header}.{claims}."), NOW), None);
    }
    // Signed with the public key's text as the HMAC secret.
    let secret = jwt(&[("sign-method", "HS256"), ("priv-key", "rsa.pub")]).unwrap();
    assert_eq!(checks.caller(&secret.sign("root", 7, NOW).unwrap(), NOW), None);
    // Signed with another key.
    let other = jwt(&[("sign-method", "RS256"), ("priv-key", "rsa-other.pem")]).unwrap();
    assert_eq!(checks.caller(&other.sign("root", 7, NOW).unwrap(), NOW), None);
    for garbage in ["", ".", "..", "...", "a.b.c", "é.é.é", &format!("{token}.x"), &token.replace('.', "")]
    {
        assert_eq!(checks.caller(garbage, NOW), None, "{garbage}");
    }
}

/// Signs arbitrary claims.
fn with_claims(claims: &str) -> Option<Caller> {
    let secret = read("hmac.key").unwrap();
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &secret);
    let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let signed = format!("{}.{}", encode(br#"{"alg":"HS256"}"#), encode(claims.as_bytes()));
    let token = format!("{signed}.{}", encode(ring::hmac::sign(&key, signed.as_bytes()).as_ref()));
    both("HS256", "hmac.key", "").1.caller(&token, NOW)
}

#[test]
fn claims_are_read_as_etcd_reads_them() {
    let ann = |revision| Some(Caller { user: "ann".into(), revision });
    for (claims, caller) in [
        (r#"{"username":"ann","revision":7}"#, ann(7)),
        (r#"{"username":"ann","revision":7.9,"exp":1800000001}"#, ann(7)),
        (r#"{"username":"ann","revision":7,"exp":1800000000}"#, None),
        (r#"{"username":"ann","revision":7,"exp":0}"#, None),
        (r#"{"username":"ann","revision":7,"exp":"1900000000"}"#, None),
        (r#"{"username":"ann","revision":7,"nbf":1800000000}"#, ann(7)),
        (r#"{"username":"ann","revision":7,"nbf":1800000001}"#, None),
        (r#"{"username":"ann","revision":7,"iat":1900000000}"#, ann(7)),
        (r#"{"username":"ann","revision":-1}"#, ann(0)),
        (r#"{"username":"ann","revision":1e300}"#, ann(u64::MAX)),
        (r#"{"username":"ann","revision":"7"}"#, None),
        (r#"{"username":"ann"}"#, None),
        (r#"{"username":7,"revision":7}"#, None),
        (r#"{"revision":7}"#, None),
        (r#"["username"]"#, None),
        ("null", None),
        ("", None),
    ] {
        assert_eq!(with_claims(claims), caller, "{claims}");
    }
}

#[test]
fn invalid_options_are_refused() {
    let invalid = "auth: invalid auth options";
    for (options, expected) in [
        (&[][..], invalid),
        (&[("sign-method", "RS257"), ("priv-key", "rsa.pem")], invalid),
        (&[("sign-method", "none"), ("priv-key", "rsa.pem")], invalid),
        (&[("sign-method", "RS256"), ("priv-key", "nowhere.pem")], invalid),
        (&[("sign-method", "RS256"), ("priv-key", "rsa.pem"), ("ttl", "five minutes")], invalid),
        (&[("sign-method", "RS256")], "auth: missing key data"),
        (&[("sign-method", "ES512")], "auth: missing key data"),
        (&[("sign-method", "EdDSA")], "auth: missing key data"),
        (&[("sign-method", "HS256"), ("pub-key", "hmac.key")], "auth: missing key data"),
        (
            &[("sign-method", "RS256"), ("priv-key", "rsa-other.pem"), ("pub-key", "rsa.pub")],
            "auth: public and private keys don't match",
        ),
        (
            &[("sign-method", "ES256"), ("priv-key", "p384.pem")],
            "auth: a key cannot be read, or is not valid for ES256: p384.pem: wrong key type",
        ),
        (
            &[("sign-method", "RS256"), ("priv-key", "rsa.pub")],
            "auth: a key cannot be read, or is not valid for RS256: rsa.pub: failed to find any PEM data in key input: the \
             file contains a public key, but no private key",
        ),
        (
            &[("sign-method", "EdDSA"), ("pub-key", "rsa.pub")],
            "auth: a key cannot be read, or is not valid for EdDSA: rsa.pub: wrong key type",
        ),
    ] {
        assert_eq!(jwt(options).unwrap_err(), expected, "{options:?}");
    }
}

#[test]
fn a_ttl_is_read_as_go_reads_it() {
    for (ttl, seconds) in [("10s", 10), ("1m30s", 90), ("1.5h", 5_400), ("1500ms", 1), ("+2s", 2)] {
        let jwt = jwt(&[("sign-method", "HS256"), ("priv-key", "hmac.key"), ("ttl", ttl)]).unwrap();
        let token = jwt.sign("ann", 7, NOW).unwrap();
        let lasts = |seconds| jwt.caller(&token, NOW + Duration::from_secs(seconds)).is_some();
        assert!(lasts(seconds - 1) && !lasts(seconds), "{ttl}");
    }
    for ttl in ["0", "-1s"] {
        let jwt = jwt(&[("sign-method", "HS256"), ("priv-key", "hmac.key"), ("ttl", ttl)]).unwrap();
        assert_eq!(jwt.caller(&jwt.sign("ann", 7, NOW).unwrap(), NOW), None, "{ttl}");
    }
}

/// The same kinds of key files as for TLS: small and large keys, without their public part, behind
/// parameters.
#[test]
fn keys_of_all_forms_sign_tokens() {
    let data = |name: &str| {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../net/tls/tests/data/openssl");
        std::fs::read(data.join(name))
    };
    for (method, private, public) in [
        ("RS256", "rsa-1024.key", "rsa-1024.crt"),
        ("PS256", "rsa-1024.key", "rsa-1024.crt"),
        ("RS512", "rsa-5120.key", "rsa-5120.crt"),
        ("PS512", "rsa-e3.key", "rsa-e3.crt"),
        ("ES256", "leaf.alone.key", "ca-true.crt"),
        ("ES256", "leaf.parameters.key", "ca-true.crt"),
        ("ES384", "p-384.sec1-alone.key", "p-384.crt"),
        ("ES512", "p-521.alone.key", "p-521.crt"),
    ] {
        let signs =
            Jwt::new(&[("sign-method", method), ("priv-key", private), ("pub-key", public)], data).unwrap();
        let checks = Jwt::new(&[("sign-method", method), ("pub-key", public)], data).unwrap();
        let token = signs.sign("ann", 7, NOW).unwrap();
        assert_eq!(checks.caller(&token, NOW).unwrap().user, "ann", "{private}");
        // These RSA keys have a size or an exponent for which signing is not constant-time.
        let warns = signs.weakness().is_some_and(|warning| warning.contains("not constant-time"));
        assert_eq!(warns, private.starts_with("rsa"), "{private}");
    }
    let locked =
        Jwt::new(&[("sign-method", "ES256"), ("priv-key", "locked.key")], data).unwrap_err().to_string();
    assert!(locked.contains("locked.key") && locked.contains("openssl pkey"), "{locked}");
}

/// A changed letter can give another valid key, which only the other half of the pair reveals, or be outside
/// the key.
#[test]
fn damaged_keys_are_refused() {
    let mut seen = BTreeSet::new();
    for (method, private, public) in KEYS.into_iter().filter(|(_, _, public)| !public.is_empty()) {
        let (_, checks) = both(method, private, public);
        let pair = [("sign-method", method), ("priv-key", private), ("pub-key", public)];
        for &(option, file) in pair[1..].iter().filter(|(_, file)| seen.insert(*file)) {
            let whole = read(file).unwrap();
            let alone = |bytes: &[u8]| Jwt::new(&[pair[0], (option, file)], |_| Ok(bytes.to_vec()));
            for at in (0..whole.trim_ascii_end().len()).step_by(11) {
                assert!(alone(&whole[..at]).is_err(), "{file} cut at {at}");
                let mut changed = whole.clone();
                changed[at] ^= 0x15;
                // Signatures are slow, so only a sample of the accepted keys is used.
                if alone(&changed).is_err() || at % 5 != 0 {
                    continue;
                }
                match Jwt::new(&pair, |name| if name == file { Ok(changed.clone()) } else { read(name) }) {
                    Err(error) => {
                        assert!(error.to_string().ends_with("keys don't match"), "{file} at {at}: {error}")
                    }
                    Ok(jwt) => {
                        let token = jwt.sign("ann", 7, NOW).unwrap_or_default();
                        assert!(checks.caller(&token, NOW).is_some(), "{file} at {at}");
                    }
                }
            }
        }
    }
}

#[test]
fn debug_output_has_the_method_and_no_key() {
    assert_eq!(format!("{:?}", both("HS256", "hmac.key", "").0), "Jwt { method: HS256 }");
}
