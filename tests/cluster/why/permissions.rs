//! An explanation contains only what the caller may read.

use coracle_why::{Explanation, Overview, Verdicts};

use super::{after_a_wrong_password, fetch_json, object};

#[tokio::test(start_paused = true)]
async fn each_fact_needs_the_callers_own_permission() {
    let cluster = after_a_wrong_password().await;
    let why = async |name: &str| {
        fetch_json::<Explanation>(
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
        let output = format!("{:#?}", why("web").await.unwrap());
        for (step, (_, fact)) in steps.iter().enumerate() {
            assert_eq!(
                output.contains(fact),
                step < granted,
                "{fact} with {resources}: {output}"
            );
        }
        assert_eq!(output.contains("PodCrashed"), resources.contains("events"));
        let own = format!(
            "{:?}",
            fetch_json::<Overview>(&cluster, Some("jane"), "status?namespace=default")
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
    let all: Overview = fetch_json(&cluster, Some("jane"), "status").await.unwrap();
    assert!(
        all.members.is_none() && all.machine.is_none() && all.nodes.is_none() && all.pods.is_none(),
        "{all:?}"
    );
    for (scope, count) in [("", 0), ("default", 3)] {
        let path = format!("verdicts?namespace={scope}");
        let verdicts: Verdicts = fetch_json(&cluster, Some("jane"), &path).await.unwrap();
        assert_eq!(verdicts.items.len(), count, "{verdicts:?}");
    }
    let own: Overview = fetch_json(&cluster, Some("jane"), "status?namespace=default")
        .await
        .unwrap();
    assert!(
        own.pods.unwrap().unhealthy[0]
            .cause
            .starts_with("Container c exits with code 1 after it prints")
    );
    assert_eq!(
        fetch_json::<Explanation>(&cluster, None, "why?kind=secret&name=web")
            .await
            .unwrap_err(),
        400
    );
}
