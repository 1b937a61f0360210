//! Parses PEM files.
//!
//! Blocks are found anywhere in a file: after other text or a byte-order mark, in UTF-16, with any line ends,
//! and without a line end between two blocks. For a file in another format than PEM, the error message names
//! the command that converts it. No message contains parts of a file, which may be a key. `rustls-pki-types`
//! is not used, because it reads only whole lines of UTF-8, and recognizes no other format.

use std::fmt;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The type of a block, from its label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A certificate, possibly with openssl's trust settings.
    Certificate,
    /// A private key.
    PrivateKey,
    /// An encrypted private key.
    Locked,
    /// A private key in OpenSSH's format.
    Ssh,
    /// A public key.
    PublicKey,
    /// A certificate revocation list.
    RevocationList,
    /// Certificates in PKCS #7.
    Pkcs7,
    /// A certificate signing request.
    Request,
    /// Anything else, such as parameters.
    Other,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Certificate => "a certificate",
            Kind::PrivateKey | Kind::Locked => "a private key",
            Kind::Ssh => "an OpenSSH key",
            Kind::PublicKey => "a public key",
            Kind::RevocationList => "a revocation list",
            Kind::Pkcs7 => "PKCS #7",
            Kind::Request => "a certificate signing request (CSR)",
            Kind::Other => "a PEM block of an unknown type",
        })
    }
}

/// A block of PEM.
pub struct Block {
    /// The type.
    pub kind: Kind,
    /// The decoded bytes; None if the block is damaged.
    pub der: Option<Vec<u8>>,
}

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";

/// Finds the blocks of a file, in order.
pub fn blocks(file: &[u8]) -> Vec<Block> {
    // Invalid bytes do not matter outside of blocks.
    // `decode` also recognizes UTF-16 by its byte-order mark.
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    let mut rest = &*text;
    let mut found = Vec::new();
    while let Some((before, after)) = rest.split_once(BEGIN) {
        rest = after;
        // As in etcd, a block that is commented out does not count.
        if before.trim_end_matches([' ', '\t']).ends_with('#') {
            continue;
        }
        let Some((label, after)) = after.split_once(DASHES) else { break };
        // The label must be alone on its line. Otherwise the file has lost its line ends, and the block is
        // skipped. `explain` reports that cause if the file has no other block.
        let is_alone_on_line = after.trim_start_matches([' ', '\t']).starts_with(['\n', '\r']);
        if label.contains(['\n', '\r']) || !is_alone_on_line {
            continue;
        }
        let body = match after.split_once(&format!("-----END {label}-----")) {
            Some((body, after)) if !body.contains(BEGIN) => {
                rest = after;
                Some(body)
            }
            _ => None,
        };
        let is_encrypted = body.is_some_and(|body| body.contains("ENCRYPTED"));
        found.push(Block { kind: kind(label, is_encrypted), der: body.and_then(decode) });
    }
    found
}

fn kind(label: &str, is_encrypted: bool) -> Kind {
    match label {
        "CERTIFICATE" | "X509 CERTIFICATE" | "TRUSTED CERTIFICATE" => Kind::Certificate,
        "ENCRYPTED PRIVATE KEY" => Kind::Locked,
        "OPENSSH PRIVATE KEY" => Kind::Ssh,
        "X509 CRL" => Kind::RevocationList,
        "PKCS7" | "CMS" => Kind::Pkcs7,
        "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => Kind::Request,
        _ if label.ends_with("PUBLIC KEY") => Kind::PublicKey,
        _ if label.ends_with("PRIVATE KEY") => {
            if is_encrypted {
                Kind::Locked
            } else {
                Kind::PrivateKey
            }
        }
        _ => Kind::Other,
    }
}

/// Decodes the base64 in the body of a block, and skips header lines such as `Proc-Type: …`.
fn decode(body: &str) -> Option<Vec<u8>> {
    let lines = body.split(['\n', '\r']).filter(|line| !line.contains(':'));
    let letters: String = lines.flat_map(str::split_whitespace).collect();
    BASE64.decode(letters).ok().filter(|der| !der.is_empty())
}

