//! The rules of all commands for operators: one cluster, current answers or a failure, times that are echoed,
//! and tables that fit.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, DeleteOptions, GetOptions, PutOptions};
use serde_json::Value;
use tests::support::retry;
use tests::{Cluster, Plan, Server, System, wait_for};
use tokio::net::{TcpListener, TcpStream};

/// A command that has exited.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Ran {
    pub(crate) fn of(Output { status, stdout, stderr }: Output) -> Result<Ran> {
        let code = status.code().context("a signal ended it")?;
        Ok(Ran { code, out: String::from_utf8(stdout)?, err: String::from_utf8(stderr)? })
    }

    /// Standard output, if the command succeeded.
    pub(crate) fn ok(self) -> Result<String> {
        ensure!(self.code == 0, "{self:?}");
        Ok(self.out)
    }

    /// Checks that the command failed, with `text` in its last line.
    pub(crate) fn fails_with(&self, text: &str) -> Result<()> {
        ensure!(
            self.code != 0 && self.err.lines().last().is_some_and(|last| last.contains(text)),
            "{self:?}"
        );
        Ok(())
    }
}

/// A shell that has the binary under test as `cairn`, and replaces itself by the last command of `line`.
pub(crate) fn shell(line: &str) -> Command {
    let mut command = Command::new("bash");
    let line = line.replacen("cairn ", "\"$CAIRN\" ", 1);
    command.args(["-c", &line]).env("CAIRN", tests::binary()).env("TZ", "XXX-5");
    command
}

pub(crate) fn run(line: &str) -> Result<Ran> {
    Ran::of(shell(line).output()?)
}

/// Starts a line on a terminal of 80 columns. Both of its output streams are in standard output.
fn start_on_terminal(line: &str) -> Result<Child> {
    let line = format!("stty cols 80; {}", line.replacen("cairn ", "\"$CAIRN\" ", 1));
    let mut command = Command::new("script");
    command
        .args(["-qec", &line, "/dev/null"])
        .env("CAIRN", tests::binary())
        .env("TERM", "dumb")
        .env("SHELL", "/bin/sh");
    Ok(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Types a text, and returns the output that was not read before.
pub(crate) fn type_and_wait(mut child: Child, typed: &str) -> Result<Ran> {
    let mut keyboard = child.stdin.take().context("a pipe")?;
    keyboard.write_all(typed.as_bytes())?;
    let ran = Ran::of(child.wait_with_output()?)?;
    Ok(Ran { out: ran.out.replace('\r', ""), ..ran })
}

/// Runs a line on a terminal, with `typed` as its input.
pub(crate) fn on_terminal(line: &str, typed: &str) -> Result<Ran> {
    type_and_wait(start_on_terminal(line)?, typed)
}

/// Runs a line on a terminal until it asks its question.
pub(crate) fn until_question(line: &str) -> Result<Child> {
    let mut child = start_on_terminal(line)?;
    let screen = child.stdout.as_mut().context("a pipe")?;
    let mut shown = Vec::new();
    while !shown.ends_with(b"[y/N] ") {
        let mut byte = [0];
        screen.read_exact(&mut byte).with_context(|| String::from_utf8_lossy(&shown).into_owned())?;
        shown.extend(byte);
    }
    Ok(child)
}

/// Forwards each new connection to the port that is stored at that time.
pub(crate) async fn tunnel(port: u16) -> Result<(SocketAddr, Arc<AtomicU16>)> {
    let target = Arc::new(AtomicU16::new(port));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let port = Arc::clone(&target);
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            if let Ok(mut far) = TcpStream::connect(("127.0.0.1", port.load(Ordering::SeqCst))).await {
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
            }
        }
    });
    Ok((address, target))
}

/// Starts a server with the IDs of `other`: the same settings give the same IDs.
pub(crate) fn twin_of(other: &Server, directory: &Path) -> Result<Server> {
    let peer = format!("http://127.0.0.1:{}", other.peer_port());
    let flags =
        [format!("--initial-advertise-peer-urls={peer}"), format!("--initial-cluster=default={peer}")];
    Server::start(directory, &[&flags[0], &flags[1]])
}

/// The first command that `text` has after `label`.
pub(crate) fn printed_after(text: &str, label: &str) -> Result<String> {
    let command = text.lines().find_map(|line| Some(line.split_once(label)?.1.to_owned()));
    command.with_context(|| format!("no {label:?} in {text}"))
}

