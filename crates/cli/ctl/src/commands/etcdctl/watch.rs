//! `watch`: prints events, and runs the command after `--`, if any, for each event. With `--interactive`, it
//! reads the watch requests from standard input.

use std::io::{self, BufRead as _};
use std::sync::Arc;

use api::etcdserverpb::WatchCreateRequest;
use api::key_range::prefix_end;
use bytes::Bytes;
use go_compat::flags::{Flag, Flags};
use go_compat::{quote, text};
use tokio::sync::{Notify, mpsc};

use super::child::{exit_message, spawn_error};
use super::split_words::split_words;
use crate::base::client::Client;
use crate::base::client::watch::{Notice, Watch};
use crate::base::command::{Call, Command};
use crate::base::failure::{BAD_ARGS, ERROR, Failure, INTERRUPTED, INVALID_INPUT};
use crate::base::flags::{int, short, switch};
use crate::base::output::{Output, Printable, line};

pub(crate) const FLAGS: [Flag; 5] = [
    short('i', switch("interactive", "Interactive mode")),
    switch("prefix", "Watch on a prefix if prefix is set"),
    int("rev", "Revision to start watching"),
    switch("prev-kv", "get the previous key-value pair before the event happens"),
    switch("progress-notify", "get periodic watch progress notification from server"),
];

/// The key and the optional range end in ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END, if they are set.
type EnvRange = Option<(String, Option<String>)>;

const BAD_NUMBER: &str = "bad number of arguments";

fn env_range() -> Result<EnvRange, Failure> {
    let read = |name| std::env::var(name).ok().filter(|text| !text.is_empty());
    match (read("ETCDCTL_WATCH_KEY"), read("ETCDCTL_WATCH_RANGE_END")) {
        (None, Some(end)) => Err(Failure::args(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
            quote(end.as_bytes())
        ))),
        (key, end) => Ok(key.map(|key| (key, end))),
    }
}

pub(crate) async fn watch(mut call: Call) -> Result<(), Failure> {
    let env_range = env_range()?;
    if call.flags.is_set("interactive") {
        return interactive(call, &env_range).await;
    }
    let (keys, run) = arguments(&call.args, &call.line, &env_range).map_err(Failure::args)?;
    let connected = call.connect().await?;
    let create = create(&keys, &call.flags).map_err(Failure::args)?;
    // `true` requires a leader, so that the watch fails at a member that is cut off.
    let watch = Watch::new(&connected.client, create, true);
    follow(watch, connected.output, &run, None).await?;
    Err(Failure::new(INTERRUPTED, "watch is canceled by the server"))
}

/// Splits the arguments into `keys` (the key and the range end) and `run` (the command after `--`). The
/// parser has removed the `--` from `args`, so its position is found in the raw `line`.
fn arguments(
    args: &[String],
    line: &[String],
    env_range: &EnvRange,
) -> Result<(Vec<String>, Vec<String>), String> {
    let run = match line.iter().position(|word| word == "--") {
        Some(at) => line[at + 1..].to_vec(),
        None => Vec::new(),
    };
    let has_command = line.iter().any(|word| word == "--");
    if has_command && run.is_empty() {
        return Err(format!("{BAD_NUMBER} (found separator --, but no commands)"));
    }
    let mut keys = args[..args.len().saturating_sub(run.len())].to_vec();
    if let Some((key, end)) = env_range {
        if !keys.is_empty() {
            return Err(format!("{BAD_NUMBER} (found conflicting environment key)"));
        }
        keys = std::iter::once(key).chain(end).cloned().collect();
    }
    if keys.is_empty() { Err(BAD_NUMBER.to_owned()) } else { Ok((keys, run)) }
}

/// Builds the request that creates the watch. `keys` has the key, and optionally the range end.
fn create(keys: &[String], flags: &Flags) -> Result<WatchCreateRequest, String> {
    let key = text::bytes(keys.first().map_or("", String::as_str));
    let is_prefix = flags.is_set("prefix");
    // etcdctl ignores the range end if further words follow it.
    let (key, range_end) = match keys.get(1).filter(|_| keys.len() == 2) {
        Some(_) if is_prefix => return Err("`range_end` and `--prefix` are mutually exclusive".to_owned()),
        Some(end) => (key, text::bytes(end)),
        None if is_prefix && key.is_empty() => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        None if is_prefix => (key.clone(), prefix_end(&key)),
        None => (key, Bytes::new()),
    };
    Ok(WatchCreateRequest {
        key,
        range_end,
        start_revision: flags.int("rev"),
        prev_kv: flags.is_set("prev-kv"),
        progress_notify: flags.is_set("progress-notify"),
        ..WatchCreateRequest::default()
    })
}

