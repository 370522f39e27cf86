//! Validation of a Job's status. It makes every controller, including an external one named by
//! `spec.managedBy`, follow the state transitions that clients rely on.

use std::collections::BTreeSet;

use coracle_api::json::{items, number, text};
use coracle_api::workload::indexes::Indexes;
use serde_json::Value;

use super::{has_true_condition, time};
use crate::rules::Check::{Change, Code, Fields, Nonnegative};
use crate::rules::{FieldRule, field};
use crate::validation::field::{Causes, FieldPath};

pub(super) fn fields() -> Vec<FieldRule> {
    let counts = ["active", "succeeded", "failed", "ready", "terminating"]
        .map(|name| field(name, [Nonnegative]));
    vec![
        field("status", [Fields(counts.into())]),
        field("status.uncountedTerminatedPods", [Code(check_uncounted)]),
        field(
            "",
            [
                Code(check_conditions),
                Code(check_fields),
                Code(check_indexes),
                Change(check_change),
            ],
        ),
    ]
}

fn check_uncounted(pods: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for (index, uid) in items(pods, list)
            .iter()
            .filter_map(Value::as_str)
            .enumerate()
        {
            if uid.is_empty() {
                causes.invalid(&path.child(list).index(index), uid, "must not be empty");
            } else if !seen.insert(uid) {
                causes.duplicate(&path.child(list).index(index), uid);
            }
        }
    }
}

fn check_conditions(job: &Value, path: &FieldPath, causes: &mut Causes) {
    let [complete, failed, met, target] =
        ["Complete", "Failed", "SuccessCriteriaMet", "FailureTarget"]
            .map(|name| has_true_condition(job, name));
    for (is_wrong, what) in [
        (
            complete && failed,
            "Complete=True and Failed=true conditions",
        ),
        (
            complete && target,
            "Complete=True and FailureTarget=true conditions",
        ),
        (
            failed && !target,
            "Failed=True condition without the FailureTarget=true condition",
        ),
        (
            complete && !met,
            "Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            met && failed,
            "SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            met && target,
            "SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
    ] {
        if is_wrong {
            causes.invalid_without_value(
                &path.child("status.conditions"),
                &format!("cannot set {what}"),
            );
        }
    }
}

fn check_fields(job: &Value, path: &FieldPath, causes: &mut Causes) {
    let spec = &job["spec"];
    let status = &job["status"];
    let path = path.child("status");
    let start = time(job, "startTime");
    let end = time(job, "completionTime");
    let complete = has_true_condition(job, "Complete");
    let finished = complete || has_true_condition(job, "Failed");
    if complete && end.is_none() {
        causes.required(
            &path.child("completionTime"),
            "completionTime is required for Complete jobs",
        );
    }
    // A suspended Job that needs no completions can finish without ever having started.
    if finished && start.is_none() && !(spec["suspend"] == true && spec["completions"] == 0) {
        causes.required(
            &path.child("startTime"),
            "startTime is required for finished job",
        );
    }
    let uncounted = ["succeeded", "failed"]
        .iter()
        .any(|list| !items(&status["uncountedTerminatedPods"], list).is_empty());
    for (name, is_wrong, detail) in [
        (
            "completionTime",
            end.is_some() && !complete,
            "cannot set completionTime when there is no Complete=True condition",
        ),
        (
            "completionTime",
            end.is_some() && end < start,
            "must be equal to or after `startTime`",
        ),
        (
            "active",
            finished && number(status, "active") > 0,
            "active>0 is invalid for finished job",
        ),
        (
            "terminating",
            finished && number(status, "terminating") > 0,
            "terminating>0 is invalid for finished job",
        ),
        (
            "uncountedTerminatedPods",
            finished && uncounted,
            "must be empty for finished job",
        ),
        (
            "ready",
            number(status, "ready") > number(status, "active"),
            "cannot set more ready pods than active",
        ),
        (
            "completedIndexes",
            !text(status, "completedIndexes").is_empty() && spec["completionMode"] != "Indexed",
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        ),
        (
            "failedIndexes",
            !status["failedIndexes"].is_null() && spec["backoffLimitPerIndex"].is_null(),
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        ),
    ] {
        if is_wrong {
            causes.invalid(&path.child(name), status[name].clone(), detail);
        }
    }
}

fn check_indexes(job: &Value, path: &FieldPath, causes: &mut Causes) {
    let status = &job["status"];
    let path = path.child("status");
    let [completed, failed] = ["completedIndexes", "failedIndexes"].map(|name| {
        Indexes::parse(text(status, name), number(&job["spec"], "completions"))
            .inspect_err(|error| {
                causes.invalid(
                    &path.child(name),
                    text(status, name),
                    format!("error parsing {name}: {error}"),
                );
            })
            .unwrap_or_default()
    });
    if completed.count_common(&failed) > 0 {
        causes.invalid(
            &path.child("failedIndexes"),
            text(status, "failedIndexes"),
            "failedIndexes and completedIndexes overlap",
        );
    }
}

fn check_change(job: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let status = &job["status"];
    let before = &old["status"];
    let path = path.child("status");
    for name in ["Failed", "Complete", "FailureTarget", "SuccessCriteriaMet"] {
        if has_true_condition(old, name) && !has_true_condition(job, name) {
            causes.invalid_without_value(
                &path.child("conditions"),
                &format!("cannot disable the terminal {name}=True condition"),
            );
        }
    }
    // Scaling down an Indexed Job drops the successes of its highest indexes, so `succeeded` may
    // decrease.
    let rising: &[&str] = if job["spec"]["completionMode"] == "Indexed" {
        &["failed"]
    } else {
        &["failed", "succeeded"]
    };
    for name in rising
        .iter()
        .filter(|name| number(status, name) < number(before, name))
    {
        causes.invalid(
            &path.child(name),
            number(status, name),
            format!("cannot decrease the {name} counter"),
        );
    }
    if !before["completionTime"].is_null() {
        causes.immutable(
            &path.child("completionTime"),
            &status["completionTime"],
            &before["completionTime"],
        );
    }
    // Resuming a suspended Job resets its start time.
    let may_restart = job["spec"]["suspend"] == true || has_true_condition(old, "Suspended");
    if !before["startTime"].is_null() && status["startTime"] != before["startTime"] && !may_restart
    {
        causes.required(
            &path.child("startTime"),
            "startTime cannot be removed for unsuspended job",
        );
    }
}
