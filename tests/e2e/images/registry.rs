//! Images from public and private registries, including the guide's new version, which the cluster
//! is not allowed to pull at first.

use coracle::Registries;
use serde_json::{Value, json};

use crate::harness::{
    Cluster, Docker, Embedded, Guest, IMAGE, Options, PASSWORD, Registry, USER, User, eventually,
};
use crate::tests;

tests! {
    a_private_version_rolls_out_once_its_secret_is_there: [Registry],
    a_service_accounts_secret_opens_a_registry_and_a_missing_one_is_named: [Registry],
    a_private_guest_runs_only_for_pods_with_its_password: [Registry],
    a_private_container_runs_only_for_pods_with_its_password: [Registry, Docker],
    mirrors_of_the_registries_file_are_asked_first: [Registry],
    a_missing_image_is_not_found: [Registry],
}

/// Returns a program that prints its version and keeps running.
fn version(version: &str) -> String {
    Guest::new()
        .print(&format!("express {version} runs\n"))
        .sleep(3_600_000)
        .wat()
}

fn deployment(image: &str) -> String {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "express"}, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"app": "express"}},
        "template": {"metadata": {"labels": {"app": "express"}}, "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "express", "image": image}]}}}})
    .to_string()
}

fn a_private_version_rolls_out_once_its_secret_is_there() {
    let open = Registry::open();
    let private = Registry::private();
    let cluster = Embedded::up();
    let old = format!("{}/express:v2.1.0", open.host);
    let new = format!("{}/express:v2.1.1", private.host);
    let pushed = open.push("express:v2.1.0", &version("v2.1.0")).ok();
    assert!(pushed.contains("pushed (sha256:"), "{pushed}");
    let pushed = private.push("express:v2.1.1", &version("v2.1.1")).ok();
    let digest = pushed
        .split(['(', ')'])
        .nth(1)
        .expect("the push reports the digest")
        .to_owned();

    cluster.apply(&deployment(&old));
    cluster.until_ready("deployment/express");
    the_events_record_the_pull(&cluster, &old);

    cluster.set_image("deployment/express", "express", &new);
    let waiting = |reason: &'static str| {
        cluster.wait(reason, "/api/v1/namespaces/default/pods", |pods| {
            let pods = pods["items"].as_array().into_iter().flatten();
            let mut statuses = pods.flat_map(|pod| {
                pod["status"]["containerStatuses"]
                    .as_array()
                    .into_iter()
                    .flatten()
            });
            statuses.any(|status| status["state"]["waiting"]["reason"] == reason)
        })
    };
    waiting("ImagePullBackOff");
    let events = cluster.events("reason=Failed");
    let denied = format!("pull access denied for {}/express", private.host);
    assert!(
        events.contains(&denied) && events.contains("unauthorized"),
        "{events}"
    );
    assert!(events.contains("Error: ErrImagePull"), "{events}");

    create_pull_secret(&cluster, &private.host);
    let patch =
        json!({"spec": {"template": {"spec": {"imagePullSecrets": [{"name": "registry"}]}}}});
    cluster.patch("deployment/express", patch);
    cluster.until_ready("deployment/express");
    let ids = cluster.fields(
        "pods?labelSelector=app=express",
        "/status/containerStatuses/0/imageID",
    );
    let expected = format!("{}/express@{digest}", private.host);
    assert!(ids.contains(&expected), "{ids:?} has no {expected}");
    assert!(
        cluster
            .logs("deployment/express")
            .contains("express v2.1.1 runs")
    );
}

fn create_pull_secret(cluster: &User, server: &str) {
    let data = json!({".dockerconfigjson": json!({"auths": {server: {"username": USER, "password": PASSWORD}}}).to_string()});
    cluster.create(
        "secret/registry",
        json!({"type": "kubernetes.io/dockerconfigjson", "stringData": data}),
    );
}

fn the_events_record_the_pull(cluster: &User, image: &str) {
    let of = |reason: &str| cluster.events(&format!("reason={reason}"));
    assert!(of("Pulling").contains(&format!("Pulling image \"{image}\"")));
    let pulled = of("Pulled");
    assert!(
        pulled.contains(&format!("Successfully pulled image \"{image}\" in ")),
        "{pulled}"
    );
    assert!(
        pulled.contains("including waiting). Image size: "),
        "{pulled}"
    );
    let images = cluster.coracle(&["image", "ls"]).ok();
    assert!(images.contains(image), "{images}");
    let found = cluster.coracle(&["image", "inspect", image]).ok();
    assert!(
        found.contains("a WASI 0.1 command") && found.contains("wasi_snapshot_preview1.fd_write"),
        "{found}"
    );
    assert!(found.contains("Manifest:        sha256:"), "{found}");
}

