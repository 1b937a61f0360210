//! A YAML document as a tree with line numbers.
//!
//! The parser is a port of libyaml, as is etcd's. It rejects a few forms that etcd's parser accepts, such as
//! `{a:, b:}`, and the error names the line. The tree is interpreted as in etcd: only the first document
//! counts, the later of two equal keys counts, and a merge key (`<<: *name`) inserts the keys of its mapping
//! at its position.
//!
//! The parsers of YAML 1.2 (`granit-parser`, `saphyr-parser`, `yaml-rust2`) accept `{a:, b:}`. But they
//! reject other forms that etcd reads, such as `name: "a"# comment`, or a list in brackets that is indented
//! with tabs.
//!
//! The tree is built here because no library fits: those for serde lose the line numbers, and others follow
//! YAML 1.2, where `yes` is a string and `010` is ten.

use std::collections::HashMap;
use std::io::Cursor;
use std::rc::Rc;

use libyaml_safer::{EventData, Parser, ScalarStyle, SequenceStyle};

/// The deepest nesting that is accepted. A valid configuration needs only four levels.
const MAX_DEPTH: usize = 64;

/// The prefix of YAML's standard tags, which `!!` abbreviates.
const TAG: &str = "tag:yaml.org,2002:";

/// Replaces a `!` that would make the parser panic: see [`hide_tags_before_commas`]. Unicode reserves this
/// character for internal use.
const HIDDEN_TAG: &str = "\u{fdd0}";

/// A value in the file.
#[derive(Debug)]
pub(super) struct Node {
    /// The line where it begins, counted from 1.
    pub line: u64,
    /// The value itself.
    pub data: Data,
}

#[derive(Debug, PartialEq)]
pub(super) enum Data {
    /// Nothing, `~` or `null`.
    Null,
    /// Any other scalar, as text. The type of the setting that reads it decides whether it is a number.
    Scalar(String),
    List(Vec<Rc<Node>>),
    Map(Vec<Entry>),
}

/// A key with its value.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The key in lower case: keys are case-insensitive.
    pub key: String,
    /// The key as written.
    pub name: String,
    /// The line of the key.
    pub line: u64,
    pub value: Rc<Node>,
    /// The earlier line on which the same key had another value, if there is one.
    pub replaced: Option<u64>,
    /// Whether a merge key has inserted this entry.
    is_merged: bool,
}

/// Line numbers do not count for equality.
impl PartialEq for Node {
    fn eq(&self, other: &Node) -> bool {
        self.data == other.data
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.key == other.key && self.value == other.value
    }
}

/// A line, and what is wrong there.
pub(super) type Fault = (u64, String);

/// The documents of a file, each with its root.
pub(super) struct Documents<'a> {
    parser: Parser<Cursor<String>>,
    /// The anchors of the current document.
    anchors: HashMap<String, Rc<Node>>,
    text: &'a str,
    /// The offset of the line break that `new` has added at the end of the input. `None` if the last line is
    /// empty or has only spaces.
    added_break: Option<u64>,
}

impl<'a> Documents<'a> {
    pub(super) fn new(text: &'a str) -> Documents<'a> {
        let mut input = hide_tags_before_commas(text);
        let added_break = (!text.trim_end_matches(' ').ends_with(['\n', '\r'])).then_some(input.len() as u64);
        // libyaml-safer 0.3 panics if the input ends within a block scalar or an escape.
        if !text.ends_with('\n') {
            input.push('\n');
        }
        let mut parser = Parser::new();
        parser.set_input(Cursor::new(input));
        Documents { parser, anchors: HashMap::new(), text, added_break }
    }

    /// Parses the next document; None at the end of the file.
    ///
    /// # Errors
    /// The first line that is not valid YAML, and the reason.
    pub(super) fn next(&mut self) -> Result<Option<Rc<Node>>, Fault> {
        loop {
            match self.event()?.1 {
                EventData::StreamEnd => return Ok(None),
                EventData::DocumentStart { .. } => break,
                _ => {}
            }
        }
        self.anchors.clear();
        let (line, event) = self.event()?;
        self.node(line, event, 0).map(Some)
    }

    /// The parser's next event, with its line.
    fn event(&mut self) -> Result<(u64, EventData), Fault> {
        match self.parser.parse() {
            Ok(mut event) => {
                // Remove the line break that `new` has added. Only a block scalar can have included it.
                if let EventData::Scalar { value, .. } = &mut event.data
                    && self.added_break.is_some_and(|at| event.end_mark.index > at)
                    && value.ends_with('\n')
                {
                    value.pop();
                }
                Ok((event.start_mark.line + 1, event.data))
            }
            Err(error) => {
                let line = error.problem_mark().map_or(1, |mark| mark.line + 1);
                Err((line, format!("invalid YAML: {}{}", error.problem(), self.hint(line))))
            }
        }
    }

    /// A likely cause for a line that does not parse.
    fn hint(&self, line: u64) -> &'static str {
        let index = usize::try_from(line - 1).unwrap_or(usize::MAX);
        let text = self.text.lines().nth(index).unwrap_or_default();
        let indentation = text.len() - text.trim_start().len();
        match text.get(..indentation) {
            Some(blanks) if blanks.contains('\t') => "; indent with spaces, not with tabs",
            _ if self.text.contains('\0') => {
                "; the file has a zero byte, as UTF-16 without a byte-order mark does, so save it as UTF-8"
            }
            _ if text.contains(":,") || text.contains(":}") => "; put a space after the colon of each key",
            _ => "",
        }
    }

