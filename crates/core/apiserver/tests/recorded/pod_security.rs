//! The effect of a namespace's labels `pod-security.kubernetes.io/*` on writes.

use coracle_api::cluster::settings::{ClusterSettings, PodSecurityLevel};
use coracle_api::{Method, Response};
use serde_json::{Value, json};

use crate::harness::Server;

const PODS: &str = "/api/v1/namespaces/safe/pods";

/// A server with a namespace that has these labels.
fn server(labels: &[(&str, &str)]) -> Server {
    let mut server = Server::new();
    server.ok(
        Method::Post,
        "/api/v1/namespaces",
        json!({"metadata": {"name": "safe", "labels": named(labels)}}),
    );
    server.ok(
        Method::Post,
        "/api/v1/namespaces/safe/serviceaccounts",
        json!({"metadata": {"name": "default"}}),
    );
    server
}

fn named(labels: &[(&str, &str)]) -> Value {
    labels
        .iter()
        .map(|(name, value)| {
            (
                format!("pod-security.kubernetes.io/{name}"),
                Value::from(*value),
            )
        })
        .collect()
}

fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}});
    pod["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());
    pod
}

fn warnings(response: &Response) -> Vec<String> {
    let texts = response
        .headers
        .iter()
        .filter(|(name, _)| *name == "warning")
        .map(|(_, value)| value);
    texts
        .map(|text| text["299 - \"".len()..text.len() - 1].replace("\\\"", "\""))
        .collect()
}

fn annotation<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    let name = format!("pod-security.kubernetes.io/{name}");
    response
        .annotations
        .iter()
        .find(|(found, _)| *found == name)
        .map(|(_, value)| value.as_str())
}

#[test]
fn a_pod_beyond_the_enforced_level_is_refused() {
    let mut server = server(&[
        ("enforce", "baseline"),
        ("enforce-version", "v1.30"),
        ("audit", "restricted"),
    ]);
    let refused = server.send(Method::Post, PODS, pod("p", json!({"hostPID": true})));
    let why = "violates PodSecurity \"baseline:v1.30\": host namespaces (hostPID=true)";
    assert_eq!(
        refused.failure().unwrap().message,
        format!("pods \"p\" is forbidden: {why}")
    );
    assert_eq!((refused.status, warnings(&refused)), (403, vec![]));
    assert_eq!(
        annotation(&refused, "enforce-policy"),
        Some("baseline:v1.30")
    );
    assert!(annotation(&refused, "audit-violations").unwrap().starts_with(
        "would violate PodSecurity \"restricted:latest\": host namespaces (hostPID=true), allowPrivilegeEscalation != false"
    ));
    let accepted = server.send(Method::Post, PODS, pod("p", json!({})));
    assert_eq!((accepted.status, warnings(&accepted)), (201, vec![]));
}

#[test]
fn the_audit_log_names_the_level_of_a_pod_whose_namespace_asks_nothing() {
    let mut server = server(&[("enforce-version", "v1.30")]);
    let created = server.send(Method::Post, PODS, pod("p", json!({"hostPID": true})));
    assert_eq!(
        (created.status, annotation(&created, "enforce-policy")),
        (201, Some("privileged:latest"))
    );
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("", json!({}))["spec"]});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    let deployment = json!({"metadata": {"name": "d"}, "spec": spec});
    let created = server.send(
        Method::Post,
        "/apis/apps/v1/namespaces/safe/deployments",
        deployment,
    );
    assert_eq!(
        (created.status, annotation(&created, "enforce-policy")),
        (201, None)
    );
}

#[test]
fn a_template_beyond_the_level_is_accepted_with_a_warning() {
    let mut server = server(&[("enforce", "baseline")]);
    let mut template = pod("", json!({"hostNetwork": true}));
    template["metadata"] = json!({"labels": {"a": "b"}});
    let deployment = json!({"metadata": {"name": "d"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let accepted = server.send(
        Method::Post,
        "/apis/apps/v1/namespaces/safe/deployments",
        deployment,
    );
    let expected =
        "would violate PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)";
    assert_eq!(
        (accepted.status, warnings(&accepted)),
        (201, vec![expected.to_owned()])
    );
    assert_eq!(annotation(&accepted, "enforce-policy"), None);
}

#[test]
fn a_label_that_names_no_level_is_refused_unless_it_was_there() {
    let mut server = server(&[]);
    let labels = |labels: &[(&str, &str)]| json!({"metadata": {"labels": named(labels)}});
    let wrong = server.merge("/api/v1/namespaces/safe", labels(&[("enforce", "strict")]));
    let text = "Namespace \"safe\" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must \
                be one of privileged, baseline, restricted";
    assert_eq!(
        (wrong.status, wrong.failure().unwrap().message.as_str()),
        (422, text)
    );
    let created =
        json!({"metadata": {"name": "other", "labels": named(&[("warn-version", "1.30")])}});
    assert_eq!(
        server.fails(Method::Post, "/api/v1/namespaces", created).0,
        422
    );
}

#[test]
fn a_stricter_level_names_the_pods_that_violate_it_and_lets_them_be() {
    let mut server = server(&[]);
    for (name, spec) in [
        ("b", json!({"hostPID": true})),
        ("a", json!({"hostPID": true})),
        (
            "c",
            json!({"hostIPC": true, "volumes": [{"name": "v", "hostPath": {"path": "/"}}]}),
        ),
        ("d", json!({})),
    ] {
        server.ok(Method::Post, PODS, pod(name, spec));
    }
    let level = json!({"metadata": {"labels": named(&[("enforce", "baseline")])}});
    let changed = server.merge("/api/v1/namespaces/safe", level.clone());
    assert_eq!(
        warnings(&changed),
        [
            "existing pods in namespace \"safe\" violate the new PodSecurity enforce level \"baseline:latest\"",
            "a (and 1 other pod): host namespaces",
            "c: host namespaces, hostPath volumes",
        ]
    );
    assert!(warnings(&server.merge("/api/v1/namespaces/safe", level)).is_empty());
    let path = format!("{PODS}/a");
    assert_eq!(
        server
            .merge(&path, json!({"metadata": {"labels": {"x": "y"}}}))
            .status,
        200
    );
    assert_eq!(
        server
            .merge(
                &format!("{path}/status"),
                json!({"status": {"phase": "Running"}})
            )
            .status,
        200
    );
    let mut other = server.get(&path);
    other["spec"]["containers"][0]["image"] = "i:2".into();
    assert_eq!(server.fails(Method::Put, &path, other).0, 403);
}

#[test]
fn the_clusters_level_applies_without_a_label_and_spares_kube_system() {
    let mut server = server(&[("enforce", "privileged")]);
    server.set(ClusterSettings {
        pod_security: PodSecurityLevel::Baseline,
        ..ClusterSettings::default()
    });
    let mounting = pod(
        "p",
        json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}]}),
    );
    let codes = ["default", "kube-system", "safe"].map(|name| {
        server
            .send(
                Method::Post,
                &format!("/api/v1/namespaces/{name}/pods"),
                mounting.clone(),
            )
            .status
    });
    assert_eq!(codes, [403, 201, 201]);
    let unlabelled = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": null}}});
    let warned = warnings(&server.merge("/api/v1/namespaces/safe", unlabelled));
    assert_eq!(
        warned.last().map(String::as_str),
        Some("p: hostPath volumes")
    );
}

