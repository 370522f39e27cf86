//! CSIDrivers, CSINodes, CSIStorageCapacities and VolumeAttachments. They are only stored: no node
//! calls a CSI driver.

use std::collections::BTreeSet;

use coracle_api::Status;
use coracle_api::json::{items, set, text};
use coracle_base::Collect as _;
use serde_json::{Value, json};

use crate::rules::Check::{
    Change, Code, Fields, Format, Immutable, ImmutableAs, MaxBytes, Maximum, Minimum, Nonnegative,
    Required, UniqueField,
};
use crate::rules::{Cell, Rules, default, field, one_of};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::table::{AGE, NAME, column, text_column};
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::go_value::shown;
use crate::validation::label::{LABEL_SELECTOR, check_selector};
use crate::validation::name::{dns_subdomain, driver_name, qualified_name};
use crate::validation::resources::{quantity, quantity_text};

pub(super) fn driver() -> Rules {
    let flag = |name, about, path| column(name, "boolean", about).showing(Cell::Field(path));
    let tokens = Cell::Computed(|driver, _| {
        table::or(
            &table::joined(&driver["spec"], "tokenRequests", "audience"),
            "<unset>",
        )
        .into()
    });
    let modes = Cell::Computed(|driver, _| {
        table::joined(&driver["spec"], "volumeLifecycleModes", "").into()
    });
    Rules {
        unconditional_update: false,
        returns_deleted: true,
        defaults: vec![
            default("spec.attachRequired", true),
            default("spec.fsGroupPolicy", "ReadWriteOnceWithFSType"),
            default("spec.podInfoOnMount", false),
            default("spec.requiresRepublish", false),
            default("spec.seLinuxMount", false),
            default("spec.storageCapacity", false),
            default("spec.volumeLifecycleModes", json!(["Persistent"])),
        ],
        fields: vec![
            field(
                "spec.fsGroupPolicy",
                [one_of(&["File", "None", "ReadWriteOnceWithFSType"])],
            ),
            field("spec.tokenRequests", [UniqueField("audience")]),
            field(
                "spec.tokenRequests[].expirationSeconds",
                [
                    Minimum(600, "may not specify a duration less than 10 minutes"),
                    Maximum(
                        1 << 32,
                        "may not specify a duration larger than 2^32 seconds",
                    ),
                ],
            ),
            field(
                "spec.nodeAllocatableUpdatePeriodSeconds",
                [Minimum(10, "must be greater than or equal to 10 seconds")],
            ),
            field("spec", [Code(check_driver), Change(check_driver_change)]),
            field("spec.volumeLifecycleModes", [Immutable]),
        ],
        columns: vec![
            NAME,
            flag(
                "AttachRequired",
                "Whether a volume is attached first.",
                "spec.attachRequired",
            ),
            flag(
                "PodInfoOnMount",
                "Whether a mount names its pod.",
                "spec.podInfoOnMount",
            ),
            flag(
                "StorageCapacity",
                "Whether the driver reports capacity.",
                "spec.storageCapacity",
            ),
            text_column(
                "TokenRequests",
                "The audiences of the driver's tokens.",
                tokens,
            ),
            flag(
                "RequiresRepublish",
                "Whether a mount is repeated.",
                "spec.requiresRepublish",
            ),
            text_column("Modes", "The lifecycle modes of its volumes.", modes),
            AGE,
        ],
        warnings: warn,
        ..Rules::with(DriverStrategy)
    }
}

#[derive(Debug)]
struct DriverStrategy;

impl Strategy for DriverStrategy {
    /// Unlike other kinds, a CSIDriver has no generation before its first change.
    fn prepare_update(
        &self,
        _context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if object["spec"] != old["spec"] {
            set(
                &mut object["metadata"],
                "generation",
                old["metadata"]["generation"].as_i64().unwrap_or(0) + 1,
            );
        }
        Ok(())
    }
}

fn warn(object: &Value, old: Option<&Value>, _subresource: &str) -> Vec<String> {
    let spec = &object["spec"];
    let exposes =
        !items(spec, "tokenRequests").is_empty() && spec["serviceAccountTokenInSecrets"].is_null();
    let warning = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent \
                       possible logging of tokens in volume attributes";
    Vec::from_iter(
        (exposes && old.is_none_or(|old| old["spec"] != *spec)).then(|| warning.to_owned()),
    )
}

fn check_driver(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let supported = ["Persistent", "Ephemeral"];
    if let Some(mode) = items(spec, "volumeLifecycleModes")
        .iter()
        .filter_map(Value::as_str)
        .find(|mode| !supported.contains(mode))
    {
        causes.not_supported(&path.child("volumeLifecycleModes"), mode, &supported);
    }
    if let Some(in_secrets) = spec["serviceAccountTokenInSecrets"].as_bool()
        && items(spec, "tokenRequests").is_empty()
    {
        causes.invalid(
            &path.child("serviceAccountTokenInSecrets"),
            in_secrets,
            "serviceAccountTokenInSecrets is set but no tokenRequests are specified",
        );
    }
}

