//! Validation of a Job's spec and of updates to it.

use std::collections::BTreeMap;

use coracle_api::LabelSelector;
use coracle_api::json::{items, items_mut, number, object_mut, set, text};
use coracle_api::workload::indexes::Indexes;
use serde_json::Value;

use super::{LABELS, has_true_condition};
use crate::builtin::workload::check_selects;
use crate::rules::Check::{
    Change, Code, Fields, Format, Immutable, ImmutableAs, MaxBytes, MaxItems, Nonnegative,
    OnUpdate, Required, RequiredBecause,
};
use crate::rules::{FieldRule, field, one_of};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::label::{LABEL_SELECTOR, check_selector};
use crate::validation::name::{dns_label, domain_prefixed_path, qualified_name};
use crate::validation::pod_spec::check_template;

/// The maximum `parallelism` and `maxFailedIndexes` of an Indexed Job, whose lists of indexes must
/// fit in the object.
const INDEXED_MAX: i64 = 100_000;
/// Replaces `INDEXED_MAX` for a Job with a per-index backoff limit and more than `INDEXED_MAX`
/// completions.
const LARGE_INDEXED_MAX: i64 = 10_000;
/// The maximum number of rules in a failure or success policy.
const RULES_MAX: usize = 20;
const NEEDS_INDEXES: &str = "requires indexed completion mode";

pub(super) fn fields() -> Vec<FieldRule> {
    let update = vec![
        // On an update, Kubernetes reports each error in the spec twice.
        field("spec", [Fields(spec()), Change(check_completions)]),
        field("spec.selector", [ImmutableAs(LABEL_SELECTOR)]),
        field("", [Change(check_template_change)]),
        field("spec.completionMode", [Immutable]),
        field(
            "spec.podFailurePolicy",
            [ImmutableAs("batch.v1.PodFailurePolicy")],
        ),
        field("spec.backoffLimitPerIndex", [Immutable]),
        field("spec.managedBy", [Immutable]),
        field(
            "spec.successPolicy",
            [ImmutableAs("batch.v1.SuccessPolicy")],
        ),
    ];
    vec![
        field("", [Code(check_generated)]),
        field("spec", [Fields(spec())]),
        field("", [Code(check_host_name), OnUpdate(update)]),
    ]
}

fn spec() -> Vec<FieldRule> {
    let mut rules = template_fields();
    rules.extend([
        field("selector", [Required, Code(check_selector)]),
        field("", [Code(check_selects)]),
    ]);
    rules
}

