//! Planted failures in whole clusters under virtual time. The first sentence of each explanation
//! must name the cause.

use std::time::Duration;

use coracle::why::{Explanation, Overview, Role, Verdict};
use coracle::{Cluster, ClusterBuilder, ClusterClock, Script};
use k8s_openapi::api::core::v1::Event;
use kube::api::ListParams;
use serde::de::DeserializeOwned;

use crate::support::waiting::at_last;

/// Prints an error and exits with 1.
const REFUSED: &[u8] = br#"(module
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "\08\00\00\00\1a\00\00\00Error: wrong password\nbye\n")
    (func (export "_start") (drop (call $write (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 64))) (call $exit (i32.const 1))))"#;
const SILENT: &[u8] =
    br#"(module (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
    (memory (export "memory") 1) (func (export "_start") (call $exit (i32.const 3))))"#;
const GREEDY: &[u8] =
    br#"(module (memory 1) (func (export "_start") (drop (memory.grow (i32.const 1000)))))"#;
/// Sleeps for three days and listens nowhere.
const IDLE: &[u8] = br#"(module
    (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1) (data (i32.const 16) "\01") (data (i32.const 30) "\01")
    (func (export "_start") (drop (call $poll (i32.const 0) (i32.const 64) (i32.const 1) (i32.const 128)))))"#;
/// An HTTP handler that traps in every request.
const TRAPPING: &[u8] = br#"(component
    (import "wasi:http/types@0.2.0" (instance $types
        (export "incoming-request" (type (sub resource)))
        (export "response-outparam" (type (sub resource)))))
    (alias export $types "incoming-request" (type $request))
    (alias export $types "response-outparam" (type $response))
    (core module $module (func (export "handle") (param i32 i32) unreachable))
    (core instance $instance (instantiate $module))
    (func $handle (param "request" (own $request)) (param "response-out" (own $response))
        (canon lift (core func $instance "handle")))
    (instance $handler (export "handle" (func $handle)))
    (export "wasi:http/incoming-handler@0.2.0" (instance $handler)))"#;
/// The required fields of a claim's spec.
const CLAIM: &str = "accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}";

fn builder() -> ClusterBuilder {
    Cluster::builder().clock(ClusterClock::Virtual).seed(7)
}

fn with_guests() -> ClusterBuilder {
    builder()
        .nodes(1)
        .image("refused:1", REFUSED)
        .image("silent:1", SILENT)
        .image("greedy:1", GREEDY)
        .image("idle:1", IDLE)
}

fn spec(container: &str, more: &str) -> String {
    format!("{{containers: [{{name: c, {container}}}], {more}}}")
}

fn object(kind: &str, rest: &str) -> String {
    let (version, kind) = kind.rsplit_once('/').unwrap_or(("v1", kind));
    format!("---\n{{apiVersion: {version}, kind: {kind}, metadata: {{name: web}}, {rest}}}\n")
}

fn pod(container: &str, more: &str) -> String {
    object("Pod", &format!("spec: {}", spec(container, more)))
}

fn workload(kind: &str, pod: &str, more: &str) -> String {
    let template = format!("{{metadata: {{labels: {{app: web}}}}, spec: {pod}}}");
    object(
        &format!("apps/v1/{kind}"),
        &format!("spec: {{selector: {{matchLabels: {{app: web}}}}, template: {template}, {more}}}"),
    )
}

/// Applies a manifest and lets twenty virtual seconds pass.
async fn plant(cluster: &Cluster, manifest: &str) {
    cluster.apply(manifest).await.unwrap();
    tokio::time::sleep(Duration::from_secs(20)).await;
}

async fn ask<T: DeserializeOwned>(
    cluster: &Cluster,
    user: Option<&str>,
    path: &str,
) -> Result<T, u16> {
    let request = http::Request::get(format!("/coracle/v1/{path}"));
    let request = user.into_iter().fold(request, |request, user| {
        request.header("impersonate-user", user)
    });
    cluster
        .client()
        .request(request.body(Vec::new()).unwrap())
        .await
        .map_err(|error| match error {
            kube::Error::Api(status) => status.code,
            other => panic!("{other}"),
        })
}

