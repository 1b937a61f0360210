//! Reads and runs the lines of `commands.txt`, which describes them.

use std::ffi::OsString;
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::{LeaseGrantRequest, MemberListRequest, PutRequest, StatusRequest};
use bytes::Bytes;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tempfile::TempDir;
use testkit::Port;

use super::calls::count_keys;
use super::input::{Input, PREFIX, Size};
use super::stage::{Setup, Stage};
use super::{Product, Task};
use crate::client::{Connection, ask_any, run_calls};
use crate::interrupt;
use crate::procfs::cpu_time;

/// The reference for Cairn's own commands.
const LISTING: &str = "cairn get --prefix {prefix}";

/// The variables that commands get. An instrumented binary needs the last.
const INHERITED: [&str; 3] = ["PATH", "TMPDIR", "LLVM_PROFILE_FILE"];

const TIME_LIMIT: Duration = Duration::from_secs(300);

/// A command with its options.
#[derive(Clone, Debug)]
pub(super) struct Line {
    name: String,
    command: String,
    /// `None` alone if the command has one format.
    pub(super) formats: Vec<Option<String>>,
    pub(super) sizes: Vec<Size>,
    pub(super) setup: Setup,
    /// The other options, with their text.
    options: Vec<(String, String)>,
}

/// The lines that have no reason.
pub(super) fn read(text: &str) -> Result<Vec<Line>> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines = lines.map(|line| Line::read(line).with_context(|| line.to_owned()));
    lines.filter(|line| !line.as_ref().is_ok_and(|line| line.option("reason").is_some())).collect()
}

impl Line {
    fn read(text: &str) -> Result<Line> {
        let mut parts = text.split(" | ");
        let (name, command) = parts.next().and_then(|first| first.split_once(": ")).context("no name")?;
        let mut line = Line {
            name: name.to_owned(),
            command: command.to_owned(),
            formats: vec![None],
            sizes: vec![Size::Empty],
            setup: Setup::Plain,
            options: Vec::new(),
        };
        for part in parts {
            match part.split_once(' ').unwrap_or((part, "")) {
                ("formats", formats) => {
                    let formats = formats.replace("all", "simple fields json protobuf");
                    line.formats = formats.split(' ').map(|format| Some(format.to_owned())).collect();
                }
                ("inputs", names) => {
                    line.sizes.clear();
                    for name in names.replace("all", "few many").split(' ') {
                        let is_named = |size: &Size| size.name().is_some_and(|own| own.starts_with(name));
                        ensure!(Size::ALL.iter().any(is_named), "there is no input {name:?}");
                        line.sizes.extend(Size::ALL.into_iter().filter(is_named));
                    }
                }
                ("on", "three") => line.setup = Setup::Three,
                ("on", "crowd") => line.setup = Setup::Crowd,
                ("on", "tls") => line.setup = Setup::Ecdsa,
                ("on", "login") => line.setup = Setup::Login(None),
                option @ (("before" | "after" | "stdin" | "prints" | "stores" | "against" | "reason", _)
                | ("stays" | "live" | "deletes", "")) => {
                    line.options.push((option.0.to_owned(), option.1.to_owned()));
                }
                _ => bail!("there is no option {part:?}"),
            }
        }
        Ok(line)
    }

    fn all(&self, option: &'static str) -> impl Iterator<Item = &str> {
        self.options.iter().filter(move |(name, _)| name == option).map(|(_, text)| text.as_str())
    }