    /// Builds the node that begins with `event`.
    fn node(&mut self, line: u64, event: EventData, depth: usize) -> Result<Rc<Node>, Fault> {
        if depth > MAX_DEPTH {
            return Err((line, format!("nested more than {MAX_DEPTH} levels deep")));
        }
        let (anchor, data) = match event {
            EventData::Alias { anchor } => {
                let known = self.anchors.get(&anchor).cloned();
                return known.ok_or_else(|| {
                    (line, format!("the alias *{anchor} is undefined; define the anchor &{anchor} before it"))
                });
            }
            EventData::Scalar { anchor, tag, value, style, .. } => {
                (anchor, scalar(line, value, tag.as_deref(), style == ScalarStyle::Plain)?)
            }
            EventData::SequenceStart { anchor, style, .. } => (anchor, Data::List(self.list(style, depth)?)),
            EventData::MappingStart { anchor, .. } => (anchor, Data::Map(self.map(depth)?)),
            _ => (None, Data::Null),
        };
        let node = Rc::new(Node { line, data });
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn list(&mut self, style: SequenceStyle, depth: usize) -> Result<Vec<Rc<Node>>, Fault> {
        let mut items = Vec::new();
        loop {
            match self.event()? {
                (_, EventData::SequenceEnd) => return Ok(items),
                // etcd reads `!RC4,` in `[a, !RC4, b]` as a tag of `b`, and ignores that tag. So such an item
                // is skipped.
                (_, EventData::Scalar { value, style: ScalarStyle::Plain, .. })
                    if style == SequenceStyle::Flow && value.starts_with(HIDDEN_TAG) => {}
                (line, event) => items.push(self.node(line, event, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Vec<Entry>, Fault> {
        let mut entries = Vec::new();
        loop {
            let (line, event) = self.event()?;
            if event == EventData::MappingEnd {
                return Ok(entries);
            }
            let is_merge =
                matches!(&event, EventData::Scalar { value, style: ScalarStyle::Plain, .. } if value == "<<");
            let key = self.node(line, event, depth + 1)?;
            let (at, event) = self.event()?;
            let value = self.node(at, event, depth + 1)?;
            if is_merge {
                merge(&mut entries, &value)?;
                continue;
            }
            let name = match &key.data {
                Data::Scalar(word) => word.clone(),
                Data::Null => "null".to_owned(),
                _ => return Err((line, "a key must be a string, not a list or a mapping".to_owned())),
            };
            let key = name.to_lowercase();
            insert(&mut entries, Entry { key, name, line, value, replaced: None, is_merged: false });
        }
    }
}

/// Hides each `!` that may begin a tag with a comma right behind it, since libyaml-safer 0.3 panics at such a
/// tag.
fn hide_tags_before_commas(text: &str) -> String {
    let mut hidden = String::with_capacity(text.len());
    for word in text.split_inclusive(char::is_whitespace) {
        // A verbatim tag such as `!<tag:yaml.org,2002:str>` may contain commas.
        let comma = word.rfind(',');
        let after_verbatim = word.rfind(">,");
        for (at, letter) in word.char_indices() {
            let end = if word[at..].starts_with("!<") { after_verbatim } else { comma };
            match letter == '!' && end.is_some_and(|end| at < end) {
                true => hidden.push_str(HIDDEN_TAG),
                false => hidden.push(letter),
            }
        }
    }
    hidden
}

/// The null value, or a scalar.
fn scalar(line: u64, value: String, tag: Option<&str>, is_plain: bool) -> Result<Data, Fault> {
    let tag = tag.map(|tag| tag.strip_prefix(TAG).unwrap_or(tag));
    match tag {
        Some("binary") => {
            Err((line, "!!binary values are not supported; write the value as plain text".to_owned()))
        }
        Some("null") => Ok(Data::Null),
        None if is_plain && matches!(value.as_str(), "" | "~" | "null" | "Null" | "NULL") => Ok(Data::Null),
        _ if is_plain && value.starts_with(HIDDEN_TAG) => {
            Err((line, "a value that begins with ! is a YAML tag; put the value in quotes".to_owned()))
        }
        _ => Ok(Data::Scalar(value.replace(HIDDEN_TAG, "!"))),
    }
}

/// Inserts the keys of a merge key. Its value `from` is one mapping, or a list of mappings in which earlier
/// ones take precedence.
fn merge(entries: &mut Vec<Entry>, from: &Rc<Node>) -> Result<(), Fault> {
    let wrong = |line| (line, "the merge key << requires a mapping or a list of mappings".to_owned());
    let sources = match &from.data {
        Data::Map(_) => std::slice::from_ref(from),
        Data::List(sources) => sources.as_slice(),
        _ => return Err(wrong(from.line)),
    };
    for source in sources.iter().rev() {
        let Data::Map(merged) = &source.data else { return Err(wrong(source.line)) };
        for entry in merged {
            insert(entries, Entry { is_merged: true, ..entry.clone() });
        }
    }
    Ok(())
}

/// Adds a key, or replaces the one with the same name. If the value changes, the old line is remembered for a
/// warning, unless the old entry came from a merge key.
fn insert(entries: &mut Vec<Entry>, mut entry: Entry) {
    match entries.iter_mut().find(|other| other.key == entry.key) {
        Some(other) => {
            let is_clash = !other.is_merged && *other != entry;
            entry.replaced = is_clash.then_some(other.line).or(entry.replaced).or(other.replaced);
            *other = entry;
        }
        None => entries.push(entry),
    }
}
