//! The allowed differences of `differences.txt`, and the comparison that applies them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::fields::Fields;
use crate::pair;

/// One rule per line: its kind, the path of the value, further arguments of some kinds, and the reason.
const LIST: &str = include_str!("differences.txt");

/// Further rules if both systems are clusters.
const LIST_OF_CLUSTERS: &str = include_str!("differences-cluster.txt");

/// Further rules if the reference is etcd 3.5.
const LIST_OF_3_5: &str = include_str!("differences-3.5.txt");

/// Stands for a value that an answer does not have.
const ABSENT: &str = "(absent)";

/// The rules, and how often each was used.
pub(crate) struct Rules(Vec<Rule>);

struct Rule {
    /// Its file and line.
    at: String,
    text: &'static str,
    place: &'static str,
    allows: Allows,
    used: AtomicUsize,
}

enum Allows {
    /// Any values: two runs of one system differ, too.
    Anything,
    /// Numbers that differ a little, since they depend on time.
    Near(i64),
    /// The same values in any order.
    Order,
    /// Exactly these two values: a later version of etcd answers so, or Cairn differs on purpose.
    Change { etcd: &'static str, cairn: &'static str },
}

/// A value that differs.
#[derive(Clone, Debug)]
pub(crate) struct Difference {
    pub(crate) place: String,
    pub(crate) etcd: String,
    pub(crate) cairn: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n      etcd:  {}\n      cairn: {}", self.place, self.etcd, self.cairn)
    }
}

impl Rules {
    /// Parses the lists. They are compiled in, so an invalid rule is a panic.
    pub(crate) fn read() -> Self {
        let mut lists = vec![("differences.txt", LIST)];
        if pair::members() > 1 {
            lists.push(("differences-cluster.txt", LIST_OF_CLUSTERS));
        }
        if pair::reference_is_3_5() {
            lists.push(("differences-3.5.txt", LIST_OF_3_5));
        }
        let lines = lists.into_iter().flat_map(|(file, list)| {
            list.lines().enumerate().map(move |(at, line)| (format!("{file}:{}", at + 1), line))
        });
        let rules = lines.filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
        Self(rules.map(|(at, line)| Rule::read(at, line)).collect())
    }

    /// The differences between two answers that no rule allows.
    pub(crate) fn compare(&self, etcd: &Fields, cairn: &Fields) -> Vec<Difference> {
        let refused = |fields: &Fields| fields.iter().any(|(place, _)| is_error(place));
        let etcd = &self.sorted(etcd);
        let cairn = &self.sorted(cairn);
        // If only one system returns an error, that is the only difference.
        let only_one = refused(etcd) != refused(cairn);
        let mut both: BTreeMap<&str, [&str; 2]> = BTreeMap::new();
        for (side, fields) in [etcd, cairn].into_iter().enumerate() {
            for (place, value) in fields.iter().filter(|(place, _)| !only_one || is_error(place)) {
                both.entry(place).or_insert([ABSENT; 2])[side] = value;
            }
        }
        both.into_iter()
            .filter(|(place, [etcd, cairn])| etcd != cairn && !self.allow(place, etcd, cairn))
            .map(|(place, [etcd, cairn])| Difference {
                place: place.to_owned(),
                etcd: etcd.to_owned(),
                cairn: cairn.to_owned(),
            })
            .collect()
    }

    /// Sorts the fields of lists without a defined order by names and values, and removes the indexes, since
    /// items may have different fields.
    fn sorted(&self, fields: &Fields) -> Fields {
        let mut fields = fields.clone();
        for rule in self.0.iter().filter(|rule| matches!(rule.allows, Allows::Order)) {
            let (inside, outside): (Fields, Fields) =
                fields.into_iter().partition(|(place, _)| matches(rule.place, place));
            fields = outside;
            rule.used.fetch_add(usize::from(inside.len() > 1), Ordering::Relaxed);
            let without_numbers = |place: &str| place.replace(|c: char| c.is_ascii_digit(), "");
            let mut named: Fields =
                inside.into_iter().map(|(place, value)| (without_numbers(&place), value)).collect();
            named.sort_unstable();
            let mut last = (String::new(), 0);
            for (place, value) in named {
                last = if last.0 == place { (place, last.1 + 1) } else { (place, 0) };
                fields.push((format!("{}, {}", last.0, last.1), value));
            }
        }
        fields
    }

    fn allow(&self, place: &str, etcd: &str, cairn: &str) -> bool {
        let rule = self.0.iter().find(|rule| matches(rule.place, place) && rule.allows.pair(etcd, cairn));
        if let Some(rule) = rule {
            rule.used.fetch_add(1, Ordering::Relaxed);
        }
        rule.is_some()
    }

    /// The rules that were never used.
    pub(crate) fn unused(&self) -> Vec<String> {
        // Numbers that depend on time may happen to be equal.
        let steady = self.0.iter().filter(|rule| !matches!(rule.allows, Allows::Near(_)));
        let unused = steady.filter(|rule| rule.used.load(Ordering::Relaxed) == 0);
        unused.map(|rule| format!("{}: {}", rule.at, rule.text)).collect()
    }
}

impl Rule {
    fn read(at: String, text: &'static str) -> Self {
        Self::parse(&at, text).unwrap_or_else(|| panic!("{at}: not a rule: {text}"))
    }

    fn parse(at: &str, text: &'static str) -> Option<Self> {
        let mut columns = text.split(" | ").map(str::trim).filter(|column| !column.is_empty());
        let kind = columns.next()?;
        let place = columns.next()?;
        let allows = match kind.split_once(' ') {
            None if kind == "varies" => Allows::Anything,
            None if kind == "order" => Allows::Order,
            None if kind == "later" || kind == "other" => {
                let (etcd, cairn) = columns.next()?.split_once(" => ")?;
                Allows::Change { etcd, cairn }
            }
            Some(("near", by)) => Allows::Near(by.parse().ok()?),
            _ => return None,
        };
        let _reason = columns.next()?;
        Some(Self { at: at.to_owned(), text, place, allows, used: AtomicUsize::new(0) })
    }
}

impl Allows {
    fn pair(&self, etcd: &str, cairn: &str) -> bool {
        match self {
            // Values that differ after sorting are not allowed.
            Allows::Order => false,
            Allows::Anything => etcd != ABSENT && cairn != ABSENT,
            Allows::Near(by) => match (etcd.parse::<i64>(), cairn.parse::<i64>()) {
                (Ok(etcd), Ok(cairn)) => (etcd - cairn).abs() <= *by,
                _ => false,
            },
            Allows::Change { etcd: was, cairn: is } => matches(was, etcd) && matches(is, cairn),
        }
    }
}

fn is_error(place: &str) -> bool {
    place.ends_with("error.code") || place.ends_with("error.message")
}

/// True if a text matches a pattern, in which `*` matches anything.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else { return pattern == text };
    let Some(rest) = text.strip_prefix(head) else { return false };
    (0..=rest.len()).any(|at| rest.get(at..).is_some_and(|rest| matches(tail, rest)))
}
