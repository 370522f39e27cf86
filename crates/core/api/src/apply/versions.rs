//! Conversion for managers that wrote other versions of a kind. A manager's paths are valid only in
//! its own version, so objects are converted to that version.

use std::sync::Arc;

use serde_json::Value;

use crate::schema::{Schema, TypeId};

/// Converts objects between the versions of one kind.
pub trait Versions {
    /// Converts objects to `api_version` without applying defaults. Returns that version's schema
    /// and type, and the objects in their original order. An object may be partial.
    ///
    /// If this returns `None`, the caller assumes that both versions have the same paths.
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
