//! A shell in namespaces of its own, with the binary under test in `PATH` under all its names.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use tempfile::TempDir;

/// The longest time for one command on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Printed after the output of each command.
const END: &str = "--- end of the command";

/// The pages write to these folders, so each shell gets empty ones.
const PREPARE: &str = "ip link set lo up && mount -t tmpfs none /srv && mount -t tmpfs none /var/lib";

pub(crate) struct Shell {
    process: Child,
    input: ChildStdin,
    lines: Receiver<String>,
    _directory: TempDir,
}

pub(crate) struct Output {
    pub(crate) output: String,
    pub(crate) status: i32,
}

/// The shell is the first process of a PID namespace, so all processes that it has started end with it.
fn namespaces() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "bash"]);
    command
}

impl Shell {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let binary = std::path::absolute(tests::binary()).unwrap();
        for name in ["cairn", "etcdctl", "etcdutl"] {
            std::os::unix::fs::symlink(&binary, directory.path().join(name)).unwrap();
        }
        let path = std::env::var("PATH").unwrap_or_default();
        let mut process = namespaces()
            .current_dir(directory.path())
            .env("PATH", format!("{}:{path}", directory.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let input = process.stdin.take().unwrap();
        let output = process.stdout.take().unwrap();
        let (told, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).all(|line| told.send(line).is_ok())
        });
        let mut shell = Self { process, input, lines, _directory: directory };
        let prepared = shell.run(PREPARE).expect("this user may create namespaces");
        assert_eq!(prepared.status, 0, "{}", prepared.output);
        shell
    }

    /// Runs a command and returns its output.
    pub(crate) fn run(&mut self, command: &str) -> Result<Output, String> {
        writeln!(self.input, "{{ {command}\n}} 2>&1 < /dev/null; echo; echo \"{END} $?\"")
            .map_err(|error| error.to_string())?;
        let mut output = String::new();
        loop {
            let line = self
                .lines
                .recv_timeout(TIMEOUT)
                .map_err(|_| format!("`{command}` does not end:\n{output}"))?;
            if let Some(status) = line.strip_prefix(END) {
                let status = status.trim().parse().map_err(|_| format!("no status: {status}"))?;
                return Ok(Output {
                    output: output.strip_suffix("\n\n").map_or(output.clone(), |it| format!("{it}\n")),
                    status,
                });
            }
            // The pages do not show the log of the client.
            if !line.starts_with("{\"level\":") {
                output.push_str(&line);
                output.push('\n');
            }
        }
    }

    /// As [`Shell::run`], with the status of the last command that failed. `wait` returns that of a killed
    /// member, and does not count.
    pub(crate) fn run_script(&mut self, script: &str) -> Result<Output, String> {
        let trap = "trap 'status=$?; [[ $BASH_COMMAND = wait* ]] || failed=$status' ERR";
        self.run(&format!("failed=0; {trap}\n{script}\ntrap - ERR; (exit $failed)"))
    }

    /// As [`Shell::run`] for a command that does not end by itself. It is stopped after so many lines.
    pub(crate) fn run_until(&mut self, command: &str, lines: usize) -> Result<Output, String> {
        self.run(&format!(
            ": > printed; {command} > printed & for _ in {{1..600}}; do [ $(wc -l < printed) -ge {lines} ] && break; sleep 0.05; done; \
             kill $!; wait $! 2> /dev/null; cat printed"
        ))
    }

    /// Waits until the members serve that a command has started in the background with `2> its.log`.
    pub(crate) fn wait_for_members(&mut self, command: &str) -> Result<(), String> {
        for log in command
            .split("2> ")
            .skip(1)
            .filter_map(|rest| rest.split_whitespace().next())
            .filter(|file| file.ends_with(".log"))
        {
            let ready =
                "ready to serve client requests\\|started gRPC proxy\\|ready to proxy client requests";
            let output = self.run(&format!("for _ in {{1..600}}; do grep -qs '{ready}' {log} && break; sleep 0.05; done; grep -qs '{ready}' {log} || tail -n 3 {log}"))?;
            if !output.output.trim().is_empty() {
                return Err(format!("{log} never said that the member is ready:\n{}", output.output));
            }
        }
        Ok(())
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
