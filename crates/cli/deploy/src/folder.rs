//! Reads and writes the cluster folder.
//!
//! The folder's state consists of `cluster.env`, the lines that the operator has added to each machine's
//! `cairn.env`, the certificates with their record, and `machines.json`. Every run derives the other files
//! from that state, so it also completes an interrupted run. Only files that change are written.

mod check;
pub(crate) mod texts;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ctl::Call;
use go_compat::flags::{Flag, Kind, flag};
use serde::{Deserialize, Serialize};

use crate::cert::{self, record::Owner, record::Record};
use crate::env_file::{self, Variables};
use crate::files::{self, PRIVATE, PUBLIC, SHARED, digest, entries, read, write};
use texts::{JOIN, STANDBYS, Shared};

pub(crate) const DIR: Flag =
    flag("dir", Kind::Text, "cairn-cluster", "the cluster folder, which has the certificates and settings");
pub(crate) const SETTINGS: &str = "cairn.env";
/// The name of kube-apiserver's user.
pub(crate) const KUBERNETES: &str = "kubernetes";

const DASHBOARD: &str = include_str!("../../../../docs/reference/dashboard.json");
const CLIENT: &str = "client.env";
const HISTORY: &str = "machines.json";
/// The files that only the first run creates, and that cannot be derived again.
const STATE: [&str; 5] = [SHARED, "certs/ca.crt", "certs/ca.key", "certs/peer-ca.crt", "certs/peer-ca.key"];
/// The names in the cluster folder that are not machines' directories, and so cannot be hosts.
const RESERVED: [&str; 6] = [SHARED, HISTORY, "certs", CLIENT, "prometheus", "steps.txt"];

/// The contents of a machine's `/etc/cairn`, by file name.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// The contents of [`HISTORY`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct FolderHistory {
    /// The machines that were removed from the folder, and that `apply` has not yet seen disabled or revoked.
    pub removed: BTreeSet<String>,
    /// The machines in `removed` that are out of the cluster, but were unreachable.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<String>,
    /// The digests of the files that the folder has had for each machine, since all machines last matched it.
    pub written: BTreeMap<String, BTreeSet<String>>,
    /// Whether there has been a time at which all machines matched the folder. Until then, a machine can have
    /// earlier certificates and lists of members and standbys that `written` lacks, because Cairn 0.5.0 did
    /// not record them.
    pub is_complete: bool,
    /// Whether `apply` has begun to create the cluster, and has not yet seen authentication enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_creating: bool,
    /// The value of `cairn init --runbook-url`. It is not in `cluster.env`, because a change of that file
    /// restarts the members.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub runbook_url: String,
}

impl FolderHistory {
    /// Stops counting the `listed` machines as removed, because the folder has them again.
    pub(crate) fn forget(&mut self, listed: &[String]) {
        [&mut self.removed, &mut self.absent]
            .into_iter()
            .for_each(|hosts| hosts.retain(|host| !listed.contains(host)));
    }
}

pub(crate) struct Folder {
    pub dir: PathBuf,
    /// The absolute path of the directory with the CAs.
    pub certs: PathBuf,
    /// The text of `cluster.env`.
    pub shared: Shared,
    pub history: FolderHistory,
    pub record: Record,
}

impl Folder {
    /// The path of the folder: `--dir`, or without that flag the working directory if it is a cluster folder.
    pub(crate) fn named(call: &Call) -> &Path {
        let is_inside = !call.flags.is_given("dir") && STATE.iter().all(|name| Path::new(name).exists());
        Path::new(if is_inside { "." } else { call.flags.text("dir") })
    }

    /// Locks and reads a folder, or begins a new one. Fails if one of the [`STATE`] files is lost, since the
    /// members would reject a replacement.
    pub(crate) fn open(dir: &Path) -> Result<Folder, String> {
        let certs = std::path::absolute(dir).map_err(|error| format!("--dir: {error}"))?.join("certs");
        let record = Record::open(&certs, &files::machines(&certs))?;
        // A first run that is interrupted before it has written the settings leaves only certificates.
        // The folder counts as used if it has anything else of its own.
        let is_used = RESERVED.iter().any(|name| *name != "certs" && dir.join(name).exists())
            || entries(dir).any(|entry| files::is_machine(&entry));
        let advice = "restore the file from a backup of the cluster folder";
        for file in STATE.map(|name| dir.join(name)) {
            if is_used && read(&file)?.is_empty() {
                let file = file.display();
                return Err(format!(
                    "{file} is missing or empty: {advice}, or choose another --dir for a new cluster"
                ));
            }
        }
        let mut shared = if is_used { Shared(read(&dir.join(SHARED))?) } else { Shared::new()? };
        // `corrected` rewrites shell syntax that systemd would misread. Only its syntax errors matter here:
        // the rewritten text is derived again for each machine.
        check::corrected(&dir.join(SHARED), &shared.0)?;
        // The variables that name the revocation lists are added if they are missing.
        shared.add_lists();
        let history = match read(&dir.join(HISTORY))?.as_str() {
            "" => FolderHistory::default(),
            text => serde_json::from_str(text)
                .map_err(|error| format!("{HISTORY} is damaged ({error}): {advice}, or delete it"))?,
        };
        let mut folder = Folder { dir: dir.to_owned(), certs, shared, history, record };
        // The digests of the machines' files are recorded, because the operator may have copied these files
        // to the machines by hand.
        for machine in files::machines(&folder.certs) {
            folder
                .remember(&machine.file_name().unwrap_or_default().to_string_lossy(), &files::all(&machine)?);
        }
        Ok(folder)
    }

