//! ResourceClaims and ResourceClaimTemplates.

use coracle_api::json::{items, items_mut, present_mut, text};
use coracle_api::resources::NAMESPACES;
use coracle_api::{ObjectKey, Status};
use coracle_base::Now;
use serde_json::{Value, json};

use super::{
    ITEMS_MAX, attribute_name, check_attribute_names, check_opaque, configuration, driver,
    pool_name, selectors,
};
use crate::rules::Check::{
    Change, Code, Fields, Format, ImmutableAs, MaxItems, OnCreate, Required, Unique,
};
use crate::rules::{Cell, FieldRule, Rules, field, one_of};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::table::{AGE, NAME, text_column};
use crate::validation::claim::check_template_metadata;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_label, dns_subdomain, label_value, qualified_name};
use crate::validation::placement::check_node_selector;

const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";

pub(in crate::builtin) fn rules() -> Rules {
    let device = vec![
        driver(),
        field("pool", [Required, Format(pool_name)]),
        field("device", [Format(dns_label)]),
    ];
    let consumer = ["resource", "name", "uid"].map(|name| field(name, [Required]));
    let status = vec![
        field("reservedFor", [MaxItems(256), Unique("uid")]),
        field("reservedFor[]", [Fields(consumer.into())]),
        field("allocation.devices.results", [MaxItems(ITEMS_MAX)]),
        field("allocation.devices.results[]", [Fields(device.clone())]),
        field("allocation.devices.config", [MaxItems(2 * ITEMS_MAX)]),
        field(
            "allocation.devices.config[].source",
            [Required, one_of(&["FromClaim", "FromClass"])],
        ),
        field("allocation.devices.config[]", [Fields(configuration())]),
        field("allocation.nodeSelector", [Code(check_node_selector)]),
        field("devices[]", [Fields(device)]),
        field("devices[].conditions", [MaxItems(8), Unique("type")]),
        field("devices[].data", [Code(check_opaque)]),
    ];
    Rules {
        returns_deleted: true,
        initial_status: Some(json!({})),
        fields: vec![field(
            "spec",
            [
                OnCreate(spec()),
                ImmutableAs("resource.v1.ResourceClaimSpec"),
            ],
        )],
        status_fields: vec![
            field("status", [Fields(status)]),
            field("", [Change(check_status)]),
        ],
        columns: vec![
            NAME,
            text_column(
                "State",
                "A summary of the claim's state.",
                Cell::Computed(state),
            ),
            AGE,
        ],
        ..Rules::with(ClaimStrategy {
            kind: "ResourceClaim",
            devices: "/spec/devices",
        })
    }
}

pub(in crate::builtin) fn template() -> Rules {
    let content = vec![
        field("", [Code(check_template_metadata)]),
        field("spec", [Fields(spec())]),
    ];
    Rules {
        returns_deleted: true,
        fields: vec![field(
            "spec",
            [
                Fields(content),
                ImmutableAs("resource.v1.ResourceClaimTemplateSpec"),
            ],
        )],
        columns: vec![NAME, AGE],
        ..Rules::with(ClaimStrategy {
            kind: "ResourceClaimTemplate",
            devices: "/spec/spec/devices",
        })
    }
}

#[derive(Debug)]
struct ClaimStrategy {
    kind: &'static str,
    /// The JSON pointer to the `devices` field.
    devices: &'static str,
}

impl Strategy for ClaimStrategy {
    fn default(&self, object: &mut Value) {
        let Some(devices) = object.pointer_mut(self.devices) else {
            return;
        };
        for request in items_mut(devices, "requests") {
            present_mut(request, "exactly")
                .into_iter()
                .for_each(default_request);
            items_mut(request, "firstAvailable")
                .iter_mut()
                .for_each(default_request);
        }
    }

    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        let requests = object
            .pointer(self.devices)
            .map_or(&[][..], |devices| items(devices, "requests"));
        let Some(index) = requests
            .iter()
            .position(|request| request["exactly"]["adminAccess"] == true)
        else {
            return Ok(());
        };
        // Admin access reaches devices that other claims are using, so the namespace must opt in.
        let namespace = context.view.object(&ObjectKey::new(
            NAMESPACES,
            "",
            text(&object["metadata"], "namespace"),
        ));
        if namespace
            .and_then(|namespace| namespace.metadata().labels.get(ADMIN_LABEL))
            .is_some_and(|label| label == "true")
        {
            return Ok(());
        }
        let mut causes = Causes::new();
        let detail = format!(
            "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
        );
        causes.forbidden(
            &FieldPath::new("spec.devices.requests")
                .index(index)
                .child("adminAccess"),
            &detail,
        );
        Err(Status::invalid(
            "resource.k8s.io",
            self.kind,
            text(&object["metadata"], "name"),
            causes.into_vec(),
        ))
    }
}

fn default_request(request: &mut Value) {
    coracle_api::json::default_zero(request, "allocationMode", "ExactCount");
    if request["allocationMode"] == "ExactCount" {
        coracle_api::json::default_zero(request, "count", 1);
    }
    for toleration in items_mut(request, "tolerations") {
        coracle_api::json::default_zero(toleration, "operator", "Equal");
    }
}

