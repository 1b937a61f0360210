//! Decides whether a certificate is trusted, by searching for a chain from it to a trusted CA, with Go's
//! rules.
//!
//! A certificate is trusted if it is one of the trusted ones, or if one of these has signed it, directly or
//! through intermediate certificates, which may be sent in any order. Every certificate of the chain must be
//! valid now, and all but the first must be allowed to sign. As in Go, three of the usual rules do not apply:
//! a trusted certificate of version 1 may be a CA; the certificate of a CA (`CA:TRUE`) may be used by a
//! client or server; and policies are ignored.

use std::fmt;

use rustls::{CertificateError, DistinguishedName, Error};
use rustls_pki_types::{CertificateDer, UnixTime};
use signing::VerifiedSignatures;

use crate::certificate::Certificate;
use crate::extensions::{CaFlag, Use};
use crate::names::Names;

/// The most signatures that are verified for one certificate, so that no client can waste CPU time (Go's
/// figure).
const MAX_SIGNATURE_CHECKS: usize = 100;

/// The trusted certificates.
#[derive(Debug)]
pub(crate) struct Trust {
    pub(crate) roots: Vec<Certificate>,
    /// A cache of the signatures that were found valid.
    verified: VerifiedSignatures,
}

/// Why a certificate is refused. The texts are Go's if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The certificate cannot be parsed, for this reason.
    Unreadable(String),
    /// The certificate has a critical extension that is not understood, with this ID.
    Critical(String),
    /// The certificate is not valid yet.
    NotYetValid,
    /// The certificate has expired.
    Expired,
    /// No trusted CA has signed the certificate. If a possible issuer was refused, this has the reason.
    Unknown(Option<Box<Refusal>>),
    /// The issuer may not sign certificates, for this reason.
    IssuerNotCa(&'static str),
    /// The signature is not its issuer's.
    BadSignature,
    /// The signature has this algorithm, which is unknown or unsafe.
    Unsafe(String),
    /// The chain below a CA is longer than it allows.
    TooLong,
    /// A CA was not allowed to sign one of the names.
    Constrained(String),
    /// The extended key usage of the certificate, or of a CA above it, does not allow this use.
    Usage(Use),
    /// The certificate is not valid for the host that was dialed.
    Host(String),
    /// The certificate has none of the allowed names.
    NotAllowed,
    /// This serial number is on the revocation list.
    Revoked(Vec<u8>),
    /// The revocation list cannot be read, for this reason.
    NoList(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Unreadable(message) => f.write_str(message),
            Refusal::Critical(id) => write!(f, "x509: unhandled critical extension {id}"),
            Refusal::NotYetValid => {
                f.write_str("x509: certificate has expired or is not yet valid: it is not yet valid")
            }
            Refusal::Expired => {
                f.write_str("x509: certificate has expired or is not yet valid: it has expired")
            }
            Refusal::Unknown(None) => f.write_str("x509: certificate signed by unknown authority"),
            Refusal::Unknown(Some(issuer_refusal)) => {
                write!(
                    f,
                    "x509: certificate signed by unknown authority (possibly because of: {issuer_refusal})"
                )
            }
            Refusal::IssuerNotCa(why) => {
                write!(
                    f,
                    "x509: the certificate's issuer is not authorized to sign other certificates: {why}"
                )
            }
            Refusal::BadSignature => {
                f.write_str("x509: the certificate's signature does not match its issuer's public key")
            }
            Refusal::Unsafe(algorithm) => write!(
                f,
                "x509: cannot verify signature: algorithm {algorithm} is insecure or unknown; reissue the \
                 certificate with SHA-256"
            ),
            Refusal::TooLong => f.write_str("x509: too many intermediates for path length constraint"),
            Refusal::Constrained(what) => {
                write!(
                    f,
                    "x509: a root or intermediate certificate is not authorized to sign for this name: {what}"
                )
            }
            Refusal::Usage(use_) => {
                let missing = if *use_ == Use::Client { "clientAuth" } else { "serverAuth" };
                write!(
                    f,
                    "x509: certificate specifies an incompatible key usage: extendedKeyUsage lacks {missing}"
                )
            }
            Refusal::Host(message) => f.write_str(message),
            Refusal::NotAllowed => f.write_str("client certificate authentication failed"),
            Refusal::Revoked(serial) => {
                write!(f, "transport: certificate serial {} revoked", crate::Serial(serial.clone()))
            }
            Refusal::NoList(message) => f.write_str(message),
        }
    }
}

