//! The checks that refuse invalid settings, mostly with etcd's messages.

use std::path::Path;

use super::join::Join;
use super::url::{self, Url};
use super::{Source, UNSET_ADVERTISE};
use crate::flags::{FLAGS, Given, Value};
use crate::invalid::Invalid;

/// The flags for addresses to listen at.
const LISTEN: [&str; 4] =
    ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls", "listen-peer-urls"];

/// The longest election timeout, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;

/// Checks that no flag has PEM text as its value.
///
/// # Errors
/// A flag that expects a file's path has the text of a certificate or a key instead.
pub(super) fn no_pem_values(given: &Given) -> Result<(), Invalid> {
    let holds_key = |value: Value| matches!(value, Value::Text(text) if api::secrets::is_pem(&text));
    match FLAGS.iter().find(|flag| holds_key(given.value(flag))) {
        Some(flag) => Err(Invalid::new(
            [flag.name],
            format!(
                "--{} must be a file path, but contains a PEM certificate or key; save the PEM text in a \
                 file, and pass its path",
                flag.name
            ),
        )),
        None => Ok(()),
    }
}

/// Checks the listen URLs and the advertised URLs.
///
/// # Errors
/// etcd's message for a listen URL with a host name, or an advertised URL without a host.
pub(super) fn urls(given: &Given) -> Result<(), Invalid> {
    for name in LISTEN {
        given.urls(name).iter().try_for_each(Url::check_bind).map_err(Invalid::of(name))?;
    }
    for (name, shape) in [
        ("initial-advertise-peer-urls", "\"host:port\""),
        (
            "advertise-client-urls",
            "in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\"",
        ),
    ] {
        let urls = given.urls(name);
        urls.iter().try_for_each(Url::check_host).map_err(|message| {
            Invalid::new([name], format!("--{name} {:?} must be {shape} ({message})", url::join(&urls)))
        })?;
    }
    Ok(())
}

/// Checks `--heartbeat-interval` and `--election-timeout`.
///
/// # Errors
/// etcd's message for an election timeout that is too short or too long.
pub(super) fn timing(given: &Given) -> Result<(), Invalid> {
    let tick = given.unsigned("heartbeat-interval");
    let election = given.unsigned("election-timeout");
    if tick == 0 {
        return Err(Invalid::new(["heartbeat-interval"], "--heartbeat-interval must be >0 (set to 0ms)"));
    }
    if election == 0 {
        return Err(Invalid::new(["election-timeout"], "--election-timeout must be >0 (set to 0ms)"));
    }
    if tick.saturating_mul(5) > election {
        return Err(Invalid::new(
            ["election-timeout", "heartbeat-interval"],
            format!(
                "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{tick}ms]"
            ),
        ));
    }
    if election > MAX_ELECTION_MS {
        return Err(Invalid::new(
            ["election-timeout"],
            format!(
                "--election-timeout[{election}ms] is too long, and should be set less than {MAX_ELECTION_MS}ms"
            ),
        ));
    }
    Ok(())
}

/// Checks that the member has client URLs to advertise.
///
/// # Errors
/// The command line has `--listen-client-urls`, but no `--advertise-client-urls`.
pub(super) fn advertised(given: &Given, source: Source, join: &Join) -> Result<(), Invalid> {
    // With `--join`, all machines share one command line, which cannot name each machine's address. So a
    // machine that listens at `0.0.0.0` detects the address to advertise by itself.
    let is_detected =
        || join.is_on() && given.urls("listen-client-urls").iter().all(|url| url.host == "0.0.0.0");
    let is_missing = source == Source::CommandLine
        && given.has("listen-client-urls")
        && !given.has("advertise-client-urls")
        && !is_detected();
    if is_missing { Err(Invalid::new(["listen-client-urls"], UNSET_ADVERTISE)) } else { Ok(()) }
}

/// Checks that no two listen flags have the same address.
///
/// # Errors
/// etcd's message for an address that two flags name.
pub(super) fn ports(given: &Given) -> Result<(), Invalid> {
    let lists = LISTEN.map(|name| (name, given.urls(name)));
    for (at, (name, urls)) in lists.iter().enumerate() {
        for (other, others) in &lists[..at] {
            // Port 0 selects a new port each time, so it never conflicts.
            let is_taken = |url: &&Url| url.is_fixed() && others.iter().any(|other| other.is_at(url));
            if let Some(url) = urls.iter().find(is_taken) {
                return Err(Invalid::new(
                    [name, other],
                    format!("cannot bind both --{other} and --{name} on the same url {url}"),
                ));
            }
        }
    }
    Ok(())
}

/// Checks that `--wal-dir` is a separate directory.
///
/// # Errors
/// The WAL would be in the directory that holds the member's other files.
pub(super) fn directories(given: &Given) -> Result<(), Invalid> {
    let member = Path::new(&given.text("data-dir")).join("member");
    let wal_dir = given.text("wal-dir");
    match [member.join("snap"), member].iter().any(|taken| taken == Path::new(&wal_dir)) {
        true => Err(Invalid::new(
            ["wal-dir"],
            format!(
                "--wal-dir={wal_dir} holds other files of the member; use a separate directory for the WAL"
            ),
        )),
        false => Ok(()),
    }
}
