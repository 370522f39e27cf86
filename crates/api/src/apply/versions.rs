//! Managers that wrote other versions of a kind. Their paths are valid only in their own version,
//! so objects are converted to it.

use std::sync::Arc;

use serde_json::Value;

use crate::schema::{Schema, TypeId};

/// Converts objects between the versions of one kind.
pub trait Versions {
    /// The table and type of `api_version`, and the objects in that version, in their order and
    /// without defaults. An object may be partial.
    ///
    /// With `None` the caller takes the paths of that version for paths of its own.
    fn convert(
        &mut self,
        objects: &[&Value],
        api_version: &str,
    ) -> Option<(Arc<Schema>, TypeId, Vec<Value>)>;
}

/// A kind whose versions have the same paths.
pub(super) struct SamePaths;

impl Versions for SamePaths {
    fn convert(&mut self, _: &[&Value], _: &str) -> Option<(Arc<Schema>, TypeId, Vec<Value>)> {
        None
    }
}
