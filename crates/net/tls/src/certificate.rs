//! Parses X.509 certificates.
//!
//! Certificates are parsed as in Go: version 1 is accepted, and so is a name in any character set.
//! [`crate::trust`] decides whether a certificate is trusted.

use rustls_pki_types::CertificateDer;
use signing::der::{self, BITS, CONTEXT_0, INTEGER, OBJECT, SEQUENCE, SET, Value, magnitude};
use signing::{Algorithm, PublicKey, algorithm_name};
use time::{Date, Month, PrimitiveDateTime, Time};

use crate::extensions::{CaProperties, Extensions, Usages, Use};
use crate::names::{Constraints, Names};

/// A certificate that could be read, trusted or not.
#[derive(Debug)]
pub(crate) struct Certificate {
    /// The whole certificate in DER, without the trust settings that openssl appends to a
    /// `TRUSTED CERTIFICATE`.
    pub(crate) der: CertificateDer<'static>,
    /// The serial number, without leading zeros.
    pub(crate) serial: Vec<u8>,
    /// The subject's name, in DER.
    pub(crate) subject: Vec<u8>,
    /// The common name of its subject; as in Go the last of several, and empty if there is none.
    pub(crate) common_name: String,
    /// The issuer's name, in DER.
    pub(crate) issuer: Vec<u8>,
    /// The first second of its validity, since 1970.
    pub(crate) not_before: i64,
    /// The last second of its validity.
    pub(crate) not_after: i64,
    /// The subject's public key.
    pub(crate) key: PublicKey,
    pub(crate) signed: Signed,
    /// The subject's alternative names.
    pub(crate) names: Names,
    /// The name constraints: which names the certificates below this CA may have.
    pub(crate) constraints: Option<Constraints>,
    /// Whether the certificate may act as a CA.
    pub(crate) ca_properties: CaProperties,
    /// The extended key usage. `None` allows any use.
    usages: Option<Usages>,
    /// The object identifier of an extension that is marked as critical and that this crate does not
    /// understand, if there is one.
    pub(crate) critical: Option<String>,
}

/// The signed part of a certificate, and its signature.
#[derive(Debug)]
pub(crate) struct Signed {
    pub(crate) message: Vec<u8>,
    /// None if the algorithm is unknown or unsafe.
    pub(crate) algorithm: Option<Algorithm>,
    /// The algorithm's name, for messages.
    pub(crate) by: String,
    pub(crate) signature: Vec<u8>,
}

pub(crate) const MALFORMED: &str = "x509: malformed certificate";

impl Certificate {
    /// Reads a certificate. Bytes after it are ignored: openssl writes its trust settings there.
    ///
    /// # Errors
    /// The certificate is malformed. The message contains no part of the input.
    pub(crate) fn read(mut der: &[u8]) -> Result<Certificate, String> {
        // `der::take` parses one DER value, and `der::values` a series of them. A value's `whole` includes
        // its tag and length, and its `contents` do not.
        let all = der::take(&mut der).filter(|all| all.tag == SEQUENCE).ok_or(MALFORMED)?;
        let parts = der::values(all.contents).ok_or(MALFORMED)?;
        let [message, algorithm, signature] = parts.as_slice() else { return Err(MALFORMED.to_owned()) };
        let values = der::values(message.contents).filter(|_| message.tag == SEQUENCE).ok_or(MALFORMED)?;
        // The version field is absent for version 1, and has the value 2 for version 3.
        let (version, values) = match values.split_first() {
            Some((Value { tag: CONTEXT_0, contents: [INTEGER, 1, version], .. }, rest)) => (*version, rest),
            _ => (0, values.as_slice()),
        };
        let [serial, inner_algorithm, issuer, validity, subject, key, rest @ ..] = values else {
            return Err(MALFORMED.to_owned());
        };
        let tags = [serial, inner_algorithm, issuer, validity, subject, key].map(|value| value.tag);
        if tags != [INTEGER, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE] || signature.tag != BITS {
            return Err(MALFORMED.to_owned());
        }
        if inner_algorithm.whole != algorithm.whole {
            return Err("x509: inner and outer signature algorithm identifiers don't match".to_owned());
        }
        let times = der::values(validity.contents).ok_or(MALFORMED)?;
        let [not_before, not_after] = times.as_slice() else { return Err(MALFORMED.to_owned()) };
        let seconds = |time| seconds(time).ok_or("x509: malformed time");
        // The extensions have the tag `[3]`.
        let extensions = rest.iter().find(|value| value.tag == CONTEXT_0 + 3).map(|value| value.contents);
        let Extensions { names, constraints, ca_properties, usages, critical } =
            Extensions::read(version, extensions.unwrap_or_default())?;
        Ok(Certificate {
            der: CertificateDer::from(all.whole.to_vec()),
            serial: magnitude(serial.contents).to_vec(),
            subject: subject.whole.to_vec(),
            common_name: common_name(subject.contents)?,
            issuer: issuer.whole.to_vec(),
            not_before: seconds(not_before)?,
            not_after: seconds(not_after)?,
            key: PublicKey::read(key.contents).ok_or("x509: malformed public key")?,
            signed: Signed {
                message: message.whole.to_vec(),
                algorithm: Algorithm::read(algorithm.contents),
                by: algorithm_name(algorithm.contents),
                signature: der::bytes(signature.contents).ok_or(MALFORMED)?.to_vec(),
            },
            names,
            constraints,
            ca_properties,
            usages,
            critical,
        })
    }

