//! The flags of the command line.
//!
//! One table (`table.rs`) lists all flags of etcd 3.7.5. The parsers of the command line, the environment and
//! the configuration file use it, and so do `--help` and the documentation.
//!
//! Most flags are [`Status::Active`]. Flags for parts of etcd that Cairn does not have are
//! [`Status::Accepted`], so that scripts written for etcd also start Cairn. A few are [`Status::Gone`]:
//! etcd's help still lists them, but etcd rejects them, and so does Cairn. A flag never gets the status
//! `Accepted` if ignoring the flag would break a guarantee that users expect from it.
//!
//! **To add a flag**, add a row to the table, and a field of the same name to the struct that uses the flag:
//! `server::Config`, `web::Settings`, or this crate's `Config`. `read.rs` fills that field. The flag's
//! environment variable, its key in the configuration file, `--help`, the man page and shell completion
//! follow from the row.

pub mod nearest;
pub(crate) mod number;
pub mod parse;
mod read;
pub(crate) mod retired;
mod table;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::config::gates;
use crate::config::url::{self, Url};
use crate::invalid::Invalid;

pub use table::{FILE_ONLY, FLAGS, IGNORED};

/// A flag.
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    /// The heading under which `--help` lists the flag.
    pub section: &'static str,
    /// The kind of the flag's value.
    pub kind: Kind,
    /// The default, as written on the command line.
    pub default: &'static str,
    /// Whether the flag has an effect.
    pub status: Status,
    /// The description, in a sentence or two.
    pub help: &'static str,
}

/// Whether a flag has an effect.
#[derive(Clone, Copy)]
pub enum Status {
    /// The flag does what its description states.
    Active,
    /// The flag is accepted, and has no effect for the given reason.
    Accepted(&'static str),
    /// The flag is listed in the help and rejected, as in etcd.
    Gone,
}

/// The kind of a flag's value.
#[derive(Clone, Copy)]
pub enum Kind {
    /// A boolean. The only kind without an argument of its own: `--flag`, or `--flag=false`.
    Bool,
    /// Any text.
    Text,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// Some of these words, separated by commas.
    Choices(&'static [&'static str]),
    /// A non-negative integer.
    Unsigned,
    /// An integer from 0 to 4294967295.
    Unsigned32,
    /// An integer.
    Signed,
    /// A non-negative number of milliseconds.
    Millis,
    /// A non-negative number of seconds.
    Seconds,
    /// A duration such as `10s` or `1h30m`.
    Duration,
    /// URLs, separated by commas.
    Urls,
    /// The origins of web pages, separated by commas, or `*`.
    Origins,
    /// etcd's feature gates, as `name=true,name=false`.
    Gates,
    /// Words, separated by commas. Order and repetition do not matter.
    Set,
    /// Words, separated by commas.
    List,
}

/// The value of a flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// The value of a [`Kind::Bool`].
    Bool(bool),
    /// The value of a [`Kind::Text`], [`Kind::Choice`] or [`Kind::Gates`].
    Text(String),
    /// The value of any numeric kind.
    Number(i128),
    /// The value of a [`Kind::Duration`], in nanoseconds.
    Nanos(i64),
    /// The value of a [`Kind::Urls`].
    Urls(Vec<Url>),
    /// The value of a kind that holds several words.
    Words(Vec<String>),
}

impl Kind {
    /// Parses a value.
    ///
    /// # Errors
    /// etcd's message for an invalid value.
    pub fn parse(self, text: &str) -> Result<Value, String> {
        let number = || {
            let (min, max) = self.range().into_inner();
            number::integer(text, min, max).map(Value::Number)
        };
        let words = || text.split(',').map(str::to_owned).collect::<Vec<String>>();
        match self {
            Kind::Bool => number::boolean(text).map(Value::Bool).map_err(str::to_owned),
            Kind::Text => Ok(Value::Text(text.to_owned())),
            Kind::Choice(valid) if valid.contains(&text) => Ok(Value::Text(text.to_owned())),
            Kind::Choice(_) => Err("invalid value".to_owned()),
            Kind::Choices(valid) => match words().iter().find(|word| !valid.contains(&word.as_str())) {
                Some(wrong) => Err(format!("invalid value {wrong:?}")),
                None => Ok(Value::Words(sorted(words()))),
            },
            Kind::Unsigned | Kind::Signed | Kind::Millis | Kind::Seconds => number().map_err(str::to_owned),
            Kind::Unsigned32 => number().map_err(|message| {
                let message = if message == "parse error" { "invalid syntax" } else { message };
                format!("strconv.ParseUint: parsing {text:?}: {message}")
            }),
            Kind::Duration => number::duration(text).map(Value::Nanos).map_err(str::to_owned),
            Kind::Urls if text.is_empty() => Ok(Value::Urls(Vec::new())),
            Kind::Urls => Url::parse_list(text).map(Value::Urls).map_err(|error| error.to_string()),
            Kind::Origins if text.is_empty() => Ok(Value::Words(Vec::new())),
            Kind::Origins if text == "*" => Ok(Value::Words(vec!["*".to_owned()])),
            Kind::Origins => {
                let origins = text.split(',').map(url::parse_origin).collect::<Result<_, _>>()?;
                Ok(Value::Words(sorted(origins)))
            }
            Kind::Gates => gates::parse(text).map(|_| Value::Text(text.to_owned())),
            Kind::Set if text.is_empty() => Ok(Value::Words(Vec::new())),
            Kind::Set => Ok(Value::Words(sorted(words()))),
            Kind::List if text.is_empty() => Ok(Value::Words(Vec::new())),
            Kind::List => Ok(Value::Words(words())),
        }
    }

