//! The test of `docs/guides/library.md`.

use coracle::Cluster;
use coracle::testing::Search;
use futures_util::TryStreamExt;
use k8s_openapi::api::core::v1::{Namespace, Secret, ServiceAccount};
use kube::api::{Api, PostParams, ResourceExt};
use kube::runtime::{WatchStreamExt, watcher};

/// Gives each team a Secret and a ServiceAccount.
async fn controller(client: kube::Client) -> Result<(), Box<dyn std::error::Error>> {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let accounts = Api::<ServiceAccount>::default_namespaced(client.clone());
    let only_teams = watcher::Config::default().labels("team");
    let events = watcher(Api::<Namespace>::all(client), only_teams);

    let mut teams = Box::pin(events.applied_objects());
    while let Some(team) = teams.try_next().await? {
        let mut secret = Secret::default();
        secret.metadata.name = Some(team.name_any());
        let created = secrets.create(&PostParams::default(), &secret).await;
        if created.is_err() {
            continue; // The bug: this assumes that the ServiceAccount exists too.
        }

        let mut account = ServiceAccount::default();
        account.metadata.name = Some(team.name_any());
        accounts.create(&PostParams::default(), &account).await?;
    }
    Ok(())
}

const TEAM: &str = "
apiVersion: v1
kind: Namespace
metadata:
  name: red
  labels:
    team: red
";

#[test]
fn the_search_finds_the_bug() {
    let search = Search::new(Cluster::builder(), controller).apply(TEAM);
    let report = search.run().unwrap_err().to_string();

    assert!(report.contains("fails when it crashes after `create secrets red`"));
    assert!(report.contains("ServiceAccount red is missing"));
}
