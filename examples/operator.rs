//! A kube-rs operator for websites, which knows nothing of Coracle. `operator_test.rs` tests it,
//! and `search_test.rs` finds the bugs that [`run_with`] plants in it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Secret, Service};
use kube::api::{Api, DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::core::NamespaceResourceScope;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{
    Event, finalizer, {self},
};
use kube::runtime::reflector::{
    Store, {self},
};
use kube::runtime::watcher::{
    Config, watcher, {self},
};
use kube::{Client, CustomResource, KubeSchema, Resource, ResourceExt as _};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const RETRY: Duration = Duration::from_secs(5);

/// A web server under a host name.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize)]
#[kube(
    group = "example.com",
    version = "v1",
    kind = "Website",
    namespaced,
    status = "WebsiteStatus"
)]
pub(crate) struct WebsiteSpec {
    #[x_kube(validation = Rule::new("self == oldSelf").message("the host is immutable"))]
    pub(crate) host: String,
    pub(crate) replicas: i32,
    /// Whether the website has a claim for its cache.
    pub(crate) cache: bool,
}

#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize)]
pub(crate) struct WebsiteStatus {
    pub(crate) ready: i32,
}

/// Mistakes that no test without faults shows: two from a stale view, two from a crash between two
/// writes, and two from a missed event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Creates a key with a generated name whenever its cache of Secrets has none.
    TrustsCachedSecrets,
    /// Acts on its cached website, and deletes the claim if that wants none.
    TrustsCachedWebsite,
    /// Creates the Service only together with the key.
    TakesKeyForService,
    /// Removes its finalizer before it cleans up.
    RemovesFinalizerFirst,
    /// Has no finalizer, and cleans up at the event of the deletion.
    WaitsForDeleteEvent,
    /// Cleans up the claim only if the website's last spec has one.
    ExpectsEverySpec,
}

struct Operator {
    client: Client,
    bug: Option<Bug>,
    secrets: Store<Secret>,
}

/// Runs until it is dropped.
pub(crate) async fn run(client: Client) {
    run_with(client, None).await;
}

