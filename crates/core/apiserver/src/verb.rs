//! The verbs. Each turns a request and its options into a step.
//!
//! A verb reads the view that it is given and proposes a transaction. If the store rejects the
//! transaction, the verb runs again against a later view.

pub(crate) mod apply;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod delete_collection;
pub(crate) mod get;
pub(crate) mod list;
pub(crate) mod patch;
pub(crate) mod update;
pub(crate) mod watch;
