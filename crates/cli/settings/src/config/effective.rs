//! Computes the effective value of each flag: 0 may mean the default, a minimum may apply, and one flag may
//! change the defaults of others.

use std::time::Duration;

use server::AutoCompaction;

use super::directories::Directories;
use super::discovery::Discovery;
use super::join::{self, Join};
use super::load::System;
use super::url::{Scheme, Url};
use super::{Source, default_cluster};
use crate::flags::{Given, Value, number};
use crate::invalid::Invalid;
use crate::note::{Level, Note};

/// The default of `--name`.
const DEFAULT_NAME: &str = "default";
/// The default URLs for peers and clients.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";

/// The quota for `--quota-backend-bytes=0`.
pub(super) const DEFAULT_QUOTA: i128 = 2 * 1024 * 1024 * 1024;
/// A larger `--max-request-bytes` causes a warning, as in etcd.
const RECOMMENDED_REQUEST_BYTES: u64 = 10 * 1024 * 1024;
const NANOS_PER_HOUR: i64 = 3_600_000_000_000;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// The flags for which 0 means the default.
const ZERO_IS_DEFAULT: [&str; 7] = [
    "snapshot-count",
    "snapshot-catchup-entries",
    "auth-token-ttl",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "watch-progress-notify-interval",
    "warning-unary-request-duration",
];

/// Returns the flags with their effective values.
///
/// # Errors
/// etcd's message for an invalid setting.
pub(super) fn effective_values(
    given: &Given,
    source: Source,
    system: &System,
    join: &Join,
    discovery: &Discovery,
    notes: &mut Vec<Note>,
) -> Result<Given, Invalid> {
    let mut effective = given.clone();
    for name in ZERO_IS_DEFAULT {
        effective.zero_is_default(name);
    }
    // With --join, `--auto-promote` and `--auto-replace` are on by default. The same holds for a replica,
    // since machines join it once it has been promoted.
    let is_replica = !given.words("replica-of").is_empty();
    for name in ["auto-promote", "auto-replace"] {
        if (join.is_on() || is_replica) && !given.has(name) {
            effective.put(name, Value::Bool(true));
        }
    }
    if join.is_on() && !given.has("listen-peer-urls") {
        // With --join, the other members are on other machines, so the default of localhost would not work.
        let url = format!("{}://0.0.0.0:2380", join::scheme(given));
        effective.put("listen-peer-urls", Value::Urls(Url::parse_list(&url).map_err(Invalid::of("join"))?));
    }
    let listened = given.urls("listen-peer-urls");
    // A replica that listens only at specific addresses and ports advertises those by default.
    let has_specific_address =
        |url: &Url| url.is_fixed() && url.socket_addr().is_some_and(|address| !address.ip().is_unspecified());
    if is_replica && !given.has("initial-advertise-peer-urls") && listened.iter().all(has_specific_address) {
        effective.put("initial-advertise-peer-urls", Value::Urls(listened));
    }
    // Discovery finds the members, so it clears the default of `--initial-cluster`.
    if given.text("initial-cluster") == default_cluster() && !discovery.keeps_default_cluster(given, source) {
        effective.put("initial-cluster", Value::Text(String::new()));
    }
    // The election timeout is rounded down to whole heartbeat intervals.
    let tick = given.number("heartbeat-interval");
    effective.put("election-timeout", Value::Number(given.number("election-timeout") / tick * tick));
    effective.put(
        "quota-backend-bytes",
        Value::Number(match given.number("quota-backend-bytes") {
            0 => DEFAULT_QUOTA,
            // All negative values disable the quota.
            bytes => bytes.max(-1),
        }),
    );
    warn_large_requests(given, notes);
    data_dir(&mut effective, notes);
    for name in ["raft-read-timeout", "raft-write-timeout"] {
        if effective.raise(name, 5 * NANOS_PER_SECOND)? {
            notes.push(Note::new(Level::Info, &format!("{name} increased to minimum value: 5s")));
        }
    }
    keepalive(&mut effective)?;
    let interval = effective.duration("watch-progress-notify-interval")?;
    if effective.raise("watch-progress-notify-interval", NANOS_PER_SECOND / 10)? {
        notes.push(
            Note::new(Level::Warn, "adjusting watch progress notify interval to minimum period")
                .text("duration", &format!("{interval:?}"))
                .text("minimum-watch-progress-notify-interval", "100ms"),
        );
    }
    never_zero(given, "compact-hash-check-time")?;
    addresses(&mut effective, system, join, notes)?;
    Ok(effective)
}

impl Given {
    /// Replaces 0 by the default of the flag.
    fn zero_is_default(&mut self, name: &'static str) {
        let flag = Given::flag(name);
        if matches!(self.value(flag), Value::Number(0) | Value::Nanos(0)) {
            self.put(name, flag.default_value());
        }
    }