    /// The hosts of the members, and the hosts of the standbys.
    pub(crate) fn lists(&self) -> Result<[Vec<String>; 2], String> {
        let [members, standbys] = [JOIN, STANDBYS].map(|name| self.shared.get(name));
        // Parsing both lists together detects a host that is in both.
        parse_hosts(&format!("{members},{standbys}"))
            .map_err(|why| format!("{JOIN} or {STANDBYS} in {SHARED}: {why}"))?;
        Ok([parse_hosts(&members)?, parse_hosts(&standbys)?])
    }

    pub(crate) fn is_revoked(&self, host: &str) -> bool {
        self.record.is_revoked(&Owner::machine(host))
    }

    /// Derives and checks the settings of `hosts`. Returns each host's settings together with the shared
    /// files that these settings name, and the text of any warnings.
    pub(crate) fn settings(&self, hosts: &[String]) -> Result<(BTreeMap<String, Files>, String), String> {
        let [members, standbys] = self.lists()?;
        let mut warnings = BTreeSet::new();
        let mut all = BTreeMap::new();
        for host in hosts {
            // These are the generated lines before and after the shared settings.
            let around = texts::generated(host, &members, &standbys);
            all.insert(host.clone(), check::machine(self, host, hosts, &around, &mut warnings)?);
        }
        Ok((all, String::from_iter(warnings.iter().map(|warning| format!("warning: {warning}\n")))))
    }

    /// Adds to each machine's entry in `machines` the CA files, the revocation lists, and all other files in
    /// that machine's directory within the cluster folder.
    pub(crate) fn complete(&mut self, machines: &mut BTreeMap<String, Files>) -> Result<(), String> {
        let mut common = self.record.lists()?;
        for ca in ["ca.crt", "peer-ca.crt"] {
            common.insert(ca.to_owned(), read(&self.certs.join(ca))?.into());
        }
        for (host, files) in machines {
            *files = files::all(&self.dir.join(host))?
                .into_iter()
                .chain(common.clone())
                .chain(files.clone())
                .collect();
            self.remember(host, files);
        }
        Ok(())
    }

    /// Adds the digests of a machine's files to the history, so that `apply` can tell them from outside
    /// changes. Revocation lists are left out, because each signing changes them.
    fn remember(&mut self, host: &str, files: &Files) {
        let written = self.history.written.entry(host.to_owned()).or_default();
        for (name, bytes) in files {
            if name == SETTINGS {
                let variables = env_file::variables(&String::from_utf8_lossy(bytes));
                written.insert(settings_digest(&variables, self.history.is_complete));
            } else if !files::is_list(name) {
                written.insert(digest(bytes));
            }
        }
    }

    /// Writes the revocation lists, the folder's state, the files of `machines`, and the files for clients
    /// and Prometheus.
    pub(crate) fn write(&mut self, machines: &BTreeMap<String, Files>) -> Result<(), String> {
        self.record.write_lists(&Vec::from_iter(machines.keys().map(|host| self.dir.join(host))))?;
        self.save()?;
        for (host, files) in machines {
            let folder = self.dir.join(host);
            for (name, bytes) in files.iter().filter(|(name, _)| !files::is_list(name)) {
                write(&folder, name, bytes, if files::is_public(name) { PUBLIC } else { PRIVATE })?;
            }
        }
        let [mut members, mut standbys] = self.lists()?;
        [&mut members, &mut standbys]
            .iter_mut()
            .for_each(|list| list.retain(|host| machines.contains_key(host)));
        // The paths in `client.env` differ in each copy of the folder. The file is rewritten only if they no
        // longer work, or if the endpoints have changed.
        if self.client_setting("ETCDCTL_ENDPOINTS") != texts::endpoints(&members)
            || !Path::new(&self.client_setting("ETCDCTL_CACERT")).exists()
        {
            self.write_client(&members)?;
        }
        let prometheus = self.dir.join("prometheus");
        write(&prometheus, "prometheus.yml", &texts::prometheus(&members, &standbys), PUBLIC)?;
        write(&prometheus, "cairn-alerts.yml", &texts::alerts(&self.history.runbook_url), PUBLIC)?;
        write(&prometheus, "dashboard.json", DASHBOARD, PUBLIC)
    }

