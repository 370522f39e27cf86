//! Small controllers, each with a bug that only one kind of fault exposes.
//!
//! A search runs them under virtual time, as with `start_paused = true`, so their sleeps are free.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle::Cluster;
use coracle::testing::{Effect, Fault, Search, WebhookScript};
use futures_util::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{
    INPUT, SECOND_INPUT, apply_key, create, ownerless_key, patch, reconciler, search, without_steps,
};

const SETTINGS: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}";
const RETRY: Duration = Duration::from_secs(5);

/// Asserts that a search with only these effects reports one fault of each, and this problem.
#[track_caller]
fn finds(search: Search, effects: &'static [Effect], problem: &str) {
    let search = search.filter(move |fault| effects.contains(&fault.effect()));
    let failure = search.run().unwrap_err();
    let found: Vec<_> = failure.plan().iter().map(Fault::effect).collect();
    assert_eq!(found, effects, "{failure}");
    assert!(failure.problems()[0].starts_with(problem), "{failure}");
}

fn has_entry(map: &ConfigMap, key: &str) -> bool {
    map.data.as_ref().is_some_and(|data| data.contains_key(key))
}

async fn create_sized_key(client: &Client, settings: Option<ConfigMap>) -> kube::Result<()> {
    let size = if settings.is_some() { "large" } else { "small" };
    let key = json!({"metadata": {"name": "key", "labels": {"size": size}}});
    create(client, key).await
}

fn takes_an_error_for_absence() -> Search {
    async fn reconcile(_: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        let maps = Api::<ConfigMap>::default_namespaced(client.clone());
        let settings = maps.get("settings").await.ok();
        create_sized_key(&client, settings).await
    }
    search(reconcile).install(SETTINGS)
}

#[test]
fn a_failed_read_is_taken_for_absence() {
    let problem = r#"Secret key differs: metadata.labels.size is "small""#;
    finds(takes_an_error_for_absence(), &[Effect::Error], problem);
}

fn takes_a_timeout_for_absence() -> Search {
    async fn reconcile(_: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        let maps = Api::<ConfigMap>::default_namespaced(client.clone());
        let read = timeout(RETRY, maps.get("settings")).await;
        let settings = read.ok().transpose()?;
        create_sized_key(&client, settings).await
    }
    search(reconcile).install(SETTINGS)
}

#[test]
fn a_slow_read_is_taken_for_absence() {
    let problem = r#"Secret key differs: metadata.labels.size is "small""#;
    finds(takes_a_timeout_for_absence(), &[Effect::Delay], problem);
}

#[derive(Clone, Copy, PartialEq)]
enum Begins {
    AtOnce,
    WithFullCache,
}

/// Copies the inputs into the namespaces of all teams, and deletes the copies elsewhere. Before
/// commit 82153b9, rustrial/k8s-object-syncer also began before its cache of namespaces was filled.
fn copies_into_cached_namespaces(begins: Begins) -> Search {
    const TEAM: &str =
        "{apiVersion: v1, kind: Namespace, metadata: {name: red, labels: {team: red}}}";
    without_steps(move |client| cache_and_copy(client, begins))
        .install(TEAM)
        .apply(INPUT)
}

async fn cache_and_copy(client: Client, begins: Begins) {
    let (teams, writer) = reflector::store();
    let namespaces = Api::<Namespace>::all(client.clone());
    let cache = watcher(namespaces, Config::default().labels("team"))
        .default_backoff()
        .reflect(writer)
        .for_each(async |_| ());
    futures_util::future::join(cache, keep_copying(client, teams, begins)).await;
}

async fn keep_copying(client: Client, teams: Store<Namespace>, begins: Begins) {
    if begins == Begins::WithFullCache {
        teams.wait_until_ready().await.unwrap();
    }
    loop {
        let _ = copy(&client, &teams).await;
        sleep(RETRY).await;
    }
}

