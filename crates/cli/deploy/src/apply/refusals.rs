//! The conditions under which `apply` refuses to run. A refusal by [`check`] forbids all steps. After a
//! refusal by [`reach`], `apply` still performs the step that revokes users' certificates.

use std::collections::BTreeSet;

use super::facts::{
    Config, Data, Facts, Goal, Hosts, Machine, SECRET, Share, differing, is_majority, listed, secrets,
};
use super::fitness::unmounted;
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

/// The advice for a machine with the settings of another cluster whose creation has not finished.
const ABANDONED: &str = ". The creation of that cluster has not finished. To abandon it, run on that \
                         machine: sudo systemctl disable --now cairn && \
                         sudo mv -T --backup=numbered /etc/cairn /etc/cairn-old";

/// Checks each machine, and then the cluster. An error has a line for each refused machine, or one line for
/// the cluster.
pub(super) fn check(goal: &Goal, facts: &Facts) -> Result<(), String> {
    let lines = Vec::from_iter(goal.reached(facts).filter_map(|(host, config, machine)| {
        let result = ownership(goal, host, config, machine)
            .and_then(|()| settings(facts, host, config, machine))
            // `unfit` has the new machines that this run leaves out, so nothing is installed on them.
            .and_then(|()| if goal.unfit.contains_key(host) { Ok(()) } else { installation(goal, machine) })
            .and_then(|()| backups(goal, host, config, machine))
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

/// Refuses a machine of another cluster, and a machine with files or settings that this folder has not
/// written, so that no outside change is overwritten.
fn ownership(goal: &Goal, host: &str, config: &Config, machine: &Machine) -> Result<(), String> {
    let installed = &machine.config;
    // The machine was set up to create a cluster, but never got data.
    let is_abandoned = value(&installed.variables, STATE) == "new"
        && machine.data == Data::None
        && !machine.has_data_elsewhere;
    refuse_if!(
        !installed.token().is_empty() && installed.token() != config.token(),
        "belongs to another cluster: its ETCD_INITIAL_CLUSTER_TOKEN differs from that of this cluster \
         folder{}",
        if is_abandoned { ABANDONED } else { ". Check the machine's address, and --dir" }
    );
    refuse_if!(
        machine.is_in_use() && !goal.owns(machine),
        "runs a server or has data, but its /etc/cairn/cairn.env is not that of this cluster. If you need \
         neither the server nor the data, stop cairn.service there, and move the subdirectory `member` out \
         of the data directory"
    );
    // `ISSUED` names the files that come from the CAs. Its last two, from index 6, are the revocation lists
    // in the order of `tls`.
    for (at, (new, old)) in config.tls.iter().zip(&installed.tls).enumerate() {
        refuse_if!(
            new.revoked.as_ref().zip(old.revoked.as_ref()).is_some_and(|(new, old)| !old.is_subset(new)),
            "has revocations that this cluster folder lacks. Use the newest copy of the cluster folder, or \
             copy the revocation list /etc/cairn/{} from that machine into the folder's certs directory",
            ISSUED[6 + at]
        );
    }
    if goal.overwrite.contains(host) {
        return Ok(());
    }
    let is_written = |digest: &String| goal.history.written.get(host).is_some_and(|all| all.contains(digest));
    // Until all machines have matched the folder once, a certificate or key from one of the folder's CAs
    // counts as written by it. `ISSUED[2..6]` has the two files for clients, and then the two for peers.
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
            "has a different backup key in /etc/cairn/{name}, which existing backups need and which would be \
             overwritten. Give the new key another file name in the cluster folder"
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
        "was changed outside this cluster folder, and differs in {}. Use the newest copy of the cluster \
         folder, or make the same changes in the folder. To discard the machine's changes, pass --overwrite \
         {host}",
        listed(foreign)
    );
    Ok(())
}

/// Refuses to give a member with data a new backup location that is not mounted. For machines without data,
/// the module `fitness` checks the mount instead.
fn backups(goal: &Goal, host: &str, config: &Config, machine: &Machine) -> Result<(), String> {
    let is_new = value(&machine.environment(config), BACKUP_URL) != value(&machine.current(), BACKUP_URL);
    let is_member = machine.data != Data::None && !goal.standbys.contains(host);
    refuse_if!(is_new && is_member && machine.share == Share::Unmounted, "{}", unmounted(config));
    Ok(())
}

/// Refuses a server that runs outside of the service or has settings elsewhere. Also refuses new settings
/// that would force a new cluster, lose track of the data or the backup key, or stop all writes.
fn settings(facts: &Facts, host: &str, config: &Config, machine: &Machine) -> Result<(), String> {
    refuse_if!(
        machine.process.is_none() && facts.server(host).is_some(),
        "runs a server outside of cairn.service: port 2379 responds although the service is stopped. Stop \
         that server first"
    );
    // The service's environment with the folder's settings (`wanted`), and with the installed ones
    // (`current`).
    let wanted = machine.environment(config);
    let current = machine.current();
    refuse_if!(
        machine.has_flags || [&wanted, &current].iter().any(|one| !value(one, "ETCD_CONFIG_FILE").is_empty()),
        "has settings in the ExecStart of cairn.service or in an ETCD_CONFIG_FILE, which `cairn apply` does \
         not support. Move those settings to cluster.env, or manage the machines without `cairn apply`: see \
         docs/by-hand.md"
    );
    let forces =
        |variables: &Variables| value(variables, "ETCD_FORCE_NEW_CLUSTER").starts_with(['t', 'T', '1']);
    refuse_if!(
        forces(&wanted) || forces(&machine.config.variables),
        "would start with ETCD_FORCE_NEW_CLUSTER, which `cairn apply` does not allow. Delete that variable \
         from the cluster folder, and from /etc/cairn/cairn.env on the machine"
    );
    refuse_if!(
        machine.has_data_elsewhere,
        "has its data in another ETCD_DATA_DIR or ETCD_WAL_DIR than the cluster folder specifies. Correct \
         the cluster folder, or move the data yourself: stop the service, move the files, and set the new \
         path in /etc/cairn/cairn.env on the machine"
    );
    let name = "ETCD_INITIAL_ADVERTISE_PEER_URLS";
    refuse_if!(
        machine.data == Data::Member && value(&wanted, name) != value(&current, name),
        "would get another {name}, but `cairn apply` cannot change a member's peer URL. Undo that change in \
         the cluster folder, or replace the machine: see docs/change.md"
    );
    refuse_if!(
        value(&wanted, BACKUP_KEY).is_empty()
            && !matches!(value(&current, BACKUP_KEY).split(',').next(), Some("" | "none"))
            && !value(&wanted, BACKUP_URL).is_empty()
            && value(&wanted, BACKUP_URL) == value(&current, BACKUP_URL),
        "would lose {BACKUP_KEY}, without which it cannot add to the encrypted backups. Put that variable \
         back into the cluster folder, or set it to `none` to stop encrypting"
    );
    for (name, file) in named_files(&wanted).filter(|(_, file)| !ISSUED.contains(file)) {
        refuse_if!(
            !config.digests.contains_key(file) && !machine.config.digests.contains_key(file),
            "lacks the file /etc/cairn/{file}, which {name} refers to. Put {file} beside cluster.env in the \
             cluster folder"
        );
    }
    // One member with too small a quota stops all writes, so the new quota must cover the bytes in use. A
    // member that already exceeds its present quota counts as using exactly that quota, so that an unchanged
    // quota is not refused. `least` is the smallest use among the serving members.
    let least =
        facts.serving().map(|(_, server)| server.bytes_in_use.min(server.quota)).min().unwrap_or_default();
    refuse_if!(
        config.quota() < least,
        "would get an ETCD_QUOTA_BACKEND_BYTES below the {} in use, which would stop all writes. Set a \
         larger quota in the cluster folder",
        api::human_size(least)
    );
    Ok(())
}

/// Refuses a machine whose host is not its own address, or on which the needed package cannot be installed.
pub(super) fn installation(goal: &Goal, machine: &Machine) -> Result<(), String> {
    refuse_if!(
        machine.lacks_address,
        "is not an address of the machine that SSH reaches by that name. Give `cairn init` each machine's \
         own address, without NAT or an SSH alias"
    );
    // `accepts[0]` is true if an archive can be installed, and `accepts[1]` if a Debian package can.
    refuse_if!(
        !goal.packages.is_empty() && machine.accepts == [false; 2],
        "runs {}, which no package replaces. Upgrade that file yourself, and leave out --package. Or let \
         cairn.service start /usr/local/bin/cairn, where the archive installs the binary",
        machine.command
    );
    refuse_if!(
        (machine.binary.is_none() || !goal.packages.is_empty()) && goal.package_for(machine).is_none(),
        "needs Cairn's {} for {}. Pass that file with --package",
        if machine.accepts[1] { "Debian package" } else { "archive" },
        machine.architecture
    );
    Ok(())
}

/// Refuses certificates and cluster secrets with which two machines would reject each other at some step of
/// the change.
fn trust(config: &Config, machine: &Machine) -> Result<(), String> {
    refuse_if!(
        config.tls.iter().any(|tls| tls.issuer.is_none() || tls.has_expired),
        "has no valid certificates in the cluster folder: they are missing, expired or signed by another CA. \
         Run `cairn init` to issue new certificates"
    );
    refuse_if!(
        machine.has_late_clock && !config.new_certificates(&machine.config).is_empty(),
        "has a clock that is more than an hour behind the local clock, so it would reject new certificates. \
         Correct the clock first"
    );
    if machine.process.is_none() {
        return Ok(());
    }
    let [old, new] = old_and_new_secrets(config, machine);
    refuse_if!(
        !old.is_empty() && !new.is_empty() && old.is_disjoint(&new),
        "would share no ETCD_CLUSTER_SECRET with the other machines. Rotate the secret in two steps: set it \
         to NEW,OLD in cluster.env and run `cairn apply`, then set it to NEW and run `cairn apply` again"
    );
    for (new, old) in config.tls.iter().zip(&machine.config.tls).filter(|(_, old)| old.issuer.is_some()) {
        refuse_if!(
            [(new, old), (old, new)]
                .iter()
                .any(|(one, other)| one.issuer.iter().any(|ca| !other.cas.contains(ca))),
            "and the other machines would not trust each other's certificates during the change. Replace the \
             CAs in three rounds: see docs/revoke.md"
        );
    }
    Ok(())
}

fn old_and_new_secrets(config: &Config, machine: &Machine) -> [BTreeSet<String>; 2] {
    [machine.current(), machine.environment(config)]
        .map(|all| secrets(value(&all, SECRET)).map(str::to_owned).collect())
}

/// Whether a running machine would get other cluster secrets, other CAs, or a certificate from another CA.
fn is_rotating(config: &Config, machine: &Machine) -> bool {
    let [old, new] = old_and_new_secrets(config, machine);
    let mut pairs = config.tls.iter().zip(&machine.config.tls).filter(|(_, old)| old.issuer.is_some());
    machine.process.is_some()
        && (old != new || pairs.any(|(new, old)| new.cas != old.cas || new.issuer != old.issuer))
}

/// Refuses to run unless there is only one cluster, it is not fenced by a promotion, and the folder describes
/// its members.
fn cluster(goal: &Goal, facts: &Facts) -> Result<(), String> {
    for (host, server) in facts.serving() {
        for (other, second) in facts.serving() {
            refuse_if!(
                server.cluster != second.cluster || !server.members.contains_key(other),
                "{host} and {other} serve as two separate clusters. Decide which cluster has the data to \
                 keep, and stop the members of the other"
            );
        }
        refuse_if!(
            server.is_fenced,
            "a promotion has fenced the cluster, which therefore rejects writes. Finish the promotion with \
             `cairn replica promote`, or cancel it with `cairn replica promote --revert`. After a \
             failover, follow 'Recover from a lost region' in docs/replicas.md"
        );
        for member in server.members.keys() {
            refuse_if!(
                !goal.configs.contains_key(member)
                    && !goal.revoked.contains(member)
                    && !goal.history.removed.contains(member),
                "{member} is a member that this cluster folder does not list. Use the newest copy of the \
                 cluster folder, or add {member} to the hosts of `cairn init`. To remove the member, then \
                 run `cairn init --remove {member}`"
            );
        }
    }
    for host in &goal.standbys {
        let has_members_data = facts.machine(host).is_some_and(|machine| machine.data == Data::Member);
        refuse_if!(
            facts.quorum().map_or(has_members_data, |quorum| quorum.members.contains_key(host)),
            "{host} is a member, but the cluster folder lists it as a standby. If the standbys were \
             promoted, run `cairn init --promoted` once, which swaps the members and the standbys in the \
             folder"
        );
    }
    Ok(())
}

/// Refuses to run unless SSH reaches a majority of the voters, and the change is safe without the unreachable
/// machines. An error also gives the reason why each of those is unreachable.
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

/// The checks of [`reach`] that protect the quorum.
fn quorum(goal: &Goal, facts: &Facts) -> Result<(), String> {
    let unknown = listed(goal.configs.keys().filter(|host| facts.machine(host).is_none()));
    refuse_if!(
        !unknown.is_empty() && goal.reached(facts).any(|(_, config, machine)| is_rotating(config, machine)),
        "changing the CAs or the cluster secret needs all machines, but SSH does not reach {unknown}. \
         Restore SSH access, and run the same command again"
    );
    // Without a quorum that reports the voters, they are guessed from the folder's lists.
    let guessed =
        || Hosts::from_iter(goal.members().chain(goal.revoked.difference(&goal.history.removed)).cloned());
    let voters = facts.quorum().map_or_else(|| &guessed() - &goal.standbys, |quorum| quorum.voters.clone());
    // These machines have a certificate that the new revocation lists revoke, and this run cannot give them a
    // new one.
    let cut_off = goal.cut_off(facts);
    let waiting = listed(cut_off.iter().filter(|host| goal.configs.contains_key(*host)));
    refuse_if!(
        !waiting.is_empty(),
        "{waiting} must get new certificates before the old certificates are revoked, but `cairn apply` \
         cannot install files there. Fix the error below, and run the same command again"
    );
    // Without a quorum, a stopped machine that SSH reaches counts as running, because the run will start it.
    let runs = |host: &String| {
        facts.server(host).is_some() || facts.quorum().is_none() && facts.machine(host).is_some()
    };
    refuse_if!(
        !cut_off.is_disjoint(&voters)
            && !facts.could_elect(&voters, |host| runs(host) && !cut_off.contains(host)),
        "revoking {} would cost the quorum. First start the other members, and check that they are \
         connected. Alternatively, give a revoked member new certificates with `cairn init --reissue`, or \
         remove it with `cairn member remove`",
        listed(cut_off.intersection(&voters))
    );
    refuse_if!(
        !is_majority(&voters, |host| facts.machine(host).is_some()),
        "SSH reaches no majority of the members {}. Restore SSH access. If most members are permanently \
         lost, see docs/recover.md",
        listed(&voters)
    );
    Ok(())
}

/// Allows the creation of an empty cluster only if `--create` is given and all machines prove that no cluster
/// has run before.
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
        "this cluster has run before, but no reachable machine has data. Mount the data disks, or restore a \
         backup: see docs/recover.md. To create an empty cluster instead, delete {STATE} from cluster.env, \
         and pass --create"
    );
    refuse_if!(
        !unknown.is_empty(),
        "no reachable machine has data, but {unknown} could not be checked, so no cluster is created. \
         Restore SSH access. If you mistyped an address of a new cluster, run `cairn init` again with a new \
         --dir"
    );
    refuse_if!(!goal.creates, "no machine has data. To create a new cluster, pass --create");
    for (host, config, machine) in goal.reached(facts).filter(|(host, ..)| !goal.standbys.contains(*host)) {
        refuse_if!(
            value(&machine.config.variables, STATE) == "existing" && !goal.overwrite.contains(host),
            "{host} has the settings of a cluster that has run before, but no data. Mount the data disks. To \
             create an empty cluster instead, list all members in --overwrite"
        );
        let url = value(&config.variables, BACKUP_URL);
        refuse_if!(
            machine.share == Share::HasBackups,
            "{url} has backups, but a new cluster needs an empty backup location. Restore the backups (see \
             docs/recover.md), or choose another location with `cairn init --backup-url`"
        );
    }
    Ok(())
}