/// Rejects a change to `attachRequired`. Kubernetes misspells the field's name in this error.
fn check_driver_change(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    causes.immutable(
        &path.child("attachedRequired"),
        &spec["attachRequired"],
        &old["attachRequired"],
    );
}

pub(super) fn node() -> Rules {
    let driver = vec![
        field("name", [Required, MaxBytes(63), Format(driver_name)]),
        field("nodeID", [Required, MaxBytes(256)]),
        field("allocatable.count", [Nonnegative]),
    ];
    Rules {
        unconditional_update: false,
        returns_deleted: true,
        fields: vec![
            field(
                "spec.drivers[]",
                [Fields(driver), Code(check_topology_keys)],
            ),
            field("spec.drivers", [UniqueField("name")]),
            field("spec", [Change(check_node_change)]),
        ],
        columns: vec![
            NAME,
            column("Drivers", "integer", "The number of drivers on the node.")
                .showing(Cell::Count("spec.drivers")),
            AGE,
        ],
        ..Rules::plain()
    }
}

fn check_topology_keys(driver: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut seen = BTreeSet::new();
    for key in items(driver, "topologyKeys")
        .iter()
        .filter_map(Value::as_str)
    {
        if !seen.insert(key) {
            return causes.duplicate(path, key);
        }
        if key.is_empty() {
            causes.required(path, "");
        }
        causes.invalid_each(path, key, qualified_name(key));
    }
}

/// Drivers may be added and removed, but only `allocatable` may change on an existing driver.
fn check_node_change(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let before = items(old, "drivers")
        .iter()
        .map(|driver| (text(driver, "name"), driver))
        .collect_map();
    for driver in items(spec, "drivers") {
        if before.get(text(driver, "name")).is_some_and(|old| {
            ["nodeID", "topologyKeys"]
                .iter()
                .any(|name| !same(&driver[*name], &old[*name]))
        }) {
            let mut fixed = driver.clone();
            set(&mut fixed, "allocatable", Value::Null);
            causes.invalid(
                &path.child("drivers"),
                shown("storage.v1.CSINodeDriver", &fixed),
                "field is immutable",
            );
        }
    }
}

pub(super) fn storage_capacity() -> Rules {
    Rules {
        unconditional_update: false,
        fields: vec![
            field(
                "nodeTopology",
                [Code(check_selector), ImmutableAs(LABEL_SELECTOR)],
            ),
            field("storageClassName", [Format(dns_subdomain), Immutable]),
            field("capacity", [Code(check_capacity)]),
        ],
        ..Rules::plain()
    }
}

fn check_capacity(capacity: &Value, path: &FieldPath, causes: &mut Causes) {
    if quantity(capacity).is_some_and(|amount| amount.millis() < 0) {
        causes.invalid(
            path,
            quantity_text(capacity),
            "must be greater than or equal to 0",
        );
    }
}

pub(super) fn volume_attachment() -> Rules {
    let error = vec![
        field("message", [MaxBytes(1024)]),
        field("errorCode", [Nonnegative]),
    ];
    Rules {
        unconditional_update: false,
        returns_deleted: true,
        initial_status: Some(json!({"attached": false})),
        fields: vec![
            field(
                "spec.attacher",
                [Required, MaxBytes(63), Format(driver_name)],
            ),
            field("spec.source", [Code(check_source)]),
            field("spec.nodeName", [Format(dns_subdomain)]),
            field("spec.source.persistentVolumeName", [Format(dns_subdomain)]),
            field("spec", [ImmutableAs("storage.v1.VolumeAttachmentSpec")]),
        ],
        status_fields: vec![
            field("status.attachError", [Fields(error.clone())]),
            field("status.detachError", [Fields(error)]),
        ],
        columns: vec![
            NAME,
            table::formatted(
                "Attacher",
                "string",
                "name",
                "The driver that attaches the volume.",
            )
            .showing(Cell::Field("spec.attacher")),
            text_column(
                "PV",
                "The volume.",
                Cell::Field("spec.source.persistentVolumeName"),
            ),
            text_column(
                "Node",
                "The node that gets the volume.",
                Cell::Field("spec.nodeName"),
            ),
            column("Attached", "boolean", "Whether it is attached.")
                .showing(Cell::Field("status.attached")),
            AGE,
        ],
        ..Rules::plain()
    }
}

fn check_source(source: &Value, path: &FieldPath, causes: &mut Causes) {
    let detail = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (
        source["persistentVolumeName"].as_str(),
        source["inlineVolumeSpec"].as_object(),
    ) {
        (None, None) => causes.required(path, detail),
        (Some(_), Some(_)) => causes.forbidden(path, detail),
        (Some(""), None) => {
            causes.required(
                &path.child("persistentVolumeName"),
                "must specify non empty persistentVolumeName",
            );
        }
        (None, Some(inline)) if !inline.contains_key("csi") => {
            causes.required(
                &path.child("inlineVolumeSpec.csi"),
                "has to be specified in the context of inline volumes",
            );
        }
        _ => {}
    }
}
