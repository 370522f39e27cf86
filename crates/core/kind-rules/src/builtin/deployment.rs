//! Deployments.

use coracle_api::Status;
use coracle_api::annotations::scale_to_zero;
use coracle_api::json::{object_mut, restore, text};
use serde_json::{Value, json};

use super::pod::warnings;
use super::workload::{check_long_running, check_selector, check_selects};
use crate::rules::Check::{Change, Code, ImmutableAs, Nonnegative};
use crate::rules::{Cell, Column, Generation, Rules, default, default_zero, field};
use crate::strategy::{Strategy, StrategyContext};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::label::LABEL_SELECTOR;
use crate::{descriptions, table};

#[derive(Debug)]
struct DeploymentStrategy;

pub(super) const READY: Column =
    table::column("Ready", "string", "Number of the pod with ready state")
        .showing(Cell::Computed(|object, _| ready(object)));

const COLUMNS: &[Column] = &[
    table::NAME,
    READY,
    table::column("Up-to-date", "string", descriptions::UP_TO_DATE).showing(Cell::Computed(
        |object, _| table::number(&object["status"]["updatedReplicas"]),
    )),
    table::column("Available", "string", descriptions::AVAILABLE).showing(Cell::Computed(
        |object, _| table::number(&object["status"]["availableReplicas"]),
    )),
    table::AGE,
    table::CONTAINERS,
    table::IMAGES,
    table::wide("Selector", descriptions::DEPLOYMENT_SELECTOR).showing(table::SELECTOR),
];

pub(super) fn rules() -> Rules {
    Rules {
        // Unlike for most kinds, Kubernetes also bumps a Deployment's generation when its
        // annotations change.
        generation: Generation::Of(&["spec", "metadata.annotations"]),
        initial_status: Some(json!({})),
        pod_template: Some("/spec/template"),
        defaults: vec![
            default("spec", json!({})),
            default("spec.replicas", 1),
            default("spec.template", json!({})),
            default("status", json!({})),
            default("spec.revisionHistoryLimit", 10),
            default("spec.progressDeadlineSeconds", 600),
            default("spec.strategy", json!({})),
            default_zero("spec.strategy.type", "RollingUpdate"),
        ],
        fields: vec![
            field("metadata.annotations", [Code(check_idle_time)]),
            field("spec.replicas", [Nonnegative]),
            field("spec", [Code(check_selector_and_template)]),
            field("spec.strategy", [Code(check_strategy)]),
            field("spec.minReadySeconds", [Nonnegative]),
            field("spec.revisionHistoryLimit", [Nonnegative]),
            field("spec.progressDeadlineSeconds", [Nonnegative]),
            field("spec", [Code(check_deadline)]),
            field("spec.selector", [ImmutableAs(LABEL_SELECTOR)]),
        ],
        status_fields: vec![field(
            "status",
            [Code(check_status), Change(check_collisions)],
        )],
        columns: COLUMNS.to_vec(),
        warnings: warnings::of_owner,
        ..Rules::with(DeploymentStrategy)
    }
}

impl Strategy for DeploymentStrategy {
    fn default(&self, object: &mut Value) {
        if let Some(strategy) = object
            .pointer_mut("/spec/strategy")
            .filter(|strategy| strategy["type"] == "RollingUpdate")
            && let Some(rolling) = object_mut(strategy, "rollingUpdate")
        {
            for name in ["maxUnavailable", "maxSurge"] {
                coracle_api::json::default(rolling, name, "25%");
            }
        }
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if context.subresource == "status" {
            restore(&mut object["metadata"], &old["metadata"], "labels");
        }
        Ok(())
    }
}

fn ready(object: &Value) -> Value {
    format!(
        "{}/{}",
        table::number(&object["status"]["readyReplicas"]),
        table::number(&object["spec"]["replicas"])
    )
    .into()
}

fn check_idle_time(annotations: &Value, path: &FieldPath, causes: &mut Causes) {
    let value = &annotations[scale_to_zero::ANNOTATION];
    if let Some(Err(error)) = value.as_str().map(scale_to_zero::idle_time) {
        causes.invalid(
            &path.key(scale_to_zero::ANNOTATION),
            value.clone(),
            error.to_string(),
        );
    }
}

fn check_deadline(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if let Some(deadline) = spec["progressDeadlineSeconds"].as_i64()
        && deadline <= spec["minReadySeconds"].as_i64().unwrap_or(0)
    {
        causes.invalid(
            &path.child("progressDeadlineSeconds"),
            deadline,
            "must be greater than minReadySeconds",
        );
    }
}

/// Checks the selector and template of a Deployment or ReplicaSet, and that the selector matches
/// the template's labels.
pub(super) fn check_selector_and_template(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let selector = &spec["selector"];
    let at = path.child("selector");
    if selector.is_null() {
        causes.required(&at, "");
    }
    if !check_selector(spec, "deployment", path, causes) {
        return causes.invalid(
            &at,
            shown(LABEL_SELECTOR, selector),
            "invalid label selector",
        );
    }
    check_selects(spec, path, causes);
    check_long_running(&spec["template"], "ReplicaSet", path, causes);
}

