//! The summary and the next steps that `cairn init` prints. The tests of the manual's guides execute the
//! printed lines that begin with four spaces.

use crate::folder::texts::{BACKUP_URL, STATE, apply_command, endpoints};
use crate::folder::{Folder, KUBERNETES};
use crate::quoted;

pub(super) struct Steps<'a> {
    pub folder: &'a Folder,
    /// The hosts of the members, and then those of the standbys.
    pub lists: &'a [Vec<String>; 2],
    /// Whether the instructions include the flags and the certificate for kube-apiserver.
    pub has_kubernetes: bool,
}

impl Steps<'_> {
    fn dir(&self) -> String {
        quoted(&self.folder.dir.to_string_lossy())
    }

    pub(super) fn summary(&self, is_new: bool, expiry: &str) -> String {
        let dir = self.dir();
        let [members, standbys] = self.lists;
        // `shared` is the folder's `cluster.env`.
        let url = self.folder.shared.get(BACKUP_URL);
        let mut text = format!("Wrote {dir} for {}.\n", members.join(", "));
        if !standbys.is_empty() {
            text += &format!("Its standbys are {}.\n", standbys.join(", "));
        }
        text += "Keep this cluster folder private, and back it up: it has the CAs' keys and the cluster \
             secret.\n";
        text += &format!(
            "The certificates expire on {expiry}. To renew them, run `cairn init` again without hosts.\n"
        );
        text += &match url.strip_prefix("file://") {
            Some(path) => {
                format!("For backups, mount the same shared directory at {} on each machine.\n", quoted(path))
            }
            None if url.is_empty() => {
                "The cluster has no backups. To add them, run `cairn init` again with --backup-url.\n"
                    .to_owned()
            }
            None => format!("If the backup bucket needs credentials, add them to {dir}/cluster.env.\n"),
        };
        if members.len() < 3 {
            text += "A cluster needs three members to tolerate the failure of one.\n";
        }
        if is_new {
            text += "This is a NEW cluster with new CAs. To change an existing cluster instead, pass its \
                     cluster folder in --dir.\n";
        } else if self.folder.shared.get(STATE) != "existing" {
            // `apply` sets `ETCD_INITIAL_CLUSTER_STATE` to `existing` once it has seen the cluster.
            text += &format!("If the cluster has not been started yet, follow {dir}/steps.txt.\n");
        }
        text
    }

    /// The instructions for creating the cluster.
    pub(super) fn create(&self) -> String {
        let dir = self.dir();
        let apply = apply_command(&self.folder.dir);
        let backup =
            if self.folder.shared.get(BACKUP_URL).is_empty() { "" } else { "    cairn backup now\n" };
        let mut text = format!(
            "Install and start the cluster over SSH. For machines without apt, pass the archive:
    {apply} --create --package cairn_*.deb

Check it:
    . {dir}/client.env
{backup}    cairn status
    cairn check cluster

Add the job and the rules in {dir}/prometheus to your Prometheus.
"
        );
        if self.has_kubernetes {
            text += &format!(
                "
Give kube-apiserver these flags, and copy their files from {dir}/certs to a folder DIR:
  --etcd-servers={}
  --etcd-cafile=DIR/ca.crt --etcd-certfile=DIR/{KUBERNETES}.crt --etcd-keyfile=DIR/{KUBERNETES}.key
",
                quoted(&endpoints(&self.lists[0]))
            );
        }
        text
    }

    /// The next steps after a change of an existing folder. `previous_lists` has the members and the standbys
    /// from before the change.
    pub(super) fn change(&self, previous_lists: &[Vec<String>; 2], has_renewed: bool) -> String {
        let dir = self.dir();
        let apply = apply_command(&self.folder.dir);
        let adds_machines = self.lists.concat().iter().any(|host| !previous_lists.concat().contains(host));
        let package = if adds_machines { " --package cairn_*.deb" } else { "" };
        let mut text = format!("Review and make the changes on the machines:\n    {apply}{package}\n");
        if self.lists != previous_lists {
            text += &format!("    . {dir}/client.env\n");
            text += &format!("Update your clients' endpoints, and your Prometheus from {dir}/prometheus.\n");
        }
        if has_renewed {
            text += &format!("Give your applications their new certificates from {dir}/certs.\n");
        }
        text
    }
}
