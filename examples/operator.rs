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
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::{self, Config, watcher};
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

/// Like [`run`], but with one of the planted bugs.
pub(crate) async fn run_with(client: Client, bug: Option<Bug>) {
    let (secrets, secrets_writer) = reflector::store();
    let operator = Arc::new(Operator {
        client: client.clone(),
        bug,
        secrets,
    });

    let websites = Api::<Website>::all(client.clone());
    let deployments = Api::<Deployment>::all(client.clone());
    // Like client-go's informers, this watcher accepts a list of any age.
    let any_version = Config {
        page_size: None,
        ..Config::default().any_semantic()
    };
    let controller = Controller::new(websites, any_version)
        .owns(deployments, Config::default())
        .run(reconcile, retry_later, Arc::clone(&operator))
        .for_each(async |_| ());

    // Two of the bugs need a watch of their own.
    let extra_watch = async {
        match bug {
            Some(Bug::TrustsCachedSecrets) => cache_secrets(client, secrets_writer).await,
            Some(Bug::WaitsForDeleteEvent) => clean_up_after_deletions(&operator).await,
            _ => {}
        }
    };
    futures_util::future::join(controller, extra_watch).await;
}

async fn cache_secrets(client: Client, writer: Writer<Secret>) {
    watcher(Api::all(client), Config::default())
        .default_backoff()
        .reflect(writer)
        .for_each(async |_| ())
        .await;
}

async fn clean_up_after_deletions(operator: &Operator) {
    let websites = Api::<Website>::all(operator.client.clone());
    let events = watcher(websites, Config::default());
    let mut events = events.default_backoff().boxed();
    while let Some(event) = events.next().await {
        let Ok(watcher::Event::Delete(website)) = event else {
            continue;
        };
        while operator.clean_up(&website).await.is_err() {
            tokio::time::sleep(RETRY).await;
        }
    }
}

fn retry_later(_: Arc<Website>, _: &finalizer::Error<kube::Error>, _: Arc<Operator>) -> Action {
    Action::requeue(RETRY)
}

async fn reconcile(
    mut website: Arc<Website>,
    operator: Arc<Operator>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let websites = operator.api::<Website>(&website);
    // A cache that lists with any resourceVersion may go back in time, and not every write can be
    // undone.
    if !operator.has(Bug::TrustsCachedWebsite) {
        let current = websites.get_opt(&website.name_any()).await;
        match current.map_err(finalizer::Error::ApplyFailed)? {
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
        let namespace = website.namespace().unwrap_or_default();
        Api::namespaced(self.client.clone(), &namespace)
    }

    async fn apply(&self, website: &Website) -> kube::Result<()> {
        let hosts = json!({&website.spec.host: website.name_any()});
        self.publish(website, hosts).await?;

        let key_is_new = self.create_key(website).await?;
        if key_is_new || !self.has(Bug::TakesKeyForService) {
            self.apply_service(website).await?;
        }

        if website.spec.cache {
            self.apply_claim(website).await?;
        } else {
            self.delete_claim(website).await?;
        }

        let deployment = self.apply_deployment(website).await?;
        self.update_status(website, deployment).await
    }

    async fn apply_service(&self, website: &Website) -> kube::Result<Service> {
        let spec = json!({
            "selector": {"website": website.name_any()},
            "ports": [{"port": 80}],
        });
        self.write(website, owned_by(website), spec).await
    }

    async fn apply_claim(&self, website: &Website) -> kube::Result<PersistentVolumeClaim> {
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        });
        self.write(website, ObjectMeta::default(), spec).await
    }

    async fn apply_deployment(&self, website: &Website) -> kube::Result<Deployment> {
        let labels = json!({"website": website.name_any()});
        let spec = json!({
            "replicas": website.spec.replicas,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "web", "image": "example.com/web:1"}]},
            },
        });
        self.write(website, owned_by(website), spec).await
    }

    async fn update_status(&self, website: &Website, deployment: Deployment) -> kube::Result<()> {
        let deployment_status = deployment.status.unwrap_or_default();
        let ready = deployment_status.ready_replicas.unwrap_or(0);
        let patch = Patch::Merge(json!({"status": WebsiteStatus { ready }}));
        self.api::<Website>(website)
            .patch_status(&website.name_any(), &PatchParams::default(), &patch)
            .await?;
        Ok(())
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
        let hosts = Patch::Apply(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "hosts"},
            "data": entries,
        }));
        // Each website is a field manager of its own, so it replaces only its own entries.
        let params = PatchParams::apply(&website.uid().unwrap_or_default());
        let config_maps = Api::<ConfigMap>::default_namespaced(self.client.clone());
        config_maps.patch("hosts", &params, &hosts).await?;
        Ok(())
    }

    /// Creates the Secret with the key of a website's sessions, and returns whether it was missing.
    async fn create_key(&self, website: &Website) -> kube::Result<bool> {
        let name = format!("{}-key", website.name_any());
        let secrets = self.api::<Secret>(website);
        let mut metadata = owned_by(website);
        let exists = if self.has(Bug::TrustsCachedSecrets) {
            metadata.generate_name = Some(format!("{name}-"));
            self.is_key_cached(&name).await
        } else {
            metadata.name = Some(name.clone());
            secrets.get_opt(&name).await?.is_some()
        };
        if exists {
            return Ok(false);
        }

        // A real operator would generate a random key.
        let key = website.uid().unwrap_or_default();
        let secret = Secret {
            metadata,
            string_data: Some([("key".to_owned(), key)].into()),
            ..Secret::default()
        };
        secrets.create(&PostParams::default(), &secret).await?;
        Ok(true)
    }

    async fn is_key_cached(&self, prefix: &str) -> bool {
        if self.secrets.wait_until_ready().await.is_err() {
            return false;
        }
        let key = self.secrets.find(|key| key.name_any().starts_with(prefix));
        key.is_some()
    }

    async fn delete_claim(&self, website: &Website) -> kube::Result<()> {
        let name = website.name_any();
        let claims = self.api::<PersistentVolumeClaim>(website);
        if claims.get_opt(&name).await?.is_some() {
            claims.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    /// Applies an object of the kind `K` under the website's name.
    async fn write<K>(
        &self,
        website: &Website,
        mut metadata: ObjectMeta,
        spec: Value,
    ) -> kube::Result<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + std::fmt::Debug,
    {
        let name = website.name_any();
        metadata.name = Some(name.clone());
        let object = Patch::Apply(json!({
            "apiVersion": K::api_version(&()),
            "kind": K::kind(&()),
            "metadata": metadata,
            "spec": spec,
        }));
        let params = PatchParams::apply("website-operator");
        self.api(website).patch(&name, &params, &object).await
    }
}

/// The metadata of an object that the garbage collector deletes together with its website.
fn owned_by(website: &Website) -> ObjectMeta {
    let owner = website.controller_owner_ref(&());
    ObjectMeta {
        owner_references: owner.map(|owner| vec![owner]),
        ..ObjectMeta::default()
    }
}
