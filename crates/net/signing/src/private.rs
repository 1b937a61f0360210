//! Private keys in the formats of openssl, Go, Java and others.

use std::fmt;

use p521::ecdsa::signature::Signer as _;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair,
    KeyPair as _, RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512, RSA_PSS_SHA256, RSA_PSS_SHA384,
    RSA_PSS_SHA512, RsaEncoding, RsaKeyPair,
};
use rsa::Pss;
use rsa::pkcs1::der::Encode as _;
use rsa::pkcs1::der::asn1::UintRef;
use rsa::pkcs1::{DecodeRsaPrivateKey as _, RsaPublicKey};
use rsa::traits::PublicKeyParts as _;

use crate::KeyError;
use crate::der::{self, CONTEXT_0, INTEGER, OBJECT, OCTETS, SEQUENCE};
use crate::pem::{self, Block};
use crate::public::{self, Algorithm, Hash, Kind, PublicKey};

/// A private key with its public key.
pub struct PrivateKey {
    public: PublicKey,
    signer: Signer,
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({:?})", self.public.kind)
    }
}

/// The library that signs.
enum Signer {
    /// An RSA key that ring accepts.
    Ring(RsaKeyPair),
    /// An RSA key that ring rejects: below 2048 bits, above 4096, or with a small exponent.
    Rsa(Box<rsa::PrivateKey>),
    Ecdsa(EcdsaKeyPair),
    P521(Box<p521::ecdsa::SigningKey>),
    Ed25519(Ed25519KeyPair),
}

const DAMAGED: &str = "the private key is damaged";

/// The error for an encrypted private key.
pub struct Locked;

impl fmt::Display for Locked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "the private key is encrypted with a password, which Cairn does not support. Decrypt it with \
             `openssl pkey -in FILE -out NEW-FILE`, and keep the new file safe",
        )
    }
}

impl PrivateKey {
    /// Parses all private keys of a PEM file, or the single key of a DER file.
    ///
    /// # Errors
    /// The file has no private key. The message describes what it contains, and what to do.
    pub fn read_all(file: &[u8]) -> Result<Vec<Result<PrivateKey, KeyError>>, KeyError> {
        let blocks = pem::blocks(file);
        let found: Vec<Result<PrivateKey, KeyError>> = blocks
            .iter()
            .filter_map(|block| match block.kind {
                pem::Kind::PrivateKey => Some(match &block.der {
                    Some(der) => PrivateKey::read(der).map_err(KeyError::Unusable),
                    None => Err(KeyError::Unusable("the PEM block of the private key is damaged".to_owned())),
                }),
                pem::Kind::Locked => Some(Err(KeyError::Locked)),
                _ => None,
            })
            .collect();
        if !found.is_empty() {
            return Ok(found);
        }
        const NO_PEM_DATA: &str = "failed to find any PEM data in key input";
        let contents = match blocks.first() {
            // Go's message.
            Some(Block { kind: pem::Kind::Certificate, .. }) => {
                "found a certificate rather than a key in the PEM for the private key".to_owned()
            }
            Some(Block { kind: pem::Kind::Ssh, .. }) => {
                "the private key is in OpenSSH format. Generate a key with openssl, or convert a copy of \
                 the file to PEM with `ssh-keygen -p -m PEM -f COPY`"
                    .to_owned()
            }
            Some(Block { kind, .. }) => {
                format!("{NO_PEM_DATA}: the file contains {kind}, but no private key")
            }
            None => match pem::explain(file) {
                Some(why) => format!("{NO_PEM_DATA}: {why}"),
                None if file.first() == Some(&SEQUENCE) => {
                    return Ok(vec![PrivateKey::read(file).map_err(KeyError::Unusable)]);
                }
                None => NO_PEM_DATA.to_owned(),
            },
        };
        Err(KeyError::Missing(contents))
    }

