//! Reads and writes the cluster-wide settings in the replicated state.

use coracle_api::cluster::settings::{ClusterSettings, SettingsObject};
use coracle_api::{Attributes, Status, canonical_json};
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::Value;

use crate::replica::Replica;

/// The attempts to change the settings under concurrent writes.
const TRIES: u32 = 5;

/// Changes the named settings and returns all of them.
pub(crate) async fn change(replica: &Replica, asked: &[u8]) -> Result<ClusterSettings, Status> {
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
pub(crate) fn are_unreadable(view: &View) -> bool {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Cluster, ClusterClock};

    #[tokio::test(start_paused = true)]
    async fn unreadable_settings_admit_no_privileged_pod_until_they_are_set_again() {
        const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p},
            spec: {hostNetwork: true, containers: [{name: c, image: i}]}}";
        let cluster = Cluster::builder()
            .clock(ClusterClock::Virtual)
            .nodes(0)
            .start()
            .await
            .unwrap();
        let server = cluster.server();
        let body = json!({"metadata": {"name": "cluster"}, "spec": {"podSecurity": "baseline", "nodeGraceSeconds": "x"}});
        let key = ClusterSettings::key();
        let put = Write::Put {
            key,
            body: canonical_json(&body).into(),
            attributes: Attributes::new(),
        };
        server
            .replica
            .propose(Transaction {
                writes: vec![put],
                ..Transaction::default()
            })
            .await
            .unwrap()
            .unwrap();

        let refusal = cluster.apply(POD).await.unwrap_err().to_string();
        assert!(refusal.contains("violates PodSecurity"), "{refusal}");
        assert!(
            cluster
                .member_health()
                .warnings
                .concat()
                .contains("`coracle settings`")
        );
        change(&server.replica, br#"{"podSecurity": "privileged"}"#)
            .await
            .unwrap();
        cluster.apply(POD).await.unwrap();
        assert_eq!(cluster.member_health().warnings, [""; 0]);
    }
}