    /// Whether its extended key usage allows this use.
    pub(crate) fn is_for(&self, use_: Use) -> bool {
        self.usages.is_none_or(|usages| usages.allow(use_))
    }
}

/// Parses a UTCTime (tag 0x17, with a year of two digits) or a GeneralizedTime (tag 0x18) into seconds
/// since 1970.
fn seconds(value: &Value<'_>) -> Option<i64> {
    let digits = value.contents.strip_suffix(b"Z")?;
    let number = |range: std::ops::Range<usize>| {
        let digits = digits.get(range)?;
        let is_number = digits.iter().all(u8::is_ascii_digit);
        is_number.then(|| digits.iter().fold(0, |number, digit| number * 10 + i32::from(digit - b'0')))
    };
    // `rest` is the position after the year, where five parts of two digits follow: month, day, hour, minute
    // and second.
    let (year, rest) = match value.tag {
        0x17 => (number(0..2).map(|year| if year < 50 { 2000 + year } else { 1900 + year })?, 2),
        0x18 => (number(0..4)?, 4),
        _ => return None,
    };
    let part = |place: usize| {
        number(rest + 2 * place..rest + 2 * place + 2).and_then(|part| u8::try_from(part).ok())
    };
    let date = Date::from_calendar_date(year, Month::try_from(part(0)?).ok()?, part(1)?).ok()?;
    let time = Time::from_hms(part(2)?, part(3)?, part(4)?).ok()?;
    (digits.len() == rest + 10).then(|| PrimitiveDateTime::new(date, time).assume_utc().unix_timestamp())
}

/// The last common name of a subject, in any character set. An unreadable one is an error, because falling
/// back to an earlier common name could authenticate another user.
fn common_name(subject: &[u8]) -> Result<String, String> {
    let mut last = String::new();
    // `der::inside` parses consecutive values into pairs of tag and contents. A subject is a series of sets,
    // each with attributes that consist of an object identifier and a string.
    for (tag, set) in der::inside(subject).ok_or(MALFORMED)? {
        for (_, part) in der::inside(set).filter(|_| tag == SET).ok_or(MALFORMED)? {
            let part = der::inside(part).ok_or(MALFORMED)?;
            let [(OBJECT, id), (tag, name)] = part.as_slice() else { return Err(MALFORMED.to_owned()) };
            // This is the object identifier of the common name.
            if der::id(id) == "2.5.4.3" {
                last = text(*tag, name).ok_or("x509: the common name is not a valid string")?;
            }
        }
    }
    Ok(last)
}

