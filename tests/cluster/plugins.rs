//! Plugins: deploying, calling, updating and removing them.

mod borrowing;
mod checks;
#[cfg(target_os = "linux")]
mod endurance;
mod hosts;
mod initialization;
mod isolation;
mod pressure;
mod restarts;
mod slices;
mod synchronous;
mod tenants;

use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;

use coracle::api::{Method, Request, UserInfo};
use coracle::component::{CallError, CallErrorKind, Caller, HasCaller, Interface};
use coracle::plugin::{FileAccess, Instances, Plugin, PluginBuilder, PluginError, PluginErrorKind};
use coracle::{Cluster, ClusterBuilder, ClusterClock, ErrorKind, PodSecurityLevel};
use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio::time::Instant;

use self::bindings::Pricing;
use self::bindings::test::shop::stock;
use crate::support::waiting::eventually;

mod bindings {
    coracle::bindgen!(Pricing {
        inline: "
            package test:shop@1.0.0;
            interface stock { count: func() -> u32; }
            world pricing { import stock; export quote: func(count: u32) -> u32; }
        ",
    });
}

/// A timeout that nothing here should reach.
const TIMEOUT: Duration = Duration::from_mins(3);
const STOCK: &str = "test:shop/stock";

// The counts that make `priced` misbehave.
const TRAP: u32 = 1_001;
const SPIN: u32 = 1_002;
const GROW_128_MIB: u32 = 1_003;
/// The count for which `priced` returns how many calls its instance has had.
const CALLS: u32 = 1_004;

/// A component that multiplies the count by a price.
fn priced(price: u32) -> String {
    format!(
        r#"(component
    (core module $m
        (memory 1)
        (global $calls (mut i32) (i32.const 0))
        (func (export "f") (param $count i32) (result i32)
            (global.set $calls (i32.add (global.get $calls) (i32.const 1)))
            (if (i32.eq (local.get $count) (i32.const {TRAP})) (then unreachable))
            (if (i32.eq (local.get $count) (i32.const {SPIN})) (then (loop $again (br $again))))
            (if (i32.eq (local.get $count) (i32.const {GROW_128_MIB}))
                (then (drop (memory.grow (i32.const 2048)))))
            (if (i32.eq (local.get $count) (i32.const {CALLS})) (then (return (global.get $calls))))
            (i32.mul (local.get $count) (i32.const {price}))))
    (core instance $i (instantiate $m))
    (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "f"))))"#
    )
}

/// A component that passes every check, but whose start function traps.
fn trapping_at_start() -> String {
    let start = "(memory 1) (func $start unreachable) (start $start)";
    priced(1).replace("(memory 1)", start)
}

/// A component with 15 pages of memory that returns the host's stock.
const STOCKED: &str = r#"(component
    (import "test:shop/stock@1.0.0" (instance $stock (export "count" (func (result u32)))))
    (core func $count (canon lower (func $stock "count")))
    (core module $m
        (import "" "count" (func $count (result i32)))
        (memory 15)
        (func (export "f") (param i32) (result i32) (call $count)))
    (core instance $i (instantiate $m (with "" (instance (export "count" (func $count))))))
    (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "f"))))"#;

struct Stock;

/// The stock is 7, unless the call's context says otherwise.
impl stock::Host for Caller<'_, Stock> {
    async fn count(&mut self) -> u32 {
        if let Some(barrier) = self.local_context::<Arc<Barrier>>() {
            barrier.wait().await;
        }
        if let Some(time) = self.local_context::<Duration>() {
            tokio::time::sleep(*time).await;
        }
        if let Some(thread) = self.local_context::<ThreadId>() {
            return u32::from(*thread == std::thread::current().id());
        }
        self.context::<u32>().map_or(7, |count| *count)
    }
}

fn host() -> ClusterBuilder {
    let add_to_linker = stock::add_to_linker::<_, HasCaller<Stock>>;
    let stock = Interface::new([format!("{STOCK}@1.0.0")], add_to_linker, |_| Stock);
    Cluster::builder().nodes(1).interface(stock)
}

fn virtual_host() -> ClusterBuilder {
    host().clock(ClusterClock::Virtual).seed(1)
}

