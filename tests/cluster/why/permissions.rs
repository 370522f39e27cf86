//! An explanation contains only what the caller may read.

use coracle_why::{Explanation, Overview, Section, Verdicts};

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

#[tokio::test(start_paused = true)]
async fn a_section_that_the_question_needs_and_the_caller_may_not_read_is_a_problem() {
    let cluster = after_a_wrong_password().await;
    let binding = "roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}, subjects: [{kind: User, name: jane}]";
    let binding = object("rbac.authorization.k8s.io/v1/ClusterRoleBinding", binding);
    cluster.apply(&binding).await.unwrap();
    let status = async |user, path: &str| {
        let status: Overview = fetch_json(&cluster, Some(user), path).await.unwrap();
        let sections: Vec<_> = status.problems.iter().map(|it| it.section).collect();
        assert_eq!(status.needs_attention, !sections.is_empty());
        (sections, status.unread.join("\n"))
    };

    let (sections, unread) = status("jane", "status").await;
    assert_eq!(sections, [Section::Pods, Section::NotRead]);
    assert!(unread.contains("backups: forbidden"), "{unread}");

    // The members are not part of a question about one namespace, but its pods are.
    let (sections, unread) = status("jane", "status?namespace=kube-public").await;
    assert_eq!(sections, []);
    assert!(unread.contains("backups: forbidden"), "{unread}");
    let (sections, _) = status("joe", "status?namespace=kube-public").await;
    assert_eq!(sections, [Section::NotRead]);
}

#[tokio::test(start_paused = true)]
async fn the_library_reports_a_lost_majority_and_fails_once_it_has_stopped() {
    let builder = coracle::Cluster::builder().clock(coracle::ClusterClock::Virtual);
    let cluster = builder.members(3).start().await.unwrap();
    assert_eq!(cluster.status().await.unwrap().problems, []);

    for id in [2, 3] {
        cluster.member(id).kill();
    }
    let problems = cluster.status().await.unwrap().problems;
    assert_eq!(problems[0].section, Section::Members);
    assert_eq!(problems.last().unwrap().section, Section::NotRead);

    cluster.shutdown().await.unwrap();
    let error = cluster.status().await.unwrap_err();
    assert_eq!(error.kind(), coracle::ErrorKind::Stopped);
}
