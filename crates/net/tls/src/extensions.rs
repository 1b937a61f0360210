//! The extensions of a certificate: its names and uses, and what it may sign.

use signing::der::{self, BITS, INTEGER, OBJECT, OCTETS};

use crate::certificate::MALFORMED;
use crate::names::{Constraints, Names};

/// The extensions that decide whether a certificate is accepted.
pub(crate) struct Extensions {
    /// The subject's alternative names.
    pub(crate) names: Names,
    /// The names that certificates below this one may have.
    pub(crate) constraints: Option<Constraints>,
    pub(crate) ca_properties: CaProperties,
    /// The extended key usage. `None` allows any use.
    pub(crate) usages: Option<Usages>,
    /// The id of a critical extension that is not understood.
    pub(crate) critical: Option<String>,
}

/// The extensions that decide whether a certificate may act as a CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CaProperties {
    pub(crate) ca_flag: CaFlag,
    /// The most intermediate CAs between this certificate and the leaf.
    pub(crate) path_length: Option<u8>,
    /// Whether the key usage allows signing certificates; true without that extension.
    pub(crate) may_sign: bool,
}

/// The CA flag in the basic constraints of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CaFlag {
    /// `CA:TRUE`
    True,
    /// `CA:FALSE`
    False,
    /// The certificate lacks that extension.
    Missing,
    /// The certificate has a version of X.509 without extensions.
    BeforeVersion3,
}

/// The use of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    Server,
    Client,
}

/// The uses that a certificate allows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usages {
    any: bool,
    server: bool,
    client: bool,
}

impl Usages {
    pub(crate) fn allow(self, use_: Use) -> bool {
        self.any
            || match use_ {
                Use::Server => self.server,
                Use::Client => self.client,
            }
    }
}

impl Extensions {
    /// Parses the extensions of a certificate with this encoded `version`. `der` is empty if there are none.
    pub(crate) fn read(version: u8, der: &[u8]) -> Result<Extensions, String> {
        // X.509 version 3, the first with extensions, is encoded as 2.
        let ca_flag = if version == 2 { CaFlag::Missing } else { CaFlag::BeforeVersion3 };
        let mut extensions = Extensions {
            names: Names::default(),
            constraints: None,
            ca_properties: CaProperties { ca_flag, path_length: None, may_sign: true },
            usages: None,
            critical: None,
        };
        let list = if der.is_empty() { Vec::new() } else { der::children(der).ok_or(MALFORMED)? };
        let mut seen = Vec::new();
        for (_, extension) in list {
            const BOOLEAN: u8 = 1;
            let values = der::inside(extension).ok_or(MALFORMED)?;
            let (id, is_critical, value) = match values.as_slice() {
                [(OBJECT, id), (OCTETS, value)] => (id, false, value),
                [(OBJECT, id), (BOOLEAN, critical), (OCTETS, value)] => (id, **critical != [0], value),
                _ => return Err(MALFORMED.to_owned()),
            };
            let id = der::id(id);
            if seen.contains(&id) {
                return Err("x509: certificate contains duplicate extensions".to_owned());
            }
            if !extensions.add(&id, value)? && is_critical {
                extensions.critical = Some(id.clone());
            }
            seen.push(id);
        }
        Ok(extensions)
    }

    /// Reads one extension. False if it is not understood.
    fn add(&mut self, id: &str, value: &[u8]) -> Result<bool, String> {
        let malformed = || format!("x509: malformed extension {id}");
        match id {
            // Basic constraints: the CA flag and the maximum path length, both optional.
            "2.5.29.19" => {
                let mut values = der::children(value).ok_or_else(malformed)?.into_iter().peekable();
                // Tag 1 is a boolean.
                let is_ca = values.next_if(|(tag, _)| *tag == 1).is_some_and(|(_, flag)| flag != [0]);
                self.ca_properties.ca_flag = if is_ca { CaFlag::True } else { CaFlag::False };
                self.ca_properties.path_length = match values.next() {
                    Some((INTEGER, &[length])) => Some(length),
                    // A limit that needs several bytes exceeds any real chain, so it counts as no limit.
                    Some((INTEGER, _)) | None => None,
                    Some(_) => return Err(malformed()),
                };
            }
            // Key usage: the sixth bit is for signing certificates. Without any bit there is no restriction.
            "2.5.29.15" => {
                let bits = der::inside(value).ok_or_else(malformed)?;
                let [(BITS, [_, bits @ ..])] = bits.as_slice() else { return Err(malformed()) };
                let is_unrestricted = bits.iter().all(|bits| *bits == 0);
                self.ca_properties.may_sign = is_unrestricted || bits[0] & 0b100 != 0;
            }
            // Extended key usage
            "2.5.29.37" => {
                let usages = der::children(value).ok_or_else(malformed)?;
                let has = |wanted: &str| usages.iter().any(|(_, usage)| der::id(usage) == wanted);
                let allowed = Usages {
                    any: has("2.5.29.37.0"),
                    server: has("1.3.6.1.5.5.7.3.1"),
                    client: has("1.3.6.1.5.5.7.3.2"),
                };
                // An empty list is no restriction.
                self.usages = Some(allowed).filter(|_| !usages.is_empty());
            }
            // Alternative names
            "2.5.29.17" => {
                self.names = Names::read(value)?;
                return Ok(!self.names.is_empty());
            }
            // Name constraints
            "2.5.29.30" => {
                let (constraints, is_understood) = Constraints::read(value)?;
                self.constraints = Some(constraints);
                return Ok(is_understood);
            }
            // In this order: certificate policies, policy mappings, policy constraints, inhibit anyPolicy,
            // CRL distribution points, and the key identifiers of the authority and of the subject. They are
            // not used, and as in Go they may be marked critical nevertheless.
            "2.5.29.32" | "2.5.29.33" | "2.5.29.36" | "2.5.29.54" | "2.5.29.31" | "2.5.29.35"
            | "2.5.29.14" => {}
            _ => return Ok(false),
        }
        Ok(true)
    }
}
