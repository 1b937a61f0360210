//! `cairn init`: changes the machines of a folder, and issues their certificates.

mod steps;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ctl::{Call, Command, Failure, Run, group};
use go_compat::flags::{Kind, flag, switch, text};
use tls::Holder;

use crate::cert;
use crate::cert::record::{LOOPBACK, Owner};
use crate::files::{self, PRIVATE, entries, write};
use crate::folder::texts::{JOIN, STANDBYS, runbook_url};
use crate::folder::{DIR, Folder, KUBERNETES, keep_out_of_git, parse_hosts};
use steps::Steps;

/// `cairn init`.
pub static INIT: Command = Command {
    usage: "init [<host> ...]",
    group: group::CLUSTER,
    short: "Prepares the certificates and settings of a production cluster",
    long: "Prepares the certificates and settings of a production cluster.

Pass the IP addresses or DNS names of all members. The command writes the
cluster folder, which has each machine's certificates and settings, your client
settings and the files for Prometheus. It contacts no machine: `cairn apply`
does that. The members have mutual TLS, compaction and automatic repair, and use
the ports 2379, 2380 and 2381.

To add members, run the command again with the old and the new hosts. To renew
all certificates, run it without hosts. It keeps the CAs, the cluster secret and
the settings, and issues no certificates to revoked users and machines.",
    example: "  cairn init 10.0.0.1 10.0.0.2 10.0.0.3 --backup-url file:///srv/backups
  cairn init 10.0.0.1 10.0.0.2 10.0.0.4 --remove 10.0.0.3
  cairn init --standby 10.1.0.1,10.1.0.2,10.1.0.3",
    flags: &[
        text("backup-url", "shared directory or bucket for continuous backups"),
        flag("days", Kind::Uint, "730", "lifetime of the certificates"),
        DIR,
        switch("kubernetes", "leave compaction to kube-apiserver, and issue a certificate for it"),
        text("runbook-url", "URL of your copy of docs/monitoring.md, to which the alerts link"),
        switch("promoted", "swap the members and the standbys, after `cairn replica promote`"),
        flag("reissue", Kind::Words, "", "issue new certificates to these revoked machines"),
        flag("remove", Kind::Words, "", "members or standbys to remove from the cluster"),
        flag("standby", Kind::Words, "", "machines to add as standbys"),
    ],
    run: Some(Run::Files(run)),
    ..Command::NONE
};

fn run(call: &Call) -> Result<String, Failure> {
    let dir = Folder::named(call);
    let mut folder = Folder::open(dir)?;
    let certs = folder.certs.clone();
    // `known` is the array `[members, standbys]` before the change, and `lists` is that array after it.
    let known = folder.lists()?;
    let signer = cert::signer(call, &certs)?;
    change_lists(call, &mut folder)?;
    let lists = folder.lists()?;
    // All certificates are renewed if the command changes no machine, or if it sets a new lifetime.
    let renews = lists == known && !call.flags.is_given("remove") || call.flags.is_given("days");
    if call.flags.is_given("backup-url") {
        folder.shared.set_backup_url(call.flags.text("backup-url"))?;
    }
    if call.flags.is_given("runbook-url") {
        folder.history.runbook_url = runbook_url(call.flags.text("runbook-url"))?;
    }
    let mut users = users(&certs);
    if call.flags.is_set("kubernetes") {
        folder.shared.suit_kubernetes();
        users.insert(KUBERNETES.to_owned());
    }

    let mut hosts = lists.concat();
    let reissued = listed(call, "reissue")?;
    let mut notes = String::new();
    if let Some(host) = reissued.iter().find(|host| !hosts.contains(host)) {
        return Err(Failure::args(format!(
            "--reissue: the cluster folder does not list {host} as a member or standby"
        )));
    }
    // A machine that the operator has revoked may be controlled by an intruder, so it gets certificates only
    // with `--reissue`.
    for host in hosts.extract_if(.., |host| folder.record.distrusts(host) && !reissued.contains(host)) {
        notes += &format!(
            "Left out {host}, whose certificates are revoked. To remove the machine, pass --remove {host}. \
             To give it new certificates, pass --reissue {host}.\n"
        );
    }
    if hosts.is_empty() {
        return Err(Failure::args(
            "the certificates of all machines are revoked. To issue new certificates, list the machines in \
             --reissue",
        ));
    }
    users.retain(|user| {
        let is_renewed = user == "root" || !folder.record.is_revoked(&Owner::User(user.clone()));
        if !is_renewed {
            notes += &format!(
                "Left out the user {user}, whose certificates are revoked. To issue a new certificate, use \
                 `cairn cert client`.\n"
            );
        }
        is_renewed
    });
    notes += folder.record.incomplete_warning().unwrap_or_default();
    let (mut machines, warnings) = folder.settings(&hosts)?;
    eprint!("{warnings}");
    // The command fails here if it would overwrite a revocation list that was not written from this folder.
    folder.record.check_lists(&files::machines(&certs))?;

    let mut issue = |dir: &Path, name: &str, holder: Holder<'_>, owner, is_new: bool| {
        if renews || is_new || !dir.join(format!("{name}.crt")).exists() {
            files::create(dir, 0o700)?;
            folder
                .record
                .issue(signer, (dir, name), holder, vec![owner], true)
                .map_err(|error| error.to_string())?;
        }
        Ok::<_, String>(())
    };
    // If the folder had no members before, the cluster is new, and all users get new certificates.
    for user in &users {
        issue(&certs, user, Holder::Client(user), Owner::User(user.clone()), known[0].is_empty())?;
    }
    for host in &hosts {
        let names = Vec::from_iter([host.as_str()].into_iter().chain(LOOPBACK).map(str::to_owned));
        let is_new = reissued.contains(host) || !known.concat().contains(host);
        issue(&dir.join(host), "server", Holder::Server(&names), Owner::machine(host), is_new)?;
        issue(&dir.join(host), "peer", Holder::Peer(&names), Owner::machine(host), is_new)?;
    }
    // `machines` has only each machine's settings so far. `complete` adds its certificates, keys and
    // revocation lists.
    folder.complete(&mut machines)?;
    // The folder is new if it has no `cluster.env` yet.
    let is_new = !dir.join(files::SHARED).exists();
    folder.write(&machines)?;
    folder.write_client(&hosts)?;
    keep_out_of_git(dir)?;

    // `Steps` formats the instructions for the operator: how to create the cluster, or how to apply the
    // change.
    let steps = Steps { folder: &folder, lists: &lists, has_kubernetes: users.contains(KUBERNETES) };
    write(dir, "steps.txt", &steps.create(), PRIVATE)?;
    let next = if is_new { steps.create() } else { steps.change(&known, renews) };
    Ok(format!("{}{notes}\n{next}", steps.summary(is_new, &expiry(&certs))))
}

