//! Workers: members outside the Raft group that run pods, and that the cluster does not trust.
//!
//! A full member sends a worker the objects that a [`Feed`] selects, and the worker keeps them in a
//! [`Mirror`]. The worker asks for everything else with a [`Call`], and the full member checks each
//! call against its own state.

mod feed;
mod mirror;
mod restriction;
mod upstream;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::cluster::images::ImageCopy;
use coracle_api::{Attributes, Body, Method, Object, ObjectKey, Request, Revision, Uid};
use coracle_raft::MemberId;
use coracle_runtime::KeyValueCall;
use coracle_store::View;
use serde::{Deserialize, Serialize};

pub use feed::{Feed, is_granted, secrets_of};
pub use mirror::{Attempt, Batch, Links, Mirror, RETRY_WAIT, SILENCE_MAX, SavedObjects};
pub use restriction::{
    Permitted, check_request, is_own_pod, may_dial, needs_image, receives_volume, record_copy,
};
pub use upstream::Upstreams;

use crate::{MemberRecord, Wants};

/// The version of all messages in this module. A member rejects any other.
pub const VERSION: u8 = 1;
/// How often the full member that serves a stream passes the read barrier and sends a batch, even
/// an empty one. A member that has lost its majority fails the barrier, and closes the stream.
pub const CONFIRM_EVERY: Duration = Duration::from_secs(2);
/// How long a call may take. A full member gives up a proposal after 30 seconds.
pub const CALL_WAIT: Duration = Duration::from_secs(45);

/// The record of a current worker. A full member checks this before each call and each batch,
/// because a removed worker's name may belong to another machine.
pub fn record_of(view: &View, id: MemberId) -> Option<MemberRecord> {
    MemberRecord::find(view, id).filter(|record| record.wants == Wants::Worker)
}

/// One message of the stream to a worker. The first batch of a stream has all of the worker's
/// objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// A new or changed object, at its revision in the cluster.
    Put(ObjectKey, Revision, Attributes, Bytes),
    /// The object is gone, or the worker no longer needs it.
    Delete(ObjectKey),
    /// The end of a batch, which the worker applies as a whole.
    End(Position),
}

impl Item {
    /// The item that carries a whole object.
    pub fn put(object: &Object) -> Self {
        Self::Put(
            object.key().clone(),
            object.revision(),
            object.attributes().clone(),
            object.body().clone(),
        )
    }
}

/// The sender's state at the end of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The cluster's revision.
    pub revision: Revision,
    /// How often the cluster has replaced its keys. Pods need new tokens after each replacement.
    pub key_generation: u64,
    pub leader: Option<MemberId>,
    pub voters: Vec<MemberId>,
}

/// A worker's request to a full member. The connection identifies the worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Call {
    /// Waits for the read barrier. Every other call passes the barrier too.
    Read,
    /// The worker's node agent is alive.
    Heartbeat,
    /// The worker listens at these addresses.
    Addresses(Vec<String>),
    /// An API write. The reply is the status code and the body.
    Request(ApiCall),
    /// A pod's call to a key-value bucket. The reply is the call's result.
    KeyValue(Uid, String, KeyValueCall),
    /// Reports the worker's copy, if any, of the image with this canonical name. The reply is
    /// `false` after a conflict.
    ImageCopy(String, Option<ImageCopy>),
}

/// The parts of an API request that a worker chooses. It has no user, headers or query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ApiCall {
    verb: String,
    path: String,
    body: Bytes,
}

impl From<Request> for ApiCall {
    fn from(request: Request) -> Self {
        let body = match request.body {
            Body::Empty => Bytes::new(),
            Body::Bytes(bytes) => bytes,
            Body::Value(value) => value.to_string().into(),
        };
        Self {
            verb: request.method.as_verb().to_owned(),
            path: request.path,
            body,
        }
    }
}

impl ApiCall {
    fn method(&self) -> Option<Method> {
        [Method::Post, Method::Patch, Method::Delete]
            .into_iter()
            .find(|method| method.as_verb() == self.verb)
    }
}

/// The objects of a worker's view as one batch, for its next start.
fn items_of(view: &View) -> Vec<Item> {
    view.resources()
        .iter()
        .flat_map(|resource| view.list(resource, None))
        .map(|object| Item::put(object))
        .collect()
}

/// Computes the changes that a batch makes to a worker's view, for
/// [`coracle_store::Store::mirror`]. `is_complete` is set for a stream's first batch.
pub fn changes_of(
    view: &View,
    items: Vec<Item>,
    is_complete: bool,
) -> Vec<(ObjectKey, Option<Arc<Object>>)> {
    let mut gone = std::collections::BTreeSet::new();
    let mut new = Vec::new();
    // A whole batch replaces the view, so any object that it does not list is deleted.
    for resource in view.resources().iter().filter(|_| is_complete) {
        gone.extend(view.list(resource, None).map(|object| object.key().clone()));
    }
    for item in items {
        let object = match item {
            Item::Put(key, revision, attributes, body) => {
                Object::from_body(key, revision, body, attributes)
            }
            Item::Delete(key) => {
                gone.insert(key);
                continue;
            }
            Item::End(_) => continue,
        };
        let Ok(object) =
            object.inspect_err(|error| tracing::error!(%error, "a received object is damaged"))
        else {
            continue;
        };
        let key = object.key().clone();
        let old = view.object(object.key());
        // A pod may have been deleted and recreated under the same name between two batches. The
        // batch then has only the new pod, but the node must also see the deletion of the old one.
        if old.is_some_and(|old| old.metadata().uid != object.metadata().uid) {
            gone.insert(key.clone());
        } else {
            gone.remove(&key);
        }
        if old.is_none_or(|old| {
            old.revision() != object.revision() || old.attributes() != object.attributes()
        }) {
            new.push((key, Some(Arc::new(object))));
        }
    }
    gone.into_iter().map(|key| (key, None)).chain(new).collect()
}

#[cfg(test)]
mod tests;
