//! Tests that a pull gets nothing from the store that its registry would not give it.

use coracle_runtime::Login;

use crate::server::{Key, Registry, WASM_CONFIG, digest};
use crate::{MODULE, Node};

fn login(username: &str) -> [Login; 1] {
    [Login {
        username: username.into(),
        password: "pass".into(),
    }]
}

/// Publishes [`MODULE`] and returns the image's name. Each config gives another manifest.
fn publish(registry: &Registry, config: &str) -> String {
    registry.image(
        "web",
        WASM_CONFIG,
        config.into(),
        "application/wasm",
        MODULE,
    );
    format!("{}/web:v1", registry.host)
}

/// Returns an image that names [`MODULE`], in a registry that has other bytes instead.
fn only_named(config: &str) -> String {
    let registry = Registry::start();
    let image = publish(&registry, config);
    let path = format!("/v2/web/blobs/{}", digest(MODULE));
    registry.put(path, "application/wasm", vec![0; MODULE.len()]);
    image
}

#[tokio::test]
async fn naming_the_manifest_or_the_program_of_a_private_image_does_not_get_its_contents() {
    let node = Node::new();
    let registry = Registry::start();
    let image = publish(&registry, "{}");
    registry.close("/v2/", Key::Password);
    node.pull_as(&image, &login("user")).await.unwrap();
    for config in ["{}", "{ }"] {
        let named = only_named(config);
        node.refuses(&named, &digest(MODULE)).await;
        node.pull_as(&named, &login("other")).await.unwrap_err();
    }
    // Some registries protect only their blobs.
    registry.close("/blobs/", Key::Password);
    node.pull(&image).await.unwrap_err();

    let asked = registry.blobs_requested();
    node.pull_as(&image, &login("user")).await.unwrap();
    assert_eq!(registry.blobs_requested(), asked);
}

#[tokio::test]
async fn naming_the_digest_of_an_upload_does_not_get_its_contents() {
    let node = Node::new();
    node.store
        .import("namespaces.coracle.dev/shop/web:v1", MODULE)
        .unwrap();
    node.refuses(&only_named("{}"), &digest(MODULE)).await;
}

#[tokio::test]
async fn the_logins_of_an_image_add_up_until_its_tag_moves() {
    let node = Node::new();
    let registry = Registry::start();
    let name = publish(&registry, "{}");
    node.pull_as(&name, &login("jane")).await.unwrap();
    let (image, _) = node.pull_as(&name, &login("joe")).await.unwrap();
    assert!(image.admits(&login("jane")) && image.admits(&login("joe")));

    publish(&registry, "{ }");
    let (image, _) = node.pull_as(&name, &login("joe")).await.unwrap();
    assert!(!image.admits(&login("jane")) && image.admits(&login("joe")));
}