/// Selects the TLS alert for the other side. It is the alert that Go sends, except that a revoked certificate
/// gets `certificate_revoked`.
impl From<&Refusal> for Error {
    fn from(refusal: &Refusal) -> Error {
        Error::InvalidCertificate(match refusal {
            Refusal::NotYetValid => CertificateError::NotValidYet,
            Refusal::Expired => CertificateError::Expired,
            Refusal::Unknown(_) => CertificateError::UnknownIssuer,
            Refusal::Revoked(_) => CertificateError::Revoked,
            // rustls sends the general alert `bad_certificate` for this error, so it stands for all other
            // refusals.
            _ => CertificateError::BadEncoding,
        })
    }
}

impl Trust {
    pub(crate) fn new(roots: Vec<Certificate>) -> Trust {
        Trust { roots, verified: VerifiedSignatures::default() }
    }

    /// The subjects of all trusted certificates. A client uses them to choose the certificate that it
    /// presents.
    pub(crate) fn names(&self) -> Vec<DistinguishedName> {
        self.roots.iter().map(|root| DistinguishedName::from(root.subject.clone())).collect()
    }

    /// Checks the certificate that the other side has `presented`, and returns it parsed. `others` are the
    /// intermediate certificates that were sent with it.
    ///
    /// # Errors
    /// The certificate is not trusted.
    pub(crate) fn check(
        &self,
        presented: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        use_: Use,
        now: UnixTime,
    ) -> Result<Certificate, Refusal> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let presented = Certificate::read(presented).map_err(Refusal::Unreadable)?;
        presented.check_validity(now)?;
        // Unreadable intermediate certificates are skipped, since the chain may not need them.
        let others: Vec<Certificate> = others.iter().filter_map(|der| Certificate::read(der).ok()).collect();
        let mut search = Search {
            roots: &self.roots,
            verified: &self.verified,
            others: &others,
            use_,
            now,
            signatures: 0,
            issuer_refusal: None,
            refusal: None,
        };
        let is_trusted_itself = self.roots.iter().any(|root| root.der == presented.der);
        let is_trusted = if is_trusted_itself {
            search.accepts_chain(&[&presented])
        } else {
            search.extend_chain(&mut vec![&presented])
        };
        match (is_trusted, search.refusal, search.issuer_refusal) {
            (true, ..) => Ok(presented),
            (false, Some(refusal), _) => Err(refusal),
            (false, None, issuer_refusal) => Err(Refusal::Unknown(issuer_refusal.map(Box::new))),
        }
    }
}

/// The state of a depth-first search for a chain.
struct Search<'a> {
    roots: &'a [Certificate],
    verified: &'a VerifiedSignatures,
    others: &'a [Certificate],
    use_: Use,
    now: i64,
    /// The number of signatures that were verified so far.
    signatures: usize,
    /// The first reason for which the search has refused a possible issuer.
    issuer_refusal: Option<Refusal>,
    /// Why the first complete chain was refused.
    refusal: Option<Refusal>,
}

impl<'a> Search<'a> {
    /// Extends a chain to a trusted certificate. True if a valid one was found.
    fn extend_chain(&mut self, chain: &mut Vec<&'a Certificate>) -> bool {
        let Some(child) = chain.last().copied() else { return false };
        let roots = self.roots;
        let others = self.others;
        let parents = roots.iter().map(|root| (root, true)).chain(others.iter().map(|other| (other, false)));
        for (parent, is_root) in parents.filter(|(parent, _)| parent.subject == child.issuer) {
            // CAs may have signed each other, so skip any that would close a cycle.
            if chain.iter().any(|known| known.is_same_as(parent)) {
                continue;
            }
            if self.signatures == MAX_SIGNATURE_CHECKS {
                return false;
            }
            self.signatures += 1;
            if let Err(why) = parent
                .check_issuer(chain, is_root, self.now)
                .and_then(|()| child.check_signature(parent, self.verified))
            {
                self.issuer_refusal.get_or_insert(why);
                continue;
            }
            chain.push(parent);
            let is_trusted = if is_root { self.accepts_chain(chain) } else { self.extend_chain(chain) };
            if is_trusted {
                return true;
            }
            chain.pop();
        }
        false
    }

