//! The record of all certificates that the CAs of a folder have issued, and their revocation lists.
//!
//! A certificate is recorded before it is written, and no entry is ever removed. Reading the record also
//! imports the certificates and revocation lists that are in the folder. So a revocation list never gets
//! shorter, even if the record is lost, or if a release of Cairn that keeps no record has changed the folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tls::{Holder, Issued, Serial, Signer};

use crate::files::{PUBLIC, entries, read, write};

const FILE: &str = "issued.json";
/// The two CAs. A `Holder` is the kind of party that a certificate is for, and stands here for the CA that
/// signs such certificates. `Holder::ca_names` returns the base name of that CA's files, and its common name.
const CAS: [Holder<'static>; 2] = [Holder::Server(&[]), Holder::Peer(&[])];
/// The loopback names, which every machine's certificate has in addition to its host.
pub(crate) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The user or machine that a certificate was issued to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Owner {
    User(String),
    Machine(String),
}

impl Owner {
    /// All spellings of a host give the same owner.
    pub(crate) fn machine(host: &str) -> Owner {
        Owner::Machine(host.parse::<IpAddr>().map_or(host.to_ascii_lowercase(), |ip| ip.to_string()))
    }

    pub(crate) fn name(&self) -> &str {
        let (Owner::User(name) | Owner::Machine(name)) = self;
        name
    }
}

/// One certificate. Times are in seconds since 1970.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub serial: String,
    pub owners: Vec<Owner>,
    pub expires: i64,
    /// The name of the issuing CA's files: `ca` or `peer-ca`.
    pub ca: String,
    /// The serial number of the issuing CA.
    issuer: String,
}

/// The contents of [`FILE`].
#[derive(Default, Serialize, Deserialize)]
struct Stored {
    certificates: Vec<Entry>,
    /// The time of each revocation, by the name of the CA's files and the serial number.
    revoked: BTreeMap<String, BTreeMap<String, i64>>,
    /// The CAs for which the folder has had a revocation list, by the name of their files.
    lists: BTreeSet<String>,
    /// The serial numbers of the CAs that have signed certificates that were not recorded.
    incomplete: BTreeSet<String>,
    /// The machines whose certificates were revoked only because the machines had left the cluster.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    retired: BTreeSet<String>,
}

/// The record of one folder. The folder is locked as long as this value exists.
pub(crate) struct Record {
    certs: PathBuf,
    stored: Stored,
    _lock: Option<File>,
}

impl Record {
    /// Reads the record of the CAs in `certs`, and changes no file. `machines` are the machines' directories
    /// in the cluster folder.
    pub(crate) fn open(certs: &Path, machines: &[PathBuf]) -> Result<Record, String> {
        // A failure to lock is ignored, because NFS cannot lock a directory.
        let _lock = File::open(certs).ok().filter(|folder| folder.lock().is_ok());
        let mut record = Record { certs: certs.to_owned(), stored: Stored::default(), _lock };
        let file = certs.join(FILE);
        if file.exists() {
            record.stored = serde_json::from_str(&read(&file)?).map_err(|error| {
                format!("{} is damaged ({error}): restore the file from a backup", file.display())
            })?;
        } else {
            // Without a record, any existing CA may have signed certificates that are unknown here.
            record.stored.incomplete = record.trusted();
        }
        for folder in machines.iter().map(PathBuf::as_path).chain([certs]) {
            record.import_directory(folder);
        }
        Ok(record)
    }

    fn import_directory(&mut self, folder: &Path) {
        for file in entries(folder).filter(|file| file.extension().is_some_and(|suffix| suffix == "crt")) {
            for found in Issued::in_file(&file) {
                // A certificate that was missing from the record shows that its CA may have signed other such
                // certificates.
                let issuer = self.add(&found, owners_in(&found));
                self.stored.incomplete.extend(issuer);
            }
        }
        for (ca, _) in CAS.map(|holder| holder.ca_names()) {
            let list = folder.join(format!("{ca}.crl"));
            match Serial::revoked_by(&list) {
                Ok(serials) => {
                    self.stored.lists.insert(ca.to_owned());
                    serials.iter().for_each(|serial| self.put_on_list(ca, serial.to_string()));
                }
                Err(error) if list.exists() => {
                    eprintln!(
                        "warning: {error}; ignoring this revocation list, and using the revocations recorded \
                         in {FILE}"
                    )
                }
                Err(_) => {}
            }
        }
    }

    /// Records a certificate that one of the CAs has signed. Returns the issuer's serial number, or `None` if
    /// the certificate was already recorded or has another issuer.
    fn add(&mut self, certificate: &Issued, owners: Vec<Owner>) -> Option<String> {
        let serial = certificate.serial().to_string();
        if self.stored.certificates.iter().any(|entry| entry.serial == serial) {
            return None;
        }
        // `is_below` checks that the CA has signed the certificate.
        let (ca, issuer) = self.cas().find(|(_, ca)| certificate.is_below(ca))?;
        let ca = ca.to_owned();
        let issuer = issuer.serial().to_string();
        let expires = certificate.expiry();
        self.stored.certificates.push(Entry { serial, owners, expires, ca, issuer: issuer.clone() });
        Some(issuer)
    }