pub(crate) async fn put(client: &mut Client, key: impl Into<Vec<u8>>, value: &str) -> Result<i64> {
    Ok(client.put(key, value, None).await?.header().context("a header")?.revision())
}

pub(crate) async fn count(client: &mut Client, prefix: &str) -> Result<i64> {
    Ok(client.get(prefix, Some(GetOptions::new().with_prefix().with_count_only())).await?.count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_prints_the_password_in_an_endpoint() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}/backups", directory.path().display());
    let server = Server::start(directory.path(), &[&url])?;
    let back_up = format!("cairn backup now --endpoints {}", server.endpoint());
    wait_for("a backup", async || run(&back_up).ok()?.ok().ok()).await?;
    // A bound socket that does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4()?;
    closed.bind(([127, 0, 0, 1], 0).into())?;
    let place = server.endpoint().replace("http://", "");
    let endpoints = format!("http://ann:hunter2@{place},bob:hunter2@{}", closed.local_addr()?);
    put(&mut server.client().await?, "a", "v").await?;
    run(&back_up)?.ok()?;
    for line in [
        "status",
        "status -w json",
        "endpoint status",
        "endpoint health",
        "log",
        &format!("log {url}"),
        "undo a --to 1",
        r#"import - <<< '{"keys": [{"key": "b", "value": "v"}]}'"#,
    ] {
        let Ran { out, err, .. } =
            run(&format!("cairn {line} --endpoints {endpoints} --command-timeout 2s"))?;
        let printed = out + &err;
        ensure!(printed.contains(&place) && !printed.contains("hunter2"), "{line}: {printed}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_printed_command_works_on_its_own_cluster_and_on_no_other() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
    let meant = Server::start(directories[0].path(), &[])?;
    let other = Server::start(directories[1].path(), &[])?;
    let twin = twin_of(&meant, directories[2].path())?;
    let client = &mut meant.client().await?;
    put(client, "/app/precious", "v").await?;
    client.delete("/app/precious", None).await?;
    let line = run(&format!("cairn --endpoints {} undo /app/ --to 2 --dry-run", meant.endpoint()))?.ok()?;
    let line = printed_after(&line, "To write it: ")?;
    for (server, refusal) in [(&other, "but this command is for cluster"), (&twin, "do not match --plan")] {
        let client = &mut server.client().await?;
        for number in 0..3 {
            put(client, format!("/app/{number}"), "v").await?;
        }
        run(&line.replace(&meant.endpoint(), &server.endpoint()))?.fails_with(refusal)?;
        assert_eq!(count(client, "/app/").await?, 3);
    }
    run(&format!(
        "ETCDCTL_DIAL_TIMEOUT=1ns ETCDCTL_ENDPOINTS={} {line} --dial-timeout 1m",
        other.endpoint()
    ))?
    .ok()?;
    assert_eq!(count(client, "/app/").await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_printed_command_destroys_and_writes_no_other_values_than_those_of_its_plan() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let meant = Server::start(directories[0].path(), &[])?;
    let twin = twin_of(&meant, directories[1].path())?;
    // The twin differs in the value that would be overwritten, then in the one that would be put back.
    for (key, in_twin) in [("/new", ["old", "other"]), ("/old", ["other", "bad"])] {
        let mut seen = 0;
        for (server, values) in [(&meant, ["old", "bad"]), (&twin, in_twin)] {
            let client = &mut server.client().await?;
            for value in values {
                seen = put(client, key, value).await?;
            }
        }
        for (command, label) in
            [(&*format!("undo {key} --to {} --dry-run", seen - 1), "To write it: "), ("log", "undo: ")]
        {
            let line = run(&format!("cairn {command} --endpoints {}", meant.endpoint()))?.ok()?;
            let line = printed_after(&line, label)?;
            run(&line.replace(&meant.endpoint(), &twin.endpoint()))?.fails_with("do not match --plan")?;
            run(&line.replace(" --yes", " --dry-run"))?.ok()?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_command_uses_the_named_member_that_has_its_rpc() -> Result<()> {
    let mut cluster =
        Cluster::start(Plan { systems: vec![System::Etcd, System::Cairn], ..Plan::of(0) }).await?;
    cluster.leader().await?;
    put(&mut cluster.client(&[0]).await?, "/a/1", "v").await?;
    for command in ["du", "log", "history /a/1", "undo /a --to 1 --dry-run"] {
        let line = format!("cairn {command} --endpoints {}", cluster.endpoints(&[0, 1]).join(","));
        // Under load, a member can be too slow to be considered.
        wait_for(command, async || run(&line).ok()?.ok().ok()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timestamp_during_an_outage_includes_all_earlier_writes() -> Result<()> {
    let now = || std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let pass = async |seconds: u64| {
        let until = now() + seconds;
        wait_for("time has passed", async || (now() >= until).then_some(until)).await
    };
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }).await?;
    let leader = cluster.leader().await?;
    let absent = cluster.others(leader)[0];
    let directory = tempfile::tempdir()?;
    let single = Server::start(directory.path(), &[])?;
    let mut clients = [cluster.client(&[leader]).await?, single.client().await?];
    for client in &mut clients {
        put(client, "k", "old").await?;
    }
    pass(2).await?;
    // One member misses the write. The other is killed before it has stored the time of the write.
    cluster.kill(absent)?;
    for client in &mut clients {
        put(client, "k", "good").await?;
    }
    drop(single);
    let time = pass(3).await?;
    pass(2).await?;
    put(&mut clients[0], "k", "bad").await?;
    cluster.start_member(absent)?;
    cluster.ready().await?;
    let single = Server::start(directory.path(), &[])?;

    let get = format!("cairn get k --print-value-only --at $(date -ud @{time} +%FT%TZ) --endpoints");
    let found = wait_for("another member is asked", async || {
        run(&format!("{get} {}", cluster.endpoint(absent))).ok()?.ok().ok()
    });
    assert_eq!(found.await?, "good\n");
    let alone = run(&format!("{get} {}", single.endpoint()))?;
    if alone.out != "good\n" {
        alone.fails_with("does not know which revision was current")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tunnel_that_leads_elsewhere_after_a_reconnect_is_refused() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let meant = Server::start(directories[0].path(), &[])?;
    let other = Server::start(directories[1].path(), &[])?;
    let (tunnel, target) = tunnel(meant.client_port()).await?;
    put(&mut other.client().await?, "elsewhere", "v").await?;
    let client = &mut meant.client().await?;
    put(client, "before", "v").await?;
    let mut follow = shell(&format!("cairn log --follow --endpoints {tunnel}"));
    let mut follow = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(follow.stdout.take().context("a pipe")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.contains("revision 2, 127.0.0.1 created before")));
    put(client, "after", "v").await?;
    ensure!(lines.any(|line| line.contains("revision 3, 127.0.0.1 created after")));
    target.store(other.client_port(), Ordering::SeqCst);
    meant.kill()?;
    Ran::of(follow.wait_with_output()?)?.fails_with("but this command is for cluster")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_names_authors_from_all_members_and_stale_responses_fail() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }).await?;
    let leader = cluster.leader().await?;
    let asked = cluster.others(leader)[0];
    let frozen = cluster.others(leader)[1];
    let client = &mut cluster.client(&[leader]).await?;
    for key in [&b"/shop/orders/1"[..], b"/shop/orders/12", b"/shop/orders/1 \x1b\xff"] {
        put(client, key, "v").await?;
    }
    client.delete("/shop/orders/", Some(DeleteOptions::new().with_prefix())).await?;
    put(client, "/shop/orders/new", "v").await?;

    cluster.pause(frozen)?;
    // With these timeouts, a command that waited for the frozen member would hang.
    let at = format!(
        "--endpoints {} --command-timeout 1h --dial-timeout 1h",
        cluster.endpoints(&[frozen, asked]).join(",")
    );
    // A member that is slow to name the authors is left out.
    let log_with = async |flags: &str, author: &str| {
        let line = format!("cairn log {flags} {at}");
        wait_for(author, async || run(&line).ok()?.ok().ok().filter(|log| log.contains(author))).await
    };
    let log = log_with("/shop/ --since 4", "127.0.0.1 created").await?;
    let sentences: Vec<&str> =
        log.lines().filter_map(|line| line.split_once(" revision ")?.1.split(" (").next()).collect();
    let expected =
        ["6, 127.0.0.1 created /shop/orders/new", "5, 127.0.0.1 deleted 3 keys under /shop/orders/"];
    assert_eq!(sentences, expected, "{log}");
    let undo = log.lines().last().and_then(|line| line.strip_prefix("    undo: ")).context("a command")?;
    run(&format!("{undo} --command-timeout 1m --dial-timeout 1m"))?.ok()?;
    assert_eq!(count(client, "/shop/").await?, 4, "only that revision is undone");
    let newest: Value = serde_json::from_str(&log_with("-n 1 -w json", "cairn-undo/").await?)?;
    ensure!(
        newest["author"]["user_agent"].as_str().is_some_and(|agent| agent.starts_with("cairn-undo/")),
        "{newest}"
    );
    let at = format!("--endpoints {}", cluster.endpoint(asked));
    run(&format!("cairn top --once {at}"))?
        .fails_with(&format!("leave out the requests to these members or replicas: m{frozen}"))?;

    cluster.make_impatient(asked).await?;
    cluster.pause(leader)?;
    let commands = [
        ("diff /shop/ --from 2", "may be out of date"),
        ("history /shop/orders/1", "may be out of date"),
        ("du", "may be out of date"),
        ("get /shop/orders/1 --at 2", "cannot reach a quorum"),
        ("log", "cannot reach a quorum"),
        ("undo /shop/ --to 2", "cannot reach a quorum"),
        ("status", "the cluster cannot serve"),
    ];
    wait_for("the follower has lost its leader", async || {
        cluster.status(asked).await.filter(|status| status.leader() == 0)
    })
    .await?;
    let spawn = |command: &str| {
        shell(&format!("cairn {command} {at}")).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
    };
    for (child, reason) in commands.map(|(command, reason)| (spawn(command), reason)) {
        let ran = Ran::of(child?.wait_with_output()?)?;
        ran.fails_with(reason)?;
        if let Some((verdict, problems)) = ran.out.split_once("To be looked at:\n") {
            let first = problems.lines().next().unwrap_or_default();
            ensure!(verdict.contains("The cluster cannot serve") && first.ends_with("NoLeader]"), "{ran:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_print_how_they_parsed_arguments_and_fit_a_terminal() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let at = format!("--endpoints {}", server.endpoint());
    let client = &mut server.client().await?;
    let long = format!("/shop/{}/", "long".repeat(30));
    put(client, format!("{long}key"), "\x1b[2J").await?;

    let now = run(&format!("cairn {at} get /a --at now"))?;
    ensure!(
        now.code == 0
            && now.err.starts_with("--at \"now\" means 20")
            && now.err.ends_with(" +05:00: revision 2\n"),
        "{now:?}"
    );
    run(&format!("cairn {at} diff / --from '2020-02-03 14:05 UTC'"))?
        .fails_with("means 2020-02-03 14:05:00 UTC, but")?;
    run(&format!("cairn {at} diff / --from 2999-01-01"))?.fails_with("in the future")?;
    run(&format!("TZ=CET-1CEST,M3.5.0,M10.5.0/3 cairn {at} diff / --from '2020-10-25 02:30'"))?
        .fails_with("is ambiguous")?;
    ensure!(run(&format!("cairn {at} log --since '1 week ago'"))?.ok()?.contains("revision 2,"));

    for (typo, meant) in
        [("check clutser", "cluster"), ("statsu", "cairn status"), ("du --dept 1", "--depth")]
    {
        let ran = run(&format!("cairn {at} {typo}"))?;
        ensure!(ran.code != 0 && ran.err.contains(&format!("Did you mean {meant}?")), "{ran:?}");
    }
    for guard in ["cluster", "plan", "seen", "only", "written", "namespace", "kind"] {
        run(&format!("cairn {at} undo /shop/ --to 1 --yes --{guard} ''"))?
            .fails_with(&format!("--{guard} is empty"))?;
    }
    for (line, refusal) in [
        ("get /shop/a --at ''", "--at is empty"),
        ("diff /shop/ --from 1 --to ''", "--to is empty"),
        ("undo --namespace a --namespace b --yes", "--namespace accepts one name"),
        ("log --namespace a --exact", "--exact needs a key"),
    ] {
        run(&format!("cairn {at} {line}"))?.fails_with(refusal)?;
    }
    run(&format!("cairn {at} log --namespace a --namespace a --kind pods --kind secrets"))?.ok()?;
    let folder = run(&format!("cairn {at} history /shop/"))?;
    ensure!(
        run(&printed_after(
            &folder.err,
            "1 key begins with this prefix. To list the changes under the prefix: "
        )?)?
        .ok()?
        .contains("revision 2,")
    );

    for command in ["status", "du --all --depth 3", &format!("history {long}key --values"), "top --once"] {
        let page = on_terminal(&format!("cairn {at} {command}"), "")?.ok()?;
        let mut rows = page.lines().filter(|line| line.contains("  ")).peekable();
        ensure!(rows.peek().is_some() && rows.all(|row| row.chars().count() <= 80), "{page}");
    }
    let get = format!("cairn {at} get {long}key --print-value-only");
    assert_eq!(on_terminal(&get, "")?.ok()?, "\\x1b[2J\n");
    assert_eq!(run(&get)?.ok()?, "\x1b[2J\n");
    on_terminal(&format!("cairn {at} top"), "q")?.ok()?;

    put(client, "b", "v").await?;
    client.compact(3, None).await?;
    run(&format!("cairn {at} log --since 1"))?.fails_with("revisions up to 3 are compacted")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_found_by_size_by_name_and_by_load() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    for number in 1..=5 {
        put(client, format!("session:{number}"), &"x".repeat(1_000 * number)).await?;
    }
    put(client, "/config/Colour", "red").await?;
    put(client, "lonely", &"x".repeat(4_500)).await?;
    let cairn = |line: &str| run(&format!("cairn {line} --endpoints {}", server.endpoint()));
    let names = |line: &str| -> Result<Vec<String>> {
        Ok(cairn(line)?
            .ok()?
            .lines()
            .skip(1)
            .filter_map(|row| row.rsplit("  ").next())
            .map(str::to_owned)
            .collect())
    };
    assert_eq!(names("du")?, ["all keys", "/config/", "session:", "(other keys: see --all or --largest)"]);
    assert_eq!(names("du --limit 1")?[1], "session:");
    assert_eq!(names("du --largest --limit 3")?, ["session:5", "lonely", "session:4"]);
    assert_eq!(names("find LO")?, ["/config/Colour", "lonely"]);
    assert_eq!(names("find lo /config/")?, ["/config/Colour"]);
    assert_eq!(names("find session --limit 2")?, ["session:1", "session:2"]);
    ensure!(cairn("find session --limit 2")?.err.contains("the first 2 keys"));
    ensure!(cairn("find session --limit 5")?.err.is_empty());
    ensure!(cairn("find config /config/")?.err.contains("after the prefix /config/"));
    ensure!(cairn("du --largest --limit 3")?.err.contains("the 3 biggest of 7 keys"));
    // The figures cover only the last seconds.
    retry("the key is the hottest", async || {
        for _ in 0..20 {
            client.get("session:2", None).await?;
        }
        let hottest: Value = serde_json::from_str(&cairn("top --once --by key -w json")?.ok()?)?;
        ensure!(hottest["per_second"][0]["name"] == "session:2", "{hottest}");
        Ok(())
    })
    .await?;

    for password in ["b2xk", "bmV3"] {
        let secret = format!(
            r#"{{"apiVersion":"v1","kind":"Secret","metadata":{{"name":"a"}},"data":{{"pw":"{password}"}}}}"#
        );
        put(client, "/registry/secrets/a", &secret).await?;
    }
    for command in ["history /registry/secrets/a --values", "diff /registry/ --from 9 --values"] {
        let masked = cairn(command)?.ok()?;
        ensure!(
            masked.contains("kind: Secret") && !masked.contains("bmV3") && !masked.contains("b2xk"),
            "{masked}"
        );
        ensure!(cairn(&format!("{command} --raw"))?.ok()?.contains("bmV3"));
        ensure!(!cairn(&format!("{command} --show-secrets"))?.ok()?.contains("hidden"));
    }
    let get = format!("cairn get /registry/secrets/a --endpoints {}", server.endpoint());
    let masked = on_terminal(&get, "")?.ok()?;
    ensure!(masked.contains("pw: (hidden") && !masked.contains("bmV3"), "{masked}");
    ensure!(on_terminal(&format!("{get} --show-secrets"), "")?.ok()?.contains("bmV3"));
    ensure!(run(&get)?.ok()?.contains("bmV3"));
    put(client, "/registry/secrets/a", r#"{"apiVersion":"v1","data":{"pw":"Y3V0"#).await?;
    for command in ["history /registry/secrets/a --values", "diff /registry/ --from 9 --values"] {
        ensure!(!cairn(command)?.ok()?.contains("Y3V0"));
        ensure!(cairn(&format!("{command} --show-secrets"))?.ok()?.contains("Y3V0"));
    }

    let before = put(client, "leased", "v").await?;
    let lease = client.lease_grant(600, None).await?.id();
    client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    let changes = cairn(&format!("diff leased --from {before} --values"))?.ok()?;
    assert_eq!(changes, format!("~ leased\n    - (no lease)\n    + (lease {lease:016x})\n"));
    for number in 0..21 {
        put(client, format!("many/{number}"), "v").await?;
    }
    assert_eq!([names("du --largest many/")?.len(), names("du --largest many/ --limit 0")?.len()], [20, 21]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_all_members_through_one_whose_peers_advertise_another_cluster() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let other = Server::start(directory.path(), &[])?;
    let advertised = format!("--advertise-client-urls={}", other.endpoint());
    let mut cluster =
        Cluster::prepare(Plan { systems: vec![System::Cairn; 2], ..Plan::of(0) }.flags(&[&advertised]))?;
    cluster.indexes().try_for_each(|index| cluster.start_member(index))?;
    cluster.ready().await?;
    let status = format!("cairn status --endpoints {}", cluster.endpoint(0));
    // A peer that is slower than a second is left out.
    let page = wait_for("both report", async || {
        run(&status).ok()?.ok().ok().filter(|page| !page.contains("silent"))
    })
    .await?;
    ensure!(
        page.contains("2 members")
            && page.contains("- m1: The member is running, but")
            && page.contains("another cluster"),
        "{page}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_of_a_possibly_corrupt_member_do_not_count_as_current() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 2], ..Plan::of(0) }).await?;
    cluster.leader().await?;
    let client = &mut cluster.client(&[0]).await?;
    put(client, "/a", "old").await?;
    put(client, "/a", "new").await?;
    let named = client.status().await?.header().context("a header")?.member_id();
    let commands = [
        "history /a",
        "diff /a --from 2",
        "diff /a --from 2 --to 3",
        "du",
        "find a",
        "get /a",
        "get /a --at 2",
        "log",
        "undo /a --to 2 --dry-run",
    ];
    let at = |members: &[usize]| {
        format!("--endpoints {} --command-timeout 1m --dial-timeout 1m", cluster.endpoints(members).join(","))
    };
    // The alarm for member 0 means that it is not known which member is damaged.
    for (member, refusal) in [(named, "has corrupt data"), (0, "may have corrupt data")] {
        let mut options = AlarmOptions::new();
        options.with_member(member);
        client.alarm(AlarmAction::Activate, AlarmType::Corrupt, Some(options)).await?;
        for command in commands {
            run(&format!("cairn {command} {}", at(&[usize::from(member == 0)])))?.fails_with(refusal)?;
            if member != 0 {
                run(&format!("cairn {command} {}", at(&[0, 1])))?.ok()?;
            }
        }
        run(&format!("cairn status {}", at(&[0])))?.fails_with("alarm CORRUPT")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_stop_at_another_history_with_the_same_cluster_id() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let meant = Server::start(directories[0].path(), &[])?;
    let twin = twin_of(&meant, directories[1].path())?;
    // Their revisions and keys are the same. They differ in a value of revision 2, and in the key of
    // revision 6.
    for (server, name) in [(&meant, "meant"), (&twin, "twin")] {
        let client = &mut server.client().await?;
        for (key, value) in [("/a", name), ("/a", "new"), ("/b", "old"), ("/b", "new")] {
            put(client, key, value).await?;
        }
    }
    let (tunnel, target) = tunnel(meant.client_port()).await?;
    let at = format!("--endpoints {tunnel} --command-timeout 1m --dial-timeout 1m");
    let other_plan = until_question(&format!("cairn undo /a --to 2 {at}"))?;
    for (server, name) in [(&meant, "meant"), (&twin, "twin")] {
        put(&mut server.client().await?, name, "v").await?;
    }
    let same_plan = until_question(&format!("cairn undo /b --to 4 {at}"))?;
    let mut follow = shell(&format!("cairn log --follow {at}"));
    let mut follow = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(follow.stdout.take().context("a pipe")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.contains("revision 6,")));
    target.store(twin.client_port(), Ordering::SeqCst);
    meant.kill()?;
    for undo in [other_plan, same_plan] {
        let ran = type_and_wait(undo, "y\n")?;
        ensure!(ran.code == 1 && ran.out.contains("the same ID but another history"), "{ran:?}");
    }
    assert_eq!(put(&mut twin.client().await?, "next", "v").await?, 7, "nothing was written");
    Ran::of(follow.wait_with_output()?)?.fails_with("the same ID but another history")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_of_two_clusters_with_one_id_are_refused() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let meant = Server::start(directories[0].path(), &[])?;
    let twin = twin_of(&meant, directories[1].path())?;
    for (server, name) in [(&meant, "meant"), (&twin, "twin")] {
        put(&mut server.client().await?, "/a", name).await?;
    }
    let (second_address, _) = tunnel(meant.client_port()).await?;
    for command in ["status", "undo /a --to 1 --dry-run", "get /a", "put /b 1"] {
        let line = format!(
            "cairn {command} --command-timeout 1m --dial-timeout 1m --endpoints {}",
            meant.endpoint()
        );
        // Under load, an endpoint can be too slow to be compared.
        wait_for(command, async || {
            run(&format!("{line},{}", twin.endpoint()))
                .ok()?
                .fails_with("different clusters with the same ID")
                .ok()
        })
        .await?;
        run(&format!("{line},{second_address}"))?.ok()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_about_members_refuse_a_grpc_proxy() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let advertised = ["--advertise-client-url", &server.endpoint()];
    let proxy = tests::Proxy::start("grpc-proxy", &[server.endpoint()], &advertised)?;
    let at = format!("--endpoints {} --command-timeout 1m --dial-timeout 1m", proxy.endpoint());
    for command in ["status", "top --once", "check cluster"] {
        run(&format!("cairn {command} {at}"))?.fails_with("is a gRPC proxy")?;
    }
    run(&format!("cairn du {at}"))?.ok().map(drop)
}

#[test]
fn a_flag_wins_over_its_variable_except_in_etcdctl() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let closed = tests::Port::reserve()?;
    let server = Server::start(directory.path(), &["--bcrypt-cost=4"])?;
    let variables = format!("ETCDCTL_ENDPOINTS={} ETCDCTL_USER=ann ETCDCTL_PASSWORD=hers", closed.url());
    let flags =
        format!("--endpoints {} --user root:word --dial-timeout 1m --command-timeout 1m", server.endpoint());
    for line in
        ["user add root:word", "user grant-role root root", "auth enable", "put a b", "status", "lease list"]
    {
        let ran = run(&format!("{variables} cairn {line} {flags}"))?;
        ensure!(ran.code == 0, "{line}: {ran:?}");
    }
    let ran = run(&format!("{variables} cairn lease list {}", flags.replace(":word", "")))?;
    ensure!(format!("{ran:?}").contains("Password"), "it has used the password of ann: {ran:?}");
    let ran = run(&format!("{variables} cairn ctl lease list {flags}"))?;
    ensure!(ran.code == 1 && ran.err.contains("conflicting environment variable"), "{ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_health_of_a_cluster_includes_a_voter_that_has_never_started() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 2], ..Plan::of(0) }).await?;
    cluster.leader().await?;
    let cairn = |line: &str| {
        run(&format!(
            "cairn {line} --command-timeout 1m --dial-timeout 1m --endpoints {}",
            cluster.endpoint(0)
        ))
    };
    // A member accepts a change only once it has been connected to the others for a while.
    let add = async |flags: &str| {
        wait_for(flags, async || cairn(&format!("member add {flags}")).ok()?.ok().ok()).await
    };
    add("learner --learner --peer-urls http://127.0.0.1:1").await?;
    cairn("endpoint health --cluster")?.ok()?;
    add("voter --peer-urls http://127.0.0.1:2").await?;
    let ran = cairn("endpoint health --cluster")?;
    ran.fails_with("unhealthy cluster")?;
    let lines = format!("{}{}", ran.out, ran.err);
    ensure!(lines.contains("http://127.0.0.1:2 is unhealthy") && lines.contains("never started"), "{lines}");
    assert_eq!([" is healthy", " is unhealthy"].map(|text| lines.matches(text).count()), [2, 1]);
    cairn("endpoint health")?.ok()?;
    cairn("ctl endpoint health --cluster")?.ok()?;
    Ok(())
}
