//! Public keys, and the verification of signatures, with any combination of key and hash that Go accepts. MD5
//! and SHA-1 are rejected as insecure.

use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA384_ASN1, ECDSA_P384_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ED25519,
    RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512,
    RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, UnparsedPublicKey,
    VerificationAlgorithm,
};
use rsa::pkcs1::DecodeRsaPublicKey as _;
use rsa::{Pkcs1v15Sign, Pss};
use sha2::{Digest, Sha256, Sha384, Sha512};

use crate::KeyError;
use crate::der::{self, BITS, CONTEXT_0, INTEGER, OBJECT, SEQUENCE};
use crate::pem::{self, Block};

/// A hash function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    /// SHA-256
    Sha256,
    /// SHA-384
    Sha384,
    /// SHA-512
    Sha512,
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// RSA with the padding of PKCS #1 v1.5.
    RsaPkcs1(Hash),
    /// RSA with PSS, and a salt as long as the hash.
    RsaPss(Hash),
    /// ECDSA on any curve, with the signature in DER.
    Ecdsa(Hash),
    /// Ed25519
    Ed25519,
}

/// The kind of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// RSA
    Rsa,
    /// The curve P-256.
    P256,
    /// The curve P-384.
    P384,
    /// The curve P-521.
    P521,
    /// Ed25519
    Ed25519,
    /// Not supported.
    Other,
}

/// A public key: in PKCS #1 for RSA, and the encoded point for the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    /// The kind.
    pub kind: Kind,
    /// The encoded key.
    pub bytes: Vec<u8>,
}

/// The first byte of an uncompressed point. Like ring and Go, this crate accepts no other form.
const UNCOMPRESSED: u8 = 4;

impl Algorithm {
    /// Parses the contents of an AlgorithmIdentifier; None if the algorithm is unknown or insecure.
    pub fn read(identifier: &[u8]) -> Option<Algorithm> {
        let values = der::inside(identifier)?;
        let (OBJECT, id) = values.first()? else { return None };
        Some(match der::id(id).as_str() {
            "1.2.840.113549.1.1.11" => Algorithm::RsaPkcs1(Hash::Sha256),
            "1.2.840.113549.1.1.12" => Algorithm::RsaPkcs1(Hash::Sha384),
            "1.2.840.113549.1.1.13" => Algorithm::RsaPkcs1(Hash::Sha512),
            "1.2.840.113549.1.1.10" => Algorithm::RsaPss(pss_hash(values.get(1)?.1)?),
            "1.2.840.10045.4.3.2" => Algorithm::Ecdsa(Hash::Sha256),
            "1.2.840.10045.4.3.3" => Algorithm::Ecdsa(Hash::Sha384),
            "1.2.840.10045.4.3.4" => Algorithm::Ecdsa(Hash::Sha512),
            "1.3.101.112" => Algorithm::Ed25519,
            _ => return None,
        })
    }
}

/// The hash function that RSA-PSS parameters name for the message. `None` unless the mask generation function
/// uses the same hash function, and the salt is as long as a hash.
fn pss_hash(parameters: &[u8]) -> Option<Hash> {
    const SALT: u8 = CONTEXT_0 + 2;
    let hash = |identifier: &[u8]| {
        let (OBJECT, id) = *der::children(identifier)?.first()? else { return None };
        match der::id(id).as_str() {
            "2.16.840.1.101.3.4.2.1" => Some(Hash::Sha256),
            "2.16.840.1.101.3.4.2.2" => Some(Hash::Sha384),
            "2.16.840.1.101.3.4.2.3" => Some(Hash::Sha512),
            _ => None,
        }
    };
    let parameters = der::inside(parameters)?;
    // The parameters are the hash of the message, the mask generation function, and the length of the salt.
    let [(CONTEXT_0, message), (_, mask), (SALT, salt), ..] = parameters.as_slice() else { return None };
    // The mask generation function has the hash as its parameter.
    let mask = der::values(der::take(&mut &**mask)?.contents)?.get(1)?.whole;
    let message = hash(message)?;
    let salt = der::inside(salt)?;
    let is_supported = hash(mask)? == message
        && matches!(salt[..], [(INTEGER, &[length])] if usize::from(length) == message.length());
    is_supported.then_some(message)
}

/// The name of an insecure or unknown algorithm, for messages.
pub fn algorithm_name(identifier: &[u8]) -> String {
    let values = der::inside(identifier).unwrap_or_default();
    let id = values.first().map(|(_, id)| der::id(id)).unwrap_or_default();
    let name = match id.as_str() {
        "1.2.840.113549.1.1.4" => "MD5-RSA",
        "1.2.840.113549.1.1.5" => "SHA1-RSA",
        "1.2.840.10045.4.1" => "ECDSA-SHA1",
        "1.2.840.10040.4.3" => "DSA-SHA1",
        _ => return id,
    };
    name.to_owned()
}

