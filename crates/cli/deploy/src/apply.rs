//! `cairn apply`: makes the machines match the folder.
//!
//! | module | what it does |
//! |---|---|
//! | `facts`, `refusals`, `fitness`, `plan` | decide what to do, without any I/O |
//! | `run` | performs one step at a time, through the trait `World` |
//! | `real_world`, `observe`, `sealed`, `cluster`, `ssh`, `remote/*.sh` | implement `World` for real machines |
//! | `model` | implements `World` in memory for tests, and injects a fault at every step |

mod cluster;
mod facts;
mod fitness;
#[cfg(test)]
mod model;
mod observe;
mod plan;
mod real_world;
mod refusals;
mod run;
mod sealed;
mod ssh;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Instant;

use ctl::{Call, Command, Failure, Run, group};
use go_compat::flags::{Kind, flag, switch, text};

use crate::cert::record::Owner;
use crate::files::{self, SHARED};
use crate::folder::texts::{STATE, apply_command};
use crate::folder::{DIR, Files, Folder, parse_hosts};
use crate::quoted;
use cluster::Cluster;
use facts::{Goal, Hosts};
use plan::Plan;
use real_world::RealWorld;
use run::{UNFINISHED, World as _};
use sealed::Seal;
use ssh::Session;

/// `cairn apply`.
pub static APPLY: Command = Command {
    usage: "apply",
    group: group::CLUSTER,
    short: "Installs or updates the cluster's machines over SSH",
    long: "Installs or updates the cluster's machines over SSH.

The command compares the machines with the cluster folder that `cairn init`
wrote, using ssh and sudo. It prints a plan, and asks for confirmation. It then
installs packages, settings and certificates, and adds and removes members and
standbys. It restarts one member at a time, and stops if a member does not
become ready. Run the command again to continue.

It never deletes data, forces a new cluster, restores a backup or promotes a
standby. The exit code is 1 if a machine still differs from the cluster folder.",
    example: "  cairn apply --create --package cairn_*.deb\n  cairn apply --dry-run",
    flags: &[
        switch("create", "create the cluster if no machine has data, and enable authentication"),
        DIR,
        switch("dry-run", "only print the plan"),
        switch("files-only", "only install the package and files on stopped machines, as before a restore"),
        flag(
            "overwrite",
            Kind::Words,
            "",
            "on these machines, discard manual changes, or replace a member that has lost its data",
        ),
        flag(
            "package",
            Kind::Words,
            "",
            "Debian package or archive to install on all machines; repeat for each format and architecture",
        ),
        text("ssh-user", "user name for SSH; by default, that of your SSH configuration"),
        flag("timeout", Kind::Duration, "5m0s", "how long to wait for each machine to start and catch up"),
        switch("yes", "apply the plan without asking for confirmation"),
    ],
    run: Some(Run::Files(apply)),
    ..Command::NONE
};

fn apply(call: &Call) -> Result<String, Failure> {
    let dir = Folder::named(call);
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!(
            "unexpected argument {word:?}: `cairn apply` reads the machines from the cluster folder, and \
             each --package accepts only one file"
        )));
    } else if call.flags.is_set("create") && call.flags.is_set("files-only") {
        return Err(Failure::args(
            "--files-only and --create cannot be combined, since --files-only starts no member",
        ));
    } else if !dir.join(SHARED).exists() {
        return Err(Failure::args(format!(
            "{} is not a cluster folder: it has no {SHARED}. Run `cairn init` first, or pass the cluster \
             folder in --dir",
            dir.display()
        )));
    }
    let (mut goal, files) = read_folder(call, dir)?;
    let mut packages = BTreeMap::new();
    for path in call.flags.words("package") {
        let bytes = files::bytes(Path::new(&path))?;
        let why = format!("--package: {path} is damaged, or is neither cairn_*.deb nor cairn-*.tar.gz");
        goal.packages.push(observe::package(&path, &bytes).ok_or(Failure::args(why))?);
        packages.insert(path, bytes);
    }
    // If the run fails while the cluster is being created, the message ends with the command that finishes
    // the creation.
    converge(call, &goal, files, packages).map_err(|why| {
        if !Folder::open(dir).is_ok_and(|folder| folder.history.is_creating) {
            return why.into();
        }
        let user = Some(call.flags.text("ssh-user")).filter(|user| !user.is_empty());
        let flags = user.map(|user| format!(" --ssh-user {}", quoted(user))).into_iter();
        let flags = flags.chain(goal.packages.iter().map(|one| format!(" --package {}", quoted(&one.path))));
        let why = why.trim_end_matches(UNFINISHED).trim_end();
        let command = format!("{} --create{}", apply_command(dir), String::from_iter(flags));
        format!("{why}\n{UNFINISHED}. To finish it, run:\n    {command}").trim_start().to_owned().into()
    })
}