    /// Raises a duration to a minimum, in nanoseconds. Returns true if it was lower.
    fn raise(&mut self, name: &'static str, least: i64) -> Result<bool, Invalid> {
        let is_low = self.duration(name)? < Duration::from_nanos(least.unsigned_abs());
        if is_low {
            self.put(name, Value::Nanos(least));
        }
        Ok(is_low)
    }
}

fn warn_large_requests(given: &Given, notes: &mut Vec<Note>) {
    let bytes = given.unsigned("max-request-bytes");
    if bytes > RECOMMENDED_REQUEST_BYTES {
        notes.push(
            Note::new(Level::Warn, "exceeded recommended request limit")
                .with("max-request-bytes", bytes)
                .with("recommended-request-bytes", RECOMMENDED_REQUEST_BYTES),
        );
    }
}

/// Sets `--data-dir` to `NAME.etcd` if it is missing or empty.
fn data_dir(effective: &mut Given, notes: &mut Vec<Note>) {
    if effective.has("data-dir") && !effective.text("data-dir").is_empty() {
        return;
    }
    let dir = format!("{}.etcd", effective.text("name"));
    notes.push(Note::new(Level::Warn, "'data-dir' was empty; using default").text("data-dir", &dir));
    effective.put("data-dir", Value::Text(dir));
}

/// Turns the server's keep-alive pings off if either their interval or their timeout is 0.
fn keepalive(effective: &mut Given) -> Result<(), Invalid> {
    let interval = effective.duration("grpc-keepalive-interval")?;
    let timeout = effective.duration("grpc-keepalive-timeout")?;
    if interval.is_zero() || timeout.is_zero() {
        effective.put("grpc-keepalive-interval", Value::Nanos(0));
        effective.put("grpc-keepalive-timeout", Given::flag("grpc-keepalive-timeout").default_value());
    }
    Ok(())
}

/// Fails unless the duration in the flag `name` is positive.
fn never_zero(given: &Given, name: &'static str) -> Result<(), Invalid> {
    let interval =
        given.duration(name).map_err(|invalid| Invalid::new([name], invalid.message.replace(">=0", ">0")))?;
    if interval.is_zero() {
        Err(Invalid::new([name], format!("--{name} must be >0 (set to 0s)")))
    } else {
        Ok(())
    }
}

/// Derives defaults from other settings. A member that listens at 0.0.0.0 advertises the address of its
/// machine. A member with a name has that name in the default of `--initial-cluster`.
fn addresses(
    effective: &mut Given,
    system: &System,
    join: &Join,
    notes: &mut Vec<Note>,
) -> Result<(), Invalid> {
    // Returns the port and the scheme if the member listens at 0.0.0.0 and advertises the default URL.
    let wildcard_listener = |listen: &str, advertise: &str, default: &str| {
        let advertised = effective.urls(advertise);
        let is_default = advertised.len() == 1 && advertised[0].as_str() == default;
        let first = effective.urls(listen).into_iter().next();
        first.filter(|url| is_default && url.host == "0.0.0.0").map(|url| (url.port, url.scheme))
    };
    let peer = wildcard_listener("listen-peer-urls", "initial-advertise-peer-urls", DEFAULT_PEER_URL);
    let client = wildcard_listener("listen-client-urls", "advertise-client-urls", DEFAULT_CLIENT_URL);
    let members: Vec<&str> = join.addresses.iter().map(|url| url.host.as_str()).collect();
    let host = if peer.is_some() || client.is_some() { (system.default_host)(&members) } else { None };
    if let Some(host) = host {
        for (flag, listener) in [("initial-advertise-peer-urls", peer), ("advertise-client-urls", client)] {
            let Some((port, scheme)) = listener else { continue };
            let url = Url::http(host, port);
            // etcd advertises a detected address with http, whatever the listener's scheme. Cairn does the
            // same, except with --join.
            let is_secure = join.is_on() && scheme == Scheme::Https;
            let text = if is_secure { url.as_str().replacen("http", "https", 1) } else { url.to_string() };
            effective.put(flag, Value::Urls(Url::parse_list(&text).map_err(Invalid::of(flag))?));
        }
        notes.push(
            Note::new(Level::Info, "detected default host for advertise").text("host", &host.to_string()),
        );
    }
    // Prefer this machine's own entry in --join, since certificates and other machines use that name. A
    // member could also learn the entry from the others, but a replica cannot.
    if let Some((port, scheme)) = peer {
        let is_own = |url: &&Url| (url.port, url.scheme) == (port, scheme) && (system.is_own_host)(&url.host);
        if let [own] = join.addresses.iter().filter(is_own).collect::<Vec<_>>()[..] {
            effective.put("initial-advertise-peer-urls", Value::Urls(vec![own.clone()]));
        }
    }
    // With --join, a member that listens at one specific address advertises that address.
    let is_default =
        effective.urls("initial-advertise-peer-urls").iter().map(Url::as_str).eq([DEFAULT_PEER_URL]);
    let is_specific = |url: &Url| url.host.parse::<std::net::IpAddr>().is_ok_and(|ip| !ip.is_unspecified());
    if let Some(url) = effective.urls("listen-peer-urls").into_iter().next().filter(is_specific)
        && join.is_on()
        && is_default
    {
        effective.put("initial-advertise-peer-urls", Value::Urls(vec![url]));
    }
    if join.is_on() && host.is_none() {
        // No address was detected. A new member refuses to start instead of advertising localhost, and its
        // service manager retries.
        let is_listed = || members.iter().any(|member| (system.is_own_host)(member));
        // The cluster already has the addresses of an existing member, even of one that is being repaired.
        let is_new = system.contents(&Directories::given(effective)).is_vacant();
        if is_new && peer.is_some() && !effective.has("initial-advertise-peer-urls") && !is_listed() {
            return Err(Invalid::new(
                ["join"],
                "this machine has no IP address with a route to the hosts in --join; start the member again \
                 when the network is up, or set --initial-advertise-peer-urls",
            ));
        }
        // Advertise the host of the peer URL to clients too.
        if let Some((port, scheme)) = client.filter(|_| !effective.has("advertise-client-urls"))
            && let Some(own) = effective.urls("initial-advertise-peer-urls").first()
            && let Some((host, _)) =
                own.as_str().split_once("://").and_then(|(_, rest)| rest.rsplit_once(':'))
        {
            let scheme = if scheme == Scheme::Https { "https" } else { "http" };
            effective.put(
                "advertise-client-urls",
                Value::Urls(
                    Url::parse_list(&format!("{scheme}://{host}:{port}"))
                        .map_err(Invalid::of("initial-advertise-peer-urls"))?,
                ),
            );
        }
    }
    let name = effective.text("name");
    if name != DEFAULT_NAME && effective.text("initial-cluster") == default_cluster() {
        let name = if name.is_empty() { DEFAULT_NAME } else { &name };
        let urls = effective.urls("initial-advertise-peer-urls");
        let members: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
        effective.put("initial-cluster", Value::Text(members.join(",")));
    }
    Ok(())
}

