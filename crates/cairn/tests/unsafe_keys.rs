//! Private keys that their signatures can reveal.
#![allow(clippy::unwrap_used)]

use crate::hosts::{command, member, refusal, serving};

const SOCKET: &str = "--listen-client-urls=unix://client:1";
const KEYS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../net/tls/tests/data/openssl");

#[test]
fn a_key_with_a_timing_leak_stops_only_a_member_without_data() {
    let uses = [
        "--listen-client-http-urls=https://127.0.0.1:0 --cert-file=KEY.crt --key-file=KEY.key",
        "--peer-cert-file=KEY.crt --peer-key-file=KEY.key",
        "--auth-token=jwt,sign-method=RS256,priv-key=KEY.key",
    ];
    for (flags, weak) in uses.into_iter().zip(["rsa-1024", "rsa-5120", "rsa-e3"]) {
        let directory = tempfile::tempdir().unwrap();
        let start = |key: &str| {
            let mut start = member(directory.path(), &[]);
            start.arg(SOCKET);
            start.args(flags.split(' ').map(|flag| flag.replace("KEY", &format!("{KEYS}/{key}"))));
            start
        };
        let status = || {
            let line =
                ["status", "--endpoints=unix://client:1", "--command-timeout=60s", "--dial-timeout=60s"];
            String::from_utf8(command(directory.path(), &[]).args(line).output().unwrap().stdout).unwrap()
        };
        for _ in 0..2 {
            let log = refusal(&mut start(weak));
            assert!(log.lines().last().unwrap().contains("not constant-time"), "{log}");
        }
        for key in ["rsa-2048", weak] {
            let _running = serving(&mut start(key));
            let status = status();
            assert_eq!(status.contains("[critical: KeyUnsafe]"), key == weak, "{flags}: {status}");
        }
    }
}
