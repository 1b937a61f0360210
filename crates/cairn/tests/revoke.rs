//! `cairn cert revoke` and `cairn cert list`. The suite `guides` uses them on running clusters.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use tls::{Issued, Serial};

use crate::init::Operator;

const GAP: &str = "Only a new CA invalidates them";
const OLD_FOLDER: &str =
    concat!("cp -R '", env!("CARGO_MANIFEST_DIR"), "/tests/data/init-0.5.0' cairn-cluster");

impl Operator {
    fn serial(&self, name: &str) -> Serial {
        Issued::in_file(&self.path(&format!("{name}.crt")))[0].serial()
    }

    fn revoked(&self, list: &str) -> BTreeSet<Serial> {
        BTreeSet::from_iter(Serial::revoked_by(&self.path(&format!("{list}.crl"))).unwrap())
    }
}

/// The model remembers each certificate that has ever been in a file.
#[test]
fn the_lists_have_exactly_what_a_name_had_when_it_was_revoked() {
    const FILES: [(&str, &str); 4] =
        [("root", "certs/root"), ("ann", "certs/ann"), ("b", "b/server"), ("b", "b/peer")];
    const LINES: [&str; 7] = [
        "cert client ann --force --dir cairn-cluster/certs",
        "cert revoke ann",
        "cert revoke b",
        "cert revoke root",
        "init",
        "init a b",
        "init --reissue b",
    ];
    let operator = Operator::after(&format!("cairn init a b; cairn {}", LINES[0]));
    let current = || FILES.map(|(name, file)| (name, file == "b/peer", operator.serial(file)));
    let mut seen = BTreeSet::from(current());
    let mut revoked = BTreeSet::new();
    let mut random = 1_u64;
    for _ in 0..30 {
        random = random * 48271 % 0x7fff_ffff;
        let line = LINES[random as usize % LINES.len()];
        let before = current();
        assert!(!operator.run(&format!("cairn {line}")).unwrap().contains(GAP));
        revoked.extend(seen.iter().filter(|(name, ..)| line == format!("cert revoke {name}")).cloned());
        for (old, new) in before.iter().zip(current()) {
            let is_asked = [("ann", LINES[0]), ("root", LINES[3]), ("b", LINES[6])].contains(&(old.0, line));
            let is_renewed = line.starts_with("init") && !revoked.contains(old);
            assert_eq!(seen.insert(new), is_asked || is_renewed, "{line}: {}", old.0);
        }
        for list in ["certs/ca", "certs/peer-ca", "a/ca", "a/peer-ca"] {
            let expected =
                revoked.iter().filter(|one| one.1 == list.contains("peer")).map(|one| one.2.clone());
            assert_eq!(operator.revoked(list), expected.collect(), "{line}: {list}");
        }
    }
    let table = operator.run("cairn cert list").unwrap();
    for one in seen {
        let row = table.lines().find(|row| row.contains(&one.2.to_string())).unwrap();
        assert!(row.contains(if revoked.contains(&one) { "revoked" } else { "valid" }), "{row}");
    }
}

#[test]
fn a_folder_of_0_5_0_gains_the_lists_and_reports_what_it_cannot_know() {
    let operator = Operator::after(OLD_FOLDER);
    let mut serials = BTreeSet::from(["certs/shop", "certs/root"].map(|name| operator.serial(name)));
    assert!(operator.run("cairn cert list").unwrap().contains(GAP));
    assert!(!operator.path("certs/issued.json").exists());
    let output = operator.run("cairn cert revoke shop").unwrap();
    assert!(output.contains(GAP) && output.contains("cairn apply"), "{output}");
    operator.run("cairn init; grep CLIENT_CRL_FILE cairn-cluster/a/cairn.env").unwrap();
    serials.insert(operator.serial("certs/root"));
    let output = operator.run("cairn cert revoke root").unwrap();
    assert!(output.contains(GAP), "{output}");
    assert_eq!(operator.revoked("a/ca"), serials);
    operator.run("cairn cert revoke a; cairn init x --dir new; cp new/certs/*ca.crt new/certs/*ca.key cairn-cluster/certs").unwrap();
    assert_eq!(operator.revoked("certs/peer-ca").len(), 2);
    assert!(!operator.run("cairn init --reissue a").unwrap().contains(GAP));
}