fn a_service_accounts_secret_opens_a_registry_and_a_missing_one_is_named() {
    let private = Registry::private();
    let cluster = Embedded::up();
    private
        .push("tool:1", &Guest::new().print("it runs\n").wat())
        .ok();
    let image = format!("{}/tool:1", private.host);
    let run = |name: &str| cluster.create_pod(name, &image, json!({"restartPolicy": "Never"}));
    cluster.patch(
        "serviceaccount/default",
        json!({"imagePullSecrets": [{"name": "registry"}]}),
    );
    run("before");
    eventually("the missing secret is named", || {
        let events = cluster.events("reason=FailedToRetrieveImagePullSecret");
        if events.contains("Unable to retrieve some image pull secrets (registry)") {
            Ok(())
        } else {
            Err(events)
        }
    });
    create_pull_secret(&cluster, &format!("http://{}", private.host));
    run("after");
    for pod in ["before", "after"] {
        let path = format!("/api/v1/namespaces/default/pods/{pod}");
        cluster.wait("the pod has run", &path, |pod| {
            pod["status"]["phase"] == "Succeeded"
        });
    }
}

fn mirrors_of_the_registries_file_are_asked_first() {
    let open = Registry::open();
    let file = tempfile::NamedTempFile::new().expect("a file can be created");
    let mirrors = format!(
        "mirrors:\n  r.example.com:\n    endpoint: ['http://{}']\n    rewrite: {{'^team/(.*)': 'mirrored/$1'}}\n",
        open.host
    );
    std::fs::write(file.path(), mirrors).expect("a file is written");
    let registries =
        Registries::read(file.path()).expect("the file configures access to registries");
    let cluster = Embedded::with(|builder, _| builder.registries(registries));
    open.push("mirrored/tool:1", &Guest::new().print("it runs\n").wat())
        .ok();
    cluster.create_pod(
        "tool",
        "r.example.com/team/tool:1",
        json!({"restartPolicy": "Never"}),
    );
    let path = "/api/v1/namespaces/default/pods/tool";
    let pod = cluster.wait("the pod has run", path, |pod| {
        pod["status"]["phase"] == "Succeeded"
    });
    let id = pod["status"]["containerStatuses"][0]["imageID"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    assert!(id.starts_with("r.example.com/team/tool@sha256:"), "{id}");
}

fn a_missing_image_is_not_found() {
    let open = Registry::open();
    let cluster = Embedded::up();
    open.push("tool:1", &Guest::new().wat()).ok();
    cluster.create_pod(
        "tool",
        &format!("{}/tool:2", open.host),
        json!({"restartPolicy": "Never"}),
    );
    let path = "/api/v1/namespaces/default/pods/tool";
    let pod = cluster.wait("the pull failed", path, |pod| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].is_string()
    });
    let message = pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].to_string();
    assert!(
        message.contains(&format!("{}/tool:2: not found", open.host)),
        "{message}"
    );
}

/// Waits until a pod runs or is refused its image, and returns whether it runs.
#[track_caller]
fn gets_its_image(cluster: &User, pod: &str) -> bool {
    let state = |pod: &Value| pod["status"]["containerStatuses"][0]["state"].clone();
    let path = format!("/api/v1/namespaces/default/pods/{pod}");
    let pod = cluster.wait("the pod runs or is refused", &path, |pod| {
        let state = state(pod);
        let reason = state["waiting"]["reason"].as_str().unwrap_or_default();
        state["running"].is_object() || reason.contains("Image")
    });
    state(&pod)["running"].is_object()
}

fn create_sleeper(cluster: &User, name: &str, image: &str, policy: &str, secrets: &Value) {
    let main = json!({"name": "main", "image": image, "imagePullPolicy": policy,
        "command": ["/bin/sh", "-c", "sleep 3600"]});
    let spec = json!({"terminationGracePeriodSeconds": 0, "imagePullSecrets": secrets, "containers": [main]});
    cluster.create(&format!("pod/{name}"), json!({"spec": spec}));
}

fn check_stays_private(cluster: &User, registry: &Registry) {
    let image = format!("{}/secret:1", registry.host);
    let runs = |name: &str, policy: &str, secrets: &Value| {
        create_sleeper(cluster, name, &image, policy, secrets);
        gets_its_image(cluster, name)
    };
    create_pull_secret(cluster, &registry.host);
    let password = json!([{"name": "registry"}]);
    assert!(runs("owner", "IfNotPresent", &password));
    for policy in ["IfNotPresent", "Never", "Always"] {
        assert!(
            !runs(&policy.to_lowercase(), policy, &json!([])),
            "{policy}"
        );
    }
    assert!(runs("without-a-pull", "Never", &password));
}

fn a_private_guest_runs_only_for_pods_with_its_password() {
    let registry = Registry::private();
    registry.push("secret:1", &version("v1")).ok();
    check_stays_private(&Cluster::with(&Options::default()), &registry);
}

fn a_private_container_runs_only_for_pods_with_its_password() {
    let docker = Docker::new();
    let registry = Registry::private();
    registry.push_container(&docker, "secret:1", IMAGE);
    let cluster = Cluster::with(&Options {
        arguments: &["--name", &docker.node, "--docker", docker.socket()],
        ..Options::default()
    });
    check_stays_private(&cluster, &registry);

    let id = docker.inspect(IMAGE, "{{.Id}}");
    create_sleeper(&cluster, "by-id", &id, "Never", &json!([]));
    assert!(!gets_its_image(&cluster, "by-id"));
    create_sleeper(&cluster, "by-local-name", IMAGE, "Never", &json!([]));
    assert!(gets_its_image(&cluster, "by-local-name"));
}
