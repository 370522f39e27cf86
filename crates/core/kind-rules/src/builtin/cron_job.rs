//! CronJobs. The Job template is validated like a Job, but does not get a Job's defaults.

use coracle_api::workload::cron::{Schedule, Zone};
use coracle_base::Now;
use serde_json::{Value, json};

use super::job;
use super::pod::warnings;
use crate::rules::Check::{Code, Fields, Format, MaxBytes, Nonnegative, Required};
use crate::rules::{Cell, Generation, Rules, default, default_zero, field, one_of};
use crate::table;
use crate::table::text_column;
use crate::validation::annotations;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::label::LABEL_SELECTOR;

/// The maximum name length. A Job's name is eleven characters longer and must fit in a label value.
const NAME_MAX: usize = 52;
/// The maximum size of a schedule, which the controller parses on every reconcile. Listing every
/// value of every field takes less than 500 bytes.
const SCHEDULE_BYTES_MAX: usize = 4096;

pub(super) fn rules() -> Rules {
    let suspend = Cell::Computed(|object, _| {
        if object["spec"]["suspend"] == true {
            "True"
        } else {
            "False"
        }
        .into()
    });
    Rules {
        generation: Generation::SPEC,
        initial_status: Some(json!({})),
        pod_template: Some("/spec/jobTemplate/spec/template"),
        defaults: vec![
            default_zero("spec.concurrencyPolicy", "Allow"),
            default("spec.suspend", false),
            default("spec.successfulJobsHistoryLimit", 3),
            default("spec.failedJobsHistoryLimit", 1),
            default_zero(
                "spec.jobTemplate.spec.podFailurePolicy.rules[].onPodConditions[].status",
                "True",
            ),
        ],
        fields: vec![
            field(
                "spec.schedule",
                [Required, MaxBytes(SCHEDULE_BYTES_MAX), Format(schedule)],
            ),
            field("spec.startingDeadlineSeconds", [Nonnegative]),
            field("spec.timeZone", [Format(time_zone)]),
            field(
                "spec.concurrencyPolicy",
                [one_of(&["Allow", "Forbid", "Replace"])],
            ),
            field(
                "spec.jobTemplate.spec",
                [Fields(job::template_fields()), Code(check_no_selector)],
            ),
            field("spec.successfulJobsHistoryLimit", [Nonnegative]),
            field("spec.failedJobsHistoryLimit", [Nonnegative]),
            field("metadata.name", [Format(name)]),
        ],
        columns: vec![
            table::NAME,
            text_column(
                "Schedule",
                "The schedule in cron format.",
                Cell::Field("spec.schedule"),
            ),
            text_column(
                "Timezone",
                "The time zone of the schedule.",
                Cell::FieldOr("spec.timeZone", "<none>"),
            ),
            table::column("Suspend", "boolean", "Whether further runs are suspended.")
                .showing(suspend),
            table::column("Active", "integer", "The number of running jobs.")
                .showing(Cell::Count("status.active")),
            text_column(
                "Last Schedule",
                "The time since the last run.",
                Cell::Computed(last_schedule),
            ),
            table::AGE,
            table::CONTAINERS.showing(Cell::Computed(|object, _| containers(object, "name"))),
            table::IMAGES.showing(Cell::Computed(|object, _| containers(object, "image"))),
            table::wide("Selector", "The label query of the job template.")
                .showing(Cell::FieldOr("spec.jobTemplate.spec.selector", "<none>")),
        ],
        warnings: warn,
        ..Rules::plain()
    }
}

fn warn(object: &Value, old: Option<&Value>, subresource: &str) -> Vec<String> {
    let mut all =
        warnings::of_owner_at(object, old, subresource, "spec.jobTemplate.spec.template.");
    if warnings::has_new_spec(object, old, subresource) {
        let job = &object["spec"]["jobTemplate"];
        all.extend(annotations::of_template(job, "Job", "spec.jobTemplate."));
    }
    all
}

fn name(name: &str) -> Vec<String> {
    Vec::from_iter(
        (name.len() > NAME_MAX).then(|| format!("must be no more than {NAME_MAX} characters")),
    )
}

fn schedule(text: &str) -> Vec<String> {
    if text.contains("TZ") {
        return vec!["cannot use TZ or CRON_TZ in schedule, use timeZone field instead".into()];
    }
    Vec::from_iter(Schedule::parse(text).err().map(|error| error.to_string()))
}

fn time_zone(name: &str) -> Vec<String> {
    if name.is_empty() {
        return vec!["timeZone must be nil or non-empty string".into()];
    }
    if name.eq_ignore_ascii_case("Local") {
        return vec![
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
                .into(),
        ];
    }
    Vec::from_iter(
        Zone::named(name)
            .is_none()
            .then(|| format!("unknown time zone {name}")),
    )
}

fn check_no_selector(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if !spec["selector"].is_null() {
        causes.invalid(
            &path.child("selector"),
            shown(LABEL_SELECTOR, &spec["selector"]),
            "`selector` will be auto-generated",
        );
    }
    if spec["manualSelector"] == true {
        causes.not_supported(&path.child("manualSelector"), true, &["nil", "false"]);
    }
}

fn last_schedule(object: &Value, now: Now) -> Value {
    let time = &object["status"]["lastScheduleTime"];
    if time.is_null() {
        "<none>".into()
    } else {
        table::since(time, now).into()
    }
}

fn containers(object: &Value, field: &str) -> Value {
    table::joined(
        &object["spec"]["jobTemplate"]["spec"]["template"]["spec"],
        "containers",
        field,
    )
    .into()
}
