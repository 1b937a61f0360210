//! Turns files and the output of `remote/facts.sh` into facts.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use datadir::{Action, Condition, Listing, MemberState};
use serde_json::Value;
use tls::{Issued, Serial};

use super::facts::{Config, Data, Machine, Package, Preflight, Process, Share, Tls};
use super::sealed::Seal;
use super::ssh::Session;
use crate::env_file::{self, Variables, value};
use crate::files;
use crate::folder::texts::BACKUP_URL;
use crate::folder::{Files, SETTINGS};

/// Where the packages install the binary.
const ARCHIVE_BINARY: &str = "/usr/local/bin/cairn";
const DEBIAN_BINARY: &str = "/usr/bin/cairn";

/// Builds a configuration from a machine's files and their digests. `files` needs to contain only the
/// settings and the public files.
pub(super) fn config(files: &Files, mut digests: BTreeMap<String, String>) -> Result<Config, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    for (name, bytes) in files.iter().filter(|(name, _)| files::is_public(name)) {
        std::fs::write(dir.path().join(name), bytes).map_err(|error| error.to_string())?;
    }
    // Each pair has the file names, without extension, of a CA and of the machine's own certificate from that
    // CA.
    let tls = [("ca", "server"), ("peer-ca", "peer")].map(|(ca, own)| {
        let [cas, own] = [ca, own].map(|name| Issued::in_file(&dir.path().join(format!("{name}.crt"))));
        let revoked = Serial::revoked_by(&dir.path().join(format!("{ca}.crl"))).ok();
        Tls {
            cas: cas.iter().map(|ca| ca.serial().to_string()).collect(),
            issuer: cas
                .iter()
                .find(|ca| own.iter().any(|own| own.is_below(ca)))
                .map(|ca| ca.serial().to_string()),
            has_expired: own.iter().any(|own| own.expiry() < chrono::Utc::now().timestamp()),
            revoked: revoked.map(|serials| serials.iter().map(Serial::to_string).collect()),
        }
    });
    digests.retain(|name, _| name != SETTINGS && !files::is_list(name));
    Ok(Config { variables: env_file::variables(&text(files, SETTINGS)), digests, tls })
}

/// Observes a machine over SSH. `wanted` is the folder's configuration for it, or `None` if the machine was
/// removed from the folder. `seal` has the key with which the remote script digests secrets, and the names of
/// the variables that the digest of the settings omits (`uncounted`).
pub(super) fn machine(
    session: &mut Session,
    host: &str,
    wanted: Option<&Config>,
    seal: &Seal,
) -> Result<Machine, String> {
    let found =
        read_facts(session, [vec!["service_facts", host, &seal.key], seal.uncounted.clone()].concat())?;
    let get = |name| text(&found, name).trim().to_owned();
    let unit = pairs(&get("unit"), '\n');
    // The script prints variables and files only as keyed digests, so that no secret leaves the machine.
    // `open` replaces the digests by the values that the folder knows.
    let report = seal.open(&found);
    let process = value(&unit, "MainPID").parse().ok().filter(|id| *id != 0).map(|id| Process {
        id,
        variables: report.process,
        is_starting: value(&unit, "ActiveState") != "active",
        // `running` is the path of the process's executable, and `installed` is the resolved path of the
        // unit's command.
        has_old_binary: get("running") != get("installed"),
        // `outdated` is 1 if a step has installed new files, and has failed before it restarted this process.
        has_old_files: get("outdated") == "1",
    });
    let status =
        if process.is_some() { value(&unit, "StatusText").to_owned() } else { last_error(&get("log")) };
    let is_debian = get("installed") == DEBIAN_BINARY;
    let is_missing = get("binary").is_empty();
    // `package` is dpkg's status. A half-installed package counts as no binary, so that it is installed
    // again.
    let is_unfinished = is_debian && !get("package").ends_with(" installed") && !get("package").is_empty();
    // These are the addresses to which `host` resolves on the machine, and those of the machine's interfaces.
    let [resolved, own] = ["resolved", "addresses"]
        .map(|name| Vec::from_iter(get(name).split_whitespace().flat_map(str::parse::<IpAddr>)));
    let mut machine = Machine {
        config: Config { variables: report.file, ..config(&found, report.digests)? },
        settings: report.settings,
        unit_variables: report.unit_variables,
        has_flags: get("flags") != "0",
        is_enabled: value(&unit, "UnitFileState") == "enabled",
        process,
        status: if status.is_empty() {
            status
        } else {
            format!(": {}", status.replace(char::is_control, " "))
        },
        binary: (!is_missing && !is_unfinished).then(|| get("binary")),
        accepts: accepts(&found),
        command: get("command"),
        architecture: get("architecture"),
        systemd: get("systemd").split_whitespace().nth(1).and_then(|version| version.parse().ok()),
        uid: get("uid").parse().ok(),
        has_late_clock: get("clock")
            .parse()
            .is_ok_and(|clock: i64| clock < chrono::Utc::now().timestamp() - 3600),
        ..Machine::default()
    };
    // `current` is the service's present environment, and `wanted` becomes its environment with the folder's
    // settings.
    let current = machine.current();
    let is_leaving = wanted.is_none();
    let wanted = wanted.map_or(current.clone(), |config| machine.environment(config));
    (machine.data, machine.origin) = match data(session, &wanted) {
        // If the data of a removed machine cannot be read, it is assumed to be a member's, so that a failed
        // disk does not keep the service from being disabled.
        Err(_) if is_leaving && !session.is_lost() => return Ok(Machine { data: Data::Member, ..machine }),
        result => result?,
    };
    let is_moving = directories(&current).map(Path::new) != directories(&wanted).map(Path::new);
    machine.has_data_elsewhere = is_moving && data(session, &current)?.0 != Data::None;
    if !machine.is_in_use() {
        let is_own = |address: &IpAddr| address.is_loopback() || own.contains(address);
        machine.lacks_address = !own.is_empty() && !resolved.is_empty() && !resolved.iter().any(is_own);
    }
    if !machine.is_in_use() || share(&wanted) != share(&current) {
        machine.share =
            match share(&wanted).map(|path| session.call(&[vec!["share", path]])).transpose()?.as_deref() {
                Some("used") => Share::HasBackups,
                Some("unmounted") => Share::Unmounted,
                _ => Share::Unused,
            };
    }
    Ok(machine)
}

