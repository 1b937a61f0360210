//! Command-line flags with the rules of pflag, which etcd's commands use. Flags may precede or follow
//! arguments: `--name=value`, `--name value`, `-n value`, `-nvalue`.

use std::collections::BTreeMap;
use std::time::Duration;

/// A flag of a command.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    /// A letter for the short form.
    pub short: Option<char>,
    /// The type of the flag's value.
    pub kind: Kind,
    /// The default value, as text.
    pub default: &'static str,
    /// The description in the help.
    pub help: &'static str,
    /// True for a flag that works but is neither listed nor suggested.
    pub is_hidden: bool,
}

/// `--help`, which every command has.
pub static HELP: Flag = switch("help", "").with_letter('h');

/// A visible flag without a short form.
pub const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag { name, short: None, kind, default, help, is_hidden: false }
}

/// A boolean flag that is off by default.
pub const fn switch(name: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Bool, "false", help)
}

/// A flag for text, empty by default.
pub const fn text(name: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Text, "", help)
}

impl Flag {
    /// The flag with a short form.
    pub const fn with_letter(self, letter: char) -> Flag {
        Flag { short: Some(letter), ..self }
    }

    /// The same flag, but neither listed nor suggested.
    pub const fn hidden(self) -> Flag {
        Flag { is_hidden: true, ..self }
    }

    /// Whether the flag is boolean, and so does not consume the next word.
    pub fn is_switch(&self) -> bool {
        self.kind == Kind::Bool
    }
}

/// The kind of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A boolean. Takes no argument of its own.
    Bool,
    /// Any text.
    Text,
    /// An integer.
    Int,
    /// A non-negative integer.
    Uint,
    /// A non-negative integer of 32 bits.
    Uint32,
    /// A duration such as `10s`.
    Duration,
    /// Words, separated by commas (CSV, so they may be quoted). The lists of a repeated flag are
    /// concatenated.
    Words,
}

impl Kind {
    /// The name in the help.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Bool => "",
            Kind::Text => "string",
            Kind::Int => "int",
            Kind::Uint => "uint",
            Kind::Uint32 => "uint32",
            Kind::Duration => "duration",
            Kind::Words => "strings",
        }
    }

    fn check(self, text: &str) -> Result<(), String> {
        match self {
            Kind::Bool => boolean(text).map(drop),
            Kind::Int => crate::int(text, 0).map(drop).map_err(|error| error.to_string()),
            Kind::Uint => crate::uint(text, 0).map(drop).map_err(|error| error.to_string()),
            Kind::Uint32 => match crate::uint(text, 0).map_err(|error| error.to_string())? {
                0..=0xffff_ffff => Ok(()),
                _ => Err(format!(
                    "strconv.ParseUint: parsing {}: value out of range",
                    crate::quote(text.as_bytes())
                )),
            },
            Kind::Duration => crate::duration::parse(text).map(drop).map_err(|error| error.to_string()),
            Kind::Words => crate::csv::fields(text).map(drop),
            Kind::Text => Ok(()),
        }
    }
}

fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {}: invalid syntax", crate::quote(text.as_bytes()))),
    }
}

/// The flags of a command, with their values.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    known: Vec<&'static Flag>,
    /// The effective value of each flag that was given.
    given: BTreeMap<&'static str, String>,
    /// Every given value with the name of its flag, in order. The values of a repeated flag stay separate.
    written: Vec<(&'static str, String)>,
}

/// Why a command line is invalid. The messages are pflag's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlagError {
    /// This word begins with `---` or `--=`.
    #[error("bad flag syntax: {0}")]
    Syntax(String),
    /// No flag has this name.
    #[error("unknown flag: --{0}")]
    Unknown(String),
    /// No flag has this letter. The second field is the rest of the word.
    #[error("unknown shorthand flag: '{0}' in -{0}{1}")]
    UnknownShort(char, String),
    /// The line ends with this flag, which needs a value.
    #[error("flag needs an argument: {0}")]
    NoValue(String),
    /// The line ends with this letter, whose flag needs a value.
    #[error("flag needs an argument: '{0}' in -{0}")]
    NoValueForShort(char),
    /// A value does not fit the kind of its flag.
    #[error("invalid argument {value} for \"{flag}\" flag: {why}")]
    InvalidValue {
        /// The value, quoted as Go does.
        value: String,
        /// The spellings of the flag, such as `-w, --write-out`.
        flag: String,
        /// The message of the value's parser.
        why: String,
    },
}

impl Flags {
    /// Flags with their defaults.
    pub fn new(known: Vec<&'static Flag>) -> Flags {
        Flags { known, given: BTreeMap::new(), written: Vec::new() }
    }

