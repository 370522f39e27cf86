//! Recognizes differences that correct controllers may cause too: another order of the same items,
//! and a stored `resourceVersion`. Also finds signs that a controller reads the machine's clock.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::LEASES;
use coracle_api::{ObjectKey, Revision};
use coracle_base::{Collect as _, Timestamp};
use coracle_member_handle::clock::Clock;
use coracle_store::View;

use super::fields::{Flat, ORDER_OF_NAMES, describe, differing};

/// The maximum number of revisions that a run remembers.
const REVISIONS_MAX: usize = 10_000;

/// What separates the items of a list inside a string, from the strongest separator to the weakest.
const SEPARATORS: [&str; 4] = [LINE_BREAK, ",", ";", " "];
/// A [`Flat`] escapes its line breaks.
const LINE_BREAK: &str = "\\n";

/// Returns the paths at which two objects differ in more than the order of items.
pub(crate) fn differing_beyond_order<'a>(one: &'a Flat, other: &'a Flat) -> Vec<&'a String> {
    let mut paths: Vec<_> = differing(one, other).into_iter().collect();
    if paths.is_empty() {
        return paths;
    }
    let one_values = unordered(one);
    let other_values = unordered(other);
    let has_same_values = |path: &str| {
        let field = without_positions(path);
        one_values.get(&field) == other_values.get(&field)
    };
    // The same values may still be in other items. The fields that differ anyway are left out of
    // this comparison, or one random field would make all fields of its list look random.
    let [one_lists, other_lists] = [one, other].map(|flat| {
        let fields = flat.iter().filter(|(path, _)| has_same_values(path));
        whole_items(
            fields
                .map(|(path, value)| (path.as_str(), value.as_str()))
                .collect_map(),
        )
    });
    paths.retain(|path| {
        let list = ItemPath::of(path).map_or(path.as_str(), |item| item.list);
        !has_same_values(path) || one_lists.get(list) != other_lists.get(list)
    });
    paths
}

/// A field whose items can be in one order or another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OrderedField {
    object: ObjectKey,
    /// The path without its list positions.
    field: String,
}

/// A path at which two objects differ.
pub(crate) struct Difference<'a> {
    pub(crate) path: &'a String,
    /// Set if only the order of items differs.
    pub(crate) order_of: Option<OrderedField>,
}

/// Returns the differences between two versions of `object`.
pub(crate) fn classify<'a>(
    object: &ObjectKey,
    one: &'a Flat,
    other: &'a Flat,
) -> Vec<Difference<'a>> {
    let beyond_order = differing_beyond_order(one, other);
    let mut differences = Vec::new();
    for path in differing(one, other) {
        let order_of = (!beyond_order.contains(&path)).then(|| OrderedField {
            object: object.clone(),
            field: without_positions(path),
        });
        // An item that only one list has is reported under its own path.
        if order_of.is_some() || !path.ends_with(ORDER_OF_NAMES) {
            differences.push(Difference { path, order_of });
        }
    }
    differences
}

/// A path that is split at its first list position, as in `spec.rules`, `0` and `.host`.
struct ItemPath<'a> {
    list: &'a str,
    position: usize,
    field: &'a str,
}

impl<'a> ItemPath<'a> {
    fn of(path: &'a str) -> Option<Self> {
        path.match_indices('[').find_map(|(start, _)| {
            let (position, field) = path[start + 1..].split_once(']')?;
            Some(Self {
                list: &path[..start],
                position: position.parse().ok()?,
                field,
            })
        })
    }
}

/// A value in a form that does not depend on the order of its items, at any depth.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Sorted<'a> {
    Text(String),
    List(Vec<BTreeMap<&'a str, Self>>),
}

/// Puts the fields of each list item back together, and sorts the items.
fn whole_items<'a>(fields: BTreeMap<&'a str, &'a str>) -> BTreeMap<&'a str, Sorted<'a>> {
    let mut sorted = BTreeMap::new();
    let mut lists = BTreeMap::<&str, BTreeMap<usize, BTreeMap<&str, &str>>>::new();
    for (path, value) in fields {
        if let Some(ItemPath {
            list,
            position,
            field,
        }) = ItemPath::of(path)
        {
            let items = lists.entry(list).or_default();
            items.entry(position).or_default().insert(field, value);
        } else {
            sorted.insert(path, Sorted::Text(sorted_text(value)));
        }
    }
    for (path, items) in lists {
        let mut items: Vec<_> = items.into_values().map(whole_items).collect();
        items.sort();
        sorted.insert(path, Sorted::List(items));
    }
    sorted
}

/// Sorts the items of a string without moving any out of its indented block or its brackets.
fn sorted_text(value: &str) -> String {
    match strongest_separator(value) {
        None => value.to_owned(),
        Some(LINE_BREAK) => {
            let text = value.trim_matches('"').replace("\\t", " ");
            let mut lines: Vec<_> = text.split(LINE_BREAK).collect();
            lines.retain(|line| !bare(line).is_empty());
            sorted_blocks(&lines)
        }
        Some(separator) => sorted_brackets(value, separator),
    }
}