/// Prints the responses of a watch until it ends, and executes the command `run` for each event. Requests
/// progress when `progress` is notified.
async fn follow(
    mut watch: Watch,
    output: Output,
    run: &[String],
    progress: Option<Arc<Notify>>,
) -> Result<(), Failure> {
    loop {
        let progress_requested = async {
            match &progress {
                Some(progress) => progress.notified().await,
                None => std::future::pending().await,
            }
        };
        let notice = tokio::select! {
            notice = watch.next() => notice,
            () = progress_requested => {
                watch.request_progress();
                continue;
            }
        };
        let Some(notice) = notice else { return Ok(()) };
        if let Some(error) = &notice.error {
            eprintln!("watch was canceled ({error})");
        }
        if notice.is_progress() {
            line(&format!("progress notify: {}", notice.header.revision))?;
        }
        output.show(&Printable::Watch(&notice))?;
        execute(run, &notice).await?;
    }
}

/// Runs the command once for each event.
async fn execute(run: &[String], notice: &Notice) -> Result<(), Failure> {
    let [program, args @ ..] = run else { return Ok(()) };
    for event in &notice.events {
        let kv = event.kv.clone().unwrap_or_default();
        let mut command = tokio::process::Command::new(program);
        command
            .args(args)
            .stdin(std::process::Stdio::null())
            .env("ETCD_WATCH_REVISION", notice.header.revision.to_string())
            .env("ETCD_WATCH_EVENT_TYPE", quote(event.r#type().as_str_name().as_bytes()))
            .env("ETCD_WATCH_KEY", quote(&kv.key))
            .env("ETCD_WATCH_VALUE", quote(&kv.value));
        let message = match command.status().await {
            Ok(status) if status.success() => continue,
            Ok(status) => exit_message(status),
            Err(error) => spawn_error(program, &error),
        };
        eprintln!("command {} error ({message})", quoted(run));
        return Err(Failure::reported(ERROR));
    }
    Ok(())
}

fn quoted(words: &[String]) -> String {
    let words: Vec<String> = words.iter().map(|word| quote(word.as_bytes())).collect();
    format!("[{}]", words.join(" "))
}

/// Reads `watch …` and `progress` from standard input. All watches run at the same time.
async fn interactive(mut call: Call, env_range: &EnvRange) -> Result<(), Failure> {
    let connected = call.connect().await?;
    let (failed, mut failures) = mpsc::unbounded_channel();
    let mut watches: Vec<Arc<Notify>> = Vec::new();
    let (sender, mut lines) = mpsc::unbounded_channel();
    // A read of standard input cannot be cancelled, so it runs on its own thread, which ends with the
    // process.
    std::thread::spawn(move || {
        let mut line = Vec::new();
        while io::stdin().lock().read_until(b'\n', &mut line).is_ok()
            && line.pop() == Some(b'\n')
            && sender.send(text::of(&line)).is_ok()
        {
            line.clear();
        }
    });
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            Some(failure) = failures.recv() => return Err(failure),
        };
        let Some(line) = line else {
            return Err(Failure::new(INVALID_INPUT, "error reading watch request line: EOF"));
        };
        let words = split_words(&line).map_err(|message| Failure::new(INVALID_INPUT, message))?;
        match words.first().map(String::as_str) {
            None => eprintln!("Invalid command: {line} (watch and progress supported)"),
            Some("watch") if words.len() < 2 && env_range.is_none() => {
                eprintln!("Invalid command {line} (command type or key is not provided)");
            }
            Some("watch") => match open(&words[1..], env_range, &connected.client, call.root) {
                Ok((watch, run)) => {
                    let progress = Arc::new(Notify::new());
                    watches.push(Arc::clone(&progress));
                    let failed = failed.clone();
                    let output = connected.output;
                    tokio::spawn(async move {
                        if let Err(failure) = follow(watch, output, &run, Some(progress)).await {
                            let _ = failed.send(failure);
                        }
                    });
                }
                Err((0, message)) => eprintln!("Invalid command {line} ({message})"),
                Err((code, message)) => return Err(Failure::new(code, message)),
            },
            Some("progress") => watches.iter().for_each(|watch| watch.notify_one()),
            Some(_) => eprintln!("Invalid command {line} (only support watch)"),
        }
    }
}

/// Creates the watch for one interactive line, and returns it with the command to run for each event. The
/// error is an exit code and a message. Code 0 means that the caller only prints the message, and reads the
/// next line.
fn open(
    line: &[String],
    env_range: &EnvRange,
    client: &Client,
    root: &'static Command,
) -> Result<(Watch, Vec<String>), (u8, String)> {
    let name = ["watch".to_owned()];
    let (path, _) = go_compat::command::find(root, &name);
    let own = path.last().map(|command| command.flags.iter().collect()).unwrap_or_default();
    let mut flags = Flags::new(own);
    let bad = |message| (BAD_ARGS, message);
    let args = flags.parse(line).map_err(|error| bad(error.to_string()))?;
    let (keys, run) = arguments(&args, line, env_range).map_err(bad)?;
    let create = create(&keys, &flags).map_err(|message| (0, message))?;
    Ok((Watch::new(client, create, true), run))
}