async fn why(cluster: &Cluster, kind: &str) -> Explanation {
    ask(cluster, None, &format!("why?kind={kind}&name=web"))
        .await
        .unwrap()
}

async fn why_pod(container: &str, more: &str) -> Explanation {
    let cluster = with_guests().start().await.unwrap();
    plant(
        &cluster,
        &(object("Secret", "stringData: {user: me}") + &pod(container, more)),
    )
    .await;
    why(&cluster, "pod").await
}

#[track_caller]
fn fails(explanation: &Explanation, cause: &str) {
    assert_eq!(
        (explanation.verdict, &*explanation.cause),
        (Verdict::Failing, cause),
        "{explanation:#?}"
    );
    assert!(
        !explanation.advice.is_empty() && !explanation.timeline.is_empty(),
        "{explanation:#?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_wrong_image_is_named_with_the_rollout_that_brought_it() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
        let cluster = builder()
            .fake_nodes(1)
            .script("web:2", Script::pull_error("web:2: not found"))
            .start()
            .await
            .unwrap();
        plant(&cluster, &workload(kind, &spec("image: 'web:1'", ""), "")).await;
        assert_eq!(
            why(&cluster, kind).await.cause,
            format!("The {kind} wants 1 pod: 1 available, 1 up to date.")
        );
        plant(&cluster, &workload(kind, &spec("image: 'web:2'", ""), "")).await;
        let found = why(&cluster, kind).await;
        fails(&found, "The image web:2 of container c does not exist.");
        assert!(
            found.changes[0]
                .text
                .starts_with("revision 2 changed the image from web:1 to web:2"),
            "{found:#?}"
        );
        assert_eq!(
            found.advice[1].command,
            Some(format!(
                "kubectl rollout undo {} --to-revision=1",
                found.subject
            ))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_secret_and_a_wrong_key_are_told_apart() {
    let found = why_pod("image: 'idle:1', envFrom: [{secretRef: {name: db}}]", "").await;
    fails(
        &found,
        "Container c needs the Secret db, which does not exist.",
    );
    let found = why_pod(
        "image: 'idle:1', env: [{name: A, valueFrom: {secretKeyRef: {name: web, key: pin}}}]",
        "",
    )
    .await;
    fails(
        &found,
        "Container c needs the key pin, which the Secret web does not have.",
    );
}

#[tokio::test(start_paused = true)]
async fn a_missing_config_map_of_a_volume_is_named() {
    let found = why_pod(
        "image: 'idle:1', volumeMounts: [{name: v, mountPath: /v}]",
        "volumes: [{name: v, configMap: {name: files}}]",
    );
    fails(
        &found.await,
        "Container c needs the ConfigMap files, which does not exist.",
    );
}

#[tokio::test(start_paused = true)]
async fn too_little_memory_is_named_in_the_container_and_on_the_nodes() {
    let found = why_pod("image: 'greedy:1', resources: {limits: {memory: 16Mi}}", "").await;
    fails(
        &found,
        "Container c ran out of memory: it needs more than its limit of 16Mi.",
    );
    let small = with_guests()
        .node_capacity(1_000, 16 << 20, 10)
        .start()
        .await
        .unwrap();
    plant(&small, &pod("image: 'greedy:1'", "")).await;
    let cause = "Container c ran out of memory: the node's 16777216 bytes of memory for Wasm guests are used up.";
    fails(&why(&small, "pod").await, cause);
    let found = why_pod("image: 'idle:1', resources: {limits: {memory: 1Ti}}", "").await;
    fails(
        &found,
        "No node has enough free memory for the pod, whose containers request 1Ti.",
    );
}

#[tokio::test(start_paused = true)]
async fn no_node_and_no_matching_node_are_told_apart() {
    let found = why_pod("image: 'idle:1'", "nodeSelector: {disk: ssd}").await;
    fails(
        &found,
        "No available node has the labels that the pod selects (disk=ssd).",
    );
    let cluster = builder().start().await.unwrap();
    plant(&cluster, &pod("image: 'idle:1'", "")).await;
    fails(&why(&cluster, "po").await, "The cluster has no node.");
}

#[tokio::test(start_paused = true)]
async fn a_bad_readiness_probe_is_named() {
    let found = why_pod(
        "image: 'idle:1', readinessProbe: {httpGet: {path: /ok, port: 81}}",
        "",
    )
    .await;
    fails(
        &found,
        "Container c fails its readiness probe (GET /ok on port 81).",
    );
}

#[tokio::test(start_paused = true)]
async fn a_bad_liveness_probe_is_named_at_every_moment_of_its_loop() {
    let cluster = with_guests().start().await.unwrap();
    plant(
        &cluster,
        &pod(
            "image: 'idle:1', livenessProbe: {tcpSocket: {port: 81}}",
            "",
        ),
    )
    .await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    for _ in 0..40 {
        tokio::time::sleep(Duration::from_millis(17_003)).await;
        fails(
            &why(&cluster, "pod").await,
            "Container c fails its liveness probe (port 81), so the node kills it.",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_claim_is_named() {
    let found = why_pod(
        "image: 'idle:1', volumeMounts: [{name: v, mountPath: /v}]",
        "volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]",
    );
    fails(
        &found.await,
        "The pod needs the PersistentVolumeClaim data, which does not exist.",
    );
}

#[tokio::test(start_paused = true)]
async fn a_claim_with_a_missing_class_explains_itself_and_its_stateful_set() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    let claims = format!(
        "volumeClaimTemplates: [{{metadata: {{name: data}}, spec: {{storageClassName: fast, {CLAIM}}}}}]"
    );
    plant(
        &cluster,
        &workload("StatefulSet", &spec("image: 'web:1'", ""), &claims),
    )
    .await;
    let cause = "Claim data-web-0 needs the StorageClass fast, which does not exist.";
    fails(
        &ask(&cluster, None, "why?kind=pvc&name=data-web-0")
            .await
            .unwrap(),
        cause,
    );
    fails(&why(&cluster, "sts").await, cause);
}

#[tokio::test(start_paused = true)]
async fn a_claim_without_a_pod_waits_for_one() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    plant(
        &cluster,
        &object("PersistentVolumeClaim", &format!("spec: {{{CLAIM}}}")),
    )
    .await;
    let found = why(&cluster, "pvc").await;
    let cause = "Claim web gets its volume when the scheduler places a pod that uses it.";
    assert_eq!((found.verdict, &*found.cause), (Verdict::Waiting, cause));
}

#[tokio::test(start_paused = true)]
async fn a_deployment_that_has_scaled_to_zero_and_its_service_are_healthy() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    let deployment = workload("Deployment", &spec("image: 'web:1'", ""), "replicas: 0").replace(
        "name: web",
        "name: web, annotations: {coracle.dev/scale-to-zero: 5s}",
    );
    plant(
        &cluster,
        &(deployment
            + &object(
                "Service",
                "spec: {selector: {app: web}, ports: [{port: 80}]}",
            )),
    )
    .await;
    for kind in ["deploy", "svc"] {
        let found = why(&cluster, kind).await;
        let cause = "Deployment web has scaled to zero, and the next connection starts it.";
        assert_eq!((found.verdict, &*found.cause), (Verdict::Healthy, cause));
    }
    plant(
        &cluster,
        &object(
            "Service",
            "spec: {selector: {app: wbe}, ports: [{port: 80}]}",
        ),
    )
    .await;
    fails(
        &why(&cluster, "svc").await,
        "No pod has the labels app=wbe that the Service selects.",
    );
}

#[tokio::test(start_paused = true)]
async fn a_lost_member_explains_its_pods_also_without_a_majority() {
    let cluster = with_guests().members(3).start().await.unwrap();
    let node = cluster.member_health().items[2].name.clone();
    let place = format!(
        "nodeSelector: {{kubernetes.io/hostname: {node}, node-role.kubernetes.io/control-plane: ''}}"
    );
    plant(&cluster, &pod("image: 'idle:1'", &place)).await;
    assert_eq!(why(&cluster, "pod").await.verdict, Verdict::Healthy);
    cluster.member(3).kill();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let cause = format!("Node {node} is lost: its member does not answer.");
    fails(&why(&cluster, "pod").await, &cause);
    fails(
        &ask(&cluster, None, &format!("why?kind=node&name={node}"))
            .await
            .unwrap(),
        &cause,
    );
    let status: Overview = ask(&cluster, None, "status").await.unwrap();
    let lost = &status.members.unwrap().items[2];
    assert_eq!(
        (
            lost.role,
            &*coracle::why::relative(lost.away_since.as_ref().unwrap(), &status.now)
        ),
        (Role::Away, "10s ago")
    );
    assert_eq!(
        (
            status.nodes.unwrap().well,
            &status.pods.unwrap().unwell[0].cause
        ),
        (2, &cause)
    );
    cluster.member(2).kill();
    let status: Overview = ask(&cluster, None, "status").await.unwrap();
    assert!(
        status
            .members
            .unwrap()
            .summary
            .starts_with("This machine is alone")
            && status.unread[0].contains("last known")
    );
    fails(&why(&cluster, "pod").await, &cause);
}

#[tokio::test(start_paused = true)]
async fn a_volume_on_a_lost_node_is_explained_with_both_ways_out() {
    let cluster = builder().nodes(0).fake_nodes(1).start().await.unwrap();
    let source =
        "csi: {driver: local.coracle.dev, volumeHandle: web, volumeAttributes: {node: kitchen}}";
    let volume =
        format!("spec: {{accessModes: [ReadWriteOnce], capacity: {{storage: 1Gi}}, {source}}}");
    let claim = format!("spec: {{{CLAIM}, storageClassName: '', volumeName: web}}");
    let user = pod(
        "image: a",
        "nodeName: kitchen, volumes: [{name: v, persistentVolumeClaim: {claimName: web}}]",
    );
    plant(
        &cluster,
        &(object("PersistentVolume", &volume) + &object("PersistentVolumeClaim", &claim) + &user),
    )
    .await;
    for kind in ["pvc", "pod"] {
        let explanation = why(&cluster, kind).await;
        fails(
            &explanation,
            "The only copy of claim web is on node kitchen, which is no longer in the cluster.",
        );
        let commands: Vec<&str> = explanation
            .advice
            .iter()
            .filter_map(|advice| advice.command.as_deref())
            .collect();
        let restore = "coracle volume restore web --from BACKUP --to NODE";
        assert_eq!(
            commands,
            [restore, "kubectl delete pvc/web --wait=false"],
            "the safe way comes first"
        );
    }
}

/// Returns a cluster with a Deployment that has been crashing since its Secret changed.
async fn after_a_wrong_password() -> Cluster {
    let cluster = with_guests().start().await.unwrap();
    plant(&cluster, &object("Secret", "data: {PIN: MTIz}")).await;
    plant(&cluster, &object("Secret", "data: {PIN: NDU2}")).await;
    plant(
        &cluster,
        &workload(
            "Deployment",
            &spec(
                "image: 'refused:1', envFrom: [{secretRef: {name: web}}]",
                "",
            ),
            "",
        ),
    )
    .await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_explained_by_its_log_and_the_change_before_it() {
    let found = why(&after_a_wrong_password().await, "deploy").await;
    fails(
        &found,
        "Container c exits with code 1 after it prints: Error: wrong password",
    );
    assert_eq!(
        (&*found.changes[0].object, &*found.changes[0].text),
        (
            "secret/web",
            "changed by coracle, 20s before the first failure"
        )
    );
    assert_eq!(
        (found.logs.len(), &*found.logs[0].instance),
        (1, "first failure")
    );
    assert!(!format!("{found:?}").contains("NDU2"));
}

#[tokio::test(start_paused = true)]
async fn each_fact_needs_the_callers_own_permission() {
    let cluster = after_a_wrong_password().await;
    let why = async |name: &str| {
        ask::<Explanation>(
            &cluster,
            Some("jane"),
            &format!("why?kind=deploy&name={name}"),
        )
        .await
    };
    assert_eq!(
        (
            why("web").await.unwrap_err(),
            why("absent").await.unwrap_err()
        ),
        (403, 403)
    );
    let binding = "roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: web}, subjects: [{kind: User, name: jane}]";
    cluster
        .apply(&object("rbac.authorization.k8s.io/v1/RoleBinding", binding))
        .await
        .unwrap();
    let steps = [
        ("deployments", "0 available"),
        ("replicasets, pods", "pod/web-"),
        ("events", "BackOff"),
        ("pods/log", "password"),
        ("secrets", "changed by"),
    ];
    for granted in 1..=steps.len() {
        let resources = steps.map(|(resource, _)| resource)[..granted].join(", ");
        let rules =
            format!("rules: [{{apiGroups: ['*'], verbs: [get, list], resources: [{resources}]}}]");
        cluster
            .apply(&object("rbac.authorization.k8s.io/v1/Role", &rules))
            .await
            .unwrap();
        let told = format!("{:#?}", why("web").await.unwrap());
        for (step, (_, fact)) in steps.iter().enumerate() {
            assert_eq!(
                told.contains(fact),
                step < granted,
                "{fact} with {resources}: {told}"
            );
        }
        let own = format!(
            "{:?}",
            ask::<Overview>(&cluster, Some("jane"), "status?namespace=default")
                .await
                .unwrap()
        );
        assert_eq!(
            own.contains("password"),
            resources.contains("pods/log"),
            "{resources}: {own}"
        );
    }
    assert_eq!(
        (
            why("absent").await.unwrap_err(),
            why("web/scale").await.unwrap_err()
        ),
        (404, 400)
    );
    let all: Overview = ask(&cluster, Some("jane"), "status").await.unwrap();
    assert!(
        all.members.is_none() && all.machine.is_none() && all.nodes.is_none() && all.pods.is_none(),
        "{all:?}"
    );
    let own: Overview = ask(&cluster, Some("jane"), "status?namespace=default")
        .await
        .unwrap();
    assert!(
        own.pods.unwrap().unwell[0]
            .cause
            .starts_with("Container c exits with code 1 after it prints")
    );
    assert_eq!(
        ask::<Explanation>(&cluster, None, "why?kind=secret&name=web")
            .await
            .unwrap_err(),
        400
    );
}

#[tokio::test(start_paused = true)]
async fn a_failure_without_a_trace_is_called_unknown() {
    let found = why_pod("image: 'silent:1'", "").await;
    assert_eq!(
        (found.verdict, &*found.cause),
        (
            Verdict::Unknown,
            "The cause is unknown: container c exits with code 3, and its log is empty."
        )
    );
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_traps_leaves_few_events_and_is_not_healthy_until_it_stops_trapping() {
    let cluster = with_guests()
        .image("trapping:1", TRAPPING)
        .start()
        .await
        .unwrap();
    let service = object(
        "Service",
        "spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}",
    );
    plant(
        &cluster,
        &(workload("Deployment", &spec("image: 'trapping:1'", ""), "") + &service),
    )
    .await;
    assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);

    let events = kube::Api::<Event>::default_namespaced(cluster.client());
    let failures = ListParams::default().fields("reason=HandlerFailed");
    for round in 1..=2 {
        for _ in 0..30 {
            let request = http::Request::get("/api/v1/namespaces/default/services/web:80/proxy/");
            let response = cluster
                .client()
                .send(request.body(Vec::new().into()).unwrap())
                .await
                .unwrap();
            assert_eq!(response.status(), 500);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let counts: Vec<_> = events
            .list(&failures)
            .await
            .unwrap()
            .into_iter()
            .map(|event| event.count)
            .collect();
        assert_eq!(counts, [Some(round)]);
        for kind in ["service", "deployment"] {
            let cause = "The handler of container c fails: wasm trap: wasm `unreachable` instruction executed.";
            fails(&why(&cluster, kind).await, cause);
        }
        tokio::time::sleep(Duration::from_mins(11)).await;
        assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_with_a_wrong_selector_or_port_says_so() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    plant(
        &cluster,
        &workload(
            "ReplicaSet",
            &spec("image: 'web:1', ports: [{containerPort: 3000}]", ""),
            "",
        ),
    )
    .await;
    let service = async |app: &str, port: u16| {
        plant(
            &cluster,
            &object(
                "Service",
                &format!(
                    "spec: {{selector: {{app: {app}}}, ports: [{{port: 80, targetPort: {port}}}]}}"
                ),
            ),
        )
        .await;
        why(&cluster, "svc").await
    };
    fails(
        &service("wbe", 3000).await,
        "No pod has the labels app=wbe that the Service selects.",
    );
    fails(
        &service("web", 80).await,
        "The Service sends to port 80, but its pods declare 3000.",
    );
    assert_eq!(
        service("web", 3000).await.cause,
        "The Service leads to 1 ready pod."
    );
}

#[tokio::test(start_paused = true)]
async fn refused_pods_and_a_failed_job_are_explained() {
    let cluster = with_guests().start().await.unwrap();
    plant(
        &cluster,
        &workload(
            "Deployment",
            &spec("image: 'idle:1'", "priorityClassName: vip"),
            "",
        ),
    )
    .await;
    let cause = why(&cluster, "deploy").await.cause;
    assert!(
        cause.starts_with("The API server refuses the pods of the Deployment")
            && cause.contains("vip"),
        "{cause}"
    );
    let job = format!(
        "spec: {{backoffLimit: 0, template: {{spec: {}}}}}",
        spec("image: 'refused:1'", "restartPolicy: Never")
    );
    plant(&cluster, &object("batch/v1/Job", &job)).await;
    fails(
        &why(&cluster, "job").await,
        "Container c exits with code 1 after it prints: Error: wrong password",
    );
}

/// Regression test: `why` reads logs when a shutdown ends a wait, and used to report such a log as
/// empty.
#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_a_log_that_follows_and_leaves_any_other_whole() {
    let cluster = with_guests().start().await.unwrap();
    let spec = "{restartPolicy: Never, containers: [{name: c, image: 'refused:1'}, {name: idle, image: 'idle:1'}]}";
    plant(&cluster, &object("Pod", &format!("spec: {spec}"))).await;
    let open = async |query: &str| {
        let request =
            http::Request::get(format!("/api/v1/namespaces/default/pods/web/log?{query}"));
        cluster
            .client()
            .send(request.body(Vec::new().into()).unwrap())
            .await
            .unwrap()
            .into_body()
    };
    let following = open("container=idle&follow=true").await;
    // The bug affected every second log.
    let others = futures_util::future::join_all([(); 20].map(|()| open("container=c"))).await;
    cluster.shutdown().await;
    assert_eq!(following.collect_bytes().await.unwrap(), "");
    for log in others {
        assert_eq!(
            log.collect_bytes().await.unwrap(),
            "Error: wrong password\nbye\n"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollout_that_waits_for_a_container_that_ignores_sigterm_says_so() {
    let cluster = builder()
        .fake_nodes(1)
        .script(
            "web:1",
            Script {
                stop_after: None,
                ..Script::runs()
            },
        )
        .start()
        .await
        .unwrap();
    for image in ["image: 'web:1'", "image: 'web:2'"] {
        plant(
            &cluster,
            &workload("Deployment", &spec(image, ""), "strategy: {type: Recreate}"),
        )
        .await;
    }
    let found = why(&cluster, "deploy").await;
    assert_eq!(
        found.cause,
        "Container c still runs after SIGTERM, so the node waits out its grace period of 30s."
    );
    let event = "StillRunning: Container c still runs 5s after SIGTERM; the node kills it when its grace period ends, in 25s";
    assert!(
        found.timeline.iter().any(|moment| moment.text == event),
        "{found:#?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_wrong_image_of_a_volume_is_not_blamed_on_the_container() {
    let cluster = builder()
        .fake_nodes(1)
        .script("data:1", Script::pull_error("data:1: not found"))
        .start()
        .await
        .unwrap();
    let volumes = "volumes: [{name: v, image: {reference: 'data:1'}}]";
    plant(
        &cluster,
        &pod(
            "image: 'web:1', volumeMounts: [{name: v, mountPath: /v}]",
            volumes,
        ),
    )
    .await;
    fails(
        &why(&cluster, "pod").await,
        "The image data:1 of volume v does not exist.",
    );
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_claim_explains_its_pod() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    let template = format!("{{spec: {{storageClassName: fast, {CLAIM}}}}}");
    let volumes = format!("volumes: [{{name: v, ephemeral: {{volumeClaimTemplate: {template}}}}}]");
    plant(&cluster, &pod("image: 'web:1'", &volumes)).await;
    fails(
        &why(&cluster, "pod").await,
        "Claim web-v needs the StorageClass fast, which does not exist.",
    );
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_all_containers_is_blamed_on_the_one_that_exits() {
    let exits = Script::exits(Duration::from_secs(2), 88);
    let cluster = builder()
        .fake_nodes(1)
        .script("watcher:1", exits)
        .start()
        .await
        .unwrap();
    let spec =
        "spec: {containers: [{name: c, image: 'web:1'}, {name: watcher, image: 'watcher:1', restartPolicy: Never,
        restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [88]}}]}]}";
    plant(&cluster, &object("Pod", spec)).await;
    fails(
        &why(&cluster, "pod").await,
        "Container watcher exits with code 88, and its rule restarts all containers.",
    );
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_that_waits_for_a_name_does_not_blame_the_api_server() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    plant(
        &cluster,
        &pod("image: 'web:1'", "").replace("name: web", "name: web-0"),
    )
    .await;
    plant(
        &cluster,
        &workload("StatefulSet", &spec("image: 'web:1'", ""), ""),
    )
    .await;
    let found = why(&cluster, "sts").await;
    let cause = "Pod web-0 waits: a pod that does not belong to this StatefulSet has its name.";
    assert_eq!((found.verdict, &*found.cause), (Verdict::Waiting, cause));
}

#[tokio::test(start_paused = true)]
async fn a_pod_from_before_its_accounts_pull_secret_needs_a_restart() {
    let script =
        Script::pull_error(format!("{0} unauthorized; {0} denied", "long ".repeat(80)).as_str());
    let cluster = builder()
        .fake_nodes(1)
        .script("web:1", script)
        .start()
        .await
        .unwrap();
    plant(&cluster, &pod("image: 'web:1'", "")).await;
    let found = why(&cluster, "pod").await;
    assert!(
        found.details[1].ends_with("denied.") && found.advice[0].command.is_none(),
        "{found:#?}"
    );
    plant(
        &cluster,
        "{apiVersion: v1, kind: ServiceAccount, metadata: {name: default}, imagePullSecrets: [{name: login}]}",
    )
    .await;
    assert!(
        why(&cluster, "pod").await.advice[0]
            .text
            .starts_with("Restart the workload")
    );
}

#[tokio::test(start_paused = true)]
async fn neither_a_probe_nor_a_full_node_is_blamed_in_the_first_seconds() {
    let cluster = with_guests()
        .node_capacity(1_000, 1 << 30, 10)
        .start()
        .await
        .unwrap();
    let container = "image: 'idle:1', resources: {requests: {cpu: 600m}}, readinessProbe: {tcpSocket: {port: 81}, periodSeconds: 1}";
    cluster
        .apply(workload("Deployment", &spec(container, ""), "replicas: 2").as_str())
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(
        why(&cluster, "deployment").await.cause,
        "Container c runs and is not ready yet."
    );
}

async fn says(kind: &str, manifest: &str, part: &str) -> Cluster {
    let cluster = with_scripts().start().await.unwrap();
    plant(&cluster, manifest).await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    let explanation = why(&cluster, kind).await;
    assert!(
        explanation.cause.contains(part),
        "{manifest}{explanation:#?}"
    );
    cluster
}

fn with_scripts() -> ClusterBuilder {
    let exits = |code| Script::exits(Duration::ZERO, code);
    let builder = builder()
        .fake_nodes(1)
        .script("ends", exits(0))
        .script("fails", exits(3));
    builder
        .script("runs", Script::runs())
        .script("arm", Script::pull_error("no matching manifest"))
}

#[tokio::test(start_paused = true)]
async fn each_state_of_a_job_and_a_cron_job_has_its_cause() {
    let job = |image, more| {
        format!(
            "spec: {{template: {{spec: {}}}, {more}}}",
            spec(image, "restartPolicy: Never")
        )
    };
    for (image, more, part) in [
        ("image: ends", "", "has completed"),
        ("image: runs", "", "runs 1 pod"),
        ("image: runs", "suspend: true", "is suspended"),
        (
            "image: runs",
            "activeDeadlineSeconds: 5",
            "has failed for good",
        ),
    ] {
        says("job", &object("batch/v1/Job", &job(image, more)), part).await;
    }
    for (image, more, part) in [
        ("image: fails", "schedule: '* * * * *'", "code 3"),
        ("image: ends", "schedule: '0 0 29 2 *'", "has not been due"),
        (
            "image: ends",
            "schedule: '* * * * *', suspend: true",
            "is suspended",
        ),
        (
            "image: ends",
            "schedule: '* * * * *', successfulJobsHistoryLimit: 0",
            "The last Job has completed",
        ),
    ] {
        let spec = format!(
            "spec: {{jobTemplate: {{{}}}, {more}}}",
            job(image, "backoffLimit: 0")
        );
        says("cronjob", &object("batch/v1/CronJob", &spec), part).await;
    }
}

#[tokio::test(start_paused = true)]
async fn gates_pauses_broken_hooks_and_services_without_pods_are_named() {
    let hook = "image: runs, lifecycle: {postStart: {httpGet: {port: absent}}}";
    let service = |more| {
        object(
            "Service",
            &format!("spec: {{ports: [{{port: 80}}], {more}}}"),
        )
    };
    let deployment = |image, more| workload("Deployment", &spec(image, ""), more);
    for (kind, manifest, part) in [
        (
            "pod",
            pod("image: runs", "schedulingGates: [{name: quota}]"),
            "The scheduling gate quota",
        ),
        (
            "pod",
            pod("image: runs", "readinessGates: [{conditionType: balanced}]"),
            "A readiness gate",
        ),
        ("pod", pod(hook, ""), "postStart hook"),
        (
            "pod",
            pod(
                "image: runs, readinessProbe: {tcpSocket: {port: absent}}",
                "",
            ),
            "readiness probe",
        ),
        (
            "deployment",
            deployment("image: runs", "paused: true"),
            "is paused",
        ),
        ("service", service(""), "no selector and no ready endpoint"),
        (
            "service",
            service("selector: {app: web}") + &deployment("image: fails", ""),
            "code 3",
        ),
    ] {
        says(kind, &manifest, part).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_image_ends_the_back_off_at_once() {
    for (image, part) in [
        ("image: ends", "ends successfully"),
        ("image: arm", "the node's architecture"),
    ] {
        let cluster = says("pod", &pod(image, ""), part).await;
        cluster.apply(&pod("image: runs", "")).await.unwrap();
        cluster
            .wait_for("pod/web", "Ready", Duration::from_secs(5))
            .await
            .unwrap();
    }
}

/// This uses real time, because a node under virtual time mounts no PersistentVolumes.
#[tokio::test]
async fn a_volume_that_the_node_cannot_mount_is_named() {
    let user = pod(
        "image: 'idle:1', volumeMounts: [{name: v, mountPath: /v}]",
        "volumes: [{name: v, persistentVolumeClaim: {claimName: web}}]",
    );
    let claim = object(
        "PersistentVolumeClaim",
        &format!("spec: {{{CLAIM}, storageClassName: '', volumeName: web}}"),
    );
    for (source, part) in [
        (
            "csi: {driver: disks.example, volumeHandle: a}",
            "registered CSI drivers",
        ),
        (
            "nfs: {server: files.example, path: /a}",
            "only PersistentVolumes of type local or hostPath",
        ),
    ] {
        let spec =
            format!("spec: {{accessModes: [ReadWriteOnce], capacity: {{storage: 1Gi}}, {source}}}");
        let cluster = with_guests()
            .clock(ClusterClock::System)
            .start()
            .await
            .unwrap();
        cluster
            .apply(&(object("PersistentVolume", &spec) + &claim + &user))
            .await
            .unwrap();
        at_last(part, Duration::from_mins(1), async || {
            why(&cluster, "pod").await.cause.find(part)
        })
        .await;
        cluster.shutdown().await;
    }
}