    /// Parses a key in DER: PKCS #8, PKCS #1 or SEC 1. The structure decides the format, and the label of the
    /// PEM block is ignored.
    ///
    /// # Errors
    /// The key is invalid or not supported. The message has the reason and the remedy.
    fn read(der: &[u8]) -> Result<PrivateKey, String> {
        let values = der::children(der).ok_or(DAMAGED)?;
        match values.as_slice() {
            // PKCS #8. In the inner `match`, the first three object identifiers are those of RSA, elliptic
            // curves and Ed25519.
            [(INTEGER, _), (SEQUENCE, algorithm), (OCTETS, key), ..] => {
                let algorithm = der::inside(algorithm).ok_or(DAMAGED)?;
                let Some((OBJECT, id)) = algorithm.first() else { return Err(DAMAGED.to_owned()) };
                match der::id(id).as_str() {
                    "1.2.840.113549.1.1.1" => rsa(key),
                    "1.2.840.10045.2.1" => match der::children(key).ok_or(DAMAGED)?.as_slice() {
                        [_, (OCTETS, secret), ..] => elliptic_curve_key(algorithm.get(1), secret),
                        _ => Err(DAMAGED.to_owned()),
                    },
                    "1.3.101.112" => ed25519(key),
                    "1.2.840.113549.1.1.10" => Err(unsupported("an RSA-PSS key")),
                    "1.2.840.10040.4.1" => Err(unsupported("a DSA key")),
                    "1.3.101.113" => Err(unsupported("an Ed448 key")),
                    "1.3.101.110" | "1.3.101.111" => {
                        Err(unsupported("a key for key agreement (X25519 or X448)"))
                    }
                    other => Err(unsupported(&format!("a key of type {other}"))),
                }
            }
            // SEC 1.
            [(INTEGER, _), (OCTETS, secret), rest @ ..] => {
                let parameters = rest.iter().find(|(tag, _)| *tag == CONTEXT_0);
                let parameters = parameters.and_then(|(_, parameters)| der::inside(parameters));
                elliptic_curve_key(parameters.iter().flatten().next(), secret)
            }
            // openssl's traditional format of a DSA key has exactly six integers.
            numbers if numbers.len() == 6 && numbers.iter().all(|(tag, _)| *tag == INTEGER) => {
                Err(unsupported("a DSA key"))
            }
            // PKCS #1.
            [(INTEGER, _), (INTEGER, _), (INTEGER, _), ..] => rsa(der),
            // Encrypted PKCS #8.
            [(SEQUENCE, _), (OCTETS, _)] => Err(Locked.to_string()),
            _ => Err(DAMAGED.to_owned()),
        }
    }

