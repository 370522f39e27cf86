//! The permissions to approve and to sign a CertificateSigningRequest.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::{Method, UserInfo};
use serde_json::{Value, json};

use crate::harness::{Server, request};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

fn pem(label: &str) -> String {
    BASE64_STANDARD.encode(format!(
        "-----BEGIN {label}-----\nMAA=\n-----END {label}-----\n"
    ))
}

/// Sends a patch as a user who may write all signing requests and has one permission on signers.
/// Returns the code and the stored status.
fn write(verb: &str, signer: &str, subresource: &str, status: &Value) -> (u16, Value) {
    let mut server = Server::new();
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": "x"});
    let spec = json!({"request": pem("CERTIFICATE REQUEST"), "signerName": "example.com/a", "usages": ["any"]});
    server.ok(
        Method::Post,
        REQUESTS,
        json!({"metadata": metadata, "spec": spec}),
    );
    let rules = json!([
        {"apiGroups": ["*"], "resources": ["*"], "verbs": ["patch"]},
        {"apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": [signer], "verbs": [verb]},
    ]);
    server.ok(
        Method::Post,
        &format!("{rbac}/clusterroles"),
        json!({"metadata": metadata, "rules": rules}),
    );
    let binding = json!({
        "metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": "x"}, "subjects": [{"kind": "User", "name": "jo"}],
    });
    server.ok(
        Method::Post,
        &format!("{rbac}/clusterrolebindings"),
        binding,
    );
    let mut patch = request(Method::Patch, &format!("{REQUESTS}/x{subresource}"))
        .content_type("application/merge-patch+json")
        .json(json!({"status": status}));
    patch.user = UserInfo {
        name: "jo".into(),
        ..UserInfo::default()
    };
    (
        server.response(patch).status,
        server.get(&format!("{REQUESTS}/x"))["status"].take(),
    )
}

#[test]
fn only_an_approver_of_the_signer_approves() {
    let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    for signer in ["example.com/a", "example.com/*"] {
        assert_eq!(
            write("approve", signer, "/approval", &approved).1["conditions"][0]["type"],
            "Approved"
        );
    }
    assert_eq!(
        write("approve", "example.com/b", "/approval", &approved),
        (403, json!({}))
    );
    for (subresource, code) in [("/approval", 403), ("/status", 422), ("", 200)] {
        assert_eq!(
            write("sign", "example.com/a", subresource, &approved),
            (code, json!({}))
        );
    }
}

#[test]
fn only_the_signer_writes_the_certificate() {
    let issued = json!({"certificate": pem("CERTIFICATE")});
    assert_eq!(
        write("approve", "example.com/a", "/status", &issued),
        (403, json!({}))
    );
    assert_eq!(
        write("approve", "example.com/a", "/approval", &issued),
        (200, json!({}))
    );
    assert_eq!(
        write("sign", "example.com/a", "/status", &issued),
        (200, issued)
    );
}
