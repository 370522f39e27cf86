//! src/lib.rs: an operator that gives each Database a password and a server.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::watcher::Config;
use kube::{Client, CustomResource, Resource as _, ResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Database", namespaced)]
pub struct DatabaseSpec {
    pub image: String,
}

pub async fn run(client: Client) {
    let databases = Api::<Database>::all(client.clone());
    Controller::new(databases, Config::default())
        .run(reconcile, retry_later, Arc::new(client))
        .for_each(async |_| ())
        .await;
}

async fn reconcile(database: Arc<Database>, client: Arc<Client>) -> kube::Result<Action> {
    let name = database.name_any();
    let namespace = database.namespace().unwrap_or_default();
    let secrets = Api::<Secret>::namespaced(Client::clone(&client), &namespace);
    let servers = Api::<StatefulSet>::namespaced(Client::clone(&client), &namespace);

    let secret = password_secret(&database);
    if secrets.get_opt(&name).await?.is_none() {
        secrets.create(&PostParams::default(), &secret).await?;
    }

    let params = PatchParams::apply("databases");
    let server = Patch::Apply(stateful_set(&database));
    servers.patch(&name, &params, &server).await?;
    Ok(Action::await_change())
}

fn retry_later(_: Arc<Database>, _: &kube::Error, _: Arc<Client>) -> Action {
    Action::requeue(Duration::from_secs(5))
}

/// The metadata of an object that is deleted together with its Database.
fn owned_by(database: &Database) -> ObjectMeta {
    let owner = database.controller_owner_ref(&());
    ObjectMeta {
        name: Some(database.name_any()),
        owner_references: owner.map(|owner| vec![owner]),
        ..ObjectMeta::default()
    }
}

fn password_secret(database: &Database) -> Secret {
    // A real operator would generate a random password.
    let password = database.uid().unwrap_or_default();
    Secret {
        metadata: owned_by(database),
        string_data: Some([("password".to_owned(), password)].into()),
        ..Secret::default()
    }
}

fn stateful_set(database: &Database) -> Value {
    let labels = json!({"database": database.name_any()});
    let container = json!({
        "name": "server",
        "image": database.spec.image,
        "readinessProbe": {"tcpSocket": {"port": 5432}},
    });
    json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": owned_by(database),
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [container]},
            },
        },
    })
}
