//! `cairn cert`: issues single certificates, and prints the flags that use them.

pub(super) mod record;
mod revoke;

use std::net::IpAddr;
use std::path::Path;

use ctl::{Call, Command, Failure, Run};
use go_compat::flags::{Flag, Kind, flag, switch};
use tls::{Error, Holder, Signer};

use crate::{files, quoted};
use record::{LOOPBACK, Owner, Record};

const DIR: Flag = flag("dir", Kind::Text, "certs", "output directory");
const DAYS: Flag = flag("days", Kind::Uint, "365", "lifetime of the certificate");
const FORCE: Flag = switch("force", "overwrite an existing certificate; the CA is kept");

/// The commands below `cairn cert`.
pub static COMMANDS: [Command; 5] = [
    Command {
        usage: "server [<name or address> ...]",
        short: "Generates a server certificate for a member or proxy",
        flags: &[DIR, DAYS, FORCE, flag("name", Kind::Text, "server", "base name of the files")],
        run: Some(Run::Files(run)),
        ..Command::NONE
    },
    Command {
        usage: "peer [<name or address> ...]",
        short: "Generates a peer certificate for a member",
        flags: &[DIR, DAYS, FORCE, flag("name", Kind::Text, "peer", "base name of the files")],
        run: Some(Run::Files(run)),
        ..Command::NONE
    },
    Command {
        usage: "client <user>",
        short: "Generates a client certificate with the user as its common name",
        flags: &[DIR, DAYS, FORCE],
        run: Some(Run::Files(run)),
        ..Command::NONE
    },
    revoke::LIST,
    revoke::REVOKE,
];

/// Creates the certificate and its key. Returns the text with their file names, and with the flags that use
/// them.
fn run(call: &Call) -> Result<String, Failure> {
    // The subcommand is `server`, `peer` or `client`.
    let kind = call.name;
    let dir = call.flags.text("dir");
    let (name, hosts) = match (kind, &call.args[..]) {
        ("client", [user]) => (user.as_str(), Vec::new()),
        ("client", _) => {
            return Err(Failure::args("cert client requires exactly one argument: the user name"));
        }
        (_, hosts) => (call.flags.text("name"), all_hosts(hosts)?),
    };
    if name.is_empty() || name.contains('/') || name.starts_with('.') {
        return Err(Failure::args(format!(
            "{name:?} cannot name the certificate's files: it must not be empty, contain a slash or begin \
             with a dot"
        )));
    }
    let holder = match kind {
        "server" => Holder::Server(&hosts),
        "peer" => Holder::Peer(&hosts),
        _ => Holder::Client(name),
    };
    let signer = signer(call, Path::new(dir))?;
    let [cert, key] = ["crt", "key"].map(|suffix| format!("{dir}/{name}.{suffix}"));
    for file in
        [&cert, &key].into_iter().filter(|file| call.flags.is_set("force") && Path::new(file).exists())
    {
        eprintln!("overwriting {file}");
    }
    // The owners are the names by which `cert revoke` finds the certificate. They are the user, or the hosts
    // in the arguments. Without arguments, the owner is the first of `hosts`, which is this machine's own
    // name.
    let owners = match holder {
        Holder::Client(user) => vec![Owner::User(user.to_owned())],
        _ if call.args.is_empty() => hosts.iter().take(1).map(|own| Owner::machine(own)).collect(),
        _ => call.args.iter().flat_map(|list| list.split(',')).filter_map(host).map(Owner::machine).collect(),
    };
    let certs = Path::new(dir);
    files::create(certs, 0o777)?;
    // If `certs` is part of a cluster folder, opening the record also adds the certificates in the machines'
    // directories to the record.
    let mut record = Record::open(certs, &files::machines(certs))?;
    let made =
        record.issue(signer, (certs, name), holder, owners, call.flags.is_set("force")).map_err(|error| {
            match error {
                Error::File { path, error } if error.kind() == std::io::ErrorKind::AlreadyExists => {
                    format!("{} already exists; pass --force to overwrite it", path.display())
                }
                error => error.to_string(),
            }
        })?;
    // This is the base name of the CA's files: `ca` or `peer-ca`.
    let (ca_name, _) = holder.ca_names();
    let [ca, cert, key] = [format!("{dir}/{ca_name}.crt"), cert, key].map(|file| quoted(&file));
    let flags = match holder {
        Holder::Server(_) => {
            format!("--cert-file {cert} --key-file {key} --trusted-ca-file {ca} --client-cert-auth")
        }
        Holder::Peer(_) => {
            format!(
                "--peer-cert-file {cert} --peer-key-file {key} --peer-trusted-ca-file {ca} --peer-client-cert-auth"
            )
        }
        Holder::Client(_) => format!("--cacert {ca} --cert {cert} --key {key}"),
    };
    let files: String = made.iter().map(|file| format!("{}\n", file.display())).collect();
    Ok(format!(
        "{files}\nFlags for {}:\n{flags}\n",
        if kind == "client" { "client commands" } else { "the server" }
    ))
}

