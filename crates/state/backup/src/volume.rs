//! Finds the file system that a directory is on, in Linux's table of mounts. The module `location` uses this
//! to distinguish an unmounted share from an emptied one.

use std::path::{Path, PathBuf};

use apply::backups::Volume;

use crate::manifest::digest;

/// The file system of `dir`, which must be a path without symbolic links. `None` on a system without
/// `/proc/self/mountinfo`.
pub(crate) fn of(dir: &Path) -> Option<Volume> {
    in_table(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").ok()?), dir)
}

/// The file system on which `dir` would be created.
pub(crate) fn of_missing(dir: &Path) -> Option<Volume> {
    // A link that leads nowhere counts as existing, and has no result, since its target may be unmounted.
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok())?;
    of(&existing.canonicalize().ok()?.join(dir.strip_prefix(existing).ok()?))
}

/// Finds the file system of `dir` in the text of the mount table. The resulting ID is the same on all
/// machines that mount a share under the same name, and differs from the ID that `dir` has while the share is
/// not mounted.
fn in_table(table: &str, dir: &Path) -> Option<Volume> {
    let mounts = Vec::from_iter(table.lines().filter_map(Mount::parse));
    let enclosing_mounts = || mounts.iter().filter(|mount| dir.starts_with(&mount.point));
    // A mount can hide another one, so the search follows the path from the root, as the kernel does. Each
    // step enters the child of the current mount whose mount point comes first on the way to `dir`.
    let mut found = enclosing_mounts().min_by_key(|mount| mount.depth())?;
    while let Some(inner) = enclosing_mounts()
        .filter(|mount| mount.parent == found.id && mount.id != found.id)
        .min_by_key(|mount| mount.depth())
    {
        found = inner;
    }
    // The path of `dir` within its file system.
    let within = PathBuf::from_iter(found.root.join(dir.strip_prefix(&found.point).ok()?).components());
    let id = format!("{} {} {}", found.kind, found.source, within.display());
    Some(Volume {
        mount_point: found.point.display().to_string(),
        id: digest(id.as_bytes())[..16].to_owned(),
    })
}

/// A line of the table. `proc_pid_mountinfo(5)` describes the fields.
struct Mount<'a> {
    id: &'a str,
    parent: &'a str,
    /// The directory within the file system that appears at the mount point. It is `/`, except for a bind
    /// mount.
    root: PathBuf,
    point: PathBuf,
    kind: &'a str,
    source: &'a str,
}

impl Mount<'_> {
    fn parse(line: &str) -> Option<Mount<'_>> {
        let (mount, file_system) = line.split_once(" - ")?;
        let [id, parent, _device, root, point, ..] = Vec::from_iter(mount.split(' '))[..] else {
            return None;
        };
        let [kind, source, ..] = Vec::from_iter(file_system.split(' '))[..] else { return None };
        Some(Mount { id, parent, root: unescape(root), point: unescape(point), kind, source })
    }

    fn depth(&self) -> usize {
        self.point.components().count()
    }
}

/// Decodes the table's octal escapes for space, tab, newline and backslash.
fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const ROOT: &str = "20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n";
    const SHARE: &str = "30 20 0:50 / /srv/my\\040backups rw - nfs4 server:/export rw,vers=4.2\n";

    fn volume(lines: &[&str]) -> Volume {
        in_table(&lines.concat(), Path::new("/srv/my backups/etcd")).unwrap()
    }

    #[test]
    fn a_share_differs_from_its_mount_point_and_is_the_same_on_each_machine() {
        let share = volume(&[ROOT, SHARE]);
        assert_eq!(share.mount_point, "/srv/my backups");
        assert_ne!(share.id, volume(&[ROOT]).id);
        let other_machine = "77 20 0:99 / /srv/my\\040backups ro - nfs4 server:/export ro\n";
        assert_eq!(volume(&[other_machine, ROOT]), share);
    }

    #[test]
    fn a_missing_directory_has_the_file_system_that_it_gets_unless_it_is_behind_a_broken_link() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("backups/etcd");
        let link = parent.path().join("link");
        std::os::unix::fs::symlink(&dir, &link).unwrap();
        assert_eq!(of_missing(&link.join("below")), None);
        let expected = of_missing(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        assert_eq!(of(&dir.canonicalize().unwrap()), expected);
    }

    #[test]
    fn a_bind_mount_has_the_id_of_the_directory_that_it_shows() {
        let of_systemd = "31 20 8:1 /srv /srv rw - ext4 /dev/sda1 rw\n";
        let of_elsewhere = "31 20 8:1 /data /srv rw - ext4 /dev/sda1 rw\n";
        assert_eq!(volume(&[ROOT, of_systemd]).id, volume(&[ROOT]).id);
        assert_ne!(volume(&[ROOT, of_elsewhere]).id, volume(&[ROOT]).id);
    }

    #[test]
    fn a_mount_hides_those_at_and_below_its_mount_point() {
        let on_top = "32 30 0:60 / /srv/my\\040backups rw - tmpfs none rw\n";
        let above = "33 20 0:61 / /srv rw - tmpfs none rw\n";
        assert_ne!(volume(&[ROOT, SHARE, on_top]).id, volume(&[ROOT, SHARE]).id);
        assert_eq!(volume(&[ROOT, SHARE, above]), volume(&[ROOT, above]));
    }
}