    fn option(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    /// Its kind and its name.
    pub(super) fn job(&self) -> String {
        let kind = match (self.command.split(' ').next(), self.option("against")) {
            (_, Some(_)) => "both",
            (Some("cairn"), None) => "own",
            (program, None) => program.unwrap_or_default(),
        };
        format!("{kind}/{}", self.name)
    }

    /// Runs it once with the programs of a product, and returns the CPU time.
    pub(super) fn measure(
        &self,
        task: &Task,
        product: Product,
        format: Option<&str>,
        stage: &mut Stage<'_>,
    ) -> Result<Duration> {
        let against = self.option("against");
        if product == Product::Etcd && self.job().starts_with("own/") {
            let listing = Line::read(&format!("list: {LISTING} | prints keys"))?;
            return listing.measure(task, Product::Cairn, None, stage);
        }
        stage.runs += 1;
        let run = Run::new(task, product, stage)?;
        let mut command =
            run.fill(against.filter(|_| product == Product::Etcd).unwrap_or(&self.command), true)?;
        self.all("before")
            .try_for_each(|before| run.start(before, "before", Stdio::null())?.finish().map(drop))?;
        command.extend(format.map(|format| format!(" --write-out={format}")));
        let stdin = run.directory.path().join("stdin");
        std::fs::write(&stdin, self.option("stdin").map_or_else(Vec::new, |name| text(name, stage.input)))?;
        let server_before = stage.cpu_time()?;
        let running = run.start(&command, "output", File::open(stdin)?.into())?;
        let mut time = if self.option("live").is_some() {
            run.feed(&running)?;
            running.stay_until(|| Ok(stage.input.is_last_in(&run.output()?.1)))?
        } else if self.option("stays").is_some() {
            running.stay_until(|| Ok(self.check(&run).is_ok()))?
        } else {
            running.finish()?
        };
        if against.is_some() {
            time += stage.cpu_time()? - server_before;
        }
        self.check(&run)?;
        self.all("after")
            .try_for_each(|after| run.start(after, "after", Stdio::null())?.finish().map(drop))?;
        if self.option("deletes").is_some() {
            ensure!(count_keys(run.address, PREFIX)? == 0, "keys are left");
            stage.input.store(run.address)?;
        }
        Ok(time)
    }

    fn check(&self, run: &Run<'_>) -> Result<()> {
        let input = run.stage.input;
        if let Some(text) = self.option("prints") {
            let (length, end) = run.output()?;
            let is_there = match text {
                "keys" => input.is_all_in(length, &end),
                _ => String::from_utf8_lossy(&end).contains(&run.fill(text, false)?),
            };
            ensure!(is_there, "the output of {length} bytes lacks {text}");
        }
        if let Some(prefix) = self.option("stores") {
            let count = count_keys(run.address, &run.fill(prefix, false)?)?;
            ensure!(count == input.pairs.len(), "{prefix} has {count} keys");
        }
        Ok(())
    }
}

/// What the option `stdin` names.
fn text(name: &str, input: &Input) -> Vec<u8> {
    match name {
        "value" => input.some(1).flat_map(|(_, value)| value.to_vec()).collect(),
        "txn" => {
            let escaped = |&byte: &u8| match byte {
                b'\'' => "'".to_owned(),
                _ => byte.escape_ascii().to_string(),
            };
            let put = |(key, value): &(Bytes, Bytes)| {
                format!("put {} \"{}\"\n", key.escape_ascii(), value.iter().map(escaped).collect::<String>())
            };
            format!("\n{}get --prefix {PREFIX}\n\n\n", input.some(50).map(put).collect::<String>()).into()
        }
        _ => format!("{name}\n").into(),
    }
}

/// One run of a line.
struct Run<'a> {
    task: &'a Task,
    product: Product,
    stage: &'a Stage<'a>,
    /// That of the leader.
    address: SocketAddr,
    port: Port,
    directory: TempDir,
}

impl<'a> Run<'a> {
    fn new(task: &'a Task, product: Product, stage: &'a Stage<'a>) -> Result<Run<'a>> {
        let address = stage.server.addresses()?[0];
        let directory = TempDir::new_in(stage.server.home())?;
        Ok(Run { task, product, stage, address, port: Port::reserve()?, directory })
    }

    /// Replaces the names in braces. `is_early` leaves `{learner}`, which a command in `before` may add.
    fn fill(&self, text: &str, is_early: bool) -> Result<String> {
        let mut pieces = text.split('{');
        let mut filled = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let (name, rest) = piece.split_once('}').context("a brace is not closed")?;
            filled += &if is_early && name == "learner" { "{learner}".to_owned() } else { self.value(name)? };
            filled += rest;
        }
        Ok(filled)
    }

    fn value(&self, name: &str) -> Result<String> {
        let at = &[self.address];
        let status =
            || ask_any(at, async |to| Ok(to.maintenance().status(StatusRequest {}).await?.into_inner()));
        Ok(match name {
            "prefix" => PREFIX.to_owned(),
            "key" => self.stage.input.some(1).map(|(key, _)| key.escape_ascii().to_string()).collect(),
            "stored" => self.stage.revision.to_string(),
            "next" => (status()?.header.unwrap_or_default().revision + 1).to_string(),
            "n" => self.stage.runs.to_string(),
            "port" => self.port.number().to_string(),
            "address" => self.address.to_string(),
            "lease" => {
                let grant = LeaseGrantRequest { ttl: 3_600, id: 0 };
                format!("{:x}", ask_any(at, async |to| to.lease().lease_grant(grant).await)?.get_ref().id)
            }
            "follower" | "learner" => {
                let list =
                    ask_any(at, async |to| to.cluster().member_list(MemberListRequest::default()).await)?;
                let leader = status()?.leader;
                let other = list.get_ref().members.iter().find(|member| member.id != leader);
                format!("{:x}", other.context("there is only one member")?.id)
            }
            _ => bail!("there is no value {{{name}}}"),
        })
    }