/// Decodes an ASN.1 string. It accepts the same string types as Go, and also UniversalString.
fn text(tag: u8, bytes: &[u8]) -> Option<String> {
    const UTF8: u8 = 12;
    const NUMERIC: u8 = 18;
    const PRINTABLE: u8 = 19;
    const T61: u8 = 20;
    const IA5: u8 = 22;
    const UNIVERSAL: u8 = 28;
    const BMP: u8 = 30;
    let ascii = |is_good: fn(&u8) -> bool| {
        bytes.iter().all(is_good).then(|| bytes.iter().map(|byte| char::from(*byte)).collect::<String>())
    };
    match tag {
        UTF8 => String::from_utf8(bytes.to_vec()).ok(),
        NUMERIC => ascii(|byte| byte.is_ascii_digit() || *byte == b' '),
        // The standard does not allow `*` and `&` in a PrintableString, but real certificates have them.
        PRINTABLE => ascii(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)),
        // In practice a T61String contains Latin-1, not T.61.
        T61 => Some(bytes.iter().map(|byte| char::from(*byte)).collect()),
        IA5 => ascii(u8::is_ascii),
        UNIVERSAL => {
            let (letters, rest) = bytes.as_chunks::<4>();
            let letters = letters.iter().map(|letter| char::from_u32(u32::from_be_bytes(*letter)));
            rest.is_empty().then(|| letters.collect::<Option<String>>())?
        }
        BMP => {
            let (letters, rest) = bytes.as_chunks::<2>();
            // Some BMPStrings end with a terminating zero.
            let letters = letters.strip_suffix(&[[0, 0]]).unwrap_or(letters);
            let letters = letters.iter().map(|letter| char::from_u32(u16::from_be_bytes(*letter).into()));
            rest.is_empty().then(|| letters.collect::<Option<String>>())?
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn utc_and_generalized_times_parse() {
        let read = |tag, text: &str| seconds(&Value { tag, contents: text.as_bytes(), whole: &[] });
        assert_eq!(read(0x17, "700101000000Z"), Some(0));
        assert_eq!(read(0x17, "500101000000Z"), Some(-631_152_000));
        assert_eq!(read(0x17, "491231235959Z"), Some(2_524_607_999));
        assert_eq!(read(0x18, "20500101000000Z"), Some(2_524_608_000));
        for (tag, wrong) in [
            (0x17, "700101000000"),
            (0x17, "7001010000Z"),
            (0x17, "700101000000+0100"),
            (0x17, "701301000000Z"),
            (0x17, "70010100000xZ"),
            (0x18, "700101000000Z"),
            (0x18, "20500101000000.5Z"),
            (4, "700101000000Z"),
            (0x17, "Z"),
        ] {
            assert_eq!(read(tag, wrong), None, "{wrong}");
        }
    }

    /// Any input is either parsed or refused.
    #[test]
    fn malformed_certificates_are_refused_without_a_panic() {
        let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/openssl/");
        for name in ["ca-true.crt", "pss-sha256.crt", "version-1.crt", "ca.crt"] {
            let file = std::fs::read(format!("{data}{name}")).unwrap();
            let whole = signing::pem::blocks(&file).remove(0).der.unwrap();
            Certificate::read(&whole).unwrap();
            for at in 0..whole.len() {
                assert!(Certificate::read(&whole[..at]).is_err());
                for bit in 0..8 {
                    let mut changed = whole.clone();
                    changed[at] ^= 1 << bit;
                    let _ = Certificate::read(&changed);
                }
            }
        }
    }

    #[test]
    fn an_attribute_with_a_similar_id_is_not_the_common_name() {
        let value = |tag: u8, contents: &[u8]| [&[tag, contents.len() as u8], contents].concat();
        let part = |id, name| value(SET, &value(SEQUENCE, &[value(OBJECT, id), value(12, name)].concat()));
        for (id, name) in [
            (&b"\x55\x04\x03"[..], "root"),
            (b"\x55\x04\x80\x03", "ann"),
            (b"\x55\x04\x90\x80\x80\x80\x03", "ann"),
        ] {
            assert_eq!(
                common_name(&[part(b"\x55\x04\x03", b"ann"), part(id, b"root")].concat()).unwrap(),
                name
            );
        }
    }

    #[test]
    fn names_are_read_in_any_character_set() {
        for (tag, bytes, read) in [
            (12, "jörg".as_bytes(), Some("jörg")),
            (12, b"j\xf6rg", None),
            (18, b"12 3", Some("12 3")),
            (18, b"a", None),
            (19, b"ann*", Some("ann*")),
            (19, b"ann@x", None),
            (20, b"j\xf6rg", Some("jörg")),
            (22, b"ann@x", Some("ann@x")),
            (22, b"j\xf6rg", None),
            (28, b"\0\0\0j\0\0\0\xf6\0\x01\xf6\0", Some("jö😀")),
            (28, b"\0\0\0j\0", None),
            (28, b"\0\0\xd8\0", None),
            (30, b"\0j\0\xf6", Some("jö")),
            (30, b"\0j\0\xf6\0\0", Some("jö")),
            (30, b"\0j\0", None),
            (30, b"\xd8\x3d\xde\0", None),
            (4, b"ann", None),
        ] {
            assert_eq!(text(tag, bytes).as_deref(), read, "{tag} {bytes:?}");
        }
    }
}
