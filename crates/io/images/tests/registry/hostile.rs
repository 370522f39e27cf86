//! Tests with a tenant's registry that tries to reach the member's loopback interface through a
//! pull.

use coracle_images::{HostSettings, Registries};
use coracle_runtime::Login;
use serde_json::json;

use crate::server::{Key, Registry, WASM_CONFIG, digest};
use crate::{MODULE, Node};

const SECRET: &str = "the-password-of-the-machine";

/// Starts a server on the member's loopback interface whose responses must stay secret.
fn private_server(status: &str) -> Registry {
    let server = Registry::start();
    let page = json!({"token": SECRET, "errors": [{"code": "DENIED", "message": SECRET}]});
    server.script("/", status, &page.to_string());
    server
}

fn registry_with_web() -> Registry {
    let registry = Registry::start();
    registry.image(
        "web",
        WASM_CONFIG,
        b"{}".to_vec(),
        "application/wasm",
        MODULE,
    );
    registry
}

/// The message of the Event about the failed pull.
async fn failure(registry: &Registry) -> String {
    let pulled = Node::new().pull(&format!("{}/web:v1", registry.host)).await;
    format!("{:?}", pulled.map(drop).unwrap_err())
}

#[tokio::test]
async fn a_redirect_to_the_members_loopback_is_refused_however_it_is_written() {
    let private = private_server("500 Internal Server Error");
    let (_, port) = private.host.split_once(':').unwrap();
    for path in ["/v2/web/manifests/", "/v2/web/blobs/"] {
        for host in [
            "127.0.0.1",
            "localhost",
            "0.0.0.0",
            "[::ffff:127.0.0.1]",
            "2130706433",
        ] {
            let registry = registry_with_web();
            registry.script(
                path,
                &format!("307 Temporary Redirect\r\nlocation: http://{host}:{port}/admin"),
                "",
            );
            let message = failure(&registry).await;
            assert_eq!(private.requests(), [""; 0], "{host}: {message}");
            assert!(
                message.contains("no pod may connect") && message.contains("--registries"),
                "{message}"
            );
        }
    }
}

#[tokio::test]
async fn a_token_realm_on_the_members_loopback_is_not_contacted() {
    let private = private_server("200 OK");
    let registry = Registry::start();
    let challenge = format!(
        "401 Unauthorized\r\nwww-authenticate: Bearer realm=\"http://{}/token\"",
        private.host
    );
    registry.script("/v2/", &challenge, "");
    let message = failure(&registry).await;
    assert!(
        !registry.requests().concat().contains(SECRET),
        "the registry got the answer as a token"
    );
    assert_eq!(private.requests(), [""; 0]);
    assert!(message.contains("no pod may connect"), "{message}");
}

#[tokio::test]
async fn an_outage_of_the_token_server_is_not_blamed_on_the_login() {
    for (status, is_denial) in [
        ("503 Unavailable", false),
        ("429 Too Many Requests", false),
        ("401 No", true),
    ] {
        let registry = Registry::start();
        let challenge = format!(
            "401 No\r\nwww-authenticate: Bearer realm=\"http://{}/token\"",
            registry.host
        );
        registry.script("/v2/", &challenge, "");
        registry.script("/token", status, "");
        let message = failure(&registry).await;
        assert!(message.contains(&status[..3]), "{message}");
        assert_eq!(message.contains("access denied"), is_denial, "{message}");
    }
}

#[tokio::test]
async fn the_error_page_of_a_server_on_the_loopback_stays_out_of_the_message() {
    for status in [
        "400 Bad Request",
        "403 Forbidden",
        "404 Not Found",
        "500 Internal Server Error",
        "200 OK",
    ] {
        let message = failure(&private_server(status)).await;
        assert!(!message.contains(SECRET), "{message}");
    }
}

#[tokio::test]
async fn a_digest_in_a_manifest_cannot_name_another_path() {
    let registry = Registry::start();
    let blob = json!({"mediaType": WASM_CONFIG, "digest": "../../../admin", "size": 2});
    let layer =
        json!({"mediaType": "application/wasm", "digest": digest(MODULE), "size": MODULE.len()});
    let manifest = json!({"schemaVersion": 2, "config": blob, "layers": [layer]});
    registry.script("/v2/web/manifests/v1", "200 OK", &manifest.to_string());
    let message = failure(&registry).await;
    assert!(
        !registry.requests().concat().contains("/admin"),
        "{message}"
    );
}

#[tokio::test]
async fn a_configured_registry_may_redirect_to_a_local_store_that_gets_no_password() {
    let registry = registry_with_web();
    let store = registry_with_web();
    let layer = format!("/v2/web/blobs/{}", digest(MODULE));
    registry.script(
        &layer,
        &format!(
            "307 Temporary Redirect\r\nlocation: http://{}{layer}",
            store.host
        ),
        "",
    );
    registry.close("/v2/", Key::Password);
    let mut registries = Registries::default();
    let login = Login {
        username: "user".into(),
        password: "pass".into(),
    };
    registries.hosts.insert(
        registry.host.clone(),
        HostSettings {
            login: Some(login),
            ..HostSettings::default()
        },
    );
    Node::with(registries)
        .pull(&format!("{}/web:v1", registry.host))
        .await
        .unwrap();
    assert_eq!(store.blobs_requested(), 1);
    assert!(
        !store
            .requests()
            .concat()
            .to_lowercase()
            .contains("authorization")
    );
}

#[tokio::test]
async fn a_registry_may_redirect_to_itself_but_not_for_ever() {
    let registry = registry_with_web();
    registry.script(
        "/v2/old/manifests/v1",
        "308 Permanent Redirect\r\nlocation: /v2/web/manifests/v1",
        "",
    );
    for blob in [digest(MODULE), digest(b"{}")] {
        registry.script(
            &format!("/v2/old/blobs/{blob}"),
            &format!("302 Found\r\nlocation: ../../web/blobs/{blob}"),
            "",
        );
    }
    Node::new()
        .pull(&format!("{}/old:v1", registry.host))
        .await
        .unwrap();
    registry.script("/v2/web/manifests/v1", "302 Found\r\nlocation: v1", "");
    let message = failure(&registry).await;
    assert!(message.contains("redirects"), "{message}");
}

#[tokio::test]
async fn a_manifest_or_a_config_that_differs_from_its_digest_is_refused() {
    let registry = registry_with_web();
    let named = digest(b"another manifest");
    registry.script(
        &format!("/v2/web/manifests/{named}"),
        "302 Found\r\nlocation: v1",
        "",
    );
    Node::new()
        .refuses(&format!("{}/web@{named}", registry.host), &named)
        .await;
    registry.put(
        format!("/v2/web/blobs/{}", digest(b"{}")),
        WASM_CONFIG,
        b"[]".to_vec(),
    );
    Node::new()
        .refuses(&format!("{}/web:v1", registry.host), &digest(b"{}"))
        .await;
}

#[tokio::test]
async fn a_huge_manifest_is_not_read_into_memory() {
    let registry = Registry::start();
    registry.script("/v2/web/manifests/v1", "200 OK", &" ".repeat(5 << 20));
    let message = failure(&registry).await;
    assert!(message.contains("larger than"), "{message}");
}
