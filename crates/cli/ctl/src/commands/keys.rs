//! The everyday commands for keys. They need only etcd's API, and only the permissions for their keys.
//!
//! `put`, `del` and `watch` reuse etcdctl's commands, on a connection whose cluster ID is checked. The other
//! commands have a module each.

mod export;
mod get;
mod import;
mod list;
mod meter;

use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use go_compat::flags::{Flag, Kind};

use super::etcdctl::{kv, watch};
use crate::base::command::{Call, Command, Run, group};
use crate::base::failure::Failure;
use crate::base::flags::{AT, RAW, SHOW_SECRETS, flag, prepended, short, switch, text, ttl};
use crate::base::output::Printable;

pub(crate) static COMMANDS: &[Command] = &[GET, PUT, DEL, LS, WATCH, EXPORT, IMPORT];

/// The flags of `cairn get`: `--at`, `--show-secrets`, `--yaml` and `--raw`, followed by etcdctl's. `--rev`
/// is hidden, since `--at` covers it.
static GET_FLAGS: [Flag; kv::GET_FLAGS.len() + 4] = {
    let mut flags = [RAW; kv::GET_FLAGS.len() + 4];
    (flags[0], flags[1]) = (text("at", AT), SHOW_SECRETS);
    flags[2] = switch("yaml", "show Kubernetes objects as YAML in a pipe too, as on a terminal");
    let mut at = 0;
    while at < kv::GET_FLAGS.len() {
        let flag = kv::GET_FLAGS[at];
        flags[at + 4] = if matches!(flag.name.as_bytes(), b"rev") { flag.hidden() } else { flag };
        at += 1;
    }
    flags
};

const GET_HELP: &str = r#"Gets keys like etcdctl get, optionally at an earlier revision or time.

A time without a time zone is in the time zone of this machine. A time selects
the last revision before that second began, and needs the role root. On a
terminal, control characters are escaped, Kubernetes objects are printed as YAML,
and Secrets are masked."#;

const GET: Command = Command {
    usage: "get [options] <key> [range_end]",
    group: group::KEYS,
    short: "Gets keys like etcdctl get, optionally at an earlier revision or time",
    long: GET_HELP,
    flags: &GET_FLAGS,
    run: Some(Run::Client(|call| Box::pin(get::get(call)))),
    ..Command::NONE
};

const PUT_FLAGS: [Flag; kv::PUT_FLAGS.len() + 1] =
    prepended(text("ttl", "delete the key after this time, such as 30s or 7d"), &kv::PUT_FLAGS);

const PUT: Command = Command {
    usage: "put <key> [value]",
    group: group::KEYS,
    short: "Writes a key, optionally with a TTL",
    long: "Writes a key like etcdctl put. Without a value, it reads standard input.",
    flags: &PUT_FLAGS,
    run: Some(Run::Client(|call| Box::pin(put(call)))),
    ..Command::NONE
};

const DEL: Command = Command {
    usage: "del <key> [range_end]",
    group: group::KEYS,
    short: "Deletes keys like etcdctl del",
    flags: &kv::DEL_FLAGS,
    run: Some(Run::Client(|call| Box::pin(kv::del(call)))),
    ..Command::NONE
};

const WATCH: Command = Command {
    usage: "watch <key> [range_end] [-- command]",
    group: group::KEYS,
    short: "Prints changes as they happen, like etcdctl watch",
    flags: &watch::FLAGS,
    run: Some(Run::Client(|call| Box::pin(watch::watch(call)))),
    ..Command::NONE
};

const LS: Command = Command {
    usage: "ls [prefix]",
    group: group::KEYS,
    short: "Lists the keys and prefixes one level below a prefix",
    flags: &[
        short('l', switch("long", "add each key's size, remaining TTL and value")),
        flag("separator", Kind::Text, "/", "separator between levels"),
    ],
    run: Some(Run::Client(|call| Box::pin(list::list(call)))),
    ..Command::NONE
};

const EXPORT: Command = Command {
    usage: "export <prefix>",
    group: group::KEYS,
    short: "Prints the keys of one revision as editable JSON",
    flags: &[text("at", AT)],
    run: Some(Run::Client(|call| Box::pin(export::export(call)))),
    ..Command::NONE
};

const IMPORT_HELP: &str = r#"Writes the keys from `cairn export`, `etcdctl get -w json` or `consul kv export`.
It also reads the list that `jq .kvs` prints, and Consul's /v1/kv/?recurse.
The file - is standard input. Other keys stay as they are.

On a terminal it shows the plan and asks. Otherwise it needs --yes. Except with
--dry-run, the exit code is 1 if the plan was not written, or if a key was
skipped because of a lease or a later write."#;

const IMPORT: Command = Command {
    usage: "import <file>",
    group: group::KEYS,
    short: "Imports keys from the JSON of cairn export, etcdctl or Consul",
    long: IMPORT_HELP,
    flags: &[
        switch("yes", "write without asking"),
        switch("dry-run", "only print the plan, also on a terminal"),
        text("to-prefix", "write below this prefix instead of the prefix in the file"),
        text("from-prefix", "the prefix that --to-prefix replaces, if the file names none"),
        text("ttl", "attach the keys that had a lease to a new lease with this TTL"),
        switch("without-lease", "make the keys permanent that had a lease, or that have got one since"),
        switch("include-leased", "also change keys that have a live lease, which they keep by default"),
        switch("partial", "accept a file that lacks some keys of its range, as after etcdctl's --limit"),
        switch("empty-values", "accept a file from etcdctl in which all values are empty"),
        flag("max-txn-ops", Kind::Uint32, "128", "maximum number of operations in a transaction"),
    ],
    run: Some(Run::Client(|call| Box::pin(import::import(call)))),
    ..Command::NONE
};

async fn put(mut call: Call) -> Result<(), Failure> {
    // etcdctl ignores further arguments, and so silently stores only the first word of an unquoted value.
    if call.args.len() > 2 {
        return Err(Failure::args("put needs one key and one value; quote a value that has spaces"));
    }
    let Some(ttl) = ttl(&call.flags)? else { return kv::put(call).await };
    let mut request = kv::put_request(&call.args, &call.flags)?;
    if request.lease != 0 || request.ignore_lease {
        return Err(Failure::args("--ttl cannot be combined with --lease or --ignore-lease"));
    }
    let connected = call.connect().await?;
    let id = connected.send(LeaseGrantRequest { ttl, id: 0 }).await?.id;
    request.lease = id;
    let response = connected.send(request).await;
    // The lease is revoked only after these definite refusals. After any other error the put may have
    // happened, and the revocation would delete the key.
    let refusals = [api::Error::PermissionDenied, api::Error::KeyNotFound, api::Error::RequestTooLarge];
    if response.as_ref().is_err_and(|error| refusals.into_iter().any(|refusal| error.is(refusal))) {
        let _ = connected.send(LeaseRevokeRequest { id }).await;
    }
    connected.show(&Printable::Put(&response?))
}
