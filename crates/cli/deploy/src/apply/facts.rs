//! The inputs of a plan: what the folder wants, and what was observed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use settings::flags::{self, Value};

use crate::env_file::{Variables, flag_of, value};
use crate::files::ISSUED;
use crate::folder::texts::{FOR_JOINING, JOIN};
use crate::folder::{FolderHistory, named_files, settings_digest};

pub(super) type Hosts = BTreeSet<String>;

pub(super) const SECRET: &str = "ETCD_CLUSTER_SECRET";

/// The wanted state, from the folder and the command line.
#[derive(Clone, Default)]
pub(super) struct Goal {
    /// The wanted configuration of each member and standby that is not revoked, by host.
    pub configs: BTreeMap<String, Config>,
    pub standbys: Hosts,
    /// The listed or removed machines whose certificates are revoked. They are never contacted, since an
    /// intruder may control them.
    pub revoked: Hosts,
    /// The machine of each peer certificate, by its serial number.
    pub holders: BTreeMap<String, String>,
    pub history: FolderHistory,
    /// Whether the folder records that the cluster has run.
    pub exists: bool,
    pub packages: Vec<Package>,
    /// Whether `--create` is given.
    pub creates: bool,
    /// Whether `--files-only` is given, which installs files and starts nothing.
    pub is_files_only: bool,
    /// The machines in `--overwrite`, whose manual changes or lost data the operator gives up.
    pub overwrite: Hosts,
    /// For each new machine that this run leaves out, the reason. The module `fitness` decides that once,
    /// before the first change.
    pub unfit: BTreeMap<String, String>,
}

/// The contents of `/etc/cairn`, wanted or observed. In an observed one, values that the folder does not know
/// are replaced by keyed digests, so that no secret leaves the machine: see the module `sealed`.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Config {
    pub variables: Variables,
    /// The digests of all files except the settings and the revocation lists, by file name.
    pub digests: BTreeMap<String, String>,
    /// The TLS files for clients, and those for peers.
    pub tls: [Tls; 2],
}

/// A machine's TLS files for clients or for peers: the CA file, the machine's certificate and the revocation
/// list. Certificates are given by their serial numbers.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Tls {
    pub cas: BTreeSet<String>,
    /// The CA in `cas` that has signed the machine's certificate.
    pub issuer: Option<String>,
    pub has_expired: bool,
    /// The entries of the revocation list; `None` without a readable list.
    pub revoked: Option<BTreeSet<String>>,
}

#[derive(Clone, Default)]
pub(super) struct Package {
    pub path: String,
    pub is_debian: bool,
    /// The processor architecture, as `uname -m` prints it.
    pub architecture: String,
    /// The digest of the binary in the package.
    pub binary: String,
}

/// One observation of all machines, by host. An `Err` has the reason why nothing is known about a host.
#[derive(Default)]
pub(super) struct Facts {
    /// What was read over SSH.
    pub machines: BTreeMap<String, Result<Machine, String>>,
    /// What the servers report at their client ports.
    pub servers: BTreeMap<String, Result<Server, String>>,
    /// Whether this run has saved a snapshot.
    pub has_snapshot: bool,
}

#[derive(Clone, Default)]
pub(super) struct Machine {
    pub config: Config,
    /// The [`settings_digest`] of the machine's `cairn.env`.
    pub settings: String,
    /// The variables that the unit sets before `cairn.env`, and those that it sets after it.
    pub unit_variables: [Variables; 2],
    /// Whether the unit passes command-line flags to the server. `apply` does not read such flags.
    pub has_flags: bool,
    pub is_enabled: bool,
    pub process: Option<Process>,
    /// What the service waits for, or why it has exited. Unless it is empty, the text begins with `: `, so
    /// that it can be appended to a message.
    pub status: String,
    /// The digest of the installed binary.
    pub binary: Option<String>,
    /// The path that the unit starts.
    pub command: String,
    /// Which kinds of [`Package`] the machine can install: an archive at index 0, and a Debian package at
    /// index 1.
    pub accepts: [bool; 2],
    pub architecture: String,
    /// The version of systemd.
    pub systemd: Option<u32>,
    /// The UID of the user `cairn`.
    pub uid: Option<u32>,
    /// Whether the machine's host resolves to none of the machine's own addresses.
    pub lacks_address: bool,
    /// Whether the machine's clock is so far behind that new certificates are not yet valid there.
    pub has_late_clock: bool,
    /// The data in the directories that the folder's settings name.
    pub data: Data,
    /// Whether the machine's current settings name other directories than the folder's, and those have data.
    pub has_data_elsewhere: bool,
    /// Identifies the restore from which the machine's data comes.
    pub origin: String,
    pub share: Share,
    pub preflight: Preflight,
}