    /// The valid range, for the kinds of numbers.
    pub fn range(self) -> RangeInclusive<i128> {
        match self {
            Kind::Unsigned | Kind::Millis | Kind::Seconds => 0..=i128::from(u64::MAX),
            Kind::Unsigned32 => 0..=i128::from(u32::MAX),
            _ => i128::from(i64::MIN)..=i128::from(i64::MAX),
        }
    }
}

fn sorted(mut words: Vec<String>) -> Vec<String> {
    words.sort();
    words.dedup();
    words
}

impl Flag {
    /// Parses a value from the command line or the environment.
    ///
    /// # Errors
    /// etcd's message. For a duration flag that only Cairn has, the message also shows valid examples.
    pub fn parse(&self, text: &str) -> Result<Value, String> {
        // A flag that counts bytes also accepts a size such as `8GiB`, which is converted to a number first.
        let bytes = go_compat::size::of_flag(self.name, text).map(|bytes| bytes.to_string());
        self.kind.parse(bytes.as_deref().unwrap_or(text)).map_err(|message| match (self.kind, self.section) {
            (Kind::Duration, table::NOT_IN_ETCD) => {
                format!("{message}: use a duration such as 30s, 1h30m or 48h")
            }
            _ => message,
        })
    }

    /// The default value.
    pub fn default_value(&self) -> Value {
        self.kind.parse(self.default).expect("every default in the table is of its flag's kind")
    }

    /// True if etcd rejects the flag.
    pub fn is_gone(&self) -> bool {
        matches!(self.status, Status::Gone)
    }

    /// The environment variable of the flag.
    pub fn variable(&self) -> String {
        variable(self.name)
    }
}

/// The environment variable of a flag: `ETCD_DATA_DIR` for `data-dir`.
pub fn variable(name: &str) -> String {
    format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// Finds a flag.
pub fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Finds a setting of the configuration file that has no flag.
pub fn find_in_file(name: &str) -> Option<&'static Flag> {
    FILE_ONLY.iter().find(|flag| flag.name == name)
}

/// The flags that were given, with their values. All others have their defaults.
#[derive(Clone, Debug, Default)]
pub struct Given {
    values: BTreeMap<&'static str, Value>,
    /// The lines of the configuration file where they were given.
    lines: BTreeMap<&'static str, u64>,
}

impl Given {
    /// Sets a flag, or replaces its value.
    ///
    /// As in etcd, an empty list of URLs counts as given but keeps the old URLs, and repeated feature gates
    /// accumulate.
    pub fn set(&mut self, flag: &'static Flag, value: Value) {
        let value = match value {
            Value::Urls(urls) if urls.is_empty() => self.value(flag),
            Value::Text(gates) if matches!(flag.kind, Kind::Gates) && self.has(flag.name) => {
                Value::Text(format!("{},{gates}", self.text(flag.name)))
            }
            value => value,
        };
        self.values.insert(flag.name, value);
    }

    /// Forgets that a flag was given.
    pub fn remove(&mut self, name: &str) {
        self.values.remove(name);
        self.lines.remove(name);
    }

    /// Records the line of the configuration file where a flag was given.
    pub fn set_line(&mut self, flag: &'static Flag, line: u64) {
        self.lines.insert(flag.name, line);
    }

    /// The line of the configuration file where a flag was given.
    pub fn line(&self, name: &str) -> Option<u64> {
        self.lines.get(name).copied()
    }

    /// True if the flag was given, even with its default.
    pub fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// The value of a flag, or its default.
    pub fn value(&self, flag: &Flag) -> Value {
        self.values.get(flag.name).cloned().unwrap_or_else(|| flag.default_value())
    }

    /// The names of the flags that were given.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.values.keys().copied()
    }

    /// The flags whose values differ from their defaults.
    pub fn changed(&self) -> impl Iterator<Item = &'static Flag> {
        self.values
            .iter()
            .filter_map(|(name, value)| find(name).filter(|flag| *value != flag.default_value()))
    }
}