    /// All flags of the command.
    pub fn known(&self) -> &[&'static Flag] {
        &self.known
    }

    fn find(&self, name: &str) -> Option<&'static Flag> {
        self.known.iter().copied().find(|flag| flag.name == name)
    }

    fn find_short(&self, letter: char) -> Option<&'static Flag> {
        self.known.iter().copied().find(|flag| flag.short == Some(letter))
    }

    /// Parses a command line, and returns the arguments that are not flags. Everything behind `--` is an
    /// argument.
    ///
    /// # Errors
    /// pflag's message.
    pub fn parse(&mut self, line: &[String]) -> Result<Vec<String>, FlagError> {
        let mut arguments = Vec::new();
        let mut line = line.iter();
        while let Some(word) = line.next() {
            if word == "--" {
                arguments.extend(line.cloned());
                break;
            }
            if let Some(long) = word.strip_prefix("--") {
                if long.starts_with(['-', '=']) {
                    return Err(FlagError::Syntax(word.clone()));
                }
                let (name, value) = match long.split_once('=') {
                    Some((name, value)) => (name, Some(value)),
                    None => (long, None),
                };
                let flag = self.find(name).ok_or_else(|| FlagError::Unknown(name.to_owned()))?;
                let value = match value {
                    Some(value) => value,
                    None if flag.kind == Kind::Bool => "true",
                    None => line.next().ok_or_else(|| FlagError::NoValue(word.clone()))?,
                };
                self.set(flag, value)?;
            } else if word.len() > 1 && word.starts_with('-') {
                let mut letters = word[1..].chars();
                while let Some(letter) = letters.next() {
                    let rest = letters.as_str();
                    let flag = self
                        .find_short(letter)
                        .ok_or_else(|| FlagError::UnknownShort(letter, rest.to_owned()))?;
                    let value = match rest.strip_prefix('=') {
                        Some(value) => value,
                        None if flag.kind == Kind::Bool => {
                            self.set(flag, "true")?;
                            continue;
                        }
                        None if !rest.is_empty() => rest,
                        None => line.next().ok_or(FlagError::NoValueForShort(letter))?,
                    };
                    self.set(flag, value)?;
                    break;
                }
            } else {
                arguments.push(word.clone());
            }
        }
        Ok(arguments)
    }

    /// Sets a flag.
    ///
    /// # Errors
    /// pflag's message for an invalid value.
    pub fn set(&mut self, flag: &'static Flag, value: &str) -> Result<(), FlagError> {
        // A flag that counts bytes also accepts a size such as `8GiB`, which is converted to a plain number
        // first.
        let bytes = crate::size::of_flag(flag.name, value).map(|bytes| bytes.to_string());
        let value = bytes.as_deref().unwrap_or(value);
        let invalid = |why| {
            let value = crate::quote(value.as_bytes());
            let short = flag.short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
            FlagError::InvalidValue { value, flag: format!("{short}--{}", flag.name), why }
        };
        flag.kind.check(value).map_err(invalid)?;
        self.written.push((flag.name, value.to_owned()));
        let value = match flag.kind {
            // Normalize the list, so that the values of a repeated flag can be appended to it.
            Kind::Words => crate::csv::line(&crate::csv::fields(value).map_err(invalid)?),
            _ => value.to_owned(),
        };
        match self.given.get_mut(flag.name) {
            Some(list) if flag.kind == Kind::Words && !list.is_empty() => {
                list.push(',');
                list.push_str(&value);
            }
            _ => {
                self.given.insert(flag.name, value);
            }
        }
        Ok(())
    }

    /// True if the flag was given, even if its value equals the default.
    pub fn is_given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// The value as text; empty for an unknown flag.
    pub fn text(&self, name: &str) -> &str {
        let default = || self.find(name).map_or("", |flag| flag.default);
        self.given.get(name).map_or_else(default, String::as_str)
    }

    /// The values of a flag that can be repeated, one for each time that the flag was given.
    pub fn each(&self, name: &str) -> Vec<&str> {
        self.written.iter().filter(|(flag, _)| *flag == name).map(|(_, value)| value.as_str()).collect()
    }

    /// The value of a boolean flag.
    pub fn is_set(&self, name: &str) -> bool {
        boolean(self.text(name)).unwrap_or(false)
    }

    /// The value of a flag for a non-negative integer.
    pub fn uint(&self, name: &str) -> u64 {
        crate::uint(self.text(name), 0).unwrap_or(0)
    }

    /// The value of a flag for an integer.
    pub fn int(&self, name: &str) -> i64 {
        crate::int(self.text(name), 0).unwrap_or(0)
    }

    /// The value of a flag for a duration; zero if it is negative.
    pub fn duration(&self, name: &str) -> Duration {
        let nanos = crate::duration::parse(self.text(name)).unwrap_or(0);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
    }

    /// The value of a flag for words.
    pub fn words(&self, name: &str) -> Vec<String> {
        match self.text(name) {
            "" => Vec::new(),
            // The list was validated in `set`, so parsing cannot fail.
            text => {
                let words = crate::csv::fields(text).unwrap_or_default();
                words.iter().map(|word| word.trim().to_owned()).collect()
            }
        }
    }
}

