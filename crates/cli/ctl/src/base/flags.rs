//! The flags that commands share, and constructors for flags.

use go_compat::flags::{Flag, Flags, Kind};

use super::failure::Failure;

pub(crate) use go_compat::flags::{flag, switch, text};

/// An integer flag with the default 0.
pub(crate) const fn int(name: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Int, "0", help)
}

/// Gives a flag the one-letter form `-letter`.
pub(crate) const fn short(letter: char, flag: Flag) -> Flag {
    flag.with_letter(letter)
}

/// The flags of all commands.
pub(crate) static GLOBAL: [Flag; 21] = [
    flag("endpoints", Kind::Words, "127.0.0.1:2379", "gRPC endpoints"),
    switch("debug", "enable client-side debug logging"),
    short(
        'w',
        flag(
            "write-out",
            Kind::Text,
            "simple",
            "set the output format (fields, json, protobuf, simple, table)",
        ),
    ),
    switch("hex", "print byte strings as hex encoded strings"),
    flag("dial-timeout", Kind::Duration, "2s", "dial timeout for client connections"),
    flag(
        "command-timeout",
        Kind::Duration,
        "5s",
        "timeout for short running command (excluding dial timeout)",
    ),
    flag("keepalive-time", Kind::Duration, "2s", "keepalive time for client connections"),
    flag("keepalive-timeout", Kind::Duration, "6s", "keepalive timeout for client connections"),
    int(
        "max-request-bytes",
        "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)",
    ),
    int(
        "max-recv-bytes",
        "client-side response receive limit in bytes (if 0, it defaults to \"math.MaxInt32\")",
    ),
    flag("insecure-transport", Kind::Bool, "true", "disable transport security for client connections"),
    flag(
        "insecure-discovery",
        Kind::Bool,
        "true",
        "accept insecure SRV records describing cluster endpoints",
    ),
    switch(
        "insecure-skip-tls-verify",
        "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
    ),
    text("cert", "identify secure client using this TLS certificate file"),
    text("key", "identify secure client using this TLS key file"),
    text("cacert", "verify certificates of TLS-enabled secure servers using this CA bundle"),
    text(
        "auth-jwt-token",
        "JWT token used for authentication (if this option is used, --user and --password should not be set)",
    ),
    text("user", "username[:password] for authentication (prompt if password is not supplied)"),
    text(
        "password",
        "password for authentication (if this option is used, --user option shouldn't include password)",
    ),
    short('d', text("discovery-srv", "domain name to query for SRV records describing cluster endpoints")),
    text("discovery-srv-name", "service name to query when using DNS discovery"),
];

/// True for a flag of all commands.
pub(crate) fn is_global(flag: &Flag) -> bool {
    GLOBAL.iter().any(|global| global.name == flag.name)
}

/// Whether a flag inherits its value from an environment variable. That holds for the global flags, and for
/// etcdctl's switch `--cluster`.
pub(crate) fn is_inherited(flag: &Flag) -> bool {
    is_global(flag) || flag.name == "cluster" && flag.is_switch()
}

/// The flags of all commands of `cairn` that connect to a cluster. This `--cluster` takes an ID, unlike
/// etcdctl's switch of the same name.
pub static CONNECTION: [Flag; GLOBAL.len() + 1] =
    prepended(text("cluster", "fail unless the cluster has this ID (hexadecimal)"), &GLOBAL);

/// The help text of the flags that name a point in the history, such as `--at`.
pub(crate) const AT: &str = "a revision, or a time such as 10m, 14:05 or \"2026-12-20 14:05 UTC\"";

pub(crate) const RAW: Flag = switch("raw", "show the bytes of Kubernetes objects instead of YAML");
pub(crate) const SHOW_SECRETS: Flag = switch("show-secrets", "do not mask the data of Kubernetes Secrets");

/// Returns the seconds of `--ttl`, if the flag is given. An empty value is an error, so that it cannot make a
/// key permanent by accident.
pub(crate) fn ttl(flags: &Flags) -> Result<Option<i64>, Failure> {
    if !flags.is_given("ttl") {
        return Ok(None);
    }
    let text = flags.text("ttl");
    // The value is a number of seconds, or a duration such as `1h30m`, which `backup::seconds` parses.
    match text.parse::<i64>().ok().or_else(|| backup::seconds(text)) {
        Some(seconds @ 1..) => Ok(Some(seconds)),
        _ => Err(Failure::args(format!("--ttl needs whole seconds, such as 30s, 1h30m or 7d, not {text:?}"))),
    }
}

/// Returns an array of `first` followed by `rest`. `rest` must have `N - 1` flags.
pub(crate) const fn prepended<const N: usize>(first: Flag, rest: &[Flag]) -> [Flag; N] {
    let mut flags = [first; N];
    let mut at = 1;
    while at < N {
        flags[at] = rest[at - 1];
        at += 1;
    }
    flags
}