/// Returns a signer for the CAs in `ca_dir`, with the lifetime in `--days`.
pub(super) fn signer<'a>(call: &Call, ca_dir: &'a Path) -> Result<Signer<'a>, Failure> {
    match u16::try_from(call.flags.uint("days")) {
        Ok(days @ 1..=3650) => Ok(Signer { ca_dir, days }),
        _ => Err(Failure::args("--days must be from 1 to 3650, the lifetime of the CA")),
    }
}

/// The hosts in the arguments, and the names by which this machine reaches itself.
fn all_hosts(given: &[String]) -> Result<Vec<String>, Failure> {
    let mut hosts: Vec<String> = Vec::new();
    for item in given.iter().flat_map(|list| list.split(',')) {
        let host = host(item)
            .ok_or_else(|| Failure::args(format!("{item:?} is not a host name or an IP address")))?;
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    let own = platform::hostname();
    for name in [own.as_str()].into_iter().chain(LOOPBACK) {
        if !name.is_empty() && !hosts.iter().any(|host| host == name) {
            hosts.push(name.to_owned());
        }
    }
    Ok(hosts)
}

/// Extracts the host from a name, an address, `host:port` or a URL. Returns `None` if no certificate can be
/// valid for that host.
pub(super) fn host(item: &str) -> Option<&str> {
    let item = item.trim();
    let authority = match item.split_once("://") {
        Some(("http" | "https", rest)) => rest.strip_suffix('/').unwrap_or(rest),
        Some(_) => return None,
        None => item,
    };
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if authority.parse::<IpAddr>().is_err() && port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    if let Ok(parsed) = address.parse::<IpAddr>() {
        // No client connects to 0.0.0.0, which is only an address to listen on.
        return (!parsed.is_unspecified()).then_some(address);
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // A name that ends with a number is a mistyped address.
    let is_name = name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label)
        && !name.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    is_name.then_some(name)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    static CERT: Command = Command { usage: "cert", below: &COMMANDS, ..Command::NONE };

    fn call(line: &[&str]) -> Result<String, Failure> {
        let line: Vec<String> = line.iter().copied().map(str::to_owned).collect();
        ctl::perform(&CERT, &line)
    }

    #[test]
    fn valid_hosts_are_parsed_and_invalid_ones_refused() {
        let given =
            ["10.0.0.1,a.example.", "10.0.0.2:2379", "https://b:2379/", "[fd00::1]:2379", "fd00::2", "*.c"];
        let hosts = all_hosts(&given.map(str::to_owned)).ok().unwrap();
        assert_eq!(hosts[..7], ["10.0.0.1", "a.example", "10.0.0.2", "b", "fd00::1", "fd00::2", "*.c"]);
        for wrong in
            ["", "a b", "10.0.0.256", "10.0.0.0/24", "a:port", "0.0.0.0", "unix://a", "m1=http://a", "a..b"]
        {
            assert_eq!(host(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn no_certificate_overwrites_a_ca() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().to_str().unwrap();
        call(&["server", "--dir", dir]).unwrap();
        call(&["peer", "--dir", dir]).unwrap();
        let keys = || ["ca.key", "peer-ca.key"].map(|name| std::fs::read(folder.path().join(name)).unwrap());
        let before = keys();
        for line in [&["client", "ca"][..], &["server", "--name", "peer-ca"], &["peer", "--name", "ca"]] {
            let refused = call(&[line, &["--dir", dir, "--force"]].concat()).unwrap_err().message.unwrap();
            assert!(refused.contains("reserved for the CA"), "{refused}");
        }
        assert_eq!(keys(), before);
    }

    #[test]
    fn a_certificate_is_overwritten_only_with_force() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().to_str().unwrap();
        let output = call(&["client", "ann", "--dir", dir]).unwrap();
        assert!(output.contains(&format!("--cacert {dir}/ca.crt --cert {dir}/ann.crt")), "{output}");
        let refused = call(&["client", "ann", "--dir", dir]).unwrap_err().message.unwrap();
        assert_eq!(refused, format!("{dir}/ann.crt already exists; pass --force to overwrite it"));
        let output = call(&["client", "ann", "--dir", dir, "--force"]).unwrap();
        assert!(!output.contains("ca.key"), "the authority stays: {output}");
        assert!(call(&["client", "../ann", "--dir", dir]).is_err());
        let output = call(&["peer", "10.0.0.1", "--dir", dir, "--name", "a"]).unwrap();
        assert!(output.contains("peer-ca.key") && output.contains("--peer-cert-file"), "{output}");
    }
}
