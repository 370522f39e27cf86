//! The kube-rs operator of `operator.rs`, tested in one process under virtual time. The test covers
//! a CRD with a CEL rule, the status, a finalizer, and an owned Deployment whose pods start.
//!
//! Test it with `cargo test -p coracle-examples`, or watch it with
//! `cargo run -p coracle-examples --example operator_test`.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::{Duration, Instant};

use coracle::{Cluster, ClusterClock};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::CustomResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, PostParams};

use self::operator::{Website, WebsiteSpec};

mod operator;

const MINUTE: Duration = Duration::from_mins(1);

/// Starts a cluster with the CRD, runs the operator against it, and creates the Website `shop`.
async fn cluster_with_shop(nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .fake_nodes(nodes)
        .seed(1)
        .crd(Website::crd())
        .start()
        .await?;
    tokio::spawn(operator::run(cluster.client()));

    let spec = WebsiteSpec {
        host: "shop.example.com".into(),
        replicas: 2,
        cache: false,
    };
    let shop = Website::new("shop", spec);
    let websites: Api<Website> = Api::default_namespaced(cluster.client());
    websites.create(&PostParams::default(), &shop).await?;
    Ok(cluster)
}

async fn life_of_a_website() -> anyhow::Result<()> {
    let cluster = cluster_with_shop(1).await?;
    let websites: Api<Website> = Api::default_namespaced(cluster.client());
    let config_maps: Api<ConfigMap> = Api::default_namespaced(cluster.client());
    let pods: Api<Pod> = Api::default_namespaced(cluster.client());

    // The operator starts the pods and publishes the host name.
    cluster.wait_for("website/shop", "ready=2", MINUTE).await?;
    let hosts = config_maps.get("hosts").await?.data.unwrap_or_default();
    assert_eq!(hosts["shop.example.com"], "shop");

    // The CRD's CEL rule rejects a change of the host.
    let mut shop = websites.get("shop").await?;
    shop.spec.host = "other.example.com".into();
    let params = PostParams::default();
    let result = websites.replace("shop", &params, &shop).await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("the host is immutable"), "{error}");

    // After a deletion, the finalizer removes the host name and the garbage collector the pods.
    websites.delete("shop", &DeleteParams::default()).await?;
    tokio::time::sleep(MINUTE).await;
    let shop = websites.get_opt("shop").await?;
    assert!(shop.is_none(), "the finalizer still holds the website");
    assert_eq!(config_maps.get("hosts").await?.data, None);
    assert_eq!(pods.list(&ListParams::default()).await?.items.len(), 0);

    cluster.shutdown().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<()> {
    let started = Instant::now();
    life_of_a_website().await?;
    println!("the life of a website took {:.0?}", started.elapsed());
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
        let result = cluster.wait_for("website/shop", "ready=2", MINUTE).await;
        let error = result.unwrap_err().to_string();
        for part in [
            r#"status: {"ready":0}"#,
            "pod shop-",
            "Unschedulable",
            "FailedScheduling",
        ] {
            assert!(error.contains(part), "{error}");
        }
    }
}
