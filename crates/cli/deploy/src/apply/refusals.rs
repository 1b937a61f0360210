//! The facts with which `apply` takes no step, or only the one that revokes a user.

use std::collections::BTreeSet;

use super::facts::{
    Config, Data, Facts, Goal, Hosts, Machine, SECRET, Share, differing, is_majority, listed, secrets,
};
use crate::env_file::{Variables, value};
use crate::files::ISSUED;
use crate::folder::named_files;
use crate::folder::texts::{BACKUP_KEY, BACKUP_URL, STATE};

/// Returns an error with this message if the condition holds.
macro_rules! refuse_if {
    ($condition:expr, $($message:tt)+) => {
        if $condition {
            return Err(format!($($message)+));
        }
    };
}

const ABANDONED: &str = ". The creation of that cluster has not finished. To give it up, run there: \
                         sudo systemctl disable --now cairn && sudo mv -T --backup=numbered /etc/cairn /etc/cairn-old";

/// An error has a line for each machine, or one for the cluster.
pub(super) fn check(goal: &Goal, facts: &Facts) -> Result<(), String> {
    let lines = Vec::from_iter(goal.reached(facts).filter_map(|(host, config, machine)| {
        let result = ownership(goal, host, config, machine)
            .and_then(|()| settings(facts, host, config, machine))
            .and_then(|()| if goal.unfit.contains_key(host) { Ok(()) } else { installation(goal, machine) })
            .and_then(|()| trust(config, machine));
        result.err().map(|why| format!("{host} {why}"))
    }));
    refuse_if!(!lines.is_empty(), "{}", lines.join("\n"));
    cluster(goal, facts)
}

/// Whether no machine shows a sign of the cluster.
pub(super) fn is_empty(goal: &Goal, facts: &Facts) -> bool {
    facts.servers.values().all(Result::is_err)
        && !facts.machines.values().flatten().any(|machine| goal.owns(machine) && machine.data != Data::None)
}

/// Only what this folder has written is overwritten.
fn ownership(goal: &Goal, host: &str, config: &Config, machine: &Machine) -> Result<(), String> {
    let installed = &machine.config;
    let is_abandoned = value(&installed.variables, STATE) == "new"
        && machine.data == Data::None
        && !machine.has_data_elsewhere;
    refuse_if!(
        !installed.token().is_empty() && installed.token() != config.token(),
        "belongs to another cluster: its ETCD_INITIAL_CLUSTER_TOKEN is not that of this folder{}",
        if is_abandoned { ABANDONED } else { "" }
    );
    refuse_if!(
        machine.is_in_use() && !goal.owns(machine),
        "runs a server or has data, without this cluster's settings. If you need neither, stop the service, and move `member` out of its data directory"
    );
    for (at, (new, old)) in config.tls.iter().zip(&installed.tls).enumerate() {
        refuse_if!(
            new.revoked.as_ref().zip(old.revoked.as_ref()).is_some_and(|(new, old)| !old.is_subset(new)),
            "has revocations that this folder lacks. Use the newest copy of the folder, or copy its /etc/cairn/{} into certs",
            ISSUED[6 + at]
        );
    }
    if goal.overwrite.contains(host) {
        return Ok(());
    }
    let is_written = |digest: &String| goal.history.written.get(host).is_some_and(|all| all.contains(digest));
    let is_adopted = |name: &str| {
        let is_ours =
            |at: usize| installed.tls[at].issuer.as_ref().is_some_and(|ca| config.tls[at].cas.contains(ca));
        !goal.history.is_complete
            && ISSUED[2..6].iter().position(|one| *one == name).is_some_and(|at| is_ours(at / 2))
    };
    let mut foreign = BTreeSet::new();
    for (name, digest) in
        config.new_files(installed).filter_map(|name| Some((name, installed.digests.get(name)?)))
    {
        refuse_if!(
            named_files(&installed.variables).any(|named| named == (BACKUP_KEY, name))
                && !config.digests.values().any(|one| one == digest),
            "has another {name}, which its backups need. Give the new key another name"
        );
        foreign.extend((!is_written(digest) && !is_adopted(name)).then_some(name));
    }
    if !installed.variables.is_empty() && !is_written(&machine.settings) {
        foreign.extend(
            differing(&installed.variables, &config.variables).into_iter().filter(|name| *name != STATE),
        );
    }
    refuse_if!(
        !foreign.is_empty(),
        "has files that this folder has not written, and differs in {}. Use the newest copy of the folder, or add the machine's \
         changes to it. To discard them, pass --overwrite {host}",
        listed(foreign)
    );
    Ok(())
}