async fn virtual_cluster(members: u64) -> Cluster {
    virtual_host().members(members).start().await.unwrap()
}

/// Describes the plugin `acme/pricing`.
fn pricing(cluster: &Cluster, component: impl AsRef<[u8]>) -> PluginBuilder<'_, Pricing> {
    cluster.plugin("acme/pricing").wasm(component)
}

async fn quote(plugin: &Plugin<Pricing>, count: u32) -> Result<u32, CallError> {
    let call = plugin.call(async move |p, store| p.call_quote(store, count).await);
    call.await
}

async fn read(cluster: &Cluster, path: &str) -> Value {
    let request = Request::new(Method::Get, path, UserInfo::default());
    cluster.request(request).await.value()
}

async fn deployment(cluster: &Cluster) -> Value {
    read(cluster, "/apis/apps/v1/namespaces/acme/deployments/pricing").await
}

/// Lists the objects of a resource in the namespace `acme` that belong to a plugin.
async fn labeled(cluster: &Cluster, group: &str, resource: &str) -> Vec<Value> {
    let path = format!("{group}/namespaces/acme/{resource}");
    let request = Request::new(Method::Get, path, UserInfo::default());
    let request = request.query("labelSelector", "coracle.dev/plugin");
    let list = cluster.request(request).await.value();
    list["items"].as_array().unwrap().clone()
}

/// Returns the resource of each object that belongs to a plugin in `acme`.
async fn objects(cluster: &Cluster) -> Vec<&'static str> {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let mut found = Vec::new();
    for (group, resource) in [
        ("/apis/apps/v1", "deployments"),
        ("/apis/apps/v1", "replicasets"),
        ("/api/v1", "pods"),
        ("/api/v1", "serviceaccounts"),
        (RBAC, "roles"),
        (RBAC, "rolebindings"),
    ] {
        let count = labeled(cluster, group, resource).await.len();
        found.extend(std::iter::repeat_n(resource, count));
    }
    found
}

/// Returns a field of each of the plugin's pods, sorted.
async fn of_pods(cluster: &Cluster, pointer: &str) -> Vec<String> {
    let pods = labeled(cluster, "/api/v1", "pods").await;
    let fields = pods.iter().map(|pod| pod.pointer(pointer).unwrap());
    let mut fields: Vec<String> = fields.map(|field| field.as_str().unwrap().into()).collect();
    fields.sort();
    fields
}

async fn images(cluster: &Cluster) -> Vec<String> {
    let images = cluster.images().await.unwrap();
    images.into_iter().map(|image| image.name).collect()
}

/// Checks that the plugin is just one ready replica with this price, and that nothing else is left.
async fn assert_settled(cluster: &Cluster, plugin: &Plugin<Pricing>, price: u32) {
    assert_eq!(quote(plugin, 1).await.unwrap(), price);
    let status = plugin.status().await.unwrap();
    assert_eq!(status.ready_replicas, 1);
    assert_eq!(status.problem, None);
    assert_eq!(images(cluster).await, [status.image]);
    assert_eq!(
        objects(cluster).await,
        ["deployments", "replicasets", "pods"]
    );
}

