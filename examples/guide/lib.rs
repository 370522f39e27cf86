//! src/lib.rs: an operator that gives each Database a password and a server.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, Patch, PatchParams, PostParams};
use kube::runtime::Controller;
use kube::runtime::controller::Action;
use kube::runtime::watcher::Config;
use kube::{Client, CustomResource, Resource as _, ResourceExt as _};
use serde_json::{from_value, json};

#[derive(
    CustomResource, Clone, Debug, serde::Deserialize, serde::Serialize, schemars::JsonSchema,
)]
#[kube(group = "example.com", version = "v1", kind = "Database", namespaced)]
pub struct DatabaseSpec {
    pub image: String,
}

pub async fn run(client: Client) {
    Controller::new(Api::<Database>::all(client.clone()), Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(Duration::from_secs(5)),
            Arc::new(client),
        )
        .for_each(async |_| ())
        .await;
}

async fn reconcile(database: Arc<Database>, client: Arc<Client>) -> kube::Result<Action> {
    let name = database.name_any();
    let namespace = database.namespace().unwrap_or_default();
    let metadata = json!({"name": name, "ownerReferences": [database.controller_owner_ref(&())]});
    let password = json!({"metadata": metadata, "stringData": {"password": database.uid()}}); // draw a real one at random
    let server = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": {
        "selector": {"matchLabels": {"database": name}},
        "template": {"metadata": {"labels": {"database": name}}, "spec": {"containers": [
            {"name": "server", "image": database.spec.image, "readinessProbe": {"tcpSocket": {"port": 5432}}},
        ]}},
    }});

    let secrets = Api::<Secret>::namespaced((*client).clone(), &namespace);
    if secrets.get_opt(&name).await?.is_none() {
        secrets
            .create(&PostParams::default(), &from_value(password).unwrap())
            .await?;
    }
    let servers = Api::<StatefulSet>::namespaced((*client).clone(), &namespace);
    servers
        .patch(
            &name,
            &PatchParams::apply("databases"),
            &Patch::Apply(server),
        )
        .await?;
    Ok(Action::await_change())
}
