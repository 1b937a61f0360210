//! The secret that the members of a cluster share. It comes from a variable or a file, never from the command
//! line, which all users of a machine can read.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use server::Secret;

use super::Config;
use super::load::System;
use super::url::Url;
use crate::flags::Given;
use crate::invalid::Invalid;
use crate::note::{Level, Note};

/// The variable with the secret itself. It applies even with `--config-file`, which has no key for the
/// secret.
pub const VARIABLE: &str = "ETCD_CLUSTER_SECRET";

/// The name under which an [`Invalid`] reports the variable, which has no flag.
const NAME: &str = "cluster-secret";

/// The flag with the path of the secret's file.
pub const FILE: &str = "cluster-secret-file";

/// Reads the secret, if there is one.
///
/// # Errors
/// Both the variable and the flag are set, the file cannot be read, or the secret is invalid. No message
/// contains the secret.
pub fn read(
    given: &Given,
    env: &[(String, String)],
    system: &System,
    notes: &mut Vec<Note>,
) -> Result<Secret, Invalid> {
    let variable = env.iter().find(|(name, value)| name == VARIABLE && !value.is_empty());
    let file = given.text(FILE);
    match (variable, file.as_str()) {
        (None, "") => Ok(Secret::default()),
        (Some(_), "") => {
            notes.push(
                Note::new(Level::Info, "recognized and used environment variable")
                    .text("variable-name", VARIABLE)
                    .text("variable-value", "***"),
            );
            parse(variable.map_or("", |(_, value)| value), VARIABLE).map_err(Invalid::of(NAME))
        }
        (None, path) => {
            let bytes = (system.read)(Path::new(path)).map_err(|error| {
                Invalid::new([FILE], format!("--{FILE}: open {path}: {}", go_compat::system_words(&error)))
            })?;
            let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
            parse(&text, &format!("--{FILE}: {path}")).map_err(Invalid::of(FILE))
        }
        (Some(_), _) => {
            Err(Invalid::new([FILE], format!("both {VARIABLE} and --{FILE} are set; remove one of them")))
        }
    }
}

fn parse(text: &str, source: &str) -> Result<Secret, String> {
    Secret::parse(text).map_err(|why| format!("{source} does not contain a valid cluster secret: {why}"))
}

/// Adds log messages if comment lines in the secret were skipped, or if several secrets are accepted.
pub fn review(secret: &Secret, notes: &mut Vec<Note>) {
    if secret.comments() > 0 {
        let message = "ignoring comment lines in the cluster secret";
        notes.push(Note::new(Level::Info, message).with("lines", secret.comments()));
    }
    if secret.count() > 1 {
        let message = "several cluster secrets are set, and a peer may use any of them; remove the old \
            secret once all members use the new one";
        notes.push(Note::new(Level::Warn, message).with("secrets", secret.count()));
    }
}

/// The warnings for a peer port at which a non-member could connect as a member.
pub fn warnings(config: &Config) -> Vec<Note> {
    let mut notes = Vec::new();
    let warn = |message: &str| Note::new(Level::Warn, message).text("advice", ADVICE);
    let is_remote = |url: &Url| url.socket_addr().is_some_and(|address| !address.ip().is_loopback());
    let peers = &config.security.peer;
    let clients = &config.security.client;
    if config.member.duties.secret.is_set() {
        return notes;
    }
    // As in etcd, a trusted CA alone makes certificates mandatory.
    let checks_certificates = peers.client_cert_auth || peers.trusted_ca_file.is_some();
    if config.listen_peer_urls.iter().any(|url| is_remote(url) && !(url.is_secure() && checks_certificates)) {
        notes.push(warn(
            "the peer port is protected neither by client certificates nor by a cluster secret: anyone who can \
             connect to it can act as a member, and so read and change all data",
        ));
    }
    if peers.client_cert_auth
        && peers.trusted_ca_file.is_some()
        && peers.trusted_ca_file == clients.trusted_ca_file
        && peers.allowed_cns.is_empty()
        && peers.allowed_hostnames.is_empty()
    {
        notes.push(warn(
            "the same CA signs client and peer certificates, so any client can connect as a member; \
             restrict peers with --peer-cert-allowed-cn or --peer-cert-allowed-hostname",
        ));
    }
    notes
}

/// How to restrict the peer port to the members.
const ADVICE: &str = "set the same ETCD_CLUSTER_SECRET on all members, and restart them one at a time";

/// A warning if every user of the machine can read the secret's file.
pub fn check_file(config: &Config) -> Option<Note> {
    let path = config.cluster_secret_file.as_ref()?;
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    (mode & 0o004 != 0).then(|| {
        Note::new(Level::Warn, "the cluster secret file is world-readable; run `chmod o-r` on the file")
            .text("path", &path.to_string_lossy())
    })
}