    /// The public key.
    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    /// If signing with this key is unsafe, the reason and the remedy.
    pub fn weakness(&self) -> Option<&'static str> {
        matches!(self.signer, Signer::Rsa(_)).then_some(
            "signing with this RSA key is not constant-time, so a timing attack could reveal the key \
             (RUSTSEC-2023-0071). Replace it with an RSA key of 2048, 3072 or 4096 bits, or an ECDSA P-256 key",
        )
    }

    /// True if the key supports this algorithm.
    pub fn can(&self, algorithm: Algorithm) -> bool {
        let length = match &self.signer {
            Signer::Ring(key) => key.public().modulus_len(),
            Signer::Rsa(key) => key.size(),
            _ => 0,
        };
        match (self.public.kind, algorithm) {
            // The padded hash must fit into the modulus. PKCS #1 v1.5 adds a DigestInfo prefix of 19 bytes
            // and at least 11 bytes of padding.
            (Kind::Rsa, Algorithm::RsaPkcs1(hash)) => hash.length() + 19 + 11 <= length,
            (Kind::Rsa, Algorithm::RsaPss(hash)) => 2 * hash.length() + 2 <= length,
            (Kind::P256, Algorithm::Ecdsa(Hash::Sha256))
            | (Kind::P384, Algorithm::Ecdsa(Hash::Sha384))
            | (Kind::P521, Algorithm::Ecdsa(Hash::Sha512))
            | (Kind::Ed25519, Algorithm::Ed25519) => true,
            _ => false,
        }
    }

    /// Signs a message; None if the key does not support the algorithm.
    pub fn sign(&self, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
        if !self.can(algorithm) {
            return None;
        }
        let random = SystemRandom::new();
        match (&self.signer, algorithm) {
            (Signer::Ring(key), Algorithm::RsaPkcs1(hash)) => {
                let encoding: &'static dyn RsaEncoding = match hash {
                    Hash::Sha256 => &RSA_PKCS1_SHA256,
                    Hash::Sha384 => &RSA_PKCS1_SHA384,
                    Hash::Sha512 => &RSA_PKCS1_SHA512,
                };
                sign_with_ring(key, encoding, message)
            }
            (Signer::Ring(key), Algorithm::RsaPss(hash)) => {
                let encoding: &'static dyn RsaEncoding = match hash {
                    Hash::Sha256 => &RSA_PSS_SHA256,
                    Hash::Sha384 => &RSA_PSS_SHA384,
                    Hash::Sha512 => &RSA_PSS_SHA512,
                };
                sign_with_ring(key, encoding, message)
            }
            (Signer::Rsa(key), Algorithm::RsaPkcs1(hash)) => key.sign(hash.pkcs1(), &hash.of(message)).ok(),
            (Signer::Rsa(key), Algorithm::RsaPss(hash)) => {
                let hashed = hash.of(message);
                match hash {
                    Hash::Sha256 => key.sign(Pss::<sha2::Sha256>::new(), &hashed),
                    Hash::Sha384 => key.sign(Pss::<sha2::Sha384>::new(), &hashed),
                    Hash::Sha512 => key.sign(Pss::<sha2::Sha512>::new(), &hashed),
                }
                .ok()
            }
            (Signer::Ecdsa(key), _) => Some(key.sign(&random, message).ok()?.as_ref().to_vec()),
            (Signer::P521(key), _) => {
                let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
                Some(signature.to_der().as_bytes().to_vec())
            }
            (Signer::Ed25519(key), _) => Some(key.sign(message).as_ref().to_vec()),
            _ => None,
        }
    }
}

fn sign_with_ring(key: &RsaKeyPair, encoding: &'static dyn RsaEncoding, message: &[u8]) -> Option<Vec<u8>> {
    let mut signature = vec![0; key.public().modulus_len()];
    key.sign(encoding, &SystemRandom::new(), message, &mut signature).ok()?;
    Some(signature)
}

fn unsupported(what: &str) -> String {
    format!(
        "the private key is {what}, which is not supported. Generate an RSA, ECDSA (P-256, P-384 or P-521) \
         or Ed25519 key, for example with `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256`, \
         and issue a certificate for it"
    )
}

