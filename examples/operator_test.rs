//! A kube-rs operator for a resource of its own, tested in one process under virtual time. It covers the definition with a
//! CEL rule, the status, a finalizer, and an owned Deployment whose pods start.
//!
//! `cargo test -p coracle-examples` tests it, `cargo run -p coracle-examples --example operator_test` shows it.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::{Duration, Instant};

use coracle::{Cluster, ClusterClock};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::CustomResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, PostParams};

use self::operator::{Website, WebsiteSpec};

/// The operator under test. It knows nothing of Coracle.
mod operator {
    use std::sync::Arc;
    use std::time::Duration;

    use futures_util::StreamExt as _;
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::{Api, Patch, PatchParams};
    use kube::runtime::controller::{Action, Controller};
    use kube::runtime::finalizer::{self, Event, finalizer};
    use kube::runtime::watcher::Config;
    use kube::{Client, CustomResource, KubeSchema, Resource as _, ResourceExt as _};
    use schemars::JsonSchema;
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    /// A web server under a host name.
    #[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize)]
    #[kube(group = "example.com", version = "v1", kind = "Website", namespaced, status = "WebsiteStatus")]
    pub(crate) struct WebsiteSpec {
        #[x_kube(validation = Rule::new("self == oldSelf").message("the host is immutable"))]
        pub(crate) host: String,
        pub(crate) replicas: i32,
    }

    #[derive(JsonSchema, Clone, Debug, Deserialize, Serialize)]
    pub(crate) struct WebsiteStatus {
        ready: i32,
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(client: Client) {
        Controller::new(Api::<Website>::all(client.clone()), Config::default())
            .owns(Api::<Deployment>::all(client.clone()), Config::default())
            .run(reconcile, |_, _, _| Action::requeue(Duration::from_secs(5)), Arc::new(client))
            .for_each(|_| std::future::ready(()))
            .await;
    }

    async fn reconcile(website: Arc<Website>, client: Arc<Client>) -> Result<Action, finalizer::Error<kube::Error>> {
        let websites = Api::namespaced((*client).clone(), &website.namespace().unwrap_or_default());
        let handle = |event: Event<Website>| async {
            match event {
                Event::Apply(website) => {
                    publish(&client, &website, json!({&website.spec.host: website.name_any()})).await?;
                    let status = json!({"status": WebsiteStatus { ready: deploy(&client, &website).await? }});
                    websites.patch_status(&website.name_any(), &PatchParams::default(), &Patch::Merge(status)).await?;
                }
                Event::Cleanup(website) => publish(&client, &website, json!({})).await?,
            }
            Ok(Action::await_change())
        };
        Box::pin(finalizer(&websites, "example.com/hosts", website, handle)).await
    }

    /// Sets a website's entries in a ConfigMap that all websites share. No garbage collector removes them, so the finalizer does.
    async fn publish(client: &Client, website: &Website, entries: Value) -> kube::Result<()> {
        let hosts = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "hosts"}, "data": entries});
        let manager = PatchParams::apply(&website.uid().unwrap_or_default());
        Api::<ConfigMap>::default_namespaced(client.clone())
            .patch("hosts", &manager, &Patch::Apply(hosts))
            .await
            .map(drop)
    }

    /// Applies the website's Deployment, and returns the number of its ready pods.
    async fn deploy(client: &Client, website: &Website) -> kube::Result<i32> {
        let name = website.name_any();
        let wanted = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name, "ownerReferences": [website.controller_owner_ref(&())]},
            "spec": {
                "replicas": website.spec.replicas,
                "selector": {"matchLabels": {"website": name}},
                "template": {
                    "metadata": {"labels": {"website": name}},
                    "spec": {"containers": [{"name": "web", "image": "example.com/web:1"}]},
                },
            },
        });
        let deployments = Api::<Deployment>::namespaced(client.clone(), &website.namespace().unwrap_or_default());
        let deployment =
            deployments.patch(&name, &PatchParams::apply("website-operator"), &Patch::Apply(wanted)).await?;
        Ok(deployment.status.and_then(|status| status.ready_replicas).unwrap_or(0))
    }
}

/// A cluster with the definition, the running operator, and the website `shop`.
async fn cluster_with_shop(nodes: usize) -> anyhow::Result<Cluster> {
    let builder = Cluster::builder().clock(ClusterClock::Virtual).nodes(0).fake_nodes(nodes).seed(1);
    let cluster = builder.crd(Website::crd()).start().await?;
    tokio::spawn(operator::run(cluster.client()));
    let shop = Website::new("shop", WebsiteSpec { host: "shop.example.com".into(), replicas: 2 });
    Api::default_namespaced(cluster.client()).create(&PostParams::default(), &shop).await?;
    Ok(cluster)
}

async fn life_of_a_website() -> anyhow::Result<()> {
    let cluster = cluster_with_shop(1).await?;
    let websites: Api<Website> = Api::default_namespaced(cluster.client());
    let maps: Api<ConfigMap> = Api::default_namespaced(cluster.client());
    let pods: Api<Pod> = Api::default_namespaced(cluster.client());

    cluster.wait_for("website/shop", "ready=2", Duration::from_mins(1)).await?;
    assert_eq!(maps.get("hosts").await?.data.unwrap_or_default()["shop.example.com"], "shop");

    let mut moved = websites.get("shop").await?;
    moved.spec.host = "other.example.com".into();
    let refusal = websites.replace("shop", &PostParams::default(), &moved).await.unwrap_err();
    assert!(refusal.to_string().contains("the host is immutable"), "{refusal}");

    websites.delete("shop", &DeleteParams::default()).await?;
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(websites.get_opt("shop").await?.is_none(), "the finalizer still holds the website");
    assert_eq!(maps.get("hosts").await?.data, None);
    assert_eq!(pods.list(&ListParams::default()).await?.items.len(), 0);
    cluster.shutdown().await;
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<()> {
    let started = Instant::now();
    life_of_a_website().await?;
    println!("a cluster, a definition and the life of a website took {:.0?}", started.elapsed());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_website_gets_its_pods_and_leaves_nothing_behind() {
        life_of_a_website().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_says_why_the_pods_of_the_website_do_not_run() {
        let cluster = cluster_with_shop(0).await.unwrap();
        let error = cluster.wait_for("website/shop", "ready=2", Duration::from_mins(1)).await.unwrap_err().to_string();
        for part in [r#"status: {"ready":0}"#, "pod shop-", "Unschedulable", "FailedScheduling"] {
            assert!(error.contains(part), "{error}");
        }
    }
}