/// Reads the auto-compaction flags. A whole number is in hours, or in revisions if the mode is `revision`.
/// Anything else is a duration. As in etcd, the mode `revision` treats a duration's nanoseconds as a number
/// of revisions.
///
/// # Errors
/// etcd's message for an unknown mode or an invalid retention.
pub(super) fn auto_compaction(given: &Given, notes: &mut Vec<Note>) -> Result<AutoCompaction, Invalid> {
    let by_revision = match given.text("auto-compaction-mode").as_str() {
        "periodic" => false,
        "revision" => true,
        "" => return Err(Invalid::new(["auto-compaction-mode"], "undefined auto-compaction-mode")),
        other => {
            return Err(Invalid::new(
                ["auto-compaction-mode"],
                format!("unknown auto-compaction-mode {other:?}"),
            ));
        }
    };
    let retention = given.text("auto-compaction-retention");
    let wrong = |message: &str| {
        Invalid::new(
            ["auto-compaction-retention"],
            format!("error parsing CompactionRetention: time: {message} {retention:?}"),
        )
    };
    let amount = match retention.parse::<i64>() {
        Ok(revisions) if revisions >= 0 && by_revision => revisions,
        Ok(hours) if hours >= 0 => {
            hours.checked_mul(NANOS_PER_HOUR).ok_or_else(|| wrong("duration out of range"))?
        }
        _ => {
            let nanos = number::duration(&retention).map_err(|_| wrong("invalid duration"))?;
            if by_revision && nanos > 0 {
                let message = "--auto-compaction-retention is a duration, but \
                    --auto-compaction-mode=revision reads its nanoseconds as a number of revisions, so \
                    compaction may never run; set a number of revisions, or use \
                    --auto-compaction-mode=periodic";
                notes.push(
                    Note::new(Level::Warn, message)
                        .text("auto-compaction-retention", &retention)
                        .with("revisions", nanos),
                );
            }
            nanos
        }
    };
    match u64::try_from(amount) {
        Err(_) => Err(wrong("negative duration")),
        Ok(0) => Ok(AutoCompaction::Off),
        Ok(_) if by_revision => Ok(AutoCompaction::Revision(amount)),
        Ok(nanos) => Ok(AutoCompaction::Periodic(Duration::from_nanos(nanos))),
    }
}

/// The destination of traces. The other flags for tracing are checked only if tracing is on.
///
/// # Errors
/// etcd's message for an invalid rate.
pub(super) fn traces(given: &Given) -> Result<Option<server::Traces>, Invalid> {
    if !given.bool("enable-distributed-tracing") {
        return Ok(None);
    }
    // The misspelling "configurition" is copied from etcd's message.
    let wrong = |why: &str| {
        Err(Invalid::new(
            ["distributed-tracing-sampling-rate"],
            format!("distributed tracing configurition is not valid: ({why})"),
        ))
    };
    match given.number("distributed-tracing-sampling-rate") {
        ..0 => wrong("tracing sampling rate must be positive"),
        0..=1_000_000 => given.read().map(Some),
        _ => wrong("tracing sampling rate must be less than 1000000"),
    }
}
