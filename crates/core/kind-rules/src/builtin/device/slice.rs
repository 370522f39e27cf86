//! ResourceSlices.

use coracle_api::Status;
use coracle_api::json::{items_mut, text};
use serde_json::Value;

use super::{ITEMS_MAX, check_attribute_names, driver, pool_name};
use crate::rules::Check::{
    Code, Fields, Format, Immutable, MaxBytes, MaxItems, Minimum, Required, Unique,
};
use crate::rules::{Cell, Generation, Rules, field, one_of, selectable};
use crate::strategy::{Strategy, StrategyContext};
use crate::table::{AGE, NAME, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::name::{dns_label, dns_subdomain, label_value, qualified_name};
use crate::validation::placement::check_node_selector;

/// The fields that select the nodes with access to the devices. A device has only the first three.
const NODE_FIELDS: [&str; 4] = [
    "nodeName",
    "nodeSelector",
    "allNodes",
    "perDeviceNodeSelection",
];
/// The maximum length of an attribute's value, in bytes.
const VALUE_MAX: usize = 64;

pub(in crate::builtin) fn rules() -> Rules {
    let nodes = vec![
        field("nodeName", [Format(node_name)]),
        field("nodeSelector", [Code(check_node_selector)]),
    ];
    let taint = vec![
        field("key", [Format(qualified_name)]),
        field("value", [Format(label_value)]),
        field(
            "effect",
            [Required, one_of(&["NoExecute", "NoSchedule", "None"])],
        ),
    ];
    let counters = |name| {
        vec![
            field(name, [Required, Format(dns_label)]),
            field("counters", [Required, MaxItems(ITEMS_MAX)]),
        ]
    };
    let device = vec![
        field("name", [Format(dns_label)]),
        field(
            "attributes",
            [
                MaxItems(ITEMS_MAX),
                Code(check_attribute_names),
                Code(check_attributes),
            ],
        ),
        field(
            "capacity",
            [MaxItems(ITEMS_MAX), Code(check_attribute_names)],
        ),
        field("taints", [MaxItems(16)]),
        field("taints[]", [Fields(taint)]),
        field("consumesCounters", [MaxItems(2), Unique("counterSet")]),
        field("consumesCounters[]", [Fields(counters("counterSet"))]),
        field("bindingConditions", [MaxItems(4), Unique("")]),
        field("bindingFailureConditions", [MaxItems(4), Unique("")]),
    ];
    let spec = vec![
        driver(),
        field("driver", [Immutable]),
        field(
            "pool.name",
            [Required, MaxBytes(253), Format(pool_name), Immutable],
        ),
        field(
            "pool.resourceSliceCount",
            [Minimum(1, "must be greater than zero")],
        ),
        field(
            "pool.generation",
            [Minimum(0, "must be greater than or equal to zero")],
        ),
        field("nodeName", [Immutable]),
        field("", [Fields(nodes.clone()), Code(check_nodes)]),
        field("devices", [MaxItems(128), Unique("name")]),
        field("devices[]", [Fields(device), Fields(nodes)]),
        field("sharedCounters", [MaxItems(8), Unique("name")]),
        field("sharedCounters[]", [Fields(counters("name"))]),
    ];
    Rules {
        generation: Generation::SPEC,
        returns_deleted: true,
        fields: vec![field("spec", [Fields(spec)])],
        selectable: vec![selectable("spec.driver"), selectable("spec.nodeName")],
        not_selectable: "field label not supported for resource.k8s.io/v1, Kind=ResourceSlice: {}",
        columns: vec![
            NAME,
            text_column(
                "Node",
                "The node that has the devices.",
                Cell::Field("spec.nodeName"),
            ),
            text_column(
                "Driver",
                "The driver of the devices.",
                Cell::Field("spec.driver"),
            ),
            text_column(
                "Pool",
                "The pool of the slice.",
                Cell::Field("spec.pool.name"),
            ),
            AGE,
        ],
        ..Rules::with(SliceStrategy)
    }
}

#[derive(Debug)]
struct SliceStrategy;

impl Strategy for SliceStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        for taint in items_mut(&mut object["spec"], "devices")
            .iter_mut()
            .flat_map(|device| items_mut(device, "taints"))
        {
            coracle_api::json::default(taint, "timeAdded", context.now.wall.rfc3339());
        }
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        self.prepare_create(context, object)
    }
}

fn node_name(name: &str) -> Vec<String> {
    if name.is_empty() {
        vec!["must be either unset or set to a non-empty string".into()]
    } else {
        dns_subdomain(name)
    }
}

fn check_nodes(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    check_exactly_one(spec, &NODE_FIELDS, path, causes);
    for (device, at) in path.items(spec, "devices") {
        if spec["perDeviceNodeSelection"] == true {
            check_exactly_one(device, &NODE_FIELDS[..3], &at, causes);
        } else if NODE_FIELDS.iter().any(|name| !device[*name].is_null()) {
            let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true \
                       in the ResourceSlice spec";
            causes.invalid(&at, Value::Null, detail);
        }
    }
}

fn check_exactly_one(value: &Value, names: &[&str], path: &FieldPath, causes: &mut Causes) {
    let is_given = |name: &&str| {
        value[*name] == true || value[*name].is_object() || !text(value, name).is_empty()
    };
    let given: Vec<&str> = names.iter().copied().filter(is_given).collect();
    let detail = format!("exactly one of `{}` is required", names.join("`, `"));
    match given.len() {
        0 => causes.required(path, &detail),
        1 => {}
        _ => {
            causes.invalid(
                path,
                format!("{{`{}`}}", given.join("`, `")),
                format!("{detail}, but multiple fields are set"),
            );
        }
    }
}

fn check_attributes(attributes: &Value, path: &FieldPath, causes: &mut Causes) {
    for (name, attribute) in attributes.as_object().into_iter().flatten() {
        let at = path.key(name);
        let detail = "exactly one value must be specified";
        if let Some(version) = attribute["version"]
            .as_str()
            .filter(|version| semver::Version::parse(version).is_err())
        {
            causes.invalid(
                &at.child("version"),
                version,
                "must be a string compatible with semver.org spec 2.0.0",
            );
        }
        for name in ["string", "version"]
            .into_iter()
            .filter(|name| text(attribute, name).len() > VALUE_MAX)
        {
            causes.too_long(&at.child(name), VALUE_MAX);
        }
        match attribute.as_object().map_or(0, serde_json::Map::len) {
            0 => causes.invalid(&at, "", detail),
            1 => {}
            _ => causes.invalid(&at, shown("resource.v1.DeviceAttribute", attribute), detail),
        }
    }
}
