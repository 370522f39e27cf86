//! A set of paths into an object, as a trie, and its JSON form FieldsV1.
//!
//! A path is in the set if its last node is a member. An inner node may also be a member (`.` in
//! FieldsV1), or may only lead to other members.

use std::cmp::Ordering;

use serde_json::{Map, Value};

use super::path::PathElement;
use crate::codec::canonical::write_text;

/// An error from decoding malformed FieldsV1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a path element")]
pub struct DecodeError {
    /// The string that could not be decoded.
    pub text: String,
}

/// A set of paths. Every node is a member or leads to one, so equal sets have equal
/// representations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Sorted by element, without duplicates.
    nodes: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    element: PathElement,
    member: bool,
    children: FieldSet,
}

impl Node {
    fn is_needed(&self) -> bool {
        self.member || !self.children.is_empty()
    }
}

impl FieldSet {
    /// Creates an empty set.
    pub const fn new() -> Self {
        Self { nodes: Vec::new() }
    }

    /// Creates a set from paths that consist of field names.
    pub fn of_fields(paths: &[&[&str]]) -> Self {
        let mut set = Self::new();
        for path in paths {
            let mut one = Self::new();
            for (depth, name) in path.iter().rev().enumerate() {
                let mut parent = Self::new();
                parent.add(PathElement::Field((*name).to_owned()), depth == 0, one);
                one = parent;
            }
            set = set.union(one);
        }
        set
    }

    /// Whether the set contains no paths.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Adds an element and its children. Adding in sorted order is the common case and the fastest.
    pub(super) fn add(&mut self, element: PathElement, member: bool, children: Self) {
        let node = Node {
            element,
            member,
            children,
        };
        if !node.is_needed() {
            return;
        }
        match self.nodes.last() {
            Some(last) if last.element >= node.element => {
                match self
                    .nodes
                    .binary_search_by(|other| other.element.cmp(&node.element))
                {
                    Ok(index) => {
                        let other = &mut self.nodes[index];
                        other.member |= node.member;
                        other.children = std::mem::take(&mut other.children).union(node.children);
                    }
                    Err(index) => self.nodes.insert(index, node),
                }
            }
            _ => self.nodes.push(node),
        }
    }

    fn find(&self, element: &PathElement) -> Option<&Node> {
        self.nodes
            .binary_search_by(|node| node.element.cmp(element))
            .ok()
            .map(|index| &self.nodes[index])
    }

    /// Returns whether `element` is itself a member, along with its children.
    pub(super) fn under(&self, element: &PathElement) -> (bool, Option<&Self>) {
        self.find(element)
            .map_or((false, None), |node| (node.member, Some(&node.children)))
    }

