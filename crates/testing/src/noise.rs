//! Recognizes differences that correct controllers cause too: the order of a hash map, and a stored
//! `resourceVersion`. Two fault-free runs need not reveal either. Also finds signs that a
//! controller reads the machine's clock.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::LEASES;
use coracle_api::{ObjectKey, Revision};
use coracle_base::Timestamp;
use coracle_replica::clock::Clock;
use coracle_store::View;

use super::fields::{Flat, describe, differing};

/// The maximum number of revisions that a run remembers.
const REVISIONS_MAX: usize = 10_000;

/// What separates the items of a list inside a string, from the strongest separator to the weakest.
/// A [`Flat`] escapes its line breaks.
const SEPARATORS: [&str; 4] = ["\\n", ",", ";", " "];

/// Returns the paths at which two objects differ in more than the order of items.
pub(crate) fn differing_beyond_order<'a>(one: &'a Flat, other: &'a Flat) -> Vec<&'a String> {
    let mut paths: Vec<_> = differing(one, other).into_iter().collect();
    if !paths.is_empty() {
        let one = unordered(one);
        let other = unordered(other);
        paths.retain(|path| {
            let path = without_positions(path);
            one.get(&path) != other.get(&path)
        });
    }
    paths
}

/// Groups the values whose paths differ only in list positions, and sorts them and their items.
fn unordered(flat: &Flat) -> BTreeMap<String, Vec<Vec<&str>>> {
    let mut groups = BTreeMap::<String, Vec<Vec<&str>>>::new();
    for (path, value) in flat {
        let group = groups.entry(without_positions(path)).or_default();
        group.push(sorted_items(value));
    }
    for group in groups.values_mut() {
        group.sort();
    }
    groups
}

/// Turns `rules[0].verbs[2]` into `rules[].verbs[]`.
fn without_positions(path: &str) -> String {
    let mut parts = path.split('[');
    let mut general = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|letter: char| letter.is_ascii_digit());
        general.push('[');
        general.push_str(if rest.starts_with(']') { rest } else { part });
    }
    general
}

/// Splits a value at only its strongest separator, so that `a: 1` on a line of its own stays whole.
fn sorted_items(value: &str) -> Vec<&str> {
    let Some(separator) = SEPARATORS.into_iter().find(|one| value.contains(one)) else {
        return vec![value];
    };
    // Quotes and brackets around the whole list would stick to its first and last items.
    let mut items: Vec<_> = value
        .split(separator)
        .map(|item| item.trim_matches(['"', '\\', '[', ']', '{', '}', ',', ' ']))
        .collect();
    items.sort_unstable();
    items
}

/// The objects that each revision of a run has written.
#[derive(Clone, Default)]
pub(crate) struct Revisions(BTreeMap<Revision, BTreeSet<ObjectKey>>);

impl Revisions {
    pub(crate) fn add(&mut self, revision: Revision, key: ObjectKey) {
        self.0.entry(revision).or_default().insert(key);
        if self.0.len() > REVISIONS_MAX {
            self.0.pop_first();
        }
    }

    fn written_at(&self, digits: &[u8]) -> Option<&BTreeSet<ObjectKey>> {
        let revision = Revision::parse(str::from_utf8(digits).ok()?)?;
        self.0.get(&revision)
    }
}

/// A value of a field, and the revisions of the run that it comes from.
#[derive(Clone, Copy)]
pub(crate) struct Stored<'a> {
    pub(crate) text: &'a str,
    pub(crate) revisions: &'a Revisions,
}

impl<'a> Stored<'a> {
    /// Returns whether the values differ only in numbers that are versions of one and the same
    /// object.
    pub(crate) fn differs_only_in_versions(self, other: Self) -> bool {
        let parts = self.parts();
        let other_parts = other.parts();
        parts.len() == other_parts.len()
            && parts.iter().zip(&other_parts).all(|(part, other_part)| {
                let written = self.revisions.written_at(part);
                let both = written.zip(other.revisions.written_at(other_part));
                part == other_part || both.is_some_and(|(one, other)| !one.is_disjoint(other))
            })
    }

    /// Splits the text into numbers and what lies between them.
    fn parts(self) -> Vec<&'a [u8]> {
        let bytes = self.text.as_bytes();
        bytes
            .chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit())
            .collect()
    }
}

/// Under virtual time, describes a Lease or one of `touched` that holds the machine's date. Only a
/// controller that reads the machine's clock can have put it there.
pub(crate) fn holder_of_real_time(view: &View, touched: &BTreeSet<ObjectKey>) -> Option<String> {
    let date = |time: Timestamp| time.rfc3339()[.."YYYY-MM-DD".len()].to_owned();
    let today = date(Clock::system().now().wall);
    if today == date(view.time()) {
        return None;
    }
    let changed = touched.iter().filter_map(|key| view.object(key));
    let holder = view
        .list(&LEASES, None)
        .chain(changed)
        .find(|object| object.value(None).to_string().contains(&today))?;
    Some(describe(view, holder.key()))
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::SECRETS;

    use super::*;

    /// Returns whether two lists of strings differ in more than their order.
    fn differ(one: &[&str], other: &[&str]) -> bool {
        let flat = |values: &[&str]| -> Flat {
            let numbered = values.iter().enumerate();
            numbered
                .map(|(index, value)| (format!("hosts[{index}]"), format!("{value:?}")))
                .collect()
        };
        !differing_beyond_order(&flat(one), &flat(other)).is_empty()
    }

    #[test]
    fn another_order_is_no_difference_but_other_items_are() {
        assert!(!differ(&["a", "b"], &["b", "a"]));
        assert!(!differ(&["a,b,c"], &["c,a,b"]));
        assert!(!differ(&["a: 1\nb: 2\n"], &["b: 2\na: 1\n"]));
        assert!(!differ(&[r#"{"a":1,"b":2}"#], &[r#"{"b":2,"a":1}"#]));
        assert!(differ(&["a", "b"], &["a"]));
        assert!(differ(&["a,b"], &["a,b,b"]));
        assert!(differ(&["a: 1\nb: 2\n"], &["a: 2\nb: 1\n"]));
    }

    #[test]
    fn only_two_versions_of_the_same_object_are_no_difference() {
        let mut revisions = Revisions::default();
        for (revision, name) in [(100, "a"), (101, "a"), (102, "b")] {
            revisions.add(Revision(revision), ObjectKey::new(SECRETS, "default", name));
        }
        let stored = |text| Stored {
            text,
            revisions: &revisions,
        };
        let is_noise = |text| stored("a@100").differs_only_in_versions(stored(text));
        assert_eq!(
            ["a@101", "a@102", "a@103", "b@101"].map(is_noise),
            [true, false, false, false]
        );
    }
}
