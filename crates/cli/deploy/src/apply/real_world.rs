//! The [`World`] of real machines. Each action becomes calls of shell functions in `remote/changes.sh`, or
//! requests to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::cluster::Cluster;
use super::facts::{Data, Facts, Goal, Hosts, Machine};
use super::observe::{self, directories, share};
use super::plan::Action;
use super::run::{Milestone, World};
use super::sealed::Seal;
use super::ssh::{Session, SessionAttempt};
use crate::env_file::{Variables, value};
use crate::files::{ISSUED, is_list, machines};
use crate::folder::texts::{BACKUP_URL, STATE};
use crate::folder::{Files, Folder, SETTINGS, keep_out_of_git};

pub(super) struct RealWorld<'a> {
    pub dir: &'a Path,
    pub goal: &'a Goal,
    /// The wanted contents of `/etc/cairn`, by host.
    pub files: BTreeMap<String, Files>,
    /// The contents of Cairn's release packages (Debian packages or archives), by their local path.
    pub packages: BTreeMap<String, Vec<u8>>,
    pub sessions: BTreeMap<String, SessionAttempt>,
    /// The removed hosts whose name or address now leads to a listed machine. They are not observed over SSH,
    /// and count as machines without data or a server.
    pub reused: Hosts,
    /// The removed, absent machines that have not responded in this run. They are not queried again, because
    /// that would delay every observation.
    pub unresponsive: Hosts,
    /// A hashing key and digests. Settings are compared by their digests, so that machines need not print
    /// secrets.
    pub seal: Seal,
    pub cluster: Cluster,
    /// Whether this run has saved the snapshot that precedes an upgrade.
    pub has_snapshot: bool,
    pub began: Instant,
}

