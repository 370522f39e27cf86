//! A revoked join token admits no machine, and no token yields keys that are newer than itself.
//!
//! A token is revoked by its deletion, by new keys, and by the removal of a member that created or
//! used it.

use coracle_api::resources::SECRETS;
use coracle_api::{ObjectKey, Revision};
use coracle_engine::Wants;
use coracle_store::View;

use super::{ClusterKeys, Ledger, is_removed, key_generation, state_before};
use crate::invariants::{Broken, Checked};

/// Checks a machine that entered the member list at `revision` with this token.
pub(super) fn listed(ledger: &Ledger, view: &View, revision: Revision, token: usize) -> Checked {
    state_before(view, revision).map_or(Ok(()), |before| check(ledger, &before, token))
}

/// Checks a machine that got `keys` for this token. `before` is the state when it sent its request.
/// A repeated join writes nothing, so only its response reveals it.
pub(crate) fn answered(
    ledger: &Ledger,
    before: &View,
    token: usize,
    keys: &ClusterKeys,
) -> Checked {
    let issued = &ledger.tokens[token];
    if keys.generation > issued.generation {
        return broken(format!("{issued:?} has yielded {keys:?}"));
    }
    check(ledger, before, token)
}

fn check(ledger: &Ledger, view: &View, token: usize) -> Checked {
    let issued = &ledger.tokens[token];
    let name = format!("bootstrap-token-{}", issued.id);
    let secret = ObjectKey::new(SECRETS, "kube-system", &name);
    let users = ledger.admitted_by(view, token);
    let revocation = if view.object(&secret).is_none() {
        "its deletion"
    } else if key_generation(view) > issued.generation {
        "the replacement of the keys"
    } else if is_removed(view, issued.maker) {
        "the removal of its creator"
    } else if users.iter().any(|user| user.wants == Wants::Removed) {
        "the removal of a member that used it"
    } else {
        return Ok(());
    };
    broken(format!("{issued:?} admits a machine after {revocation}"))
}

fn broken(violation: String) -> Checked {
    Err(Broken {
        property: "no join after a revocation",
        violation,
    })
}
