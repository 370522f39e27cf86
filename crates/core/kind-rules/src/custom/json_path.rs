//! JSONPath in kubectl's dialect, for printer columns. A column shows only the first match.
//!
//! The dialect is not RFC 9535: names may have dashes and slashes, and a backslash escapes a dot.

use std::cmp::Ordering;

use serde_json::Value;

/// The maximum number of steps in a path. The search recurses once per step.
const STEPS_MAX: usize = 32;

/// Each operator with the orderings that satisfy it; longer operators come first.
const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Ordering::Equal]),
    ("!=", &[Ordering::Less, Ordering::Greater]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

#[derive(Debug)]
pub(super) struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    /// `[a:b]`. A negative index counts from the end.
    Slice(i64, i64),
    /// `*`.
    Children,
    /// `..`.
    Descendants,
    /// `[?(@.path == value)]`; without a comparison the path only has to exist.
    Filter(JsonPath, Option<(&'static [Ordering], Value)>),
}

impl JsonPath {
    pub(super) fn parse(mut rest: &str) -> Option<Self> {
        // Each additional `..` would multiply the work by the depth of the object.
        if rest.matches("..").count() > 1 {
            return None;
        }
        let mut steps = Vec::new();
        while !rest.is_empty() && steps.len() < STEPS_MAX {
            let (step, after) = if let Some(inside) = rest.strip_prefix("[?(") {
                let (condition, after) = inside.split_once(")]")?;
                (filter(condition)?, after)
            } else if let Some(inside) = rest.strip_prefix('[') {
                let (inside, after) = inside.split_once(']')?;
                (subscript(inside.trim())?, after)
            } else if rest.starts_with("...") {
                return None;
            } else if rest.starts_with("..") {
                // Leave the second dot, which starts the next step.
                (Step::Descendants, &rest[1..])
            } else if rest.starts_with(".[") {
                rest = &rest[1..];
                continue;
            } else {
                let name = rest.strip_prefix('.')?;
                let end = name
                    .match_indices(['.', '[', ' '])
                    .map(|(at, _)| at)
                    .find(|at| !name[..*at].ends_with('\\'));
                let (name, after) = name.split_at(end.unwrap_or(name.len()));
                (
                    if name == "*" {
                        Step::Children
                    } else {
                        Step::Field(name.replace('\\', ""))
                    },
                    after,
                )
            };
            steps.push(step);
            rest = after.trim_start();
        }
        rest.is_empty().then_some(Self(steps))
    }

    pub(super) fn first<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        first(&self.0, value)
    }
}

fn unquoted(text: &str) -> Option<&str> {
    text.strip_prefix(['\'', '"'])?.strip_suffix(['\'', '"'])
}

fn subscript(inside: &str) -> Option<Step> {
    let bound = |text: &str, absent| {
        if text.is_empty() {
            Some(absent)
        } else {
            text.parse().ok()
        }
    };
    Some(match (unquoted(inside), inside.split_once(':')) {
        _ if inside == "*" => Step::Children,
        (Some(name), _) => Step::Field(name.replace('\\', "")),
        (_, Some((from, to))) => Step::Slice(bound(from, 0)?, bound(to, i64::MAX)?),
        _ => match bound(inside, 0)? {
            // `[-1:0]` would be empty, because an end of zero counts from the start.
            -1 => Step::Slice(-1, i64::MAX),
            index => Step::Slice(index, index.saturating_add(1)),
        },
    })
}

fn filter(condition: &str) -> Option<Step> {
    let (path, comparison) = condition.split_at(
        condition
            .find(['=', '!', '<', '>'])
            .unwrap_or(condition.len()),
    );
    let path = JsonPath::parse(path.trim().strip_prefix('@')?)?;
    if comparison.is_empty() {
        return Some(Step::Filter(path, None));
    }
    let (expected, literal) = OPERATORS
        .iter()
        .find_map(|(sign, expected)| Some((*expected, comparison.strip_prefix(sign)?.trim())))?;
    let literal = unquoted(literal)
        .map(Value::from)
        .or_else(|| serde_json::from_str(literal).ok())?;
    Some(Step::Filter(path, Some((expected, literal))))
}

fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

fn first<'a>(steps: &[Step], value: &'a Value) -> Option<&'a Value> {
    let Some((step, rest)) = steps.split_first() else {
        return Some(value);
    };
    let items = value.as_array().map_or(&[][..], Vec::as_slice);
    let mut children = items.iter().chain(
        value
            .as_object()
            .into_iter()
            .flat_map(serde_json::Map::values),
    );
    match step {
        Step::Field(name) => first(rest, value.get(name)?),
        Step::Children => children.find_map(|child| first(rest, child)),
        Step::Descendants => {
            first(rest, value).or_else(|| children.find_map(|child| first(steps, child)))
        }
        Step::Slice(from, to) => {
            let length = items.len() as i64;
            let place = |bound: i64| {
                (if bound < 0 { bound + length } else { bound }).clamp(0, length) as usize
            };
            items
                .get(place(*from)..place(*to))?
                .iter()
                .find_map(|item| first(rest, item))
        }
        Step::Filter(path, comparison) => items.iter().find_map(|item| {
            let found = path.first(item)?;
            match comparison {
                Some((expected, literal)) if !expected.contains(&compare(found, literal)?) => None,
                _ => first(rest, item),
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_path_finds_its_first_match() {
        let object = json!({"a.io/b-c": 1, "list": [{"type": "A", "n": 2}, {"type": "B", "n": 3, "last": true}]});
        for (path, expected) in [
            (r".a\.io/b-c", Some(1)),
            (r".['a\.io/b-c']", Some(1)),
            (r#".list[?(@.type=="B")].n"#, Some(3)),
            (".list[?(@.type != 'B')].n", Some(2)),
            (".list[?(@.n > 2)].n", Some(3)),
            (".list[?(@.last)].n", Some(3)),
            (".list[*].n", Some(2)),
            (".list[-1].n", Some(3)),
            (".list[-1:].n", Some(3)),
            ("..n", Some(2)),
            (".list[2].n", None),
            (".list[1:0].n", None),
        ] {
            assert_eq!(
                JsonPath::parse(path)
                    .unwrap()
                    .first(&object)
                    .and_then(Value::as_i64),
                expected,
                "{path}"
            );
        }
        assert!(
            [".a[", ".a[?(b)]", "..a..b", "a"]
                .into_iter()
                .all(|path| JsonPath::parse(path).is_none())
        );
    }
}