impl RealWorld<'_> {
    /// Makes the first observation. If a machine has no data yet, this also runs the preflight checks on all
    /// machines.
    pub(super) fn inspect(&mut self) -> Result<Facts, String> {
        let goal = self.goal;
        let mut facts = self.observe()?;
        let is_unresponsive = |host: &&String| facts.machine(host).is_none() && facts.server(host).is_none();
        self.unresponsive = goal.history.absent.iter().filter(is_unresponsive).cloned().collect();
        if goal.is_files_only || goal.reached(&facts).all(|(.., machine)| machine.data != Data::None) {
            return Ok(facts);
        }
        let hosts = Vec::from_iter(goal.configs.keys().map(String::as_str));
        for (host, config) in &goal.configs {
            if let Some(Ok(machine)) = facts.machines.get_mut(host) {
                let variables = (machine.data == Data::None).then(|| machine.environment(config));
                // If the preflight checks cannot run, they count as having found nothing.
                machine.preflight =
                    observe::preflight(self.session(host)?, &hosts, variables.as_ref()).unwrap_or_default();
            }
        }
        Ok(facts)
    }

    /// Fails unless every session still responds. The remote shell of each session holds a lock on its
    /// machine, so a response proves that this run still has the lock.
    fn check_locks(&mut self) -> Result<(), String> {
        for (host, session) in &mut self.sessions {
            if let Ok(session) = session {
                session
                    .call(&[vec!["true"]])
                    .map_err(|why| format!("`cairn apply` has lost its lock on {host}: {why}"))?;
            }
        }
        Ok(())
    }

    fn session(&mut self, host: &str) -> Result<&mut Session, String> {
        self.sessions
            .get_mut(host)
            .and_then(|session| session.as_mut().ok())
            .ok_or("the machine is unreachable over SSH".to_owned())
    }

    /// Performs an action on a machine. All its commands are sent in one call, so an interrupted run cannot
    /// leave new settings without their restart.
    fn change(&mut self, action: Action, host: &str, facts: &Facts) -> Result<String, String> {
        use Action::{Certificates, ClientList, Create, Files, Lists, Prepare, Restart, Upgrade};
        let goal = self.goal;
        let machine = facts.machine(host).ok_or("the machine is unreachable over SSH")?;
        let config = &goal.configs[host];
        let mut files = self.files[host].clone();
        match action {
            Certificates => {
                files.retain(|name, _| config.new_certificates(&machine.config).contains(&name.as_str()))
            }
            Lists => files.retain(|name, _| is_list(name)),
            // `ISSUED[6]` is `ca.crl`, the revocation list for clients.
            ClientList => files.retain(|name, _| name == ISSUED[6]),
            Create => {
                files.entry(SETTINGS.to_owned()).or_default().extend(format!("\n{STATE}=new\n").bytes())
            }
            _ => {}
        }
        let files =
            Vec::from_iter(files.into_iter().flat_map(|(name, bytes)| [name, BASE64_STANDARD.encode(bytes)]));
        // The user `cairn` gets the UID that it has on the other machines, or else the default.
        let uid = goal
            .reached(facts)
            .max_by_key(|(.., other)| (other.is_in_use(), other.uid))
            .and_then(|(.., other)| other.uid);
        let uid = uid.unwrap_or(379).to_string();
        let variables = machine.environment(config);
        let writable = writable(&variables);
        // `Files` and the actions whose files a running server reloads (`is_reloaded`) only replace files.
        // All other actions may also create directories and, except for `Restart`, install a package.
        let installs = !action.is_reloaded() && action != Files;
        let package = goal.new_package(machine).filter(|_| installs && action != Restart);

        // Directories are created and made writable before the settings that name them are installed, because
        // the next run repeats those commands only if the settings still differ.
        let mut calls = vec![vec!["add_user", &uid]];
        let restarts = action.restarts(goal, host, machine);
        if installs {
            let is_stopped = machine.process.is_none();
            let places = directories(&variables).into_iter().filter(|dir| is_stopped && dir.starts_with('/'));
            // `provide` and `provide_share` prepare a directory for the user `cairn`.
            calls.extend(places.map(|dir| vec!["provide", dir]));
            calls.extend(share(&variables).map(|path| vec!["provide_share", path]));
            // `allow` adds the `writable` lines to the unit. That is needed on a new or stopped machine, and
            // for a new share. It is also needed if the package is an archive, whose installation replaces
            // the unit file and so drops any such lines that the operator has added.
            let has_new_places = !machine.is_in_use()
                || package.is_some_and(|one| !one.is_debian)
                || is_stopped && writable.contains("ReadWritePaths")
                || share(&variables) != share(&machine.current());
            calls.extend((has_new_places && !writable.is_empty()).then(|| vec!["allow", &writable]));
        }
        if action != Upgrade {
            // `require_restart` records on the machine that a restart is due, in case the step fails before
            // the restart. `put` installs the files.
            calls.extend(restarts.then(|| vec!["require_restart"]));
            calls.push(["put"].into_iter().chain(files.iter().map(String::as_str)).collect());
        }
        if installs {
            // `mark` notes the service's current process, so that `restart` does not repeat a restart that
            // the package has done.
            calls.push(vec!["mark"]);
            calls.extend(
                package.map(|one| vec![if one.is_debian { "install_debian" } else { "install_archive" }]),
            );
        }
        if action == Create && !value(&variables, BACKUP_URL).is_empty() {
            calls.push(vec!["require_no_backups"]);
        }
        if !machine.is_enabled && !action.is_reloaded() && !matches!(action, Prepare | Upgrade) {
            calls.push(vec!["systemctl", "enable", "--quiet", "cairn"]);
        }
        calls.extend(restarts.then(|| vec!["restart"]));
        self.session(host)?.call(&calls)
    }
}

/// The lines that the unit needs so that the service may write to directories outside of its defaults. The
/// lines must not name the share, or the member could not start while the share is down. A share outside the
/// defaults is made writable by `ProtectSystem=full` instead.
fn writable(variables: &Variables) -> String {
    let is_other = |path: &&str| {
        path.starts_with('/')
            && !["/srv", "/var/lib/cairn", "/var/lib/cairn-wal"]
                .iter()
                .any(|own| Path::new(path).starts_with(own))
    };
    let line = |path: &str| format!("ReadWritePaths={:?}\n", format!("-{path}").replace('%', "%%"));
    let share = share(variables).filter(is_other).map(|_| "ProtectSystem=full\n".to_owned());
    directories(variables).into_iter().filter(is_other).map(line).chain(share).collect()
}

