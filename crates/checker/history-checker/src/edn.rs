//! Parses and writes EDN, Clojure's data notation, in which Jepsen's histories are written.

use std::fmt;

/// The limit on the nesting of values. Deeper values are rejected, so that a damaged file cannot overflow the
/// stack.
const MAX_DEPTH: usize = 64;

/// An EDN value, which borrows from the parsed text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Value<'a> {
    Nil,
    Int(i64),
    Keyword(&'a str),
    /// A string, with its escape sequences not yet decoded.
    Text(&'a str),
    /// A vector or a list.
    List(Vec<Value<'a>>),
    /// The alternating keys and values of a map or a record.
    Map(Vec<Value<'a>>),
    /// The source text of a value that no check uses, such as a symbol, a fraction or a set.
    Other(&'a str),
}

impl<'a> Value<'a> {
    /// Parses a line that has exactly one value.
    pub(crate) fn parse(line: &'a str) -> Option<Self> {
        let mut parser = Parser { line, at: 0 };
        parser.value(0).filter(|_| parser.peek().is_none())
    }

    /// Moves the value of the keyword `key` out of a map. Returns nil if the key is missing.
    pub(crate) fn take(&mut self, key: &str) -> Self {
        let Self::Map(items) = self else { return Self::Nil };
        let pair = items.as_chunks_mut::<2>().0.iter_mut().find(|[name, _]| name.keyword() == Some(key));
        pair.map_or(Self::Nil, |[_, value]| std::mem::replace(value, Self::Nil))
    }

    /// Whether this value can be a key or a stored value in a history.
    pub(crate) fn is_scalar(&self) -> bool {
        matches!(self, Self::Nil | Self::Int(_) | Self::Keyword(_) | Self::Text(_))
    }

    pub(crate) fn int(&self) -> Option<i64> {
        if let Self::Int(number) = self { Some(*number) } else { None }
    }

    pub(crate) fn unsigned(&self) -> Option<u64> {
        self.int()?.try_into().ok()
    }

    pub(crate) fn keyword(&self) -> Option<&'a str> {
        if let Self::Keyword(name) = self { Some(name) } else { None }
    }

    /// The items of a vector. As in Clojure, nil has none.
    pub(crate) fn list(&self) -> Option<&[Self]> {
        match self {
            Self::List(items) => Some(items),
            Self::Nil => Some(&[]),
            _ => None,
        }
    }

    pub(crate) fn ints(&self) -> Option<Vec<i64>> {
        self.list()?.iter().map(Self::int).collect()
    }

    /// A vector of exactly `N` integers.
    pub(crate) fn tuple<const N: usize>(&self) -> Option<[i64; N]> {
        self.ints()?.try_into().ok()
    }

    /// The contents of a string, with its escape sequences decoded.
    pub(crate) fn text(&self) -> Option<String> {
        let Self::Text(text) = self else { return None };
        let parts = text.split("\\\\").map(|part| part.replace("\\n", "\n").replace("\\\"", "\""));
        Some(parts.collect::<Vec<_>>().join("\\"))
    }
}

/// Formats a value for human readers. The middle of a long vector is left out.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Int(number) => write!(f, "{number}"),
            Self::Keyword(name) => write!(f, ":{name}"),
            Self::Text(text) => write!(f, "\"{text}\""),
            Self::Other(text) => f.write_str(text),
            Self::Map(_) => f.write_str("{…}"),
            Self::List(items) => match &items[..] {
                [first, .., before, last] if items.len() > 6 => write!(f, "[{first} … {before} {last}]"),
                _ => f.write_str(&vector(items)),
            },
        }
    }
}

/// Formats the items as an EDN vector.
pub fn vector(items: impl IntoIterator<Item = impl fmt::Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("[{}]", items.join(" "))
}

