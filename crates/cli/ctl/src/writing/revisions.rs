//! A set of revisions, written as `5-9,12`.

use std::fmt;
use std::ops::RangeInclusive;

/// Ranges in ascending order, with a gap between any two.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Revisions(Vec<RangeInclusive<i64>>);

impl Revisions {
    /// Parses a set. Returns `None` if the text is malformed, or has a revision outside `bounds`. An empty
    /// text is the empty set.
    pub(crate) fn parse(text: &str, bounds: RangeInclusive<i64>) -> Option<Revisions> {
        let mut all = Revisions::default();
        for part in text.split_terminator(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = first.parse().ok()?;
            let last = last.parse().ok()?;
            all.add(
                (first <= last && bounds.contains(&first) && bounds.contains(&last))
                    .then_some(first..=last)?,
            );
        }
        Some(all)
    }

    pub(crate) fn add(&mut self, range: RangeInclusive<i64>) {
        let (mut first, mut last) = range.into_inner();
        let from = self.0.partition_point(|other| *other.end() < first - 1);
        let until = self.0.partition_point(|other| other.start() - 1 <= last);
        for touched in self.0.drain(from..until) {
            (first, last) = (first.min(*touched.start()), last.max(*touched.end()));
        }
        self.0.insert(from, first..=last);
    }

    /// From the first to the last revision; none for the empty set.
    pub(crate) fn span(&self) -> Option<RangeInclusive<i64>> {
        Some(*self.0.first()?.start()..=*self.0.last()?.end())
    }

    /// The ranges of revisions within `bounds` that are not in the set.
    pub(crate) fn gaps(&self, bounds: RangeInclusive<i64>) -> Vec<RangeInclusive<i64>> {
        let starts = std::iter::once(*bounds.start()).chain(self.0.iter().map(|range| range.end() + 1));
        let ends = self.0.iter().map(|range| range.start() - 1).chain([*bounds.end()]);
        starts.zip(ends).map(|(start, end)| start..=end).filter(|gap| !gap.is_empty()).collect()
    }

    /// Formats the flag `--name` with this set as its value. Returns `None` for the empty set.
    pub(crate) fn flag(&self, name: &str) -> Option<String> {
        (!self.0.is_empty()).then(|| format!("--{name} {self}"))
    }
}

impl fmt::Display for Revisions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|range| match range.clone().into_inner() {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_round_trip_and_gaps_are_their_complement() {
        for bits in 0..256 {
            let mut set = Revisions::default();
            let has = |revision: &i64| bits >> (revision - 1) & 1 == 1;
            [5, 1, 8, 3, 2, 7, 4, 6, 5].into_iter().filter(has).for_each(|one| set.add(one..=one));
            assert_eq!(Revisions::parse(&set.to_string(), 1..=8).as_ref(), Some(&set));
            let gaps = set.gaps(1..=8);
            assert!(gaps.iter().cloned().flatten().eq((1..=8).filter(|one| !has(one))), "{set}");
            gaps.into_iter().for_each(|gap| set.add(gap));
            assert_eq!(set.to_string(), "1-8");
        }
        for text in ["0", "9", "3-2", "a", "1,,2", "-1", "1-"] {
            assert_eq!(Revisions::parse(text, 1..=8), None, "{text}");
        }
    }
}
