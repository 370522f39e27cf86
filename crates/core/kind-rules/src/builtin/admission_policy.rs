//! ValidatingAdmissionPolicies, MutatingAdmissionPolicies, and their bindings.

mod expressions;
mod params;
mod type_checking;

use std::fmt::Write as _;

use coracle_api::json::{entries, items, text};
use coracle_api::resources::{MUTATING_ADMISSION_POLICIES, VALIDATING_ADMISSION_POLICIES};
use coracle_api::{GroupResource, Status};
use coracle_base::Now;
use serde_json::{Value, json};

use crate::custom::validate::kind_error;
use crate::rules::Check::{Code, Fields, Format, Nonnegative, Required, RequiredBecause, Unique};
use crate::rules::{Cell, Column, FieldRule, Generation, Rules, default, field, one_of};
use crate::strategy::{Strategy, StrategyContext};
use crate::table::{AGE, NAME, column, or, text_column};
use crate::validation::admission::check_rule;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::label::check_selector;
use crate::validation::meta::Finalizers;
use crate::validation::name::{dns_1035_label, dns_subdomain, path_segment_name, qualified_name};

const PARAM_KIND: Column = text_column(
    "ParamKind",
    "The kind of the policy's parameters.",
    Cell::Computed(param_kind),
);

pub(super) fn validating() -> Rules {
    let mut rules = policy(VALIDATING_ADMISSION_POLICIES);
    rules
        .fields
        .push(field("", [Code(expressions::check_validating)]));
    let count = column(
        "Validations",
        "integer",
        "The number of the policy's validations.",
    );
    let condition = vec![
        field("type", [Format(qualified_name)]),
        field("status", [one_of(&["False", "True", "Unknown"])]),
        field("observedGeneration", [Nonnegative]),
        field("lastTransitionTime", [RequiredBecause("must be set")]),
        field("reason", [RequiredBecause("must be set")]),
    ];
    Rules {
        initial_status: Some(json!({})),
        status_fields: vec![
            field(
                "status.typeChecking.expressionWarnings[].warning",
                [Required],
            ),
            field(
                "status.typeChecking.expressionWarnings[].fieldRef",
                [Required],
            ),
            field("status.conditions", [Unique("type")]),
            field("status.conditions[]", [Fields(condition)]),
        ],
        columns: vec![
            NAME,
            count.showing(Cell::Count("spec.validations")),
            PARAM_KIND,
            AGE,
        ],
        ..rules
    }
}

pub(super) fn mutating() -> Rules {
    let mut rules = policy(MUTATING_ADMISSION_POLICIES);
    rules.fields.extend([
        field(
            "spec.matchConstraints.resourceRules",
            [Code(check_no_deletion)],
        ),
        field("spec", [Code(expressions::check_mutating)]),
        field(
            "spec.reinvocationPolicy",
            [Required, one_of(&["IfNeeded", "Never"])],
        ),
    ]);
    let count = column(
        "Mutations",
        "integer",
        "The number of the policy's mutations.",
    );
    Rules {
        columns: vec![
            NAME,
            count.showing(Cell::Count("spec.mutations")),
            PARAM_KIND,
            AGE,
        ],
        ..rules
    }
}

pub(super) fn validating_binding() -> Rules {
    let mut rules = binding(VALIDATING_ADMISSION_POLICIES);
    rules.fields.extend([
        field(
            "spec.validationActions[]",
            [one_of(&["Audit", "Deny", "Warn"])],
        ),
        field(
            "spec.validationActions",
            [
                RequiredBecause("at least one validation action is required"),
                Unique(""),
                Code(check_actions),
            ],
        ),
    ]);
    rules
}

pub(super) fn mutating_binding() -> Rules {
    let mut rules = binding(MUTATING_ADMISSION_POLICIES);
    rules.fields.push(field(
        "spec.matchResources.resourceRules",
        [Code(check_no_deletion)],
    ));
    rules
}

/// Returns the rules shared by all four kinds. `matching` is the path of their `MatchResources`.
fn common(policies: GroupResource, matching: &str) -> Rules {
    Rules {
        finalizers: Finalizers::Any,
        generation: Generation::SPEC,
        unconditional_update: false,
        defaults: vec![
            default(format!("{matching}.matchPolicy"), "Equivalent"),
            default(format!("{matching}.namespaceSelector"), json!({})),
            default(format!("{matching}.objectSelector"), json!({})),
            default(format!("{matching}.resourceRules[].scope"), "*"),
            default(format!("{matching}.excludeResourceRules[].scope"), "*"),
        ],
        ..Rules::with(PolicyStrategy { policies })
    }
}

fn policy(policies: GroupResource) -> Rules {
    let mut rules = common(policies, "spec.matchConstraints");
    rules.defaults.push(default("spec.failurePolicy", "Fail"));
    rules.fields = vec![
        field("spec.failurePolicy", [one_of(&["Fail", "Ignore"])]),
        field(
            "spec.paramKind.apiVersion",
            [Required, Code(check_api_version)],
        ),
        field(
            "spec.paramKind.kind",
            [Required, Format(|kind| Vec::from_iter(kind_error(kind)))],
        ),
        field(
            "spec.matchConstraints",
            [Required, Fields(match_resources())],
        ),
        field("spec.matchConstraints.resourceRules", [Required]),
    ];
    rules
}

