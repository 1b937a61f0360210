//! Runs the binary without a cluster, and checks its output and exit codes.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output};

fn cairn(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_cairn")).args(args).env_clear().output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn version_comes_first_as_etcds() {
    let output = cairn(&["--version"]);
    let stdout = text(&output.stdout);
    assert_eq!(stdout.lines().next(), Some("etcd Version: 3.7.5"));
    assert!(stdout.contains(concat!("\nCairn Version: ", env!("CARGO_PKG_VERSION"), "\n")));
    assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""));
    for short in ["-v", "-V"] {
        assert_eq!(text(&cairn(&[short]).stdout), stdout);
    }
}

/// Sources without a repository get the commit from the build.
#[test]
fn version_prints_the_commit() {
    let stdout = text(&cairn(&["--version"]).stdout);
    let printed = stdout.lines().find_map(|line| line.strip_prefix("Git SHA: ")).unwrap();
    assert_eq!(printed, env!("CAIRN_COMMIT"));
}

#[test]
fn help_goes_to_standard_output() {
    for flag in ["-h", "--help", "-help", "help"] {
        let output = cairn(&[flag]);
        assert!(text(&output.stdout).contains("\nClustering:\n  --initial-advertise-peer-urls '"));
        assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""));
    }
}

/// As `docker run IMAGE /usr/local/bin/etcd --version`, where the image has an entry point.
#[test]
fn the_first_argument_may_be_the_programs_path() {
    let version = text(&cairn(&["--version"]).stdout);
    for name in ["/usr/local/bin/etcd", "etcd", "cairn"] {
        assert_eq!(text(&cairn(&[name, "--version"]).stdout), version, "{name}");
    }
    assert!(text(&cairn(&["/usr/local/bin/etcdctl", "version"]).stdout).starts_with("etcdctl version: "));
    assert!(text(&cairn(&["etcdutl", "version"]).stdout).starts_with("etcdutl version: "));
    assert_eq!(cairn(&["/bin/sh", "--version"]).status.code(), Some(1));
}

#[test]
fn an_unknown_flag_is_an_error_with_code_2() {
    let output = cairn(&["--name=x", "--nosuch"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).starts_with("flag provided but not defined: -nosuch\n"));
    assert_eq!(text(&output.stdout), "");
    let output = cairn(&["--listen-client-url=http://127.0.0.1:1"]);
    // Nothing follows that would push the error out of sight.
    let message = "flag provided but not defined: -listen-client-url\nDid you mean --listen-client-urls?\n";
    assert_eq!(text(&output.stderr), message);
}

#[test]
fn a_mistyped_command_suggests_the_right_one() {
    for (line, meant) in [
        ("serve --name a", "cairn without a command, which starts the server"),
        ("membr list", "cairn member"),
        ("member lst", "list"),
        ("restore a.db", "cairn snapshot restore a.db"),
        ("restore Cargo.toml", "cairn snapshot restore Cargo.toml"),
        ("snapshot restore file:///a", "cairn restore file:///a"),
        ("backup restore file:///a --data-dir d", "cairn restore"),
        ("backup ls", "list"),
    ] {
        let output = cairn(&Vec::from_iter(line.split(' ')));
        let stderr = text(&output.stderr);
        assert!(stderr.contains(&format!("Did you mean {meant}?\n")), "{line}: {stderr}");
        assert!(stderr.starts_with("Error: ") && !stderr.contains("\"level\""), "{line}: {stderr}");
        assert_eq!(output.status.code(), Some(1), "{line}");
    }
    assert!(!text(&cairn(&["util", "snapshot", "save"]).stderr).contains("Did you mean"));
}

#[test]
fn defrag_without_a_directory_names_that_of_etcdctl() {
    let has_hint = |args: &[&str]| text(&cairn(args).stderr).contains("`cairn ctl defrag`");
    assert!(has_hint(&["defrag"]) && has_hint(&["--endpoints=x", "defrag", "--cluster"]));
    assert!(!has_hint(&["defrag", "--data-dir=nosuch"]) && !has_hint(&["util", "defrag"]));
}