/// Observes the machines and prints the plan. Unless this is a dry run, it then performs the confirmed plan.
fn converge(
    call: &Call,
    goal: &Goal,
    files: BTreeMap<String, Files>,
    packages: BTreeMap<String, Vec<u8>>,
) -> Result<String, String> {
    let dir = Folder::named(call);
    let is_dry = call.flags.is_set("dry-run");
    let mut real_world = RealWorld {
        dir,
        goal,
        files,
        packages,
        sessions: BTreeMap::new(),
        reused: Hosts::new(),
        unresponsive: Hosts::new(),
        seal: Seal::new(goal)?,
        cluster: Cluster::new(&dir.join("certs"))?,
        has_snapshot: false,
        began: Instant::now(),
    };
    connect(call, &mut real_world)?;
    // `first_plan` returns the goal with `unfit` filled in: the new machines that cannot run their server.
    // The run leaves them out.
    let (goal, mut plan) = fitness::first_plan(goal, &real_world.inspect()?)
        .map_err(|why| format!("{why}\nNo machine was changed."))?;
    print(&mut real_world, &plan);

    if !is_dry {
        confirm(call, &plan)?;
        let has_steps = !plan.steps.is_empty();
        plan = run::run(&mut real_world, &goal, &plan, call.flags.duration("timeout")).map_err(|why| {
            format!(
                "{why}\n`cairn apply` stopped early. Fix the problem above, and run the same command again."
            )
        })?;
        if has_steps {
            print(&mut real_world, &plan);
        }
    }
    let mut folder = Folder::open(dir)?;
    run::outcome(&plan, folder.history.is_creating)?;
    if !is_dry && !goal.is_files_only {
        // The history records that all machines now match the folder.
        goal.complete(&mut folder.history, &plan.absent);
        folder.save()?;
    }
    Ok(if plan.steps.is_empty() { "The machines match the folder.\n" } else { "Nothing was changed.\n" }
        .to_owned())
}

/// Reads the goal, and each machine's files, from the folder. Except in a dry run, it also writes the
/// machines' derived files into the folder. That records their digests in the folder's history before any
/// machine has the files.
fn read_folder(call: &Call, dir: &Path) -> Result<(Goal, BTreeMap<String, Files>), Failure> {
    let mut folder = Folder::open(dir)?;
    // `lists` has the members, and then the standbys.
    let lists = folder.lists()?;
    let mut hosts = lists.concat();
    // A machine that is listed again no longer counts as removed.
    folder.history.forget(&hosts);
    let all = Hosts::from_iter(hosts.iter().chain(&folder.history.removed).cloned());
    hosts.retain(|host| !folder.is_revoked(host));
    let overwrite =
        Hosts::from_iter(parse_hosts(&call.flags.words("overwrite").join(",")).map_err(Failure::args)?);
    if let Some(host) = overwrite.iter().find(|host| !hosts.contains(host)) {
        return Err(Failure::args(format!(
            "--overwrite: the cluster folder does not list {host}, or its certificates are revoked"
        )));
    } else if let Some(host) = hosts.iter().find(|host| !dir.join(host).join("peer.key").exists()) {
        return Err(format!(
            "{host} has no certificates in the cluster folder. Run `cairn init` to issue them"
        )
        .into());
    }
    // The run fails here if it would overwrite a revocation list that was not written from this folder.
    folder.record.check_lists(&files::machines(&folder.certs))?;
    let (mut files, warnings) = folder.settings(&hosts)?;
    eprint!("{warnings}{}", folder.warnings());
    // Each machine's certificates, keys and revocation lists are added to its settings.
    folder.complete(&mut files)?;
    if !call.flags.is_set("dry-run") {
        folder.write(&files)?;
    }
    // `STATE` is `ETCD_INITIAL_CLUSTER_STATE`, which the folder sets to `existing` once the cluster has run.
    // The wanted settings always have that value. Only the step that creates the cluster installs `new`.
    let exists = folder.shared.get(STATE) == "existing";
    folder.shared.set(STATE, "existing");
    let mut configs = BTreeMap::new();
    for (host, settings) in folder.settings(&hosts)?.0 {
        let files = files.entry(host.clone()).or_default();
        files.extend(settings);
        configs.insert(
            host,
            observe::config(
                files,
                files.iter().map(|(name, bytes)| (name.clone(), files::digest(bytes))).collect(),
            )?,
        );
    }
    // Pairs the serial number of each certificate of a machine with its host, for `holders`.
    let serials = |host: &String| {
        Vec::from_iter(
            folder.record.of(&Owner::machine(host)).map(|entry| (entry.serial.clone(), host.clone())),
        )
    };
    let goal = Goal {
        configs,
        standbys: lists[1].iter().cloned().collect(),
        revoked: all.iter().filter(|host| folder.is_revoked(host)).cloned().collect(),
        holders: all.iter().flat_map(serials).collect(),
        history: folder.history.clone(),
        exists,
        packages: Vec::new(),
        creates: call.flags.is_set("create"),
        is_files_only: call.flags.is_set("files-only"),
        overwrite,
        unfit: BTreeMap::new(),
    };
    Ok((goal, files))
}

