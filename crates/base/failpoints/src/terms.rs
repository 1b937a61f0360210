//! Parses and evaluates the setting of a failpoint, in gofail's syntax. A setting is a list of *terms*,
//! separated by `->`. Each term is an action with optional conditions.
//!
//! ```text
//! panic                        each time
//! 3*sleep(100)->return("x")    three times 100 ms, then an error
//! 50%sleep("1.5s")->off        1.5 s with a chance of 50%, else nothing
//! ```

use std::time::Duration;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    Off,
    Print,
    Sleep(Duration),
    Return(String),
    Panic(Option<String>),
}

/// A condition for a term.
#[derive(Debug)]
enum Condition {
    TimesLeft(u64),
    Percent(f64),
}

impl Condition {
    fn holds(&mut self) -> bool {
        match self {
            Self::TimesLeft(times) => {
                let is_left = *times > 0;
                *times = times.saturating_sub(1);
                is_left
            }
            Self::Percent(percent) => {
                let random = getrandom::u32().expect("the system has random numbers");
                f64::from(random % 10_000) / 100.0 < *percent
            }
        }
    }
}

/// The terms of a failpoint. The first one whose conditions hold is run.
#[derive(Debug)]
pub(crate) struct Terms {
    text: String,
    terms: Vec<(Vec<Condition>, Action)>,
    count: u64,
}

impl Terms {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut terms = Vec::new();
        let mut rest = text;
        loop {
            let (conditions, after) = conditions(rest)?;
            let end = after.find(|letter: char| !letter.is_ascii_alphabetic()).unwrap_or(after.len());
            let (word, after) = after.split_at(end);
            let (value, after) = value(after)?;
            terms.push((conditions, action(word, value)?));
            if after.is_empty() {
                return Some(Self { text: text.to_owned(), terms, count: 0 });
            }
            rest = after.strip_prefix("->")?;
        }
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// The number of hits so far for which a term was chosen.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Evaluates the terms for one hit of the failpoint, and returns the action to run.
    pub(crate) fn next(&mut self) -> Option<Action> {
        let chosen =
            self.terms.iter_mut().position(|(conditions, _)| conditions.iter_mut().all(Condition::holds));
        let action = chosen.map(|at| self.terms[at].1.clone());
        self.count += u64::from(action.is_some());
        action
    }
}

/// Parses any number of conditions, such as `3*` or `2.5%`.
fn conditions(mut text: &str) -> Option<(Vec<Condition>, &str)> {
    let mut conditions = Vec::new();
    while text.starts_with(|letter: char| letter.is_ascii_digit()) {
        let end = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let (number, after) = text.split_at(end);
        if let Some(after) = after.strip_prefix('%') {
            conditions.push(Condition::Percent(number.parse().ok()?));
            text = after;
        } else {
            conditions.push(Condition::TimesLeft(number.parse().ok()?));
            text = after.strip_prefix('*')?;
        }
    }
    Some((conditions, text))
}

/// Parses an action's optional argument in parentheses. Returns the argument as `(text, is_quoted)`, and the
/// rest of the text. Returns `None` if the parenthesis is not closed.
fn value(text: &str) -> Option<(Option<(&str, bool)>, &str)> {
    let Some(inner) = text.strip_prefix('(') else { return Some((None, text)) };
    if let Some(quoted) = inner.strip_prefix('"') {
        let (value, after) = quoted.split_once("\")")?;
        return Some((Some((value, true)), after));
    }
    let (value, after) = inner.split_once(')')?;
    Some((Some((value, false)).filter(|(value, _)| !value.is_empty()), after))
}

fn action(word: &str, value: Option<(&str, bool)>) -> Option<Action> {
    let text = value.map(|(text, _)| text.to_owned());
    Some(match word {
        "off" => Action::Off,
        "print" => Action::Print,
        "panic" => Action::Panic(text),
        "return" => Action::Return(text.unwrap_or_default()),
        "sleep" => Action::Sleep(match value? {
            (text, true) => Duration::from_nanos(u64::try_from(go_compat::duration::parse(text).ok()?).ok()?),
            (millis, false) => Duration::from_millis(millis.parse().ok()?),
        }),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_read_as_gofail_reads_them() {
        let first = |text| Terms::parse(text).and_then(|mut terms| terms.next());
        let seconds = |seconds| Some(Action::Sleep(Duration::from_secs_f64(seconds)));
        assert_eq!(first("panic"), Some(Action::Panic(None)));
        assert_eq!(first("panic()"), Some(Action::Panic(None)));
        assert_eq!(
            first("panic(\"no (more) of it\")"),
            Some(Action::Panic(Some("no (more) of it".to_owned())))
        );
        assert_eq!(first("sleep(100)"), seconds(0.1));
        assert_eq!(first("sleep(\"1h1m1.5s\")"), seconds(3661.5));
        assert_eq!(first("0*panic->100%sleep(\"200ms\")"), seconds(0.2));
        assert_eq!(first("0%panic->print"), Some(Action::Print));
        for wrong in
            ["", "3*", "3", "sleep", "sleep(\"5\")", "sleep(x)", "panic->", "panic,off", "break", "%panic"]
        {
            assert!(Terms::parse(wrong).is_none(), "{wrong:?}");
        }
    }
}