impl World for RealWorld<'_> {
    fn observe(&mut self) -> Result<Facts, String> {
        let goal = self.goal;
        let seal = &self.seal;
        let mut machines: BTreeMap<_, _> = std::thread::scope(|scope| {
            let visits = Vec::from_iter(self.sessions.iter_mut().map(|(host, session)| {
                scope.spawn(move || {
                    let machine = match session {
                        Ok(session) => match observe::machine(session, host, goal.configs.get(host), seal) {
                            Err(why) if session.is_lost() => return Err(format!("{host}: {why}")),
                            // Any other error only makes this machine unknown, so that a failed disk does not
                            // block the machine's replacement.
                            result => result,
                        },
                        Err(why) => Err(why.clone()),
                    };
                    Ok((host.clone(), machine))
                })
            }));
            visits
                .into_iter()
                .map(|visit| visit.join().expect("an observation does not panic"))
                .collect::<Result<_, String>>()
        })?;
        machines.extend(self.reused.iter().map(|host| (host.clone(), Ok(Machine::default()))));
        let queried = Vec::from_iter(self.sessions.keys().filter(|host| !self.unresponsive.contains(*host)));
        let mut facts = Facts { machines, servers: BTreeMap::new(), has_snapshot: self.has_snapshot };
        facts.query_servers(|| self.cluster.observe(&queried));
        Ok(facts)
    }

    fn upload(&mut self, hosts: &Hosts, facts: &Facts) -> Result<(), String> {
        for host in hosts {
            let Some(package) = facts.machine(host).and_then(|machine| self.goal.new_package(machine)) else {
                continue;
            };
            self.report(&format!("{host}: upload {}", package.path));
            if let Some(Ok(session)) = self.sessions.get_mut(host) {
                session
                    .upload(&self.packages[&package.path])
                    .map_err(|why| format!("{host}: the upload failed: {why}"))?;
            }
        }
        Ok(())
    }

    fn perform(&mut self, action: Action, host: &str, facts: &Facts) -> Result<(), String> {
        self.check_locks()?;
        // Requests to the cluster go to a serving member other than `host`.
        let other = facts
            .serving()
            .find(|(other, server)| *other != host && !server.has_differing_data)
            .ok_or("no other member is ready to handle the request");
        match action {
            Action::Authenticate => self.cluster.authenticate(other?.0),
            Action::Remove => self
                .cluster
                .remove(other?.0, *other?.1.members.get(host).ok_or("it is not a member of the cluster")?),
            Action::Disable => {
                self.session(host)?.call(&[vec!["systemctl", "disable", "--now", "cairn"]]).map(drop)
            }
            Action::Snapshot => {
                let file = self
                    .dir
                    .join(format!("before-upgrade-{}.db", chrono::Utc::now().format("%Y%m%d-%H%M%S")));
                keep_out_of_git(self.dir)?;
                self.cluster.save_snapshot(other?.0, &file)?;
                self.has_snapshot = true;
                self.report(&format!(
                    "      Saved the snapshot {}, which has all data, unencrypted. Delete it once you have \
                     verified the upgrade",
                    file.display()
                ));
                Ok(())
            }
            _ => self.change(action, host, facts).map(drop),
        }
    }

    fn put_back(&mut self, host: &str, restarts: bool) -> Result<(), String> {
        self.check_locks()?;
        let calls = [vec!["put_back"], vec!["mark"], vec!["restart"]];
        self.session(host)?.call(if restarts { &calls } else { &calls[..1] }).map(drop)
    }

    fn revoke(&mut self, hosts: &Hosts) -> Result<[Option<BTreeSet<String>>; 2], String> {
        self.check_locks()?;
        let Folder { mut record, certs, .. } = Folder::open(self.dir)?;
        // `retire` revokes the certificates of a machine that has left the cluster.
        hosts.iter().for_each(|host| record.retire(host));
        record.write_lists(&machines(&certs))?;
        let lists = record.lists()?;
        self.files.values_mut().for_each(|files| files.extend(lists.clone()));
        self.sessions.retain(|host, _| !hosts.contains(host));
        Ok(observe::config(&lists, BTreeMap::new())?.tls.map(|tls| tls.revoked))
    }

    fn record(&mut self, milestone: Milestone) -> Result<(), String> {
        let mut folder = Folder::open(self.dir)?;
        match milestone {
            Milestone::Begun => folder.history.is_creating = true,
            Milestone::Exists => folder.shared.set(STATE, "existing"),
            Milestone::Finished => folder.history.is_creating = false,
        }
        folder.save()?;
        let (mut machines, _) = folder.settings(&Vec::from_iter(self.files.keys().cloned()))?;
        // The machines' files in the folder are derived again, because they include the shared settings.
        folder.complete(&mut machines)?;
        folder.write(&machines)
    }

    /// Prints a line. Errors are ignored, so that a closed output does not stop a step.
    fn report(&mut self, line: &str) {
        let _ = writeln!(tty::stdout(), "{line}");
    }

    fn pause(&mut self) {
        std::thread::sleep(Duration::from_secs(2));
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}