    /// The paths in either set.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        if self.is_empty() {
            return other;
        }
        if other.is_empty() {
            return self;
        }
        let mut nodes = Vec::with_capacity(self.nodes.len().max(other.nodes.len()));
        let mut left = self.nodes.into_iter().peekable();
        let mut right = other.nodes.into_iter().peekable();
        while let (Some(ours), Some(theirs)) = (left.peek(), right.peek()) {
            let order = ours.element.cmp(&theirs.element);
            let ours = if order == Ordering::Greater {
                None
            } else {
                left.next()
            };
            let theirs = if order == Ordering::Less {
                None
            } else {
                right.next()
            };
            nodes.extend(match (ours, theirs) {
                (Some(ours), Some(theirs)) => Some(Node {
                    element: ours.element,
                    member: ours.member || theirs.member,
                    children: ours.children.union(theirs.children),
                }),
                (ours, theirs) => ours.or(theirs),
            });
        }
        nodes.extend(left);
        nodes.extend(right);
        Self { nodes }
    }

    /// The paths in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.filter(|node| {
            let theirs = other.find(&node.element)?;
            Some((
                node.member && theirs.member,
                node.children.intersection(&theirs.children),
            ))
        })
    }

    /// The paths in this set but not in `other`. Paths below those of `other` are kept.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        rest.subtract(other);
        rest
    }

    /// [`Self::difference`] in place.
    pub(super) fn subtract(&mut self, other: &Self) {
        self.nodes.retain_mut(|node| {
            if let Some(theirs) = other.find(&node.element) {
                node.member &= !theirs.member;
                node.children.subtract(&theirs.children);
            }
            node.is_needed()
        });
    }

    /// The paths of this set that are neither in the other nor under a path of the other.
    #[must_use]
    pub fn difference_with_children(mut self, other: &Self) -> Self {
        self.nodes
            .retain_mut(|node| match other.find(&node.element) {
                None => true,
                Some(theirs) if theirs.member => false,
                Some(theirs) => {
                    node.children = std::mem::take(&mut node.children)
                        .difference_with_children(&theirs.children);
                    node.is_needed()
                }
            });
        self
    }

    /// Returns the shortest prefixes of this set's paths that are not a prefix of any path in
    /// `other`.
    pub(super) fn branches_outside(&self, other: &Self) -> Self {
        self.filter(|node| match other.find(&node.element) {
            None => Some((true, Self::new())),
            Some(theirs) => Some((false, node.children.branches_outside(&theirs.children))),
        })
    }

    fn filter(&self, keep: impl Fn(&Node) -> Option<(bool, Self)>) -> Self {
        let retained = self.nodes.iter().filter_map(|node| {
            let (member, children) = keep(node)?;
            Some(Node {
                element: node.element.clone(),
                member,
                children,
            })
            .filter(Node::is_needed)
        });
        Self {
            nodes: retained.collect(),
        }
    }

    /// Returns a copy in which every node that `descend` selects is also a member. `descend`
    /// receives the parent's context and the node's element, and also returns the context for the
    /// children.
    pub(super) fn with_inner_members<C: Copy>(
        &self,
        context: C,
        descend: &impl Fn(C, &PathElement) -> (bool, C),
    ) -> Self {
        let nodes = self.nodes.iter().map(|node| {
            let (named, inner) = descend(context, &node.element);
            Node {
                element: node.element.clone(),
                member: node.member || named,
                children: node.children.with_inner_members(inner, descend),
            }
        });
        Self {
            nodes: nodes.collect(),
        }
    }

    /// Calls `each` with every path appended to `prefix`, in the order of [`Self::paths`].
    pub(super) fn visit(
        &self,
        prefix: &mut Vec<PathElement>,
        each: &mut impl FnMut(&[PathElement]),
    ) {
        for node in self.nodes.iter().filter(|node| node.member) {
            prefix.push(node.element.clone());
            each(prefix);
            prefix.pop();
        }
        for node in self.nodes.iter().filter(|node| !node.children.is_empty()) {
            prefix.push(node.element.clone());
            node.children.visit(prefix, each);
            prefix.pop();
        }
    }

    /// Encodes the set as FieldsV1.
    pub fn to_json(&self) -> Value {
        Value::Object(self.encode(false))
    }

    fn encode(&self, itself: bool) -> Map<String, Value> {
        let mut map = Map::new();
        // An empty object already marks a member, so only members with children need `.`.
        if itself && !self.is_empty() {
            map.insert(".".to_owned(), Value::Object(Map::new()));
        }
        for node in &self.nodes {
            map.insert(
                node.element.encode(),
                Value::Object(node.children.encode(node.member)),
            );
        }
        map
    }

    /// Serializes [`Self::to_json`] as canonical JSON.
    pub(super) fn to_text(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(1024);
        self.write(false, &mut out);
        out
    }

    fn write(&self, itself: bool, out: &mut Vec<u8>) {
        if self.is_empty() {
            return out.extend_from_slice(b"{}");
        }
        out.push(b'{');
        if itself {
            out.extend_from_slice(br#"".":{},"#);
        }
        // Fields sort before all other elements. If the last element is a field, all of them are,
        // and they are already in canonical order.
        if matches!(
            self.nodes.last(),
            Some(Node {
                element: PathElement::Field(_),
                ..
            })
        ) {
            let mut text = String::with_capacity(64);
            for node in &self.nodes {
                let PathElement::Field(name) = &node.element else {
                    continue;
                };
                if !text.is_empty() {
                    out.push(b',');
                }
                text.clear();
                text.push_str("f:");
                text.push_str(name);
                write_text(&text, out);
                out.push(b':');
                node.children.write(node.member, out);
            }
            return out.push(b'}');
        }
        // Other elements are sorted by value, but canonical JSON sorts keys by their bytes.
        let mut named: Vec<(String, &Node)> = self
            .nodes
            .iter()
            .map(|node| (node.element.encode(), node))
            .collect();
        named.sort_by(|left, right| left.0.cmp(&right.0));
        for (index, (name, node)) in named.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            write_text(name, out);
            out.push(b':');
            node.children.write(node.member, out);
        }
        out.push(b'}');
    }

    /// Decodes FieldsV1, skipping path elements of unknown kinds.
    pub fn from_json(value: &Value) -> Result<Self, DecodeError> {
        Self::decode(value).map(|(set, _)| set)
    }

    fn decode(value: &Value) -> Result<(Self, bool), DecodeError> {
        let map = value.as_object().ok_or_else(|| DecodeError {
            text: value.to_string(),
        })?;
        let mut set = Self {
            nodes: Vec::with_capacity(map.len()),
        };
        let mut member = false;
        for (key, value) in map {
            if key == "." {
                member = true;
            } else if let Some(element) = PathElement::decode(key)? {
                let (children, is_member) = Self::decode(value)?;
                set.add(element, is_member, children);
            }
        }
        // A leaf is a member even without `.`.
        member |= set.is_empty();
        Ok((set, member))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn set(value: Value) -> FieldSet {
        FieldSet::from_json(&value).unwrap()
    }

    impl FieldSet {
        /// Whether a path is in the set.
        fn contains(&self, path: &[PathElement]) -> bool {
            let Some((last, inner)) = path.split_last() else {
                return false;
            };
            let parent = inner.iter().try_fold(self, |set, element| {
                set.find(element).map(|node| &node.children)
            });
            parent
                .and_then(|set| set.find(last))
                .is_some_and(|node| node.member)
        }

        /// Every path: at each level the members first, then the children, as Kubernetes lists
        /// conflicts.
        fn paths(&self) -> Vec<Vec<PathElement>> {
            let mut out = Vec::new();
            let mut prefix = Vec::new();
            self.visit(&mut prefix, &mut |path| out.push(path.to_vec()));
            out
        }
    }

    #[test]
    fn fields_v1_reads_and_writes_every_kind_of_element() {
        let value = json!({"f:a": {}, "f:b": {
            ".": {}, "f:c": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:x": {}},
            "v:\"q\"": {}, "v:1.5": {}, "i:3": {}
        }});
        assert_eq!(set(value.clone()).to_json(), value);
        assert_eq!(set(value.clone()).to_text(), crate::canonical_json(&value));
        assert_eq!(set(json!({})), FieldSet::new());
        assert_eq!(
            set(json!({"x:unknown": {}, "f:a": {}})),
            set(json!({"f:a": {}}))
        );
        for bad in [
            json!({"f": {}}),
            json!({"k:{": {}}),
            json!({"k:{\"a\":{}}": {}}),
            json!([]),
            json!({"f:a": 1}),
        ] {
            assert!(FieldSet::from_json(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_number_is_the_same_key_however_it_is_written() {
        assert_eq!(
            set(json!({"k:{\"port\":80.0}": {}})),
            set(json!({"k:{\"port\":80}": {}}))
        );
        assert_eq!(
            set(json!({"k:{\"b\":1,\"a\":2}": {}})),
            set(json!({"k:{\"a\":2,\"b\":1}": {}}))
        );
    }

    #[test]
    fn sets_combine() {
        let left = || set(json!({"f:a": {}, "f:b": {".": {}, "f:x": {}}, "f:c": {"f:y": {}}}));
        let right = || set(json!({"f:b": {}, "f:c": {"f:y": {}, "f:z": {}}, "f:d": {}}));
        let union = json!({"f:a": {}, "f:b": {".": {}, "f:x": {}}, "f:c": {"f:y": {}, "f:z": {}}, "f:d": {}});
        assert_eq!(left().union(right()).to_json(), union);
        assert_eq!(
            left().intersection(&right()).to_json(),
            json!({"f:b": {}, "f:c": {"f:y": {}}})
        );
        assert_eq!(
            left().difference(&right()).to_json(),
            json!({"f:a": {}, "f:b": {"f:x": {}}})
        );
        assert_eq!(
            left().difference_with_children(&right()).to_json(),
            json!({"f:a": {}})
        );
        assert!(left().difference(&left()).is_empty());
    }

    #[test]
    fn paths_print_as_messages_show_them() {
        let set = set(json!({"f:spec": {
            "f:replicas": {}, "f:containers": {"k:{\"name\":\"c\"}": {"f:image": {}, "f:ports": {
                "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {}
            }}}, "f:finalizers": {"v:\"x\"": {}}
        }}));
        let texts: Vec<String> = set
            .paths()
            .iter()
            .map(|path| path.iter().map(ToString::to_string).collect::<String>())
            .collect();
        assert_eq!(
            texts,
            [
                ".spec.replicas",
                r#".spec.containers[name="c"].image"#,
                r#".spec.containers[name="c"].ports[containerPort=80,protocol="TCP"]"#,
                r#".spec.finalizers[="x"]"#,
            ]
        );
        assert!(set.paths().iter().all(|path| set.contains(path)));
    }
}
