//! Compares the output of some command lines with a file, also on machines without etcd. `UPDATE_GOLDEN=1`
//! rewrites the file.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::client::{Client, link};
use tests::commands::read;

const SCRIPT: &str = include_str!("commands.txt");

#[test]
fn output_errors_and_exit_codes_are_unchanged() -> Result<()> {
    let mut actual = String::new();
    for (title, section) in read(SCRIPT) {
        let mut client = Client::start(None, false)?;
        actual += &format!("== {title}\n");
        for line in section {
            let outcome = client.run(&line)?;
            actual += &format!("$ {}\n", line.text);
            outcome.output.lines().for_each(|line| actual += &format!("{line}\n"));
            outcome.error.lines().for_each(|line| actual += &format!("! {line}\n"));
            if let Some(code) = outcome.code.filter(|code| *code != 0) {
                actual += &format!("= {code}\n");
            }
        }
    }
    testkit::golden::file("etcd/ctl/golden.txt", &actual);
    Ok(())
}

#[test]
fn commands_with_a_free_name_work_without_ctl() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = tests::Server::start(&directory.path().join("data"), &["--bcrypt-cost=4"])?;
    for (line, code, expected) in [
        ("cairn -w table member list", 0, "PEER ADDRS"),
        ("cairn endpoint health --cluster", 0, "is healthy"),
        ("cairn snapshot save a.db && cairn snapshot status a.db", 0, "Snapshot saved at a.db"),
        ("echo own > b; ln -s b b.db.part; cairn snapshot save b.db && cat b.db.part", 0, "\nown\n"),
        ("cairn lease grant 60", 0, "granted with TTL(60s)"),
        ("cairn user add ann:hers", 0, "User ann created"),
        ("cairn lock door -- sh -c 'echo held; exit 7'", 7, "held"),
        (r"printf '\nput a b\n\n\n' | cairn txn", 0, "SUCCESS"),
        ("cairn compact 2", 0, "compacted revision 2"),
        ("cairn check perf --help", 0, "cairn check perf [options]"),
        // Flags of Cairn's own commands would be ignored.
        (r"printf '\nput a b --ttl 5\n\n\n' | cairn txn || exit 9", 9, "put a b --ttl 5"),
        ("cairn --cluster 1 user delete ann", 1, "unknown flag: --cluster"),
    ] {
        let script = format!("cairn() {{ \"$0\" \"$@\"; }}; exec 2>&1; {line}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(tests::binary()).env("ETCDCTL_ENDPOINTS", server.endpoint());
        let output = shell.current_dir(directory.path()).output()?;
        let has_text = String::from_utf8_lossy(&output.stdout).contains(expected);
        assert!(has_text && output.status.code() == Some(code), "{line}: {output:?}");
    }
    Ok(())
}

/// The binary acts as `etcdctl` and `etcdutl`, by its name and by subcommand.
#[test]
fn one_binary_is_all_programs() -> Result<()> {
    let links = tempfile::tempdir()?;
    let output = |program: &Path, line: &[&str]| -> Result<(String, Option<i32>)> {
        let output = Command::new(program).args(line).output()?;
        Ok((String::from_utf8(output.stdout)?, output.status.code()))
    };
    let etcdctl = output(&link(links.path(), "etcdctl")?, &["version"])?;
    assert!(etcdctl.0.starts_with("etcdctl version: 3."), "{etcdctl:?}");
    assert_eq!(output(tests::binary(), &["ctl", "version"])?, etcdctl);
    let etcdutl = output(&link(links.path(), "etcdutl")?, &["version"])?;
    assert!(etcdutl.0.starts_with("etcdutl version: 3."), "{etcdutl:?}");
    assert_eq!(etcdutl.0.lines().count(), 2);
    assert_eq!(output(tests::binary(), &["util", "version"])?, etcdutl);
    let own = format!("Cairn Version: {}\n{}", env!("CARGO_PKG_VERSION"), etcdutl.0);
    assert_eq!(output(tests::binary(), &["version"])?, (own, Some(0)));
    Ok(())
}
