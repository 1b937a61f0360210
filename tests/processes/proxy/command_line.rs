//! Help and errors equal etcd's.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::Result;

fn run(program: &Path, line: &str) -> Result<(String, String, Option<i32>)> {
    let Output { stdout, stderr, status } =
        Command::new(program).args(line.split(' ')).env_clear().output()?;
    Ok((String::from_utf8(stdout)?, String::from_utf8(stderr)?, status.code()))
}

#[test]
fn help_names_the_program_that_was_called() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let own = directory.path().join("etcd");
    symlink(tests::binary(), &own)?;
    let (help, _, code) = run(&own, "gateway start --help")?;
    assert!(
        help.starts_with("start the gateway\n\nUsage:\n  etcd gateway start [flags]\n\nFlags:\n"),
        "{help}"
    );
    assert_eq!(code, Some(0));
    let (of_cairn, ..) = run(tests::binary(), "gateway start --help")?;
    assert_eq!(of_cairn, help.replace("etcd gateway start", "cairn gateway start"));
    Ok(())
}

/// Called as `etcd`, the binary prints etcd's help.
#[test]
#[ignore = "needs etcd"]
fn help_is_etcds() -> Result<()> {
    let etcd = tests::etcd_binaries();
    let directory = tempfile::tempdir()?;
    let own = directory.path().join("etcd");
    symlink(tests::binary(), &own)?;
    for line in [
        "gateway",
        "gateway --help",
        "gateway start --help",
        "gateway start -h",
        "gateway start --nosuch",
        "gateway start --retry-delay=x",
        "grpc-proxy",
        "grpc-proxy start --help",
        "grpc-proxy start --endpoints",
        "grpc-proxy start --resolver-prefix=x",
        "grpc-proxy start --resolver-ttl=5",
        "grpc-proxy start --resolver-prefix=x --resolver-ttl=5 --advertise-client-url=",
        "grpc-proxy start --auto-tls --self-signed-cert-validity=0",
        "grpc-proxy start --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
        "grpc-proxy start --tls-min-version=TLS1.3 --listen-cipher-suites=TLS_AES_128_GCM_SHA256",
    ] {
        assert_eq!(run(&own, line)?, run(&etcd.join("etcd"), line)?, "{line}");
    }
    Ok(())
}

#[test]
fn invalid_flags_are_refused() -> Result<()> {
    for (line, words) in [
        ("gateway start --endpoints=localhost", "error parsing endpoint \"localhost\""),
        (
            "grpc-proxy start --experimental-leasing-prefix=x",
            "--experimental-leasing-prefix is not supported",
        ),
        ("grpc-proxy start --metrics-addr=127.0.0.1:1", "--metrics-addr requires a URL"),
        ("grpc-proxy start --tls-min-version=TLS1.1", "unexpected TLS version"),
        ("grpc-proxy start --cert=/nosuch", "/nosuch"),
    ] {
        let (_, stderr, code) = run(tests::binary(), line)?;
        assert!(stderr.contains(words), "{line}: {stderr}");
        assert_eq!(code, Some(1), "{line}");
    }
    Ok(())
}
