//! A kube-rs controller, tested under virtual time against real Deployments, ReplicaSets, a
//! scheduler and nodes. Twenty minutes in the cluster take milliseconds, without Docker, etcd or a
//! network.
//!
//! Test it with `cargo test -p coracle-examples`, or watch it with
//! `cargo run -p coracle-examples --example controller_test`.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::{Duration, Instant};

use coracle::{Cluster, ClusterClock};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use tokio::time::sleep;

/// The controller under test. It puts Deployments to sleep by scaling them to zero.
mod sleeper {
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};

    use futures_util::StreamExt as _;
    use k8s_openapi::api::apps::v1::Deployment;
    use kube::api::{Api, Patch, PatchParams};
    use kube::runtime::controller::{Action, Controller};
    use kube::runtime::watcher;
    use kube::{Client, ResourceExt as _};
    use serde_json::json;

    /// The annotation that says how many seconds a Deployment may stay Available.
    pub(crate) const SLEEP_AFTER: &str = "example.com/sleep-after-seconds";

    /// The controller takes its clock as an argument: `SystemTime::now` in production, and the
    /// cluster's virtual clock in a test.
    pub(crate) struct Context {
        pub(crate) client: Client,
        pub(crate) clock: Box<dyn Fn() -> SystemTime + Send + Sync>,
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(context: Context) {
        let deployments = Api::<Deployment>::all(context.client.clone());
        Controller::new(deployments, watcher::Config::default())
            .run(reconcile, retry_later, Arc::new(context))
            .for_each(async |_| ())
            .await;
    }

    fn retry_later(_: Arc<Deployment>, _: &kube::Error, _: Arc<Context>) -> Action {
        Action::requeue(Duration::from_secs(5))
    }

    async fn reconcile(
        deployment: Arc<Deployment>,
        context: Arc<Context>,
    ) -> Result<Action, kube::Error> {
        let replicas = deployment.spec.as_ref().and_then(|spec| spec.replicas);
        if replicas == Some(0) {
            return Ok(Action::await_change());
        }
        let Some(bedtime) = bedtime(&deployment) else {
            return Ok(Action::await_change());
        };

        let now = (context.clock)();
        let remaining = bedtime.duration_since(now).unwrap_or_default();
        if !remaining.is_zero() {
            return Ok(Action::requeue(remaining));
        }

        let name = deployment.name_any();
        let namespace = deployment.namespace().unwrap_or_default();
        let api: Api<Deployment> = Api::namespaced(context.client.clone(), &namespace);
        let patch = Patch::Merge(json!({"spec": {"replicas": 0}}));
        api.patch(&name, &PatchParams::default(), &patch).await?;
        Ok(Action::await_change())
    }

    /// When the Deployment should be scaled to zero, if it has the annotation and is Available.
    fn bedtime(deployment: &Deployment) -> Option<SystemTime> {
        let annotation = deployment.annotations().get(SLEEP_AFTER)?;
        let delay = Duration::from_secs(annotation.parse().ok()?);
        Some(available_since(deployment)? + delay)
    }

    fn available_since(deployment: &Deployment) -> Option<SystemTime> {
        let status = deployment.status.as_ref()?;
        // Right after someone scales the Deployment up, its status still describes the old spec.
        // Trusting that status would put it back to sleep at once.
        if status.observed_generation < deployment.metadata.generation {
            return None;
        }
        let conditions = status.conditions.as_ref()?;
        let available = conditions
            .iter()
            .find(|condition| condition.type_ == "Available" && condition.status == "True")?;
        let since = available.last_transition_time.as_ref()?;
        Some(since.0.into())
    }
}

/// Starts a cluster under virtual time, and runs the controller against it.
async fn cluster_with_sleeper() -> anyhow::Result<Cluster> {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .fake_nodes(2)
        .seed(1)
        .start()
        .await?;

    let start_time = cluster.now();
    let started = tokio::time::Instant::now();
    let context = sleeper::Context {
        client: cluster.client(),
        clock: Box::new(move || start_time + started.elapsed()),
    };
    tokio::spawn(sleeper::run(context));
    Ok(cluster)
}

/// A Deployment of three pods that should sleep after ten minutes.
fn web_deployment() -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {
            "name": "web",
            "annotations": {sleeper::SLEEP_AFTER: "600"},
        },
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "web", "image": "example.com/web:1"}]},
            },
        },
    })
}

/// Lets virtual time pass, then counts the Deployment's pods.
async fn pods_after(cluster: &Cluster, minutes: u64) -> anyhow::Result<usize> {
    sleep(Duration::from_mins(minutes)).await;

    let pods: Api<Pod> = Api::default_namespaced(cluster.client());
    let selector = ListParams::default().labels("app=web");
    let count = pods.list(&selector).await?.items.len();
    println!("{minutes} minutes later: {count} pods");
    Ok(count)
}

async fn a_deployment_sleeps_and_is_woken() -> anyhow::Result<()> {
    let cluster = cluster_with_sleeper().await?;
    cluster.apply(&web_deployment()).await?;
    cluster
        .wait_for("deployment/web", "Available", Duration::from_secs(10))
        .await?;
    println!("the Deployment is Available");

    assert_eq!(pods_after(&cluster, 9).await?, 3, "it sleeps too early");
    assert_eq!(pods_after(&cluster, 2).await?, 0, "it does not sleep");

    // Scaling it up again gives it another ten minutes.
    let api: Api<Deployment> = Api::default_namespaced(cluster.client());
    let patch = Patch::Merge(json!({"spec": {"replicas": 5}}));
    api.patch("web", &PatchParams::default(), &patch).await?;
    println!("the Deployment is scaled up");

    assert_eq!(pods_after(&cluster, 9).await?, 5, "it does not wake");
    assert_eq!(pods_after(&cluster, 2).await?, 0, "it does not sleep again");
    cluster.shutdown().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<()> {
    let started = Instant::now();
    a_deployment_sleeps_and_is_woken().await?;
    println!("twenty minutes took {:.0?}", started.elapsed());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_deployment_sleeps_ten_minutes_after_it_became_available() {
        a_deployment_sleeps_and_is_woken().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_deployment_that_is_never_available_is_left_alone() {
        let cluster = cluster_with_sleeper().await.unwrap();

        // No node has 900 CPUs, so the pods stay Pending.
        let mut stuck = web_deployment();
        let container = &mut stuck["spec"]["template"]["spec"]["containers"][0];
        container["resources"] = json!({"requests": {"cpu": "900"}});
        cluster.apply(&stuck).await.unwrap();

        assert_eq!(pods_after(&cluster, 60).await.unwrap(), 3);
    }
}
