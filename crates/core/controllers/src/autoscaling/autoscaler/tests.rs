use super::*;
use crate::testing::{World, key_of};

/// An autoscaler of the Deployment `web`, which has four ready pods that request 100m each.
struct Case {
    world: World,
    controller: AutoscalerController,
    asked: Vec<String>,
}

impl Case {
    fn new(metrics: Value, behavior: Value) -> Self {
        let mut world = World::new("deployment/web replicas=4 status.replicas=4");
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]);
        for pod in 0..4 {
            world.apply_line(&format!(
                "pod/p{pod} label=app:web ready=true status.startTime=2020-01-01T00:00:00Z spec.containers={containers}"
            ));
        }
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let spec = json!({"scaleTargetRef": target, "minReplicas": 1, "maxReplicas": 50, "metrics": metrics, "behavior": behavior});
        world.apply_line(&format!("hpa/web spec={spec}"));
        Self {
            world,
            controller: AutoscalerController::default(),
            asked: Vec::new(),
        }
    }

    /// Runs a round in which each metric receives its list of items, and returns the resulting
    /// size.
    fn round(&mut self, answers: &[Value]) -> i64 {
        let key = key_of("hpa/web");
        for _ in 0..2 {
            let view = self.world.view();
            let outcome = self.controller.reconcile(
                Context {
                    view: &view,
                    pods: &crate::PodIndex::of(&view),
                    now: self.world.now,
                    refusals: &crate::Refusals::default(),
                },
                &key,
            );
            for (index, action) in outcome.actions.iter().enumerate() {
                self.world.act(action).unwrap();
                if let Action::Get { path, .. } = action {
                    self.asked.push(path.clone());
                    self.controller.fetched(
                        &key,
                        index,
                        &Response::json(200, json!({"items": answers[index]}).to_string()),
                    );
                }
            }
        }
        self.world.now = self.world.now.after(PERIOD);
        self.world
            .field("deployment/web", "spec.replicas")
            .parse()
            .unwrap()
    }
}

fn cpu() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}})
}

fn using(millis: &[u32]) -> Value {
    let sample = |(pod, cpu)| json!({"metadata": {"name": format!("p{pod}")}, "containers": [{"name": "c", "usage": {"cpu": format!("{cpu}m")}}]});
    millis.iter().enumerate().map(sample).collect()
}

fn queue() -> Value {
    json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": {"averageValue": "1"}}})
}

fn at_once() -> Value {
    json!({"scaleDown": {"stabilizationWindowSeconds": 0}})
}

#[test]
fn the_size_follows_the_ratio_and_pods_without_a_value_damp_the_change() {
    let cases: [(&[u32], i64); 7] = [
        (&[75; 4], 6),
        (&[54; 4], 4),
        (&[10; 4], 1),
        (&[900; 4], 8),
        (&[90; 3], 6),
        (&[60; 2], 4),
        (&[10; 3], 3),
    ];
    for (millis, size) in cases {
        assert_eq!(
            Case::new(json!([cpu()]), at_once()).round(&[using(millis)]),
            size,
            "{millis:?}"
        );
    }
}

#[test]
fn the_cpu_of_a_starting_pod_does_not_count() {
    let mut case = Case::new(json!([cpu()]), at_once());
    case.world.apply_line(&format!(
        "pod/p0 ready=false status.startTime={}",
        case.world.now.wall.rfc3339()
    ));
    assert_eq!(case.round(&[using(&[900, 50, 50, 50])]), 4);
}

#[test]
fn a_missing_metric_allows_growth_but_no_shrinking() {
    let mut case = Case::new(json!([cpu(), queue()]), at_once());
    assert_eq!(case.round(&[using(&[10; 4]), json!([])]), 4);
    assert!(
        case.world
            .conditions("hpa/web")
            .contains("ScalingActive=False FailedGetExternalMetric")
    );
    assert_eq!(case.round(&[using(&[75; 4]), json!([])]), 6);
}

#[test]
fn policies_limit_the_change_within_their_period() {
    let policies = json!([{"type": "Pods", "value": 1, "periodSeconds": 30}, {"type": "Percent", "value": 50, "periodSeconds": 30}]);
    for (select, load, sizes) in [
        ("Max", 99, [6, 6, 9]),
        ("Min", 99, [5, 5, 6]),
        ("Disabled", 99, [4; 3]),
        ("Max", 1, [2, 2, 1]),
        ("Min", 1, [3, 3, 2]),
    ] {
        let rules =
            json!({"selectPolicy": select, "policies": policies, "stabilizationWindowSeconds": 0});
        let mut case = Case::new(
            json!([queue()]),
            json!({"scaleUp": rules, "scaleDown": rules}),
        );
        assert_eq!(
            sizes.map(|_| case.round(&[json!([{"value": load}])])),
            sizes,
            "{select} {load}"
        );
    }
}

#[test]
fn a_window_holds_the_size_until_all_its_proposals_agree() {
    let mut case = Case::new(
        json!([queue()]),
        json!({"scaleUp": {"stabilizationWindowSeconds": 30}}),
    );
    assert_eq!(
        [8, 6, 8, 8].map(|load| case.round(&[json!([{"value": load}])])),
        [4, 4, 6, 8]
    );
}

#[test]
fn custom_metrics_are_read_for_pods_and_for_an_object() {
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "shop"});
    let metrics = json!([
        {"type": "Pods", "pods": {"metric": {"name": "jobs"}, "target": {"averageValue": "4"}}},
        {"type": "Object", "object": {"describedObject": ingress, "metric": {"name": "hits"}, "target": {"value": "1k"}}},
    ]);
    let mut case = Case::new(metrics, Value::Null);
    let jobs: Value = (0..4)
        .map(|pod| json!({"describedObject": {"name": format!("p{pod}")}, "value": "5"}))
        .collect();
    assert_eq!(
        ["1k", "2k"].map(|hits| case.round(&[jobs.clone(), json!([{"value": hits}])])),
        [5, 8]
    );
    let paths = ["pods/*/jobs", "ingresses.networking.k8s.io/shop/hits"];
    assert_eq!(
        case.asked[..2],
        paths.map(|rest| format!("/apis/custom.metrics.k8s.io/v1beta1/namespaces/default/{rest}"))
    );
}

#[test]
fn an_autoscaler_stops_while_another_one_selects_one_of_its_pods() {
    let mut case = Case::new(json!([queue()]), at_once());
    let spec = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "canary"}, "maxReplicas": 9});
    case.world.apply_line("deployment/canary replicas=1");
    case.world.apply_line(&format!("hpa/canary spec={spec}"));
    let round = |case: &mut Case, load: u32| {
        let view = case.world.view();
        let pods = &crate::PodIndex::of(&view);
        let refusals = &crate::Refusals::default();
        case.controller.reconcile(
            Context {
                view: &view,
                pods,
                now: case.world.now,
                refusals,
            },
            &key_of("hpa/canary"),
        );
        case.round(&[json!([{"value": load}])])
    };
    assert_eq!(round(&mut case, 5), 5);
    let selector = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["canary", "web"]}]});
    case.world
        .apply_line(&format!("deployment/canary spec.selector={selector}"));
    assert_eq!(round(&mut case, 6), 5);
    assert!(
        case.world
            .conditions("hpa/web")
            .contains("ScalingActive=False AmbiguousSelector")
    );
    case.world.remove("hpa/canary");
    assert_eq!(round(&mut case, 6), 6);
}