async fn copy(client: &Client, teams: &Store<Namespace>) -> kube::Result<()> {
    let maps = Api::<ConfigMap>::all(client.clone());
    let inputs = maps.list(&ListParams::default().labels("input")).await?;
    let secrets = Api::<Secret>::all(client.clone());
    let copies = secrets.list(&ListParams::default().labels("copy")).await?;
    let mut missing = Vec::new();
    for team in teams.state() {
        missing.push(team.name_any());
    }
    for copy in copies.items {
        let namespace = copy.namespace().unwrap_or_default();
        if missing.contains(&namespace) {
            missing.retain(|team| *team != namespace);
        } else {
            let secrets = Api::<Secret>::namespaced(client.clone(), &namespace);
            let name = copy.name_any();
            secrets.delete(&name, &DeleteParams::default()).await?;
        }
    }
    for team in missing {
        for input in &inputs.items {
            let copy = json!({"metadata": {"name": input.name_any(), "labels": {"copy": "yes"}}});
            let copy: Secret = serde_json::from_value(copy).unwrap();
            let secrets = Api::<Secret>::namespaced(client.clone(), &team);
            secrets.create(&PostParams::default(), &copy).await?;
        }
    }
    Ok(())
}

#[test]
fn a_slow_list_after_a_restart_loses_the_copies() {
    const EFFECTS: &[Effect] = &[Effect::Restart, Effect::Delay];
    let problem = "Secret red/a is deleted and created again after the restart";
    finds(
        copies_into_cached_namespaces(Begins::AtOnce),
        EFFECTS,
        problem,
    );
    copies_into_cached_namespaces(Begins::WithFullCache)
        .filter(|fault| EFFECTS.contains(&fault.effect()))
        .run()
        .unwrap();
}

/// Orders a server from a cloud, and remembers it only in memory until a write records it.
fn records_a_server_too_late() -> Search {
    async fn record(client: Client, map: Arc<ConfigMap>, server: Option<u64>) -> kube::Result<()> {
        let Some(server) = server else { return Ok(()) };
        let entry = json!({"data": {"server": server.to_string()}});
        patch(client, &map, entry).await
    }
    let cloud = Arc::new(AtomicU64::new(0));
    let for_step = Arc::clone(&cloud);
    let for_invariant = Arc::clone(&cloud);
    let controller = move |client: Client| {
        let cloud = Arc::clone(&cloud);
        let ordered = OnceLock::<u64>::new();
        reconciler(client, move |map: Arc<ConfigMap>, client: Client| {
            let mut server = None;
            if !has_entry(&map, "server") {
                server = Some(*ordered.get_or_init(|| cloud.fetch_add(1, Ordering::Relaxed)));
            }
            record(client, map, server)
        })
    };
    without_steps(controller)
        .step("empty the cloud", async move |_| {
            for_step.store(0, Ordering::Relaxed);
            Ok(())
        })
        .apply(INPUT)
        .invariant("one server", move |objects| {
            objects.get::<ConfigMap>("a").is_none() || for_invariant.load(Ordering::Relaxed) == 1
        })
}

#[test]
fn a_crash_before_a_write_leaks_a_server() {
    let problem = r#"the invariant "one server" does not hold"#;
    finds(records_a_server_too_late(), &[Effect::CrashBefore], problem);
}

/// Assumes that at its start, only the last input can be unfinished.
fn resumes_only_the_last_input() -> Search {
    async fn controller(client: Client) {
        let maps = Api::<ConfigMap>::all(client.clone());
        let events = watcher(maps, Config::default().labels("input"));
        let mut events = events.default_backoff().boxed();
        let mut due = Vec::new();
        let mut is_starting = true;
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::InitApply(map)) if is_starting => due = vec![map],
                Ok(Event::InitApply(map) | Event::Apply(map)) => due.push(map),
                Ok(Event::InitDone) => is_starting = false,
                _ => {}
            }
            while !is_starting && let Some(map) = due.pop() {
                let key = json!({"metadata": {"name": map.name_any()}});
                while create(&client, key.clone()).await.is_err() {
                    sleep(RETRY).await;
                }
            }
        }
    }
    without_steps(controller).apply(INPUT).apply(SECOND_INPUT)
}

#[test]
fn changes_during_an_outage_of_the_controller_are_missed() {
    let effects = &[Effect::ControllerOutage];
    finds(
        resumes_only_the_last_input(),
        effects,
        "Secret a is missing",
    );
}