#[test]
fn a_list_of_the_operator_stays_in_use_until_it_is_merged() {
    let operator = Operator::after(&format!(
        "{OLD_FOLDER}; echo ETCD_CLIENT_CRL_FILE=/own >> cairn-cluster/cluster.env"
    ));
    let output = operator.run("cairn init; cairn cert revoke shop").unwrap();
    assert!(output.contains("copy it over cairn-cluster/certs/ca.crl"), "{output}");
    assert!(!operator.read("a/cairn.env").contains("/ca.crl"));
    operator.run("cairn cert client x --dir own; cairn cert revoke x --dir own").unwrap();
    operator.run("cp own/ca.crl cairn-cluster/certs; cairn init").unwrap();
    assert!(
        ["../own/x", "certs/shop"]
            .iter()
            .all(|name| operator.revoked("a/ca").contains(&operator.serial(name)))
    );
}

#[test]
fn a_list_that_only_the_machines_have_is_not_replaced() {
    let operator = Operator::after(&format!(
        "{OLD_FOLDER}; echo ETCD_CLIENT_CRL_FILE=/etc/cairn/ca.crl >> cairn-cluster/a/cairn.env"
    ));
    for line in ["cairn init", "cairn cert revoke shop", "cairn init"] {
        assert!(operator.run(line).unwrap_err().contains("To keep its entries"));
        assert!(!operator.path("a/ca.crl").exists());
    }
    operator.run("cairn cert client x --dir own; cairn cert revoke x --dir own").unwrap();
    operator.run("cp own/ca.crl cairn-cluster/certs; cairn init").unwrap();
    assert_eq!(operator.revoked("a/ca"), [operator.serial("../own/x")].into());
}

#[test]
fn no_lost_file_undoes_a_revocation() {
    let operator = Operator::after("cairn init a gone; cairn init; cairn cert revoke GONE");
    for accident in ["rm */*.crl", "echo > certs/peer-ca.crl", "rm certs/issued.json"] {
        let output = operator.run(&format!("cd cairn-cluster; {accident}; cairn init")).unwrap();
        assert!(
            output.contains("Left out gone") && !operator.read("client.env").contains("gone:"),
            "{output}"
        );
        assert_eq!(
            (operator.revoked("a/peer-ca").len(), output.contains(GAP)),
            (2, accident.ends_with("json"))
        );
    }
    assert!(
        operator.run("echo > cairn-cluster/certs/issued.json; cairn init").unwrap_err().contains("damaged")
    );
}

#[test]
fn a_revocation_guesses_neither_the_name_nor_the_folder() {
    let operator = Operator::after(
        "cairn init a; cd cairn-cluster; cairn cert client a & cairn cert peer standby & cairn cert server x,y & wait",
    );
    for (line, reason) in [
        ("cairn cert revoke typo", "is recorded"),
        ("cairn cert revoke localhost", "is recorded"),
        ("cairn cert revoke $(uname -n)", "is recorded"),
        ("cairn cert revoke a", "--only"),
        ("cairn cert revoke root --dir typo", "neither"),
        ("cairn cert client root; cairn cert revoke root", "both"),
    ] {
        let error = operator.run(line).unwrap_err();
        assert!(error.contains(reason) && operator.revoked("a/ca").is_empty(), "{line}: {error}");
    }
    let revoke = |words| operator.run(&format!("cairn cert revoke {words} --dir cairn-cluster")).unwrap();
    assert!(revoke("root --dry-run").contains(&operator.serial("certs/root").to_string()));
    revoke("a --only user");
    revoke("standby");
    assert_eq!(operator.revoked("a/ca"), [operator.serial("certs/a")].into());
    assert_eq!(operator.revoked("a/peer-ca"), [operator.serial("certs/peer")].into());
    assert!(revoke("x").contains("y shares a revoked certificate"));
}

#[test]
fn printed_commands_and_flags_are_quoted() {
    let operator = Operator::after("true");
    let output = operator.run("cairn cert client \"Ann O'Neil\" --dir 'a b'").unwrap();
    operator.run(&format!("set -- {}; ls \"$2\" \"$4\" \"$6\"", output.lines().last().unwrap())).unwrap();
    let output = operator.run("cairn cert revoke \"Ann O'Neil\" --dir 'a b'").unwrap();
    operator.run(output.lines().find_map(|line| line.split_once("run: ")).unwrap().1).unwrap();
}
