//! The commands for scheduled backups, on a copy of a fixture: two full backups, of revisions 2 and 3, and
//! increments up to revision 4.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

struct Backups(tempfile::TempDir);

impl Backups {
    fn new() -> Backups {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../state/backup/tests/data/lives/.");
        let dir = tempfile::tempdir().unwrap();
        assert!(Command::new("cp").arg("-R").arg(fixture).arg(dir.path()).status().unwrap().success());
        Backups(dir)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.command("", arguments).output().unwrap()
    }

    /// `setup` is for the shell that becomes the command.
    fn command(&self, setup: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("{setup}\nexec \"$@\""), "sh", env!("CARGO_BIN_EXE_cairn")]);
        command.env_clear().env("ETCD_BACKUP_URL", format!("file://{}/backups", self.0.path().display()));
        command
            .args(arguments)
            .args(["--key-file", "key"])
            .current_dir(self.0.path())
            .env("TMPDIR", self.0.path());
        command
    }

    /// Starts a command that copies a backup, and then blocks because the returned socket for its output is
    /// full.
    fn blocked(&self, setup: &str, arguments: &[&str]) -> (Child, UnixStream) {
        let (mut full, unread) = UnixStream::pair().unwrap();
        full.set_nonblocking(true).unwrap();
        while full.write(&[0]).is_ok() {}
        full.set_nonblocking(false).unwrap();
        let output = || OwnedFd::from(full.try_clone().unwrap());
        // This backup is not compressed, so no message comes before the copy.
        let child = self.command(setup, arguments).arg("--at=2").stdout(output()).stderr(output()).spawn();
        testkit::wait_until("the backup is copied", || self.has_clear_text());
        (child.unwrap(), unread)
    }

    fn has_clear_text(&self) -> bool {
        Command::new("grep")
            .args(["-rqs", "--exclude-dir=backups", "greeting"])
            .arg(self.0.path())
            .status()
            .unwrap()
            .success()
    }

    fn printed(&self, arguments: &[&str]) -> Vec<u8> {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    fn refusal(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    fn fulls(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.0.path().join("backups/8a904291c4767113/full")).unwrap();
        let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    }
}

#[test]
fn an_empty_flag_selects_neither_the_newest_state_nor_other_backups() {
    let backups = Backups::new();
    for command in
        [&["restore", "--dry-run"][..], &["backup", "get", "greeting"], &["backup", "save", "file"]]
    {
        for flag in ["--at", "--timeline", "--cluster", "--backup-url"] {
            // `cairn util` is etcdutl.
            for program in [&[][..], &["util"]] {
                let error = backups.refusal(&[program, command, &[flag, ""]].concat());
                assert!(error.contains(&format!("{flag} is empty")), "{error}");
            }
        }
    }
}

#[test]
fn the_url_is_an_argument_or_a_flag() {
    let backups = Backups::new();
    let url = format!("file://{}/backups", backups.0.path().display());
    let get = |flags: &[&str]| backups.printed(&[&["backup", "get", "--raw", "greeting"], flags].concat());
    let expected = get(&["--at=3", "--timeline=72769b07b64b61e4", "--backup-url", &url]);
    assert_eq!(get(&["--at=3", &url]), expected);
    assert_eq!(
        backups.printed(&["backup", "list", &url]),
        backups.printed(&["--backup-url", &url, "backup", "list"])
    );
    assert!(backups.refusal(&["backup", "list", "file:///nosuch"]).contains("/nosuch"));
}

#[test]
fn prune_needs_a_retention_and_shows_what_it_deletes() {
    let backups = Backups::new();
    let fulls = backups.fulls();
    assert!(backups.refusal(&["backup", "prune"]).contains("--keep"));
    let oldest = fulls[0].file_name().unwrap().to_str().unwrap();
    backups.printed(&["backup", "delete", oldest, "--dry-run"]);
    backups.printed(&["backup", "prune", "--keep=1", "--dry-run"]);
    assert_eq!(backups.fulls(), fulls);
    let shown = String::from_utf8(backups.run(&["backup", "prune", "--keep=1"]).stderr).unwrap();
    assert!(shown.contains(oldest) && shown.contains("nothing can be restored before revision 3"), "{shown}");
    assert_eq!(backups.fulls(), fulls[1..]);
}

#[test]
fn a_backup_url_is_logged_without_secrets_and_a_comment_gets_a_warning() {
    for (url, expected) in [
        (
            "s3://b/path  # nightly?proxy_url=http://ann:hidden@127.0.0.1:1",
            "# nightly: the backup URL contains a #",
        ),
        ("s3://b?secret_access_key=hidden", "AWS_SECRET_ACCESS_KEY"),
    ] {
        for is_flag in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
            let urls = ["listen-client", "advertise-client", "listen-peer"];
            command
                .env_clear()
                .current_dir(dir.path())
                // This is checked after the URL, and makes the member exit before it connects to anything.
                .arg("--backup-compression=other")
                .args(urls.map(|flag| format!("--{flag}-urls=http://127.0.0.1:0")));
            match is_flag {
                true => command.arg(format!("--backup-url={url}")),
                false => command.env("ETCD_BACKUP_URL", url),
            };
            let output = command.output().unwrap();
            let log = String::from_utf8(output.stderr).unwrap();
            assert!(log.contains(expected) && !log.contains("hidden"), "{log}");
        }
    }
}

