//! The kube-rs operator of `operator.rs`, tested in one process under virtual time. It covers the
//! definition with a CEL rule, the status, a finalizer, and an owned Deployment whose pods start.
//!
//! `cargo test -p coracle-examples` tests it, `cargo run -p coracle-examples --example
//! operator_test` shows it.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::{Duration, Instant};

use coracle::{Cluster, ClusterClock};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::CustomResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, PostParams};

use self::operator::{Website, WebsiteSpec};

mod operator;

/// A cluster with the definition, the running operator, and the website `shop`.
async fn cluster_with_shop(nodes: usize) -> anyhow::Result<Cluster> {
    let builder = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .fake_nodes(nodes)
        .seed(1);
    let cluster = builder.crd(Website::crd()).start().await?;
    tokio::spawn(operator::run(cluster.client()));
    let shop = Website::new(
        "shop",
        WebsiteSpec {
            host: "shop.example.com".into(),
            replicas: 2,
            cache: false,
        },
    );
    Api::default_namespaced(cluster.client())
        .create(&PostParams::default(), &shop)
        .await?;
    Ok(cluster)
}

async fn life_of_a_website() -> anyhow::Result<()> {
    let cluster = cluster_with_shop(1).await?;
    let websites: Api<Website> = Api::default_namespaced(cluster.client());
    let maps: Api<ConfigMap> = Api::default_namespaced(cluster.client());
    let pods: Api<Pod> = Api::default_namespaced(cluster.client());

    cluster
        .wait_for("website/shop", "ready=2", Duration::from_mins(1))
        .await?;
    assert_eq!(
        maps.get("hosts").await?.data.unwrap_or_default()["shop.example.com"],
        "shop"
    );

    let mut moved = websites.get("shop").await?;
    moved.spec.host = "other.example.com".into();
    let refusal = websites
        .replace("shop", &PostParams::default(), &moved)
        .await
        .unwrap_err();
    assert!(
        refusal.to_string().contains("the host is immutable"),
        "{refusal}"
    );

    websites.delete("shop", &DeleteParams::default()).await?;
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(
        websites.get_opt("shop").await?.is_none(),
        "the finalizer still holds the website"
    );
    assert_eq!(maps.get("hosts").await?.data, None);
    assert_eq!(pods.list(&ListParams::default()).await?.items.len(), 0);
    cluster.shutdown().await;
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<()> {
    let started = Instant::now();
    life_of_a_website().await?;
    println!(
        "a cluster, a definition and the life of a website took {:.0?}",
        started.elapsed()
    );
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
        let error = cluster
            .wait_for("website/shop", "ready=2", Duration::from_mins(1))
            .await
            .unwrap_err()
            .to_string();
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