/// Returns the checks of a spec, except for its selector. They also apply to a CronJob's template,
/// which lacks a Job's defaults.
pub(crate) fn template_fields() -> Vec<FieldRule> {
    let counts = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    let failure_rule = vec![
        field(
            "action",
            [
                RequiredBecause(r#"valid values: ["Count" "FailIndex" "FailJob" "Ignore"]"#),
                one_of(&["Count", "FailIndex", "FailJob", "Ignore"]),
            ],
        ),
        field(
            "onExitCodes.operator",
            [
                RequiredBecause(r#"valid values: ["In" "NotIn"]"#),
                one_of(&["In", "NotIn"]),
            ],
        ),
        field("onExitCodes", [Code(check_exit_codes)]),
        field("onPodConditions", [MaxItems(20)]),
        field("onPodConditions[].type", [Format(qualified_name)]),
        field(
            "onPodConditions[].status",
            [one_of(&["False", "True", "Unknown"])],
        ),
    ];
    let mut rules = Vec::from(counts.map(|name| field(name, [Nonnegative])));
    rules.extend([
        field("managedBy", [Format(domain_prefixed_path), MaxBytes(63)]),
        field("completionMode", [one_of(&["NonIndexed", "Indexed"])]),
        field("", [Code(check_mode)]),
        field("podFailurePolicy.rules", [MaxItems(RULES_MAX)]),
        field("podFailurePolicy.rules[]", [Fields(failure_rule)]),
        field("", [Code(check_failure_policy)]),
        field(
            "successPolicy.rules",
            [
                RequiredBecause(
                    "at least one rules must be specified when the successPolicy is specified",
                ),
                MaxItems(RULES_MAX),
            ],
        ),
        field(
            "successPolicy.rules[].succeededIndexes",
            [MaxBytes(64 << 10)],
        ),
        field("successPolicy.rules[].succeededCount", [Nonnegative]),
        field("", [Code(check_success_policy), Code(check_pods)]),
    ]);
    rules
}

fn check_generated(job: &Value, path: &FieldPath, causes: &mut Causes) {
    let spec = &job["spec"];
    let selector = &job["spec"]["selector"];
    if spec["manualSelector"] == true || selector.is_null() {
        return;
    }
    let labels =
        LABELS.map(|(name, source)| (name.to_owned(), text(&job["metadata"], source).to_owned()));
    for (name, expected) in &labels {
        let at = path.child("spec.template.metadata.labels").key(name);
        let detail = format!("must be '{expected}'");
        let given = &spec["template"]["metadata"]["labels"];
        match given[name].as_str() {
            None => causes.required(&at, &detail),
            Some(found) if found != expected => causes.invalid(&at, given.clone(), detail),
            Some(_) => {}
        }
    }
    if LabelSelector::from_value(selector)
        .is_ok_and(|parsed| !parsed.matches(&BTreeMap::from(labels)))
    {
        causes.invalid(
            &path.child("spec.selector"),
            shown(LABEL_SELECTOR, selector),
            "`selector` not auto-generated",
        );
    }
}

fn check_host_name(job: &Value, path: &FieldPath, causes: &mut Causes) {
    let name = text(&job["metadata"], "name");
    let completions = number(&job["spec"], "completions");
    // The pods of an Indexed Job have the hostname `<name>-<index>`, so check the longest one.
    let longest = format!("{name}-{}", completions - 1);
    if job["spec"]["completionMode"] == "Indexed"
        && completions > 0
        && !dns_label(&longest).is_empty()
    {
        causes.invalid(
            &path.child("metadata.name"),
            name,
            format!("will not able to create pod with invalid DNS label: {longest}"),
        );
    }
}

fn check_mode(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let has = |name: &str| !spec[name].is_null();
    if has("maxFailedIndexes") && !has("backoffLimitPerIndex") {
        causes.required(
            &path.child("backoffLimitPerIndex"),
            "when maxFailedIndexes is specified",
        );
    }
    if spec["completionMode"] == "NonIndexed" || !has("completionMode") {
        for name in ["backoffLimitPerIndex", "maxFailedIndexes"]
            .into_iter()
            .filter(|name| has(name))
        {
            causes.invalid(&path.child(name), number(spec, name), NEEDS_INDEXES);
        }
    }
    if spec["completionMode"] != "Indexed" {
        return;
    }
    let mut when = "when completion mode is Indexed".to_owned();
    let Some(completions) = spec["completions"].as_i64() else {
        return causes.required(&path.child("completions"), &when);
    };
    if let Some(failed) = spec["maxFailedIndexes"]
        .as_i64()
        .filter(|failed| *failed > completions)
    {
        causes.invalid(
            &path.child("maxFailedIndexes"),
            failed,
            "must be less than or equal to completions",
        );
    }
    let mut most = INDEXED_MAX;
    if completions > INDEXED_MAX && has("backoffLimitPerIndex") {
        most = LARGE_INDEXED_MAX;
        when = format!(
            "when completions are above {INDEXED_MAX} and used with backoff limit per index"
        );
        if !has("maxFailedIndexes") {
            causes.required(
                &path.child("maxFailedIndexes"),
                &format!("must be specified when completions is above {INDEXED_MAX}"),
            );
        }
    }
    for name in ["parallelism", "maxFailedIndexes"]
        .into_iter()
        .filter(|name| number(spec, name) > most)
    {
        causes.invalid(
            &path.child(name),
            number(spec, name),
            format!("must be less than or equal to {most} {when}"),
        );
    }
}

fn check_exit_codes(requirement: &Value, path: &FieldPath, causes: &mut Causes) {
    const CODES_MAX: usize = 255;
    let codes = items(requirement, "values");
    let at = path.child("values");
    if codes.is_empty() {
        return causes.invalid(
            &at,
            requirement["values"].clone(),
            "at least one value is required",
        );
    }
    if codes.len() > CODES_MAX {
        return causes.too_many(&at, codes.len(), CODES_MAX);
    }
    for (index, code) in codes.iter().enumerate() {
        if requirement["operator"] == "In" && *code == 0 {
            causes.invalid(&at.index(index), 0, "must not be 0 for the In operator");
        }
        if codes[..index].contains(code) {
            causes.duplicate(&at.index(index), code.clone());
        }
    }
    if !codes.is_sorted_by_key(Value::as_i64) {
        causes.invalid(&at, codes, "must be ordered");
    }
}

fn check_failure_policy(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let pod = &spec["template"]["spec"];
    for (index, rule) in items(&spec["podFailurePolicy"], "rules")
        .iter()
        .enumerate()
        .take(RULES_MAX)
    {
        let at = path.child("podFailurePolicy.rules").index(index);
        if rule["action"] == "FailIndex" && spec["backoffLimitPerIndex"].is_null() {
            causes.invalid(
                &at.child("action"),
                "FailIndex",
                "requires the backoffLimitPerIndex to be set",
            );
        }
        if let Some(name) = rule["onExitCodes"]["containerName"].as_str()
            && !items(pod, "containers")
                .iter()
                .chain(items(pod, "initContainers"))
                .any(|one| one["name"] == name)
        {
            let detail = "must be one of the container or initContainer names in the pod template";
            causes.invalid(&at.child("onExitCodes.containerName"), name, detail);
        }
        let detail = match (
            rule["onExitCodes"].is_null(),
            items(rule, "onPodConditions").is_empty(),
        ) {
            (false, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (true, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        causes.invalid_without_value(&at, detail);
    }
}

fn check_success_policy(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let policy = &spec["successPolicy"];
    let path = path.child("successPolicy");
    let completions = number(spec, "completions");
    if !policy.is_null() && spec["completionMode"] != "Indexed" {
        return causes.invalid(
            &path,
            shown("batch.v1.SuccessPolicy", policy),
            NEEDS_INDEXES,
        );
    }
    for (index, rule) in items(policy, "rules").iter().enumerate().take(RULES_MAX) {
        let at = path.child("rules").index(index);
        let count = rule["succeededCount"].as_i64();
        let mut limits = vec![(completions, "specified completions")];
        if let Some(listed) = rule["succeededIndexes"].as_str() {
            let indexes = Indexes::parse(listed, completions).inspect_err(|error| {
                causes.invalid(
                    &at.child("succeededIndexes"),
                    listed,
                    format!("error parsing succeededIndexes: {error}"),
                );
            });
            limits.push((
                indexes.unwrap_or_default().count(),
                "indexes in the specified succeededIndexes field",
            ));
        } else if count.is_none() {
            causes.required(
                &at,
                "at least one of succeededCount or succeededIndexes must be specified",
            );
        }
        for (most, of) in limits.into_iter().filter(|(most, _)| count > Some(*most)) {
            causes.invalid(
                &at.child("succeededCount"),
                count,
                format!("must be less than or equal to {most} (the number of {of})"),
            );
        }
    }
}

fn check_pods(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let has_policy = !spec["podFailurePolicy"].is_null();
    let replacement = text(spec, "podReplacementPolicy");
    let supported: &[&str] = if has_policy {
        &["Failed"]
    } else {
        &["Failed", "TerminatingOrFailed"]
    };
    if !spec["podReplacementPolicy"].is_null() && !supported.contains(&replacement) {
        causes.not_supported(&path.child("podReplacementPolicy"), replacement, supported);
    }
    check_template(&spec["template"], &path.child("template"), causes);
    let at = path.child("template.spec.restartPolicy");
    match text(&spec["template"]["spec"], "restartPolicy") {
        // `Always` is the default, so the client most likely omitted the field.
        "" | "Always" => causes.required(&at, r#"valid values: "OnFailure", "Never""#),
        "OnFailure" if has_policy => {
            causes.invalid(
                &at,
                "OnFailure",
                r#"only "Never" is supported when podFailurePolicy is specified"#,
            );
        }
        other => causes.one_of(&at, other, &["OnFailure", "Never"]),
    }
}

fn check_completions(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let completions = &spec["completions"];
    let at = path.child("completions");
    if spec["completionMode"] != "Indexed" {
        causes.immutable(&at, completions, &old["completions"]);
    } else if ![&Value::Null, &old["completions"], &spec["parallelism"]].contains(&completions) {
        causes.invalid(
            &at,
            completions.clone(),
            "can only be modified in tandem with spec.parallelism",
        );
    }
}

/// Checks that the template is unchanged. As an exception, a queueing controller may change
/// metadata, scheduling fields and resources while the Job is suspended and has no active pods.
fn check_template_change(job: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let template = &job["spec"]["template"];
    let before = &old["spec"]["template"];
    let at = path.child("spec.template");
    let has_stopped = old["status"]["startTime"].is_null() || has_true_condition(old, "Suspended");
    if old["spec"]["suspend"] != true || !has_stopped || number(&old["status"], "active") > 0 {
        return causes.immutable_as(&at, "core.v1.PodTemplateSpec", template, before);
    }
    let fixed = |template: &Value| {
        let mut pod = template["spec"].clone();
        for name in ["nodeSelector", "tolerations", "schedulingGates"] {
            set(&mut pod, name, Value::Null);
        }
        if let Some(affinity) = object_mut(&mut pod, "affinity") {
            set(affinity, "nodeAffinity", Value::Null);
        }
        for list in ["containers", "initContainers"] {
            for container in items_mut(&mut pod, list) {
                set(container, "resources", Value::Null);
            }
        }
        pod
    };
    if fixed(template) != fixed(before) {
        causes.immutable_as(
            &at.child("spec"),
            "core.v1.PodSpec",
            &template["spec"],
            &before["spec"],
        );
    }
}