    /// Issues and records a certificate, and writes it with its key to `dir` under the base name `name`.
    /// Returns the new files. An existing certificate is overwritten only if `replace` is set, or if it is
    /// revoked.
    pub(crate) fn issue(
        &mut self,
        signer: Signer<'_>,
        (dir, name): (&Path, &str),
        holder: Holder<'_>,
        owners: Vec<Owner>,
        replace: bool,
    ) -> Result<Vec<PathBuf>, tls::Error> {
        let earlier = Issued::in_file(&dir.join(format!("{name}.crt")));
        let is_revoked =
            |one: &Issued| self.is_on_revocation_list(holder.ca_names().0, &one.serial().to_string());
        signer.issue(dir, name, holder, replace || earlier.first().is_some_and(is_revoked), |certificate| {
            self.add(&certificate, owners);
            self.save().map_err(tls::Error::Settings)
        })
    }

    /// Revokes all certificates that `owner` has so far, and returns them. The change is saved by
    /// [`Record::write_lists`].
    pub(super) fn revoke(&mut self, owner: &Owner) -> Vec<Entry> {
        let all = Vec::from_iter(self.of(owner).cloned());
        all.iter().for_each(|entry| self.put_on_list(&entry.ca, entry.serial.clone()));
        // An explicit revocation means distrust, even if the machine was only retired before.
        self.stored.retired.remove(owner.name());
        all
    }

    /// Revokes the certificates of a machine that has left the cluster, except those that other machines use
    /// too.
    pub(crate) fn retire(&mut self, host: &str) {
        let owner = Owner::machine(host);
        let own = Vec::from_iter(self.of(&owner).filter(|entry| entry.owners.len() == 1).cloned());
        own.into_iter().for_each(|entry| self.put_on_list(&entry.ca, entry.serial));
        self.stored.retired.insert(owner.name().to_owned());
    }

    /// Whether the operator has revoked a machine, which means that an intruder may control it. A machine
    /// that was only [retired](Record::retire) is not distrusted.
    pub(crate) fn distrusts(&self, host: &str) -> bool {
        let owner = Owner::machine(host);
        self.is_revoked(&owner) && !self.stored.retired.contains(owner.name())
    }

    fn put_on_list(&mut self, ca: &str, serial: String) {
        let list = self.stored.revoked.entry(ca.to_owned()).or_default();
        list.entry(serial).or_insert(chrono::Utc::now().timestamp());
    }

    /// Fails if the settings of `machines` use a revocation list that the folder has never had, because
    /// writing the lists would overwrite it.
    pub(crate) fn check_lists(&self, machines: &[PathBuf]) -> Result<(), String> {
        for (ca, _) in CAS.map(|holder| holder.ca_names()) {
            let path = format!("/etc/cairn/{ca}.crl");
            let is_setting = |line: &str| {
                line.starts_with("ETCD_") && line.trim_end_matches(['"', '\'', ' ']).ends_with(&path)
            };
            let uses_it = |machine: &PathBuf| {
                read(&machine.join("cairn.env")).is_ok_and(|text| text.lines().any(is_setting))
            };
            if !self.stored.lists.contains(ca) && machines.iter().any(uses_it) {
                return Err(format!(
                    "the machines use a revocation list, {path}, that was not written from this cluster \
                     folder and would be overwritten. To keep its entries, copy it from a machine to {}, and \
                     run the command again",
                    self.certs.display()
                ));
            }
        }
        Ok(())
    }

    /// Writes each CA's revocation list beside the CA, and into the directories of `machines`.
    pub(crate) fn write_lists(&mut self, machines: &[PathBuf]) -> Result<(), String> {
        self.check_lists(machines)?;
        self.stored.lists.extend(CAS.map(|holder| holder.ca_names().0.to_owned()));
        self.save()?;
        for (name, list) in self.lists()? {
            for folder in machines.iter().chain([&self.certs]) {
                if !self.is_current(&folder.join(&name), &list) {
                    write(folder, &name, &list, PUBLIC)?;
                }
            }
        }
        Ok(())
    }

    /// Whether the revocation list in `file` need not be replaced by the new `list`: it has the same serial
    /// numbers and the same signing key, and never expires. The bytes cannot be compared, because the date
    /// and the signature differ each time that a list is signed.
    fn is_current(&self, file: &Path, list: &[u8]) -> bool {
        let ca = file.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        let revoked =
            BTreeSet::from_iter(self.stored.revoked.get(ca).into_iter().flat_map(BTreeMap::keys).cloned());
        Serial::revoked_by(file)
            .is_ok_and(|serials| revoked == serials.iter().map(Serial::to_string).collect())
            && std::fs::read(file).is_ok_and(|old| signer(&old).is_some_and(|key| Some(key) == signer(list)))
    }

