//! The version of Coracle that a cluster's members claim. The engine decides its effects.

use super::ClusterBuilder;
use crate::FEATURE_LEVEL;

impl ClusterBuilder {
    /// Overrides [`FEATURE_LEVEL`] with a level of 1 or more, for tests of upgrades. A cluster uses the lowest level of its members. A
    /// member below its cluster's level stops with an error.
    #[must_use]
    pub fn feature_level(mut self, level: u32) -> Self {
        self.feature_level = Some(level.max(1));
        self
    }

    pub(crate) fn level(&self) -> u32 {
        self.feature_level.unwrap_or(FEATURE_LEVEL)
    }
}