#[test]
fn under_the_name_etcd_the_commands_of_etcdctl_are_refused() {
    for (line, reason) in [
        (["member", "remove"], r#""error":"\"member\" is not a valid flag""#),
        (["snapshot", "save"], "unknown command \"save\""),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
        let output = command.arg0("/usr/bin/etcd").args(line).env_clear().output().unwrap();
        assert!(text(&output.stderr).contains(reason) && output.status.code() == Some(1), "{output:?}");
    }
}

#[test]
fn a_refused_start_is_logged_and_exits_with_code_1() {
    let output = cairn(&["--heartbeat-interval", "300"]);
    assert_eq!((output.status.code(), text(&output.stdout).as_str()), (Some(1), ""));
    let lines: Vec<serde_json::Value> =
        text(&output.stderr).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines[0]["msg"], "Running: ");
    assert_eq!(lines[0]["args"][2], "300");
    let last = lines.last().unwrap();
    assert_eq!((&last["level"], &last["msg"]), (&"warn".into(), &"failed to verify flags".into()));
    assert_eq!(
        last["error"],
        "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]"
    );
    let keys: Vec<&str> =
        text(&output.stderr).lines().next().map(|_| ["level", "ts", "caller", "msg"].to_vec()).unwrap();
    assert!(keys.iter().all(|key| last.get(key).is_some()));
}

/// What is printed may be redirected to a file on a full disk.
#[cfg(target_os = "linux")]
#[test]
fn output_that_cannot_be_written_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let lines = [
        "--help",
        "--version",
        "completion bash",
        "man",
        "version",
        "snapshot --help",
        "migrate finish --help",
        "util version",
        "util --help",
        "ctl version",
        "ctl --help",
        "ctl completion bash",
        "gateway --help",
        "grpc-proxy start --help",
    ];
    for line in lines {
        let run = |to: std::process::Stdio| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
            command.args(line.split(' ')).env_clear().current_dir(directory.path());
            command.stdout(to).stderr(std::process::Stdio::piped()).output().unwrap()
        };
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = run(full.into());
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{line}: {stderr}");
        assert!(stderr.contains("no space left on device"), "{line}: {stderr}");
    }
}

#[test]
fn cert_names_the_files_that_force_replaces() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path().to_str().unwrap();
    let shown = || text(&cairn(&["cert", "client", "ann", "--force", "--dir", dir]).stderr);
    assert_eq!(shown(), "");
    assert_eq!(shown(), format!("overwriting {dir}/ann.crt\noverwriting {dir}/ann.key\n"));
}

#[test]
fn a_log_that_cannot_be_opened_stops_the_start() {
    let output = cairn(&["--log-outputs=/nonexistent/a.log"]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    let last: serde_json::Value = serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
    assert_eq!(
        last["error"],
        "couldn't open sink \"/nonexistent/a.log\": open /nonexistent/a.log: no such file or directory"
    );
}

#[test]
fn a_port_in_use_stops_the_start_before_files_are_created() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let directory = std::env::temp_dir().join(format!("cairn-taken-port-{}", address.port()));
    let url = format!("http://{address}");
    let output = cairn(&[
        "--data-dir",
        directory.to_str().unwrap(),
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
        "--listen-peer-urls=http://127.0.0.1:0",
    ]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    let last: serde_json::Value = serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
    assert_eq!(last["error"], format!("listen tcp {address}: bind: address already in use"));
    assert!(!directory.exists());
}

/// As in etcd: code 2 is for flags that do not exist or do not parse.
#[test]
fn invalid_settings_exit_with_code_1() {
    let directory = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}", directory.path().join("data").display());
    let listen = ["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:0"];
    let usual = [data.as_str(), listen[0], listen[1], "--listen-peer-urls=http://127.0.0.1:0"];
    for (flags, message) in [
        (["--name=a", "--initial-cluster=b=http://localhost:2380"], "couldn't find local name"),
        (["--auth-token=guess", "--name=default"], "invalid auth options"),
        (["--name=default", "--auth-token=jwt,sign-method=RS256,pub-key=/nosuch"], "invalid auth options"),
        (["--config-file=/nosuch.yml", "--name=a"], "/nosuch.yml"),
    ] {
        let output = cairn(&[&usual[..], &flags].concat());
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.lines().last().unwrap().contains(message), "{stderr}");
    }
}