/// Whether installing each kind of package would give the service its binary: index 0 is for an archive, and
/// index 1 for a Debian package. An archive's binary replaces a symbolic link at its path, and leaves the
/// link's target alone.
fn accepts(found: &Files) -> [bool; 2] {
    let get = |name| text(found, name).trim().to_owned();
    let is_debian = get("installed") == DEBIAN_BINARY;
    let is_missing = get("binary").is_empty();
    [
        // `local` is the resolved path of `/usr/local/bin`.
        is_missing
            || get("installed") == get("local") + "/cairn"
            || get("command") == ARCHIVE_BINARY && !is_debian,
        !get("apt").is_empty() && (is_missing || is_debian),
    ]
}

/// Collects what could keep a new machine from working. `variables` is the service's environment if the
/// machine has no data yet; only then are its directories checked.
pub(super) fn preflight(
    session: &mut Session,
    hosts: &[&str],
    variables: Option<&Variables>,
) -> Result<Preflight, String> {
    let names = hosts.iter().copied().filter(|host| host.parse::<IpAddr>().is_err());
    let found = read_facts(session, ["network_facts"].into_iter().chain(names).collect())?;
    let mut preflight = Preflight {
        listeners: text(&found, "listeners").lines().filter_map(socket).collect(),
        unresolved: text(&found, "unresolved").lines().map(str::to_owned).collect(),
        ..Preflight::default()
    };
    let [data, wal] = variables.map(directories).unwrap_or_default();
    // A WAL directory inside the data directory needs no check of its own.
    let outer = [data].into_iter().chain((!Path::new(wal).starts_with(data)).then_some(wal));
    for dir in outer.filter(|dir| dir.starts_with('/')) {
        // The remote function prints why the service could not use the directory, or nothing.
        let why = session.call(&[vec!["obstacle", dir]])?;
        preflight.unusable_dirs.extend((!why.is_empty()).then(|| (dir.to_owned(), why)));
    }
    Ok(preflight)
}

