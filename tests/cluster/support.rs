//! Helpers that several of these tests share.

pub(crate) mod component;
pub(crate) mod waiting;
