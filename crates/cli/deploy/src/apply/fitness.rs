//! Checks whether the machines that a run creates or adds can work. A machine that cannot is *unfit*. That is
//! decided once, before the first change.
//!
//! An unfit machine makes the whole run fail, unless the run also has *urgent* steps: those that revoke or
//! renew certificates, remove machines, or recover lost members. In that case the run continues, and leaves
//! out only the new machines.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use settings::config::url::Url;

use super::facts::{Config, Data, Facts, Goal, Machine, Share, listed};
use super::plan::{Action, Plan, Step, plan};
use super::refusals::{installation, is_empty};
use crate::env_file::value;
use crate::folder::texts::BACKUP_URL;

const LISTENERS: [&str; 4] = [
    "ETCD_LISTEN_CLIENT_URLS",
    "ETCD_LISTEN_CLIENT_HTTP_URLS",
    "ETCD_LISTEN_PEER_URLS",
    "ETCD_LISTEN_METRICS_URLS",
];

/// The first version of systemd with all options and outputs that the steps on a machine use.
const OLDEST_SYSTEMD: u32 = 239;

/// Returns the goal with its unfit machines filled in, from which the run plans again after each step, and
/// the plan for the operator to approve.
pub(super) fn first_plan(goal: &Goal, facts: &Facts) -> Result<(Goal, Plan), String> {
    let new_machines = Vec::from_iter(
        goal.reached(facts).filter(|(.., machine)| machine.data == Data::None && !goal.is_files_only),
    );
    let mut unfit = BTreeMap::new();
    for (host, config, machine) in &new_machines {
        let reasons = reasons(goal, facts, host, config, machine);
        unfit.extend((!reasons.is_empty()).then(|| ((*host).clone(), reasons.join(&format!("\n{host} ")))));
    }
    let refusal = Vec::from_iter(unfit.iter().map(|(host, why)| format!("{host} {why}"))).join("\n");
    // One unfit machine holds back all other new machines, except those that replace a lost member.
    if !unfit.is_empty() {
        let why = format!(
            "is not added until the problems of these other new machines are fixed: {}",
            listed(unfit.keys())
        );
        for (host, ..) in
            new_machines.iter().filter(|(host, _, machine)| !is_recovery(goal, facts, host, machine))
        {
            unfit.entry((*host).clone()).or_insert(why.clone());
        }
    }
    let goal = Goal { unfit, ..goal.clone() };
    let plan = plan(&goal, facts)?;
    // A member's restart is urgent, because it may install new CAs or secrets. A standby's restart does not
    // count as urgent: standbys restart whenever the list of members changes, so merely adding the unfit
    // machine would cause one.
    let is_urgent = |step: &Step| match step.action {
        Action::Restart => step.hosts.is_disjoint(&goal.standbys),
        action => !matches!(action, Action::Files | Action::Snapshot | Action::Upgrade),
    };
    // `is_empty` means that the cluster does not exist yet. A cluster is never created without all its
    // machines.
    if !refusal.is_empty() && (is_empty(&goal, facts) || !plan.steps.iter().any(is_urgent)) {
        let others =
            plan.left_out.iter().filter(|(host, _)| !goal.unfit.contains_key(*host)).map(|(_, why)| why);
        return Err(others.fold(refusal, |text, why| text + "\n" + why));
    }
    Ok((goal, plan))
}

