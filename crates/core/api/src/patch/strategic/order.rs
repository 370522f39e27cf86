//! Orders a merged list. The patch's items follow the patch's order, and items that only the server
//! has keep their positions.

use coracle_base::OrderBy as _;
use serde_json::Value;

use super::{PATCH, key_of};
use crate::patch::{PatchError, go_print};

/// Whether two lists hold maps rather than scalars. Returns `None` if both are empty.
pub(super) fn contain_maps(left: &[Value], right: &[Value]) -> Result<Option<bool>, PatchError> {
    let Some(first) = left.first().or(right.first()) else {
        return Ok(None);
    };
    if first.is_array() {
        return Err(PatchError::ListOfLists);
    }
    let kind = std::mem::discriminant(first);
    if left
        .iter()
        .chain(right)
        .any(|value| std::mem::discriminant(value) != kind)
    {
        let both = Value::Array(vec![
            Value::Array(left.to_vec()),
            Value::Array(right.to_vec()),
        ]);
        return Err(PatchError::MixedTypes {
            lists: go_print(&both),
        });
    }
    Ok(Some(first.is_object()))
}

/// Sorts merged items. Items listed in `desired` follow its order, and the others follow the order
/// of `before`.
///
/// An unlisted item precedes a listed one only if it did so in `before`. Otherwise, the listed item
/// comes first. `key` is the merge key, or empty for scalars.
pub(super) fn order_items(
    merged: Vec<Value>,
    desired: &[Value],
    before: &[Value],
    key: &str,
) -> Result<Vec<Value>, PatchError> {
    if !key.is_empty() {
        for item in merged.iter().chain(desired).chain(before) {
            key_of(item, key)?;
        }
    }
    let position = |list: &[Value], item: &Value| {
        if key.is_empty() {
            return list.iter().position(|other| other == item);
        }
        let own = item.get(key);
        list.iter().position(|other| other.get(key) == own)
    };
    let mut named = Vec::new();
    let mut others = Vec::new();
    for item in merged {
        let old = position(before, &item);
        match position(desired, &item) {
            Some(index) => named.push((index, old, item)),
            None => others.push((old, item)),
        }
    }
    named.order_by_key(|(index, _, _)| *index);
    others.order_by_key(|(old, _)| old.unwrap_or(usize::MAX));
    let mut out = Vec::with_capacity(named.len() + others.len());
    let mut others = others.into_iter().peekable();
    for (_, old, item) in named {
        while let (Some((Some(theirs), _)), Some(ours)) = (others.peek(), old)
            && *theirs < ours
        {
            out.extend(others.next().map(|(_, item)| item));
        }
        out.push(item);
    }
    out.extend(others.map(|(_, item)| item));
    Ok(out)
}

/// Checks that `$setElementOrder` lists all of a patch's items, in the same order.
pub(super) fn check(patch: &[Value], desired: &[Value], key: &str) -> Result<(), PatchError> {
    if patch.is_empty() || desired.is_empty() {
        return Ok(());
    }
    // One iterator serves all items, so each search resumes after the previous match.
    let mut rest = desired.iter();
    for item in patch.iter().filter(|item| item.get(PATCH).is_none()) {
        if !key.is_empty() {
            key_of(item, key)?;
        }
        if !rest.any(|other| same(other, item, key)) {
            let print = |list: &[Value]| go_print(&Value::Array(list.to_vec()));
            return Err(PatchError::Order {
                list: print(patch),
                order: print(desired),
            });
        }
    }
    Ok(())
}

fn same(left: &Value, right: &Value, key: &str) -> bool {
    if key.is_empty() {
        left == right
    } else {
        left.get(key).is_some() && left.get(key) == right.get(key)
    }
}

/// The Go type that a JSON value decodes to, as `%s` prints its `reflect.Type`.
pub(super) fn go_type(value: &Value) -> &'static str {
    if value.is_null() {
        "%!s(<nil>)"
    } else {
        crate::patch::go_type(value)
    }
}
