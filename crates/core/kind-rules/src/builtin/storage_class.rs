//! StorageClasses and VolumeAttributesClasses.

use std::collections::BTreeSet;

use coracle_api::Status;
use coracle_api::json::{include, items, text};
use coracle_api::well_known::VAC_PROTECTION_FINALIZER;
use coracle_base::{Collect as _, Now};
use serde_json::Value;

use crate::rules::Check::{
    Code, Fields, Format, Frozen, Immutable, Required, RequiredBecause, Unique, UniqueField,
};
use crate::rules::{Cell, Rules, default, field, one_of};
use crate::strategy::{Strategy, StrategyContext};
use crate::table::{AGE, NAME, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::qualified_name;

/// The maximum number of parameters in a class.
const PARAMETERS_MAX: usize = 512;
/// The maximum total size of the parameters' keys and values, in bytes.
const PARAMETER_BYTES_MAX: usize = 256 << 10;

pub(super) fn rules() -> Rules {
    let expression = vec![
        field("values", [Required, Unique("")]),
        field("key", [Format(qualified_name)]),
    ];
    let expands = Cell::Computed(|class, _| (class["allowVolumeExpansion"] == true).into());
    Rules {
        returns_deleted: true,
        defaults: vec![
            default("reclaimPolicy", "Delete"),
            default("volumeBindingMode", "Immediate"),
        ],
        fields: vec![
            field(
                "provisioner",
                [Required, Code(check_provisioner), Immutable],
            ),
            field("parameters", [Code(check_parameters), Immutable]),
            field("reclaimPolicy", [one_of(&["Delete", "Retain"]), Immutable]),
            field(
                "volumeBindingMode",
                [one_of(&["Immediate", "WaitForFirstConsumer"]), Immutable],
            ),
            field(
                "allowedTopologies[].matchLabelExpressions[]",
                [Fields(expression)],
            ),
            field(
                "allowedTopologies[].matchLabelExpressions",
                [UniqueField("key")],
            ),
            field("allowedTopologies", [Code(check_topologies)]),
        ],
        columns: vec![
            NAME.showing(Cell::Computed(name_cell)),
            text_column(
                "Provisioner",
                "The provisioner that creates the volumes.",
                Cell::Field("provisioner"),
            ),
            text_column(
                "ReclaimPolicy",
                "The reclaim policy of its volumes.",
                Cell::Field("reclaimPolicy"),
            ),
            text_column(
                "VolumeBindingMode",
                "When a claim is bound.",
                Cell::Field("volumeBindingMode"),
            ),
            text_column(
                "AllowVolumeExpansion",
                "Whether a volume may grow.",
                expands,
            ),
            AGE,
        ],
        ..Rules::plain()
    }
}

fn name_cell(class: &Value, _now: Now) -> Value {
    let is_default = coracle_api::storage::is_default(class);
    format!(
        "{}{}",
        text(&class["metadata"], "name"),
        if is_default { " (default)" } else { "" }
    )
    .into()
}

fn check_provisioner(name: &Value, path: &FieldPath, causes: &mut Causes) {
    let name = name.as_str().unwrap_or_default().to_lowercase();
    causes.invalid_each(path, name.as_str(), qualified_name(&name));
}

fn check_parameters(parameters: &Value, path: &FieldPath, causes: &mut Causes) {
    let Some(parameters) = parameters.as_object() else {
        return;
    };
    if parameters.len() > PARAMETERS_MAX {
        return causes.too_long(path, PARAMETERS_MAX);
    }
    if parameters.contains_key("") {
        causes.invalid(path, "", "field can not be empty.");
    }
    let bytes: usize = parameters
        .iter()
        .map(|(key, value)| key.len() + value.as_str().map_or(0, str::len))
        .sum();
    if bytes > PARAMETER_BYTES_MAX {
        causes.too_long(path, PARAMETER_BYTES_MAX);
    }
}

fn check_topologies(terms: &Value, path: &FieldPath, causes: &mut Causes) {
    let terms = terms.as_array().map_or(&[][..], Vec::as_slice);
    let mut seen = BTreeSet::new();
    for (index, term) in terms.iter().enumerate() {
        let labels = items(term, "matchLabelExpressions")
            .iter()
            .map(|one| {
                (
                    text(one, "key"),
                    items(one, "values").iter().map(Value::as_str).collect_set(),
                )
            })
            .collect_map();
        // Kubernetes also reports an empty term as a duplicate, both of itself and of the next
        // term.
        let repeats = if labels.is_empty() {
            terms.len() - index
        } else {
            usize::from(!seen.insert(labels))
        };
        for _ in 0..repeats.min(2) {
            causes.duplicate(&path.index(index).child("matchLabelExpressions"), "");
        }
    }
}

pub(super) fn volume_attributes_class() -> Rules {
    Rules {
        returns_deleted: true,
        fields: vec![
            field(
                "driverName",
                [
                    Required,
                    Code(check_provisioner),
                    Frozen("updates to driverName are forbidden."),
                ],
            ),
            field(
                "parameters",
                [
                    RequiredBecause("must contain at least one key/value pair"),
                    Code(check_parameters),
                    Frozen("updates to parameters are forbidden."),
                ],
            ),
        ],
        columns: vec![
            NAME,
            text_column("DriverName", "The CSI driver.", Cell::Field("driverName")),
            AGE,
        ],
        ..Rules::with(ProtectionStrategy)
    }
}

/// Adds the finalizer that keeps a VolumeAttributesClass while it is in use.
#[derive(Debug)]
struct ProtectionStrategy;

impl Strategy for ProtectionStrategy {
    fn prepare_create(
        &self,
        _context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        include(
            &mut object["metadata"],
            "finalizers",
            VAC_PROTECTION_FINALIZER,
        );
        Ok(())
    }
}
