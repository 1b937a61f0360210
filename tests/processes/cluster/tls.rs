//! Members that verify each other and their clients by certificates.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tests::authority::{Authority, Subject};
use tests::{Cluster, Plan, System, wait_for};

use System::{Cairn, Etcd};

/// Creates certificates of members and clients. One authority issues all but that of `stranger`.
pub(crate) fn certificates(directory: &Path) {
    let authority = Authority::new("authority");
    authority.write(&directory.join("ca.crt"));
    std::fs::write(directory.join("revoked.crl"), authority.revoke(&[99]).0).unwrap();
    let member = Subject { common_name: "member", names: &["127.0.0.1", "localhost"], serial: 0 };
    authority.issue(member).write(directory, "member");
    for common_name in ["root", "ann"] {
        authority.issue(Subject { common_name, ..Subject::default() }).write(directory, common_name);
    }
    let stranger = Subject { common_name: "root", ..Subject::default() };
    Authority::new("authority").issue(stranger).write(directory, "stranger");
}

/// etcdctl with client certificates.
struct Etcdctl {
    program: PathBuf,
    directory: PathBuf,
}

impl Etcdctl {
    /// Runs a command with the certificate of `name`. Returns its output, or its error.
    fn run(&self, cluster: &Cluster, index: usize, name: &str, line: &str) -> Result<String, String> {
        let file = |name: String| self.directory.join(name).display().to_string();
        let output = Command::new(&self.program)
            .args(["--endpoints", &cluster.secure_endpoint(index)])
            .args(["--dial-timeout=1m", "--command-timeout=1m"])
            .args(["--cacert", &file("ca.crt".to_owned())])
            .args(["--cert", &file(format!("{name}.crt")), "--key", &file(format!("{name}.key"))])
            .args(line.split(' '))
            .output()
            .map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }
}

/// Elections, a crash and a restart over TLS. Then every member identifies users by the names in their
/// certificates.
async fn run_with_certificates(systems: &[System]) -> Result<()> {
    let binaries = tests::etcd_binaries();
    let directory = tempfile::tempdir()?;
    certificates(directory.path());
    let etcdctl = Etcdctl { program: binaries.join("etcdctl"), directory: directory.path().to_owned() };
    let plan = Plan { systems: systems.to_vec(), ..Plan::of(0) }.security(directory.path().to_owned());
    let mut cluster = Cluster::start(plan).await?;

    // The other two run Cairn, which needs no election timeout to replace it.
    let leader = 1;
    cluster.make_leader(leader).await?;
    cluster.kill(leader)?;
    let left = cluster.others(leader);
    wait_for("the others serve", async || etcdctl.run(&cluster, left[0], "ann", "put a 1").ok())
        .await
        .with_context(|| cluster.log_tails())?;
    cluster.restart(leader).await?;
    let ok = |index: usize, name: &str, line: &str| {
        let result = etcdctl.run(&cluster, index, name, line);
        result.map_err(|error| anyhow::anyhow!("{name} at {index}, {line}: {error}"))
    };
    ensure!(ok(leader, "ann", "get a --print-value-only")? == "1");

    for line in [
        "user add root --no-password",
        "user grant-role root root",
        "user add ann --no-password",
        "role add writer",
        "role grant-permission writer readwrite a",
        "user grant-role ann writer",
        "auth enable",
    ] {
        ok(0, "root", line)?;
    }
    for index in cluster.indexes() {
        ok(index, "ann", &format!("put a {index}"))?;
        ensure!(ok(index, "ann", "get a --print-value-only")? == index.to_string());
        let denied = etcdctl.run(&cluster, index, "ann", "put b 1").err().context("ann may not")?;
        ensure!(denied.contains("permission denied"), "{denied}");
        ok(index, "root", "put b 1")?;
        let unknown =
            etcdctl.run(&cluster, index, "stranger", "--dial-timeout=1s --command-timeout=1s put b 2");
        ensure!(unknown.is_err(), "one of another authority: {unknown:?}");
    }
    ensure!(ok(0, "root", "get b --print-value-only")? == "1");
    Ok(())
}

/// etcd generates keys on P-521. Members of both systems accept such certificates, and Cairn can serve with
/// one.
#[tokio::test]
#[ignore = "needs etcd"]
async fn members_with_generated_certificates_connect() -> Result<()> {
    let binaries = tests::etcd_binaries();
    let mut cluster = Cluster::prepare(Plan { systems: vec![Etcd, Cairn, Cairn], ..Plan::of(0) }.auto_tls())?;
    cluster.start_member(0)?;
    // The second member uses the certificate of the etcd, the third one generates its own.
    let [etcds, cairns] = [0, 1].map(|index| cluster.data_directory(index).to_owned());
    for kind in ["peer", "client"] {
        let of = |directory: &Path| directory.join("fixtures").join(kind);
        let made = wait_for("etcd has made its certificates", async || {
            let read = |name: &str| std::fs::read_to_string(of(&etcds).join(name)).ok();
            let pair = (read("cert.pem")?, read("key.pem")?);
            (pair.0.contains("-----END") && pair.1.contains("-----END EC PRIVATE KEY")).then_some(pair)
        })
        .await?;
        std::fs::create_dir_all(of(&cairns))?;
        std::fs::write(of(&cairns).join("cert.pem"), made.0)?;
        std::fs::write(of(&cairns).join("key.pem"), made.1)?;
    }
    cluster.start_member(1)?;
    cluster.start_member(2)?;
    cluster.ready().await?;

    for index in cluster.indexes() {
        let own = cluster.data_directory(index).join("fixtures/client/cert.pem");
        let trust = format!("--cacert={}", own.display());
        let run = |line: &str| -> Result<String> {
            let output = Command::new(binaries.join("etcdctl"))
                .args(["--endpoints", &cluster.secure_endpoint(index), &trust])
                .args(["--dial-timeout=1m", "--command-timeout=1m"])
                .args(line.split(' '))
                .output()?;
            let words = String::from_utf8_lossy(&output.stderr).into_owned();
            ensure!(output.status.success(), "{line} at {index}: {words}");
            Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
        };
        run(&format!("put a {index}"))?;
        ensure!(run("get a --print-value-only")? == index.to_string());
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn members_with_certificates_of_one_ca_connect() -> Result<()> {
    run_with_certificates(&[Cairn; 3]).await
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn members_of_both_systems_connect_over_tls() -> Result<()> {
    run_with_certificates(&[Cairn, Etcd, Cairn]).await
}
