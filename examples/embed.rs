//! A cluster inside a program. The Deployment of `examples/web` runs in memory without a socket,
//! and an in-process `kube::Client` inspects it.
//!
//! `cargo run -p coracle-examples --example embed`
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::{Duration, Instant};

use anyhow::Context as _;
use coracle::Cluster;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, LogParams};
use kube::{Client, ResourceExt as _};

const MANIFESTS: [&str; 3] = [
    include_str!("web/configmap.yaml"),
    include_str!("web/deployment.yaml"),
    include_str!("web/service.yaml"),
];

const DEPLOYMENT: &str = "deployment/express-api-deployment";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let started = Instant::now();
    let report = |message: &str| println!("{:>8.1?}  {message}", started.elapsed());

    // Your program would add its own images, with `include_bytes!("guest.wasm")`.
    let mut builder = Cluster::builder();
    for (name, bytes) in coracle_cli::BUILTIN_IMAGES {
        builder = builder.image(*name, *bytes);
    }
    let cluster = builder.start().await?;
    report("the cluster is ready: in memory, one node, no socket");

    for manifest in MANIFESTS {
        for applied in cluster.apply(manifest).await? {
            report(&applied.to_string());
        }
    }
    cluster
        .wait_for(DEPLOYMENT, "Available", Duration::from_mins(2))
        .await?;
    report("the Deployment is Available");

    let api: Api<Pod> = Api::default_namespaced(cluster.client());
    let selector = ListParams::default().labels("app=express-api");
    let pods = api.list(&selector).await?.items;
    for pod in &pods {
        report(&describe(pod));
    }

    let greeting = call_service(&cluster.client()).await?;
    report(&format!("GET express-api: {}", greeting.trim()));

    let first_pod = pods.first().context("there are no pods")?.name_any();
    let last_lines = LogParams {
        tail_lines: Some(3),
        ..LogParams::default()
    };
    let log = api.logs(&first_pod, &last_lines).await?;
    for line in log.lines() {
        report(&format!("log of {first_pod}: {line}"));
    }

    cluster.shutdown().await?;
    report("the cluster has stopped, and left nothing behind");
    Ok(())
}

/// A pod's name, phase and IP address.
fn describe(pod: &Pod) -> String {
    let status = pod.status.clone().unwrap_or_default();
    let phase = status.phase.unwrap_or_default();
    let address = status.pod_ip.unwrap_or_default();
    format!("{}  {phase}  {address}", pod.name_any())
}

/// Sends a request to the Service through the API server's proxy.
async fn call_service(client: &Client) -> anyhow::Result<String> {
    let path = "/api/v1/namespaces/default/services/express-api:80/proxy/";
    let request = http::Request::get(path).body(Vec::new())?;
    Ok(client.request_text(request).await?)
}