/// Returns all reasons why a new machine cannot work. Each continues a sentence that begins with the host.
fn reasons(goal: &Goal, facts: &Facts, host: &str, config: &Config, machine: &Machine) -> Vec<String> {
    // `installation` fails if the host is not the machine's own address, or if the package of Cairn cannot be
    // installed on the machine.
    let mut reasons = Vec::from_iter(installation(goal, machine).err());
    if let Some(version) = machine.systemd.filter(|version| *version < OLDEST_SYSTEMD) {
        reasons.push(format!(
            "has systemd {version}, but `cairn apply` needs {OLDEST_SYSTEMD} or newer. Install Cairn there as \
             docs/by-hand.md describes"
        ));
    }
    let variables = machine.environment(config);
    let urls = LISTENERS.iter().flat_map(|name| value(&variables, name).split(',')).flat_map(Url::parse);
    let urls = Vec::from_iter(urls);
    let taken = machine.preflight.listeners.iter().filter(|other| {
        // If the service is already running, and waits for its cluster, then the listeners are its own.
        machine.process.is_none()
            && urls.iter().any(|url| url.port == other.port() && overlap(&url.host, other.ip()))
    });
    if let taken @ [_, ..] = &Vec::from_iter(taken)[..] {
        reasons.push(format!(
            "has another program that listens on {}. Stop that program. To migrate a running etcd instead, \
             see docs/migrate-from-etcd.md",
            listed(taken)
        ));
    }

    // The new machine must resolve its own name and those of the members. If it is to be a member, the
    // existing members must resolve its name too.
    let is_member = |name: &str| !goal.standbys.contains(name) && facts.machine(name).is_some();
    let names = listed(machine.preflight.unresolved.iter().filter(|name| *name == host || is_member(name)));
    let others = goal.reached(facts).filter(|(other, _, machine)| {
        is_member(host)
            && is_member(other)
            && machine.data != Data::None
            && machine.preflight.unresolved.contains(host)
    });
    let others = listed(others.map(|(other, ..)| other));
    let advice = "Give `cairn init` IP addresses, or DNS names that all machines can resolve; an SSH alias is not \
         enough";
    if !names.is_empty() {
        reasons.push(format!("cannot resolve {names}. {advice}"));
    } else if !others.is_empty() {
        reasons.push(format!("cannot be resolved on {others}. {advice}"));
    }

    reasons.extend(
        machine
            .preflight
            .unusable_dirs
            .iter()
            .map(|(dir, why)| format!("cannot keep its data in {dir}: {why}")),
    );
    // A missing share is tolerated in a recovery: the member serves without backups, and restoring the
    // cluster matters more.
    if machine.share == Share::Unmounted && is_member(host) && !is_recovery(goal, facts, host, machine) {
        reasons.push(unmounted(config));
    }
    reasons
}

/// Whether a listener at `other` keeps a server from binding the same port at `host`. If `host` is a
/// wildcard, it conflicts with every listener. A listener at `::` conflicts with every `host`, and a listener
/// at `0.0.0.0` with every `host` except an IPv6 address.
fn overlap(host: &str, other: IpAddr) -> bool {
    match if host == "localhost" { Ok(Ipv4Addr::LOCALHOST.into()) } else { host.parse::<IpAddr>() } {
        Ok(own) => {
            own == other
                || own.is_unspecified()
                || other.is_unspecified() && (own.is_ipv4() || other.is_ipv6())
        }
        Err(_) => other.is_unspecified(),
    }
}

/// Whether an empty machine replaces a lost member or its lost data.
fn is_recovery(goal: &Goal, facts: &Facts, host: &str, machine: &Machine) -> bool {
    let lacks_voters = facts.quorum().is_none_or(|quorum| {
        quorum.problems.contains("MachinesMissing")
            || quorum.voters.iter().any(|voter| !facts.is_ready(voter))
    });
    // A machine that was just removed and is not ready counts as lost. Absent machines were dealt with by an
    // earlier run.
    let has_lost = goal.history.removed.difference(&goal.history.absent).any(|other| !facts.is_ready(other));
    // `owns` means that the machine already has this cluster's settings, so it has lost its data. `overwrite`
    // lists the machines whose lost data the operator has given up with `--overwrite`.
    !is_empty(goal, facts)
        && (lacks_voters || has_lost || goal.owns(machine) || goal.overwrite.contains(host))
}

/// The message for a machine on which the share is not mounted.
pub(super) fn unmounted(config: &Config) -> String {
    let url = value(&config.variables, BACKUP_URL);
    format!(
        "has no working mount at {url}, the backup location. Mount the shared directory there. To keep \
         backups on a local disk instead, make the user cairn (UID 379 by default) the owner of the \
         directory, and remove any entry for it from /etc/fstab"
    )
}
