//! Strategic merge patch: a merge patch that knows which lists merge, and by which key.
//!
//! The rules follow Kubernetes' `strategicpatch` package. They are not specified anywhere else, and
//! `kubectl apply` computes its patches against them. The directives are the keys `$patch`,
//! `$retainKeys`, `$setElementOrder/<field>` and `$deleteFromPrimitiveList/<field>`.

mod order;

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::json::spend;
use super::{PatchError, go_print, unexpected};
use crate::schema::{Field, PatchStrategy, Schema, Shape, TypeId};

/// The work limit for one patch, counted as pairs of items compared plus bytes copied. Merging two
/// lists takes quadratic time.
const WORK_MAX: usize = 32 << 20;

const PATCH: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const SET_ELEMENT_ORDER: &str = "$setElementOrder";
const DELETE_FROM_PRIMITIVE_LIST: &str = "$deleteFromPrimitiveList";

/// Returns `original`, which has the type `type_id`, with a strategic merge patch applied.
pub fn strategic_merge(
    schema: &Schema,
    type_id: TypeId,
    original: &Value,
    patch: &Value,
) -> Result<Value, PatchError> {
    let Value::Object(patch) = patch else {
        return Err(unexpected(patch, "map[string]interface {}"));
    };
    let original = original.as_object().cloned().unwrap_or_default();
    let merger = Merger {
        schema,
        work: Cell::new(WORK_MAX),
    };
    merger
        .merge_map(original, patch, &Shape::Object(type_id))
        .map(Value::Object)
}

/// How one field merges.
struct Lookup<'a> {
    shape: &'a Shape,
    strategy: PatchStrategy,
    /// The merge key, or empty if none is declared.
    key: &'a str,
}

struct Merger<'a> {
    schema: &'a Schema,
    /// How much of [`WORK_MAX`] remains.
    work: Cell<usize>,
}

impl<'a> Merger<'a> {
    /// Charges for copying `lists`, and for comparing all pairs among their items and `others`
    /// additional items.
    fn charge(&self, lists: &[&[Value]], others: usize) -> Result<(), PatchError> {
        let count = others + lists.iter().map(|list| list.len()).sum::<usize>();
        let mut left = self
            .work
            .get()
            .checked_sub(count.saturating_mul(count))
            .ok_or(PatchError::TooMuchWork)?;
        lists
            .iter()
            .copied()
            .flatten()
            .try_for_each(|item| spend(item, &mut left))
            .ok_or(PatchError::TooMuchWork)?;
        self.work.set(left);
        Ok(())
    }