#[test]
fn a_namespace_admin_cannot_lower_its_level() {
    let mut server = server(&[("enforce", "baseline")]);
    let ann = server.user("ann", &["*"], "*", Some("safe"));
    let label = |name: &str, value: Value| json!({"metadata": {"labels": {format!("pod-security.kubernetes.io/{name}"): value}}});
    let path = "/api/v1/namespaces/safe";
    for patch in [
        label("enforce", json!("privileged")),
        label("enforce", Value::Null),
        label("enforce-version", json!("v1.0")),
    ] {
        for path in [path, &format!("{path}/status")] {
            assert_eq!(
                server
                    .send_as(&ann, Method::Patch, path, patch.clone())
                    .status,
                403,
                "{path} {patch}"
            );
        }
    }
    let finalized = server.send_as(
        &ann,
        Method::Put,
        &format!("{path}/finalize"),
        json!({"metadata": {"name": "safe"}}),
    );
    assert_eq!(finalized.status, 403);
    assert_eq!(
        server
            .send_as(
                &ann,
                Method::Patch,
                path,
                label("enforce", json!("restricted"))
            )
            .status,
        200
    );
    server.user("ann", &["patch"], "namespaces", None);
    assert_eq!(
        server
            .send_as(&ann, Method::Patch, path, label("enforce", Value::Null))
            .status,
        200
    );
}

#[test]
fn only_an_administrator_gets_the_files_of_a_real_node_in_a_namespace_without_a_level() {
    const WORKLOADS: &str = "/api/v1/namespaces/safe/replicationcontrollers";
    const NAMESPACE: &str = "/api/v1/namespaces/safe";
    let mut server = server(&[]);
    let ann = server.user("ann", &["*"], "*", Some("safe"));
    let code = |server: &mut Server, method, path: &str, body: Value| {
        server.send_as(&ann, method, path, body).status
    };
    let mounts = json!({"volumes": [{"name": "v", "hostPath": {"path": "/home"}}]});
    let mounting = |name: &str| pod(name, mounts.clone());
    // Without a real node, there is nothing to protect.
    assert_eq!(code(&mut server, Method::Post, PODS, mounting("a")), 201);

    let node = json!({"metadata": {"name": "laptop"}});
    server.ok(Method::Post, "/api/v1/nodes", node);
    assert_eq!(code(&mut server, Method::Post, PODS, mounting("b")), 403);
    let container = json!({"name": "c", "image": "i:1", "securityContext": {"privileged": true}});
    let privileged = pod("b", json!({"containers": [container]}));
    assert_eq!(code(&mut server, Method::Post, PODS, privileged), 403);
    let plain = pod("plain", json!({}));
    assert_eq!(code(&mut server, Method::Post, PODS, plain), 201);

    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": mounting("")["spec"]});
    let spec = json!({"selector": labels, "template": template});
    let web = json!({"metadata": {"name": "web"}, "spec": spec});
    assert_eq!(code(&mut server, Method::Post, WORKLOADS, web.clone()), 403);
    server.ok(Method::Post, WORKLOADS, web);
    let path = format!("{WORKLOADS}/web");
    let scaled = json!({"spec": {"replicas": 2}});
    assert_eq!(code(&mut server, Method::Patch, &path, scaled), 200);
    let containers = json!([{"name": "c", "image": "i:2"}]);
    let other = json!({"spec": {"template": {"spec": {"containers": containers}}}});
    assert_eq!(code(&mut server, Method::Patch, &path, other), 403);

    let label = json!({"metadata": {"labels": named(&[("enforce", "privileged")])}});
    assert_eq!(
        code(&mut server, Method::Patch, NAMESPACE, label.clone()),
        403
    );
    assert_eq!(server.merge(NAMESPACE, label).status, 200);
    assert_eq!(code(&mut server, Method::Post, PODS, mounting("b")), 201);
}
