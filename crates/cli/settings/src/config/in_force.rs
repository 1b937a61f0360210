//! Lists the effective flags for `cairn settings`, which compares them across members. Values with the same
//! meaning get the same spelling, and secrets are hidden.

use api::cairnpb::setting::Comparison;
use api::cairnpb::{Setting, SettingValue};
use api::secrets::{HIDDEN, is_secret};
use server::{AutoCompaction, FlagValues};

use super::effective::DEFAULT_QUOTA;
use super::{gates, url};
use crate::flags::{FILE_ONLY, FLAGS, Flag, Given, Status, Value};

/// The flags that normally differ from one member or replica of a healthy cluster to the next, and so are not
/// compared: names, paths, roles, and what only a first start reads. [`comparison`] also skips the URL and
/// discovery flags.
const PER_PROCESS: [&str; 14] = [
    "name",
    "data-dir",
    "config-file",
    "log-outputs",
    "distributed-tracing-instance-id",
    "replica-of",
    "replica-max-lag",
    "join",
    "rejoin-token",
    "cluster-size",
    "cluster-secret-file",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
];

/// The options of `--auth-token` that may be shown, because they do not refer to a signing key.
const PUBLIC_TOKEN_OPTIONS: [&str; 2] = ["sign-method=", "ttl="];

/// Lists every flag that has an effect, sorted by name. `effective` has the flags with their effective
/// values, from [`super::effective::effective_values`].
pub(super) fn of(effective: &Given, auto_compaction: AutoCompaction) -> FlagValues {
    let has_effect =
        |flag: &&Flag| matches!(flag.status, Status::Active) && !["help", "version"].contains(&flag.name);
    let setting = |flag: &Flag| {
        let value = match (flag.name, auto_compaction) {
            ("auto-compaction-retention", AutoCompaction::Off) => "0".to_owned(),
            ("auto-compaction-retention", AutoCompaction::Periodic(time)) => go_compat::show_duration(time),
            ("auto-compaction-retention", AutoCompaction::Revision(count)) => count.to_string(),
            _ => shown(flag, effective.value(flag)),
        };
        let default_value = match flag.name {
            "quota-backend-bytes" => DEFAULT_QUOTA.to_string(),
            "initial-cluster" => String::new(),
            _ => shown(flag, flag.default_value()),
        };
        Setting {
            name: flag.name.to_owned(),
            default_value,
            comparison: comparison(flag.name).into(),
            // `cairn settings` fills in `processes` and `differs` when it merges the lists of all members.
            values: vec![SettingValue { value, processes: Vec::new() }],
            differs: false,
        }
    };
    let mut settings = Vec::from_iter(FLAGS.iter().chain(FILE_ONLY).filter(has_effect).map(setting));
    settings.sort_by(|one, other| one.name.cmp(&other.name));
    FlagValues(settings)
}

/// How `cairn settings` compares a flag across members: not at all, by whether it is set, or by value.
fn comparison(name: &str) -> Comparison {
    if PER_PROCESS.contains(&name) || name.ends_with("-urls") || name.starts_with("discovery") {
        Comparison::None
    } else if name.ends_with("-file") || ["wal-dir", "access-log"].contains(&name) {
        Comparison::Presence
    } else {
        Comparison::Value
    }
}

/// A value as it is written on the command line, or [`HIDDEN`] if any part of it may be a secret.
fn shown(flag: &Flag, value: Value) -> String {
    let is_default = value == flag.default_value();
    let parts = match value {
        Value::Bool(value) => return value.to_string(),
        Value::Number(value) => return value.to_string(),
        Value::Nanos(nanos) => return go_compat::duration::show(nanos),
        Value::Text(text) if flag.name == "auth-token" => return token_type(&text),
        Value::Text(text) if flag.name == "feature-gates" => {
            let mut switched = gates::parse(&text).unwrap_or_default();
            switched.sort_unstable();
            switched.iter().map(|(name, is_on)| format!("{name}={is_on}")).collect()
        }
        Value::Text(text) => vec![text],
        Value::Urls(urls) => url::strings(&urls),
        Value::Words(words) => words,
    };
    let text = parts.join(",");
    // An address without a scheme can have a token in place of a user, as in `token@host:4317`.
    let has_user = text.contains('@') && !text.starts_with('/') && !text.starts_with("file://");
    let is_hidden = flag.name.ends_with("token") || has_user || is_secret(flag.name, &text);
    if is_hidden && !is_default { HIDDEN.to_owned() } else { text }
}

/// The token type in `--auth-token`, followed by its [`PUBLIC_TOKEN_OPTIONS`] in sorted order.
fn token_type(text: &str) -> String {
    let mut parts = text.split(',');
    let kind = parts.next().filter(|kind| ["", "simple", "jwt"].contains(kind)).unwrap_or(HIDDEN);
    let is_public = |option: &&str| PUBLIC_TOKEN_OPTIONS.iter().any(|name| option.starts_with(name));
    let mut options = Vec::from_iter(parts.filter(is_public));
    options.sort_unstable();
    [vec![kind], options].concat().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(name: &str, text: &str) -> String {
        let flag = Given::flag(name);
        shown(flag, flag.parse(text).expect("a valid value"))
    }

    #[test]
    fn no_credential_is_shown() {
        for (name, text) in [
            ("backup-url", "s3://user:SESAME@bucket/path"),
            ("backup-url", "s3://bucket/path?aws_secret_access_key=SESAME"),
            ("backup-url", "az://container/path?sv=1&sig=SESAME"),
            ("auth-token", "jwt,priv-key=SESAME,sign-method=HS256"),
            ("auth-token", "SESAME"),
            ("discovery-user", "ann:SESAME"),
            ("discovery-password", "SESAME"),
            ("discovery-token", "SESAME"),
            ("discovery-auth-token", "SESAME"),
            ("discovery-endpoints", "http://a:1,http://ann:SESAME@b:1"),
            ("initial-cluster-token", "SESAME"),
            ("rejoin-token", "SESAME"),
            ("distributed-tracing-address", "SESAME@collector:4317"),
            ("key-file", "-----BEGIN PRIVATE KEY-----SESAME"),
        ] {
            assert!(!value(name, text).contains("SESAME"), "--{name}={text}");
        }
    }

    #[test]
    fn values_with_one_meaning_have_one_spelling() {
        for (name, texts, expected) in [
            ("keep-history", ["60m", "1h"], "1h0m0s"),
            (
                "auth-token",
                ["jwt,ttl=5m,sign-method=RS256,priv-key=/a", "jwt,sign-method=RS256,ttl=5m"],
                "jwt,sign-method=RS256,ttl=5m",
            ),
            (
                "feature-gates",
                ["AllBeta=1,AllAlpha=0", "AllAlpha=false,AllBeta=true"],
                "AllAlpha=false,AllBeta=true",
            ),
            ("backup-url", ["s3://bucket/path?region=eu"; 2], "s3://bucket/path?region=eu"),
        ] {
            assert_eq!(texts.map(|text| value(name, text)), [expected; 2]);
        }
    }

    #[test]
    fn the_lists_name_only_flags_that_exist() {
        let all = of(&Given::default(), AutoCompaction::Off).0;
        assert!(PER_PROCESS.iter().all(|name| all.iter().any(|one| one.name == *name)));
        let counts =
            [false, true].map(|is_replica| api::settings::noticed_by_clients(&all, is_replica).len());
        assert_eq!(counts, [11, 3]);
    }
}
