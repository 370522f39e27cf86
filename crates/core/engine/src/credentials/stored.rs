//! The objects that hold keys, revocations, admin tokens and the holder of the shared address.

use coracle_api::{Attributes, ObjectKey, canonical_json};
use coracle_raft::MemberId;
use coracle_store::{Precondition, View, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::CLUSTERS;

/// The name of the object with the newest keys. It is absent until the first replacement.
pub(super) const KEYS: &str = "keys";
/// The name of the object with the revocations. It is absent until the first one.
pub(super) const REVOCATIONS: &str = "revocations";
/// The name of the object with the users' names. It is absent until the first one is added.
pub(super) const USERS: &str = "users";

/// The name of the object with a member's admin token.
pub(super) fn admin_token(member: MemberId) -> String {
    format!("administrator-{}", member.0)
}

pub(crate) fn key(name: &str) -> ObjectKey {
    ObjectKey::new(CLUSTERS, "", name)
}

/// Returns the precondition that an object has not changed since the view.
pub(crate) fn unchanged(view: &View, name: &str) -> Precondition {
    Precondition::unchanged(view, key(name))
}

/// The contents of an object, or `None` if it is absent.
pub(crate) fn read<T: DeserializeOwned>(
    view: &View,
    name: &str,
) -> Result<Option<T>, serde_json::Error> {
    view.object(&key(name))
        .map(|object| serde_json::from_value(object.value(None)["spec"].take()))
        .transpose()
}

pub(crate) fn put(name: &str, spec: &impl Serialize) -> Write {
    let body = json!({"metadata": {"name": name}, "spec": spec});
    Write::Put {
        key: key(name),
        body: canonical_json(&body).into(),
        attributes: Attributes::new(),
    }
}