/// The curve with this object identifier.
pub(crate) fn curve(id: &str) -> Kind {
    match id {
        "1.2.840.10045.3.1.7" => Kind::P256,
        "1.3.132.0.34" => Kind::P384,
        "1.3.132.0.35" => Kind::P521,
        _ => Kind::Other,
    }
}

impl PublicKey {
    /// Parses the contents of a SubjectPublicKeyInfo.
    pub fn read(info: &[u8]) -> Option<PublicKey> {
        let values = der::inside(info)?;
        let [(SEQUENCE, algorithm), (BITS, bits), ..] = values.as_slice() else { return None };
        let algorithm = der::inside(algorithm)?;
        let (OBJECT, id) = algorithm.first()? else { return None };
        let kind = match der::id(id).as_str() {
            "1.2.840.113549.1.1.1" => Kind::Rsa,
            "1.2.840.10045.2.1" => match algorithm.get(1) {
                Some((OBJECT, named)) => curve(&der::id(named)),
                _ => Kind::Other,
            },
            "1.3.101.112" => Kind::Ed25519,
            _ => Kind::Other,
        };
        Some(PublicKey { kind, bytes: der::bytes(bits)?.to_vec() })
    }

    /// Parses the public key in a PEM file, or that of a certificate in it.
    ///
    /// # Errors
    /// The file has no valid public key. The message describes what it contains instead.
    pub fn read_file(file: &[u8]) -> Result<PublicKey, KeyError> {
        let damaged = || KeyError::Unusable("the public key is damaged".to_owned());
        let is_public = |block: &&Block| matches!(block.kind, pem::Kind::Certificate | pem::Kind::PublicKey);
        let blocks = pem::blocks(file);
        let Some(block) = blocks.iter().find(is_public) else {
            return Err(KeyError::Missing(match blocks.first() {
                Some(block) => format!("the file contains {}, but no public key", block.kind),
                None => pem::explain(file).unwrap_or("the file contains no PEM data").to_owned(),
            }));
        };
        let der = block.der.as_ref().ok_or_else(damaged)?;
        let values = der::children(der).ok_or_else(damaged)?;
        let key = match (block.kind, values.as_slice()) {
            (pem::Kind::Certificate, [(SEQUENCE, signed), ..]) => {
                // The public key is the fifth sequence, after the algorithm, the issuer, the validity and the
                // subject.
                let signed = der::inside(signed).ok_or_else(damaged)?;
                signed
                    .iter()
                    .filter(|(tag, _)| *tag == SEQUENCE)
                    .nth(4)
                    .and_then(|(_, info)| PublicKey::read(info))
            }
            (pem::Kind::PublicKey, [(SEQUENCE, _), (BITS, _)]) => {
                der::take(&mut der.as_slice()).and_then(|info| PublicKey::read(info.contents))
            }
            // Two integers are an RSA key in PKCS #1, which has no algorithm identifier.
            (pem::Kind::PublicKey, [(INTEGER, _), (INTEGER, _)]) => {
                Some(PublicKey { kind: Kind::Rsa, bytes: der.clone() })
            }
            _ => None,
        };
        key.ok_or_else(damaged)
    }