/// Typed access by name. An unknown flag or a wrong type is a bug in this crate and panics. Loading a
/// configuration reads all flags, so any test that loads one finds such a bug.
impl Given {
    /// The flag or the setting of the configuration file with this name.
    pub fn flag(name: &str) -> &'static Flag {
        find(name).or_else(|| find_in_file(name)).unwrap_or_else(|| panic!("no flag --{name} in the table"))
    }

    /// Overwrites a flag's value, without the merging rules of [`Given::set`].
    pub fn put(&mut self, name: &str, value: Value) {
        self.values.insert(Given::flag(name).name, value);
    }

    fn get(&self, name: &str) -> Value {
        self.value(Given::flag(name))
    }

    /// The value of a boolean flag.
    pub fn bool(&self, name: &str) -> bool {
        match self.get(name) {
            Value::Bool(value) => value,
            other => panic!("--{name} holds {other:?}"),
        }
    }

    /// The value of a flag of kind [`Kind::Text`], [`Kind::Choice`] or [`Kind::Gates`].
    pub fn text(&self, name: &str) -> String {
        match self.get(name) {
            Value::Text(value) => value,
            other => panic!("--{name} holds {other:?}"),
        }
    }

    /// The value of a flag for a number.
    pub fn number(&self, name: &str) -> i128 {
        match self.get(name) {
            Value::Number(value) => value,
            other => panic!("--{name} holds {other:?}"),
        }
    }

    /// The value of a flag for a non-negative number.
    pub fn unsigned(&self, name: &str) -> u64 {
        u64::try_from(self.number(name)).unwrap_or_else(|_| panic!("--{name} is negative"))
    }

    /// The value of a flag for a duration.
    ///
    /// # Errors
    /// The duration is negative. etcd does not refuse such a value, but then behaves erratically.
    pub fn duration(&self, name: &'static str) -> Result<Duration, Invalid> {
        let Value::Nanos(nanos) = self.get(name) else { panic!("--{name} holds no duration") };
        let negative = || format!("--{name} must be >=0 (set to {})", go_compat::duration::show(nanos));
        u64::try_from(nanos).map(Duration::from_nanos).map_err(|_| Invalid::new([name], negative()))
    }

    /// The value of a flag for URLs.
    pub fn urls(&self, name: &str) -> Vec<Url> {
        match self.get(name) {
            Value::Urls(value) => value,
            other => panic!("--{name} holds {other:?}"),
        }
    }

    /// The value of a flag for several words.
    pub fn words(&self, name: &str) -> Vec<String> {
        match self.get(name) {
            Value::Words(value) => value,
            other => panic!("--{name} holds {other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use super::*;

    /// etcd 3.7.5's flags: section, flag, default.
    const THEIRS: &str = include_str!("../tests/data/flags.tsv");

    #[test]
    fn every_flag_of_etcd_is_known_with_its_default() {
        let mut left: BTreeSet<&str> = FLAGS.iter().map(|flag| flag.name).collect();
        for row in THEIRS.lines().skip(1) {
            let [section, name, default] = row.split('\t').collect::<Vec<_>>().try_into().unwrap();
            let name = name.strip_prefix("--").unwrap();
            let flag = find(name).unwrap_or_else(|| panic!("--{name} is not in the table"));
            assert_eq!(flag.section, section, "--{name}");
            // etcd's help writes "0 (100ms)" if 0 stands for 100ms.
            let default = default.split(" (").next().unwrap();
            // etcd's default admits every web page.
            assert_eq!(flag.default, if name == "cors" { "" } else { default }, "--{name}");
            assert!(left.remove(name), "--{name} is listed twice");
        }
        // Flags without a section are at the top of etcd's help.
        let own = |name: &&str| find(name).is_some_and(|flag| flag.section == "Not in etcd");
        left.retain(|name| !own(name));
        assert_eq!(left, BTreeSet::from(["config-file", "help", "version"]), "flags etcd does not have");
    }

    #[test]
    fn names_are_unique_and_defaults_are_of_their_kind() {
        let mut seen = BTreeSet::new();
        for flag in FLAGS {
            assert!(seen.insert(flag.name), "--{} is there twice", flag.name);
            flag.default_value();
            assert!(flag.help.ends_with('.'), "the help of --{} is a sentence", flag.name);
        }
    }

    #[test]
    fn a_flag_set_to_its_default_is_not_changed() {
        let mut given = Given::default();
        for flag in FLAGS {
            given.set(flag, flag.default_value());
        }
        assert_eq!(given.changed().count(), 0);
        let flag = find("listen-peer-urls").unwrap();
        given.set(flag, flag.kind.parse("http://127.0.0.1:1").unwrap());
        assert_eq!(given.changed().map(|flag| flag.name).collect::<Vec<_>>(), ["listen-peer-urls"]);
    }

    #[test]
    fn the_environment_spells_flags_in_capitals() {
        assert_eq!(find("data-dir").unwrap().variable(), "ETCD_DATA_DIR");
    }
}