/// Explains what a file without blocks contains and how to convert it; None if the format is not recognized.
pub fn explain(file: &[u8]) -> Option<&'static str> {
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    let start = text.trim_start();
    if start.is_empty() {
        return Some("the file is empty");
    }
    if text.contains(BEGIN) {
        return Some(if text.contains("\\n") {
            "the PEM file has a backslash and an n in place of each line break. Rewrite the file with real \
             line breaks, for example with printf '%b'"
        } else {
            "the PEM file is truncated or has lost its line breaks: -----BEGIN and -----END must each be on \
             a line of their own. Copy the file again from its source"
        });
    }
    // `-----BEGIN` in base64
    if start.starts_with("LS0tLS1CRUdJTi") {
        return Some("the file is base64-encoded PEM, as in a Kubernetes Secret. Decode it with `base64 -d`");
    }
    match file {
        [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => Some(
            "the file is a Java keystore. Convert it to PEM with `keytool -importkeystore -deststoretype \
             PKCS12`, then `openssl pkcs12 -nodes`",
        ),
        // 0x30 begins an ASN.1 sequence. Its length may be indefinite, so the sequence is not parsed, and
        // only the beginning of its contents is checked: the version 3 for PKCS #12, and the object
        // identifier of signed data for PKCS #7.
        [0x30, ..] if contents_start_with(file, &[2, 1, 3, 0x30]) => Some(
            "the file is PKCS #12 (.p12, .pfx), not PEM. Extract the certificates with `openssl pkcs12 -in \
             FILE -nokeys -out CERT-FILE`, and the key with `openssl pkcs12 -in FILE -nocerts -nodes -out \
             KEY-FILE`",
        ),
        [0x30, ..]
            if contents_start_with(file, &[6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07, 0x02]) =>
        {
            Some(PKCS7)
        }
        _ => None,
    }
}

/// Whether the contents of the DER sequence in `file` begin with these bytes. Each possible size of its
/// length field is tried.
fn contents_start_with(file: &[u8], beginning: &[u8]) -> bool {
    (2..=6).any(|place| file.get(place..).is_some_and(|rest| rest.starts_with(beginning)))
}

/// How to convert PKCS #7.
pub const PKCS7: &str = "the file is PKCS #7 (.p7b). Extract its certificates with `openssl pkcs7 -in FILE \
    -print_certs -out NEW-FILE` (add -inform DER for a binary file)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_not_pem_are_named_by_their_kind() {
        for (file, message) in [
            (&b""[..], "empty"),
            (b" \r\n", "empty"),
            (b"-----BEGIN CERTIFICATE-----\\nMIIB\\n-----END CERTIFICATE-----\\n", "printf '%b'"),
            (b"-----BEGIN CERTIFICATE----- MIIB -----END CERTIFICATE-----", "lost its line breaks"),
            (b"LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==", "base64 -d"),
            (b"\xfe\xed\xfe\xed\0\0\0\x02", "Java"),
            (b"\x30\x82\x01\x02\x02\x01\x03\x30\x80", "PKCS #12"),
            (b"\x30\x80\x02\x01\x03\x30\x80", "PKCS #12"),
        ] {
            assert!(blocks(file).is_empty());
            assert!(
                explain(file).is_some_and(|told| told.contains(message)),
                "{message}: {:?}",
                explain(file)
            );
        }
        for unknown in [&b"x"[..], b"\x30\x03\x02\x01\x04", b"\x30"] {
            assert_eq!(explain(unknown), None);
        }
    }

    #[test]
    fn a_damaged_block_counts_as_a_block() {
        let read = |text: &str| -> Vec<(Kind, Option<Vec<u8>>)> {
            blocks(text.as_bytes()).into_iter().map(|block| (block.kind, block.der)).collect()
        };
        let good = (Kind::Certificate, Some(vec![0; 3]));
        let bad = (Kind::Certificate, None);
        let block = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";
        assert_eq!(read(&format!("{block}{block}")), [good.clone(), good.clone()]);
        assert_eq!(read(&format!("{}{block}", block.replace("AAAA", "A%AA"))), [bad.clone(), good.clone()]);
        for mark in ["#", "# "] {
            let old = format!("{mark}{}\n", block.replace('\n', &format!("\n{mark}")));
            assert_eq!(read(&format!("{old}{block}\n{old}")), std::slice::from_ref(&good));
        }
        // A block without an end does not include the next one.
        assert_eq!(read(&format!("-----BEGIN CERTIFICATE-----\nAAAA\n{block}")), [bad.clone(), good.clone()]);
        assert_eq!(read(&format!("{block}\n-----BEGIN CERTIFICATE-----\nAAAA")), [good, bad]);
    }
}
