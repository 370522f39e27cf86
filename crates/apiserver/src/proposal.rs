//! The writes that verbs propose, and the bounds on a stored body.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api::{
    Attributes, DEPTH_MAX, Object, ObjectKey, Reason, Response, Status, is_deeper_than,
};
use coracle_kinds::rules::Rules;
use coracle_store::{Precondition, Transaction, Write};
use serde_json::Value;

use crate::answer::Shape;

/// The largest stored body, in bytes of JSON. It equals the request limit, so a client can send
/// back any object. Patches could make an object grow without end.
const STORED_BYTES_MAX: usize = 3 << 20;
/// `serde_json` reads a map whose first key has this prefix as a value of another type, or fails.
const RESERVED_PREFIX: &str = "$serde_json::private::";

/// The answer to give once a transaction is applied.
#[derive(Debug)]
pub(crate) enum Finish {
    /// The object of its first write.
    Written {
        /// The HTTP status code.
        code: u16,

        /// How it is shown.
        shape: Shape,
    },
    /// The written object, converted from the storage version before the write.
    Converted {
        code: u16,
        object: Arc<Object>,
        shape: Shape,
    },
    /// The last state of an object that is gone, at the revision that took it away.
    Removed(Box<Value>),
    /// A response that is known before the write.
    Answer(Response),
}

/// A transaction, and the way to finish its request.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// The transaction.
    pub(crate) transaction: Transaction,
    /// The object that it is about.
    pub(crate) key: ObjectKey,
    /// The answer.
    pub(crate) finish: Finish,
    /// The name was made up by the server: another may be tried when it is taken.
    pub(crate) generated_name: bool,
}

impl Proposal {
    /// A change of `old` that the store applies only while the object is at that revision.
    pub(crate) fn of_change(
        old: &Object,
        mut transaction: Transaction,
        finish: Finish,
    ) -> Box<Self> {
        transaction
            .preconditions
            .push(Precondition::At(old.key().clone(), old.revision()));
        Box::new(Self {
            transaction,
            key: old.key().clone(),
            finish,
            generated_name: false,
        })
    }
}

/// The transaction that removes an object, without preconditions yet.
pub(crate) fn removal(key: &ObjectKey) -> Transaction {
    Transaction {
        writes: vec![Write::Delete { key: key.clone() }],
        ..Transaction::default()
    }
}

/// The transaction that puts a value, without preconditions yet.
///
/// # Errors
///
/// 400 where the value nests deeper than readers can follow, 413 where its JSON is larger than a
/// client could send back.
pub(crate) fn put(
    strategy: &Rules,
    key: &ObjectKey,
    mut value: Value,
) -> Result<Transaction, Status> {
    check_storable(&value)?;
    let attributes = strategy.attributes(&value);
    put_body(key, Object::body_of(&mut value), attributes)
}

/// The same for a canonical body whose new parts have passed [`check_storable`]. Every stored body
/// passes through here.
pub(crate) fn put_body(
    key: &ObjectKey,
    body: Bytes,
    attributes: Attributes,
) -> Result<Transaction, Status> {
    if body.len() > STORED_BYTES_MAX {
        let message = format!("Request entity too large: limit is {STORED_BYTES_MAX}");
        return Err(Status::failure(
            413,
            Some(Reason::RequestEntityTooLarge),
            message,
        ));
    }
    let write = Write::Put {
        key: key.clone(),
        body,
        attributes,
    };
    Ok(Transaction {
        writes: vec![write],
        ..Transaction::default()
    })
}

/// 400: readers could not follow the value.
pub(crate) fn check_storable(value: &Value) -> Result<(), Status> {
    if reads_back(value, DEPTH_MAX) {
        return Ok(());
    }
    if is_deeper_than(value, DEPTH_MAX) {
        let message = format!(
            "the object nests more than {DEPTH_MAX} levels: its fields or its managed fields must be flatter"
        );
        return Err(Status::bad_request(message));
    }
    Err(Status::bad_request(format!(
        "a key must not begin with {RESERVED_PREFIX:?}"
    )))
}

/// Whether a value nests at most `levels` deep, and has no key which the parser would not read
/// back.
fn reads_back(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels > 0 && items.iter().all(|item| reads_back(item, levels - 1)),
        Value::Object(map) => {
            levels > 0
                && map.iter().all(|(key, value)| {
                    !key.starts_with(RESERVED_PREFIX) && reads_back(value, levels - 1)
                })
        }
        _ => true,
    }
}
