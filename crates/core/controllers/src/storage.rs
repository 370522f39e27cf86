//! The controllers of claims and volumes.

pub(crate) mod ephemeral_volume;
pub(crate) mod host_path;
pub(crate) mod persistent_volume;
pub(crate) mod replicated_volume;
pub mod scope;
pub(crate) mod users;
pub(crate) mod volume_attributes_class;