/// The hosts in the value of a flag.
fn listed(call: &Call, flag: &str) -> Result<Vec<String>, Failure> {
    hosts_in(&call.flags.words(flag))
}

fn hosts_in(words: &[String]) -> Result<Vec<String>, Failure> {
    parse_hosts(&words.join(",")).map_err(Failure::args)
}

/// Applies the hosts, `--standby`, `--remove` and `--promoted` to the folder's lists of machines. If hosts
/// are given, they must include all current members; otherwise machines that were meant as a second cluster
/// would join the first.
fn change_lists(call: &Call, folder: &mut Folder) -> Result<(), Failure> {
    let [mut members, mut standbys] = folder.lists()?;
    let dir = folder.dir.display();
    let given = hosts_in(&call.args)?;
    let added = listed(call, "standby")?;
    let removed = listed(call, "remove")?;
    // Parsing all hosts together rejects a host that is given in two roles.
    hosts_in(&[&given[..], &added, &removed].concat())?;
    if call.flags.is_set("promoted") {
        if standbys.is_empty() {
            return Err(Failure::args(format!("--promoted: the cluster folder {dir} lists no standbys")));
        }
        std::mem::swap(&mut members, &mut standbys);
    }
    let is_known = |host: &String| {
        members.contains(host)
            || standbys.contains(host)
            || folder.record.of(&Owner::machine(host)).next().is_some()
    };
    if let Some(host) = removed.iter().find(|host| !is_known(host)) {
        return Err(Failure::args(format!(
            "--remove: the cluster folder {dir} has never listed {host}. Check the address and --dir"
        )));
    }
    for (list, more) in [(&mut members, &given), (&mut standbys, &added)] {
        list.retain(|host| !removed.contains(host));
        list.extend(Vec::from_iter(more.iter().filter(|host| !list.contains(host)).cloned()));
    }
    if let Some(host) = members.iter().find(|host| standbys.contains(host)) {
        return Err(Failure::args(format!(
            "{host} cannot be both a member and a standby. To change its role, first remove it with \
             --remove. If the standbys were promoted, pass --promoted instead"
        )));
    } else if members.is_empty() && !removed.is_empty() {
        return Err(Failure::args("--remove would leave no member: keep at least one member"));
    } else if members.is_empty() {
        return Err(Failure::args(format!(
            "{dir} has no cluster yet. List the members, as in `cairn init 10.0.0.1 10.0.0.2 10.0.0.3`, or \
             pass an existing cluster folder in --dir"
        )));
    } else if let Some(missing) = members.iter().find(|host| !given.is_empty() && !given.contains(host)) {
        return Err(Failure::args(format!(
            "{dir} already describes a cluster with the member {missing}, which you have not listed.
To add machines, list all: {}
To remove or replace that member, add --remove {missing}.
To create a separate cluster, choose another --dir.",
            members.join(" ")
        )));
    }
    folder.shared.set(JOIN, &members.join(","));
    folder.shared.set(STANDBYS, &standbys.join(","));
    folder.history.removed.extend(removed);
    // A machine that is listed again no longer counts as removed.
    folder.history.forget(&[members, standbys].concat());
    Ok(())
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
    // `expiries` yields the expiry of the certificate and that of its CA.
    timespec::Time::local(files.expiries(0).iter().map(|expiry| expiry.time).min().unwrap_or_default()).date()
}