    /// Starts a command whose standard output is a file, where writes are cheapest.
    fn start(&self, line: &str, output: &str, stdin: Stdio) -> Result<Running> {
        let line = self.fill(line, false)?;
        let (program, words) = line.split_once(' ').context("a command is missing")?;
        let binary = std::path::absolute(&self.task.program(self.product).binary)?;
        let (binary, first) = match (self.product, program) {
            (Product::Etcd, "ctl" | "utl") => (binary.with_file_name(format!("etcd{program}")), None),
            (Product::Cairn, "ctl") => (binary, Some("ctl")),
            (Product::Cairn, "utl") => (binary, Some("util")),
            (Product::Cairn, "cairn") => (binary, None),
            _ => bail!("there is no program {program:?}"),
        };
        let mut command = Command::new(binary);
        command.args(first);
        if program != "utl" {
            command.args(self.connection());
        }
        let directory = self.directory.path();
        let errors = tempfile::tempfile()?;
        command.args(words.split(' ')).current_dir(directory);
        let is_inherited = |name: &OsString| INHERITED.iter().any(|inherited| name == inherited);
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| is_inherited(name)));
        command.stdin(stdin).stdout(File::create(directory.join(output))?).stderr(errors.try_clone()?);
        let child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
        interrupt::remember(child.id(), None);
        Ok(Running { child, line, errors })
    }

    fn connection(&self) -> Vec<String> {
        let mut flags = vec!["--command-timeout=120s".to_owned(), "--dial-timeout=20s".to_owned()];
        let Some(secure) = self.stage.server.tls_addresses().pop() else {
            return [flags, vec![format!("--endpoints={}", self.address)]].concat();
        };
        flags.push(format!("--endpoints=https://{secure}"));
        for (flag, file) in [("cacert", "trusted-ca-file"), ("cert", "cert-file"), ("key", "key-file")] {
            flags.push(format!("--{flag}={}", self.stage.server.home().join(file).display()));
        }
        flags
    }

    /// The length of the measured command's output, and its end.
    fn output(&self) -> Result<(usize, Vec<u8>)> {
        end_of(&File::open(self.directory.path().join("output"))?, self.stage.input.tail_length())
    }

    /// Puts keys one at a time, once the command has printed the first.
    fn feed(&self, running: &Running) -> Result<()> {
        let input = self.stage.input;
        let pairs: Vec<_> = input.some(input.scaled(1_000).min(input.pairs.len())).cloned().collect();
        let put = |pairs: &[(Bytes, Bytes)]| {
            run_calls(async {
                let mut kv = Connection::open(self.address).await?.kv();
                for (key, value) in pairs.iter().cloned() {
                    kv.put(PutRequest { key, value, ..Default::default() }).await?;
                }
                Ok(())
            })
        };
        put(&pairs[..1])?;
        running.stay_until(|| Ok(self.output()?.0 > 0))?;
        put(&pairs[1..])
    }
}

/// The length of a file, and up to `most` bytes from its end.
fn end_of(file: &File, most: usize) -> Result<(usize, Vec<u8>)> {
    let length = file.metadata()?.len() as usize;
    let mut end = vec![0; most.min(length)];
    file.read_exact_at(&mut end, length.saturating_sub(most) as u64)?;
    Ok((length, end))
}

/// A command. It is reaped when this is dropped, so its CPU time can be read after its exit.
struct Running {
    child: Child,
    line: String,
    errors: File,
}

impl Running {
    /// Returns its CPU time once it has exited with 0.
    fn finish(&self) -> Result<Duration> {
        self.poll(|exit| match exit {
            Some(0) => Ok(true),
            Some(code) => bail!("it exited with {code}"),
            None => Ok(false),
        })
    }

    /// Returns its CPU time once the condition holds.
    fn stay_until(&self, mut is_done: impl FnMut() -> Result<bool>) -> Result<Duration> {
        self.poll(|exit| exit.map_or_else(&mut is_done, |code| bail!("it exited early with {code}")))
    }

    fn poll(&self, mut is_done: impl FnMut(Option<i32>) -> Result<bool>) -> Result<Duration> {
        let began = Instant::now();
        let mut polled = || loop {
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
            let status = waitid(WaitId::Pid(Pid::from_child(&self.child)), options)?;
            if is_done(status.map(|status| status.exit_status().unwrap_or(-1)))? {
                return cpu_time(self.child.id());
            }
            ensure!(began.elapsed() < TIME_LIMIT, "it has not finished after {TIME_LIMIT:?}");
            std::thread::sleep(
                (began.elapsed() / 10).clamp(Duration::from_millis(1), Duration::from_millis(100)),
            );
        };
        polled().with_context(|| {
            let (_, errors) = end_of(&self.errors, 300).unwrap_or_default();
            format!("`{}` printed {:?}", self.line, String::from_utf8_lossy(&errors))
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        interrupt::forget(self.child.id());
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