    fn lookup(&self, shape: &'a Shape, name: &str) -> Lookup<'a> {
        let plain = |shape| Lookup {
            shape,
            strategy: PatchStrategy::default(),
            key: "",
        };
        match shape {
            Shape::Object(id) => {
                self.schema
                    .get(*id)
                    .fields
                    .get(name)
                    .map_or(plain(&Shape::Any), |field: &Field| {
                        let key = field.merge_key.as_deref().unwrap_or_default();
                        Lookup {
                            shape: &field.shape,
                            strategy: field.patch_strategy,
                            key,
                        }
                    })
            }
            Shape::Map(values) => plain(values),
            _ => plain(&Shape::Any),
        }
    }

    fn merge_map(
        &self,
        mut original: Map<String, Value>,
        patch: &Map<String, Value>,
        shape: &'a Shape,
    ) -> Result<Map<String, Value>, PatchError> {
        if let Some(directive) = patch.get(PATCH) {
            return match directive.as_str() {
                Some("replace") => {
                    let mut patch = patch.clone();
                    patch.remove(PATCH);
                    clean_map(&mut patch);
                    Ok(patch)
                }
                Some("delete") => Ok(Map::new()),
                _ => Err(unknown_directive(directive, patch)),
            };
        }
        if let Some(Value::Array(retained)) = patch.get(RETAIN_KEYS) {
            self.charge(&[retained], original.len() + patch.len())?;
        }
        retain_keys(&mut original, patch)?;
        // An order directive also merges its list, so the loop below skips the keys that it has
        // handled.
        let done = self.set_element_orders(&mut original, patch, shape)?;
        for (key, value) in patch {
            if key == RETAIN_KEYS || done.contains(key.as_str()) {
                continue;
            }
            if key.starts_with(DELETE_FROM_PRIMITIVE_LIST) {
                let list = key.split_once('/').and_then(|(_, name)| original.get(name));
                if let (Some(Value::Array(list)), Value::Array(gone)) = (list, value) {
                    self.charge(&[list, gone], 0)?;
                }
                delete_from_list(&mut original, key, value)?;
            } else {
                self.merge_field(&mut original, key, value, shape)?;
            }
        }
        Ok(original)
    }

    /// Merges one field of the patch; null deletes it.
    fn merge_field(
        &self,
        original: &mut Map<String, Value>,
        key: &str,
        patch: &Value,
        shape: &'a Shape,
    ) -> Result<(), PatchError> {
        let merged = match (original.remove(key), patch) {
            (_, Value::Null) => None,
            (Some(Value::Object(old)), Value::Object(new)) => {
                let field = self.lookup(shape, key);
                Some(Value::Object(if field.strategy.replace {
                    new.clone()
                } else {
                    self.merge_map(old, new, field.shape)?
                }))
            }
            (Some(Value::Array(old)), Value::Array(new)) => {
                let field = self.lookup(shape, key);
                let list = if field.strategy.merge {
                    self.merge_list(old, new, &field, key)?
                } else {
                    new.clone()
                };
                Some(Value::Array(list))
            }
            (_, new) => cleaned(new.clone()),
        };
        if let Some(merged) = merged {
            original.insert(key.to_owned(), merged);
        }
        Ok(())
    }

    /// Merges two lists of a field whose strategy is `merge`, and puts the items in order.
    fn merge_list(
        &self,
        original: Vec<Value>,
        patch: &[Value],
        field: &Lookup<'a>,
        name: &str,
    ) -> Result<Vec<Value>, PatchError> {
        self.charge(&[&original, patch], 0)?;
        let Some(maps) = order::contain_maps(&original, patch)? else {
            return Ok(original);
        };
        if !maps {
            // Lists of scalars merge as sets.
            let mut merged: Vec<Value> = Vec::with_capacity(original.len() + patch.len());
            for value in original.iter().chain(patch) {
                if !merged.contains(value) {
                    merged.push(value.clone());
                }
            }
            return order::order_items(merged, patch, &original, "");
        }
        if field.key.is_empty() {
            return Err(PatchError::NoKeyDeclared {
                field: name.to_owned(),
            });
        }
        let (original, patch) = special_items(original, patch, field.key)?;
        let item = if let Shape::List(item) = field.shape {
            item
        } else {
            &Shape::Any
        };
        let mut merged = original.clone();
        for item_patch in patch.iter() {
            let target = key_of(item_patch, field.key)?;
            let found = merged
                .iter()
                .position(|old| old.get(field.key) == Some(target));
            match found {
                Some(index) => {
                    let old = std::mem::take(&mut merged[index]);
                    let (Value::Object(old), Value::Object(new)) = (old, item_patch) else {
                        unreachable!("both lists hold maps only")
                    };
                    merged[index] = Value::Object(self.merge_map(old, new, item)?);
                }
                None => merged.extend(cleaned(item_patch.clone())),
            }
        }
        order::order_items(merged, &patch, &original, field.key)
    }

    /// Applies every `$setElementOrder/<field>` together with that field's list. Returns the patch
    /// keys that it consumed.
    fn set_element_orders<'p>(
        &self,
        original: &mut Map<String, Value>,
        patch: &'p Map<String, Value>,
        shape: &'a Shape,
    ) -> Result<BTreeSet<&'p str>, PatchError> {
        let mut done = BTreeSet::new();
        for (directive, list) in patch
            .iter()
            .filter(|(key, _)| key.starts_with(SET_ELEMENT_ORDER))
        {
            let target =
                list_of(done.insert(directive.as_str()).then(|| list.clone()))?.unwrap_or_default();
            let name = directive
                .split_once('/')
                .map(|(_, name)| name)
                .ok_or(PatchError::SetElementOrder)?;
            let field = self.lookup(shape, name);
            let old = list_of(original.get(name).cloned())?;
            let new = list_of(
                patch
                    .get(name)
                    .filter(|_| name != RETAIN_KEYS && !done.contains(name))
                    .cloned(),
            )?;
            self.charge(
                &[
                    &target,
                    old.as_deref().unwrap_or_default(),
                    new.as_deref().unwrap_or_default(),
                ],
                0,
            )?;
            if let Some(new) = &new {
                order::check(new, &target, field.key)?;
            }
            let before = old.clone().unwrap_or_default();
            let merged = match (old, new) {
                (None, None) => continue,
                (Some(old), None) => old,
                (None, Some(new)) => new.into_iter().filter_map(cleaned).collect(),
                (Some(old), Some(new)) if field.strategy.merge => {
                    self.merge_list(old, &new, &field, name)?
                }
                (Some(_), Some(new)) => new,
            };
            done.insert(name);
            original.insert(
                name.to_owned(),
                Value::Array(order::order_items(merged, &target, &before, field.key)?),
            );
        }
        Ok(done)
    }
}

