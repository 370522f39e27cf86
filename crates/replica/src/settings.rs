//! Reads and writes the cluster-wide settings in the replicated state.

use coracle_api::cluster::settings::{ClusterSettings, SettingsObject};
use coracle_api::{Attributes, Status, canonical_json};
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::Value;

use crate::replica::Replica;

/// The attempts to change the settings under concurrent writes.
const TRIES: u32 = 5;

/// Changes the named settings and returns all of them.
pub async fn change(replica: &Replica, asked: &[u8]) -> Result<ClusterSettings, Status> {
    let asked: Value =
        serde_json::from_slice(asked).map_err(|error| Status::bad_request(error.to_string()))?;
    let known = serde_json::to_value(ClusterSettings::default()).unwrap_or_default();
    let named = asked
        .as_object()
        .ok_or_else(|| Status::bad_request("the settings must be a JSON object"))?;
    if let Some(unknown) = named.keys().find(|name| known.get(name.as_str()).is_none()) {
        return Err(Status::bad_request(format!(
            "there is no setting {unknown:?}"
        )));
    }
    for _ in 0..TRIES {
        replica.read().await?;
        let view = replica.view();
        let mut value = serde_json::to_value(view.settings()).unwrap_or_default();
        for (name, setting) in named {
            value[name.as_str()] = setting.clone();
        }
        let settings: ClusterSettings = serde_json::from_value(value)
            .map_err(|error| Status::bad_request(error.to_string()))?;
        settings.check().map_err(Status::bad_request)?;
        let is_stored = settings == view.settings() && !are_unreadable(&view);
        if is_stored || replica.propose(put(&view, &settings)).await?.is_ok() {
            return Ok(settings);
        }
    }
    Err(Status::internal(
        "other clients keep changing the settings; try again",
    ))
}

/// Whether the stored settings cannot be decoded. See [`View::settings`] for the values that apply
/// then.
pub fn are_unreadable(view: &View) -> bool {
    view.object(&ClusterSettings::key())
        .is_some_and(|stored| view.decode::<SettingsObject>(stored).is_none())
}

fn put(view: &View, settings: &ClusterSettings) -> Transaction {
    let key = ClusterSettings::key();
    let precondition = match view.object(&key) {
        Some(object) => Precondition::At(key.clone(), object.revision()),
        None => Precondition::Absent(key.clone()),
    };
    let put = Write::Put {
        key,
        body: canonical_json(&settings.body()).into(),
        attributes: Attributes::new(),
    };
    Transaction {
        preconditions: vec![precondition],
        writes: vec![put],
        ..Transaction::default()
    }
}
