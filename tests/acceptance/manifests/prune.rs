//! Pruning with an ApplySet. `tests/e2e/api/kubectl_apply.rs` shares a set with kubectl.

use super::*;

const PRUNE: &str = "apply?namespace=shop&prune=true&applySet=app";
const PARENT: &str = "/api/v1/namespaces/shop/secrets/app";
const ACCOUNT: &str = "{apiVersion: v1, kind: ServiceAccount, metadata: {name: clerk}}";

async fn has_map(cluster: &Cluster, name: &str) -> bool {
    read(
        cluster,
        &format!("/api/v1/namespaces/shop/configmaps/{name}"),
    )
    .await
    .is_some()
}

async fn recorded_kinds(cluster: &Cluster) -> Value {
    let mut parent = read(cluster, PARENT).await.expect("the parent exists");
    parent["metadata"]["annotations"]["applyset.kubernetes.io/contains-group-kinds"].take()
}

#[tokio::test(start_paused = true)]
async fn the_objects_that_left_the_file_are_pruned_and_no_others() {
    let cluster = cluster().await;
    let first = file(&[SHOP, CRD, BOAT, &map("a", "1"), &map("b", "1")]);
    let (code, text) = post(&cluster, &format!("{PRUNE}&dryRun=true"), &first).await;
    assert_eq!(code, 200, "{text}");
    assert_eq!(post(&cluster, PRUNE, &first).await.0, 200);
    assert_eq!(
        post(&cluster, "apply?namespace=shop", &map("unrelated", "1"))
            .await
            .0,
        200
    );
    assert_eq!(
        post(
            &cluster,
            &PRUNE.replace("=app", "=configmaps/other"),
            &map("theirs", "1")
        )
        .await
        .0,
        200
    );

    let second = file(&[SHOP, &map("a", "1")]);
    let lines = [
        "namespace/shop unchanged",
        "configmap/a unchanged",
        "configmap/b pruned",
        "boat.example.com/ark pruned",
        "customresourcedefinition.apiextensions.k8s.io/boats.example.com pruned",
    ];
    let answer = |end: &str| (200, lines.join(end) + end);
    assert_eq!(
        post(&cluster, &format!("{PRUNE}&dryRun=true"), &second).await,
        answer(" (dry run)\n")
    );
    assert!(has_map(&cluster, "b").await);
    assert_eq!(
        post(&cluster, &format!("{PRUNE}&wait=1m"), &second).await,
        answer("\n")
    );
    assert!(!has_map(&cluster, "b").await);
    assert!(has_map(&cluster, "unrelated").await && has_map(&cluster, "theirs").await);
    assert_eq!(recorded_kinds(&cluster).await, "ConfigMap,Namespace");
}

#[tokio::test(start_paused = true)]
async fn a_release_that_does_not_become_ready_prunes_nothing_until_one_does() {
    const STUCK: &str = "{apiVersion: v1, kind: Pod, metadata: {name: stuck},
        spec: {nodeSelector: {disk: none}, containers: [{name: c, image: web}]}}";
    let cluster = cluster().await;
    let release =
        async |objects: &[&str]| post(&cluster, &format!("{PRUNE}&wait=1m"), &file(objects)).await;
    assert_eq!(release(&[SHOP, &map("first", "1")]).await.0, 200);

    let (code, text) = release(&[SHOP, &map("second", "1"), STUCK]).await;
    assert!(code == 504 && text.contains("nothing was pruned"), "{text}");
    assert!(has_map(&cluster, "first").await);

    let (code, text) = release(&[SHOP, &map("third", "1")]).await;
    assert!(code == 200 && text.contains("pod/stuck pruned"), "{text}");
    assert!(!has_map(&cluster, "first").await && !has_map(&cluster, "second").await);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_pruned_while_a_workload_keeps_pods_of_an_earlier_version() {
    for (kind, hold) in [
        ("Deployment", "paused: true"),
        (
            "StatefulSet",
            "updateStrategy: {type: OnDelete, rollingUpdate: null}",
        ),
    ] {
        let cluster = cluster().await;
        let release = async |version: &str, hold: &str| {
            let workload = format!(
                "{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: web}}, spec: {{
                selector: {{matchLabels: {{app: web}}}},
                template: {{metadata: {{labels: {{app: web}}}}, spec: {{containers: [
                    {{name: c, image: web, envFrom: [{{configMapRef: {{name: {version}}}}}]}}]}}}}, {hold}}}}}"
            );
            let objects = file(&[SHOP, &map(version, "1"), &workload]);
            let (code, text) = post(&cluster, &format!("{PRUNE}&wait=1m"), &objects).await;
            assert_eq!(code, 200, "{text}");
            text
        };
        let from_the_start = if kind == "StatefulSet" { hold } else { "" };
        release("first", from_the_start).await;

        let text = release("second", hold).await;
        assert!(text.contains("nothing was pruned"), "{text}");
        assert!(has_map(&cluster, "first").await);

        release("second", "").await;
        assert!(!has_map(&cluster, "first").await);
    }
}

