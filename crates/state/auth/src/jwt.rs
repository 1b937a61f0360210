//! JSON web tokens.
//!
//! Members do not store them, so any member can check a token, but none can be revoked before it expires. A
//! token holds the auth revision at which the password was checked. After a change of users or roles, the
//! token is too old for reading and writing keys, and the client requests another.
//!
//! Only the configured signing method is accepted, whatever a token's header names.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::hmac::{HMAC_SHA256, HMAC_SHA384, HMAC_SHA512};
use serde_json::Value;
use signing::{Algorithm, Hash, Kind, PrivateKey, PublicKey, VerifiedSignatures, ecdsa};

use crate::caller::Caller;
use crate::error::Error;

/// The default time to live of a token, in nanoseconds.
const TTL: i128 = 300 * SECOND;
const SECOND: i128 = 1_000_000_000;

/// Why the options of `--auth-token jwt` cannot be used. The messages are etcd's, except that of
/// `UnusableKey`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The method or the time to live is invalid, or a file cannot be read.
    #[error("auth: invalid auth options")]
    InvalidOptions,
    /// The options name no key that the method could use.
    #[error("auth: missing key data")]
    MissingKey,
    /// The two keys are not a pair.
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
    /// A file has no key of the kind that the method needs.
    #[error("auth: a key cannot be read, or is not valid for {method}: {path}: {why}")]
    UnusableKey {
        /// The signing method, such as `RS256`.
        method: &'static str,
        /// The path of the file.
        path: String,
        /// What is wrong with the file's content.
        why: String,
    },
}

/// Signs and checks tokens.
#[derive(Clone)]
pub struct Jwt(Arc<Inner>);

struct Inner {
    method: &'static Method,
    signer: Option<Signer>,
    verifier: Verifier,
    /// The time to live of a token, in nanoseconds. If it is negative, tokens are never valid.
    ttl: i128,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt {{ method: {} }}", self.0.method.name)
    }
}

struct Method {
    name: &'static str,
    family: Family,
}

enum Family {
    /// A secret shared by all members.
    Hmac(ring::hmac::Algorithm),
    /// A key pair of this kind.
    Pair(Kind, Algorithm),
}

#[rustfmt::skip]
static METHODS: [Method; 13] = [
    Method { name: "HS256", family: Family::Hmac(HMAC_SHA256) },
    Method { name: "HS384", family: Family::Hmac(HMAC_SHA384) },
    Method { name: "HS512", family: Family::Hmac(HMAC_SHA512) },
    Method { name: "RS256", family: Family::Pair(Kind::Rsa, Algorithm::RsaPkcs1(Hash::Sha256)) },
    Method { name: "RS384", family: Family::Pair(Kind::Rsa, Algorithm::RsaPkcs1(Hash::Sha384)) },
    Method { name: "RS512", family: Family::Pair(Kind::Rsa, Algorithm::RsaPkcs1(Hash::Sha512)) },
    Method { name: "PS256", family: Family::Pair(Kind::Rsa, Algorithm::RsaPss(Hash::Sha256)) },
    Method { name: "PS384", family: Family::Pair(Kind::Rsa, Algorithm::RsaPss(Hash::Sha384)) },
    Method { name: "PS512", family: Family::Pair(Kind::Rsa, Algorithm::RsaPss(Hash::Sha512)) },
    Method { name: "ES256", family: Family::Pair(Kind::P256, Algorithm::Ecdsa(Hash::Sha256)) },
    Method { name: "ES384", family: Family::Pair(Kind::P384, Algorithm::Ecdsa(Hash::Sha384)) },
    Method { name: "ES512", family: Family::Pair(Kind::P521, Algorithm::Ecdsa(Hash::Sha512)) },
    Method { name: "EdDSA", family: Family::Pair(Kind::Ed25519, Algorithm::Ed25519) },
];

enum Signer {
    Hmac(ring::hmac::Key),
    Pair(PrivateKey, Algorithm),
}

