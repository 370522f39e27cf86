//! JSON patch (RFC 6902), with the bounds that a server needs: a few operations can double a value
//! at each step, or wrap it.

use json_patch::{AddOperation, PatchOperation, patch_unsafe};
use serde::Deserialize;
use serde_json::Value;

use super::{PatchError, unexpected};
use crate::object::{DEPTH_MAX, is_deeper_than};

/// How many operations one patch may have: Kubernetes' own bound, against patches that cost far
/// more than their size.
pub const OPERATIONS_MAX: usize = 10_000;
/// How many bytes of JSON the `copy` operations of one patch may make, roughly: Kubernetes' own
/// bound. Moves to a deeper place count, too, because each of them is measured.
pub const COPIED_BYTES_MAX: usize = 3 << 20;
/// How many elements of lists the operations of one patch may shift, all together: each insertion
/// moves the later elements.
const SHIFTED_MAX: usize = 64 << 20;

/// The value that a JSON patch makes of another one; nothing is changed when one of its operations
/// fails.
///
/// The result nests at most [`DEPTH_MAX`] levels, or as many as `value` already does.
///
/// # Errors
///
/// [`PatchError::Malformed`] where the patch is no list of operations,
/// [`PatchError::TooManyOperations`], and [`PatchError::Rejected`] where an operation fails or goes
/// beyond a bound.
pub fn json_patch(value: &Value, patch: &Value) -> Result<Value, PatchError> {
    json_patch_traced(value, patch).map_err(|(error, _)| error)
}

/// Like [`json_patch()`]. An error comes with the operation that failed, if a well-formed one did.
pub fn json_patch_traced<'p>(
    value: &Value,
    patch: &'p Value,
) -> Result<Value, (PatchError, Option<&'p Value>)> {
    let operations = match patch {
        Value::Array(operations) => operations.as_slice(),
        Value::Null => &[],
        other => return Err((unexpected(other, "[]handlers.jsonPatchOp"), None)),
    };
    if operations.len() > OPERATIONS_MAX {
        return Err((
            PatchError::TooManyOperations {
                operations: operations.len(),
            },
            None,
        ));
    }
    if let Some(other) = operations.iter().find(|operation| !operation.is_object()) {
        return Err((unexpected(other, "handlers.jsonPatchOp"), None));
    }
    let mut patched = value.clone();
    let mut budget = Budget {
        copied: COPIED_BYTES_MAX,
        shifted: SHIFTED_MAX,
    };
    for given in operations {
        let operation =
            PatchOperation::deserialize(given).map_err(|_| (PatchError::Rejected, None))?;
        if let Some(operation) = as_kubernetes(&patched, operation) {
            budget
                .take(&patched, &operation)
                .ok_or((PatchError::Rejected, Some(given)))?;
            patch_unsafe(&mut patched, &[operation])
                .map_err(|_| (PatchError::Rejected, Some(given)))?;
        }
    }
    Ok(patched)
}

/// The operation as the library that Kubernetes uses takes it: a member that is absent counts as
/// null. So a test for null passes there, `replace` sets the member, and `copy` copies a null.
/// `None` where nothing is left to do.
fn as_kubernetes(value: &Value, operation: PatchOperation) -> Option<PatchOperation> {
    let is_member = |path: &str| value.pointer(parent(path)).is_some_and(Value::is_object);
    let is_absent = |path: &str| value.pointer(path).is_none();
    match operation {
        PatchOperation::Test(test) if test.value.is_null() && is_absent(test.path.as_str()) => None,
        PatchOperation::Replace(replace)
            if !replace.path.is_root() && is_member(replace.path.as_str()) =>
        {
            Some(PatchOperation::Add(AddOperation {
                path: replace.path,
                value: replace.value,
            }))
        }
        PatchOperation::Copy(copy)
            if is_absent(copy.from.as_str()) && is_member(copy.from.as_str()) =>
        {
            Some(PatchOperation::Add(AddOperation {
                path: copy.path,
                value: Value::Null,
            }))
        }
        other => Some(other),
    }
}

/// The remaining budget of one patch.
struct Budget {
    copied: usize,
    shifted: usize,
}

impl Budget {
    /// Charges for an operation before it is carried out; `None` where it goes beyond a bound.
    fn take(&mut self, value: &Value, operation: &PatchOperation) -> Option<()> {
        match operation {
            PatchOperation::Add(add) => {
                self.shift(value, add.path.as_str())?;
                fits_at(&add.value, add.path.as_str())
            }
            PatchOperation::Replace(replace) => fits_at(&replace.value, replace.path.as_str()),
            PatchOperation::Remove(remove) => self.shift(value, remove.path.as_str()),
            PatchOperation::Copy(copy) => {
                self.shift(value, copy.path.as_str())?;
                self.place(value.pointer(copy.from.as_str())?, copy.path.as_str())
            }
            PatchOperation::Move(moved) => {
                let from = moved.from.as_str();
                let to = moved.path.as_str();
                self.shift(value, from)?;
                self.shift(value, to)?;
                // At the same depth as before or above it, the value fits as it did.
                if levels(to) <= levels(from) {
                    Some(())
                } else {
                    self.place(value.pointer(from)?, to)
                }
            }
            PatchOperation::Test(_) => Some(()),
        }
    }

    /// Charges for a value that is measured or copied, to be placed at a path.
    fn place(&mut self, value: &Value, path: &str) -> Option<()> {
        // Its depth comes first: measuring goes as deep as the value does.
        fits_at(value, path)?;
        spend(value, &mut self.copied)
    }

    /// Charges for the elements of a list behind the one that a path names.
    fn shift(&mut self, value: &Value, path: &str) -> Option<()> {
        let Some(Value::Array(items)) = value.pointer(parent(path)) else {
            return Some(());
        };
        let index = path
            .rsplit('/')
            .next()
            .and_then(|index| index.parse().ok())
            .unwrap_or(items.len());
        self.shifted = self
            .shifted
            .checked_sub(items.len().saturating_sub(index))?;
        Some(())
    }
}

/// The path of a value's parent.
fn parent(path: &str) -> &str {
    path.rfind('/').map_or("", |end| &path[..end])
}

/// How many levels are above the value that a path names.
fn levels(path: &str) -> usize {
    path.matches('/').count()
}

fn fits_at(value: &Value, path: &str) -> Option<()> {
    let left = DEPTH_MAX.checked_sub(levels(path))?;
    (!is_deeper_than(value, left)).then_some(())
}

/// Takes the bytes of a value's JSON off a budget, roughly; `None` as soon as they are too many.
pub(super) fn spend(value: &Value, left: &mut usize) -> Option<()> {
    let own = match value {
        Value::String(text) => text.len() + 2,
        _ => 2,
    };
    *left = left.checked_sub(own)?;
    match value {
        Value::Array(items) => items.iter().try_for_each(|item| spend(item, left)),
        Value::Object(map) => map.iter().try_for_each(|(name, value)| {
            *left = left.checked_sub(name.len() + 4)?;
            spend(value, left)
        }),
        _ => Some(()),
    }
}