fn check_strategy(strategy: &Value, path: &FieldPath, causes: &mut Causes) {
    let rolling = &strategy["rollingUpdate"];
    let at = path.child("rollingUpdate");
    match text(strategy, "type") {
        "Recreate" if !rolling.is_null() => {
            causes.forbidden(
                &at,
                "may not be specified when strategy `type` is 'Recreate'",
            );
        }
        "Recreate" => {}
        "RollingUpdate" => {
            let unavailable = &rolling["maxUnavailable"];
            let surge = &rolling["maxSurge"];
            check_count_or_percent(unavailable, &at.child("maxUnavailable"), causes);
            check_count_or_percent(surge, &at.child("maxSurge"), causes);
            if amount(unavailable) == 0 && amount(surge) == 0 {
                let detail = "may not be 0 when `maxSurge` is 0";
                causes.invalid(&at.child("maxUnavailable"), unavailable.clone(), detail);
            }
            check_at_most_all(unavailable, &at.child("maxUnavailable"), causes);
        }
        _ => causes.not_supported(
            path,
            shown("apps.v1.DeploymentStrategy", strategy),
            &["Recreate", "RollingUpdate"],
        ),
    }
}

pub(super) fn check_count_or_percent(value: &Value, path: &FieldPath, causes: &mut Causes) {
    match value {
        Value::String(text) if percent(value).is_none() => {
            let detail = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', \
                regex used for validation is '[0-9]+%')";
            causes.invalid(path, text.as_str(), detail);
        }
        value => causes.nonnegative(path, value),
    }
}

pub(super) fn percent(value: &Value) -> Option<u64> {
    let digits = value.as_str()?.strip_suffix('%')?;
    if digits.bytes().all(|b| b.is_ascii_digit()) {
        digits.parse().ok()
    } else {
        None
    }
}

pub(super) fn amount(value: &Value) -> i64 {
    value
        .as_i64()
        .unwrap_or_else(|| percent(value).map_or(0, |percent| percent as i64))
}

pub(super) fn check_at_most_all(value: &Value, path: &FieldPath, causes: &mut Causes) {
    if percent(value).is_some_and(|percent| percent > 100) {
        causes.invalid(path, value.clone(), "must not be greater than 100%");
    }
}

fn check_status(status: &Value, path: &FieldPath, causes: &mut Causes) {
    let fields = [
        "observedGeneration",
        "replicas",
        "updatedReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "terminatingReplicas",
        "collisionCount",
    ];
    check_counts(
        status,
        path,
        &fields,
        &["updatedReplicas", "readyReplicas", "availableReplicas"],
        causes,
    );
}

pub(super) fn check_collisions(status: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let collisions = |status: &Value| status["collisionCount"].as_i64().unwrap_or(0);
    if collisions(status) < collisions(old) {
        causes.invalid(
            &path.child("collisionCount"),
            collisions(status),
            "cannot be decremented",
        );
    }
}