/// A member of its own cluster, as a service manager starts it. It is killed when this is dropped.
pub(crate) struct Member {
    process: std::process::Child,
    manager: std::os::unix::net::UnixDatagram,
}

impl Member {
    /// Starts a member with its data in `directory` and returns once it is ready.
    fn start(directory: &std::path::Path, arguments: &[&str], environment: &[(&str, &str)]) -> Member {
        let binary = std::path::Path::new(env!("CARGO_BIN_EXE_cairn"));
        Member::start_binary(binary, directory, arguments, environment)
    }

    /// Likewise, with the binary of another release.
    pub(crate) fn start_binary(
        binary: &std::path::Path,
        directory: &std::path::Path,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Member {
        let manager = std::os::unix::net::UnixDatagram::bind(directory.join("notify")).unwrap();
        manager.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
        let url = "http://127.0.0.1:0";
        let process = Command::new(binary)
            .arg("--data-dir")
            .arg(directory.join("data"))
            .args(["--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", url])
            .args(arguments)
            .env_clear()
            .envs(environment.iter().copied())
            .env("NOTIFY_SOCKET", directory.join("notify"))
            .spawn()
            .unwrap();
        let member = Member { process, manager };
        assert_eq!(member.next_message(), "READY=1");
        member
    }

    /// The next message to the service manager, other than a text for people.
    fn next_message(&self) -> String {
        let mut bytes = [0; 64];
        loop {
            match self.manager.recv(&mut bytes) {
                // The test process may have been stopped for a while.
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Ok(_) if bytes.starts_with(b"STATUS=") => {}
                heard => return text(&bytes[..heard.unwrap()]),
            }
        }
    }

    pub(crate) fn stop(mut self) -> std::process::ExitStatus {
        let _ = Command::new("kill").args(["-TERM", &self.process.id().to_string()]).status();
        assert_eq!(self.next_message(), "STOPPING=1");
        self.process.wait().unwrap()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The service manager gets a message when clients are served and when the member stops. The log is in a
/// rotating file.
#[test]
fn a_service_manager_is_notified_of_start_and_stop() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let log = path("logs/a.log");
    let member = Member::start(directory.path(), &["--log-outputs", &log, "--enable-log-rotation"], &[]);
    let status = member.stop();
    assert!(status.success(), "{status}");
    let log = std::fs::read_to_string(log).unwrap();
    let at = |message: &str| log.find(message).unwrap_or_else(|| panic!("no {message:?} in\n{log}"));
    assert!(at("ready to serve client requests") < at("successfully notified init daemon"));
    assert!(at("received signal; shutting down") < at("closed etcd server"));
}

/// One of two members accepts clients after a while, but does not report that it is ready.
#[test]
#[ignore = "needs time"]
fn a_member_without_a_quorum_does_not_report_that_it_is_ready() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let socket = directory.path().join("client").display().to_string();
    let url = format!("unix://{socket}");
    let process = Command::new(env!("CARGO_BIN_EXE_cairn"))
        .arg("--data-dir")
        .arg(directory.path().join("data"))
        .arg("--log-outputs")
        .arg(&log)
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .args(["--listen-peer-urls", "http://127.0.0.1:0"])
        // Nobody listens at either of them.
        .args(["--name", "a", "--initial-advertise-peer-urls", "http://127.0.0.1:1"])
        .args(["--initial-cluster", "a=http://127.0.0.1:1,b=http://127.0.0.1:2"])
        .env_clear()
        .spawn()
        .unwrap();
    let manager = std::os::unix::net::UnixDatagram::bind(directory.path().join("notify")).unwrap();
    let _member = Member { process, manager };
    let read_log = || std::fs::read_to_string(&log).unwrap_or_default();
    testkit::wait_until("it logs the timeout", || {
        read_log().contains("timed out waiting for the ready notification")
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut answer = String::new();
    testkit::wait_until("it accepts clients", || {
        answer = runtime.block_on(metrics(&socket, None));
        !answer.starts_with("HTTP/1.1 503")
    });
    assert!(answer.contains("\netcd_server_has_leader 0\n"), "{answer}\n{}", read_log());
    let logged = read_log();
    assert!(!logged.contains("ready to serve client requests"), "{logged}");
}

/// Reads the metrics of a member from a Unix socket.
async fn metrics(path: &str, tls: Option<&tls::Client>) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let socket = tokio::net::UnixStream::connect(path).await.unwrap().into();
    let mut stream = match tls {
        Some(client) => client.connect(socket, "localhost").await.unwrap(),
        None => tls::Stream::Plain(socket),
    };
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
    stream.flush().await.unwrap();
    let mut answer = Vec::new();
    // How the connection ends does not matter.
    let _ = stream.read_to_end(&mut answer).await;
    text(&answer)
}

#[test]
fn metrics_are_served_at_sockets_with_and_without_tls() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let plain = path("plain");
    let secure = path("secure");
    let urls = format!("unix://{plain},unixs://{secure},unix://{plain},http://127.0.0.1:0");
    let environment = [("ETCD_LISTEN_METRICS_URLS", urls.as_str())];
    let log = path("log");
    let member = Member::start(directory.path(), &["--log-outputs", &log, "--auto-tls"], &environment);
    let anybody = tls::Settings { self_signed: true, ..tls::Settings::default() };
    let anybody = tls::Client::new(anybody).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let answers =
        runtime.block_on(async { [metrics(&plain, None).await, metrics(&secure, Some(&anybody)).await] });
    for answer in answers {
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
        assert!(answer.contains("\netcd_server_has_leader 1\n"), "{answer}");
    }
    assert!(member.stop().success());
    assert!(!std::path::Path::new(&plain).exists() && !std::path::Path::new(&secure).exists());
    let log = std::fs::read_to_string(log).unwrap();
    assert_eq!(log.matches("serving metrics").count(), 3, "{log}");
}

#[test]
fn metrics_with_tls_take_the_clients_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let url = "http://127.0.0.1:0";
    let output = cairn(&[
        "--data-dir",
        data.to_str().unwrap(),
        "--listen-metrics-urls",
        "https://127.0.0.1:0",
        "--listen-client-urls",
        url,
        "--advertise-client-urls",
        url,
        "--listen-peer-urls",
        url,
    ]);
    let stderr = text(&output.stderr);
    let last: serde_json::Value = serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
    let message = "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url";
    assert_eq!((output.status.code(), &last["error"]), (Some(1), &message.into()));
    assert!(!data.exists());
}

