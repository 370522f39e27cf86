//! No write with a credential is committed after the credential's revocation.
//!
//! There is one exception. A member accepts its own admin token until it stops, even after its
//! removal, because that token must work without any state.

use coracle_raft::MemberId;
use coracle_store::{Change, View};
use serde_json::{Value, json};

use super::{Ledger, Subject, key_generation, state_before};
use crate::invariants::{Broken, Checked};

/// The namespace and the name prefix of the ConfigMaps that holders of credentials write.
pub(crate) const NAMESPACE: &str = "kube-public";
const PREFIX: &str = "written-with-";

/// The object that a write with a credential of the ledger leaves behind. `nonce` makes each write
/// a change.
pub(crate) fn trace(credential: usize, via: MemberId, nonce: u64) -> Value {
    json!({
        "kind": "ConfigMap",
        "apiVersion": "v1",
        "metadata": {"name": format!("{PREFIX}{credential}"), "namespace": NAMESPACE},
        "data": {"via": via.0.to_string(), "nonce": nonce.to_string()},
    })
}

pub(super) fn changed(ledger: &Ledger, view: &View, change: &Change) -> Checked {
    let Some(object) = &change.new else {
        return Ok(());
    };
    let index = object.key().name.strip_prefix(PREFIX);
    let Some(index) = index.and_then(|index| index.parse::<usize>().ok()) else {
        return Ok(());
    };
    let Some(before) = state_before(view, change.revision) else {
        return Ok(());
    };
    let credential = &ledger.credentials[index];
    let via = object.value(None)["data"]["via"].take();
    let is_revoked = match &credential.subject {
        Subject::Admin { member, .. } if via == member.0.to_string().as_str() => {
            key_generation(&before) > credential.keys.generation
        }
        _ => credential.is_revoked_in(&before),
    };
    if !is_revoked {
        return Ok(());
    }
    Err(Broken {
        property: "no write after a revocation",
        violation: format!(
            "revision {} was written through member {via} with the revoked {credential:?}",
            change.revision
        ),
    })
}
