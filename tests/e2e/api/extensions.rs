//! A container that extends the API: as an admission webhook, as a conversion webhook and as an
//! aggregated API server, over TLS through its Service.

use base64::Engine as _;
use serde_json::{Value, json};

use crate::docker::containers::create;
use crate::harness::{Cluster, Docker, Options, User, eventually};
use crate::tests;

tests! {
    a_container_serves_a_webhook_and_an_aggregated_api_through_its_service: [Kubectl, Docker],
}

const IMAGE: &str = "coracle.test/extension:1";

/// Runs the server behind the Service `sea`, and returns its `caBundle`.
fn deploy(cluster: &User) -> String {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::new(["sea.default.svc".into()])
        .unwrap()
        .self_signed(&key)
        .unwrap()
        .pem();
    cluster
        .kubectl("-n kube-system create rolebinding sea --role=extension-apiserver-authentication-reader --user=sea");
    let authority = cluster.kubectl(
        "--as=sea -n kube-system get configmap extension-apiserver-authentication -o jsonpath={.data.requestheader-client-ca-file}",
    );
    let env = [
        ("CERTIFICATE", &certificate),
        ("KEY", &key.serialize_pem()),
        ("FRONT_PROXY_CA", &authority),
    ];
    let container = json!({"name": "main", "image": IMAGE, "env": env.map(|(name, value)| json!({"name": name, "value": value}))});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "sea", "labels": {"app": "sea"}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}});
    create(cluster, &pod);
    cluster.kubectl("expose pod sea --port=443 --target-port=8443");
    base64::engine::general_purpose::STANDARD.encode(certificate)
}

fn converts(cluster: &User, bundle: &str) {
    let schema =
        json!({"openAPIV3Schema": {"type": "object", "properties": {"via": {"type": "string"}}}});
    let versions = ["v1", "v2"].map(
        |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema}),
    );
    let client = json!({"caBundle": bundle, "service": {"namespace": "default", "name": "sea", "path": "/convert"}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"kind": "Boat", "plural": "boats"}, "versions": versions,
            "conversion": {"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": client}}}});
    cluster.kubectl_apply(&definition.to_string());
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/boats.example.com";
    cluster.wait("the CRD is established", path, |found| {
        found["status"]["acceptedNames"]["kind"] == "Boat"
    });
    cluster.kubectl_apply("apiVersion: example.com/v1\nkind: Boat\nmetadata: {name: ark}\n");
    assert_eq!(
        cluster.kubectl("get boats.v2.example.com ark -o jsonpath={.via}"),
        "webhook"
    );
}

fn a_container_serves_a_webhook_and_an_aggregated_api_through_its_service() {
    let docker = Docker::new();
    let arguments = ["--name", &docker.node, "--docker", "/var/run/docker.sock"];
    let cluster = Cluster::with(&Options {
        arguments: &arguments,
        ..Options::default()
    });
    docker.program(
        IMAGE,
        env!("CARGO_BIN_EXE_express-in-a-container"),
        "EXTENSION=1",
    );
    let bundle = deploy(&cluster);
    let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.sea.example.com"},
        "spec": {"group": "sea.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
            "caBundle": bundle, "service": {"namespace": "default", "name": "sea"}}});
    cluster.kubectl_apply(&service.to_string());
    let path = "/apis/apiregistration.k8s.io/v1/apiservices/v1.sea.example.com";
    cluster.wait("the API is available", path, |service| {
        service["status"]["conditions"][0]["reason"] == "Passed"
    });
    assert_eq!(
        cluster
            .kubectl("get fish -o name --as=jane --as-group=system:masters")
            .trim(),
        "fish.sea.example.com/jane"
    );
    assert!(
        cluster
            .kubectl_fails("get fish --as=jane")
            .contains("Forbidden")
    );
    cluster.write(
        "nemo.yaml",
        "apiVersion: sea.example.com/v1\nkind: Fish\nmetadata: {name: nemo}\n",
    );
    assert_eq!(
        cluster.kubectl("create -f nemo.yaml").trim(),
        "fish.sea.example.com/nemo created"
    );
    an_autoscaler_follows_an_external_metric(&cluster, service);
    cluster.kubectl("create namespace pond");
    cluster.kubectl("delete namespace pond --timeout=60s");
    assert_eq!(cluster.kubectl("get fish -o name").trim(), "");
    converts(&cluster, &bundle);

    let mut hook = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "sea"}, "webhooks": [{
            "name": "sea.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"namespace": "default", "name": "sea", "path": "/admit"}},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]}]}]});
    cluster.kubectl_apply(&hook.to_string());
    assert!(
        cluster
            .kubectl_fails("create secret generic fine")
            .contains("certificate signed by unknown authority")
    );
    hook["webhooks"][0]["clientConfig"]["caBundle"] = bundle.into();
    cluster.kubectl_apply(&hook.to_string());
    cluster.kubectl("create secret generic fine");
    let denied = cluster.kubectl_fails("create secret generic forbidden");
    assert!(
        denied.contains("Warning: seen")
            && denied.contains("\"sea.example.com\" denied the request"),
        "{denied}"
    );

    cluster.kubectl("delete pod sea");
    eventually("the API is unavailable", || {
        let table = cluster.kubectl("get apiservices");
        if table.contains("False (MissingEndpoints)") {
            Ok(())
        } else {
            Err(table)
        }
    });
    assert!(
        cluster
            .kubectl_fails("create secret generic late")
            .contains("no endpoints available for service \"sea\"")
    );
    cluster.kubectl("delete validatingwebhookconfiguration sea");
    cluster.kubectl("create secret generic late");
}

fn an_autoscaler_follows_an_external_metric(cluster: &User, mut service: Value) {
    const NAME: &str = "v1beta1.external.metrics.k8s.io";
    service["metadata"]["name"] = NAME.into();
    service["spec"]["group"] = "external.metrics.k8s.io".into();
    service["spec"]["version"] = "v1beta1".into();
    cluster.kubectl_apply(&service.to_string());
    cluster.kubectl(&format!("wait apiservice/{NAME} --for=condition=Available"));
    cluster.kubectl("create deployment boats --image=127.0.0.1:9/absent:1");
    let metric = json!({"metric": {"name": "catch", "selector": {"matchLabels": {"sea": "north"}}}, "target": {"type": "AverageValue", "averageValue": 10}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "boats"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 9, "metrics": [{"type": "External", "external": metric}]});
    cluster.kubectl_apply(&json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "boats"}, "spec": spec}).to_string());
    let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers/boats";
    cluster.wait("the autoscaler wants three replicas", path, |autoscaler| {
        autoscaler["status"]["desiredReplicas"] == 3
    });
    cluster.kubectl(&format!("delete apiservice/{NAME}"));
}