/// Formats text as a quoted EDN string.
pub fn string(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Formats a number, or `nil` for `None`.
pub fn optional(number: Option<i64>) -> String {
    number.map_or_else(|| "nil".to_owned(), |number| number.to_string())
}

/// Passes each top-level value of a file to `visit`, with the number of the line on which it starts. If one
/// vector or list encloses the whole file, its items are visited instead.
pub(crate) fn read<'a>(
    text: &'a str,
    mut visit: impl FnMut(usize, Value<'a>) -> Result<(), String>,
) -> Result<(), String> {
    let mut parser = Parser { line: text, at: 0 };
    // This is the closing bracket that is still expected, if a vector or list encloses the file.
    let mut close = parser.peek().filter(|first| b"[(".contains(first)).map(closing);
    parser.at += usize::from(close.is_some());
    let mut line = 1;
    let mut counted_up_to = 0;
    while let Some(next) = parser.peek() {
        if close.take_if(|close| *close == next).is_some() {
            parser.at += 1;
            continue;
        }
        line += text.as_bytes()[counted_up_to..parser.at].iter().filter(|byte| **byte == b'\n').count();
        counted_up_to = parser.at;
        let value = parser.value(0).ok_or_else(|| "this is not EDN, or it is incomplete".to_owned());
        value.and_then(|value| visit(line, value)).map_err(|why| format!("line {line}: {why}"))?;
    }
    close.map_or(Ok(()), |_| Err("the file ends too early".to_owned()))
}

fn closing(bracket: u8) -> u8 {
    match bracket {
        b'[' => b']',
        b'(' => b')',
        _ => b'}',
    }
}

/// A cursor at the byte offset `at` in `line`, which is one line or a whole file.
struct Parser<'a> {
    line: &'a str,
    at: usize,
}

impl<'a> Parser<'a> {
    fn byte(&self) -> Option<u8> {
        self.line.as_bytes().get(self.at).copied()
    }

    /// The next byte that is neither blank nor in a comment.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match self.byte()? {
                b' ' | b',' | b'\t' | b'\r' | b'\n' => self.at += 1,
                b';' => self.skip_to(|byte| byte == b'\n' || byte == b'\r'),
                byte => return Some(byte),
            }
        }
    }

    fn skip_to(&mut self, is_end: impl Fn(u8) -> bool) {
        while self.byte().is_some_and(|byte| !is_end(byte)) {
            self.at += 1;
        }
    }

    fn items(&mut self, close: u8, depth: usize) -> Option<Vec<Value<'a>>> {
        let mut items = Vec::new();
        while self.peek()? != close {
            items.push(self.value(depth + 1)?);
        }
        self.at += 1;
        Some(items)
    }

    fn value(&mut self, depth: usize) -> Option<Value<'a>> {
        let first = self.peek().filter(|_| depth < MAX_DEPTH)?;
        let start = self.at;
        self.at += 1;
        match first {
            b']' | b')' | b'}' => None,
            b'[' | b'(' => self.items(closing(first), depth).map(Value::List),
            b'{' => self.items(b'}', depth).filter(|items| items.len().is_multiple_of(2)).map(Value::Map),
            b'"' => {
                while self.byte()? != b'"' {
                    self.at += if self.byte()? == b'\\' { 2 } else { 1 };
                }
                self.at += 1;
                self.line.get(start + 1..self.at - 1).map(Value::Text)
            }
            _ => {
                // A backslash begins a character literal such as `\]`. Its next byte is skipped, so that a
                // bracket there does not end the word.
                self.at += usize::from(first == b'\\');
                self.skip_to(|byte| {
                    matches!(byte, 0..=b' ' | b',' | b';' | b'"' | b'[' | b']' | b'(' | b')' | b'{' | b'}')
                });
                match self.line.get(start..self.at)? {
                    "nil" => Some(Value::Nil),
                    word if first == b':' => Some(Value::Keyword(&word[1..])),
                    // The discard prefix `#_` is not supported.
                    word if word.starts_with("#_") => None,
                    // `#` begins a set or a tag, which a further value follows. The exceptions are `##Inf`
                    // and `#'name`, which are complete values.
                    tag if first == b'#' && !tag[1..].starts_with(['#', '\'']) => {
                        if tag == "#" && self.byte() == Some(b'{') {
                            self.at += 1;
                            self.items(b'}', depth)?;
                        } else if let record @ Value::Map(_) = self.value(depth + 1)? {
                            // A tagged map is a record, whose tag is dropped.
                            return Some(record);
                        }
                        self.line.get(start..self.at).map(Value::Other)
                    }
                    word => Some(
                        // The suffix `N` marks a big integer.
                        word.strip_suffix('N').unwrap_or(word).parse().map_or(Value::Other(word), Value::Int),
                    ),
                }
            }
        }
    }
}
