//! A change of one setting never undoes a concurrent change of another.
//!
//! Simulated clients change one setting at a time, so a write that changes two has put an old value
//! back.

use coracle_api::cluster::settings::{ClusterSettings, SETTINGS};
use coracle_store::Change;
use serde_json::json;

use super::spec;
use crate::invariants::{Broken, Checked};

pub(super) fn changed(change: &Change) -> Checked {
    let written = change.new.as_deref();
    let Some(new) = written.filter(|object| object.key().resource == SETTINGS) else {
        return Ok(());
    };
    let new = spec(new);
    let defaults = || json!(ClusterSettings::default());
    let old = change.old.as_deref().map_or_else(defaults, spec);
    let settings = new.as_object().into_iter().flatten();
    let differences = settings.filter(|(name, value)| old[name] != **value);
    if differences.count() <= 1 {
        return Ok(());
    }
    Err(Broken {
        property: "no change of a setting is lost",
        violation: format!("revision {} turns {old} into {new}", change.revision),
    })
}
