//! Examples for facts that the randomized model does not generate. Each refusal is tested beside the most
//! similar case that is allowed.

use super::*;
use crate::apply::facts::{Facts, Machine, Server, Share};

/// A goal and facts for the members `m0` to `m2` and the standby `m3`.
struct Case {
    goal: Goal,
    facts: Facts,
}

impl Case {
    fn machine(&mut self, host: &str) -> &mut Machine {
        self.facts.machines.get_mut(host).unwrap().as_mut().unwrap()
    }

    fn servers(&mut self, change: impl Fn(&mut Server)) -> &mut Case {
        self.facts.servers.values_mut().flatten().for_each(change);
        self
    }

    /// The configuration that the folder specifies for `m1`.
    fn wanted(&mut self) -> &mut Config {
        self.goal.configs.get_mut("m1").unwrap()
    }

    /// Changes a setting of `m1` in the folder.
    fn set(&mut self, name: &str, value: &str) {
        self.wanted().variables.insert(format!("ETCD_{name}"), value.to_owned());
    }

    /// Changes a setting on `m1` itself, as an operator would by hand.
    fn edit(&mut self, name: &str, value: &str) -> &mut Case {
        let machine = self.machine("m1");
        machine.config.variables.insert(format!("ETCD_{name}"), value.to_owned());
        machine.settings = settings_digest(&machine.config.variables, true);
        self
    }

    fn stop(&mut self, hosts: &str) -> &mut Case {
        for host in hosts.split(' ') {
            self.machine(host).process = None;
            self.facts.servers.insert(host.to_owned(), Err(String::new()));
        }
        self
    }

    fn new_package(&mut self) {
        self.goal.packages.iter_mut().for_each(|package| package.binary = "newer".to_owned());
    }

    /// Allows `apply` to overwrite changes that were made on `m1` outside the folder.
    fn overwrite(&mut self) {
        self.goal.overwrite.insert("m1".to_owned());
    }

    /// Removes `m2` from the folder, and revokes its peer certificate.
    fn revoke(&mut self) {
        self.goal.configs.remove("m2");
        self.goal.revoked.insert("m2".to_owned());
        self.goal
            .configs
            .values_mut()
            .for_each(|config| config.tls[1].revoked = Some(["m2-0".to_owned()].into()));
    }

    /// Makes another program on `m1` listen on `address`.
    fn listen(&mut self, address: &str) -> &mut Case {
        self.machine("m1").preflight.listeners.push(address.parse().unwrap());
        self
    }

    /// Makes the machine `resolver` unable to resolve `name`.
    fn forget(&mut self, resolver: &str, name: &str) {
        self.machine(resolver).preflight.unresolved.insert(name.to_owned());
    }

    fn lose_ssh(&mut self, hosts: &str) {
        self.facts.machines.extend(hosts.split(' ').map(|host| (host.to_owned(), Err(String::new()))));
    }

    /// Makes the running `m1` write encrypted backups, while the folder has only the backup settings in
    /// `wanted`.
    fn encrypted(&mut self, wanted: &[(&str, &str)]) {
        self.edit("BACKUP_URL", "s3://b").edit("BACKUP_KEY_FILE", "/etc/cairn/key").overwrite();
        let machine = self.machine("m1");
        machine.process.as_mut().unwrap().variables = machine.config.variables.clone();
        wanted.iter().for_each(|(name, value)| self.set(name, value));
    }

    /// Installs the backup key file `key`, with the digest `old`, on `m1`. The folder gets the key files in
    /// `wanted`, each a name and a digest.
    fn keys(&mut self, wanted: &[(&str, &str)]) {
        self.edit("BACKUP_KEY_FILE", "/etc/cairn/key")
            .machine("m1")
            .config
            .digests
            .insert("key".into(), "old".into());
        let settings = settings_digest(&self.machine("m1").config.variables, true);
        self.goal.history.written.get_mut("m1").unwrap().extend([settings, "old".into()]);
        self.set("BACKUP_KEY_FILE", "/etc/cairn/key");
        self.wanted()
            .digests
            .extend(wanted.iter().map(|(name, digest)| (name.to_string(), digest.to_string())));
    }
}