    /// Verifies a signature.
    pub fn has_signed(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        let ring = |algorithm: &'static dyn VerificationAlgorithm| {
            UnparsedPublicKey::new(algorithm, &self.bytes).verify(message, signature).is_ok()
        };
        let is_uncompressed_point = self.bytes.first() == Some(&UNCOMPRESSED);
        match (self.kind, algorithm) {
            (Kind::Rsa, Algorithm::RsaPkcs1(hash)) => {
                self.verify_with_small_rsa_key(algorithm, message, signature).unwrap_or_else(|| {
                    ring(match hash {
                        Hash::Sha256 => &RSA_PKCS1_2048_8192_SHA256,
                        Hash::Sha384 => &RSA_PKCS1_2048_8192_SHA384,
                        Hash::Sha512 => &RSA_PKCS1_2048_8192_SHA512,
                    })
                })
            }
            (Kind::Rsa, Algorithm::RsaPss(hash)) => {
                self.verify_with_small_rsa_key(algorithm, message, signature).unwrap_or_else(|| {
                    ring(match hash {
                        Hash::Sha256 => &RSA_PSS_2048_8192_SHA256,
                        Hash::Sha384 => &RSA_PSS_2048_8192_SHA384,
                        Hash::Sha512 => &RSA_PSS_2048_8192_SHA512,
                    })
                })
            }
            (Kind::P256, Algorithm::Ecdsa(Hash::Sha256)) => ring(&ECDSA_P256_SHA256_ASN1),
            (Kind::P256, Algorithm::Ecdsa(Hash::Sha384)) => ring(&ECDSA_P256_SHA384_ASN1),
            (Kind::P384, Algorithm::Ecdsa(Hash::Sha256)) => ring(&ECDSA_P384_SHA256_ASN1),
            (Kind::P384, Algorithm::Ecdsa(Hash::Sha384)) => ring(&ECDSA_P384_SHA384_ASN1),
            (Kind::P256, Algorithm::Ecdsa(Hash::Sha512)) => {
                let key = p256::ecdsa::VerifyingKey::from_sec1_bytes(&self.bytes).ok();
                let signature = p256::ecdsa::Signature::from_der(signature).ok();
                let verify = |(key, signature): (p256::ecdsa::VerifyingKey, _)| {
                    key.verify_prehash(&Sha512::digest(message), &signature).is_ok()
                };
                is_uncompressed_point && key.zip(signature).is_some_and(verify)
            }
            (Kind::P384, Algorithm::Ecdsa(Hash::Sha512)) => {
                let key = p384::ecdsa::VerifyingKey::from_sec1_bytes(&self.bytes).ok();
                let signature = p384::ecdsa::Signature::from_der(signature).ok();
                let verify = |(key, signature): (p384::ecdsa::VerifyingKey, _)| {
                    key.verify_prehash(&Sha512::digest(message), &signature).is_ok()
                };
                is_uncompressed_point && key.zip(signature).is_some_and(verify)
            }
            (Kind::P521, Algorithm::Ecdsa(hash)) => {
                let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(&self.bytes).ok();
                let signature = p521::ecdsa::Signature::from_der(signature).ok();
                let verify = |(key, signature): (p521::ecdsa::VerifyingKey, _)| {
                    key.verify_prehash(&hash.of(message), &signature).is_ok()
                };
                is_uncompressed_point && key.zip(signature).is_some_and(verify)
            }
            (Kind::Ed25519, Algorithm::Ed25519) => ring(&ED25519),
            _ => false,
        }
    }

    /// Verifies a signature with an RSA key that is too small for ring. `None` if the key is large enough for
    /// ring.
    fn verify_with_small_rsa_key(
        &self,
        algorithm: Algorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Option<bool> {
        /// The encoded length of a key with 2048 bits and the usual exponent.
        const RING_MIN_KEY_BYTES: usize = 270;
        if self.bytes.len() >= RING_MIN_KEY_BYTES {
            return None;
        }
        // The crate `rsa` rejects keys below 1024 bits, as Go does.
        let Ok(key) = rsa::PublicKey::from_pkcs1_der(&self.bytes) else { return Some(false) };
        let verified = match algorithm {
            Algorithm::RsaPkcs1(hash) => key.verify(hash.pkcs1(), &hash.of(message), signature),
            Algorithm::RsaPss(hash @ Hash::Sha256) => {
                key.verify(Pss::<Sha256>::new(), &hash.of(message), signature)
            }
            Algorithm::RsaPss(hash @ Hash::Sha384) => {
                key.verify(Pss::<Sha384>::new(), &hash.of(message), signature)
            }
            Algorithm::RsaPss(hash @ Hash::Sha512) => {
                key.verify(Pss::<Sha512>::new(), &hash.of(message), signature)
            }
            _ => return Some(false),
        };
        Some(verified.is_ok())
    }
}

impl Hash {
    /// The length in bytes.
    pub(crate) fn length(self) -> usize {
        match self {
            Hash::Sha256 => 32,
            Hash::Sha384 => 48,
            Hash::Sha512 => 64,
        }
    }

    pub(crate) fn of(self, message: &[u8]) -> Vec<u8> {
        match self {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        }
    }