/// Builds a key from the tag and contents of its curve parameters, and its secret scalar. The public key is
/// derived, so the file need not have one.
fn elliptic_curve_key(curve: Option<&(u8, &[u8])>, secret: &[u8]) -> Result<PrivateKey, String> {
    let (tag, curve) = *curve.ok_or("the EC private key does not specify its curve")?;
    if tag == SEQUENCE {
        return Err("the private key has explicit curve parameters, but only named curves are supported. \
                    Convert it with `openssl ec -in FILE -param_enc named_curve -out NEW-FILE`, and reissue \
                    its certificate"
            .to_owned());
    }
    let id = der::id(curve);
    let kind = public::curve(&id);
    let length = match kind {
        Kind::P256 => 32,
        Kind::P384 => 48,
        Kind::P521 => 66,
        _ => {
            let name = match id.as_str() {
                "1.2.840.10045.3.1.1" => "P-192",
                "1.3.132.0.33" => "P-224 (secp224r1)",
                "1.3.132.0.10" => "secp256k1",
                other => other,
            };
            return Err(unsupported(&format!("a key on the curve {name}")));
        }
    };
    // Some programs omit the scalar's leading zeros, and others add a zero byte. So all leading zeros are
    // removed, and the scalar is then padded to the curve's length.
    let secret = der::magnitude(secret);
    let mut number = vec![0; length];
    let padding = length.checked_sub(secret.len()).ok_or(DAMAGED)?;
    number[padding..].copy_from_slice(secret);
    let (signer, bytes) = match kind {
        Kind::P256 => {
            let key = p256::SecretKey::from_slice(&number).map_err(|_| DAMAGED)?;
            let public = p256::Sec1Point::from(key.public_key()).as_bytes().to_vec();
            (ring_ecdsa_signer(&ECDSA_P256_SHA256_ASN1_SIGNING, &number, &public)?, public)
        }
        Kind::P384 => {
            let key = p384::SecretKey::from_slice(&number).map_err(|_| DAMAGED)?;
            let public = p384::Sec1Point::from(key.public_key()).as_bytes().to_vec();
            (ring_ecdsa_signer(&ECDSA_P384_SHA384_ASN1_SIGNING, &number, &public)?, public)
        }
        _ => {
            let key = p521::ecdsa::SigningKey::from_slice(&number).map_err(|_| DAMAGED)?;
            let public = p521::ecdsa::VerifyingKey::from(&key).to_sec1_point(false).as_bytes().to_vec();
            (Signer::P521(Box::new(key)), public)
        }
    };
    Ok(PrivateKey { public: PublicKey { kind, bytes }, signer })
}

fn ring_ecdsa_signer(
    algorithm: &'static ring::signature::EcdsaSigningAlgorithm,
    secret: &[u8],
    public: &[u8],
) -> Result<Signer, String> {
    EcdsaKeyPair::from_private_key_and_public_key(algorithm, secret, public, &SystemRandom::new())
        .map(Signer::Ecdsa)
        .map_err(|_| DAMAGED.to_owned())
}

fn ed25519(key: &[u8]) -> Result<PrivateKey, String> {
    let values = der::inside(key).ok_or(DAMAGED)?;
    let [(OCTETS, seed)] = values.as_slice() else { return Err(DAMAGED.to_owned()) };
    let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| DAMAGED)?;
    let bytes = pair.public_key().as_ref().to_vec();
    Ok(PrivateKey { public: PublicKey { kind: Kind::Ed25519, bytes }, signer: Signer::Ed25519(pair) })
}

/// An RSA key in PKCS #1.
fn rsa(pkcs1: &[u8]) -> Result<PrivateKey, String> {
    let values = der::children(pkcs1).ok_or(DAMAGED)?;
    let [_, (INTEGER, modulus), (INTEGER, exponent), ..] = values.as_slice() else {
        return Err(DAMAGED.to_owned());
    };
    let number = der::magnitude(modulus);
    let bits = number.first().map_or(0, |first| number.len() * 8 - first.leading_zeros() as usize);
    if bits < 1024 {
        return Err(format!(
            "the RSA key has {bits} bits, which is insecure. Generate a key of at least 2048 bits"
        ));
    }
    // A public key in PKCS #1 consists of the modulus and the public exponent.
    let number = |number| UintRef::new(number).map_err(|_| DAMAGED);
    let public = RsaPublicKey { modulus: number(modulus)?, public_exponent: number(exponent)? };
    let public = PublicKey { kind: Kind::Rsa, bytes: public.to_der().map_err(|_| DAMAGED)? };
    let signer = match RsaKeyPair::from_der(pkcs1) {
        // ring notices damaged CRT exponents only when it signs.
        Ok(key) if sign_with_ring(&key, &RSA_PKCS1_SHA256, b"").is_some() => Signer::Ring(key),
        _ => {
            let key = rsa::PrivateKey::from_pkcs1_der(pkcs1);
            let damaged_error = |_| {
                format!(
                    "the RSA key of {bits} bits is damaged, or has unsupported parameters. Generate a new \
                     key"
                )
            };
            Signer::Rsa(Box::new(key.map_err(damaged_error)?))
        }
    };
    Ok(PrivateKey { public, signer })
}