/// The first process of a container ignores signals without a handler.
#[test]
fn a_signal_ends_the_wait_for_other_members() {
    let directory = tempfile::tempdir().unwrap();
    let url = "http://127.0.0.1:0";
    let mut member = Command::new(env!("CARGO_BIN_EXE_cairn"))
        .arg("--data-dir")
        .arg(directory.path().join("data"))
        .args(["--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", url])
        .args(["--discovery-token", "t", "--discovery-endpoints", "127.0.0.1:1"])
        .env_clear()
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(member.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("retry connecting to discovery service")));
    let _ = Command::new("kill").args(["-TERM", &member.id().to_string()]).status();
    let last = lines.last().unwrap();
    assert!(last.contains("received signal terminated while waiting for other members"), "{last}");
    assert_eq!(member.wait().unwrap().code(), Some(1));
}

/// A field in the `status` file of a process.
fn status_of(process: &str, name: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_default().trim().to_owned()
}

/// True if this process may lock any amount of memory.
fn may_lock() -> bool {
    const IPC_LOCK: u64 = 1 << 14;
    let whole = std::fs::read_to_string("/proc/self/uid_map").unwrap();
    let is_whole = whole.split_whitespace().eq(["0", "0", "4294967295"]);
    is_whole && u64::from_str_radix(&status_of("self", "CapEff"), 16).unwrap() & IPC_LOCK != 0
}

