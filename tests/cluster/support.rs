//! Helpers that several of these tests share.

pub(crate) mod component;
pub(crate) mod replay;
pub(crate) mod waiting;