/// Checks signatures. `VerifiedSignatures` caches successful checks, since a client sends the same token with
/// every request.
enum Verifier {
    Hmac(ring::hmac::Key),
    Pair(PublicKey, Algorithm, VerifiedSignatures),
}

impl Jwt {
    /// Reads the options of `--auth-token jwt`; `read` reads the files that they name.
    ///
    /// # Errors
    /// An option or a key is invalid.
    pub fn new(
        options: &[(&str, &str)],
        read: impl Fn(&str) -> std::io::Result<Vec<u8>>,
    ) -> Result<Jwt, JwtError> {
        let given = |name: &str| {
            options.iter().find(|(known, value)| *known == name && !value.is_empty()).map(|(_, value)| *value)
        };
        let ttl = given("ttl").map_or(Ok(TTL), |ttl| {
            go_compat::duration::parse(ttl).map(i128::from).map_err(|_| JwtError::InvalidOptions)
        })?;
        let file =
            |name: &str| given(name).map(|path| read(path).map_err(|_| JwtError::InvalidOptions)).transpose();
        let public = file("pub-key")?;
        let private = file("priv-key")?;
        let public = public.filter(|key| !key.is_empty());
        let private = private.filter(|key| !key.is_empty());
        let method = METHODS
            .iter()
            .find(|method| Some(method.name) == given("sign-method"))
            .ok_or(JwtError::InvalidOptions)?;
        let (kind, algorithm) = match method.family {
            Family::Hmac(algorithm) => {
                let key = ring::hmac::Key::new(algorithm, &private.ok_or(JwtError::MissingKey)?);
                let verifier = Verifier::Hmac(key.clone());
                return Ok(Jwt(Arc::new(Inner { method, signer: Some(Signer::Hmac(key)), verifier, ttl })));
            }
            Family::Pair(kind, algorithm) => (kind, algorithm),
        };
        let unreadable = |option: &str, why: String| {
            let path = given(option).unwrap_or_default().to_owned();
            JwtError::UnusableKey { method: method.name, path, why }
        };
        let check = |public: &PublicKey| {
            let is_fit = public.kind == kind;
            if is_fit { Ok(()) } else { Err("wrong key type".to_owned()) }
        };
        let public = public.map(|file| {
            let key = PublicKey::read_file(&file).map_err(|error| error.to_string())?;
            check(&key).map(|()| key)
        });
        let public = public.transpose().map_err(|why| unreadable("pub-key", why))?;
        let private = private.map(|file| {
            let first = PrivateKey::read_all(&file).map_err(|error| error.to_string())?.into_iter().next();
            let key = first.ok_or("the file contains no key")?.map_err(|error| error.to_string())?;
            check(key.public()).map(|()| key)
        });
        let private = private.transpose().map_err(|why| unreadable("priv-key", why))?;
        if let (Some(public), Some(private)) = (&public, &private)
            && public != private.public()
        {
            return Err(JwtError::KeyMismatch);
        }
        let verifying_key = private
            .as_ref()
            .map(|private| private.public().clone())
            .or(public)
            .ok_or(JwtError::MissingKey)?;
        let signer = private.map(|private| Signer::Pair(private, algorithm));
        let verifier = Verifier::Pair(verifying_key, algorithm, VerifiedSignatures::default());
        Ok(Jwt(Arc::new(Inner { method, signer, verifier, ttl })))
    }