/// Members have written backups with such a URL, so the commands that restore them must accept it too.
#[test]
fn a_command_warns_of_an_ignored_setting_and_continues() {
    let backups = Backups::new();
    let folder = backups.0.path().join("moved # nightly");
    fs::rename(backups.0.path().join("backups"), &folder).unwrap();
    let output =
        backups.run(&["backup", "get", "greeting", "--raw", &format!("file://{}", folder.display())]);
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(warning.contains("comment, which is treated as part of the URL"), "{warning}");
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(0), &b"last"[..]));
}

#[test]
fn get_prints_the_exact_bytes_of_a_value() {
    let backups = Backups::new();
    let get = ["backup", "get", "greeting", "--at=3"];
    assert_eq!(backups.printed(&[&get[..], &["--raw"]].concat()), b"\xff\x00binary");
    let json: Value =
        serde_json::from_slice(&backups.printed(&[&get[..], &["-w", "json"]].concat())).unwrap();
    assert_eq!((&json["kvs"][0]["value"], &json["header"]["revision"]), (&"/wBiaW5hcnk=".into(), &3.into()));
}

#[test]
fn an_index_selects_a_state_only_within_its_revision() {
    let backups = Backups::new();
    for command in
        [&["restore", "--dry-run"][..], &["restore", "--data-dir=data"], &["backup", "save", "file"]]
    {
        assert!(backups.refusal(&[command, &["--index=6"]].concat()).contains("--index requires a revision"));
        let error = backups.refusal(&[command, &["--at=2", "--index=8"]].concat());
        assert!(error.contains("--index 8 belongs to revision 4, not to revision 2"), "{error}");
        backups.printed(&[command, &["--at=2", "--index=5"]].concat());
    }
}

#[test]
fn backups_that_damage_makes_necessary_are_deleted_only_by_force() {
    let backups = Backups::new();
    let fulls = backups.fulls();
    let mut bytes = fs::read(&fulls[1]).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&fulls[1], bytes).unwrap();
    backups.printed(&["backup", "prune", "--keep=1"]);
    let names: Vec<&str> = fulls.iter().map(|file| file.file_name().unwrap().to_str().unwrap()).collect();
    for name in &names {
        assert!(backups.refusal(&["backup", "delete", name]).contains("nothing was deleted"));
    }
    assert_eq!(backups.printed(&["backup", "get", "greeting", "--raw"]), b"last");
    assert!(String::from_utf8(backups.printed(&["backup", "list"])).unwrap().contains("was found damaged"));
    let warning = backups.run(&["backup", "delete", names[1], "--force"]).stderr;
    assert!(String::from_utf8(warning).unwrap().contains("nothing can be restored after revision 3"));
    assert_eq!(backups.fulls(), fulls[..1]);
}

#[test]
fn no_member_starts_where_a_restore_was_interrupted() {
    for remains in ["data/.downloading", "data/.restoring", "data.downloading", "data.restoring"] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(remains)).unwrap();
        let urls = ["listen-client", "advertise-client", "listen-peer"]
            .map(|flag| format!("--{flag}-urls=http://127.0.0.1:0"));
        // A member that got past the check would exit too, for its name.
        let flags = ["--data-dir=data", "--name=a", "--initial-cluster=b=http://127.0.0.1:1"];
        let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
        let output = command.args(urls).args(flags).current_dir(dir.path()).env_clear().output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("was interrupted") && error.contains(remains), "{error}");
        assert!(!output.status.success() && !dir.path().join("data/member").exists());
    }
}

#[test]
fn a_signal_leaves_no_decrypted_data_and_an_ignored_one_has_no_effect() {
    let backups = Backups::new();
    for command in [&["backup", "save", "-"][..], &["restore", "--data-dir=data"]] {
        let (mut child, _output) = backups.blocked("trap '' HUP", command);
        for signal in [Signal::HUP, Signal::TERM] {
            kill_process(Pid::from_child(&child), signal).unwrap();
        }
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
        assert!(!backups.has_clear_text(), "{command:?}");
    }
    assert!(backups.0.path().join("data.downloading").is_dir(), "a member would start without its data");
}

#[test]
fn the_next_run_removes_the_files_of_a_killed_command_but_not_of_a_running_one() {
    let backups = Backups::new();
    let (mut child, _output) = backups.blocked("", &["backup", "save", "-"]);
    let snapshot = backups.printed(&["backup", "save", "-"]);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(backups.has_clear_text());
    backups.printed(&["backup", "verify"]);
    assert!(!backups.has_clear_text());
    bolt::digest::verify(&mut std::io::Cursor::new(snapshot)).unwrap();
}
