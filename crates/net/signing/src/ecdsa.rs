//! Converts ECDSA signatures between DER, which TLS uses, and fixed length, which JWT uses.

use crate::Kind;

/// Converts a signature from DER to fixed length. `None` if it is malformed, or `curve` is not an ECDSA
/// curve.
pub fn to_fixed(curve: Kind, der: &[u8]) -> Option<Vec<u8>> {
    match curve {
        Kind::P256 => Some(p256::ecdsa::Signature::from_der(der).ok()?.to_vec()),
        Kind::P384 => Some(p384::ecdsa::Signature::from_der(der).ok()?.to_vec()),
        Kind::P521 => Some(p521::ecdsa::Signature::from_der(der).ok()?.to_vec()),
        _ => None,
    }
}

/// Converts a signature from fixed length to DER. `None` if it is malformed, or `curve` is not an ECDSA
/// curve.
pub fn to_der(curve: Kind, fixed: &[u8]) -> Option<Vec<u8>> {
    match curve {
        Kind::P256 => Some(p256::ecdsa::Signature::from_slice(fixed).ok()?.to_der().as_bytes().to_vec()),
        Kind::P384 => Some(p384::ecdsa::Signature::from_slice(fixed).ok()?.to_der().as_bytes().to_vec()),
        Kind::P521 => Some(p521::ecdsa::Signature::from_slice(fixed).ok()?.to_der().as_bytes().to_vec()),
        _ => None,
    }
}