    /// Checks a complete chain: the uses and name constraints of each certificate apply to all below it.
    fn accepts_chain(&mut self, chain: &[&Certificate]) -> bool {
        let refusal = if chain.iter().any(|one| !one.is_for(self.use_)) {
            Refusal::Usage(self.use_)
        } else {
            let above = |place: usize| chain[place + 1..].iter().filter_map(|one| one.constraints.as_ref());
            let mut all = chain.iter().enumerate();
            match all.find_map(|(place, one)| above(place).find_map(|limits| limits.check(&one.names).err()))
            {
                None => return true,
                Some(message) => Refusal::Constrained(message),
            }
        };
        self.refusal.get_or_insert(refusal);
        false
    }
}

impl Certificate {
    /// Checks the validity period and the critical extensions, without regard to the issuer.
    fn check_validity(&self, now: i64) -> Result<(), Refusal> {
        match &self.critical {
            Some(id) => Err(Refusal::Critical(id.clone())),
            None if now < self.not_before => Err(Refusal::NotYetValid),
            None if now > self.not_after => Err(Refusal::Expired),
            None => Ok(()),
        }
    }

    /// Whether both are certificates of the same CA, perhaps from different issuers.
    pub(crate) fn is_same_as(&self, other: &Certificate) -> bool {
        self.subject == other.subject && self.key == other.key && self.names == other.names
    }

    /// Checks that this certificate may be the issuer of the chain's last certificate.
    fn check_issuer(&self, chain: &[&Certificate], is_root: bool, now: i64) -> Result<(), Refusal> {
        self.check_validity(now)?;
        let ca_properties = self.ca_properties;
        match ca_properties.ca_flag {
            CaFlag::True => {}
            CaFlag::BeforeVersion3 if is_root => {}
            CaFlag::False => return Err(Refusal::IssuerNotCa("the issuer's certificate has CA:FALSE")),
            CaFlag::Missing | CaFlag::BeforeVersion3 => {
                return Err(Refusal::IssuerNotCa("the issuer's certificate lacks CA:TRUE"));
            }
        }
        if !ca_properties.may_sign {
            return Err(Refusal::IssuerNotCa("the issuer's key usage lacks keyCertSign"));
        }
        let intermediate_count = chain.len() - 1;
        match ca_properties.path_length {
            Some(most) if intermediate_count > most as usize => Err(Refusal::TooLong),
            _ => Ok(()),
        }
    }

    pub(crate) fn is_signed_by(&self, parent: &Certificate) -> Result<(), Refusal> {
        self.check_signature(parent, &VerifiedSignatures::default())
    }

    fn check_signature(&self, parent: &Certificate, verified: &VerifiedSignatures) -> Result<(), Refusal> {
        let signed = &self.signed;
        // `signed.algorithm` is `None` for an unknown or unsafe algorithm. `signed.by` is the algorithm's
        // name.
        let algorithm = signed.algorithm.ok_or_else(|| Refusal::Unsafe(signed.by.clone()))?;
        let is_signed = verified.has_signed(&parent.key, algorithm, &signed.message, &signed.signature);
        if is_signed { Ok(()) } else { Err(Refusal::BadSignature) }
    }
}

impl Names {
    /// Checks that the certificate is valid for `host`.
    ///
    /// # Errors
    /// No name matches. The message lists the names.
    pub(crate) fn check(&self, host: &str) -> Result<(), Refusal> {
        if self.contain(host) {
            return Ok(());
        }
        let message = if self.hosts.is_empty() && self.addresses.is_empty() {
            format!("x509: certificate is not valid for any names, but wanted to match {host}")
        } else {
            let addresses = self.addresses.iter().map(ToString::to_string);
            let valid: Vec<String> = self.hosts.iter().cloned().chain(addresses).collect();
            format!("x509: certificate is valid for {}, not {host}", valid.join(", "))
        };
        Err(Refusal::Host(message))
    }
}
