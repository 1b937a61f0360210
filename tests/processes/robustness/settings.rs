//! Settings by flags, environment and configuration file, and their effects on a running server.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use etcd_client::{Client, Txn, TxnOp};
use tests::{Port, Server};

use crate::support::refusal;

async fn operations(client: &mut Client, count: usize) -> Result<(), etcd_client::Error> {
    let puts: Vec<TxnOp> = (0..count).map(|number| TxnOp::put(format!("k{number}"), "v", None)).collect();
    client.txn(Txn::new().and_then(puts)).await.map(|_| ())
}

/// Transactions of `most` operations are accepted, and those with one more are refused.
async fn admits(server: &Server, most: usize) -> Result<()> {
    let mut client = server.client().await?;
    operations(&mut client, most).await?;
    let refused = refusal(operations(&mut client, most + 1).await);
    assert_eq!(refused, (3, "etcdserver: too many operations in txn request".to_owned()));
    Ok(())
}

#[tokio::test]
async fn limits_of_operations_and_bytes_are_settings() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["-max-txn-ops=3", "--max-request-bytes", "2000"])?;
    admits(&server, 3).await?;
    let mut client = server.client().await?;
    client.put("k", vec![b'v'; 1_900], None).await?;
    let refused = refusal(client.put("k", vec![b'v'; 2_000], None).await);
    assert_eq!(refused, (3, "etcdserver: request is too large".to_owned()));
    Ok(())
}

#[tokio::test]
async fn default_limits_equal_etcds() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    admits(&server, 128).await?;
    let mut client = server.client().await?;
    client.put("k", vec![b'v'; 1_572_000], None).await?;
    assert_eq!(refusal(client.put("k", vec![b'v'; 1_572_864], None).await).0, 3);
    let status = client.status().await?;
    assert_eq!(status.db_size_quota(), 2 << 30);
    assert_eq!(status.version(), "3.7.5");
    Ok(())
}

#[tokio::test]
async fn the_last_of_repeated_flags_counts() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server =
        Server::start(directory.path(), &["--max-txn-ops=9", "--max-txn-ops", "2", "-max-txn-ops=4"])?;
    admits(&server, 4).await
}

#[tokio::test]
async fn a_kill_without_fsync_loses_nothing() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let mut client = server.client().await?;
    let revision = client.put("k", "v", None).await?.header().unwrap().revision();
    let server = server.kill()?.start()?;
    let found = server.client().await?.get("k", None).await?;
    assert_eq!(found.kvs()[0].mod_revision(), revision);
    Ok(())
}

#[tokio::test]
async fn all_settings_may_be_in_a_configuration_file() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("data");
    let file = directory.path().join("cairn.yml");
    let server = Server::start_configured(&data, |client, peer| {
        let text = format!(
            "name: filed\ndata-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
             listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\ninitial-cluster: filed={peer}\n\
             max-txn-ops: 6\nunsafe-no-fsync: true\n",
            data.display()
        );
        std::fs::write(&file, text).unwrap();
        (vec!["--config-file".to_owned(), file.display().to_string()], Vec::new())
    })?;
    admits(&server, 6).await?;
    assert_eq!(server.client().await?.member_list().await?.members()[0].name(), "filed");
    assert!(data.join("member").is_dir());
    Ok(())
}

#[tokio::test]
async fn environment_and_flags_are_combined() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("data");
    let server = Server::start_configured(&data, |client, peer| {
        let set = |name: &str, value: &str| (format!("ETCD_{name}"), value.to_owned());
        let environment = vec![
            set("NAME", "surrounded"),
            set("DATA_DIR", &data.display().to_string()),
            set("LISTEN_CLIENT_URLS", client),
            set("ADVERTISE_CLIENT_URLS", client),
            set("LISTEN_PEER_URLS", peer),
            set("INITIAL_ADVERTISE_PEER_URLS", peer),
            set("INITIAL_CLUSTER", &format!("surrounded={peer}")),
            set("MAX_TXN_OPS", "5"),
        ];
        (vec!["--quota-backend-bytes=33554432".to_owned()], environment)
    })?;
    admits(&server, 5).await?;
    let mut client = server.client().await?;
    assert_eq!(client.status().await?.db_size_quota(), 32 << 20);
    assert_eq!(client.member_list().await?.members()[0].name(), "surrounded");
    Ok(())
}

#[test]
fn a_setting_in_both_environment_and_flags_is_refused_as_in_etcd() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let refused = Server::start_configured(&directory.path().join("data"), |_, _| {
        (vec!["--max-txn-ops=5".to_owned()], vec![("ETCD_MAX_TXN_OPS".to_owned(), "7".to_owned())])
    });
    let words = refused.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(words.contains("conflicting environment variable is shadowed"), "{words}");
    Ok(())
}

/// `scripts/test/system exec local-cluster` takes commands from a pipe as from a terminal.
#[test]
fn the_script_that_starts_a_cluster_obeys_a_pipe() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let ports = (0..20).map(|_| Port::reserve()).collect::<Result<Vec<Port>>>()?;
    // It takes two ports in a row for each member.
    let in_a_row = |pair: &&[Port]| pair[1].number() == pair[0].number() + 1;
    let port = ports.windows(2).find(in_a_row).context("two ports in a row")?[0].number();
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/test/system"))
        .args(["exec", "local-cluster"])
        .args(["--members", "1", "--port", &port.to_string(), "--data-dir"])
        .arg(directory.path())
        .arg("--binary")
        .arg(tests::binary())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    script.stdin.take().context("a pipe")?.write_all(b"status\nquit\n")?;
    let output = script.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains("\nm1 runs\nok\n"), "{printed}");
    Ok(())
}

/// The network has no default route and no name server. The end of the script ends its processes.
#[test]
#[ignore = "needs root"]
fn a_member_restarts_with_its_address_when_the_name_in_join_is_gone() -> Result<()> {
    let script = r#"
        ip link set lo up && ip address add 10.9.0.1/32 dev lo || exit
        flags='--name=one --cluster-size=1 --listen-client-urls=http://0.0.0.0:2379'
        timeout 30 "$0" $flags --join=gone.invalid 2>&1 | grep -o 'no IP address with a route'
        for join in 10.9.0.1 gone.invalid; do
            "$0" $flags --join=$join 2> $join.log &
            for _ in $(seq 600); do grep -q 'published local member' $join.log || ! kill -0 $! && break; sleep 0.1; done
            "$0" member list --command-timeout=30s | grep -o 'http.*:2379'
            kill $!; wait; cat $join.log >&2
        done"#;
    let directory = tempfile::tempdir()?;
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--mount-proc", "bash", "-c", script]).arg(tests::binary());
    let output = command.current_dir(&directory).output()?;
    let expected =
        format!("no IP address with a route\n{}", "http://10.9.0.1:2380, http://10.9.0.1:2379\n".repeat(2));
    assert_eq!(String::from_utf8(output.stdout)?, expected, "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