/// Applies and removes the items with a `$patch` directive in a list's patch. `delete` drops the
/// matching items, and `replace` drops all original items.
fn special_items<'p>(
    mut original: Vec<Value>,
    patch: &'p [Value],
    key: &str,
) -> Result<(Vec<Value>, Cow<'p, [Value]>), PatchError> {
    if patch.iter().all(|item| item.get(PATCH).is_none()) {
        return Ok((original, Cow::Borrowed(patch)));
    }
    let mut plain = Vec::with_capacity(patch.len());
    let mut replace = false;
    for item in patch {
        let Some(directive) = item.get(PATCH) else {
            plain.push(item.clone());
            continue;
        };
        match directive.as_str() {
            Some("delete") => {
                let gone = key_of(item, key)?;
                original.retain(|old| old.get(key) != Some(gone));
            }
            Some("replace") => replace = true,
            Some("merge") => return Err(PatchError::MergeDirective),
            _ => {
                return Err(PatchError::UnknownDirective {
                    directive: go_print(directive),
                    item: go_print(item),
                });
            }
        }
    }
    Ok(if replace {
        (plain, Cow::Owned(Vec::new()))
    } else {
        (original, Cow::Owned(plain))
    })
}

fn unknown_directive(directive: &Value, patch: &Map<String, Value>) -> PatchError {
    let item = go_print(&Value::Object(patch.clone()));
    PatchError::UnknownDirective {
        directive: go_print(directive),
        item,
    }
}

/// The value of an item's merge key.
fn key_of<'v>(item: &'v Value, key: &str) -> Result<&'v Value, PatchError> {
    item.get(key)
        .ok_or_else(|| PatchError::no_merge_key(item, key))
}

/// Applies `$retainKeys` by deleting the keys that it does not list. A patch that sets any other
/// key contradicts itself and is rejected.
fn retain_keys(
    original: &mut Map<String, Value>,
    patch: &Map<String, Value>,
) -> Result<(), PatchError> {
    let retained = match patch.get(RETAIN_KEYS) {
        None => return Ok(()),
        Some(Value::Array(retained)) => retained,
        Some(_) => return Err(PatchError::RetainKeys),
    };
    let retains = |key: &str| retained.iter().any(|name| name.as_str() == Some(key));
    for (key, value) in patch {
        let directive = key == RETAIN_KEYS
            || key.starts_with(DELETE_FROM_PRIMITIVE_LIST)
            || key.starts_with(SET_ELEMENT_ORDER);
        if !value.is_null() && !directive && !retains(key) {
            return Err(PatchError::RetainKeys);
        }
    }
    original.retain(|key, _| retains(key));
    Ok(())
}

/// Applies `$deleteFromPrimitiveList/<field>` by removing scalars from a list.
fn delete_from_list(
    original: &mut Map<String, Value>,
    directive: &str,
    gone: &Value,
) -> Result<(), PatchError> {
    let (_, name) = directive.split_once('/').ok_or(PatchError::PrimitiveList)?;
    let Value::Array(gone) = gone else {
        return Err(PatchError::PrimitiveList);
    };
    if let Some(Value::Array(list)) = original.get_mut(name) {
        list.retain(|value| !gone.contains(value));
    }
    Ok(())
}

fn list_of(value: Option<Value>) -> Result<Option<Vec<Value>>, PatchError> {
    match value {
        None => Ok(None),
        Some(Value::Array(list)) => Ok(Some(list)),
        Some(other) => Err(PatchError::WrongType {
            expected: "[]interface {}",
            actual: order::go_type(&other),
        }),
    }
}

/// Prepares a patch value that has nothing to merge with, by removing nulls and any part that
/// carries a directive.
fn cleaned(mut value: Value) -> Option<Value> {
    clean(&mut value).then_some(value)
}

/// Cleans a value in place and returns whether to keep it.
fn clean(value: &mut Value) -> bool {
    match value {
        Value::Object(map) if map.keys().any(|key| key == PATCH) => return false,
        Value::Object(map) => clean_map(map),
        Value::Array(items) => items.retain_mut(clean),
        _ => {}
    }
    true
}

fn clean_map(map: &mut Map<String, Value>) {
    let directives = [RETAIN_KEYS, SET_ELEMENT_ORDER, DELETE_FROM_PRIMITIVE_LIST];
    let is_directive =
        |key: &str| key.starts_with('$') && directives.iter().any(|prefix| key.starts_with(prefix));
    map.retain(|key, value| !value.is_null() && !is_directive(key) && clean(value));
}
