//! A directory whose supervisor would delete it, or fail on it, is converted only with the operator's
//! consent.
#![allow(clippy::unwrap_used)]

use std::fs;

use crate::starts::{CAIRN, Machine};

#[test]
fn a_supervised_directory_is_converted_only_after_a_marker_or_an_export() {
    for (data, name) in [("var/etcd/data/new.etcd", "Gardener"), ("rke2/server/db/etcd", "RKE2")] {
        let machine = Machine::new("a");
        let line = format!("$0 $@ --data-dir={data}");
        let member = machine.path(data).join("member");
        let run = |command: &str| machine.cairn(&format!("migrate {command} --data-dir {data}"));
        let assert_serves = || {
            let _running = machine.start(&line);
            assert_eq!(machine.value(), "kept");
        };
        let running = machine.start(&line);
        machine.put("kept");
        drop(running);

        // As etcd leaves it.
        run("export --in-place");
        fs::remove_dir_all(member.join("cairn-before-etcd")).unwrap();
        fs::remove_file(member.join("allow-takeover")).unwrap();
        let before = fs::read(member.join("snap/db")).unwrap();
        std::os::unix::fs::symlink(data, machine.path("a link")).unwrap();
        let quoted = "`touch 'a link/member/allow-takeover'`";
        for (line, advice) in [(&line[..], "member/allow-takeover`"), ("$0 $@ --data-dir='a link'", quoted)] {
            let (_, log) = machine.spawn(CAIRN, line).refusal().unwrap();
            assert!(log.contains(name) && log.contains(advice), "{log}");
            assert!(
                fs::read(member.join("snap/db")).unwrap() == before && !member.join("cairn.redb").exists()
            );
        }

        fs::write(member.join("allow-takeover"), "").unwrap();
        assert_serves();
        assert_serves();
        // RKE2 may start twice before its pod does.
        run("export --in-place");
        run("clean");
        assert!(!member.join("cairn-before-etcd").exists());
        assert_serves();
        // An export of an earlier release.
        run("export --in-place");
        fs::remove_file(member.join("allow-takeover")).unwrap();
        assert_serves();
    }
}
