//! The real machines: each action as calls of `remote.sh` or requests to the cluster.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::cluster::Cluster;
use super::facts::{Facts, Goal};
use super::observe::{self, directories, share};
use super::plan::Action;
use super::run::World;
use super::ssh::Session;
use crate::env_file::{Variables, value};
use crate::files::ISSUED;
use crate::folder::texts::{BACKUP_URL, STATE};
use crate::folder::{Files, Folder, SETTINGS};

pub(super) struct Site<'a> {
    pub dir: &'a Path,
    pub goal: &'a Goal,
    pub files: &'a BTreeMap<String, Files>,
    pub sessions: BTreeMap<String, Result<Session, String>>,
    pub cluster: Cluster,
    pub has_snapshot: bool,
    pub began: Instant,
}

impl Site<'_> {
    pub(super) fn session(&mut self, host: &str) -> Result<&mut Session, String> {
        self.sessions.get_mut(host).and_then(|session| session.as_mut().ok()).ok_or("SSH fails".to_owned())
    }

    /// All that an action does on a machine is one call, so an interrupted run cannot leave new settings without their restart.
    fn change(&mut self, action: Action, host: &str, facts: &Facts) -> Result<String, String> {
        use Action::{Certificates, Create, Files, Lists, Prepare, Restart, Upgrade};
        let (goal, machine) = (self.goal, facts.machine(host).ok_or("SSH fails")?);
        let (config, mut files) = (&goal.configs[host], self.files[host].clone());
        match action {
            Certificates => {
                files.retain(|name, _| config.new_certificates(&machine.config).contains(&name.as_str()))
            }
            Lists => files.retain(|name, _| ISSUED[6..].contains(&name.as_str())),
            Create => {
                files.entry(SETTINGS.to_owned()).or_default().extend(format!("\n{STATE}=new\n").bytes())
            }
            _ => {}
        }
        let files =
            Vec::from_iter(files.into_iter().flat_map(|(name, bytes)| [name, BASE64_STANDARD.encode(bytes)]));
        let uid = goal
            .reached(facts)
            .max_by_key(|(.., other)| (other.is_in_use(), other.uid))
            .and_then(|(.., other)| other.uid);
        let (uid, variables) = (uid.unwrap_or(379).to_string(), machine.environment(config));
        let (writable, installs) = (writable(&variables), !matches!(action, Certificates | Lists | Files));
        let package = goal.new_package(machine).filter(|_| installs && action != Restart);

        let mut calls = Vec::new();
        if action != Upgrade {
            calls.extend([
                vec!["add_user", &uid],
                ["put"].into_iter().chain(files.iter().map(String::as_str)).collect(),
            ]);
        }
        if installs {
            let is_stopped = machine.process.is_none();
            let places = directories(&variables).into_iter().filter(|dir| is_stopped && dir.starts_with('/'));
            calls.extend(places.map(|dir| vec!["provide", dir]));
            calls.extend(share(&variables).map(|path| vec!["provide_share", path]));
            // An archive replaces the unit, to which an operator may have added the places.
            let has_new_places = !machine.is_in_use()
                || package.is_some_and(|one| !one.is_debian)
                || is_stopped && writable.contains("ReadWritePaths")
                || share(&variables) != share(&machine.current());
            calls.extend((has_new_places && !writable.is_empty()).then(|| vec!["allow", &writable]));
            calls.push(vec!["mark"]);
            calls.extend(
                package.map(|one| vec![if one.is_debian { "install_debian" } else { "install_archive" }]),
            );
        }
        if action == Create && !value(&variables, BACKUP_URL).is_empty() {
            calls.push(vec!["require_no_backups"]);
        }
        if !machine.is_enabled && !matches!(action, Certificates | Lists | Prepare | Upgrade) {
            calls.push(vec!["systemctl", "enable", "--quiet", "cairn"]);
        }
        if action.restarts(goal, host, machine) {
            calls.push(vec!["restart"]);
        }
        self.session(host)?.call(&calls)
    }
}

/// The lines that the unit needs for directories that it does not name. They must not name the share, or the member could not start while
/// that is down.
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

impl World for Site<'_> {
    fn observe(&mut self) -> Result<Facts, String> {
        let goal = self.goal;
        let machines = std::thread::scope(|scope| {
            let visits = Vec::from_iter(self.sessions.iter_mut().map(|(host, session)| {
                scope.spawn(move || {
                    let machine = match session {
                        Ok(session) => match observe::machine(session, host, goal.configs.get(host)) {
                            Err(why) if session.is_lost() => return Err(format!("{host}: {why}")),
                            // A failed disk must not block its replacement.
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
        Ok(Facts {
            machines,
            servers: self.cluster.observe(&Vec::from_iter(self.sessions.keys())),
            has_snapshot: self.has_snapshot,
        })
    }

    fn perform(&mut self, action: Action, host: &str, facts: &Facts) -> Result<(), String> {
        let other = facts.serving().find(|(other, _)| *other != host).ok_or("no other member serves");
        match action {
            Action::Authenticate => self.cluster.authenticate(other?.0),
            Action::Remove => {
                self.cluster.remove(other?.0, *other?.1.members.get(host).ok_or("it is no member")?)
            }
            Action::Disable => {
                self.session(host)?.call(&[vec!["systemctl", "disable", "--now", "cairn"]]).map(drop)
            }
            Action::Snapshot => {
                let file = self
                    .dir
                    .join(format!("before-upgrade-{}.db", chrono::Utc::now().format("%Y%m%d-%H%M%S")));
                self.cluster.save_snapshot(other?.0, &file)?;
                self.has_snapshot = true;
                self.report(&format!(
                    "      {} has all data, unencrypted. Delete it once the upgrade has proved good",
                    file.display()
                ));
                Ok(())
            }
            _ => self.change(action, host, facts).map(drop),
        }
    }

    fn put_back(&mut self, host: &str, restarts: bool) -> Result<(), String> {
        let calls = [vec!["put_back"], vec!["mark"], vec!["restart"]];
        self.session(host)?.call(if restarts { &calls } else { &calls[..1] }).map(drop)
    }

    fn record(&mut self) -> Result<(), String> {
        let mut folder = Folder::open(self.dir)?;
        folder.shared.set(STATE, "existing");
        folder.save()?;
        let (mut machines, _) = folder.settings(&Vec::from_iter(self.files.keys().cloned()))?;
        folder.complete(&mut machines)?;
        folder.write(&machines)
    }

    /// A closed output does not stop a step.
    fn report(&mut self, line: &str) {
        let _ = writeln!(std::io::stdout(), "{line}");
    }

    fn pause(&mut self) {
        std::thread::sleep(Duration::from_secs(2));
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}
