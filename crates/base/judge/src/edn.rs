//! The part of EDN, the notation of Jepsen's histories, that the recorder writes.

use std::fmt;

/// Deeper values are rejected, so that a damaged file cannot overflow the stack.
const MAX_DEPTH: usize = 16;

/// A value. It borrows from its line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    Nil,
    Int(i64),
    Keyword(&'a str),
    /// A string, with its escapes.
    Text(&'a str),
    /// A vector, or the alternating keys and values of a map.
    List(Vec<Value<'a>>),
}

impl<'a> Value<'a> {
    /// Parses a line that has exactly one value.
    pub(crate) fn parse(line: &'a str) -> Option<Self> {
        let mut parser = Parser { line, at: 0 };
        parser.value(0).filter(|_| parser.peek().is_none())
    }

    /// Removes the value of a key from a map. It is nil if the key is missing.
    pub(crate) fn take(&mut self, key: &str) -> Self {
        let Self::List(items) = self else { return Self::Nil };
        let pair = items.as_chunks_mut::<2>().0.iter_mut().find(|[name, _]| name.keyword() == Some(key));
        pair.map_or(Self::Nil, |[_, value]| std::mem::replace(value, Self::Nil))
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

    pub(crate) fn text(&self) -> Option<String> {
        let Self::Text(text) = self else { return None };
        let parts = text.split("\\\\").map(|part| part.replace("\\n", "\n").replace("\\\"", "\""));
        Some(parts.collect::<Vec<_>>().join("\\"))
    }
}

/// For people: the middle of a long vector is left out.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Int(number) => write!(f, "{number}"),
            Self::Keyword(name) => write!(f, ":{name}"),
            Self::Text(text) => write!(f, "\"{text}\""),
            Self::List(items) => match &items[..] {
                [first, .., before, last] if items.len() > 6 => write!(f, "[{first} … {before} {last}]"),
                _ => f.write_str(&vector(items)),
            },
        }
    }
}

/// Writes a vector.
pub fn vector(items: impl IntoIterator<Item = impl fmt::Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("[{}]", items.join(" "))
}

/// Writes a string.
pub fn string(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Writes a number or nil.
pub fn optional(number: Option<i64>) -> String {
    number.map_or_else(|| "nil".to_owned(), |number| number.to_string())
}

struct Parser<'a> {
    line: &'a str,
    at: usize,
}

impl<'a> Parser<'a> {
    fn byte(&self) -> Option<u8> {
        self.line.as_bytes().get(self.at).copied()
    }

    /// The next byte that is not blank.
    fn peek(&mut self) -> Option<u8> {
        while matches!(self.byte()?, b' ' | b',' | b'\r' | b'\n') {
            self.at += 1;
        }
        self.byte()
    }

    fn value(&mut self, depth: usize) -> Option<Value<'a>> {
        let first = self.peek().filter(|_| depth < MAX_DEPTH)?;
        let start = self.at;
        self.at += 1;
        match first {
            b'[' | b'{' => {
                let close = if first == b'[' { b']' } else { b'}' };
                let mut items = Vec::new();
                while self.peek()? != close {
                    items.push(self.value(depth + 1)?);
                }
                self.at += 1;
                Some(Value::List(items))
            }
            b'"' => {
                while self.byte()? != b'"' {
                    self.at += if self.byte()? == b'\\' { 2 } else { 1 };
                }
                self.at += 1;
                self.line.get(start + 1..self.at - 1).map(Value::Text)
            }
            _ => {
                while !matches!(self.byte(), None | Some(b' ' | b',' | b']' | b'}')) {
                    self.at += 1;
                }
                match self.line.get(start..self.at)? {
                    "nil" => Some(Value::Nil),
                    word if first == b':' => Some(Value::Keyword(&word[1..])),
                    word => word.parse().ok().map(Value::Int),
                }
            }
        }
    }
}
