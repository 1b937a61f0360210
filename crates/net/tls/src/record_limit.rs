//! Lets a TLS 1.2 connection carry any number of records, as Go does.
//!
//! rustls uses an AES-GCM key for 2^24 records. It then updates the key in TLS 1.3. TLS 1.2 has no key
//! update, so there it closes the connection, with all requests on it: after 28 minutes at 10,000
//! records per second. An earlier GOAWAY would not save watches and keep-alive streams, which never end.
//!
//! rustls's limit is only a safety margin. After n blocks of 16 bytes, an observer's advantage in
//! distinguishing the ciphertext from random data is at most about n^2 / 2^129 (draft-irtf-cfrg-aead-limits).
//! rustls keeps that advantage below 2^-60, and assumes that every record has the full 16 KiB. The last two
//! rows of the table show the advantage that long connections reach without the limit.
//!
//! | sent on one connection | advantage |
//! |---|---|
//! | 2^24 records of 240 bytes | 2^-73 |
//! | 256 GiB, rustls's limit for full records | 2^-61 |
//! | 10 MB/s for a year | 2^-40 |
//! | 1 Gbit/s for a year | 2^-33 |
//!
//! Nonces stay unique, because they derive from the sequence number, which rustls never lets wrap. An
//! attacker still has only one attempt at a forgery, because a bad record closes the connection.
//! TLS 1.3, which is preferred and which `--tls-min-version` can require, keeps the full margin.

use std::sync::LazyLock;

use rustls::crypto::{CipherSuiteCommon, ring};
use rustls::{SupportedCipherSuite, Tls12CipherSuite};

/// All cipher suites of rustls, in its order of preference. The record limit is removed from the TLS 1.2
/// suites.
pub(crate) static SUITES: LazyLock<Vec<SupportedCipherSuite>> =
    LazyLock::new(|| ring::DEFAULT_CIPHER_SUITES.iter().copied().map(without_record_limit).collect());

fn without_record_limit(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    let SupportedCipherSuite::Tls12(limited) = suite else { return suite };
    let common = CipherSuiteCommon { confidentiality_limit: u64::MAX, ..limited.common };
    // rustls needs a static reference. This runs once for each suite.
    SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite { common, ..*limited })))
}