/// The expected beginning of the plan or refusal, and the change that leads to it.
type Example = (&'static str, fn(&mut Case));

fn check(mut model: Model, examples: &[Example]) {
    model.dry_run().unwrap();
    for (expected, change) in examples {
        let mut case = Case { goal: model.operator.goal.clone(), facts: model.observe().unwrap() };
        change(&mut case);
        let lines = |plan: Plan| {
            String::from_iter(
                plan.steps
                    .into_iter()
                    .map(|step| step.text)
                    .chain(plan.left_out.into_values())
                    .chain(plan.notes),
            )
        };
        let text = first_plan(&case.goal, &case.facts).map_or_else(|why| why, |(_, plan)| lines(plan));
        assert!(text.starts_with(expected), "{expected}: {text}");
    }
}

#[test]
#[rustfmt::skip]
fn plans_and_refusals_for_a_running_cluster() {
    let mut model = Model::new(3, 1);
    model.apply().unwrap();
    check(model, &[
        ("m1 belongs to another cluster", |c| c.edit("INITIAL_CLUSTER_TOKEN", "x").overwrite()),
        ("m1 runs a server or has data", |c| { c.machine("m1").config = Config::default(); c.overwrite() }),
        ("m1 was changed outside this cluster folder, and differs in ETCD_CORS.", |c| _ = c.edit("CORS", "x")),
        ("m1: restart with no ETCD_CORS", |c| c.edit("CORS", "x").overwrite()),
        ("m1 has revocations", |c| { c.machine("m1").config.tls[1].revoked = Some(["1".into()].into()); c.overwrite() }),
        ("m1: install the revocation lists", |c| c.machine("m1").config.tls[1].revoked = None),
        ("m1 was changed outside", |c| _ = c.machine("m1").config.digests.insert("peer.crt".into(), "x".into())),
        ("m1 has a different backup key in /etc/cairn/key", |c| c.keys(&[("key", "new")])),
        ("m1: restart with", |c| c.keys(&[("key", "new"), ("old.key", "old")])),
        ("m1: restart with", |c| c.keys(&[])),
        ("m1 would lose ETCD_BACKUP_KEY_FILE", |c| c.encrypted(&[("BACKUP_URL", "s3://b")])),
        ("m1: restart with", |c| c.encrypted(&[("BACKUP_URL", "s3://b"), ("BACKUP_KEY_FILE", "none")])),
        ("m1: restart with", |c| c.encrypted(&[("BACKUP_URL", "s3://other")])),
        ("m1: restart with", |c| c.encrypted(&[])),
        ("m1 lacks the file /etc/cairn/key", |c| c.set("BACKUP_KEY_FILE", "/etc/cairn/key")),
        ("m1 would start with ETCD_FORCE", |c| c.set("FORCE_NEW_CLUSTER", "true")),
        ("m1: restart with ETCD_FORCE", |c| c.set("FORCE_NEW_CLUSTER", "false")),
        ("m1 has its data in another", |c| c.machine("m1").has_data_elsewhere = true),
        ("m1 would get another", |c| c.set("INITIAL_ADVERTISE_PEER_URLS", "x")),
        ("m1 has settings in", |c| c.set("CONFIG_FILE", "x")),
        ("m1 would get an ETCD_QUOTA", |c| c.servers(|s| (s.bytes_in_use, s.quota) = (9, 20)).set("QUOTA_BACKEND_BYTES", "8")),
        ("m1: restart", |c| c.servers(|s| (s.bytes_in_use, s.quota) = (9, 8)).set("QUOTA_BACKEND_BYTES", "8")),
        ("m1: restart with a new ETCD_DISCOVERY_PASSWORD", |c| c.set("DISCOVERY_PASSWORD", "x")),
        ("m1: restart with the installed binary", |c| c.machine("m1").process.as_mut().unwrap().has_old_binary = true),
        ("m1 has no working mount at file:///b", |c| { c.machine("m1").share = Share::Unmounted; c.set("BACKUP_URL", "file:///b") }),
        ("m1: restart with ETCD_BACKUP_URL=file:///b", |c| c.set("BACKUP_URL", "file:///b")),
        ("m1: restart with ETCD_CORS=x", |c| { c.machine("m1").share = Share::Unmounted; c.set("CORS", "x") }),
        ("m1 runs a server outside", |c| c.machine("m1").process = None),
        ("m1 needs Cairn's Debian package for arm", |c| c.machine("m1").architecture = "arm".into()),
        ("m1 has no valid certificates", |c| c.wanted().tls[0].has_expired = true),
        ("m0 and m1 serve as two", |c| c.facts.servers.get_mut("m1").unwrap().as_mut().unwrap().cluster = 2),
        ("cluster: save a snapshot", |c| c.servers(|s| s.version = "0.8.0".into()).new_package()),
        ("m0, m1, m2: install the files, and start", |c| c.stop("m0 m1 m2 m3").new_package()),
        ("a promotion has fenced", |c| _ = c.servers(|s| s.is_fenced = true)),
        ("m2 is a member that this cluster folder does not list", |c| _ = c.goal.configs.remove("m2")),
        ("m1 is a member without data", |c| c.stop("m1").machine("m1").data = Data::None),
        ("m1 has another program", |c| { c.stop("m1").listen("[::]:2379").machine("m1").data = Data::None; c.overwrite() }),
        ("m1 runs a server outside", |c| { let m1 = c.machine("m1"); (m1.process, m1.data) = (None, Data::None); c.overwrite() }),
        ("m1 has data that belongs to no current member", |c| c.stop("m1").machine("m1").data = Data::Outdated),
        ("m3 is a member, but", |c| c.stop("m0 m1 m2 m3").machine("m3").data = Data::Member),
        ("m0 stays stopped, since the standby m3", |c| c.stop("m0 m1 m2 m3").lose_ssh("m3")),
        ("m0 stays stopped, since the members' data", |c| c.stop("m0 m1 m2").machine("m1").origin = "x".into()),
        ("m0, m1: install the files, and start", |c| c.stop("m0 m1 m2").lose_ssh("m2")),
        ("The cluster reports problems: BackupFails.", |c| _ = c.servers(|s| s.problems = ["BackupFails".into()].into())),
        ("The NOSPACE alarm", |c| _ = c.servers(|s| s.alarms = ["NOSPACE".into()].into())),
        ("m0, m1, m3: install the revocation lists", |c| c.revoke()),
        ("revoking m2 would cost", |c| c.servers(|s| s.disconnected = ["m0".into(), "m1".into()].into()).revoke()),
        ("SSH reaches no majority of the members m0, m1, m2. Restore SSH access. If most members are permanently lost, see docs/recover.md\nm1: \nm2: ", |c| c.lose_ssh("m1 m2")),
        ("m1: restart with the installed files", |c| c.machine("m1").process.as_mut().unwrap().has_old_files = true),
        ("m1 is running, but --files-only", |c| { c.goal.is_files_only = true; c.set("CORS", "x") }),
    ]);
}

#[test]
#[rustfmt::skip]
fn plans_and_refusals_for_empty_machines() {
    check(Model::new(3, 1), &[
        ("m0, m1, m2: install the files, and create", |c| c.machine("m3").share = Share::Unmounted),
        ("m1 has no working mount", |c| c.machine("m1").share = Share::Unmounted),
        (" has backups", |c| c.machine("m1").share = Share::HasBackups),
        ("no machine has data. To create", |c| c.goal.creates = false),
        ("no reachable machine has data, but m3", |c| c.lose_ssh("m3")),
        ("this cluster has run", |c| c.goal.exists = true),
        ("m0: install the files, and start nothing", |c| (c.goal.exists, c.goal.is_files_only) = (true, true)),
        ("m1 has systemd 219, but", |c| c.machine("m1").systemd = Some(219)),
        ("m0, m1, m2: install", |c| c.machine("m1").systemd = Some(239)),
        ("m1 is not an address", |c| c.machine("m1").lacks_address = true),
        ("m1 has another program that listens on [::]:2379", |c| _ = c.listen("[::]:2379")),
        ("m1 has another program", |c| _ = c.listen("127.0.0.1:2379")),
        ("m1 has another program", |c| c.listen("0.0.0.0:2379").set("LISTEN_CLIENT_URLS", "https://10.0.0.1:2379")),
        ("m0, m1, m2: install", |c| _ = c.listen("0.0.0.0:22")),
        ("m0, m1, m2: install", |c| c.listen("127.0.0.1:2379").set("LISTEN_CLIENT_URLS", "https://10.0.0.1:2379")),
        ("m1 cannot resolve m1.", |c| c.forget("m1", "m1")),
        ("m3 cannot resolve m0.", |c| c.forget("m3", "m0")),
        ("m0, m1, m2: install", |c| c.forget("m0", "m3")),
        ("m1 cannot keep its data in /home: x", |c| _ = c.machine("m1").preflight.unusable_dirs.insert("/home".into(), "x".into())),
        ("m1 belongs to another cluster: its ETCD_INITIAL_CLUSTER_TOKEN differs from that of this cluster folder. The creation", |c| {
            c.edit("INITIAL_CLUSTER_TOKEN", "x").edit("INITIAL_CLUSTER_STATE", "new");
        }),
        ("m1 has a clock", |c| c.machine("m1").has_late_clock = true),
    ]);
}