/// What could keep a new machine from working. This is checked only before the first change.
#[derive(Clone, Default)]
pub(super) struct Preflight {
    pub listeners: Vec<SocketAddr>,
    /// The listed host names that do not resolve on this machine.
    pub unresolved: Hosts,
    /// The directories that the service could not use, each with the reason.
    pub unusable_dirs: BTreeMap<String, String>,
}

#[derive(Clone, Default)]
pub(super) struct Process {
    pub id: u64,
    pub variables: Variables,
    /// Whether the process has not served clients yet.
    pub is_starting: bool,
    pub has_old_binary: bool,
    /// Whether a step has installed files that need a restart, and has failed before the restart.
    pub has_old_files: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Data {
    #[default]
    None,
    Member,
    Replica,
    /// The data of a member that the cluster has left behind, such as an old disk image.
    Outdated,
}

/// The state of the shared directory for backups. It is checked only if the directory is new to the machine.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Share {
    /// The share has no backups, or was not checked.
    #[default]
    Unused,
    Unmounted,
    HasBackups,
}

#[derive(Clone, Default)]
pub(super) struct Server {
    /// The cluster ID.
    pub cluster: u64,
    pub is_replica: bool,
    pub is_leader: bool,
    /// Whether the server has served a linearizable read.
    pub is_ready: bool,
    /// Whether the server's data differs from the majority's, so that it votes but serves no keys.
    pub has_differing_data: bool,
    /// The member IDs by host, including those of learners.
    pub members: BTreeMap<String, u64>,
    pub voters: Hosts,
    /// The members to which this server has no peer connection.
    pub disconnected: Hosts,
    pub alarms: BTreeSet<String>,
    /// The names of the problems that the server reports.
    pub problems: BTreeSet<String>,
    /// Whether the cluster rejects writes because its standbys are being promoted, or were promoted.
    pub is_fenced: bool,
    /// Whether authentication is enabled; `None` if that is unknown.
    pub has_authentication: Option<bool>,
    pub bytes_in_use: u64,
    pub quota: u64,
    pub version: String,
}

impl Facts {
    pub(super) fn machine(&self, host: &str) -> Option<&Machine> {
        self.machines.get(host)?.as_ref().ok()
    }

    pub(super) fn server(&self, host: &str) -> Option<&Server> {
        self.servers.get(host)?.as_ref().ok()
    }

    pub(super) fn process(&self, host: &str) -> Option<&Process> {
        self.machine(host)?.process.as_ref()
    }

    pub(super) fn is_ready(&self, host: &str) -> bool {
        self.server(host).is_some_and(|server| server.is_ready)
            && !self.process(host).is_some_and(|one| one.is_starting)
    }

    /// The members that have a quorum.
    pub(super) fn serving(&self) -> impl Iterator<Item = (&String, &Server)> {
        let all = self.servers.iter().filter_map(|(host, server)| Some((host, server.as_ref().ok()?)));
        all.filter(|(_, server)| server.is_ready && !server.is_replica)
    }

    /// Queries the servers with `query`. They do not respond at the same instant, so a machine that joins
    /// meanwhile can seem to belong to another cluster. The query is therefore repeated, a few times at most,
    /// while their member lists differ.
    pub(super) fn query_servers(
        &mut self,
        mut query: impl FnMut() -> BTreeMap<String, Result<Server, String>>,
    ) {
        for _ in 0..4 {
            self.servers = query();
            if self.serving().all(|(_, one)| self.serving().all(|(_, other)| one.members == other.members)) {
                break;
            }
        }
    }

