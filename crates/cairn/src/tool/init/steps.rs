//! The steps that `cairn init` prints. `scripts/test/guides` executes the lines that begin with four spaces, and compares them
//! with the production guide.

use std::path::Path;

use super::KUBERNETES;
use super::settings::endpoints;
use crate::tool::restore::quoted;

#[derive(Default)]
pub(super) struct Steps<'a> {
    /// Quoted for the shell.
    pub dir: String,
    /// Without the revoked ones.
    pub hosts: &'a [String],
    pub join: &'a str,
    pub backup_url: &'a str,
    pub has_new_settings: bool,
    pub has_kubernetes: bool,
}

impl Steps<'_> {
    /// The output of a run. `known` are the hosts that had valid certificates before it, and none for a new cluster.
    pub(super) fn after_run(&self, known: Option<&[String]>, expiry: &str, notes: &str) -> String {
        let Steps { dir, hosts, .. } = self;
        let mut lines = vec![
            format!("Wrote {dir} for {}.", hosts.join(", ")),
            "Keep this folder private, and back it up: it has the CAs' keys and the secret.".to_owned(),
            format!("The new certificates expire on {expiry}. To renew them, run this again."),
        ];
        if self.backup_url.is_empty() {
            lines.push(
                "The cluster has no backups. To add them, run this again with --backup-url.".to_owned(),
            );
        } else if !self.backup_url.starts_with("file:") {
            lines.push(format!("If you add the bucket's credentials to {dir}/cluster.env, run this again."));
        }
        if hosts.len() < 3 {
            lines.push("A cluster needs three members to tolerate the failure of one.".to_owned());
        }
        if known.is_some() {
            lines.push(format!("If the cluster has not been started yet, follow {dir}/steps.txt."));
        } else {
            lines.push(
                "This is a NEW cluster with new CAs. For one that exists, run this with its --dir instead."
                    .to_owned(),
            );
        }
        let old = known.unwrap_or_default();
        let new = Vec::from_iter(hosts.iter().filter(|host| !old.contains(host)).cloned());
        let steps = match (old, &new[..]) {
            _ if known.is_none() => self.create(),
            ([], _) => self.deploy(hosts),
            (old, []) if self.has_new_settings => self.apply_settings(old),
            (old, new) if self.has_new_settings => self.apply_settings(old) + "\n" + &self.add(old, new),
            (_, []) => self.renew(),
            (old, new) => self.add(old, new),
        };
        format!("{}\n{notes}\n{steps}", lines.join("\n"))
    }

    pub(super) fn create(&self) -> String {
        let Steps { dir, hosts, .. } = self;
        let user = |name| {
            format!("    cairn user add {name} --no-password\n    cairn user grant-role {name} root\n")
        };
        let (mut users, mut api_server) = (user("root"), String::new());
        if self.has_kubernetes {
            users += &user(KUBERNETES);
            api_server = format!(
                "
Give kube-apiserver these flags, and copy their files from {dir}/certs to a folder DIR:
  --etcd-servers={}
  --etcd-cafile=DIR/ca.crt --etcd-certfile=DIR/{KUBERNETES}.crt --etcd-keyfile=DIR/{KUBERNETES}.key
",
                endpoints(hosts)
            );
        }
        let backup = if self.backup_url.is_empty() { "" } else { "    cairn backup now\n" };
        format!(
            "{}{users}    cairn auth enable

Check the cluster:
{backup}    cairn status
    cairn check cluster

Add the job and the rules in {dir}/prometheus to your Prometheus.
{api_server}",
            self.deploy(hosts)
        )
    }

    fn add(&self, old: &[String], new: &[String]) -> String {
        let (dir, old, join) = (&self.dir, old.join(" "), self.join);
        format!(
            "{}    cairn status

Update the list on the other machines, which need no restart:
    for host in {old}; do
      ssh -t $host \"sudo sed -i '/^ETCD_CLUSTER_SIZE=/d; s/^ETCD_JOIN=.*/ETCD_JOIN={join}/' /etc/cairn/cairn.env\"
    done

They keep their earlier certificates until you renew those.
Update your clients' endpoints, and your Prometheus from {dir}/prometheus.
",
            self.deploy(new)
        )
    }

    fn apply_settings(&self, hosts: &[String]) -> String {
        let (dir, list) = (&self.dir, hosts.join(" "));
        let (backups, copy) = (self.prepare_backups(), self.copy(hosts, "cairn-files/*"));
        format!(
            "The settings have changed.
{backups}Copy the files, which replaces each cairn.env, and restart one member at a time:
{copy}
    for host in {list}; do ssh -t $host sudo systemctl restart cairn || break; done
    . {dir}/client.env
    cairn check cluster

If a restart keeps waiting, `journalctl -u cairn` there has the reason.
Replicas with these settings also need {dir}/certs/*.crl in /etc/cairn.
"
        )
    }

    pub(super) fn copy_lists(&self) -> String {
        let (dir, list) = (&self.dir, self.hosts.join(" "));
        format!(
            "Copy them. Running members close the revoked connections within ten seconds:
{}

Also copy {dir}/certs/*.crl to every replica and proxy.
`cairn status` names a member that has missed the copy.
If a machine does not print two settings here, copy all files as in {dir}/steps.txt, and restart it:
    for host in {list}; do ssh -t $host sudo grep CRL_FILE /etc/cairn/cairn.env; done
",
            self.copy(self.hosts, "cairn-files/*.crl")
        )
    }

    /// For a `host` whose variable `name` is not `path`.
    pub(super) fn enable_lists(&self, host: &str, name: &str, path: &str, has_other: bool) -> String {
        let dir = &self.dir;
        let list = path.replace("/etc/cairn", &format!("{dir}/certs"));
        let merge = format!(
            "Delete your ETCD_{name} from {dir}/cluster.env and each cairn.env.
To keep the entries of your own list, copy it over {list}.\n"
        );
        format!(
            "{host} does NOT use them yet: its settings lack ETCD_{name}={path}.
{}Run this and follow its steps, which restart one member at a time:
    cairn init --dir {dir}
",
            if has_other { &merge } else { "" }
        )
    }

    /// Leaves `cairn.env` alone, which may have been edited on the machines.
    fn renew(&self) -> String {
        let dir = &self.dir;
        format!(
            "Copy the new certificates, which running members load without a restart:
{}
    . {dir}/client.env
    cairn check cluster

Give your applications their new certificates from {dir}/certs.
To apply changed settings, copy all files as in {dir}/steps.txt, and restart
one member at a time.
",
            self.copy(self.hosts, "cairn-files/server.* cairn-files/peer.* cairn-files/*ca.cr?")
        )
    }

    fn deploy(&self, hosts: &[String]) -> String {
        let (dir, list) = (&self.dir, hosts.join(" "));
        let (backups, copy) = (self.prepare_backups(), self.copy(hosts, "cairn-files/*"));
        format!(
            "Install Cairn on each of {list}. Without apt, see docs/production.md.
  sudo useradd --system --uid 379 --user-group --home-dir /var/lib/cairn --shell /usr/sbin/nologin cairn
  sudo apt install ./cairn_*.deb
{backups}
Run the rest on this machine, one command at a time. Copy the files:
{copy}

Start the members, wait for them, and connect:
    for host in {list}; do ssh -t $host sudo systemctl enable --now --no-block cairn; done
    for host in {list}; do ssh -t $host sudo systemctl start cairn; done
    . {dir}/client.env
"
        )
    }

    fn prepare_backups(&self) -> String {
        let Some(folder) = self.backup_url.strip_prefix("file://") else { return String::new() };
        // The unit makes /srv writable. It must not name the share, or the member could not start while that is down.
        let is_writable = Path::new(folder).starts_with("/srv");
        let setting = match Path::new(folder).parent().and_then(Path::to_str) {
            None | Some("/") => "ProtectSystem=full".to_owned(),
            Some(above) => format!("ReadWritePaths={}", quoted(above)),
        };
        let folder = quoted(folder);
        let allow = format!(
            "  sudo systemctl edit cairn     # add {setting} under [Service]; name no path on the share\n"
        );
        format!(
            "On each, mount the same shared folder at {folder}, and let the service write to it:
  sudo install -d -o cairn -g cairn -m 0700 {folder}\n{}",
            if is_writable { "" } else { &allow }
        )
    }

    /// Uses two connections, so that sudo has a terminal to ask for a password. Renames the files into place, since a member
    /// rejects new connections while a list is half written.
    fn copy(&self, hosts: &[String], files: &str) -> String {
        let (dir, hosts) = (&self.dir, hosts.join(" "));
        format!(
            "    for host in {hosts}; do
      tar -cf - -C {dir}/$host . | ssh $host 'mkdir -pm 700 cairn-files && tar -xmf - -C cairn-files' &&
      ssh -t $host 'sudo install -D -o cairn -m 0600 -t /etc/cairn/.new {files} &&
        sudo sh -c \"mv /etc/cairn/.new/* /etc/cairn/\" && rm -r cairn-files'
    done"
        )
    }
}
