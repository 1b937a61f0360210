//! Makes and verifies the signatures of TLS handshakes, by mapping TLS's signature schemes to the crate
//! `signing`.

use std::sync::Arc;

use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use signing::{Algorithm, Hash, Kind, PrivateKey, PublicKey};

/// The signature schemes in order of preference. The third field is the curve that an ECDSA scheme requires
/// in TLS 1.3; in TLS 1.2 such a scheme works with any curve. The P-521 scheme comes after the other ECDSA
/// schemes, because in TLS 1.2 a Go peer chooses the first ECDSA scheme offered, whatever the curve of its
/// own key.
pub(crate) const SCHEMES: [(SignatureScheme, Algorithm, Option<Kind>); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384), Some(Kind::P384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256), Some(Kind::P256)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512), Some(Kind::P521)),
    (SignatureScheme::ED25519, Algorithm::Ed25519, None),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::RsaPss(Hash::Sha512), None),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::RsaPss(Hash::Sha384), None),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256), None),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::RsaPkcs1(Hash::Sha512), None),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::RsaPkcs1(Hash::Sha384), None),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::RsaPkcs1(Hash::Sha256), None),
];

/// Whether `signature` is a valid handshake signature by `key`. TLS 1.3 forbids PKCS #1 v1.5, and a scheme of
/// another curve than the key's.
pub(crate) fn has_signed(
    key: &PublicKey,
    scheme: SignatureScheme,
    is_tls13: bool,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some((_, algorithm, curve)) = SCHEMES.into_iter().find(|(known, ..)| *known == scheme) else {
        return false;
    };
    let is_forbidden_in_tls13 =
        matches!(algorithm, Algorithm::RsaPkcs1(_)) || curve.is_some_and(|curve| curve != key.kind);
    !(is_tls13 && is_forbidden_in_tls13) && key.has_signed(algorithm, message, signature)
}

/// A private key for rustls.
#[derive(Clone, Debug)]
pub(crate) struct Key(Arc<PrivateKey>);

impl Key {
    pub(crate) fn new(key: PrivateKey) -> Key {
        Key(Arc::new(key))
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut usable = SCHEMES.into_iter().filter(|(scheme, ..)| offered.contains(scheme));
        // `can` checks that the key's type, curve and size support the algorithm.
        let (scheme, algorithm, _) = usable.find(|(_, algorithm, _)| self.0.can(*algorithm))?;
        Some(Box::new(Signing { key: Arc::clone(&self.0), scheme, algorithm }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.0.public().kind {
            Kind::Rsa => SignatureAlgorithm::RSA,
            Kind::Ed25519 => SignatureAlgorithm::ED25519,
            _ => SignatureAlgorithm::ECDSA,
        }
    }
}

#[derive(Debug)]
struct Signing {
    key: Arc<PrivateKey>,
    scheme: SignatureScheme,
    algorithm: Algorithm,
}

impl Signer for Signing {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.key.sign(self.algorithm, message).ok_or_else(|| Error::General("signing failed".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