    /// Any one member that has a quorum. Its report stands for the whole cluster.
    pub(super) fn quorum(&self) -> Option<&Server> {
        self.serving().next().map(|(_, server)| server)
    }

    /// Whether the voters for which `is_available` is true could elect a leader: one of them is connected to
    /// enough of the others for a majority of all `voters`.
    pub(super) fn could_elect(&self, voters: &Hosts, is_available: impl Fn(&String) -> bool) -> bool {
        let is_cut = |one: &str, other: &str| {
            self.server(other).and(self.server(one)).is_some_and(|server| server.disconnected.contains(other))
        };
        voters.iter().any(|one| {
            is_available(one) && is_majority(voters, |other| is_available(other) && !is_cut(one, other))
        })
    }

    /// Why a machine is not ready.
    pub(super) fn why_not_ready(&self, host: &str) -> String {
        match (self.machine(host), self.servers.get(host)) {
            (Some(machine), _) if machine.process.is_none() => {
                format!("its service is not running{}", machine.status)
            }
            (Some(machine), _) if self.process(host).is_some_and(|one| one.is_starting) => {
                format!("its service is starting{}", machine.status)
            }
            (_, Some(Err(why))) => why.clone(),
            (_, Some(Ok(server))) if server.is_replica => {
                "it is a standby that is not in sync with the members".to_owned()
            }
            (_, Some(Ok(_))) => "it has no quorum, or is catching up".to_owned(),
            (_, None) => "its certificates are revoked".to_owned(),
        }
    }
}

impl Machine {
    pub(super) fn is_in_use(&self) -> bool {
        self.data != Data::None || self.has_data_elsewhere || self.process.is_some()
    }

    /// The environment of the service with these settings.
    pub(super) fn environment(&self, config: &Config) -> Variables {
        [&self.unit_variables[0], &config.variables, &self.unit_variables[1]]
            .into_iter()
            .flat_map(Variables::clone)
            .collect()
    }

    /// The environment of the service, now or at its next start.
    pub(super) fn current(&self) -> Variables {
        self.process.as_ref().map_or_else(|| self.environment(&self.config), |one| one.variables.clone())
    }
}

impl Config {
    /// The initial cluster token, which is random and so identifies the folder's cluster.
    pub(super) fn token(&self) -> &str {
        value(&self.variables, "ETCD_INITIAL_CLUSTER_TOKEN")
    }

    /// The storage quota in bytes, or `u64::MAX` if there is none.
    pub(super) fn quota(&self) -> u64 {
        let bytes = match flags::Kind::Signed.parse(value(&self.variables, "ETCD_QUOTA_BACKEND_BYTES")) {
            Ok(Value::Number(bytes)) => i64::try_from(bytes).unwrap_or_default(),
            _ => 0,
        };
        ::apply::Quota::from_flag(bytes).limit().unwrap_or(u64::MAX)
    }

    /// The files that `installed` lacks, or has with other contents.
    pub(super) fn new_files<'a>(&'a self, installed: &'a Config) -> impl Iterator<Item = &'a str> {
        let all = self.digests.iter().filter(|(name, digest)| installed.digests.get(*name) != Some(digest));
        all.map(|(name, _)| name.as_str())
    }

    /// The new certificate files that a running server reloads by itself. A CA file that drops a CA is left
    /// out, because only a restart closes the connections that this CA has authenticated.
    pub(super) fn new_certificates<'a>(&'a self, installed: &'a Config) -> Vec<&'a str> {
        // `ISSUED` names the files that come from the CAs. Its first two are the CA files, in the order of
        // `tls`.
        let drops = |name: &str| {
            (0..2).any(|at| name == ISSUED[at] && !installed.tls[at].cas.is_subset(&self.tls[at].cas))
        };
        self.new_files(installed).filter(|name| ISSUED.contains(name) && !drops(name)).collect()
    }