/// The service is what runs, and its new settings neither force a cluster, nor lose sight of the data, nor stop the writes.
fn settings(facts: &Facts, host: &str, config: &Config, machine: &Machine) -> Result<(), String> {
    refuse_if!(
        machine.process.is_none() && facts.server(host).is_some(),
        "runs a server outside of cairn.service"
    );
    let (wanted, current) = (machine.environment(config), machine.current());
    refuse_if!(
        machine.has_flags || [&wanted, &current].iter().any(|one| !value(one, "ETCD_CONFIG_FILE").is_empty()),
        "has settings in its unit's ExecStart or in a configuration file. Move them to cluster.env, or copy the files by hand"
    );
    let forces =
        |variables: &Variables| value(variables, "ETCD_FORCE_NEW_CLUSTER").starts_with(['t', 'T', '1']);
    refuse_if!(
        forces(&wanted) || forces(&machine.config.variables),
        "would start with ETCD_FORCE_NEW_CLUSTER. Delete it from the folder and from /etc/cairn/cairn.env"
    );
    refuse_if!(
        machine.has_data_elsewhere,
        "has its data in another ETCD_DATA_DIR or ETCD_WAL_DIR. To move it, stop the service, move the files, and change \
         /etc/cairn/cairn.env too"
    );
    let name = "ETCD_INITIAL_ADVERTISE_PEER_URLS";
    refuse_if!(
        machine.data == Data::Member && value(&wanted, name) != value(&current, name),
        "would get another {name}, but a member keeps its address. Replace the machine instead"
    );
    for (name, file) in named_files(&wanted).filter(|(_, file)| !ISSUED.contains(file)) {
        refuse_if!(
            !config.digests.contains_key(file) && !machine.config.digests.contains_key(file),
            "lacks the {file} that {name} names: put it beside cluster.env"
        );
    }
    // One member with too small a quota stops all writes.
    let least =
        facts.serving().map(|(_, server)| server.bytes_in_use.min(server.quota)).min().unwrap_or_default();
    refuse_if!(
        config.quota() < least,
        "would get an ETCD_QUOTA_BACKEND_BYTES below the {} in use",
        api::human_size(least)
    );
    Ok(())
}

pub(super) fn installation(goal: &Goal, machine: &Machine) -> Result<(), String> {
    refuse_if!(machine.lacks_address, "is not an address of the machine that SSH reaches by that name");
    refuse_if!(
        (machine.binary.is_none() || !goal.packages.is_empty()) && goal.package_for(machine).is_none(),
        "needs Cairn's {} for {} in --package",
        if machine.accepts[1] { "Debian package" } else { "archive" },
        machine.architecture
    );
    Ok(())
}

/// Any two machines accept each other at every step.
fn trust(config: &Config, machine: &Machine) -> Result<(), String> {
    refuse_if!(
        config.tls.iter().any(|tls| tls.issuer.is_none() || tls.has_expired),
        "has no valid certificates in the folder: run `cairn init`"
    );
    refuse_if!(
        machine.has_late_clock && !config.new_certificates(&machine.config).is_empty(),
        "has a clock that is more than an hour behind this one, so it would reject new certificates"
    );
    if machine.process.is_none() {
        return Ok(());
    }
    let [old, new] = old_and_new_secrets(config, machine);
    refuse_if!(
        !old.is_empty() && !new.is_empty() && old.is_disjoint(&new),
        "would share no ETCD_CLUSTER_SECRET with the others. Apply NEW,OLD first, and then NEW"
    );
    for (new, old) in config.tls.iter().zip(&machine.config.tls).filter(|(_, old)| old.issuer.is_some()) {
        refuse_if!(
            [(new, old), (old, new)]
                .iter()
                .any(|(one, other)| one.issuer.iter().any(|ca| !other.cas.contains(ca))),
            "and the other machines would not trust each other. Replace the CAs in three rounds: see docs/revoke.md"
        );
    }
    Ok(())
}

fn old_and_new_secrets(config: &Config, machine: &Machine) -> [BTreeSet<String>; 2] {
    [machine.current(), machine.environment(config)]
        .map(|all| secrets(value(&all, SECRET)).map(str::to_owned).collect())
}

fn is_rotating(config: &Config, machine: &Machine) -> bool {
    let [old, new] = old_and_new_secrets(config, machine);
    let mut pairs = config.tls.iter().zip(&machine.config.tls).filter(|(_, old)| old.issuer.is_some());
    machine.process.is_some()
        && (old != new || pairs.any(|(new, old)| new.cas != old.cas || new.issuer != old.issuer))
}