/// Opens an SSH session to each machine, and locks the machine unless this is a dry run. The sessions are
/// opened one after the other, since `ssh` may prompt the operator. Listed machines come before removed ones.
fn connect(call: &Call, real_world: &mut RealWorld) -> Result<(), String> {
    let goal = real_world.goal;
    let run_id = files::random(2)?;
    let mut password = None;
    for host in goal.contacted() {
        let is_absent = goal.history.absent.contains(host);
        let opened = match Session::open(host, call.flags.text("ssh-user"), &mut password) {
            // A fatal error, such as a refused login, ends the run. An absent machine is the exception,
            // because its address may belong to another owner by now.
            Err(ssh::OpenError::Fatal(why)) if !is_absent => return Err(why),
            opened => opened.map_err(|error| error.to_string()),
        };
        // The remote function `enter` marks the machine with this run's ID and the host. If this run has
        // already reached the same machine under another host, it prints that host, the `twin`.
        let session = match opened
            .and_then(|mut session| Ok((session.call(&[vec!["enter", &run_id, host]])?, session)))
        {
            Ok((twin, _)) if !twin.is_empty() && goal.configs.contains_key(host) => {
                return Err(format!(
                    "{twin} and {host} are the same machine when reached over SSH. Correct the addresses \
                         in `cairn init`, or your SSH configuration"
                ));
            }
            Ok((twin, _)) if !twin.is_empty() => {
                // The address of this removed machine now leads to another machine of this run.
                real_world.reused.insert(host.clone());
                continue;
            }
            Ok((_, session)) if call.flags.is_set("dry-run") => Ok(session),
            Ok((_, mut session)) => match session.lock() {
                Err(why) if !is_absent && !session.is_lost() => return Err(format!("{host}: {why}")),
                result => result.map(|_| session),
            },
            Err(why) => Err(why),
        };
        if let (Err(why), false) = (&session, is_absent) {
            eprintln!("warning: {host} is unreachable: {why}");
        }
        real_world.sessions.insert(host.clone(), session);
    }
    Ok(())
}

fn print(real_world: &mut RealWorld, plan: &Plan) {
    if !plan.steps.is_empty() {
        real_world.report("Plan:");
        (1..)
            .zip(&plan.steps)
            .for_each(|(number, step)| real_world.report(&format!("{number:3}. {}", step.text)));
        plan.left_out.values().for_each(|why| real_world.report(&format!("Left out of the plan: {why}.")));
    }
    plan.notes.iter().for_each(|note| real_world.report(&format!("Note: {note}.")));
}

fn confirm(call: &Call, plan: &Plan) -> Result<(), String> {
    if plan.steps.is_empty() || call.flags.is_set("yes") {
        return Ok(());
    } else if !io::stdin().is_terminal() {
        return Err(
            "no machine was changed: there is no terminal to ask for confirmation. To apply the plan, pass \
             --yes"
                .to_owned(),
        );
    }
    eprint!("Apply this plan? [y/N] ");
    let mut answer = String::new();
    match io::stdin().read_line(&mut answer).map(|_| answer.trim().to_lowercase()).as_deref() {
        Ok("y" | "yes") => Ok(()),
        _ => Err("the plan was not confirmed, so no machine was changed".to_owned()),
    }
}