/// Parses an address in `/proc/net/tcp` or `tcp6`. Its 32-bit words are little-endian on both supported
/// architectures.
fn socket(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at| u32::from_str_radix(address.get(at..at + 8)?, 16).ok().map(u32::to_le_bytes);
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = <[u8; 4]>::try_from(&bytes[..])
        .map(IpAddr::from)
        .or(<[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// The data directory, and the WAL directory if it is set.
pub(super) fn directories(variables: &Variables) -> [&str; 2] {
    [
        variables.get("ETCD_DATA_DIR").map_or("/var/lib/cairn", String::as_str),
        value(variables, "ETCD_WAL_DIR"),
    ]
}

/// The path of the share, if the backup URL names a directory.
pub(super) fn share(variables: &Variables) -> Option<&str> {
    value(variables, BACKUP_URL).strip_prefix("file://")
}

/// Classifies the data in the directories that `variables` name. Also returns the identifier of the restore
/// from which the data comes.
fn data(session: &mut Session, variables: &Variables) -> Result<(Data, String), String> {
    let mut call = [&["data_facts"][..], &directories(variables)].concat();
    MemberState::file_names().for_each(|name| call.push(name));
    let found = read_facts(session, call)?;
    let [root, member, snapshots, default_wal, wal] = ["root", "member", "snapshots", "default_wal", "wal"]
        .map(|name| text(&found, name).lines().map(str::to_owned).collect());
    let listing = Listing { root, member, snapshots, default_wal, wal, ..Listing::default() };
    let state =
        MemberState::of_listing(&listing, |name| Some(text(&found, &format!("member/{name}")).into()));
    // `permits` succeeds for an empty directory and for a member's current data. Otherwise the condition
    // tells what the directory has instead.
    let data = match state.permits(Action::Deploy).map_err(|denied| denied.condition) {
        Ok(()) if listing.contents().is_vacant() => Data::None,
        Ok(()) => Data::Member,
        Err(Condition::OldImage | Condition::OtherCluster) => Data::Outdated,
        Err(_) => Data::Replica,
    };
    Ok((data, state.identity.origin.state.unwrap_or_default()))
}

/// The message of the last error in a server log.
fn last_error(log: &str) -> String {
    let error_message = |line: &str| match serde_json::from_str::<Value>(line) {
        Ok(entry) if entry["level"] == "fatal" || entry["error"].is_string() => {
            Some(Vec::from_iter(["msg", "error"].iter().filter_map(|field| entry[field].as_str())).join(": "))
        }
        _ => None,
    };
    log.lines().rev().find_map(error_message).unwrap_or_default()
}

fn read_facts(session: &mut Session, call: Vec<&str>) -> Result<Files, String> {
    // The output of a failed call also has the facts that were printed before the error. They are left out of
    // the message.
    let message =
        |output: String| Vec::from_iter(output.lines().filter(|line| decoded(line).is_empty())).join("\n");
    session.call(&[call]).map(|output| decoded(&output)).map_err(message)
}

/// Parses the output of a remote script. Each fact is a line with its name, and its value in Base64.
pub(super) fn decoded(output: &str) -> Files {
    let lines = output.lines().filter_map(|line| line.split_once(' '));
    lines.filter_map(|(name, value)| Some((name.to_owned(), BASE64_STANDARD.decode(value).ok()?))).collect()
}

pub(super) fn text(files: &Files, name: &str) -> String {
    files.get(name).map(|bytes| String::from_utf8_lossy(bytes).into_owned()).unwrap_or_default()
}

fn pairs(text: &str, separator: char) -> Variables {
    let pairs = text.split(separator).filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Reads the architecture and the binary's digest from a package. Returns `None` unless `bytes` are Cairn's
/// Debian package or archive.
pub(super) fn package(path: &str, bytes: &[u8]) -> Option<Package> {
    let is_debian = bytes.starts_with(b"!<arch>");
    let mut packed = Vec::new();
    let mut parts = ar::Archive::new(bytes);
    while let Some(Ok(mut part)) = parts.next_entry() {
        if part.header().identifier().starts_with(b"data.tar") {
            part.read_to_end(&mut packed).ok()?;
        }
    }
    let mut unpacked = if is_debian { packed } else { bytes.to_vec() };
    if unpacked.starts_with(b"\x1f\x8b") {
        flate2::read::GzDecoder::new(&std::mem::take(&mut unpacked)[..]).read_to_end(&mut unpacked).ok()?;
    }
    let binary = tar::Archive::new(&unpacked[..]).entries().ok()?.flatten().find_map(|mut entry| {
        let mut binary = Vec::new();
        entry.read_to_end(&mut binary).ok()?;
        (entry.path_bytes().ends_with(b"/cairn") && binary.starts_with(b"\x7fELF")).then_some(binary)
    })?;
    // Byte 18 of the ELF header is the low byte of `e_machine`.
    let architecture = match binary.get(18)? {
        62 => "x86_64",
        183 => "aarch64",
        _ => return None,
    };
    Some(Package {
        path: path.to_owned(),
        is_debian,
        architecture: architecture.to_owned(),
        binary: files::digest(&binary),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::PermissionsExt as _;

    /// Runs `is_mounted` on a machine where `folder` belongs to `owner`, and is on `mount`: a mount point, a
    /// type and a source directory.
    fn is_mounted(folder: &str, mount: &str, owner: &str) -> bool {
        let tools = tempfile::tempdir().unwrap();
        let point = mount.split(' ').next().unwrap();
        let uid = if owner == "root" { 0 } else { 379 };
        for (name, script) in [
            ("findmnt", format!("case $1 in -rno) echo {mount} ;; *) [ \"$2\" = {point} ] ;; esac")),
            ("stat", format!("case $2 in %u) echo {uid} ;; *) echo {owner}:{uid}:{owner} ;; esac")),
            ("realpath", "echo \"$2\"".to_owned()),
            ("timeout", "shift 3; exec \"$@\"".to_owned()),
        ] {
            let path = tools.path().join(name);
            std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        let script = format!("{}\nPATH=$0:$PATH; is_mounted {folder}", include_str!("remote/facts.sh"));
        std::process::Command::new("sh").args(["-c", &script]).arg(tools.path()).status().unwrap().success()
    }

    #[test]
    fn a_local_disk_counts_as_a_share_only_if_chosen() {
        let points =
            ["/", "/srv", "/var", "/mnt", "/mnt/resource", "/media/ephemeral0", "/data", "/mnt/ssd0"];
        for (point, kind) in points.into_iter().zip(["ext4", "xfs", "tmpfs", "btrfs"].into_iter().cycle()) {
            let folder = format!("{}/cairn", point.trim_end_matches('/'));
            let mount = format!("{point} {kind} /");
            assert!(!is_mounted(&folder, &mount, "root"), "{mount}");
            assert!(is_mounted(&folder, &mount, "cairn"), "{mount}");
            assert_eq!(is_mounted(&folder, &format!("{point} nfs4 /"), "root"), point != "/", "{point}");
        }
        for (folder, mount, expected) in [
            ("/mnt", "/mnt ext4 /", false),
            ("/var/mnt/backups", "/var xfs /ostree/deploy/var", false),
            ("/opt/backups", "/opt btrfs /@/opt", false),
            ("/mnt/backups", "/mnt/backups ext4 /", true),
            ("/disk", "/disk xfs /", true),
            ("/srv/backups/cairn", "/srv/backups ext4 /", true),
            ("/share/cairn", "/share ext4 /of/the/host", true),
            ("/share/cairn", "/share fuse.glusterfs /", true),
        ] {
            assert_eq!(is_mounted(folder, mount, "root"), expected, "{folder} on {mount}");
        }
    }

    #[test]
    fn a_package_is_accepted_if_the_service_would_run_its_binary() {
        use super::super::facts::{Goal, Machine, Package};

        let goal = Goal { packages: vec![Package::default()], ..Goal::default() };
        for (command, installed, refusal) in [
            ("/usr/local/bin/cairn", "/usr/local/bin/cairn", ""),
            ("/usr/local/bin/cairn", "/opt/cairn-0.7.0/cairn", ""),
            ("/usr/bin/cairn", "/usr/local/bin/cairn", ""),
            ("/usr/local/bin/cairn", "/usr/bin/cairn", "needs Cairn's Debian package"),
            ("/opt/cairn/cairn", "/opt/cairn/cairn", "runs /opt/cairn/cairn, which no package replaces"),
        ] {
            let found = [("command", command), ("installed", installed), ("local", "/usr/local/bin")];
            let found = found.into_iter().chain([("binary", "digest"), ("apt", "/usr/bin/apt-get")]);
            let machine = Machine {
                accepts: super::accepts(
                    &found.map(|(name, value)| (name.to_owned(), value.into())).collect(),
                ),
                command: command.to_owned(),
                binary: Some("digest".to_owned()),
                ..Machine::default()
            };
            let error = super::super::refusals::installation(&goal, &machine).err().unwrap_or_default();
            assert!(
                error.starts_with(refusal) && error.is_empty() == refusal.is_empty(),
                "{installed}: {error}"
            );
            assert_eq!(super::super::refusals::installation(&Goal::default(), &machine), Ok(()));
        }
    }

    #[test]
    fn sockets_are_read_as_linux_prints_them() {
        for (text, expected) in [
            ("0100007F:094B", "127.0.0.1:2379"),
            ("00000000000000000000000000000000:094C", "[::]:2380"),
            ("00000000000000000000000001000000:094D", "[::1]:2381"),
            ("0000000000000000FFFF00000100000A:094B", "10.0.0.1:2379"),
            ("0100007:094B", ""),
        ] {
            assert_eq!(super::socket(text), expected.parse().ok(), "{text}");
        }
    }
}