#[test]
fn memory_that_cannot_be_locked_stops_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    // The limit is 64 KiB, and root loses the capability that overrides it.
    let mut command = Command::new("bash");
    command.args(["-c", "ulimit -l 64 && exec \"$@\"", "bash"]);
    if may_lock() {
        command.args(["setpriv", "--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock"]);
    }
    let cairn = env!("CARGO_BIN_EXE_cairn");
    let output = command.args([cairn, "--memory-mlock", "--data-dir"]).arg(&data).output().unwrap();
    let stderr = text(&output.stderr);
    let line = stderr.lines().last().unwrap();
    let last: serde_json::Value = serde_json::from_str(line).expect(&stderr);
    let error = last["error"].as_str().unwrap();
    assert!(error.contains("RLIMIT_MEMLOCK is 65536 bytes") && error.contains("CAP_IPC_LOCK"), "{stderr}");
    assert_eq!(output.status.code(), Some(1));
    assert!(!data.exists());
}

#[test]
#[ignore = "needs root"]
fn memory_is_locked_if_permitted() {
    let directory = tempfile::tempdir().unwrap();
    let member = Member::start(directory.path(), &["--memory-mlock"], &[]);
    let kib = |name: &str| -> u64 {
        status_of(&member.process.id().to_string(), name).split(' ').next().unwrap().parse().unwrap()
    };
    let locked = kib("VmLck");
    let resident = kib("VmRSS");
    assert!(locked >= resident / 2, "{locked} KiB of {resident} KiB");
    // Pages are locked when they are first used, so most of what is only mapped stays out of memory.
    assert!(resident < locked / 2, "{resident} KiB of {locked} KiB");
    assert!(member.stop().success());
}

/// The completions that bash offers for `line`.
fn completed_by_bash(line: &str) -> Vec<String> {
    let ask = "source /dev/stdin; COMP_WORDS=($LINE); COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); \
               _cairn cairn \"${COMP_WORDS[COMP_CWORD]}\" \"${COMP_WORDS[COMP_CWORD - 1]}\"; \
               printf '%s\\n' \"${COMPREPLY[@]}\"";
    let mut bash = Command::new("bash")
        .args(["--norc", "-c", ask])
        .env("LINE", line)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let script = cairn(&["completion", "bash"]).stdout;
    std::io::Write::write_all(&mut bash.stdin.take().unwrap(), &script).unwrap();
    let output = bash.wait_with_output().unwrap();
    text(&output.stdout).lines().map(str::to_owned).collect()
}

#[test]
fn bash_completes_command_lines() {
    assert_eq!(completed_by_bash("cairn --listen-c"), ["--listen-client-urls", "--listen-client-http-urls"]);
    assert_eq!(completed_by_bash("cairn --name a --initial-cluster-s"), ["--initial-cluster-state"]);
    assert_eq!(completed_by_bash("cairn --initial-cluster-state e"), ["existing"]);
    assert_eq!(completed_by_bash("cairn hash"), ["hashkv"]);
    assert_eq!(completed_by_bash("cairn snapshot restore --bump"), ["--bump-revision"]);
    assert_eq!(completed_by_bash("cairn completion z"), ["zsh"]);
}

#[test]
fn a_shell_without_completion_is_refused() {
    let output = cairn(&["completion", "tcsh"]);
    assert_eq!((output.status.code(), text(&output.stdout).as_str()), (Some(1), ""));
    assert!(text(&output.stderr).contains("supported shells: bash, zsh, fish, powershell"));
}