fn gives_up_after_five_attempts() -> Search {
    async fn reconcile(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        for _ in 0..5 {
            if ownerless_key(map.clone(), client.clone()).await.is_ok() {
                break;
            }
            sleep(RETRY).await;
        }
        Ok(())
    }
    search(reconcile)
}

#[test]
fn an_outage_of_the_api_outlasts_the_retries() {
    let effects = &[Effect::ApiOutage];
    finds(
        gives_up_after_five_attempts(),
        effects,
        "Secret key is missing",
    );
}

/// Marks an input as failed for good if its key is refused three times.
fn takes_a_webhooks_errors_as_final() -> Search {
    const GATE: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: gate}
webhooks:
  - name: gate.example.com
    sideEffects: None
    admissionReviewVersions: [v1]
    clientConfig: {url: 'https://gate'}
    rules: [{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [secrets]}]
";
    async fn reconcile(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        if has_entry(&map, "failed") {
            return Ok(());
        }
        for _ in 0..3 {
            if ownerless_key(map.clone(), client.clone()).await.is_ok() {
                return Ok(());
            }
        }
        patch(client, &map, json!({"data": {"failed": "yes"}})).await
    }
    let cluster = Cluster::builder().webhook("gate.example.com", WebhookScript::allow());
    Search::new(cluster, |client| reconciler(client, reconcile))
        .quiet_period(Duration::from_secs(30))
        .install(GATE)
        .apply(INPUT)
}

#[test]
fn an_outage_of_a_webhook_fails_an_object_for_good() {
    let effects = &[Effect::WebhookOutage];
    finds(
        takes_a_webhooks_errors_as_final(),
        effects,
        "Secret key is missing",
    );
}

/// Marks an input as busy while it handles an error, and skips busy inputs.
fn stays_busy_in_its_error_path() -> Search {
    async fn reconcile(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        if has_entry(&map, "busy") {
            return Ok(());
        }
        let created = ownerless_key(map.clone(), client.clone()).await;
        if created.is_err() {
            patch(client.clone(), &map, json!({"data": {"busy": "yes"}})).await?;
            patch(client, &map, json!({"data": {"busy": null}})).await?;
        }
        created
    }
    search(reconcile)
}

#[test]
fn a_crash_inside_an_error_path_is_found_without_pairs() {
    let effects = &[Effect::Error, Effect::Crash];
    finds(
        stays_busy_in_its_error_path(),
        effects,
        "Secret key is missing",
    );
}

#[test]
fn a_verb_that_only_an_error_path_needs_is_missing_from_the_role() {
    const ROLES: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: operator}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: operator}
rules:
  - {apiGroups: [''], resources: [configmaps], verbs: [list, watch]}
  - {apiGroups: [''], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: operator}
subjects: [{kind: ServiceAccount, namespace: default, name: operator}]
";
    let search = |account: &str| {
        stays_busy_in_its_error_path()
            .install(ROLES)
            .service_account(account)
    };
    let problem = "no role allows `patch configmaps a`, which needs the verb patch on configmaps";
    finds(search("default/operator"), &[Effect::Error], problem);
    search("operator")
        .ignore("configmaps")
        .replay(r#"[{"effect": "error", "verb": "create"}]"#)
        .run()
        .unwrap();
    let refusal = search("shop/operator").run().unwrap_err().to_string();
    assert!(
        refusal.contains("shop/operator does not exist"),
        "{refusal}"
    );
}

fn draws_a_password_at_each_start() -> Search {
    static DRAWN: AtomicU64 = AtomicU64::new(0);
    let controller = |client: Client| {
        // Eight digits are valid base64.
        let password = format!("{:08}", DRAWN.fetch_add(1, Ordering::Relaxed));
        reconciler(client, move |_, client| {
            apply_key(client, json!({"data": {"password": password}}))
        })
    };
    without_steps(controller).apply(INPUT)
}

#[test]
fn a_password_that_changes_at_a_restart_is_a_finding() {
    let problem = "Secret key changes after the restart: data.password";
    finds(
        draws_a_password_at_each_start(),
        &[Effect::Restart],
        problem,
    );
}

#[derive(Clone, Copy, PartialEq)]
enum WithoutLease {
    Continues,
    Exits,
}