/// A block is a line and the lines after it that are indented further, or an INI file's section.
fn sorted_blocks(mut lines: &[&str]) -> String {
    // A section's header has `None`, which is less than any indentation.
    let indent = |line: &str| {
        let is_header = line.starts_with('[') && line.ends_with(']');
        (!is_header).then(|| line.len() - line.trim_start().len())
    };
    let mut blocks = Vec::new();
    while let Some((head, rest)) = lines.split_first() {
        let deeper = rest.iter().take_while(|line| indent(line) > indent(head));
        let (body, after) = rest.split_at(deeper.count());
        blocks.push(bare(head).to_owned() + &sorted_blocks(body));
        lines = after;
    }
    sorted_group(blocks)
}

fn sorted_brackets(value: &str, separator: &str) -> String {
    const OPENING: [char; 2] = ['[', '{'];
    const CLOSING: [char; 2] = [']', '}'];
    let is_bracket = |letter| OPENING.contains(&letter) || CLOSING.contains(&letter);
    let mut items = Vec::new();
    // For each open bracket, the number of items before it. The last of them, such as a key in
    // JSON, gets the contents of the bracket.
    let mut open = Vec::new();
    for piece in value
        .split(separator)
        .flat_map(|item| item.split_inclusive(is_bracket))
    {
        items.push(bare(piece).to_owned());
        if piece.ends_with(OPENING) {
            open.push(items.len());
        } else if piece.ends_with(CLOSING)
            && let Some(start) = open.pop()
        {
            let contents = sorted_group(items.split_off(start));
            items[start - 1].push_str(&contents);
        }
    }
    sorted_group(items)
}

fn sorted_group(mut items: Vec<String>) -> String {
    items.retain(|item| !item.is_empty());
    items.sort();
    format!("[{}]", items.join("\n"))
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
    match ItemPath::of(path) {
        Some(item) => format!("{}[]{}", item.list, without_positions(item.field)),
        None => path.to_owned(),
    }
}

/// Splits a value at only its strongest separator, so that `a: 1` on a line of its own stays whole.
fn sorted_items(value: &str) -> Vec<&str> {
    let Some(separator) = strongest_separator(value) else {
        return vec![value];
    };
    let mut items: Vec<_> = value.split(separator).map(bare).collect();
    items.sort_unstable();
    items
}

fn strongest_separator(value: &str) -> Option<&'static str> {
    SEPARATORS.into_iter().find(|one| value.contains(one))
}

/// Quotes and brackets around a whole list would stick to its first and last items.
fn bare(item: &str) -> &str {
    item.trim_matches(['"', '\\', '[', ']', '{', '}', ',', ' '])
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

    /// Returns the fields of an Ingress whose rules are written as `host backend backend`.
    fn ingress(rules: [&str; 2]) -> Flat {
        let mut flat = Flat::new();
        for (rule, words) in rules.iter().enumerate() {
            let (host, backends) = words.split_once(' ').unwrap();
            flat.insert(format!("rules[{rule}].host"), host.into());
            for (path, backend) in backends.split(' ').enumerate() {
                flat.insert(
                    format!("rules[{rule}].paths[{path}].backend"),
                    backend.into(),
                );
            }
        }
        flat
    }

    #[test]
    fn items_that_swap_a_field_differ_but_items_that_swap_places_do_not() {
        let usual = ingress(["shop a b", "blog c"]);
        assert!(differing_beyond_order(&usual, &ingress(["blog c", "shop b a"])).is_empty());
        assert_eq!(
            differing_beyond_order(&usual, &ingress(["shop a c", "blog b"])),
            ["rules[0].paths[1].backend", "rules[1].paths[0].backend"]
        );
    }

    #[test]
    fn a_random_field_does_not_make_the_rest_of_a_reordered_list_differ() {
        assert_eq!(
            differing_beyond_order(&ingress(["q7 a", "x2 b"]), &ingress(["k9 b", "z4 a"])),
            ["rules[0].host", "rules[1].host"]
        );
    }

    #[test]
    fn items_inside_a_string_are_compared_whole_too() {
        for (form, separator) in [
            ("[HOST]\nto = BACKEND\n", ""),
            ("- host: HOST\n  to: BACKEND\n", ""),
            ("server {\n\tname HOST;\n\tpass BACKEND;\n}", "\n\n"),
            (r#"{"host":"HOST","to":["BACKEND"]}"#, ","),
        ] {
            let item = |host, backend| form.replace("HOST", host).replace("BACKEND", backend);
            let usual = [item("shop", "a"), item("blog", "b")].join(separator);
            let reordered = [item("blog", "b"), item("shop", "a")].join(separator);
            let swapped = [item("shop", "b"), item("blog", "a")].join(separator);
            assert!(!differ(&[&usual], &[&reordered]), "{reordered}");
            assert!(differ(&[&usual], &[&swapped]), "{swapped}");
        }
    }
}
