//! The commands for operators in a cluster with a learner: without authentication, with passwords, and with
//! client certificates.

use anyhow::{Result, ensure};
use serde_json::Value;
use tests::{Cluster, Plan, System, wait_for};

use crate::commands::{printed_after, run};

/// A busy machine must not make a member count as silent.
pub(crate) const PATIENT: &str = "--command-timeout 1m --dial-timeout 1m";

/// The commands that only read, each with a part of its output.
const READS: [(&str, &str); 10] = [
    ("du", "/shop/"),
    ("du --largest", "/shop/apples"),
    ("find apple", "/shop/apples"),
    ("log", "changed /shop/apples"),
    ("history /shop/apples", "created"),
    ("diff /shop/ --from 1", "+ /shop/apples"),
    ("get /shop/apples --at 2", "good"),
    ("status", "2 members, m0 leads"),
    ("settings bcrypt-cost", "Compared m0, m1: no differences."),
    ("locks", "No locks"),
];

/// The voting member m0 and the learner m1, with the users `root` and `ann`. Authentication is still off.
async fn start(certificates: &std::path::Path) -> Result<Cluster> {
    crate::tls::certificates(certificates);
    let plan = Plan { systems: vec![System::Cairn], ..Plan::of(0) }.flags(&["--bcrypt-cost=4"]);
    let mut cluster = Cluster::start(plan.security(certificates.to_owned())).await?;
    let learner = cluster.add(System::Cairn, true).await?;
    cluster.start_member(learner)?;
    cluster.ready().await?;
    let client = &mut cluster.client(&[0]).await?;
    let has_published = async || {
        client.member_list().await.ok()?.members().iter().all(|one| !one.name().is_empty()).then_some(())
    };
    wait_for("the learner has a name", has_published).await?;
    client.put("/shop/apples", "good", None).await?;
    for user in ["root", "ann"] {
        client.user_add(user, "secret", None).await?;
    }
    client.user_grant_role("root", "root").await?;
    Ok(cluster)
}

/// Runs the commands that only read, and checks that they cover both members.
async fn read_all(flags: &str) -> Result<()> {
    for (command, expected) in READS {
        let page = run(&format!("cairn {command} {flags} {PATIENT}"))?.ok()?;
        ensure!(page.contains(expected) && !page.contains("cannot be reached"), "{command}: {page}");
    }
    // The figures cover only the last seconds.
    wait_for("the key is among the hottest", async || {
        run(&format!("cairn get /shop/apples {flags} {PATIENT}")).ok()?;
        let top = run(&format!("cairn top --once --by key {flags} {PATIENT}")).ok()?.ok().ok()?;
        (top.contains("2 members") && top.contains("/shop/apples")).then_some(())
    })
    .await
}

/// Writes a key, and undoes that with the command from the log. `secret` has the flags that are not printed.
async fn write_and_undo(flags: &str, secret: &str, author: &str) -> Result<()> {
    let cairn = |command: &str| run(&format!("cairn {command} {flags} {secret} {PATIENT}"));
    cairn("ctl put /shop/apples bad")?.ok()?;
    // A member that is slow to name the author is left out.
    let has_author = |log: &String| log.contains(&format!(", {author}127.0.0.1 changed"));
    let log =
        wait_for("the author", async || cairn("log /shop/ -n 1").ok()?.ok().ok().filter(has_author)).await?;
    ensure!(!log.contains("secret"), "{log}");
    run(&format!("{} {secret} {PATIENT}", printed_after(&log, "undo: ")?))?.ok()?;
    assert_eq!(cairn("get /shop/apples --print-value-only")?.ok()?, "good\n");
    Ok(())
}

fn check_cluster(flags: &str) -> Result<()> {
    let ran = run(&format!("cairn check cluster -w json {flags} {PATIENT}"))?;
    let findings: Vec<Value> = serde_json::from_str(&ran.out).unwrap_or_default();
    // The other checks depend on the speed of the machine.
    for check in ["members", "reads", "data"] {
        ensure!(findings.iter().any(|one| one["check"] == check && one["ok"] == true), "{check}: {ran:?}");
    }
    // The certificates of these tests expire in a day.
    let certificates = findings.iter().find(|one| one["check"] == "certificates").map(|one| &one["wrong"]);
    let status = run(&format!("cairn status {flags} {PATIENT}"))?.ok()?;
    for port in ["client", "peer"] {
        let expected = format!("{port} certificate");
        ensure!(certificates.is_some_and(|wrong| wrong.to_string().contains(&expected)), "{ran:?}");
        ensure!(status.lines().any(|line| line.contains(&expected) && line.contains("expires")), "{status}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_commands_work_with_a_learner_with_passwords_and_with_certificates() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = start(directory.path()).await?;
    let learner = format!("--endpoints {}", cluster.endpoint(1));
    let both = format!("--endpoints {}", cluster.endpoints(&[1, 0]).join(","));

    write_and_undo(&both, "", "").await?;
    read_all(&learner).await?;
    for command in ["undo /shop/ --to 2 --yes", "check cluster"] {
        run(&format!("cairn {command} {learner} {PATIENT}"))?
            .fails_with("is a learner, which cannot write")?;
    }

    cluster.client(&[0]).await?.auth_enable().await?;
    let root = format!("{both} --user root");
    write_and_undo(&root, "--password secret", "root from ").await?;
    read_all(&format!("{root} --password secret")).await?;
    check_cluster(&format!("{root} --password secret"))?;
    run(&format!("cairn du {learner} --user root:secret {PATIENT}"))?
        .fails_with("cannot check a password")?;
    run(&format!("cairn du {both} --user root:wrong {PATIENT}"))?.fails_with("authentication failed")?;

    let secure = format!("--endpoints {},{}", cluster.secure_endpoint(1), cluster.secure_endpoint(0));
    let files = directory.path().display();
    let with = |name: &str| {
        format!("{secure} --cacert {files}/ca.crt --cert {files}/{name}.crt --key {files}/{name}.key")
    };
    write_and_undo(&with("root"), "", "root from ").await?;
    read_all(&with("root")).await?;
    check_cluster(&with("root"))?;

    let others = ["top --once", "undo /shop/ --to 2 --yes", "check cluster"];
    for command in READS.map(|(command, _)| command).into_iter().chain(others) {
        run(&format!("cairn {command} {both} {PATIENT}"))?.fails_with("authentication is on: log in")?;
        run(&format!("cairn {command} {} {PATIENT}", with("ann")))?.fails_with("permission denied")?;
    }
    Ok(())
}
