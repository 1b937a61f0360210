//! What people's surroundings do to `etcdctl`: jobs that run again, quotes in variables, ports with TLS,
//! readers that go away.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use tests::Server;
use tests::authority::{Authority, Subject};

/// A command line of `etcdctl` for an endpoint, with timeouts that only end a hang.
fn ctl(endpoint: &str, line: &str) -> Command {
    let mut command = Command::new(tests::binary());
    command.arg("ctl").args(line.split(' ')).env("ETCDCTL_ENDPOINTS", endpoint);
    command.envs([("ETCDCTL_DIAL_TIMEOUT", "1m"), ("ETCDCTL_COMMAND_TIMEOUT", "1m")]);
    command
}

fn succeeds(endpoint: &str, line: &str) -> Result<String> {
    let Output { status, stdout, stderr } = ctl(endpoint, line).output()?;
    ensure!(status.success(), "{line}: {}", String::from_utf8_lossy(&stderr));
    Ok(String::from_utf8(stdout)?)
}

/// The chart's job does so, and Kubernetes may run it any number of times, from wherever an earlier one was
/// ended.
#[test]
fn one_command_turns_authentication_on_however_often_it_runs() -> Result<()> {
    const ENABLE: &str = "auth enable --user=root:secret";
    for done_before in [&[][..], &["user add root:secret"], &["user add root:secret", "role add root"]] {
        let directory = tempfile::tempdir()?;
        let server = Server::start(directory.path(), &["--bcrypt-cost=4"])?;
        for line in done_before.iter().chain(&[ENABLE, ENABLE, "put a b --user=root:secret"]) {
            succeeds(&server.endpoint(), line)?;
        }
        ensure!(!ctl(&server.endpoint(), "put a b").output()?.status.success(), "everybody has to log in");
    }
    Ok(())
}

#[test]
fn a_member_that_is_gone_can_be_removed_again() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    for member in ["cairn-4", "abc"] {
        let line = format!("member remove {member}");
        ensure!(!ctl(&server.endpoint(), &line).output()?.status.success(), "{line}");
        succeeds(&server.endpoint(), &format!("{line} --if-exists"))?;
    }
    Ok(())
}

/// A script passes that for an unset variable. A member that has never started has an empty name.
#[test]
fn an_empty_argument_matches_no_member() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    succeeds(&server.endpoint(), "member add new --learner --peer-urls=http://127.0.0.1:1")?;
    for line in ["member remove", "member remove --if-exists", "move-leader"] {
        let mut command = Command::new(tests::binary());
        command.arg0("etcdctl").args(["--endpoints", &server.endpoint(), "--dial-timeout=1m"]);
        let output = command.args(line.split(' ')).args(["", "--command-timeout=1m"]).output()?;
        let said = String::from_utf8(output.stderr)?;
        ensure!(said.contains(r#"strconv.ParseUint: parsing "": invalid syntax"#), "{line}: {said}");
        ensure!(output.status.code() == Some(128), "{line}");
    }
    Ok(())
}

/// `docker run --env-file` keeps the quotes that people write.
#[test]
fn endpoints_may_have_quotes_and_users() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let url = server.endpoint();
    for endpoints in
        [format!("\"{url}\""), format!("\"{url}\",\"{url}\""), url.replace("://", "://ann:word@")]
    {
        succeeds(&endpoints, "put a b").with_context(|| endpoints)?;
    }
    Ok(())
}

#[test]
fn a_closed_pipe_makes_the_command_exit_silently() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    // More than a pipe holds.
    let value = "x".repeat(100_000);
    succeeds(&server.endpoint(), &format!("put a {value}"))?;
    let mut command = ctl(&server.endpoint(), "get a");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut read = [0; 3];
    child.stdout.take().context("a pipe")?.read_exact(&mut read)?;
    let Output { status, stderr, .. } = child.wait_with_output()?;
    assert_eq!((status.code(), String::from_utf8(stderr)?), (Some(141), String::new()));
    Ok(())
}