/// The lines of the help, sorted by name. `help` is the description of `--help`; None leaves it out.
pub fn usages(flags: &[&Flag], help: Option<&str>) -> String {
    let mut rows: Vec<(&str, String, String)> = Vec::new();
    for flag in flags.iter().filter(|flag| !flag.is_hidden) {
        let short = flag.short.map_or("    ".to_owned(), |letter| format!("-{letter}, "));
        let kind = flag.kind.name();
        let space = if kind.is_empty() { "" } else { " " };
        rows.push((flag.name, format!("  {short}--{}{space}{kind}", flag.name), description(flag)));
    }
    if let Some(help) = help {
        rows.push(("help", "  -h, --help".to_owned(), help.to_owned()));
    }
    rows.sort();
    let width = rows.iter().map(|(_, left, _)| left.len()).max().unwrap_or(0);
    rows.iter().map(|(_, left, right)| format!("{left:<width$}   {right}\n")).collect()
}

/// The description of a flag in the help, with its default unless that is a zero value.
fn description(flag: &Flag) -> String {
    match (flag.kind, flag.default) {
        (_, "" | "false" | "0s") | (Kind::Int | Kind::Uint | Kind::Uint32, "0") => flag.help.to_owned(),
        (Kind::Text, default) => format!("{} (default {default:?})", flag.help),
        (Kind::Words, default) => format!("{} (default [{default}])", flag.help),
        (_, default) => format!("{} (default {default})", flag.help),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    static FLAGS: [Flag; 5] = [
        flag("write-out", Kind::Text, "simple", "").with_letter('w'),
        switch("prefix", ""),
        switch("interactive", "").with_letter('i'),
        flag("endpoints", Kind::Words, "x", ""),
        flag("limit", Kind::Int, "7", ""),
    ];

    fn parse(line: &str) -> Result<(Vec<String>, Flags), String> {
        let line: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let mut flags = Flags::new(FLAGS.iter().collect());
        flags.parse(&line).map(|arguments| (arguments, flags)).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_parse_in_any_position_and_spelling() {
        for line in
            ["a -w json b", "-wjson a b", "a b -w=json", "a --write-out json b", "--write-out=json a b"]
        {
            let (arguments, flags) = parse(line).unwrap();
            assert_eq!(arguments, ["a", "b"], "{line}");
            assert_eq!(flags.text("write-out"), "json", "{line}");
            assert_eq!(flags.int("limit"), 7);
        }
        let (arguments, flags) = parse("--prefix a -iw json -- --limit -x").unwrap();
        assert_eq!(arguments, ["a", "--limit", "-x"]);
        assert!(flags.is_set("prefix") && flags.is_set("interactive") && !flags.is_given("limit"));
        assert!(!parse("--prefix=false").unwrap().1.is_set("prefix"));
    }

    #[test]
    fn list_flags_accept_quotes_and_repetition() {
        for line in ["--endpoints=a,b", r#"--endpoints="a","b""#, r#"--endpoints "a" --endpoints b"#] {
            assert_eq!(parse(line).unwrap().1.words("endpoints"), ["a", "b"], "{line}");
        }
        assert_eq!(parse("a").unwrap().1.words("endpoints"), ["x"]);
        assert!(parse(r#"--endpoints=a"b"#).unwrap_err().contains("bare"));
    }

    #[test]
    fn invalid_flags_return_pflags_errors() {
        for (line, message) in [
            ("--nope", "unknown flag: --nope"),
            ("-x", "unknown shorthand flag: 'x' in -x"),
            ("a -w", "flag needs an argument: 'w' in -w"),
            ("a --limit", "flag needs an argument: --limit"),
            (
                "--limit=x",
                "invalid argument \"x\" for \"--limit\" flag: strconv.ParseInt: parsing \"x\": invalid syntax",
            ),
            (
                "-i=x",
                "invalid argument \"x\" for \"-i, --interactive\" flag: strconv.ParseBool: parsing \"x\": \
                 invalid syntax",
            ),
            ("---x", "bad flag syntax: ---x"),
        ] {
            assert_eq!(parse(line).unwrap_err(), message);
        }
    }
}
