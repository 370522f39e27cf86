//! Transactions, which consist of preconditions, writes, and deferred operations that run when the
//! transaction is applied.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api::{Attributes, Object, ObjectKey, Revision};
use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::apply::check_preconditions;
use crate::{DeferredOp, View};

/// A condition that a write depends on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Precondition {
    /// The object does not exist.
    Absent(ObjectKey),
    /// The object exists and was last written at this revision.
    At(ObjectKey, Revision),
}

impl Precondition {
    /// The precondition that an object, or its absence, is still as in `view`.
    pub fn unchanged(view: &View, key: ObjectKey) -> Self {
        match view.object(&key) {
            Some(object) => Self::At(key, object.revision()),
            None => Self::Absent(key),
        }
    }

    /// Whether a transaction with only this precondition would be accepted in `view`.
    pub fn holds_in(&self, view: &View) -> bool {
        check_preconditions(view.root(), std::slice::from_ref(self)).is_ok()
    }
}

/// A change to one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Creates or replaces an object.
    Put {
        key: ObjectKey,
        /// Canonical JSON as in [`Object::body`], without `kind`, `apiVersion` and
        /// `resourceVersion`.
        body: Bytes,
        /// The values of the object's selectable fields.
        attributes: Attributes,
    },
    /// Deletes an object, or does nothing if it does not exist.
    Delete { key: ObjectKey },
}

impl Write {
    pub fn key(&self) -> &ObjectKey {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// An atomic set of writes. Either all preconditions and deferred operations succeed and every
/// write takes effect, or nothing changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    pub preconditions: Vec<Precondition>,
    /// The writes, at most one per key. A `Put` whose body and attributes equal the stored ones
    /// changes nothing and creates no revision.
    pub writes: Vec<Write>,
    /// The operations to execute, in order, when the transaction is applied.
    pub deferred_ops: Vec<DeferredOp>,
    /// For a controller's transaction, the term of the leader that created it. The store rejects
    /// the transaction in any other term.
    pub term: Option<u64>,
}

impl Transaction {
    /// The approximate size of the transaction in the log, in bytes.
    pub fn size(&self) -> usize {
        let put = |write: &Write| match write {
            Write::Put { body, .. } => body.len() + 128,
            Write::Delete { .. } => 128,
        };
        64 * (1 + self.preconditions.len() + self.deferred_ops.len())
            + self.writes.iter().map(put).sum::<usize>()
    }
}

/// The payload of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's wall-clock time, which is never earlier than that of the previous entry.
    pub time: Timestamp,
    /// The transactions of one batch, which are applied in order.
    pub transactions: Vec<Transaction>,
}

/// The result of an applied transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The store's revision after the transaction. It stays the same if nothing changed.
    pub revision: Revision,
    /// One result per write. For a `Put`, this is the new object, including the results of deferred
    /// operations. For a `Delete`, it is the old object, or `None` if there was none.
    pub objects: Vec<Option<Arc<Object>>>,
}

/// The reason why a transaction was rejected. A rejected transaction writes nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// An object that must be absent exists.
    #[error("{0} exists")]
    Exists(ObjectKey),
    /// A required object does not exist.
    #[error("{0} is gone")]
    Gone(ObjectKey),
    /// An object has been modified since it was read.
    #[error("{0} was modified")]
    Modified(ObjectKey),
    /// A required object is terminating, such as the Namespace of a new object.
    #[error("{0} is being deleted")]
    Terminating(ObjectKey),
    /// A pool has no free values.
    #[error("pool {0} is exhausted")]
    Exhausted(String),
    /// The requested value belongs to another owner.
    #[error("{value} of pool {pool} is taken")]
    Taken { pool: String, value: u64 },
    /// The requested value is outside the pool's range.
    #[error("{value} is outside pool {pool}")]
    OutOfRange { pool: String, value: u64 },
    /// The transaction is invalid: it writes a key twice, a body is not an object, or a deferred
    /// operation refers to a location that cannot be written. This indicates a bug in the code that
    /// prepared it. All members reject it in the same way.
    #[error("the write of {0} is malformed")]
    Malformed(ObjectKey),
    /// The transaction was created in another term.
    #[error("made in term {created_in}, applied in term {applied}")]
    Term {
        /// The term in which the transaction was created.
        created_in: u64,
        /// The term in which it was appended to the log.
        applied: u64,
    },
}

impl Refused {
    /// Whether the state has changed since the transaction was prepared. If so, preparing it again
    /// either succeeds or reveals the real problem.
    pub fn is_conflict(&self) -> bool {
        matches!(
            self,
            Self::Exists(_) | Self::Gone(_) | Self::Modified(_) | Self::Taken { .. }
        )
    }
}