/// Waits until the plugin's status shows a problem.
async fn problem_of(plugin: &Plugin<Pricing>) -> String {
    let problem = async || plugin.status().await.unwrap().problem;
    eventually("the status shows a problem", TIMEOUT, problem).await
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(
    result: Result<T, PluginError>,
    kind: PluginErrorKind,
    words: &str,
) {
    let error = result.unwrap_err();
    assert!(
        error.kind() == kind && error.to_string().contains(words),
        "{error:?}"
    );
}

#[test]
fn an_error_of_wasmtime_converts_to_one_of_anyhow() {
    let error = anyhow::Error::from(coracle::wasmtime::format_err!("no stock"));
    assert_eq!(error.to_string(), "no stock");
}

#[test]
fn a_handle_can_be_shared_between_threads() {
    fn is_shareable<T: Clone + Send + Sync + 'static>() {}
    is_shareable::<Plugin<Pricing>>();
}

#[tokio::test(start_paused = true)]
async fn a_plugin_is_deployed_called_updated_and_removed() {
    for members in [1, 3] {
        let cluster = virtual_cluster(members).await;
        let plugin = pricing(&cluster, priced(150)).deploy().await.unwrap();
        assert_eq!(plugin.namespace(), "acme");
        assert_eq!(plugin.name(), "pricing");
        assert_settled(&cluster, &plugin, 150).await;

        plugin.update(priced(200)).await.unwrap();
        assert_settled(&cluster, &plugin, 200).await;
        let found = cluster.find_plugin("acme/pricing").await.unwrap();
        assert_eq!(quote(&found, 3).await.unwrap(), 600);

        plugin.remove().await.unwrap();
        assert!(objects(&cluster).await.is_empty());
        assert!(images(&cluster).await.is_empty());
        let error = quote(&found, 1).await.unwrap_err();
        assert_eq!(error.kind(), CallErrorKind::NotFound);
        assert_eq!(error.to_string(), "the plugin acme/pricing does not exist");
        for result in [
            plugin.update(priced(1)).await,
            plugin.remove().await,
            plugin.status().await.map(drop),
            cluster
                .find_plugin::<Pricing>("acme/pricing")
                .await
                .map(drop),
        ] {
            assert_refused(result, PluginErrorKind::NotFound, "acme/pricing");
        }
        assert!(images(&cluster).await.is_empty());
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_call_fails_during_an_update() {
    for members in [1, 3] {
        let cluster = virtual_cluster(members).await;
        let builder = pricing(&cluster, priced(1)).replicas(members as u32);
        let plugin = builder.deploy().await.unwrap();
        let is_new = async || (quote(&plugin, 1).await.unwrap() == 2).then_some(());
        let calls = eventually("the new version answers", TIMEOUT, is_new);
        let (updated, ()) = tokio::join!(plugin.update(priced(2)), calls);
        updated.unwrap();
        for _ in 0..6 {
            assert_eq!(quote(&plugin, 1).await.unwrap(), 2);
        }
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn deploying_the_same_again_changes_nothing_but_new_settings_roll_out() {
    let cluster = virtual_cluster(1).await;
    let granted = || pricing(&cluster, STOCKED).grant(STOCK);
    granted().deploy().await.unwrap();
    let generation = deployment(&cluster).await["metadata"]["generation"].clone();
    let pods = of_pods(&cluster, "/metadata/uid").await;

    let plugin = granted().deploy().await.unwrap();
    plugin.update(STOCKED).await.unwrap();
    assert_eq!(
        deployment(&cluster).await["metadata"]["generation"],
        generation
    );
    assert_eq!(of_pods(&cluster, "/metadata/uid").await, pods);

    granted().env("MODE", "new").deploy().await.unwrap();
    assert_ne!(of_pods(&cluster, "/metadata/uid").await, pods);
    assert_eq!(quote(&plugin, 1).await.unwrap(), 7);
    assert_eq!(images(&cluster).await.len(), 1);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_update_keeps_the_settings() {
    let cluster = virtual_cluster(1).await;
    let shared = pricing(&cluster, priced(1)).instances(Instances::Shared);
    shared.deploy().await.unwrap();

    let plugin = cluster.find_plugin::<Pricing>("acme/pricing").await;
    let plugin = plugin.unwrap();
    plugin.update(priced(2)).await.unwrap();
    assert_eq!(quote(&plugin, CALLS).await.unwrap(), 1);
    assert_eq!(quote(&plugin, CALLS).await.unwrap(), 2);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_version_that_does_not_start_is_rolled_back_promptly_with_its_cause() {
    for members in [1, 3] {
        let cluster = virtual_cluster(members).await;
        let plugin = pricing(&cluster, priced(150)).deploy().await.unwrap();
        let pods = of_pods(&cluster, "/metadata/uid").await;
        let oversized = priced(1).replace("(memory 1)", "(memory 2048)");
        let start = Instant::now();
        for (component, cause) in [(trapping_at_start(), "unreachable"), (oversized, "memory")] {
            let result = plugin.update(component).await;
            assert_refused(result, PluginErrorKind::StartFailed, cause);
            assert_settled(&cluster, &plugin, 150).await;
        }

        for node in read(&cluster, "/api/v1/nodes").await["items"]
            .as_array()
            .unwrap()
        {
            let cordoned = json!({
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": node["metadata"]["name"]},
                "spec": {"unschedulable": true},
            });
            cluster.apply(&cordoned).await.unwrap();
        }
        let result = plugin.update(priced(2)).await;
        let first = if members == 1 { "coracle" } else { "coracle-1" };
        let reason = format!("no node can run it: {first} accepts no new plugins");
        assert_refused(result, PluginErrorKind::StartFailed, &reason);
        assert_settled(&cluster, &plugin, 150).await;

        assert_eq!(of_pods(&cluster, "/metadata/uid").await, pods);
        assert!(start.elapsed() < Duration::from_secs(20));
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_plugin_that_does_not_start_leaves_nothing_behind() {
    let cluster = virtual_cluster(1).await;
    let builder = pricing(&cluster, trapping_at_start()).grant(STOCK);
    let result = builder.deploy().await;
    assert_refused(result, PluginErrorKind::StartFailed, "unreachable");
    assert!(objects(&cluster).await.is_empty());
    assert!(images(&cluster).await.is_empty());
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_restores_the_serving_version_after_an_abandoned_rollout() {
    let cluster = virtual_cluster(1).await;
    let plugin = pricing(&cluster, priced(150)).deploy().await.unwrap();

    // This is what a host leaves behind if it crashes during an update that would have failed.
    let abandoned = "plugins.coracle.dev/acme/pricing:abandoned";
    let import = cluster.import_image(abandoned, trapping_at_start());
    import.await.unwrap();
    let mut changed = deployment(&cluster).await;
    changed["spec"]["template"]["spec"]["containers"][0]["image"] = abandoned.into();
    changed["metadata"]["resourceVersion"].take();
    let path = "/apis/apps/v1/namespaces/acme/deployments/pricing";
    let request = Request::new(Method::Put, path, UserInfo::default()).json(changed);
    assert!(cluster.request(request).await.is_success());
    let has_problem = async || plugin.status().await.unwrap().problem;
    let problem = eventually("the status shows the problem", TIMEOUT, has_problem).await;
    assert!(problem.contains("unreachable"), "{problem}");

    let result = plugin.update(trapping_at_start()).await;
    assert_refused(result, PluginErrorKind::StartFailed, "unreachable");
    assert_settled(&cluster, &plugin, 150).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_changes_take_turns() {
    let cluster = virtual_cluster(3).await;
    let deploys = [1, 2].map(|price| pricing(&cluster, priced(price)).deploy());
    let mut plugins = try_join_all(deploys).await.unwrap();
    let plugin = plugins.remove(0);
    assert_settled(&cluster, &plugin, 2).await;

    let versions = [priced(3), trapping_at_start(), priced(4), "broken".into()];
    let results = join_all(versions.map(|version| plugin.update(version))).await;
    let succeeded: Vec<bool> = results.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true, false]);
    assert_settled(&cluster, &plugin, 4).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_future_is_dropped_finishes_or_rolls_back() {
    let cluster = virtual_cluster(1).await;
    let deploy = pricing(&cluster, priced(150)).deploy();
    assert!(deploy.now_or_never().is_none());
    let find = async || cluster.find_plugin::<Pricing>("acme/pricing").await.ok();
    let plugin = eventually("the plugin exists", TIMEOUT, find).await;
    assert_eq!(quote(&plugin, 1).await.unwrap(), 150);

    // A refused change has no effect, except that it waits for the earlier ones.
    let wait_for_turn = async || plugin.update("broken").await.unwrap_err();
    wait_for_turn().await;
    assert!(plugin.update(trapping_at_start()).now_or_never().is_none());
    wait_for_turn().await;
    assert_settled(&cluster, &plugin, 150).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn one_replica_runs_on_the_hosts_node_and_several_spread() {
    let cluster = virtual_cluster(3).await;
    for number in 0..4 {
        let other = cluster.plugin::<Pricing>(&format!("acme/other-{number}"));
        other.wasm(priced(1)).deploy().await.unwrap();
    }
    let mut nodes = of_pods(&cluster, "/spec/nodeName").await;
    nodes.dedup();
    assert_eq!(nodes, ["coracle-1"]);

    let spread = pricing(&cluster, priced(1)).replicas(3);
    let plugin = spread.deploy().await.unwrap();
    plugin.update(priced(2)).await.unwrap();
    let nodes = of_pods(&cluster, "/spec/nodeName").await;
    assert_eq!(nodes[4..], ["coracle-1", "coracle-2", "coracle-3"]);

    cluster.member(1).kill();
    cluster.member(2).lead().await.unwrap();
    assert_eq!(quote(&plugin, 1).await.unwrap(), 2);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn one_of_two_replicas_runs_on_the_hosts_node_even_if_that_is_the_busiest() {
    let cluster = virtual_cluster(3).await;
    for number in 0..4 {
        let other = cluster.plugin::<Pricing>(&format!("other-{number}"));
        other.wasm(priced(1)).deploy().await.unwrap();
    }
    let builder = pricing(&cluster, priced(1)).replicas(2);
    builder.deploy().await.unwrap();
    let nodes = of_pods(&cluster, "/spec/nodeName").await;
    assert_eq!(nodes[0], "coracle-1");
    assert_ne!(nodes[1], "coracle-1");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_plugin_passes_the_strictest_pod_security_and_avoids_fake_nodes() {
    let builder = virtual_host().pod_security(PodSecurityLevel::Restricted);
    let cluster = builder.fake_nodes(2).start().await.unwrap();
    let plugin = pricing(&cluster, priced(1)).replicas(2);
    plugin.deploy().await.unwrap();
    assert_eq!(of_pods(&cluster, "/spec/nodeName").await, ["coracle"; 2]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_host_lists_plugins_and_reads_their_logs_and_metrics() {
    let cluster = virtual_cluster(3).await;
    let spread = pricing(&cluster, priced(1)).replicas(3);
    let plugin = spread.deploy().await.unwrap();
    let plain = cluster.plugin::<Pricing>("plain").wasm(priced(1));
    plain.deploy().await.unwrap();
    let listed = cluster.plugins().await.unwrap();
    let listed: Vec<String> = listed
        .iter()
        .map(|one| format!("{}/{} {}", one.namespace, one.name, one.ready_replicas))
        .collect();
    assert_eq!(listed, ["acme/pricing 3", "default/plain 1"]);

    let mut followed = plugin.logs().follow().await.unwrap();
    quote(&plugin, TRAP).await.unwrap_err();
    let line = followed.next().await.unwrap().unwrap();
    assert!(line.text.contains("unreachable"), "{line:?}");
    assert!(line.pod.starts_with("pricing-") && line.container == "plugin");
    assert!(line.time <= cluster.now());
    assert_eq!(plugin.logs().read().await.unwrap()[0], line);
    let of_pod = cluster.logs(&format!("acme/pod/{}", line.pod));
    assert_eq!(of_pod.clone().tail(1).read().await.unwrap().len(), 1);
    assert!(of_pod.previous().read().await.unwrap().is_empty());

    for (logs, kind) in [
        (plugin.logs().container("other"), ErrorKind::Invalid),
        (cluster.logs("node/coracle-1"), ErrorKind::Invalid),
        (cluster.logs("deployment/absent"), ErrorKind::NotFound),
    ] {
        assert_eq!(logs.read().await.unwrap_err().kind(), kind);
    }

    // A node needs a few heartbeats for two measurements.
    tokio::time::sleep(Duration::from_secs(45)).await;
    let metrics = plugin.metrics().await.unwrap();
    let mut measured: Vec<String> = metrics.into_iter().map(|one| one.pod).collect();
    measured.sort();
    assert_eq!(measured, of_pods(&cluster, "/metadata/name").await);

    // The stream ends with the replicas that it follows.
    plugin.remove().await.unwrap();
    while followed.next().await.is_some() {}
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_handle_does_not_keep_its_cluster_running() {
    let cluster = virtual_cluster(1).await;
    let plugin = pricing(&cluster, priced(1)).deploy().await.unwrap();
    drop(cluster);
    let result = plugin.update(priced(2)).await;
    assert_refused(result, PluginErrorKind::Cluster, "has stopped");
}
