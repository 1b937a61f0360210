//! What `cairn apply` does to the folder. The suite `guides` and the model in `deploy` cover the machines.

#![allow(clippy::unwrap_used)]

use crate::init::Operator;

/// Derives all files, and stops before it contacts anything, since there is no `ssh`.
const APPLY: &str = "PATH=/nonexistent; ! cairn apply --yes 2>&1";
/// A file that is replaced gets another inode. Each has its own `ls`, which would otherwise pad the numbers
/// to the longest.
const FILES: &str = "find cairn-cluster -type f -exec ls -i {} ';' -exec cksum {} + | grep -v 'prometheus\\|client.env' | sort";

#[test]
fn a_run_without_changes_rewrites_no_file() {
    let all = "find cairn-cluster -type f -exec ls -i {} ';' -exec cksum {} + | sort";
    let operator = Operator::after("mkdir first; cd first; cairn init a; cairn cert revoke root");
    operator.run("cp -R first/cairn-cluster .").unwrap();
    let before = operator.run(all).unwrap();
    assert!(operator.run(APPLY).unwrap().contains("cannot run ssh"));
    assert_eq!(operator.run(all).unwrap(), before);

    operator.run("rm -r first; chmod -R go+rX cairn-cluster").unwrap();
    assert!(operator.run(APPLY).unwrap().contains("world-readable"));
    operator.run(". cairn-cluster/client.env; test -e \"$ETCDCTL_CACERT\"").expect("the paths follow a move");
    operator.run("chmod -R go-rwx cairn-cluster").unwrap();
    assert!(!operator.run(APPLY).unwrap().contains("world-readable"));
}

#[test]
fn a_folder_of_0_6_0_opens_and_stays_as_it_is() {
    let operator = Operator::after(concat!(
        "cp -R '",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/data/init-0.6.0' cairn-cluster"
    ));
    let before = operator.run(FILES).unwrap();
    assert!(operator.run(APPLY).unwrap().contains("cannot run ssh"));
    assert!(operator.read("machines.json").contains("\"removed\": [\n    \"b\""));
    assert_eq!(operator.run(FILES).unwrap(), before);
}

#[test]
fn the_lists_are_signed_again_by_a_new_ca() {
    let operator = Operator::after("cairn init a; cairn init b --dir new");
    let lists = "cd cairn-cluster; cksum certs/ca.crl a/ca.crl";
    let before = operator.run(lists).unwrap();
    operator.run("cairn init; cat new/certs/ca.crt >> cairn-cluster/certs/ca.crt; cairn init").unwrap();
    assert_eq!(operator.run(lists).unwrap(), before);
    operator.run("cp new/certs/ca.key cairn-cluster/certs; cairn init").unwrap();
    assert!(operator.run(lists).unwrap().lines().all(|line| !before.contains(line)));
}

#[test]
fn a_machine_that_apply_has_revoked_can_be_listed_again_unless_the_operator_has_too() {
    let operator = Operator::after("cairn init a b");
    for (between, addition, is_issued) in [
        ("true", "a b", true),
        ("true", "--standby b", true),
        ("cairn cert revoke b", "a b", false),
        ("cairn cert revoke b", "a b --reissue b", true),
    ] {
        // This is what `cairn apply` leaves in the folder.
        operator.run("cairn init --remove b; cairn cert revoke b").unwrap();
        let mut record: serde_json::Value =
            serde_json::from_str(&operator.read("certs/issued.json")).unwrap();
        record["retired"] = ["b"].as_slice().into();
        std::fs::write(operator.path("certs/issued.json"), record.to_string()).unwrap();
        operator.run(between).unwrap();
        let before = operator.read("b/peer.crt");
        let output = operator.run(&format!("cairn init {addition}")).unwrap();
        assert_eq!(operator.read("b/peer.crt") != before, is_issued, "{addition}: {output}");
        assert_eq!(output.contains("--reissue b"), !is_issued, "{output}");
    }
}

/// The real `ssh` reads its options and connects to nothing. Under another name, `RemoteCommand` is as
/// unknown to it as to OpenSSH 7.4.
#[test]
#[ignore = "needs ssh"]
fn the_options_of_ssh_suit_openssh_7_4_and_keep_what_the_user_ignores() {
    let operator = Operator::after(
        "cairn init 127.0.0.1; printf 'IgnoreUnknown UseKeychain\\nUseKeychain yes\\n' > config",
    );
    let ssh = r#"#!/bin/sh
for word; do shift; set -- "$@" "$(printf %s "$word" | sed s/RemoteCommand/LaterOption/)"; done
"$REAL" -G -F config "$@" > options 2>&1
"#;
    std::fs::write(operator.path("../ssh"), ssh).unwrap();
    let options = operator.run("chmod +x ssh; export REAL=${CAIRN_SSH:-$(command -v ssh)} PATH=$PWD:$PATH; ! cairn apply --yes > /dev/null; cat options");
    assert!(options.as_ref().unwrap().contains("connecttimeout 10\n"), "{options:?}");
}