fn secure(directory: &Path, authority: &Authority) -> Result<(Server, String)> {
    let names = &["127.0.0.1"][..];
    let (cert, key) = authority.issue(Subject { names, ..Subject::default() }).write(directory, "server");
    let server = Server::start_configured(directory, |clients, peers| {
        let url = clients.replace("http:", "https:");
        let flags = [
            ("data-dir", directory.join("data").display().to_string()),
            ("listen-client-urls", url.clone()),
            ("advertise-client-urls", url),
            ("listen-peer-urls", peers.to_owned()),
            ("initial-advertise-peer-urls", peers.to_owned()),
            ("initial-cluster", format!("default={peers}")),
            ("cert-file", cert.display().to_string()),
            ("key-file", key.display().to_string()),
        ];
        (flags.iter().map(|(name, value)| format!("--{name}={value}")).collect(), Vec::new())
    })?;
    let url = server.endpoint().replace("http:", "https:");
    Ok((server, url))
}

#[test]
fn a_port_that_speaks_tls_is_named_once() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (_server, url) = secure(directory.path(), &Authority::new("x"))?;
    let address = url.replace("https://", "");
    for line in ["get a", "put a b", "watch a"] {
        let Output { status, stderr, .. } = ctl(&address, line).output()?;
        let said = String::from_utf8(stderr)?;
        // A watch says in a second line that it is over.
        ensure!(!status.success() && said.lines().count() <= 2 && said.contains(&url), "{line}: {said}");
    }
    Ok(())
}

/// As by Go's programs, whose folders and variables these are.
#[test]
fn cas_in_a_directory_are_trusted() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let folder = tempfile::tempdir()?;
    let empty = tempfile::tempdir()?;
    let authority = Authority::new("x");
    let (_server, url) = secure(directory.path(), &authority)?;
    authority.write(&folder.path().join("ours.pem"));
    for (variable, trusts) in [(folder.path(), true), (empty.path(), false)] {
        let mut command = ctl(&url, "put a b");
        if !trusts {
            // A failed handshake is retried until the timeout.
            command.env("ETCDCTL_COMMAND_TIMEOUT", "5s");
        }
        let tried = command.env("SSL_CERT_DIR", variable).output()?;
        assert_eq!(tried.status.success(), trusts, "{}", String::from_utf8_lossy(&tried.stderr));
    }
    Ok(())
}

/// The key may be there although its creation had no answer, and would keep the lock from everybody else.
#[test]
fn a_failed_lock_request_leaves_no_lease() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--max-request-bytes=1000"])?;
    for line in [format!("lock {}", "x".repeat(2_000)), format!("elect {} me", "x".repeat(2_000))] {
        let Output { status, stderr, .. } = ctl(&server.endpoint(), &line).output()?;
        let said = String::from_utf8(stderr)?;
        ensure!(!status.success() && said.contains("request is too large"), "{said}");
    }
    assert_eq!(succeeds(&server.endpoint(), "lease list")?, "found 0 leases\n");
    Ok(())
}

#[test]
fn cairn_names_a_mistake_in_the_tls_settings_instead_of_hanging() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (_server, url) = secure(directory.path(), &Authority::new("x"))?;
    let other = directory.path().join("other.pem");
    Authority::new("y").write(&other);
    for (endpoint, expected) in [(url.replace("https:", "http:"), "requires TLS"), (url, "--cacert")] {
        let mut command = Command::new(tests::binary());
        command.args(["lease", "keep-alive", "1", "--endpoints", &endpoint, "--cacert"]).arg(&other);
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stderr.take().context("a pipe")?).lines().map_while(Result::ok);
        let is_named = lines.any(|line| line.contains(expected));
        child.kill()?;
        ensure!(!child.wait()?.success() && is_named, "{expected}");
    }
    Ok(())
}
