//! Runs the WebAssembly service of `examples/web` under virtual time, where several minutes of a
//! crash loop take seconds.
//!
//! Test it with `cargo test -p coracle-examples`, or watch it with
//! `cargo run -p coracle-examples --example crash_loop_test`.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::{Duration, Instant};

use coracle::{Cluster, ClusterClock};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{Api, ListParams, Patch, PatchParams};
use serde_json::json;

const MANIFESTS: [&str; 3] = [
    include_str!("web/configmap.yaml"),
    include_str!("web/deployment.yaml"),
    include_str!("web/service.yaml"),
];

const DEPLOYMENT: &str = "deployment/express-api-deployment";

/// How often each pod's container has been restarted.
async fn restart_counts(cluster: &Cluster) -> anyhow::Result<Vec<i32>> {
    let api: Api<Pod> = Api::default_namespaced(cluster.client());
    let selector = ListParams::default().labels("app=express-api");
    let pods = api.list(&selector).await?;
    Ok(pods.into_iter().map(restart_count).collect())
}

fn restart_count(pod: Pod) -> i32 {
    let status = pod.status.unwrap_or_default();
    let containers = status.container_statuses.unwrap_or_default();
    containers.first().map_or(0, |first| first.restart_count)
}

async fn set_password(cluster: &Cluster, password: &str) -> anyhow::Result<()> {
    let api: Api<ConfigMap> = Api::default_namespaced(cluster.client());
    let params = PatchParams::default();
    let patch = Patch::Merge(json!({"data": {"DB_PASSWORD": password}}));
    api.patch("express-api-config", &params, &patch).await?;
    Ok(())
}

async fn a_wrong_password_is_a_crash_loop_and_the_right_one_heals_it() -> anyhow::Result<()> {
    let mut builder = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(1)
        .seed(1);
    // Your program would add its own images, with `include_bytes!("guest.wasm")`.
    for (name, bytes) in coracle_cli::BUILTIN_IMAGES {
        builder = builder.image(*name, *bytes);
    }
    let cluster = builder.start().await?;

    for manifest in MANIFESTS {
        let broken = manifest.replace("DB_PASSWORD: correct-horse", "DB_PASSWORD: wrong");
        cluster.apply(&broken).await?;
    }

    // The four pods exit as soon as they start. The first restart is immediate, and the next ones
    // back off for 10, 20, 40 and 80 seconds.
    let mut expected = 0;
    for seconds in [5, 10, 20, 40, 80] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        expected += 1;
        let restarts = restart_counts(&cluster).await?;
        println!("{seconds:>4} s later: {restarts:?} restarts");
        assert_eq!(restarts, [expected; 4]);
    }

    // The pods read the corrected password at their next restart.
    set_password(&cluster, "correct-horse").await?;
    let corrected_at = cluster.now();
    cluster
        .wait_for(DEPLOYMENT, "Available", Duration::from_mins(5))
        .await?;
    let waited = cluster.now().duration_since(corrected_at)?;
    println!("Available after {waited:.0?}, when the last back-off was over");

    let path = "/api/v1/namespaces/default/services/express-api:80/proxy/";
    let request = http::Request::get(path).body(Vec::new())?;
    let answer = cluster.client().request_text(request).await?;
    println!("GET express-api: {}", answer.trim());
    assert!(answer.starts_with("Hello from express-api"), "{answer}");

    cluster.shutdown().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<()> {
    let started = Instant::now();
    a_wrong_password_is_a_crash_loop_and_the_right_one_heals_it().await?;
    println!("it took {:.1?}", started.elapsed());
    Ok(())
}

#[cfg(test)]
mod tests {
    #[tokio::test(start_paused = true)]
    async fn a_wrong_password_is_a_crash_loop_and_the_right_one_heals_it() {
        super::a_wrong_password_is_a_crash_loop_and_the_right_one_heals_it()
            .await
            .unwrap();
    }
}
