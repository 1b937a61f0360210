//! A public view of certificates and serial numbers, with which `cairn cert` keeps its record of what it has
//! issued and revoked.

use std::fmt;
use std::path::Path;

use crate::certificate::Certificate;
use crate::{Error, material};

/// A serial number, without leading zeros. Its text is hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Serial(pub(crate) Vec<u8>);

impl Serial {
    /// Parses a serial number in hexadecimal.
    pub fn parse(text: &str) -> Option<Serial> {
        base16ct::mixed::decode_vec(text).ok().map(Serial)
    }

    /// The serial numbers in the revocation list at this path.
    ///
    /// # Errors
    /// The file cannot be read, or is not a revocation list.
    pub fn revoked_by(list: &Path) -> Result<Vec<Serial>, Error> {
        Ok(material::Revoked::read(list)?.0.into_iter().map(Serial).collect())
    }
}

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", base16ct::HexDisplay(&self.0))
    }
}

/// A certificate that was issued, or read from a file.
#[derive(Debug)]
pub struct Issued(pub(crate) Certificate);

impl Issued {
    /// The readable certificates of a file.
    pub fn in_file(file: &Path) -> Vec<Issued> {
        // An unreadable file and unreadable certificates are skipped.
        material::certificates(file).into_iter().flatten().flatten().map(Issued).collect()
    }

    /// Its serial number.
    pub fn serial(&self) -> Serial {
        Serial(self.0.serial.clone())
    }

    /// Its common name; empty if it has none.
    pub fn common_name(&self) -> &str {
        &self.0.common_name
    }

    /// Its DNS names and IP addresses.
    pub fn hosts(&self) -> Vec<String> {
        let names = &self.0.names;
        names.hosts.iter().cloned().chain(names.addresses.iter().map(ToString::to_string)).collect()
    }

    /// The last second in which it is valid, as seconds since 1970.
    pub fn expiry(&self) -> i64 {
        self.0.not_after
    }

    /// Whether `ca` has signed this certificate, and the certificate has another key than `ca`, which
    /// excludes the CA's own certificate.
    pub fn is_below(&self, ca: &Issued) -> bool {
        self.0.key != ca.0.key && self.0.is_signed_by(&ca.0).is_ok()
    }
}