/// There is one cluster, and the folder describes it.
fn cluster(goal: &Goal, facts: &Facts) -> Result<(), String> {
    for (host, server) in facts.serving() {
        for (other, second) in facts.serving() {
            refuse_if!(
                server.cluster != second.cluster || !server.members.contains_key(other),
                "{host} and {other} serve as two clusters. Stop the one that you do not need"
            );
        }
        refuse_if!(
            server.is_fenced,
            "a promotion has fenced the cluster. Finish it, or run `cairn replica promote --revert`"
        );
        for member in server.members.keys() {
            refuse_if!(
                !goal.configs.contains_key(member)
                    && !goal.revoked.contains(member)
                    && !goal.history.removed.contains(member),
                "{member} is a member that this folder does not list. Use the newest copy of the folder, or pass it to `cairn init` \
                 as a host or in --remove"
            );
        }
    }
    for host in &goal.standbys {
        let has_members_data = facts.machine(host).is_some_and(|machine| machine.data == Data::Member);
        refuse_if!(
            facts.quorum().map_or(has_members_data, |quorum| quorum.members.contains_key(host)),
            "{host} is a member, and the folder lists it as a standby. After a promotion, run `cairn init --promoted` once"
        );
    }
    Ok(())
}

/// This run has locked a majority, and can do without the machines that it cannot change. An error gives the reason of each.
pub(super) fn reach(goal: &Goal, facts: &Facts) -> Result<(), String> {
    let creates =
        || if is_empty(goal, facts) && !goal.is_files_only { creation(goal, facts) } else { Ok(()) };
    quorum(goal, facts).and_then(|()| creates()).map_err(|mut text| {
        for (host, why) in
            facts.machines.iter().filter_map(|(host, machine)| Some((host, machine.as_ref().err()?)))
        {
            text += &format!("\n{host}: {why}");
        }
        text
    })
}

fn quorum(goal: &Goal, facts: &Facts) -> Result<(), String> {
    let unknown = listed(goal.configs.keys().filter(|host| facts.machine(host).is_none()));
    refuse_if!(
        !unknown.is_empty() && goal.reached(facts).any(|(_, config, machine)| is_rotating(config, machine)),
        "the machines get other CAs or secrets only once SSH reaches {unknown}"
    );
    let guessed =
        || Hosts::from_iter(goal.members().chain(goal.revoked.difference(&goal.history.removed)).cloned());
    let voters = facts.quorum().map_or_else(|| &guessed() - &goal.standbys, |quorum| quorum.voters.clone());
    let cut_off = goal.cut_off(facts);
    let waiting = listed(cut_off.iter().filter(|host| goal.configs.contains_key(*host)));
    refuse_if!(
        !waiting.is_empty(),
        "{waiting} must get new certificates before the old ones are revoked, but that fails there"
    );
    let runs = |host: &String| {
        facts.server(host).is_some() || facts.quorum().is_none() && facts.machine(host).is_some()
    };
    refuse_if!(
        !cut_off.is_disjoint(&voters)
            && !facts.could_elect(&voters, |host| runs(host) && !cut_off.contains(host)),
        "revoking {} would cost the quorum. First start and connect the other members, or use `cairn init --reissue` or `cairn member remove`",
        listed(cut_off.intersection(&voters))
    );
    refuse_if!(
        !is_majority(&voters, |host| facts.machine(host).is_some()),
        "SSH reaches no majority of {}. If most are lost for good, see docs/recover.md",
        listed(&voters)
    );
    Ok(())
}

/// An empty cluster needs proof that there was none.
fn creation(goal: &Goal, facts: &Facts) -> Result<(), String> {
    let unknown = listed(
        goal.configs
            .keys()
            .chain(goal.history.removed.difference(&goal.history.absent))
            .chain(&goal.revoked)
            .filter(|host| facts.machine(host).is_none()),
    );
    refuse_if!(
        goal.exists,
        "this cluster has run, but no machine that responds has data. Mount their disks, or see docs/recover.md. To begin empty, \
         delete {STATE} from cluster.env"
    );
    refuse_if!(
        !unknown.is_empty(),
        "no machine that responds has data, but {unknown} may have. For a mistyped address of a new cluster, begin with a new folder"
    );
    refuse_if!(!goal.creates, "no machine has data. For a new cluster, pass --create");
    for (host, config, machine) in goal.reached(facts).filter(|(host, ..)| !goal.standbys.contains(*host)) {
        refuse_if!(
            value(&machine.config.variables, STATE) == "existing" && !goal.overwrite.contains(host),
            "{host} has the settings of a cluster that has run. To begin empty, name its members in --overwrite"
        );
        let url = value(&config.variables, BACKUP_URL);
        refuse_if!(
            machine.share == Share::HasBackups,
            "{url} has backups. Restore them, or choose another --backup-url"
        );
    }
    Ok(())
}