fn binding(policies: GroupResource) -> Rules {
    Rules {
        fields: vec![
            field("spec.policyName", [Required, Format(dns_subdomain)]),
            field("spec.paramRef.name", [Format(path_segment_name)]),
            field("spec.paramRef.selector", [Code(check_selector)]),
            field("spec.paramRef", [Code(check_name_or_selector)]),
            field(
                "spec.paramRef.parameterNotFoundAction",
                [Required, one_of(&["Deny", "Allow"])],
            ),
            field("spec.matchResources", [Fields(match_resources())]),
        ],
        columns: vec![
            NAME,
            text_column(
                "PolicyName",
                "The policy that the binding applies.",
                Cell::Field("spec.policyName"),
            ),
            text_column(
                "ParamRef",
                "The parameters that the binding gives the policy.",
                Cell::Computed(param_ref),
            ),
            AGE,
        ],
        ..common(policies, "spec.matchResources")
    }
}

fn match_resources() -> Vec<FieldRule> {
    let names = vec![
        field("resourceNames[]", [Format(path_segment_name)]),
        field("resourceNames", [Unique("")]),
    ];
    let rule = [Fields(names), Code(check_rule)];
    vec![
        field("matchPolicy", [one_of(&["Equivalent", "Exact"])]),
        field("namespaceSelector", [Code(check_selector)]),
        field("objectSelector", [Code(check_selector)]),
        field("resourceRules[]", rule.clone()),
        field("excludeResourceRules[]", rule),
    ]
}

#[derive(Debug)]
struct PolicyStrategy {
    /// The resource of the policy, or of the binding's policy.
    policies: GroupResource,
}

impl Strategy for PolicyStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        params::authorize(context, &self.policies, object, &Value::Null)
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        // Type checking is too slow for the status controller, which runs on the control loop's
        // thread. The controller only sets `observedGeneration`, and the check runs here, as part
        // of that request.
        let observes = |policy: &Value| {
            policy["status"]["observedGeneration"] == old["metadata"]["generation"]
        };
        if observes(object) && !observes(old) && object["status"]["typeChecking"].is_null() {
            object["status"]["typeChecking"] =
                type_checking::check(&context.view.registry(), &old["spec"]);
        }
        params::authorize(context, &self.policies, object, old)
    }
}

fn check_api_version(value: &Value, path: &FieldPath, causes: &mut Causes) {
    let group_version = value.as_str().unwrap_or_default();
    let (group, version) = group_version.split_once('/').unwrap_or(("", group_version));
    if version.contains('/') {
        return causes.invalid(
            path,
            group_version,
            format!("unexpected GroupVersion string: {group_version}"),
        );
    }
    let of_group = if group.is_empty() {
        Vec::new()
    } else {
        dns_subdomain(group)
    };
    for (part, errors) in [(group, of_group), (version, dns_1035_label(version))] {
        if !errors.is_empty() {
            causes.invalid(path, part, errors.join(","));
        }
    }
}

fn check_no_deletion(rules: &Value, path: &FieldPath, causes: &mut Causes) {
    const OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
    let operations = rules
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|rule| items(rule, "operations"));
    for operation in operations
        .filter_map(Value::as_str)
        .filter(|operation| !OPERATIONS.contains(operation))
    {
        causes.not_supported(&path.child("operations"), operation, &OPERATIONS);
    }
}

fn check_name_or_selector(reference: &Value, path: &FieldPath, causes: &mut Causes) {
    match (
        text(reference, "name").is_empty(),
        reference["selector"].is_null(),
    ) {
        (true, true) => causes.required(path, "one of name or selector must be specified"),
        (false, false) => {
            for field in ["name", "selector"] {
                causes.forbidden(
                    &path.child(field),
                    "name and selector are mutually exclusive",
                );
            }
        }
        _ => {}
    }
}

fn check_actions(actions: &Value, path: &FieldPath, causes: &mut Causes) {
    if ["Deny", "Warn"].iter().all(|action| {
        actions
            .as_array()
            .into_iter()
            .flatten()
            .any(|given| given == action)
    }) {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                   response and headers serves no purpose)";
        causes.invalid(path, actions.clone(), detail);
    }
}

fn param_kind(policy: &Value, _: Now) -> Value {
    match &policy["spec"]["paramKind"] {
        Value::Null => "<unset>".into(),
        kind => format!("{}/{}", text(kind, "apiVersion"), text(kind, "kind")).into(),
    }
}

/// Renders the `ParamRef` column. Kubernetes prints a selector here in the format of its generated
/// Go code.
fn param_ref(binding: &Value, _: Now) -> Value {
    let reference = &binding["spec"]["paramRef"];
    let selector = match &reference["selector"] {
        _ if reference.is_null() => return "<unset>".into(),
        Value::Null => {
            return format!(
                "{}/{}",
                or(text(reference, "namespace"), "*"),
                text(reference, "name")
            )
            .into();
        }
        selector => selector,
    };
    let mut cell = "&LabelSelector{MatchLabels:map[string]string{".to_owned();
    for (key, value) in entries(selector, "matchLabels") {
        let _ = write!(cell, "{key}: {},", value.as_str().unwrap_or_default());
    }
    cell.push_str("},MatchExpressions:[]LabelSelectorRequirement{");
    for one in items(selector, "matchExpressions") {
        let key = text(one, "key");
        let operator = text(one, "operator");
        let values = items(one, "values")
            .iter()
            .filter_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(" ");
        let _ = write!(
            cell,
            "LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},"
        );
    }
    (cell + "},}").into()
}
