//! `cairn init`: writes the files of a production cluster into one folder.
//!
//! The CAs, their record and `cluster.env` are the state. Every run derives the other files from them, so it also completes an interrupted one.

mod settings;
mod steps;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ctl::{Call, Command, Failure, Run, group};
use go::flags::{Kind, flag, switch, text};
use tls::Holder;

use super::cert;
use super::cert::folder::{self, PRIVATE, PUBLIC, SHARED, entries, read, write};
use super::cert::record::{LOOPBACK, Owner, Record};
use settings::Shared;
use steps::Steps;

pub(super) static INIT: Command = Command {
    usage: "init [<host> ...]",
    group: group::CLUSTER,
    short: "Prepares the certificates and settings of a production cluster",
    long: "Prepares the certificates and settings of a production cluster.

Pass the IP addresses or DNS names of all machines. The command writes a folder
for each, your client settings and Prometheus' files, and prints the next steps.
It contacts no machine. The members have mutual TLS, compaction and automatic
repair, and use the ports 2379, 2380 and 2381.

Run it again without hosts to renew all certificates and apply your changes to
cluster.env, or with the old and new hosts to add machines. It keeps the CAs,
the cluster secret and the settings, and leaves out revoked users and machines.",
    example: "  cairn init 10.0.0.1 10.0.0.2 10.0.0.3 --backup-url file:///srv/backups",
    flags: &[
        text("backup-url", "shared folder or bucket for continuous backups"),
        flag("days", Kind::Uint, "730", "lifetime of the certificates"),
        flag("dir", Kind::Text, "cairn-cluster", "folder for the files of this cluster"),
        switch("kubernetes", "leave compaction to kube-apiserver, and issue a certificate for it"),
        text("reissue", "revoked machines that get certificates again, separated by commas"),
    ],
    run: Some(Run::Files(run)),
    ..Command::NONE
};

const ALERTS: &str = include_str!("../../../../docs/reference/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../docs/reference/dashboard.json");

/// What only the first run creates.
const STATE: [&str; 5] = [SHARED, "certs/ca.crt", "certs/ca.key", "certs/peer-ca.crt", "certs/peer-ca.key"];
/// What lies beside the machines' folders.
const RESERVED: [&str; 5] = [SHARED, "certs", "client.env", "prometheus", "steps.txt"];
/// The user of kube-apiserver.
const KUBERNETES: &str = "kubernetes";

fn run(call: &Call) -> Result<String, Failure> {
    let is_inside = !call.flags.is_given("dir") && STATE.iter().all(|name| Path::new(name).exists());
    let dir = Path::new(if is_inside { "." } else { call.flags.text("dir") });
    let certs = std::path::absolute(dir).map_err(|error| format!("--dir: {error}"))?.join("certs");
    let signer = cert::signer(call, &certs)?;
    let mut shared = load(dir)?;
    let known = parse_hosts(shared.get("JOIN"))?;
    let mut hosts = all_hosts(dir, &known, &parse_hosts(&call.args.join(","))?)?;
    shared.set("JOIN", &hosts.join(","));
    if call.flags.is_given("backup-url") {
        shared.set_backup_url(call.flags.text("backup-url"))?;
    }
    let mut users = users(&certs);
    if call.flags.is_set("kubernetes") {
        shared.suit_kubernetes();
        users.insert(KUBERNETES.to_owned());
    }

    shared.add_lists();
    let reissued = parse_hosts(call.flags.text("reissue"))?;
    if let Some(host) = reissued.iter().find(|host| !hosts.contains(host)) {
        return Err(Failure::args(format!("--reissue: {host} is not one of the machines")));
    }

    folder::create(&certs, 0o700)?;
    let mut record = Record::open(&certs, &folder::machines(&certs))?;
    let is_revoked = |host: &String| record.is_revoked(&Owner::machine(host));
    let running = Vec::from_iter(known.iter().filter(|host| !is_revoked(host)).cloned());
    let mut notes = String::new();
    for host in hosts.extract_if(.., |host| is_revoked(host) && !reissued.contains(host)) {
        notes += &format!("Left out {host}, which is revoked. To use it again, pass --reissue {host}.\n");
    }
    if hosts.is_empty() {
        return Err(Failure::args("all machines are revoked: name those to use again with --reissue"));
    }
    users.retain(|user| {
        let is_renewed = user == "root" || !record.is_revoked(&Owner::User(user.clone()));
        if !is_renewed {
            notes += &format!(
                "Left out {user}, which is revoked. `cairn cert client` issues a new certificate.\n"
            );
        }
        is_renewed
    });
    notes += record.gap().unwrap_or_default();

    let mut issue = |dir: &Path, name: &str, holder: Holder<'_>, owner| {
        folder::create(dir, 0o700)?;
        record.issue(signer, (dir, name), holder, vec![owner], true).map_err(|error| error.to_string())
    };
    for user in &users {
        issue(&certs, user, Holder::Client(user), Owner::User(user.clone()))?;
    }
    for host in &hosts {
        let names = Vec::from_iter([host.as_str()].into_iter().chain(LOOPBACK).map(str::to_owned));
        issue(&dir.join(host), "server", Holder::Server(&names), Owner::machine(host))?;
        issue(&dir.join(host), "peer", Holder::Peer(&names), Owner::machine(host))?;
    }
    record.write_lists(&Vec::from_iter(hosts.iter().map(|host| dir.join(host))))?;
    write(dir, SHARED, &shared.0, PRIVATE)?;
    let mut has_new_settings = false;
    for host in &hosts {
        let folder = dir.join(host);
        for ca in ["ca.crt", "peer-ca.crt"] {
            write(&folder, ca, &read(&certs.join(ca))?, PUBLIC)?;
        }
        let earlier = read(&folder.join("cairn.env"))?;
        let current = shared.for_machine(host, &earlier);
        has_new_settings |=
            running.contains(host) && !earlier.is_empty() && settings::need_restart(&earlier, &current);
        write(&folder, "cairn.env", &current, PRIVATE)?;
    }
    write(dir, "client.env", &settings::client(&hosts, &certs), PRIVATE)?;
    let prometheus = dir.join("prometheus");
    write(&prometheus, "prometheus.yml", &settings::prometheus(&hosts), PUBLIC)?;
    write(&prometheus, "cairn-alerts.yml", ALERTS, PUBLIC)?;
    write(&prometheus, "dashboard.json", DASHBOARD, PUBLIC)?;

    let steps = Steps {
        dir: super::restore::quoted(&dir.to_string_lossy()),
        hosts: &hosts,
        join: shared.get("JOIN"),
        backup_url: shared.get("BACKUP_URL"),
        has_new_settings,
        has_kubernetes: users.contains(KUBERNETES),
    };
    write(dir, "steps.txt", &steps.create(), PRIVATE)?;
    Ok(steps.after_run((!known.is_empty()).then_some(&running), &expiry(&certs), &notes))
}