fn elects_a_leader(without_lease: WithoutLease) -> Search {
    without_steps(move |client| lead(client, without_lease))
        // After an outage, kube-rs takes up to a minute to watch again.
        .quiet_period(Duration::from_secs(70))
        .apply(INPUT)
        .apply(SECOND_INPUT)
}

async fn lead(client: Client, without_lease: WithoutLease) {
    let leases = Api::<Lease>::default_namespaced(client.clone());
    let lease = acquire(&leases).await;
    let mut work = reconciler(client, create_key_with_generated_name);
    tokio::select! {
        biased;
        () = hold(&leases, lease) => {}
        () = &mut work => return,
    }
    if without_lease == WithoutLease::Continues {
        work.await;
    }
}

/// Creates the Lease, or takes it once it has not changed for three periods.
async fn acquire(leases: &Api<Lease>) -> Lease {
    let mut version = None;
    let mut since = Instant::now();
    loop {
        let taken = match leases.get_opt("leader").await {
            Ok(None) => {
                let mut lease = Lease::default();
                lease.metadata.name = Some("leader".into());
                leases.create(&PostParams::default(), &lease).await.ok()
            }
            Ok(Some(lease)) if lease.resource_version() != version => {
                version = lease.resource_version();
                since = Instant::now();
                None
            }
            Ok(Some(lease)) if since.elapsed() > 3 * RETRY => renew(leases, lease).await,
            _ => None,
        };
        if let Some(lease) = taken {
            return lease;
        }
        sleep(RETRY).await;
    }
}

/// Returns once a renewal fails.
async fn hold(leases: &Api<Lease>, lease: Lease) {
    let mut held = Some(lease);
    while let Some(lease) = held {
        sleep(RETRY).await;
        held = renew(leases, lease).await;
    }
}

async fn renew(leases: &Api<Lease>, mut lease: Lease) -> Option<Lease> {
    let spec = lease.spec.get_or_insert_default();
    *spec.lease_transitions.get_or_insert(0) += 1;
    let params = PostParams::default();
    leases.replace("leader", &params, &lease).await.ok()
}

/// This is only correct as long as a single replica works.
async fn create_key_with_generated_name(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
    let name = map.name_any();
    let own = ListParams::default().labels(&format!("of={name}"));
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    if !secrets.list(&own).await?.items.is_empty() {
        return Ok(());
    }
    let metadata = json!({"generateName": format!("{name}-"), "labels": {"of": name}});
    create(&client, json!({"metadata": metadata})).await
}

#[test]
fn a_replica_that_has_lost_its_lease_keeps_working() {
    let continues = elects_a_leader(WithoutLease::Continues).replicas(2);
    finds(
        continues,
        &[Effect::ApiOutage],
        "Secret b-* matches 2 objects",
    );
    elects_a_leader(WithoutLease::Exits)
        .replicas(2)
        .filter(|fault| fault.effect() == Effect::ApiOutage)
        .max_runs(1)
        .accept_untested("skipped-runs")
        .accept_untested("step/2")
        .run()
        .unwrap();
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn no_other_fault_finds_these_bugs() {
    let searches = [
        (takes_an_error_for_absence(), Effect::Error),
        (takes_a_timeout_for_absence(), Effect::Delay),
        (
            copies_into_cached_namespaces(Begins::AtOnce),
            Effect::Restart,
        ),
        (records_a_server_too_late(), Effect::CrashBefore),
        (resumes_only_the_last_input(), Effect::ControllerOutage),
        (gives_up_after_five_attempts(), Effect::ApiOutage),
        (takes_a_webhooks_errors_as_final(), Effect::WebhookOutage),
        (draws_a_password_at_each_start(), Effect::Restart),
    ];
    for (search, effect) in searches {
        let result = search.filter(move |fault| fault.effect() != effect).run();
        assert!(result.is_ok(), "without {effect:?}: {result:?}");
    }
    stays_busy_in_its_error_path()
        .second_faults(0)
        .run()
        .unwrap();
    elects_a_leader(WithoutLease::Continues).run().unwrap();
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn two_replicas_with_a_correct_election_survive_every_fault() {
    let search = elects_a_leader(WithoutLease::Exits).replicas(2);
    search.threads(0).run().unwrap();
}
