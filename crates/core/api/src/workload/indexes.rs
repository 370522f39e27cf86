//! Sets of a Job's completion indexes, and their string form, such as `1,3-5,7`.
//!
//! A set stores intervals, so its size depends on the length of its string form rather than on the
//! number of indexes.

use std::fmt;

/// An invalid list of indexes. The messages match those of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseIndexesError {
    #[error("cannot convert string to integer for index: {0:?}")]
    NotAnInteger(String),
    #[error("too large index: {0:?}")]
    TooLarge(String),
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two parts separated by '-'"
    )]
    TooManyParts(String),
}

/// A set of indexes from 0 to `i32::MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// The first and last index of each interval, in ascending order. Intervals never touch.
    intervals: Vec<(i64, i64)>,
}

impl Indexes {
    /// Parses the string form.
    ///
    /// # Errors
    ///
    /// Fails if the string is malformed, is not ascending, or has an index that is not below
    /// `completions`.
    pub fn parse(text: &str, completions: i64) -> Result<Self, ParseIndexesError> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let mut intervals = Vec::new();
        let mut previous = -1;
        let mut next = |word: &str| {
            let index: i64 = word
                .parse()
                .map_err(|_| ParseIndexesError::NotAnInteger(word.to_owned()))?;
            if index >= completions.min(i32::MAX.into()) {
                return Err(ParseIndexesError::TooLarge(word.to_owned()));
            }
            if index <= previous {
                return Err(ParseIndexesError::NotIncreasing {
                    previous,
                    current: index,
                });
            }
            previous = index;
            Ok(index)
        };
        for fragment in text.split(',') {
            intervals.push(match fragment.split_once('-') {
                Some((_, last)) if last.contains('-') => {
                    return Err(ParseIndexesError::TooManyParts(fragment.to_owned()));
                }
                Some((first, last)) => (next(first)?, next(last)?),
                None => next(fragment).map(|index| (index, index))?,
            });
        }
        Ok(Self::joined(intervals))
    }

    fn joined(mut intervals: Vec<(i64, i64)>) -> Self {
        intervals.sort_unstable();
        intervals.dedup_by(|next, retained| {
            let touches = next.0 <= retained.1 + 1;
            if touches {
                retained.1 = retained.1.max(next.1);
            }
            touches
        });
        Self { intervals }
    }

    /// The set with these indexes added.
    #[must_use]
    pub fn with(&self, indexes: impl IntoIterator<Item = i64>) -> Self {
        Self::joined(
            self.intervals
                .iter()
                .copied()
                .chain(indexes.into_iter().map(|index| (index, index)))
                .collect(),
        )
    }

    /// The indexes in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::joined([&self.intervals[..], &other.intervals].concat())
    }

    /// The indexes below `end`.
    #[must_use]
    pub fn below(&self, end: i64) -> Self {
        let begun = self.intervals.iter().filter(|(first, _)| *first < end);
        Self {
            intervals: begun
                .map(|&(first, last)| (first, last.min(end - 1)))
                .collect(),
        }
    }

    /// The number of indexes.
    pub fn count(&self) -> i64 {
        self.intervals
            .iter()
            .map(|(first, last)| last - first + 1)
            .sum()
    }

    /// The number of indexes that both sets have.
    pub fn count_common(&self, other: &Self) -> i64 {
        self.count() + other.count() - self.union(other).count()
    }

    /// Whether the set has the index.
    pub fn contains(&self, index: i64) -> bool {
        let at = self.intervals.partition_point(|(_, last)| *last < index);
        self.intervals
            .get(at)
            .is_some_and(|(first, _)| *first <= index)
    }

    /// The indexes below `end` that the set lacks, ascending.
    pub fn missing(&self, end: i64) -> impl Iterator<Item = i64> {
        let starts = [0]
            .into_iter()
            .chain(self.intervals.iter().map(|(_, last)| last + 1));
        let stops = self.intervals.iter().map(|(first, _)| *first).chain([end]);
        starts
            .zip(stops)
            .flat_map(move |(start, stop)| start..stop.min(end))
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.intervals.iter().enumerate() {
            write!(f, "{}{first}", if at == 0 { "" } else { "," })?;
            if last > first {
                // Kubernetes writes two consecutive indexes as a list rather than a range.
                write!(f, "{}{last}", if last - first == 1 { ',' } else { '-' })?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::btree_set;

    use super::*;

    #[test]
    fn three_consecutive_indexes_are_an_interval_and_two_are_a_list() {
        assert_eq!(
            Indexes::default().with([7, 0, 1, 3, 5, 4]).to_string(),
            "0,1,3-5,7"
        );
    }

    proptest::proptest! {
        #[test]
        fn intervals_behave_as_a_plain_set(a in btree_set(0..30_i64, 0..25), b in btree_set(0..30_i64, 0..25), end in 0..33_i64) {
            let of = |set: &BTreeSet<i64>| Indexes::default().with(set.iter().copied());
            let set = of(&a);
            assert_eq!(Indexes::parse(&set.to_string(), 30).as_ref(), Ok(&set));
            assert_eq!(set.count_common(&of(&b)), a.intersection(&b).count() as i64);
            assert_eq!(set.below(end).count(), a.range(..end).count() as i64);
            assert_eq!(set.contains(end), a.contains(&end));
            assert!(set.missing(end).eq((0..end).filter(|index| !a.contains(index))));
        }
    }
}
