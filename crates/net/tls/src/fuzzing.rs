//! Reads any bytes as certificates and revocation lists, for the fuzz target and for the test that replays
//! its corpus.
//!
//! The results are compared with those of `rustls-webpki`. The two parsers accept different inputs, but must
//! agree on the meaning of what both accept.

use std::collections::HashSet;
use std::time::Duration;

use rustls_pki_types::{ServerName, UnixTime};
use signing::der::{self, OBJECT, magnitude};
use webpki::{BorrowedCertRevocationList, EndEntityCert, Error, KeyUsage};

use crate::certificate::Certificate;
use crate::extensions::{CaFlag, Use};
use crate::material::Revoked;

/// Reads `input` as a certificate and as a revocation list, in DER or PEM.
///
/// # Panics
/// If a field is misread.
pub fn certificate(input: &[u8]) {
    let blocks = signing::pem::blocks(input);
    for der in blocks.iter().filter_map(|block| block.der.as_deref()).chain([input]) {
        check_identifiers(der);
        compare_list(der);
        if let Ok(ours) = Certificate::read(der) {
            let _ = ours.constraints.as_ref().map(|constraints| constraints.check(&ours.names));
            if let Ok(theirs) = EndEntityCert::try_from(&ours.der) {
                compare_fields(&ours, &theirs);
                compare_validity(&ours, &theirs);
            }
        }
    }
}

/// Checks that no two encodings of an object identifier have the same text, since the product compares
/// identifiers as text.
fn check_identifiers(der: &[u8]) {
    let values = (0..der.len()).filter(|at| der[*at] == OBJECT).filter_map(|at| der::take(&mut &der[at..]));
    for value in values {
        let text = der::id(value.contents);
        let arcs: Result<Vec<u64>, _> = text.split('.').map(str::parse).collect();
        let Ok([first, second, rest @ ..]) = arcs.as_deref() else { continue };
        // Encode the text again, in base 128 with the first two arcs combined. That must give the original
        // bytes.
        let mut encoded = Vec::new();
        for arc in [first * 40 + second].iter().chain(rest) {
            let high = (1..10).rev().map(|place| arc >> (7 * place)).filter(|digits| *digits != 0);
            encoded.extend(high.map(|digits| digits as u8 | 0x80).chain([*arc as u8 & 0x7f]));
        }
        assert_eq!(encoded, value.contents, "both are read as {text}");
    }
}

fn compare_list(der: &[u8]) {
    let (Some(ours), Ok(theirs)) = (Revoked::parse(der), BorrowedCertRevocationList::from_der(der)) else {
        return;
    };
    let serials = theirs.into_iter().map(|entry| entry.map(|entry| magnitude(entry.serial_number).to_vec()));
    if let Ok(serials) = serials.collect::<Result<HashSet<_>, _>>() {
        assert_eq!(ours.0, serials);
    }
}

fn compare_fields(ours: &Certificate, theirs: &EndEntityCert<'_>) {
    let contents = |mut der| der::take(&mut der).map(|value| value.contents);
    assert_eq!(ours.serial, magnitude(theirs.serial()));
    assert_eq!(contents(&ours.subject), Some(theirs.subject()));
    assert_eq!(contents(&ours.issuer), Some(theirs.issuer()));
    for host in theirs.valid_dns_names() {
        assert!(ours.names.hosts.iter().any(|known| known == host), "{host}");
    }
    for host in ["localhost", "example.org", "a.example.org", "a.b.example.org", "127.0.0.1", "::1"] {
        match theirs.verify_is_valid_for_subject_name(&ServerName::try_from(host).expect("a host")) {
            Ok(()) => assert!(ours.names.contain(host), "{host}"),
            // Go also accepts `*.org`, and an IPv4 address in the form of IPv6.
            Err(Error::CertNotValidForName(_)) if !["example.org", "127.0.0.1"].contains(&host) => {
                assert!(!ours.names.contain(host), "{host}");
            }
            Err(_) => {}
        }
    }
}

/// Compares the validity period, the CA flag and the key usages with webpki's. webpki checks these before it
/// searches for an issuer, so its errors reveal them.
fn compare_validity(ours: &Certificate, theirs: &EndEntityCert<'_>) {
    for now in [ours.not_before - 1, ours.not_before, ours.not_after, ours.not_after + 1] {
        let Ok(seconds) = u64::try_from(now) else { continue };
        let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        for (use_, usage) in [(Use::Client, KeyUsage::client_auth()), (Use::Server, KeyUsage::server_auth())]
        {
            match theirs.verify_for_usage(&[], &[], &[], time, usage, None, None).err() {
                Some(Error::CertNotValidYet { .. }) => assert!(now < ours.not_before),
                Some(Error::CertExpired { .. }) => assert!(now > ours.not_after),
                Some(Error::CaUsedAsEndEntity) => assert_eq!(ours.ca_properties.ca_flag, CaFlag::True),
                Some(Error::UnknownIssuer) => {
                    assert!((ours.not_before..=ours.not_after).contains(&now));
                    assert!(ours.is_for(use_) && ours.ca_properties.ca_flag != CaFlag::True);
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_corpus_is_read_as_by_webpki() {
        testkit::corpus("certificate", super::certificate);
    }
}
