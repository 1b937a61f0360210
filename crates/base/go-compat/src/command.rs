//! Commands with subcommands, selected and described as the library cobra does it, which etcd's programs use.

use crate::flags::{Flag, HELP, usages};

/// A command, or a family of commands. A *family* only groups subcommands. `R` is the type of the function
/// that runs a command.
pub struct Command<R: 'static> {
    /// The usage line without the parent commands. Its first word is the name.
    pub usage: &'static str,
    /// A description in one line.
    pub short: &'static str,
    /// A longer description; may be empty.
    pub long: &'static str,
    /// Example command lines.
    pub example: &'static str,
    /// The heading under which the parent's help lists this command.
    pub group: &'static str,
    /// The headings for the subcommands, in order. A command with headings leaves its flags out of the help.
    pub groups: &'static [&'static str],
    /// The flags of this command alone.
    pub flags: &'static [Flag],
    /// The flags that subcommands inherit.
    pub shared: &'static [Flag],
    /// The subcommands.
    pub below: &'static [Command<R>],
    /// The function that runs the command; `None` for a family, which only groups subcommands.
    pub run: Option<R>,
}

impl<R> Command<R> {
    /// A command with all fields empty, for use with `..Command::NONE`.
    pub const NONE: Command<R> = Command {
        usage: "",
        short: "",
        long: "",
        example: "",
        group: "",
        groups: &[],
        flags: &[],
        shared: &[],
        below: &[],
        run: None,
    };

    /// A command without subcommands, flags or a long description.
    pub const fn leaf(usage: &'static str, short: &'static str, run: R) -> Command<R>
    where
        R: Copy,
    {
        Command { usage, short, run: Some(run), ..Self::NONE }
    }

    /// The first word of the usage line.
    pub fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    /// The subcommand that is named `word`, or else the only subcommand whose name begins with `word`.
    fn next(&self, word: &str) -> Option<&'static Command<R>> {
        let exact = self.below.iter().find(|command| command.name() == word);
        exact.or_else(|| {
            let mut like = self.below.iter().filter(|command| command.name().starts_with(word));
            like.next().filter(|_| like.next().is_none())
        })
    }

    /// The subcommands whose names resemble `word`, as suggestions for an unknown name.
    pub fn like(&self, word: &str) -> Vec<&'static str> {
        let lower = word.to_lowercase();
        let is_like = |name: &&str| strsim::levenshtein(&lower, name) <= 2 || name.starts_with(&lower);
        self.below.iter().map(Command::name).filter(is_like).collect()
    }
}

/// Finds the subcommand that a command line names. Returns its *path*, which is the commands from `root` down
/// to that subcommand, and the line without their names.
pub fn find<R>(root: &'static Command<R>, line: &[String]) -> (Vec<&'static Command<R>>, Vec<String>) {
    let mut path = vec![root];
    let mut line = line.to_vec();
    while let Some(last) = path.last() {
        let Some(at) = arguments(&path, &line).first().copied() else { break };
        let Some(next) = last.next(&line[at]) else { break };
        line.remove(at);
        path.push(next);
    }
    (path, line)
}

/// The positions of the words that are neither flags nor their values.
pub fn arguments<R>(path: &[&'static Command<R>], line: &[String]) -> Vec<usize> {
    let flags = known(path);
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(word) = line.get(at) {
        // As in cobra, every flag but a boolean one takes the next word as its value, even an unknown flag.
        let consumes_next_word = |flag: Option<&&Flag>| flag.is_none_or(|flag| !flag.is_switch());
        if word == "--" {
            break;
        } else if let Some(name) = word.strip_prefix("--") {
            if !name.contains('=') && consumes_next_word(flags.iter().find(|flag| flag.name == name)) {
                at += 1;
            }
        } else if word.len() == 2 && word.starts_with('-') {
            let letter = word.chars().nth(1);
            if consumes_next_word(flags.iter().find(|flag| flag.short == letter)) {
                at += 1;
            }
        } else if !word.is_empty() && !word.starts_with('-') {
            found.push(at);
        }
        at += 1;
    }
    found
}

/// All flags that the last command in a path accepts: its own, the inherited ones and `--help`.
pub fn known<R>(path: &[&'static Command<R>]) -> Vec<&'static Flag> {
    let own = path.last().into_iter().flat_map(|command| command.flags);
    let shared = path.iter().rev().flat_map(|command| command.shared);
    own.chain(shared).chain([&HELP]).collect()
}

/// A suggestion for an unknown flag of the last command in a path.
pub fn nearest_flag<R>(path: &[&'static Command<R>], unknown: &str) -> Option<&'static str> {
    let distance = |flag: &Flag| strsim::levenshtein(unknown, flag.name);
    let flags = known(path).into_iter().filter(|flag| !flag.is_hidden);
    let close = flags.filter(|flag| flag.name.starts_with(unknown) || distance(flag) <= 2);
    close.min_by_key(|flag| distance(flag)).map(|flag| flag.name)
}

/// The description and the usage of the last command in a path.
pub fn help<R>(path: &[&'static Command<R>]) -> String {
    let about = path.last().map_or("", |last| if last.long.is_empty() { last.short } else { last.long });
    format!("{}\n\n{}", about.trim_end(), usage(path))
}

/// The usage of the last command in a path.
pub fn usage<R>(path: &[&'static Command<R>]) -> String {
    let Some((last, ancestors)) = path.split_last() else { return String::new() };
    let names = path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ");
    let mut text = "Usage:".to_owned();
    if last.run.is_some() {
        let ancestors: String = ancestors.iter().map(|command| command.name().to_owned() + " ").collect();
        // cobra prints the usage of its command `completion` without `[flags]`.
        let flags = if last.name() == "completion" { "" } else { " [flags]" };
        text += &format!("\n  {ancestors}{}{flags}", last.usage);
    }
    if !last.below.is_empty() {
        text += &format!("\n  {names} [command]");
    }
    if !last.example.is_empty() {
        text += &format!("\n\nExamples:\n{}", last.example);
    }
    let mut below: Vec<&Command<R>> = last.below.iter().collect();
    below.sort_by_key(|command| command.name());
    let lines = |group: &str| -> String {
        let here = below.iter().filter(|command| command.group == group);
        here.map(|command| format!("\n  {:<11} {}", command.name(), command.short)).collect()
    };
    if last.groups.is_empty() {
        if !below.is_empty() {
            text += &format!("\n\nAvailable Commands:{}", lines(""));
        }
        let own: Vec<&Flag> = last.flags.iter().chain(last.shared).collect();
        let help = format!("help for {}", last.name());
        text += &format!("\n\nFlags:\n{}", usages(&own, Some(&help)).trim_end());
        // The flags of an ancestor with headings are left out here, as they are in its own help.
        let ancestors = ancestors.iter().filter(|command| command.groups.is_empty());
        let inherited: Vec<&Flag> = ancestors.flat_map(|command| command.shared).collect();
        if !inherited.is_empty() {
            text += &format!("\n\nGlobal Flags:\n{}", usages(&inherited, None).trim_end());
        }
    } else {
        last.groups.iter().for_each(|group| text += &format!("\n\n{group}{}", lines(group)));
    }
    if !below.is_empty() {
        text += &format!("\n\nUse \"{names} [command] --help\" for more information about a command.");
    }
    text + "\n"
}
