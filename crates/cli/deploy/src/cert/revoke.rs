//! `cairn cert revoke` and `cairn cert list`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ctl::{Call, Command, Failure, Run};
use go_compat::flags::{Flag, Kind, flag, switch, text};
use tls::Holder;

use super::record::{Entry, Owner, Record};
use crate::files::{cluster_of, machines, read};
use crate::folder::SETTINGS;
use crate::folder::texts::{LISTS, apply_command};
use crate::{env_file, quoted};

const DIR: Flag =
    text("dir", "directory of the CAs, or the cluster folder; by default certs or cairn-cluster");

pub(super) const LIST: Command = Command {
    usage: "list",
    short: "Lists the certificates that the CAs have issued",
    flags: &[DIR],
    run: Some(Run::Files(list)),
    ..Command::NONE
};

pub(super) const REVOKE: Command = Command {
    usage: "revoke <user or machine>",
    short: "Revokes all certificates of a user or machine",
    long: "Revokes all certificates of a user or machine.

The command writes the revocation lists, and contacts no machine: `cairn apply`
installs the lists. Certificates issued later for the same name are valid. If
you revoke root, the command issues a new certificate for root at once.",
    example: "  cairn cert revoke shop\n  cairn cert revoke 10.0.0.3",
    flags: &[
        flag("days", Kind::Uint, "730", "lifetime of root's new certificate"),
        DIR,
        switch("dry-run", "only print the certificates that would be revoked; a revocation cannot be undone"),
        text("only", "revoke only the user or only the machine, if both have this name: user or machine"),
    ],
    run: Some(Run::Files(revoke)),
    ..Command::NONE
};

fn list(call: &Call) -> Result<String, Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("cert list takes no arguments"));
    }
    let certs = find_certs(call)?;
    let record = Record::open(&certs, &machines(&certs))?;
    Ok(table(&record, record.all()) + record.incomplete_warning().unwrap_or_default())
}

fn revoke(call: &Call) -> Result<String, Failure> {
    let [name] = &call.args[..] else {
        return Err(Failure::args("cert revoke requires exactly one argument: the user or machine"));
    };
    let certs = find_certs(call)?;
    // The signer is needed only for root's new certificate. It is created first, so that an invalid `--days`
    // changes nothing.
    let signer = super::signer(call, &certs)?;
    // If the CAs belong to a cluster folder, `machines` has that folder's subdirectory for each machine.
    let machines = machines(&certs);
    let mut record = Record::open(&certs, &machines)?;
    let owner = find_owner(&record, name, call.flags.text("only"))?;
    if call.flags.is_set("dry-run") {
        let table = table(&record, &Vec::from_iter(record.of(&owner).cloned()));
        return Ok(table + record.incomplete_warning().unwrap_or_default() + "Nothing was changed.\n");
    }
    let revoked = record.revoke(&owner);
    record.write_lists(&machines)?;

    let dir = quoted(&certs.to_string_lossy());
    let mut text = table(&record, &revoked) + record.incomplete_warning().unwrap_or_default();
    for other in
        BTreeSet::from_iter(revoked.iter().flat_map(|entry| &entry.owners).filter(|one| **one != owner))
    {
        text += &format!(
            "{} shares a revoked certificate: issue it a new certificate before you install the revocation \
             lists.\n",
            other.name()
        );
    }
    text += &match owner {
        // `cairn apply` needs a valid certificate for root to install the revocation lists.
        Owner::User(_) if name == "root" => {
            let issued = record.issue(signer, (&certs, name), Holder::Client(name), vec![owner], true);
            issued.map_err(|error| error.to_string())?;
            format!("Issued a new {dir}/root.crt with its key, which works at once.\n")
        }
        Owner::User(_) => {
            format!("For a new certificate, run: cairn cert client {} --dir {dir}\n", quoted(name))
        }
        Owner::Machine(_) => {
            "A lost machine also has the data and the cluster secret. Replace the secret too: see \
             docs/revoke.md.\n"
                .to_owned()
        }
    };
    let steps = match cluster_of(&certs) {
        Some(cluster) => steps(&cluster, &machines)?,
        None => {
            let flag = |entry: &Entry| {
                format!(
                    "--{}-crl-file {dir}/{}.crl",
                    if entry.ca == "ca" { "client" } else { "peer" },
                    entry.ca
                )
            };
            let flags = Vec::from_iter(BTreeSet::from_iter(revoked.iter().map(flag))).join(" ");
            format!(
                "Start the servers with these flags. A running server reloads the lists when they \
                 change:\n{flags}\n"
            )
        }
    };
    Ok(format!(
        "{text}\nThe revocation takes effect on each server once that server has the new revocation \
         lists.\n{steps}"
    ))
}

