//! What a terminal gets of the text that users have chosen.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use etcd_client::PutOptions;
use tests::Server;

/// Sets the title of the window, erases the line, and reverses the direction of text.
const HOSTILE: &str = "mark\x1b]0;title\x07\u{9b}2K\u{202e}";
const ESCAPED: &str = r"mark\x1b]0;title\a\u009b2K\u202e";

/// Both output streams of a line of `sh`, in which `$TEXT` is [`HOSTILE`].
fn printed(server: &Server, line: &str, term: Option<&str>) -> Result<String> {
    let line = format!("cairn() {{ \"$CAIRN\" \"$@\"; }}; exec 2>&1; {line}");
    let mut command = Command::new(if term.is_some() { "script" } else { "sh" });
    match term {
        Some(term) => command.args(["-qec", &line, "/dev/null"]).env("TERM", term),
        None => command.args(["-c", &line]),
    };
    command.env("CAIRN", tests::binary()).env("TEXT", HOSTILE).env("SHELL", "/bin/sh").env_remove("NO_COLOR");
    command.env("ETCDCTL_ENDPOINTS", server.endpoint()).env("ETCDCTL_COMMAND_TIMEOUT", "1m");
    let output = command.env("ETCDCTL_DIAL_TIMEOUT", "1m").stdin(Stdio::null()).output()?;
    Ok(String::from_utf8(output.stdout)?.replace("\r\n", "\n"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_pipes_and_the_programs_of_etcd_get_control_characters() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--bcrypt-cost=4"])?;
    let mut client = server.client().await?;
    let lease = client.lease_grant(3_600, None).await?.id();
    client.put(HOSTILE, HOSTILE, Some(PutOptions::new().with_lease(lease))).await?;
    client.role_add(HOSTILE).await?;
    client.user_add(HOSTILE, "secret", None).await?;
    let is_harmless = |page: &str| !page.contains(['\x1b', '\x07', '\u{9b}', '\u{202e}']);
    for line in [
        r#"get "$TEXT""#,
        r#"watch "$TEXT" --rev 1 -- false"#,
        r#"put a "$TEXT" >/dev/null; CAIRN put a b --prev-kv"#,
        r#"put a "$TEXT" >/dev/null; CAIRN del a --prev-kv"#,
        &format!("lease timetolive {lease:x} --keys"),
        "user list",
        "role list",
        r#"put a b --"$TEXT""#,
    ] {
        let under = |name: &str| format!("CAIRN {line}").replace("CAIRN", name);
        let page = printed(&server, &under("cairn"), Some("dumb"))?;
        ensure!(page.contains(ESCAPED) && is_harmless(&page), "{line}: {page:?}");
        for (name, term) in [("cairn", None), ("cairn ctl", Some("dumb")), ("cairn etcdctl", Some("dumb"))] {
            let page = printed(&server, &under(name), term)?;
            ensure!(page.contains(HOSTILE), "{name} {line}: {page:?}");
        }
    }
    for line in [
        r#"snapshot status "$TEXT""#,
        r#"backup list "$TEXT""#,
        "ls -l",
        "log --limit 0",
        "du --all",
        r#"--"$TEXT""#,
    ] {
        let page = printed(&server, &format!("cairn {line}"), Some("dumb"))?;
        ensure!(page.contains("mark") && is_harmless(&page), "{line}: {page:?}");
    }
    ensure!(printed(&server, r#"cairn util snapshot status "$TEXT""#, Some("dumb"))?.contains(HOSTILE));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairns_own_colours_and_progress_reach_the_terminal() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(&directory.path().join("data"), &[])?;
    let shown = |line: &str| printed(&server, line, Some("xterm"));
    let error = shown(r#"cairn snapshot status "$TEXT""#)?;
    ensure!(error.starts_with("\x1b[31mError:\x1b[0m ") && error.contains(ESCAPED), "{error:?}");
    let saved = shown(&format!("cairn snapshot save {}/a.db", directory.path().display()))?;
    ensure!(saved.contains("\r\x1b[K"), "{saved:?}");
    let log = shown(r#"cairn --name "$TEXT" --heartbeat-interval 300"#)?;
    ensure!(log.contains("\x1b[33mwarn \x1b[0m") && !log.contains("\x1b]"), "{log:?}");
    Ok(())
}