#[tokio::test(start_paused = true)]
async fn an_ingress_that_nobody_serves_fails_a_wait() {
    let ingress = "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: front},
        spec: {defaultBackend: {service: {name: absent, port: {number: 80}}}}}";
    let (code, text) = post(&cluster().await, "apply?wait=1m", ingress).await;
    assert!(
        code == 424 && text.contains("not ready: This member serves no Ingresses"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_service_without_pods_fails_a_wait_unless_its_deployment_has_no_replicas() {
    let cluster = cluster().await;
    let service = "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}";
    let (code, text) = post(&cluster, "apply?wait=1m", service).await;
    assert!(
        code == 424 && text.contains("not ready: No pod has the labels app=web"),
        "{text}"
    );

    let stopped =
        "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 0,
        selector: {matchLabels: {app: web}},
        template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: web}]}}}}";
    let (code, text) = post(&cluster, "apply?wait=1m", &file(&[service, stopped])).await;
    assert_eq!(code, 200, "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_prunes_nothing_and_the_next_apply_still_finds_every_member() {
    let cluster = cluster().await;
    let many: Vec<String> = (0..120)
        .map(|number| map(&format!("m{number}"), "1"))
        .collect();
    assert_eq!(
        post(&cluster, PRUNE, &file(&[SHOP, &many.join("\n---\n")]))
            .await
            .0,
        200
    );
    assert_eq!(
        post(&cluster, PRUNE, &file(&[SHOP, ACCOUNT, BOAT])).await.0,
        400
    );
    assert!(has_map(&cluster, "m0").await);
    assert_eq!(
        recorded_kinds(&cluster).await,
        "ConfigMap,Namespace,ServiceAccount"
    );
    let (code, text) = post(&cluster, PRUNE, SHOP).await;
    assert_eq!(
        (code, text.matches(" pruned\n").count()),
        (200, 121),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn pruning_spares_what_holds_the_files_objects_and_what_a_controller_owns() {
    let cluster = cluster().await;
    let kept = map("a", "1");
    assert_eq!(
        post(&cluster, PRUNE, &file(&[SHOP, CRD, BOAT, &kept]))
            .await
            .0,
        200
    );
    let metadata = read(&cluster, "/api/v1/namespaces/shop/configmaps/a")
        .await
        .unwrap()["metadata"]
        .take();
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "a", "uid": metadata["uid"], "controller": true});
    let copy = json!({"name": "copy", "namespace": "shop", "labels": metadata["labels"], "ownerReferences": [owner]});
    cluster
        .apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": copy}))
        .await
        .unwrap();

    let (code, text) = post(&cluster, PRUNE, &file(&[BOAT, &kept])).await;
    assert_eq!(
        (
            code,
            text.matches("skipped\n  warning: not pruned, because ")
                .count()
        ),
        (200, 3),
        "{text}"
    );
    assert!(!text.contains(" pruned\n"), "{text}");
    // The spared objects remain members of the set.
    let (_, text) = post(&cluster, PRUNE, &kept).await;
    assert!(text.contains("/boats.example.com pruned\n"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn pruning_spares_the_endpoints_that_the_controller_keeps_for_a_service() {
    const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}";
    // With these, the ApplySet records the kind.
    const OWN_ENDPOINTS: &str = "{apiVersion: v1, kind: Endpoints, metadata: {name: external}}";
    let cluster = cluster().await;
    let manifest = file(&[SHOP, SERVICE, OWN_ENDPOINTS]);
    assert_eq!(post(&cluster, PRUNE, &manifest).await.0, 200);
    cluster
        .wait_for("shop/endpoints/web", Condition::Exists, MINUTE)
        .await
        .unwrap();

    let (code, text) = post(&cluster, PRUNE, &manifest).await;
    assert!(code == 200 && !text.contains(" pruned\n"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn pruning_has_only_the_permissions_of_its_caller() {
    let cluster = cluster().await;
    assert_eq!(
        post(
            &cluster,
            PRUNE,
            &file(&[SHOP, &map("a", "1"), &map("b", "1")])
        )
        .await
        .0,
        200
    );
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: jane},
        roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: jane}, subjects: [{kind: User, name: jane}]}";
    cluster.apply(binding).await.unwrap();
    for (verbs, missing) in [
        ("patch", "get"),
        ("get, patch", "list"),
        ("get, list, patch", "delete"),
    ] {
        let role = format!(
            "{{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {{name: jane}},
              rules: [{{apiGroups: [''], resources: ['*'], verbs: [{verbs}]}}]}}"
        );
        cluster.apply(role).await.unwrap();
        let request =
            http::Request::post(format!("/coracle/v1/{PRUNE}")).header("impersonate-user", "jane");
        let (code, text) = send(&cluster, request, &file(&[SHOP, &map("a", "1")])).await;
        assert!(
            code == 403 && text.contains(&format!("cannot {missing} ")),
            "{text}"
        );
        assert!(has_map(&cluster, "b").await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_parent_that_is_not_this_sets_own_is_refused_before_any_write() {
    let cluster = cluster().await;
    let secret = |name: &str, tooling: &str| {
        format!(
            "{{apiVersion: v1, kind: Secret, metadata: {{name: {name}, namespace: shop,
              labels: {{applyset.kubernetes.io/id: applyset-other-v1}}, annotations: {{{tooling}}}}}}}"
        )
    };
    let helm = secret("helm", "applyset.kubernetes.io/tooling: helm/v3");
    let copied = secret("copied", "applyset.kubernetes.io/tooling: kubectl/v1.36");
    cluster
        .apply(file(&[SHOP, CRD, &secret("plain", ""), &helm, &copied]))
        .await
        .unwrap();
    for (query, part) in [
        (
            "namespace=shop&prune=true&applySet=plain",
            "is not an ApplySet",
        ),
        (
            "namespace=shop&prune=true&applySet=helm",
            "belongs to the tool \"helm\"",
        ),
        (
            "namespace=shop&prune=true&applySet=copied",
            "has the ID of another",
        ),
        (
            "namespace=shop&prune=true&applySet=boats/ark",
            "cannot be the parent",
        ),
        (
            "namespace=shop&prune=true&applySet=secrets/a/b",
            "cannot be the name",
        ),
        ("prune=true&applySet=app", "needs the namespace"),
        ("namespace=shop&prune=true", "need each other"),
        ("namespace=shop&applySet=app", "need each other"),
    ] {
        let (code, text) = post(&cluster, &format!("apply?{query}"), &map("a", "1")).await;
        assert!(code == 400 && text.contains(part), "{query}: {text}");
    }
    let member = map(
        "a, labels: {applyset.kubernetes.io/part-of: applyset-other-v1}",
        "1",
    );
    assert_eq!(post(&cluster, PRUNE, &member).await.0, 400);
    assert_eq!(
        post(
            &cluster,
            &PRUNE.replace("apply?", "delete?"),
            &map("a", "1")
        )
        .await
        .0,
        400
    );
    assert!(!has_map(&cluster, "a").await);
    assert_eq!(read(&cluster, PARENT).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_scoped_parent_prunes_in_every_namespace_that_it_has_recorded() {
    let cluster = cluster().await;
    let label = "{name: boats.example.com, labels: {applyset.kubernetes.io/is-parent-type: ''}}";
    let definition = CRD
        .replace("Namespaced", "Cluster")
        .replace("{name: boats.example.com}", label);
    cluster.apply(file(&[SHOP, &definition])).await.unwrap();
    let options = ApplyOptions::new().prune("boats.example.com/ark");
    let both = file(&[&map("a", "1"), &map("b, namespace: shop", "1")]);
    let error = cluster.apply_with(&both, &options).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Api && error.to_string().contains("does not exist"),
        "{error}"
    );

    // The SHA-256 of `ark..Boat.example.com`.
    let parent = "{apiVersion: example.com/v1, kind: Boat, metadata: {name: ark,
        labels: {applyset.kubernetes.io/id: applyset-bjVLhjjqDoYsaHkUXtZOkvseC_2QIwAxTD8H6OTa_BU-v1},
        annotations: {applyset.kubernetes.io/tooling: kubectl/v1.36, applyset.kubernetes.io/contains-group-kinds: ''}}}";
    cluster.apply(parent).await.unwrap();
    cluster.apply_with(&both, &options).await.unwrap();
    // The call's namespace is not that of the pruned object.
    let applied = cluster
        .apply_with(map("a", "1"), &options.namespace("default"))
        .await
        .unwrap();
    assert_eq!(applied[1].outcome, ApplyOutcome::Pruned);
    assert!(!has_map(&cluster, "b").await);
}