    /// Writes [`CLIENT`] with the members among `hosts`.
    pub(crate) fn write_client(&self, hosts: &[String]) -> Result<(), String> {
        let [mut members, _] = self.lists()?;
        members.retain(|host| hosts.contains(host));
        write(&self.dir, CLIENT, &texts::client(&members, &self.certs), PRIVATE)
    }

    fn client_setting(&self, name: &str) -> String {
        let all = env_file::assignments(&read(&self.dir.join(CLIENT)).unwrap_or_default());
        all.into_iter().rfind(|one| one.name == name).map(|one| one.value).unwrap_or_default()
    }

    /// Returns a warning if the CA's private key is world-readable, as it is after a git checkout.
    pub(crate) fn warnings(&self) -> String {
        let is_open = |path: &Path| path.metadata().is_ok_and(|file| file.permissions().mode() & 0o005 != 0);
        if ![&self.dir, &self.certs, &self.certs.join("ca.key")].iter().all(|path| is_open(path)) {
            return String::new();
        }
        let dir = crate::quoted(&self.dir.to_string_lossy());
        format!("warning: the private keys of the CAs are world-readable. Run `chmod -R go-rwx {dir}`\n")
    }

    /// Writes `cluster.env` and the history.
    pub(crate) fn save(&self) -> Result<(), String> {
        if read(&self.dir.join(SHARED))? != self.shared.0 {
            write(&self.dir, SHARED, &self.shared.0, PRIVATE)?;
        }
        let text = serde_json::to_string_pretty(&self.history).map_err(|error| error.to_string())?;
        write(&self.dir, HISTORY, &(text + "\n"), PRIVATE)
    }
}

/// Adds to the folder's `.gitignore` what must not be committed: snapshots, which have all data, and
/// `client.env`, which has the paths of this copy.
pub(crate) fn keep_out_of_git(dir: &Path) -> Result<(), String> {
    let mut text = read(&dir.join(".gitignore"))?;
    for pattern in ["*.db", "*.db.part", "/client.env"] {
        if !text.lines().any(|line| line == pattern) {
            let gap = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
            text += &format!("{gap}{pattern}\n");
        }
    }
    write(dir, ".gitignore", &text, PUBLIC)
}

/// A digest of settings that ignores their spelling, and `ETCD_INITIAL_CLUSTER_STATE`. The variables that
/// list the machines are included only if `counts_lists` is true.
pub(crate) fn settings_digest(variables: &Variables, counts_lists: bool) -> String {
    let pairs = variables.iter().filter(|(name, _)| !uncounted(counts_lists).contains(&name.as_str()));
    digest(String::from_iter(pairs.map(|(name, value)| format!("{name}={value}\0"))).as_bytes())
}

/// The variables that [`settings_digest`] leaves out.
pub(crate) fn uncounted(counts_lists: bool) -> &'static [&'static str] {
    if counts_lists { &[texts::STATE] } else { &texts::FOR_JOINING }
}

/// The files that the settings name, each with its variable.
pub(crate) fn named_files(variables: &Variables) -> impl Iterator<Item = (&str, &str)> {
    variables.iter().flat_map(|(name, value)| {
        let files = value.split([',', '=']).filter_map(|path| path.strip_prefix("/etc/cairn/"));
        files.filter(|file| !file.is_empty() && !file.contains('/')).map(move |file| (name.as_str(), file))
    })
}

pub(crate) fn parse_hosts(list: &str) -> Result<Vec<String>, String> {
    let mut hosts = Vec::new();
    for host in list.split(',').map(|item| item.trim().to_ascii_lowercase()).filter(|item| !item.is_empty()) {
        let why = if cert::host(&host) != Some(&host) || host.starts_with(['*', '-']) {
            "is not a plain DNS name or IP address; leave out any user, scheme, brackets and port"
        } else if RESERVED.contains(&host.as_str()) {
            "is a reserved name in the cluster folder; use the machine's full DNS name or its IP address"
        } else if hosts.contains(&host) {
            "is listed twice"
        } else {
            hosts.push(host);
            continue;
        };
        return Err(format!("{host:?} {why}"));
    }
    Ok(hosts)
}