    /// The entries of a revocation list that `installed` lacks. `at` is 0 for the clients' list, and 1 for
    /// the peers'.
    pub(super) fn new_revocations<'a>(
        &'a self,
        installed: &'a Config,
        at: usize,
    ) -> impl Iterator<Item = &'a String> {
        let is_new =
            move |serial: &&String| !installed.tls[at].revoked.iter().any(|list| list.contains(*serial));
        self.tls[at].revoked.iter().flatten().filter(is_new)
    }

    pub(super) fn has_revocations(&self) -> bool {
        self.tls.iter().flat_map(|tls| &tls.revoked).any(|list| !list.is_empty())
    }

    pub(super) fn has_new_lists(&self, installed: &Config) -> bool {
        self.tls.iter().zip(&installed.tls).any(|(new, old)| new.revoked != old.revoked)
    }
}

/// The secrets in a value of [`SECRET`].
pub(super) fn secrets(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', '\n']).map(str::trim).filter(|secret| !secret.is_empty())
}

/// The names of the variables that differ.
pub(super) fn differing<'a>(one: &'a Variables, other: &'a Variables) -> BTreeSet<&'a str> {
    one.keys()
        .chain(other.keys())
        .map(String::as_str)
        .filter(|name| value(one, name) != value(other, name))
        .collect()
}

impl Goal {
    pub(super) fn members(&self) -> impl Iterator<Item = &String> {
        self.configs.keys().filter(|host| !self.standbys.contains(*host))
    }

    /// The machines that `apply` connects to: the listed and the removed ones, unless they are revoked.
    pub(super) fn contacted(&self) -> impl Iterator<Item = &String> {
        self.configs.keys().chain(self.history.removed.difference(&self.revoked))
    }

    /// Records in `history` that all machines match the folder. If an earlier version of a file then appears
    /// on a machine, it counts as a change from outside this folder. Of the removed machines, only those in
    /// `absent` are remembered.
    pub(super) fn complete(&self, history: &mut FolderHistory, absent: &Hosts) {
        let digests = |config: &Config| {
            config.digests.values().cloned().chain([settings_digest(&config.variables, true)]).collect()
        };
        history.written.extend(self.configs.iter().map(|(host, config)| (host.clone(), digests(config))));
        // `self.history` is the history as this run read it. A machine that was removed from the folder since
        // then is only in `history`, and stays in `history.removed` too.
        history.removed = &history.removed - &(&self.history.removed - absent);
        history.absent = absent & &history.removed;
        history.is_complete = true;
    }

    /// Updates the goal after the folder has revoked `hosts`. `lists` are the new revocation lists for
    /// clients and for peers.
    pub(super) fn revoke(&mut self, hosts: &Hosts, lists: &[Option<BTreeSet<String>>; 2]) {
        self.revoked.extend(hosts.iter().cloned());
        for (tls, list) in self.configs.values_mut().flat_map(|config| config.tls.iter_mut().zip(lists)) {
            tls.revoked.clone_from(list);
        }
    }

    pub(super) fn needs_restart(&self, host: &str, machine: &Machine) -> bool {
        self.new_package(machine).is_some() || !self.changes(host, machine).is_empty()
    }

