//! Frees a node's resources: pressure signals, the storage limits of pods, and unused images.

pub(crate) mod image_gc;
pub(crate) mod pressure;
pub(crate) mod storage;
