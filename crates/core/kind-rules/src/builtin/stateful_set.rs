//! StatefulSets.

use coracle_api::json::{items, items_mut, object_mut, present_mut, set, text};
use serde_json::{Value, json};

use super::deployment::{READY, check_collisions, check_counts};
use super::pod::warnings;
use super::workload::{check_long_running, check_selector, check_selects};
use crate::rules::Check::{Change, Code, MaxItems, Nonnegative, Required};
use crate::rules::{Generation, Rules, default, default_zero, field, one_of};
use crate::strategy::Strategy;
use crate::table;
use crate::validation::claim;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::go_value::shown;
use crate::validation::label::LABEL_SELECTOR;
use crate::validation::name::{NameRule, dns_label};

/// The maximum number of claim templates. The controller looks up each one for every new pod.
const CLAIM_TEMPLATES_MAX: usize = 64;

pub(super) fn rules() -> Rules {
    Rules {
        name_rule: NameRule::Label,
        generation: Generation::SPEC,
        initial_status: Some(json!({"replicas": 0, "availableReplicas": 0})),
        pod_template: Some("/spec/template"),
        defaults: vec![
            default("spec.replicas", 1),
            default("spec.revisionHistoryLimit", 10),
            default_zero("spec.podManagementPolicy", "OrderedReady"),
            default("spec.persistentVolumeClaimRetentionPolicy", json!({})),
            default_zero(
                "spec.persistentVolumeClaimRetentionPolicy.whenDeleted",
                "Retain",
            ),
            default_zero(
                "spec.persistentVolumeClaimRetentionPolicy.whenScaled",
                "Retain",
            ),
            default("spec.volumeClaimTemplates[].spec.volumeMode", "Filesystem"),
            default_zero("spec.volumeClaimTemplates[].status.phase", "Pending"),
        ],
        fields: vec![
            field("spec.podManagementPolicy", [Code(check_management)]),
            field("spec.updateStrategy", [Code(check_strategy)]),
            field(
                "spec.persistentVolumeClaimRetentionPolicy.whenDeleted",
                [one_of(&["Retain", "Delete"])],
            ),
            field(
                "spec.persistentVolumeClaimRetentionPolicy.whenScaled",
                [one_of(&["Retain", "Delete"])],
            ),
            field("spec.volumeClaimTemplates", [MaxItems(CLAIM_TEMPLATES_MAX)]),
            field("spec.volumeClaimTemplates[].spec", [Code(claim::check)]),
            field("spec.replicas", [Nonnegative]),
            field("spec.minReadySeconds", [Nonnegative]),
            field("spec.ordinals.start", [Nonnegative]),
            field(
                "spec",
                [Code(|spec, path, causes| {
                    causes
                        .text(spec, path, "serviceName")
                        .unless_empty()
                        .format(dns_label);
                })],
            ),
            field("spec.selector", [Required]),
            field("spec", [Code(check_pods), Change(check_change)]),
        ],
        status_fields: vec![field(
            "status",
            [Code(check_status), Change(check_collisions)],
        )],
        columns: vec![
            table::NAME,
            READY,
            table::AGE,
            table::CONTAINERS,
            table::IMAGES,
        ],
        warnings: warnings::of_owner,
        ..Rules::with(StatefulSetStrategy)
    }
}

#[derive(Debug)]
struct StatefulSetStrategy;

impl Strategy for StatefulSetStrategy {
    fn default(&self, object: &mut Value) {
        let Some(spec) = object_mut(object, "spec") else {
            return;
        };
        for template in items_mut(spec, "volumeClaimTemplates") {
            set(template, "apiVersion", "v1");
            set(template, "kind", "PersistentVolumeClaim");
        }
        let Some(strategy) = object_mut(spec, "updateStrategy") else {
            return;
        };
        // `rollingUpdate` is only created if the client omits the type.
        if text(strategy, "type").is_empty() {
            set(strategy, "type", "RollingUpdate");
            object_mut(strategy, "rollingUpdate");
        }
        if strategy["type"] == "RollingUpdate"
            && let Some(rolling) = present_mut(strategy, "rollingUpdate")
        {
            coracle_api::json::default(rolling, "partition", 0);
            // The feature gate for this field is off in Kubernetes 1.36.
            set(rolling, "maxUnavailable", Value::Null);
        }
    }
}

fn check_management(policy: &Value, path: &FieldPath, causes: &mut Causes) {
    if policy != "OrderedReady" && policy != "Parallel" {
        causes.invalid(path, policy.clone(), "must be 'OrderedReady' or 'Parallel'");
    }
}

fn check_strategy(strategy: &Value, path: &FieldPath, causes: &mut Causes) {
    let rolling = &strategy["rollingUpdate"];
    let at = path.child("rollingUpdate");
    match text(strategy, "type") {
        "RollingUpdate" => causes.nonnegative(&at.child("partition"), &rolling["partition"]),
        "OnDelete" if rolling.is_null() => {}
        "OnDelete" => {
            let rolling = shown("apps.v1.RollingUpdateStatefulSetStrategy", rolling);
            causes.invalid(
                &at,
                rolling,
                "only allowed for updateStrategy 'RollingUpdate'",
            );
        }
        _ => causes.invalid(
            path,
            shown("apps.v1.StatefulSetUpdateStrategy", strategy),
            "must be 'RollingUpdate' or 'OnDelete'",
        ),
    }
}

/// Checks the pod template as the controller will complete it, with a volume for each claim
/// template.
fn check_pods(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if !check_selector(spec, "statefulset", path, causes) {
        return causes.invalid(
            &path.child("selector"),
            shown(LABEL_SELECTOR, &spec["selector"]),
            "",
        );
    }
    check_selects(spec, path, causes);
    let claims = items(spec, "volumeClaimTemplates")
        .iter()
        .take(CLAIM_TEMPLATES_MAX);
    let names: Vec<&str> = claims
        .map(|claim| text(&claim["metadata"], "name"))
        .collect();
    let mut template = spec["template"].clone();
    if let Some(pod) = object_mut(&mut template, "spec") {
        let claimed = names
            .iter()
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let others = items(pod, "volumes")
            .iter()
            .filter(|volume| !names.contains(&text(volume, "name")));
        let volumes: Value = claimed.chain(others.cloned()).collect();
        set(pod, "volumes", volumes);
        // The controller overwrites both fields, so their values in the template do not matter.
        set(pod, "hostname", Value::Null);
        set(pod, "subdomain", Value::Null);
    }
    check_long_running(&template, "StatefulSet", path, causes);
}

fn check_change(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let fixed = [
        "selector",
        "serviceName",
        "podManagementPolicy",
        "volumeClaimTemplates",
    ];
    if fixed.into_iter().any(|name| !same(&spec[name], &old[name])) {
        let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', \
            'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
        causes.forbidden(path, detail);
    }
}

fn check_status(status: &Value, path: &FieldPath, causes: &mut Causes) {
    let parts = [
        "readyReplicas",
        "currentReplicas",
        "updatedReplicas",
        "availableReplicas",
    ];
    let counts = [
        &["replicas"][..],
        &parts,
        &["observedGeneration", "collisionCount"],
    ]
    .concat();
    check_counts(status, path, &counts, &parts, causes);
}
