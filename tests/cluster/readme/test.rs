//! The README's test.
use futures_util::TryStreamExt as _;
use k8s_openapi::api::core::v1::{Namespace, Secret, ServiceAccount};
use kube::api::{Api, ObjectMeta, PostParams};
use kube::runtime::watcher::Config;
use kube::runtime::{WatchStreamExt as _, watcher};

async fn controller(client: kube::Client) -> Result<(), Box<dyn std::error::Error>> {
    // gives each team a key and an account
    let keys = Api::default_namespaced(client.clone());
    let accounts = Api::default_namespaced(client.clone());
    let post = PostParams::default();
    let mut teams = Box::pin(
        watcher(
            Api::<Namespace>::all(client),
            Config::default().labels("team"),
        )
        .applied_objects(),
    );
    loop {
        let metadata = ObjectMeta {
            name: teams.try_next().await?.and_then(|team| team.metadata.name),
            ..Default::default()
        };
        if keys
            .create(
                &post,
                &Secret {
                    metadata: metadata.clone(),
                    ..Default::default()
                },
            )
            .await
            .is_err()
        {
            continue;
        } // done before
        accounts
            .create(
                &post,
                &ServiceAccount {
                    metadata,
                    ..Default::default()
                },
            )
            .await?;
    }
}
#[test]
fn the_search_finds_the_bug() {
    let team = "{apiVersion: v1, kind: Namespace, metadata: {name: red, labels: {team: red}}}";
    let report = coracle::Search::new(coracle::Cluster::builder(), controller)
        .apply(team)
        .run()
        .unwrap_err()
        .to_string();
    assert!(
        report.contains("fails when it crashes after `create secrets red`")
            && report.contains("ServiceAccount red is missing")
    );
}