fn spec() -> Vec<FieldRule> {
    let toleration = vec![
        field("key", [Format(qualified_name)]),
        field("operator", [one_of(&["Equal", "Exists"])]),
        field("value", [Format(label_value)]),
        field("effect", [one_of(&["NoExecute", "NoSchedule", "None"])]),
    ];
    let exact = vec![
        field("deviceClassName", [Required, Format(dns_subdomain)]),
        field("", [Fields(selectors()), Code(check_count)]),
        field("allocationMode", [one_of(&["All", "ExactCount"])]),
        field("tolerations", [MaxItems(16)]),
        field("tolerations[]", [Fields(toleration)]),
        field("capacity.requests", [Code(check_attribute_names)]),
    ];
    let request = vec![
        field("name", [Format(dns_label)]),
        field("exactly", [Fields(exact.clone())]),
        field("firstAvailable", [MaxItems(8), Unique("name")]),
        field("firstAvailable[].name", [Format(dns_label)]),
        field("firstAvailable[]", [Fields(exact)]),
    ];
    let constraint = ["matchAttribute", "distinctAttribute"]
        .map(|name| field(name, [Format(full_attribute_name)]));
    vec![
        field("devices.requests", [MaxItems(ITEMS_MAX), Unique("name")]),
        field("devices.requests[]", [Fields(request), Code(check_request)]),
        field("devices.constraints", [MaxItems(ITEMS_MAX)]),
        field(
            "devices.constraints[].requests",
            [MaxItems(ITEMS_MAX), Unique("")],
        ),
        field(
            "devices.constraints[]",
            [Fields(constraint.into()), Code(check_constraint)],
        ),
        field("devices.config", [MaxItems(ITEMS_MAX)]),
        field(
            "devices.config[].requests",
            [MaxItems(ITEMS_MAX), Unique("")],
        ),
        field("devices.config[]", [Fields(configuration())]),
        field("devices", [Code(check_references)]),
    ]
}

fn full_attribute_name(name: &str) -> Vec<String> {
    let mut errors = attribute_name(name);
    if !name.contains('/') {
        errors
            .push("a fully qualified name must be a domain and a name separated by a slash".into());
    }
    errors
}

fn check_count(request: &Value, path: &FieldPath, causes: &mut Causes) {
    let detail = match (text(request, "allocationMode"), request["count"].as_i64()) {
        ("All", Some(_)) => "must not be specified when allocationMode is 'All'",
        ("ExactCount", Some(..=0)) => "must be greater than zero",
        _ => return,
    };
    causes.invalid(&path.child("count"), request["count"].clone(), detail);
}

fn check_request(request: &Value, path: &FieldPath, causes: &mut Causes) {
    let detail = "exactly one of `exactly` or `firstAvailable` is required";
    match (
        request["exactly"].is_null(),
        items(request, "firstAvailable").is_empty(),
    ) {
        (true, true) => causes.required(path, detail),
        (false, false) => causes.invalid(
            path,
            Value::Null,
            format!("{detail}, but multiple fields are set"),
        ),
        _ => {}
    }
}

fn check_constraint(constraint: &Value, path: &FieldPath, causes: &mut Causes) {
    if constraint["matchAttribute"].is_null() == constraint["distinctAttribute"].is_null() {
        causes.required(
            path,
            r#"exactly one of "matchAttribute" or "distinctAttribute" is required, but multiple fields are set"#,
        );
    }
}

/// Returns at most `ITEMS_MAX` items of a list, which keeps checks across lists cheap. Another
/// check reports a list that is too long.
fn limited_items<'a>(value: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    items(value, list).iter().take(ITEMS_MAX)
}

fn check_references(devices: &Value, path: &FieldPath, causes: &mut Causes) {
    for list in ["constraints", "config"] {
        for (index, item) in limited_items(devices, list).enumerate() {
            let at = path.child(list).index(index).child("requests");
            for (index, name) in limited_items(item, "requests")
                .filter_map(Value::as_str)
                .enumerate()
            {
                check_reference(name, devices, &at.index(index), causes);
            }
        }
    }
}

fn check_reference(name: &str, devices: &Value, path: &FieldPath, causes: &mut Causes) {
    let is_referenced = |request: &Value| match name.split_once('/') {
        None => request["name"] == name,
        Some((parent, child)) => {
            request["name"] == parent
                && limited_items(request, "firstAvailable").any(|one| one["name"] == child)
        }
    };
    if !limited_items(devices, "requests").any(is_referenced) {
        let detail = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        causes.invalid(path, name, detail);
    }
}

fn check_status(claim: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let status = &claim["status"];
    let path = path.child("status");
    let allocation = &status["allocation"];
    let before = &old["status"]["allocation"];
    if allocation.is_null() && !items(status, "reservedFor").is_empty() {
        causes.forbidden(
            &path.child("reservedFor"),
            "may not be specified when `allocated` is not set",
        );
    }
    // An allocation may be set or cleared, but not changed in place.
    if !allocation.is_null() && !before.is_null() {
        causes.immutable_as(
            &path.child("allocation"),
            "resource.v1.AllocationResult",
            allocation,
            before,
        );
    }
    let results = || limited_items(&allocation["devices"], "results");
    for (index, result) in results().enumerate() {
        let at = path
            .child("allocation.devices.results")
            .index(index)
            .child("request");
        check_reference(
            text(result, "request"),
            &claim["spec"]["devices"],
            &at,
            causes,
        );
    }
    let id = |device| ["driver", "pool", "device"].map(|name| text(device, name));
    for (device, at) in path.items(status, "devices") {
        if !results().any(|result| id(result) == id(device)) {
            return causes.invalid(
                &at,
                id(device).join("/"),
                "must be an allocated device in the claim",
            );
        }
    }
}

fn state(claim: &Value, _now: Now) -> Value {
    let words = [
        (
            "deleted",
            claim["metadata"]["deletionTimestamp"].is_string(),
        ),
        ("allocated", !claim["status"]["allocation"].is_null()),
        (
            "reserved",
            !items(&claim["status"], "reservedFor").is_empty(),
        ),
    ];
    let words: Vec<&str> = words
        .into_iter()
        .filter_map(|(word, holds)| holds.then_some(word))
        .collect();
    table::or(&words.join(","), "pending").into()
}
