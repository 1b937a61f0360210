//! `CAIRN_ROOT_PASSWORD`. The suite `chart-pods` covers several members, replicas and restores.
#![allow(clippy::unwrap_used)]

use crate::hosts::{command, member, refusal, serving};

const SOCKET: &str = "--listen-client-urls=unix://client:1";

#[test]
fn a_required_password_is_used_verbatim_and_protects_existing_clusters() {
    let directory = tempfile::tempdir().unwrap();
    let can_put = |user: &str| {
        let line =
            ["put", "a", "b", "--endpoints=unix://client:1", "--dial-timeout=60s", "--command-timeout=60s"];
        command(directory.path(), &[]).args(line).args(["--user", user]).output().unwrap().status.success()
    };
    for (variable, is_open) in
        [("OTHER=1", true), ("CAIRN_ROOT_PASSWORD=first\n", false), ("CAIRN_ROOT_PASSWORD=second", false)]
    {
        let mut start = member(directory.path(), &["CAIRN_IMAGE=1", variable]);
        let _running = serving(start.args([SOCKET, "--bcrypt-cost=4"]));
        assert_eq!((can_put(""), can_put("root:first\n")), (is_open, true), "{variable}");
    }
    assert!(refusal(&mut member(directory.path(), &["CAIRN_ROOT_PASSWORD="])).contains("1 to 72 bytes"));
}