    /// Signs each CA's revocation list, and returns the lists by file name.
    pub(crate) fn lists(&self) -> Result<BTreeMap<String, Vec<u8>>, String> {
        let mut lists = BTreeMap::new();
        for holder in CAS {
            let (ca, _) = holder.ca_names();
            if !self.certs.join(format!("{ca}.crt")).exists() {
                continue;
            }
            let revoked = self.stored.revoked.get(ca).into_iter().flatten();
            let revoked: Option<Vec<_>> =
                revoked.map(|(serial, time)| Some((Serial::parse(serial)?, *time))).collect();
            let revoked = revoked.ok_or_else(|| {
                format!("{FILE} has an invalid serial number: restore the file from a backup")
            })?;
            let list =
                tls::revocation_list(&self.certs, holder, &revoked).map_err(|error| error.to_string())?;
            lists.insert(format!("{ca}.crl"), list);
        }
        Ok(lists)
    }

    fn save(&self) -> Result<(), String> {
        let text = serde_json::to_string_pretty(&self.stored).map_err(|error| error.to_string())?;
        write(&self.certs, FILE, &(text + "\n"), PUBLIC)
    }

    pub(super) fn all(&self) -> &[Entry] {
        &self.stored.certificates
    }

    /// The certificates that were issued to `owner`.
    pub(crate) fn of(&self, owner: &Owner) -> impl Iterator<Item = &Entry> {
        self.all().iter().filter(move |entry| entry.owners.contains(owner))
    }

    /// Whether `owner` was revoked, and has got no certificate since.
    pub(crate) fn is_revoked(&self, owner: &Owner) -> bool {
        self.of(owner).next().is_some()
            && self.of(owner).all(|entry| self.is_on_revocation_list(&entry.ca, &entry.serial))
    }

    fn is_on_revocation_list(&self, ca: &str, serial: &str) -> bool {
        self.stored.revoked.get(ca).is_some_and(|list| list.contains_key(serial))
    }

    pub(super) fn state(&self, entry: &Entry) -> &'static str {
        if self.is_on_revocation_list(&entry.ca, &entry.serial) {
            "revoked"
        } else if !self.trusted().contains(&entry.issuer) {
            "CA replaced"
        } else if entry.expires < chrono::Utc::now().timestamp() {
            "expired"
        } else {
            "valid"
        }
    }

    /// Returns a warning as long as a trusted CA may have signed certificates that are not recorded.
    pub(crate) fn incomplete_warning(&self) -> Option<&'static str> {
        (!self.trusted().is_disjoint(&self.stored.incomplete)).then_some(
            "Some certificates of these CAs were issued without being recorded, for example by Cairn 0.5.0.
Any that were since overwritten or moved away cannot be revoked, and stay valid.
Only a new CA invalidates them: see docs/revoke.md.\n",
        )
    }

    /// The serial numbers of the current CAs.
    fn trusted(&self) -> BTreeSet<String> {
        self.cas().map(|(_, ca)| ca.serial().to_string()).collect()
    }

    /// The CA certificates, each with the name of its file. While a CA is being replaced, its file has two
    /// certificates.
    fn cas(&self) -> impl Iterator<Item = (&'static str, Issued)> {
        CAS.map(|holder| holder.ca_names().0).into_iter().flat_map(|name| {
            Issued::in_file(&self.certs.join(format!("{name}.crt"))).into_iter().map(move |ca| (name, ca))
        })
    }
}

/// The identifier of the key that has signed a revocation list, if that list never expires.
fn signer(list: &[u8]) -> Option<&[u8]> {
    // DER encodings: the date 9999-12-31 of a list that never expires, and the start of the extension with an
    // Authority Key Identifier of 20 bytes.
    const NEVER: &[u8] = b"\x18\x0f99991231";
    const KEY: &[u8] = b"\x06\x03\x55\x1d\x23\x04\x18\x30\x16\x80\x14";
    let after = |mark: &[u8]| {
        list.windows(mark.len()).position(|part| part == mark).map(|at| &list[at + mark.len()..])
    };
    after(NEVER).and(after(KEY))?.get(..20)
}

/// The owners of an unrecorded certificate, derived from the names in it. `cairn cert` adds the loopback
/// names and the name of the machine on which the command runs, so these added names count as owners only if
/// the certificate has no other name.
fn owners_in(certificate: &Issued) -> Vec<Owner> {
    if !certificate.common_name().is_empty() {
        return vec![Owner::User(certificate.common_name().to_owned())];
    }
    let mut hosts = certificate.hosts();
    for added in [&LOOPBACK[..], &[&platform::hostname()]] {
        if hosts.iter().any(|host| !added.contains(&host.as_str())) {
            hosts.retain(|host| !added.contains(&host.as_str()));
        }
    }
    hosts.iter().map(|host| Owner::machine(host)).collect()
}