    /// The padding of PKCS #1 v1.5.
    pub(crate) fn pkcs1(self) -> Pkcs1v15Sign {
        match self {
            Hash::Sha256 => Pkcs1v15Sign::new::<Sha256>(),
            Hash::Sha384 => Pkcs1v15Sign::new::<Sha384>(),
            Hash::Sha512 => Pkcs1v15Sign::new::<Sha512>(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{PrivateKey, VerifiedSignatures};

    const ALL: [Algorithm; 10] = [
        Algorithm::RsaPkcs1(Hash::Sha256),
        Algorithm::RsaPkcs1(Hash::Sha384),
        Algorithm::RsaPkcs1(Hash::Sha512),
        Algorithm::RsaPss(Hash::Sha256),
        Algorithm::RsaPss(Hash::Sha384),
        Algorithm::RsaPss(Hash::Sha512),
        Algorithm::Ecdsa(Hash::Sha256),
        Algorithm::Ecdsa(Hash::Sha384),
        Algorithm::Ecdsa(Hash::Sha512),
        Algorithm::Ed25519,
    ];

    fn key(name: &str) -> PrivateKey {
        let data = concat!(env!("CARGO_MANIFEST_DIR"), "/../tls/tests/data/openssl/");
        let file = std::fs::read(format!("{data}{name}.key")).unwrap();
        PrivateKey::read_all(&file).unwrap().remove(0).unwrap()
    }

    #[test]
    fn a_signature_is_valid_for_one_message_key_and_algorithm() {
        let keys =
            ["rsa-1024", "rsa-2048", "rsa-5120", "rsa-e3", "leaf", "p-384", "p-521", "ed25519"].map(key);
        let mut signed = 0;
        let verified = VerifiedSignatures::default();
        for key in &keys {
            for algorithm in ALL {
                let Some(signature) = key.sign(algorithm, b"message") else {
                    assert!(!key.can(algorithm));
                    continue;
                };
                signed += 1;
                let good = |public: &PublicKey, algorithm, message: &[u8], signature: &[u8]| {
                    let is_valid = public.has_signed(algorithm, message, signature);
                    assert_eq!(verified.has_signed(public, algorithm, message, signature), is_valid);
                    is_valid
                };
                assert!(good(key.public(), algorithm, b"message", &signature), "{key:?} {algorithm:?}");
                assert!(!good(key.public(), algorithm, b"massage", &signature));
                assert!(!good(key.public(), algorithm, b"messag", &[b"e", &signature[..]].concat()));
                for other in ALL.into_iter().filter(|other| *other != algorithm) {
                    assert!(
                        !good(key.public(), other, b"message", &signature),
                        "{key:?} {algorithm:?} {other:?}"
                    );
                }
                for other in keys.iter().filter(|other| other.public() != key.public()) {
                    assert!(!good(other.public(), algorithm, b"message", &signature));
                }
                for at in (0..signature.len()).step_by(signature.len() / 8) {
                    let mut changed = signature.clone();
                    changed[at] ^= 1;
                    assert!(!good(key.public(), algorithm, b"message", &changed), "{key:?} byte {at}");
                    assert!(
                        !good(key.public(), algorithm, b"message", &signature[..at]),
                        "{key:?} {at} bytes"
                    );
                }
            }
        }
        // Both paddings with three hashes, except for PSS with SHA-512 and 1024 bits, and one algorithm for
        // each other key.
        assert_eq!(signed, 4 * 6 - 1 + 4);
    }

    #[test]
    fn keys_without_constant_time_signing_are_reported() {
        let weak = ["rsa-1024", "rsa-5120", "rsa-e3"];
        for name in ["rsa-1024", "rsa-2048", "rsa-5120", "rsa-e3", "leaf", "ed25519"] {
            assert_eq!(key(name).weakness().is_some(), weak.contains(&name), "{name}");
        }
    }

    #[test]
    fn malformed_signatures_are_invalid() {
        for name in ["leaf", "p-384", "p-521"] {
            let key = key(name);
            let point = key.public().bytes.clone();
            let half = point.len() / 2;
            let compressed = [&[2 + (point[2 * half] & 1)][..], &point[1..=half]].concat();
            let mut off_the_curve = point.clone();
            off_the_curve[half] ^= 1;
            for algorithm in [Hash::Sha256, Hash::Sha384, Hash::Sha512].map(Algorithm::Ecdsa) {
                // r = s = 0, and r = s = 1.
                for signature in [&[0x30, 6, 2, 1, 0, 2, 1, 0][..], &[0x30, 6, 2, 1, 1, 2, 1, 1], &[]] {
                    assert!(!key.public().has_signed(algorithm, b"message", signature));
                }
                let signed = ALL.into_iter().find_map(|algorithm| key.sign(algorithm, b"message")).unwrap();
                for bytes in
                    [vec![], vec![4], vec![0], compressed.clone(), off_the_curve.clone(), point[1..].to_vec()]
                {
                    let public = PublicKey { kind: key.public().kind, bytes };
                    assert!(!public.has_signed(algorithm, b"message", &signed), "{public:?}");
                }
            }
        }
    }

    #[test]
    fn ecdsa_signatures_convert_between_der_and_fixed_length() {
        use crate::ecdsa;
        for (name, length) in [("leaf", 64), ("p-384", 96), ("p-521", 132)] {
            let key = key(name);
            let kind = key.public().kind;
            let signature = ALL.into_iter().find_map(|algorithm| key.sign(algorithm, b"message")).unwrap();
            let fixed = ecdsa::to_fixed(kind, &signature).unwrap();
            assert_eq!(fixed.len(), length);
            assert_eq!(ecdsa::to_der(kind, &fixed).unwrap(), signature);
            assert_eq!(ecdsa::to_der(kind, &fixed[1..]), None);
        }
    }
}
