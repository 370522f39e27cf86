//! The replicated state: transactions applied in log order, revisions, indexes, the watch window,
//! snapshots, and the [`View`] for readers.
//!
//! Applying an entry never reads a clock, randomness or configuration. Times, IDs and addresses are
//! part of the entry. The store knows about metadata and attributes, and leaves a kind's spec to
//! `coracle-api`.

mod apply;
mod cache;
mod codec;
mod deferred_op;
mod derived;
mod pools;
mod registries;
mod root;
mod sort_key;
mod state;
mod sweep;
mod transaction;
mod view;
mod window;

pub use deferred_op::{DeferredOp, Pool, Render, Want};
pub use derived::Derived;
pub use root::{ORPHANED_IN, stored_size};
pub use sort_key::{NameKey, SortKey};
pub use state::{CodecError, Store, StoreOptions};
pub use sweep::Sweep;
pub use transaction::{Applied, Entry, Precondition, Refused, Transaction, Write};
pub use view::{Change, Expired, View};