/// Checks that no count in `fields` is negative, and that no count in `parts` exceeds `replicas`.
pub(super) fn check_counts(
    status: &Value,
    path: &FieldPath,
    fields: &[&str],
    parts: &[&str],
    causes: &mut Causes,
) {
    for field in fields {
        causes.nonnegative(&path.child(field), &status[*field]);
    }
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    for part in parts {
        if count(part) > count("replicas") {
            causes.invalid(
                &path.child(part),
                count(part),
                "cannot be greater than status.replicas",
            );
        }
    }
    if count("availableReplicas") > count("readyReplicas") {
        let detail = "cannot be greater than readyReplicas";
        causes.invalid(
            &path.child("availableReplicas"),
            count("availableReplicas"),
            detail,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, cells, texts};

    fn deployment() -> Value {
        json!({"kind": "Deployment", "apiVersion": "apps/v1", "metadata": {"name": "d1", "labels": {"a": "b"}}, "spec": {
            "replicas": 2, "selector": {"matchLabels": {"app": "d1"}}, "template": {"metadata": {"labels": {"app": "d1"}},
            "spec": {"containers": [{"name": "c", "image": "nginx:1", "ports": [{"containerPort": 80}]}]}}}})
    }

    #[test]
    fn a_new_deployment_is_the_recorded_one() {
        let mut object = deployment();
        object["status"] = json!({"replicas": 9});
        TestCluster::new().create(&rules(), &mut object).unwrap();
        let recorded: Value = serde_json::from_str(
            r#"{"replicas":2,"selector":{"matchLabels":{"app":"d1"}},"template":{"metadata":{"labels":{"app":"d1"}},"spec":{"containers":[{"name":"c","image":"nginx:1","ports":[{"containerPort":80,"protocol":"TCP"}],"resources":{},"terminationMessagePath":"/dev/termination-log","terminationMessagePolicy":"File","imagePullPolicy":"IfNotPresent"}],"restartPolicy":"Always","terminationGracePeriodSeconds":30,"dnsPolicy":"ClusterFirst","securityContext":{},"schedulerName":"default-scheduler"}},"strategy":{"type":"RollingUpdate","rollingUpdate":{"maxUnavailable":"25%","maxSurge":"25%"}},"revisionHistoryLimit":10,"progressDeadlineSeconds":600}"#,
        )
        .unwrap();
        assert_eq!(object["spec"], recorded);
        assert_eq!(object["status"], json!({}));
        assert!(rules().validate(&object, None, "").is_empty());
        let once = object.clone();
        rules().default(&mut object);
        assert_eq!(object, once);
    }

    #[test]
    fn an_invalid_deployment_gets_the_recorded_causes() {
        let mut object = json!({"spec": {"selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "c"}}, "spec": {"containers": []}}}});
        rules().default(&mut object);
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "spec.template.metadata.labels: Invalid value: {\"a\":\"c\"}: `selector` does not match template `labels`",
                "spec.template.spec.containers: Required value",
            ]
        );
    }

    #[test]
    fn the_selector_is_immutable() {
        let mut old = deployment();
        let mut new = deployment();
        new["spec"]["selector"]["matchLabels"]["app"] = "d2".into();
        new["spec"]["template"]["metadata"]["labels"]["app"] = "d2".into();
        rules().default(&mut old);
        rules().default(&mut new);
        assert_eq!(
            texts(rules().validate(&new, Some(&old), "")),
            [
                "spec.selector: Invalid value: {\"matchLabels\":{\"app\":\"d2\"}}: field is immutable"
            ]
        );
    }

    #[test]
    fn the_rest_of_the_spec_is_checked() {
        let mut object = deployment();
        rules().default(&mut object);
        let spec = &mut object["spec"];
        spec["replicas"] = (-1).into();
        spec["selector"] = json!({});
        spec["strategy"]["rollingUpdate"] = json!({"maxUnavailable": 0, "maxSurge": "0%"});
        spec["progressDeadlineSeconds"] = 5.into();
        spec["minReadySeconds"] = 5.into();
        spec["template"]["spec"]["restartPolicy"] = "Never".into();
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
                "spec.selector: Invalid value: {}: empty selector is invalid for deployment",
                "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0",
                "spec.progressDeadlineSeconds: Invalid value: 5: must be greater than minReadySeconds",
            ]
        );
        let strategy = |strategy: Value| {
            let mut object = deployment();
            object["spec"]["strategy"] = strategy;
            rules().default(&mut object);
            texts(rules().validate(&object, None, ""))
        };
        assert_eq!(
            strategy(json!({"type": "Recreate", "rollingUpdate": {}})),
            [
                "spec.strategy.rollingUpdate: Forbidden: may not be specified when strategy `type` is 'Recreate'"
            ]
        );
        assert!(
            strategy(json!({"rollingUpdate": {"maxSurge": "x"}}))[0]
                .contains("a valid percent string must be")
        );
        assert_eq!(
            strategy(json!({"rollingUpdate": {"maxUnavailable": "101%"}})),
            [
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%"
            ]
        );
        assert_eq!(
            strategy(json!({"type": "Blue"})),
            [
                "spec.strategy: Unsupported value: {\"Type\":\"Blue\",\"RollingUpdate\":null}: supported values: \"Recreate\", \
              \"RollingUpdate\""
            ]
        );
    }

    #[test]
    fn annotations_raise_the_generation_and_status_does_not() {
        let old = deployment();
        let mut new = old.clone();
        new["status"] = json!({"replicas": 1});
        assert!(!rules().generation_changed(&new, &old));
        new["metadata"]["annotations"] = json!({"a": "b"});
        assert!(rules().generation_changed(&new, &old));
    }

    #[test]
    fn status_counts_must_be_consistent() {
        let object = json!({"status": {"replicas": 1, "readyReplicas": 2, "availableReplicas": 3}});
        assert_eq!(
            texts(rules().validate(&object, None, "status")),
            [
                "status.readyReplicas: Invalid value: 2: cannot be greater than status.replicas",
                "status.availableReplicas: Invalid value: 3: cannot be greater than status.replicas",
                "status.availableReplicas: Invalid value: 3: cannot be greater than readyReplicas",
            ]
        );
    }

    #[test]
    fn the_row_is_the_recorded_one() {
        let mut object = deployment();
        object["spec"]["replicas"] = 3.into();
        object["status"]["updatedReplicas"] = 3.into();
        object["metadata"]["creationTimestamp"] = "2026-11-22T10:31:23Z".into();
        assert_eq!(
            cells(&rules(), &object),
            json!(["d1", "0/3", 3, 0, "11s", "c", "nginx:1", "app=d1"])
        );
    }
}