    /// The listed machines that SSH reaches.
    pub(super) fn reached<'a>(
        &'a self,
        facts: &'a Facts,
    ) -> impl Iterator<Item = (&'a String, &'a Config, &'a Machine)> {
        self.configs.iter().filter_map(|(host, config)| Some((host, config, facts.machine(host)?)))
    }

    /// Whether a machine's settings are those of the folder's cluster.
    pub(super) fn owns(&self, machine: &Machine) -> bool {
        !machine.config.variables.is_empty()
            && self.configs.values().any(|config| config.token() == machine.config.token())
    }

    pub(super) fn package_for(&self, machine: &Machine) -> Option<&Package> {
        self.packages.iter().find(|one| {
            one.architecture == machine.architecture && machine.accepts[usize::from(one.is_debian)]
        })
    }

    pub(super) fn new_package(&self, machine: &Machine) -> Option<&Package> {
        self.package_for(machine).filter(|package| Some(&package.binary) != machine.binary.as_ref())
    }

    /// Describes the changes on a machine that need a restart. The descriptions contain no secret.
    pub(super) fn changes(&self, host: &str, machine: &Machine) -> Vec<String> {
        let config = &self.configs[host];
        let wanted = machine.environment(config);
        let mut current = machine.current();
        current.retain(|name, _| name.starts_with("ETCD_") || wanted.contains_key(name));
        let mut names =
            &differing(&config.variables, &machine.config.variables) | &differing(&wanted, &current);
        // Variables that matter only for joining need no restart. The exception is `ETCD_JOIN` on a machine
        // that is not a member yet.
        names.retain(|name| !FOR_JOINING.contains(name) || *name == JOIN && machine.data != Data::Member);
        let shown = |name: &str| match (value(&config.variables, name), flag_of(name)) {
            ("", _) => format!("no {name}"),
            (value, Some(flag)) if !api::secrets::is_secret(flag.name, value) => {
                format!("{name}={}", value.escape_debug())
            }
            _ => format!("a new {name}"),
        };
        let reloaded = config.new_certificates(&machine.config);
        // A new file needs a restart if the settings name it, and the server does not reload it by itself.
        let is_read_only_at_start =
            |name: &&str| !reloaded.contains(name) && named_files(&wanted).any(|(_, file)| file == *name);
        let files = config
            .new_files(&machine.config)
            .filter(is_read_only_at_start)
            .map(|name| format!("a new {name}"));
        // The running process may be older than the binary or the files that are already installed.
        let unread = machine
            .process
            .iter()
            .flat_map(|one| [(one.has_old_binary, "binary"), (one.has_old_files, "files")]);
        let unread = unread.filter(|(is_old, _)| *is_old).map(|(_, what)| format!("the installed {what}"));
        names.into_iter().map(shown).chain(files).chain(unread).collect()
    }

    /// The machines that SSH reaches, and that still accept a revoked certificate of a user.
    pub(super) fn admitting_users(&self, facts: &Facts) -> Hosts {
        // A revoked serial number that belongs to no machine is a user's.
        let admits = |config: &Config, machine: &Machine| {
            config.new_revocations(&machine.config, 0).any(|serial| !self.holders.contains_key(serial))
        };
        let all =
            self.reached(facts).filter(|(_, config, machine)| machine.is_in_use() && admits(config, machine));
        all.map(|(host, ..)| host.clone()).collect()
    }

    /// The machines that the new revocation lists would cut off: their certificate is revoked, and this run
    /// cannot give them a new one.
    pub(super) fn cut_off(&self, facts: &Facts) -> Hosts {
        let in_use = self.reached(facts).filter(|(.., machine)| machine.is_in_use());
        let serials = in_use.flat_map(|(_, config, machine)| config.new_revocations(&machine.config, 1));
        let hosts = serials.filter_map(|serial| self.holders.get(serial));
        hosts
            .filter(|host| !self.configs.contains_key(*host) || facts.machine(host).is_none())
            .cloned()
            .collect()
    }
}

/// Whether `is_available` is true for more than half of the voters.
pub(super) fn is_majority(voters: &Hosts, is_available: impl Fn(&String) -> bool) -> bool {
    2 * voters.iter().filter(|host| is_available(host)).count() > voters.len()
}

/// Joins items with commas, for a message.
pub(super) fn listed(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_joins_between_two_responses_is_in_all_lists() {
        let server = |hosts: &[&str]| {
            let members = hosts.iter().map(|host| ((*host).to_owned(), 1)).collect();
            Ok(Server { is_ready: true, members, ..Server::default() })
        };
        let mut lists_of_a = [&["a"][..], &["a", "b"]].into_iter();
        let mut facts = Facts { machines: BTreeMap::new(), servers: BTreeMap::new(), has_snapshot: false };
        facts.query_servers(|| {
            let of_a = lists_of_a.next().expect("servers that agree are not asked again");
            BTreeMap::from([("a".to_owned(), server(of_a)), ("b".to_owned(), server(&["a", "b"]))])
        });
        assert!(facts.serving().all(|(_, server)| server.members.len() == 2));
    }
}