/// The instructions for installing the revocation lists on the machines of the cluster folder `dir`.
fn steps(dir: &Path, machines: &[PathBuf]) -> Result<String, String> {
    let apply = apply_command(dir);
    let dir = quoted(&dir.to_string_lossy());
    let mut text = String::new();
    for machine in machines {
        let variables = env_file::variables(&read(&machine.join(SETTINGS))?);
        // `LISTS` has the names of the settings that point to the revocation lists, each with the path at
        // which `apply` installs the list. A machine whose setting has another path would not read the new
        // list.
        for (name, path) in
            LISTS.into_iter().filter(|(name, path)| variables.get(*name).is_some_and(|own| own != path))
        {
            text = format!(
                "The machines do NOT use the new lists until you delete your own {name} from {dir}/cluster.env and each cairn.env.
To keep the entries of your own revocation list, copy it over {}.\n",
                path.replace("/etc/cairn", &format!("{dir}/certs"))
            );
        }
    }
    Ok(format!(
        "{text}Install the lists. Running machines close the revoked connections within ten seconds:
    {apply}
Also copy {dir}/certs/*.crl to every proxy, and to replicas that the cluster folder does not list.\n"
    ))
}

/// Finds the directory of the CAs. Without `--dir`, exactly one of the two usual directories must have a CA.
fn find_certs(call: &Call) -> Result<PathBuf, Failure> {
    let dir = Path::new(call.flags.text("dir"));
    let mut places = match call.flags.is_given("dir") {
        true => vec![dir.to_owned(), dir.join("certs")],
        false => vec!["cairn-cluster/certs".into(), "certs".into()],
    };
    let [one, other] = [0, 1].map(|at| places[at].display().to_string());
    places.retain(|place| ["ca.key", "peer-ca.key"].iter().any(|key| place.join(key).exists()));
    places.dedup_by_key(|place| place.canonicalize().ok());
    match &places[..] {
        [] => Err(Failure::args(format!(
            "neither {one} nor {other} has a CA: pass the CA's directory or the cluster folder in --dir"
        ))),
        [_, _] if !call.flags.is_given("dir") => {
            Err(Failure::args(format!("both {one} and {other} have a CA: choose one with --dir")))
        }
        [place, ..] => Ok(place.clone()),
    }
}

fn find_owner(record: &Record, name: &str, only: &str) -> Result<Owner, Failure> {
    let user = Owner::User(name.to_owned());
    let machine = Owner::machine(name);
    let mut owners = match only {
        "" => vec![user, machine],
        "user" => vec![user],
        "machine" => vec![machine],
        _ => return Err(Failure::args("--only must be user or machine")),
    };
    owners.retain(|owner| record.of(owner).next().is_some());
    match &owners[..] {
        [owner] => Ok(owner.clone()),
        [] => {
            let incomplete_warning = record.incomplete_warning().unwrap_or_default();
            let text = format!(
                "no certificate of {name:?} is recorded: `cairn cert list` shows the names\n{incomplete_warning}"
            );
            Err(text.trim_end().to_owned().into())
        }
        _ => Err(Failure::args(format!(
            "{name:?} is both a user and a machine: pass --only user or --only machine"
        ))),
    }
}

fn table(record: &Record, entries: &[Entry]) -> String {
    let row = |entry: &Entry| {
        let kind = match entry.owners.first() {
            Some(Owner::User(_)) => "client",
            _ if entry.ca == "ca" => "server",
            _ => "peer",
        };
        let names =
            Vec::from_iter(entry.owners.iter().map(Owner::name)).join(",").replace(char::is_control, "?");
        let expires = timespec::Time::local(entry.expires).date();
        vec![names, kind.to_owned(), record.state(entry).to_owned(), expires, entry.serial.clone()]
    };
    let mut rows = Vec::from_iter(entries.iter().map(row));
    rows.sort_by(|one, other| one[..2].cmp(&other[..2]));
    ctl::table(&["name", "kind", "state", "expires", "serial"], &rows)
}
