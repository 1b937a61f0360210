//! The files of `cairn init`. The suite `guides` runs clusters with them.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

const STATE: [&str; 5] =
    ["cluster.env", "certs/ca.crt", "certs/ca.key", "certs/peer-ca.crt", "certs/peer-ca.key"];

pub(crate) struct Operator(tempfile::TempDir);

impl Operator {
    pub(crate) fn after(line: &str) -> Operator {
        let operator = Operator(tempfile::tempdir().unwrap());
        operator.run(line).unwrap();
        operator
    }

    /// Runs a shell command. Returns its output, or its error.
    pub(crate) fn run(&self, line: &str) -> Result<String, String> {
        let script = format!("umask 0; cairn() {{ \"$0\" \"$@\"; }}; {line}");
        let args = ["-ec", &script, env!("CARGO_BIN_EXE_cairn")];
        let output = Command::new("sh").args(args).current_dir(&self.0).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(out) } else { Err(error) }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("cairn-cluster").join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn days_left(&self, name: &str) -> i64 {
        let settings = tls::Settings { cert_file: Some(self.path(name)), ..Default::default() };
        (tls::CertificateFiles::of(&settings).expiries(0)[0].time - chrono::Utc::now().timestamp() + 3600)
            / 86400
    }
}

#[test]
fn each_machine_gets_only_its_own_keys_and_secrets_are_private() {
    let operator = Operator::after("cairn init a b fd00::3");
    let files = operator.run("LC_ALL=C ls -A cairn-cluster/a").unwrap().replace('\n', " ");
    assert_eq!(
        files,
        "ca.crl ca.crt cairn.env peer-ca.crl peer-ca.crt peer.crt peer.key server.crt server.key "
    );
    let secrets = operator.run("cd cairn-cluster; grep -rlE 'PRIVATE KEY|CLUSTER_SECRET=' .").unwrap();
    assert_eq!(secrets.lines().map(|name| operator.read(name)).collect::<BTreeSet<_>>().len(), 3 * 3 + 4);
    for name in secrets.lines().chain([".", "a", "certs"]) {
        assert_eq!(fs::metadata(operator.path(name)).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    assert_eq!(operator.days_left("a/peer.crt"), 730);
    assert!(operator.read("fd00::3/cairn.env").contains("ADVERTISE_CLIENT_URLS=https://[fd00::3]:2379\n"));
}

#[test]
fn a_renewal_replaces_only_certificates() {
    let operator = Operator::after(
        "cairn init a b c --days 1 --kubernetes --backup-url file:///b; cairn cert client shop --dir cairn-cluster/certs",
    );
    assert_eq!(["a/server.crt", "certs/shop.crt"].map(|name| operator.days_left(name)), [1, 365]);
    let kept =
        || (STATE.map(|name| operator.read(name)), operator.read("a/cairn.env"), operator.read("steps.txt"));
    let before = kept();
    for line in ["cairn init", "cairn init c,B a", "rm -r cairn-cluster/a; cairn init"] {
        operator.run(line).unwrap();
        assert_eq!(kept(), before, "{line}");
        for name in ["a/server", "c/peer", "certs/root", "certs/kubernetes", "certs/shop"] {
            assert_eq!(operator.days_left(&format!("{name}.crt")), 730, "{name}");
        }
    }
}

#[test]
fn edits_survive_and_a_new_machine_gets_the_shared_ones() {
    let operator = Operator::after(
        "cairn init a b typo --backup-url 'file:///a&b $c/d'; cd cairn-cluster
        echo OWN=1 >> a/cairn.env; printf 'ETCD_JOIN=a,b\nSHARED=2' >> cluster.env; cairn init c a b --dir .",
    );
    for (host, own) in [("a", "1"), ("c", "")] {
        let line = format!(". cairn-cluster/{host}/cairn.env; echo $OWN,$SHARED $ETCD_JOIN $ETCD_BACKUP_URL");
        assert_eq!(operator.run(&line).unwrap(), format!("{own},2 a,b,c file:///a&b $c/d\n"));
    }
    assert!(operator.read("prometheus/prometheus.yml").contains(r#"["a:2381", "b:2381", "c:2381"]"#));
}

#[test]
fn the_alerts_link_to_the_chosen_page_and_no_member_notices() {
    let operator = Operator::after("cairn init a");
    let settings = operator.read("a/cairn.env");
    let installed = "file:///usr/share/doc/cairn/docs/monitoring.md";
    for (line, base) in [
        ("true", installed),
        ("cairn init --runbook-url https://wiki.invalid/a.html", "https://wiki.invalid/a.html"),
        ("rm -r cairn-cluster/prometheus; cairn init", "https://wiki.invalid/a.html"),
        ("cairn init --runbook-url=", installed),
    ] {
        operator.run(line).unwrap();
        let rules = operator.read("prometheus/cairn-alerts.yml");
        let links = rules.matches(&format!("runbook_url: \"{base}#")).count();
        // `ClientCertificateExpires` has no alert.
        assert_eq!(links, api::problems::Kind::ALL.len() - 1, "{line}");
        assert_eq!(operator.read("a/cairn.env"), settings);
    }
}

#[test]
fn common_input_mistakes_are_corrected() {
    let operator = Operator::after("cairn init a");
    let typed = "export AWS_KEY='hidden # x'\nETCD_QUOTA_BACKEND_BYTES=8GiB # more\nETCD_PRE_VOTE = yes\nETCD_LOG_LEVL=warn\nETCD_BACKUP_KEY_FILE=/key\n";
    let text = format!("\u{feff}{typed}{}", operator.read("cluster.env")).replace('\n', "\r\n");
    fs::write(operator.path("cluster.env"), text).unwrap();
    let output = operator
        .run("echo 'export ETCD_MEMORY_LIMIT=1GiB # small' >> cairn-cluster/a/cairn.env; cairn init 2>&1")
        .unwrap();
    for part in [
        "cluster.env, line 1: AWS_KEY now takes",
        "ETCD_MEMORY_LIMIT now takes",
        "line 5: ETCD_BACKUP_KEY_FILE has no effect",
        "line 4: ETCD_LOG_LEVL is unknown",
    ] {
        assert!(output.contains(part) && !output.contains("hidden"), "{output}");
    }
    for line in [
        "AWS_KEY='hidden # x'",
        "ETCD_QUOTA_BACKEND_BYTES=8589934592",
        "ETCD_PRE_VOTE=true",
        "ETCD_MEMORY_LIMIT=1GiB",
    ] {
        assert!(operator.read("a/cairn.env").split('\n').any(|one| one == line), "{line}");
    }
    assert!(!operator.run("cairn init 2>&1").unwrap().contains("now takes"));
}

#[test]
fn settings_are_read_in_utf16_and_refused_in_latin1() {
    let operator = Operator::after("cairn init a");
    let text = format!("\u{feff}{}CITY=Köln\n", operator.read("cluster.env"));
    fs::write(operator.path("cluster.env"), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)))
        .unwrap();
    operator.run("cairn init").unwrap();
    assert!(operator.read("a/cairn.env").contains("Köln"));
    fs::write(operator.path("cluster.env"), b"CITY=K\xf6ln\n").unwrap();
    assert!(operator.run("! cairn init 2>&1").unwrap().contains("cluster.env is not UTF-8"));
}

#[test]
fn a_wrong_line_is_named_and_nothing_is_written() {
    let operator = Operator::after("cairn init a");
    let files = || operator.run("find . -type f -exec cksum {} +").unwrap();
    for name in ["cluster.env", "a/cairn.env"] {
        let good = operator.read(name);
        for (line, reason) in [
            ("ETCD_QUOTA_BACKEND_BYTES=8gigs", "such as 8GiB"),
            ("ETCD_ELECTION_TIMEOUT=100", "5 times"),
            ("ETCD_LOG_LEVEL=loud", "unrecognized level"),
            ("ETCD_BACKUP_URL=/srv", "file://"),
            ("export ETCD_WAL_DIR=/wal", "location of the data"),
            ("AWS_KEY=hidden # new", "its own line"),
            ("AWS_KEY='hidden", "closing quote"),
            ("AWS_KEY: hidden", "NAME=VALUE"),
        ] {
            fs::write(operator.path(name), format!("{good}{line}\n")).unwrap();
            let before = files();
            let error = operator.run("cairn init").unwrap_err();
            let place = format!("{name}, line {}: ", good.lines().count() + 1);
            assert!(error.contains(&place) && error.contains(reason) && !error.contains("hidden"), "{error}");
            assert_eq!(files(), before);
        }
        fs::write(operator.path(name), good + "export ETCD_DATA_DIR=/var/lib/cairn\n").unwrap();
        operator.run("cairn init").unwrap();
    }
    fs::write(operator.path("a/cairn.env"), operator.read("a/cairn.env").replace("# Add this", "#")).unwrap();
    assert!(operator.run("cairn init").unwrap_err().contains("a/cairn.env has lost the comment"));
}

#[test]
fn all_machines_get_the_same_backup_key() {
    let operator = Operator::after(
        "cairn init a --backup-url file:///b; cd cairn-cluster; echo ETCD_BACKUP_KEY_FILE=/etc/cairn/key >> cluster.env
        cairn init 2>&1 | grep 'the file key, which is not in the cluster folder'; seq 30 > a/key; cairn init a b --standby c; cmp a/key b/key; cmp a/key c/key",
    );
    assert!(operator.run("seq 31 > cairn-cluster/key; cairn init").unwrap_err().contains("a new file name"));
}

#[test]
fn standbys_and_members_change_places_without_new_certificates() {
    let operator = Operator::after("cairn init a b c");
    let certificate = operator.read("a/peer.crt");
    for (words, a, x) in [
        ("--standby x", "a,b,c/", "/a,b,c"),
        ("--standby y --remove c", "a,b/", "x,y/a,b"),
        ("--promoted", "a,b/x,y", "x,y/"),
    ] {
        let show =
            "for host in a x; do (. cairn-cluster/$host/cairn.env; echo $ETCD_JOIN/$ETCD_REPLICA_OF); done";
        assert_eq!(
            operator.run(&format!("cairn init {words} > /dev/null; {show}")).unwrap(),
            format!("{a}\n{x}\n")
        );
    }
    assert!(operator.read("client.env").contains("=https://x:2379,https://y:2379\n"));
    assert!(
        operator.read("prometheus/prometheus.yml").contains(r#"["x:2381", "y:2381", "a:2381", "b:2381"]"#)
    );
    assert_eq!(operator.read("a/peer.crt"), certificate);
}

#[test]
fn a_lost_ca_or_secret_is_not_replaced() {
    let operator = Operator::after("cairn init a b c");
    for name in STATE.into_iter().chain(["certs"]) {
        let error = operator.run(&format!("mv cairn-cluster/{name} away; cairn init a b c")).unwrap_err();
        assert!(error.contains(name) && error.contains("is missing"), "{error}");
        assert!(!operator.path(name).exists());
        operator.run(&format!("mv away cairn-cluster/{name}")).unwrap();
    }
    operator.run("cairn init").unwrap();
}

#[test]
fn a_first_run_accepts_existing_certificates_but_overwrites_no_other_files() {
    let operator = Operator::after("cairn cert client root; mkdir prometheus");
    assert!(operator.run("cairn init a --dir .").unwrap_err().contains("another --dir"));
    operator.run("rmdir prometheus; cp certs/ca.crt .; cairn init a --dir .; cmp ca.crt a/ca.crt").unwrap();
}

#[test]
fn wrong_arguments_change_nothing() {
    let operator = Operator::after("cairn init a b c");
    let files = || operator.run("find . -type f -exec cksum {} +").unwrap();
    let before = files();
    for (args, reason) in [
        ("x y z", "list all: a b c x y z"),
        ("--dir other", "has no cluster yet"),
        ("a b c A", "twice"),
        ("a b c d:2380", "not a plain"),
        ("a b c ../d", "not a plain"),
        ("a b c certs", "reserved name"),
        ("--remove typo", "has never listed"),
        ("--remove a,b,c", "no member"),
        ("a b c --remove c", "twice"),
        ("--standby c", "a member and a standby"),
        ("--promoted", "no standbys"),
        ("--days 0", "--days"),
        ("--runbook-url wiki/docs", "URL of a page"),
        ("--runbook-url 'https://wiki.invalid/\"{{'", "URL of a page"),
        ("--backup-url /srv/backups", "file://"),
        ("--backup-url \"file:///a'b\"", "quote"),
    ] {
        let error = operator.run(&format!("cairn init {args}")).unwrap_err();
        assert!(error.contains(reason), "{args}: {error}");
        assert_eq!(files(), before, "{args}");
    }
}

#[test]
fn a_ca_of_0_4_0_still_signs_under_its_name() {
    use base64::prelude::*;

    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/ca-0.4.0");
    let operator =
        Operator::after(&format!("cp -R '{fixture}' cairn-cluster; cairn cert client a --dir cairn-cluster"));
    let has_old_issuer = |name| {
        let pem: String = operator.read(name).lines().filter(|line| !line.starts_with('-')).collect();
        let der = BASE64_STANDARD.decode(pem).unwrap();
        String::from_utf8_lossy(&der).contains("Cairn's clients and servers, for trying out")
    };
    assert!(has_old_issuer("a.crt"));
    let replace = "cd cairn-cluster; cairn cert server; cat certs/ca.crt >> ca.crt; cp certs/ca.key .";
    operator.run(&format!("{replace}; cairn cert client b --dir .")).unwrap();
    assert!(!has_old_issuer("b.crt"));
}

#[test]
fn a_run_inside_the_folder_continues_its_cluster_and_can_start_backups() {
    let operator = Operator::after("cairn init a b c | grep 'NEW cluster'");
    let output = operator.run("cd cairn-cluster; cairn init a b c --backup-url file:///b").unwrap();
    assert!(output.contains("cairn apply\n") && !output.contains("NEW cluster"), "{output}");
    assert!(operator.read("a/cairn.env").contains("file:///b") && !operator.path("cairn-cluster").exists());
}

#[test]
fn init_keeps_snapshots_out_of_git_and_keeps_other_patterns() {
    let operator = Operator::after("cairn init a");
    assert_eq!(operator.read(".gitignore"), "*.db\n*.db.part\n/client.env\n");
    operator.run("printf '*.db\nnotes' > cairn-cluster/.gitignore; cairn init; cairn init").unwrap();
    assert_eq!(operator.read(".gitignore"), "*.db\nnotes\n*.db.part\n/client.env\n");
}
