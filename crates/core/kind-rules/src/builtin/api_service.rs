//! APIServices.

use coracle_api::Status;
use coracle_api::cluster::aggregation::local_status;
use coracle_api::json::{condition, set, text};
use coracle_base::Now;
use serde_json::{Value, json};

use crate::rules::Check::{Code, Maximum, Minimum, Required};
use crate::rules::{Cell, Rules, default, field, one_of};
use crate::strategy::{Strategy, StrategyContext, restore_metadata};
use crate::table::{AGE, NAME, column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::meta::Finalizers;
use crate::validation::name::{NameRule, dns_1035_label, dns_subdomain};

const GROUP_PRIORITY: &str = "must be positive and less than 20000";
const VERSION_PRIORITY: &str = "must be positive and less than 1000";
const PORT: &str = "port is not valid: must be between 1 and 65535, inclusive";

pub(super) fn rules() -> Rules {
    Rules {
        name_rule: NameRule::PathSegment,
        finalizers: Finalizers::Any,
        unconditional_update: false,
        initial_status: Some(json!({})),
        defaults: vec![
            default("spec", json!({})),
            default("spec.groupPriorityMinimum", 0),
            default("spec.versionPriority", 0),
            default("spec.service.port", 443),
        ],
        fields: vec![
            field("", [Code(check_names)]),
            field(
                "spec.groupPriorityMinimum",
                [Minimum(1, GROUP_PRIORITY), Maximum(20_000, GROUP_PRIORITY)],
            ),
            field(
                "spec.versionPriority",
                [
                    Minimum(1, VERSION_PRIORITY),
                    Maximum(1000, VERSION_PRIORITY),
                ],
            ),
            field("spec.service.namespace", [Required]),
            field("spec.service.name", [Required]),
            field(
                "spec.service.port",
                [Minimum(1, PORT), Maximum(65_535, PORT)],
            ),
            field("spec", [Code(check_tls)]),
        ],
        status_fields: vec![field(
            "status.conditions[].status",
            [one_of(&["True", "False", "Unknown"])],
        )],
        columns: vec![
            NAME,
            column(
                "Service",
                "string",
                "The reference to the service that hosts this API endpoint.",
            )
            .showing(Cell::Computed(service)),
            column("Available", "string", "Whether this service is available.")
                .showing(Cell::Computed(availability)),
            AGE,
        ],
        ..Rules::with(ApiServiceStrategy)
    }
}

#[derive(Debug)]
struct ApiServiceStrategy;

impl Strategy for ApiServiceStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        // An APIService without a `service` is served by this server, so its status is known at
        // once.
        if object["spec"]["service"].is_null() {
            set(object, "status", local_status(context.now.wall));
        }
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if context.subresource == "status" {
            restore_metadata(object, old);
        }
        Ok(())
    }
}

fn check_names(object: &Value, root: &FieldPath, causes: &mut Causes) {
    let group = text(&object["spec"], "group");
    let version = text(&object["spec"], "version");
    let name = text(&object["metadata"], "name");
    let expected = format!("{version}.{group}");
    if !name.is_empty() && name != expected {
        let detail = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
        causes.invalid(&root.children(&["metadata", "name"]), name, detail);
    }
    let spec = root.child("spec");
    if !group.is_empty() {
        causes.invalid_each(&spec.child("group"), group, dns_subdomain(group));
    } else if version != "v1" {
        causes.required(
            &spec.child("group"),
            "only v1 may have an empty group and it better be legacy kube",
        );
    }
    causes.invalid_each(&spec.child("version"), version, dns_1035_label(version));
}

fn check_tls(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let is_local = spec["service"].is_null();
    let bundle = text(spec, "caBundle");
    if is_local && !bundle.is_empty() {
        // Report the decoded size instead of echoing the whole bundle.
        let size = format!("{} bytes", bundle.trim_end_matches('=').len() * 3 / 4);
        causes.invalid(
            &path.child("caBundle"),
            size,
            "local APIServices may not have a caBundle",
        );
    }
    if spec["insecureSkipTLSVerify"] == true && (is_local || !bundle.is_empty()) {
        let detail = if is_local {
            "local APIServices may not have insecureSkipTLSVerify"
        } else {
            "may not be true if caBundle is present"
        };
        causes.invalid(&path.child("insecureSkipTLSVerify"), true, detail);
    }
}

fn service(object: &Value, _: Now) -> Value {
    match &object["spec"]["service"] {
        Value::Null => "Local".into(),
        service => format!("{}/{}", text(service, "namespace"), text(service, "name")).into(),
    }
}

fn availability(object: &Value, _: Now) -> Value {
    match (
        text(condition(object, "Available"), "status"),
        text(condition(object, "Available"), "reason"),
    ) {
        ("", _) => "Unknown".into(),
        (status @ "True", _) | (status, "") => status.into(),
        (status, reason) => format!("{status} ({reason})").into(),
    }
}