/// The same with a planted bug.
pub(crate) async fn run_with(client: Client, bug: Option<Bug>) {
    let (secrets, writer) = reflector::store();
    let operator = Arc::new(Operator {
        client: client.clone(),
        bug,
        secrets,
    });
    let controller = Controller::new(
        Api::<Website>::all(client.clone()),
        Config {
            page_size: None,
            ..Config::default().any_semantic()
        },
    )
    .owns(Api::<Deployment>::all(client.clone()), Config::default())
    .run(
        reconcile,
        |_, _, _| Action::requeue(RETRY),
        Arc::clone(&operator),
    )
    .for_each(async |_| ());
    let planted = async {
        if bug == Some(Bug::TrustsCachedSecrets) {
            watcher(Api::all(client), Config::default())
                .default_backoff()
                .reflect(writer)
                .for_each(async |_| ())
                .await;
        } else if bug == Some(Bug::WaitsForDeleteEvent) {
            let mut events = watcher(Api::<Website>::all(client), Config::default())
                .default_backoff()
                .boxed();
            while let Some(event) = events.next().await {
                let Ok(watcher::Event::Delete(website)) = event else {
                    continue;
                };
                while operator.clean_up(&website).await.is_err() {
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    };
    futures_util::future::join(controller, planted).await;
}

async fn reconcile(
    mut website: Arc<Website>,
    operator: Arc<Operator>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let websites = operator.api::<Website>(&website);
    // A cache that lists with any resourceVersion may go back in time, and not every write can be
    // undone.
    if !operator.has(Bug::TrustsCachedWebsite) {
        match websites
            .get_opt(&website.name_any())
            .await
            .map_err(finalizer::Error::ApplyFailed)?
        {
            Some(current) => website = Arc::new(current),
            None => return Ok(Action::await_change()),
        }
    }
    let handle = async |event| {
        let done = match event {
            Event::Apply(website) => operator.apply(&website).await,
            Event::Cleanup(website) => operator.clean_up(&website).await,
        };
        done.map(|()| Action::await_change())
    };
    if operator.has(Bug::WaitsForDeleteEvent) {
        return handle(Event::Apply(website))
            .await
            .map_err(finalizer::Error::ApplyFailed);
    }
    Box::pin(finalizer(&websites, "example.com/hosts", website, handle)).await
}

impl Operator {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(
        &self,
        website: &Website,
    ) -> Api<K> {
        Api::namespaced(
            self.client.clone(),
            &website.namespace().unwrap_or_default(),
        )
    }

    async fn apply(&self, website: &Website) -> kube::Result<()> {
        let name = website.name_any();
        let owners = [website.controller_owner_ref(&())];
        self.publish(website, json!({&website.spec.host: name}))
            .await?;
        if self.create_key(website).await? || !self.has(Bug::TakesKeyForService) {
            let spec = json!({"selector": {"website": name}, "ports": [{"port": 80}]});
            self.write::<Service>(website, json!({"ownerReferences": owners}), spec)
                .await?;
        }
        if website.spec.cache {
            let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
            self.write::<PersistentVolumeClaim>(website, json!({}), spec)
                .await?;
        } else {
            self.delete_claim(website).await?;
        }
        let spec = json!({
            "replicas": website.spec.replicas,
            "selector": {"matchLabels": {"website": name}},
            "template": {
                "metadata": {"labels": {"website": name}},
                "spec": {"containers": [{"name": "web", "image": "example.com/web:1"}]},
            },
        });
        let deployment = self
            .write::<Deployment>(website, json!({"ownerReferences": owners}), spec)
            .await?;
        let ready = deployment
            .status
            .and_then(|status| status.ready_replicas)
            .unwrap_or(0);
        let status = Patch::Merge(json!({"status": WebsiteStatus { ready }}));
        self.api::<Website>(website)
            .patch_status(&name, &PatchParams::default(), &status)
            .await
            .map(drop)
    }

    /// Removes what no garbage collector removes: the claim, which has no owner, and the entry in
    /// the shared ConfigMap.
    async fn clean_up(&self, website: &Website) -> kube::Result<()> {
        if self.has(Bug::RemovesFinalizerFirst) {
            let none = Patch::Merge(json!({"metadata": {"finalizers": null}}));
            self.api::<Website>(website)
                .patch(&website.name_any(), &PatchParams::default(), &none)
                .await?;
        }
        if website.spec.cache || !self.has(Bug::ExpectsEverySpec) {
            self.delete_claim(website).await?;
        }
        self.publish(website, json!({})).await
    }

    /// Sets a website's entries in a ConfigMap that all websites share.
    async fn publish(&self, website: &Website, entries: Value) -> kube::Result<()> {
        let hosts = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "hosts"}, "data": entries});
        let manager = PatchParams::apply(&website.uid().unwrap_or_default());
        Api::<ConfigMap>::default_namespaced(self.client.clone())
            .patch("hosts", &manager, &Patch::Apply(hosts))
            .await
            .map(drop)
    }

    /// Creates the Secret with the key of a website's sessions, and returns whether it was missing.
    async fn create_key(&self, website: &Website) -> kube::Result<bool> {
        let name = format!("{}-key", website.name_any());
        let secrets = self.api::<Secret>(website);
        let mut metadata = ObjectMeta {
            owner_references: Some(website.controller_owner_ref(&()).into_iter().collect()),
            ..ObjectMeta::default()
        };
        let exists = if self.has(Bug::TrustsCachedSecrets) {
            metadata.generate_name = Some(format!("{name}-"));
            self.secrets.wait_until_ready().await.is_ok()
                && self
                    .secrets
                    .find(|key| key.name_any().starts_with(&name))
                    .is_some()
        } else {
            metadata.name = Some(name.clone());
            secrets.get_opt(&name).await?.is_some()
        };
        if !exists {
            // The uid stands for a random key.
            let string_data = Some([("key".to_owned(), website.uid().unwrap_or_default())].into());
            secrets
                .create(
                    &PostParams::default(),
                    &Secret {
                        metadata,
                        string_data,
                        ..Secret::default()
                    },
                )
                .await?;
        }
        Ok(!exists)
    }

    async fn delete_claim(&self, website: &Website) -> kube::Result<()> {
        let name = website.name_any();
        let claims = self.api::<PersistentVolumeClaim>(website);
        if claims.get_opt(&name).await?.is_some() {
            claims.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    /// Applies the object of a kind that has the website's name.
    async fn write<K>(&self, website: &Website, mut metadata: Value, spec: Value) -> kube::Result<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + std::fmt::Debug,
    {
        metadata["name"] = website.name_any().into();
        let object = json!({"apiVersion": K::api_version(&()), "kind": K::kind(&()), "metadata": metadata, "spec": spec});
        self.api(website)
            .patch(
                &website.name_any(),
                &PatchParams::apply("website-operator"),
                &Patch::Apply(object),
            )
            .await
    }
}
