//! Keys and signatures, for TLS and for JWT.
//!
//! No single library accepts all the keys that Go accepts. The crate `ring` supports neither P-521 nor
//! SHA-512 with smaller curves. It also requires the public key beside a private one, and rejects RSA keys
//! that are small, large or have a small exponent. The crates of RustCrypto handle these cases. This crate
//! selects the library and reads files; it has no cryptography of its own.
//!
//! | module | what it does |
//! |---|---|
//! | `pem` | parses PEM, and recognizes other formats |
//! | `private` | private keys, and signing |
//! | `public` | public keys, and verification |
//! | `verified` | remembers valid signatures |
//! | `ecdsa` | converts ECDSA signatures |
//! | `der` | parses DER |
//!
//! Error messages and `Debug` output end up in logs. So no error message contains parts of a file, and no
//! `Debug` output contains parts of a private key.

pub mod der;
pub mod ecdsa;
pub mod pem;
mod private;
mod public;
mod verified;

pub use private::{Locked, PrivateKey};
pub use public::{Algorithm, Hash, Kind, PublicKey, algorithm_name};
pub use verified::VerifiedSignatures;

/// Why a file gives no usable key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file has no key of the wanted kind. The text describes what it contains instead.
    #[error("{0}")]
    Missing(String),
    /// The private key is encrypted.
    #[error("{Locked}")]
    Locked,
    /// The key is damaged, or of a type that is not supported, as the text explains.
    #[error("{0}")]
    Unusable(String),
}