/// The steps that put new revocation lists into use on the machines of `dir`.
pub(super) fn steps_for_lists(dir: &Path, record: &Record) -> Result<String, Failure> {
    let mut hosts = parse_hosts(load(dir)?.get("JOIN"))?;
    hosts.retain(|host| !record.is_revoked(&Owner::machine(host)));
    let steps =
        Steps { dir: super::restore::quoted(&dir.to_string_lossy()), hosts: &hosts, ..Steps::default() };
    for host in &hosts {
        let own = Shared(read(&dir.join(host).join("cairn.env"))?);
        if let Some((name, path)) = settings::LISTS.into_iter().find(|(name, path)| own.get(name) != *path) {
            return Ok(steps.enable_lists(host, name, path, own.has(name)));
        }
    }
    Ok(steps.copy_lists())
}

/// The settings of an earlier run, or new ones. Fails if a part of the state is lost, since the members would reject its replacement.
fn load(dir: &Path) -> Result<Shared, String> {
    // A first run that is interrupted before it has written the settings leaves only certificates.
    let is_used = RESERVED.iter().any(|name| *name != "certs" && dir.join(name).exists());
    if !is_used && !entries(dir).any(|entry| folder::is_machine(&entry)) {
        return Shared::new();
    }
    for file in STATE.map(|name| dir.join(name)) {
        if read(&file)?.is_empty() {
            let advice = "restore it from your copy of the folder, or choose another --dir for a new cluster";
            return Err(format!("{} is missing or empty: {advice}", file.display()));
        }
    }
    read(&dir.join(SHARED)).map(Shared)
}

fn parse_hosts(list: &str) -> Result<Vec<String>, Failure> {
    let mut hosts = Vec::new();
    for host in list.split(',').map(|item| item.trim().to_ascii_lowercase()).filter(|item| !item.is_empty()) {
        let why = if cert::host(&host) != Some(&host) || host.starts_with(['*', '-']) {
            "is not a plain DNS name or IP address; leave out any user, scheme, brackets and port"
        } else if RESERVED.contains(&host.as_str()) {
            "cannot name a machine's folder; use its full DNS name or its address"
        } else if hosts.contains(&host) {
            "is listed twice"
        } else {
            hosts.push(host);
            continue;
        };
        return Err(Failure::args(format!("{host:?} {why}")));
    }
    Ok(hosts)
}

/// The known hosts, and then the new ones. A list must be complete, or the machines of a second cluster would join the first.
fn all_hosts(dir: &Path, known: &[String], given: &[String]) -> Result<Vec<String>, Failure> {
    let all = Vec::from_iter(known.iter().chain(given.iter().filter(|host| !known.contains(host))).cloned());
    let dir = dir.display();
    if all.is_empty() {
        return Err(Failure::args(format!(
            "{dir} has no cluster yet: list its machines, as in `cairn init 10.0.0.1 10.0.0.2 10.0.0.3`, or pass --dir"
        )));
    }
    match known.iter().find(|host| !given.is_empty() && !given.contains(host)) {
        None => Ok(all),
        Some(missing) => Err(Failure::args(format!(
            "{dir} has a cluster with {missing}, which you have not listed.
To add machines, list all: {}
To drop one, first delete it from ETCD_JOIN in {dir}/{SHARED}.
For another cluster, choose another --dir.",
            all.join(" ")
        ))),
    }
}

/// `root`, and the users that have a certificate of `cairn cert client`.
fn users(certs: &Path) -> BTreeSet<String> {
    let user = |file: PathBuf| {
        let name = file.file_name()?.to_str()?.strip_suffix(".crt")?;
        (tls::common_names(&file).ok()? == [name]).then(|| name.to_owned())
    };
    entries(certs).filter_map(user).chain(["root".to_owned()]).collect()
}

/// The day on which the new certificates expire, or their CA if that is sooner.
fn expiry(certs: &Path) -> String {
    let [cert_file, trusted_ca_file] = ["root.crt", "ca.crt"].map(|name| Some(certs.join(name)));
    let files =
        tls::CertificateFiles::of(&tls::Settings { cert_file, trusted_ca_file, ..Default::default() });
    when::Time::local(files.expiries(0).iter().map(|expiry| expiry.time).min().unwrap_or_default()).date()
}