    /// A warning if the signing key is weak.
    pub fn weakness(&self) -> Option<&'static str> {
        match &self.0.signer {
            Some(Signer::Pair(private, _)) => private.weakness(),
            _ => None,
        }
    }

    /// Signs a token for a user; `now` is the time since 1970.
    ///
    /// # Errors
    /// [`Error::VerifyOnly`] without a private key; [`Error::AuthFailed`] if signing fails.
    pub fn sign(&self, user: &str, revision: u64, now: Duration) -> Result<String, Error> {
        let Inner { method, signer, ttl, .. } = &*self.0;
        let signer = signer.as_ref().ok_or(Error::VerifyOnly)?;
        let until =
            (i128::try_from(now.as_nanos()).unwrap_or(i128::MAX).saturating_add(*ttl)).div_euclid(SECOND);
        let until = i64::try_from(until).unwrap_or(i64::MAX);
        let header = serde_json::json!({ "alg": method.name, "typ": "JWT" });
        let claims = serde_json::json!({ "exp": until, "revision": revision, "username": user });
        let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let signed =
            format!("{}.{}", encode(header.to_string().as_bytes()), encode(claims.to_string().as_bytes()));
        let signature = signer.sign(signed.as_bytes()).ok_or(Error::AuthFailed)?;
        Ok(format!("{signed}.{}", encode(&signature)))
    }

    /// Signs arbitrary claims.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn signed(&self, claims: &[u8]) -> Option<String> {
        let Inner { method, signer, .. } = &*self.0;
        let header = serde_json::json!({ "alg": method.name, "typ": "JWT" });
        let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let signed = format!("{}.{}", encode(header.to_string().as_bytes()), encode(claims));
        let signature = signer.as_ref()?.sign(signed.as_bytes())?;
        Some(format!("{signed}.{}", encode(&signature)))
    }

    /// The auth revision in a token, whose signature is not checked.
    pub fn revision_of(token: &str) -> Option<u64> {
        let claims = token.split('.').nth(1)?;
        let claims: Value = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;
        claims.get("revision")?.as_f64().map(|revision| revision as u64)
    }

    /// The user of a token, if its signature and times are valid.
    pub fn caller(&self, token: &str, now: Duration) -> Option<Caller> {
        let Inner { method, verifier, .. } = &*self.0;
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.').filter(|(_, claims)| !claims.contains('.'))?;
        let decode = |text: &str| BASE64_URL_SAFE_NO_PAD.decode(text).ok();
        let header: Value = serde_json::from_slice(&decode(header)?).ok()?;
        if header.get("alg")?.as_str()? != method.name {
            return None;
        }
        verifier.verify(signed.as_bytes(), &decode(signature)?)?;
        let claims: Value = serde_json::from_slice(&decode(claims)?).ok()?;
        let seconds = now.as_secs_f64();
        // `exp` and `nbf` are optional, but must be numbers if they are present.
        let time = |name: &str| claims.get(name).map_or(Some(None), |time| time.as_f64().map(Some));
        let is_expired = time("exp")?.is_some_and(|time| seconds >= time.trunc());
        let is_not_yet_valid = time("nbf")?.is_some_and(|time| seconds < time.trunc());
        if is_expired || is_not_yet_valid {
            return None;
        }
        let revision = claims.get("revision")?.as_f64()?;
        // The cast of the revision saturates, so an out-of-range number cannot wrap around.
        Some(Caller { user: claims.get("username")?.as_str()?.to_owned(), revision: revision as u64 })
    }
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Signer::Hmac(key) => Some(ring::hmac::sign(key, message).as_ref().to_vec()),
            Signer::Pair(key, algorithm) => {
                let signature = key.sign(*algorithm, message)?;
                match algorithm {
                    // A token holds an ECDSA signature as two numbers of fixed length, while keys sign and
                    // verify in DER.
                    Algorithm::Ecdsa(_) => ecdsa::to_fixed(key.public().kind, &signature),
                    _ => Some(signature),
                }
            }
        }
    }
}

impl Verifier {
    fn verify(&self, message: &[u8], signature: &[u8]) -> Option<()> {
        match self {
            Verifier::Hmac(key) => ring::hmac::verify(key, message, signature).ok(),
            Verifier::Pair(key, algorithm, verified) => {
                let der = match algorithm {
                    Algorithm::Ecdsa(_) => Some(ecdsa::to_der(key.kind, signature)?),
                    _ => None,
                };
                verified
                    .has_signed(key, *algorithm, message, der.as_deref().unwrap_or(signature))
                    .then_some(())
            }
        }
    }
}
