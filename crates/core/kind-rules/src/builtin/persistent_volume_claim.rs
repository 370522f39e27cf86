//! PersistentVolumeClaims, including the admission steps that assign the default class and restrict
//! expansion.

use coracle_api::json::{include, items, restore, set, text};
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, STORAGE_CLASSES};
use coracle_api::storage::{CLAIM_PROTECTION, LOCAL_DRIVER, REPLICATED_DRIVER, attribute};
use coracle_api::typed::PersistentVolumeClaim;
use coracle_api::well_known::BETA_STORAGE_CLASS_ANNOTATION;
use coracle_api::{Attributes, Quantity, Status, storage};
use coracle_base::Now;
use serde_json::{Value, json};

use super::persistent_volume::{ATTRIBUTES_CLASS, CLASS, MODE, STATUS, short_modes};
use crate::plugins::Plugin;
use crate::rules::Check::{Change, Code};
use crate::rules::{Cell, Rules, default, default_zero, field};
use crate::strategy::{Strategy, StrategyContext};
use crate::table::{AGE, NAME, or, text_column};
use crate::validation::claim;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::resources::check_amounts;

pub(super) fn rules() -> Rules {
    Rules {
        returns_deleted: true,
        initial_status: Some(json!({"phase": "Pending"})),
        defaults: vec![
            default("spec.volumeMode", "Filesystem"),
            default_zero("status.phase", "Pending"),
        ],
        fields: vec![
            field("spec", [Code(claim::check)]),
            field("", [Change(check_change)]),
        ],
        status_fields: vec![
            field("status.capacity", [Code(check_amounts)]),
            field("status.allocatedResources", [Code(check_amounts)]),
        ],
        columns: vec![
            NAME,
            STATUS,
            text_column(
                "Volume",
                "The bound volume.",
                Cell::Field("spec.volumeName"),
            ),
            text_column(
                "Capacity",
                "The size of the volume.",
                Cell::Computed(capacity),
            ),
            text_column(
                "Access Modes",
                "The access modes of the volume.",
                Cell::Computed(|claim, _| short_modes(&claim["status"])),
            ),
            CLASS,
            ATTRIBUTES_CLASS,
            AGE,
            MODE,
        ],
        ..Rules::with(ClaimStrategy)
    }
}

#[derive(Debug)]
struct ClaimStrategy;

impl Strategy for ClaimStrategy {
    fn admit(&self, context: &mut StrategyContext<'_>, object: &mut Value) -> Result<(), Status> {
        let components = context.components;
        if components.runs(Plugin::StorageObjectInUseProtection) {
            include(&mut object["metadata"], "finalizers", CLAIM_PROTECTION);
        }
        if components.runs(Plugin::DefaultStorageClass) && storage::class_name(object).is_none() {
            set(
                &mut object["spec"],
                "storageClassName",
                storage::default_class(context.view.list(&STORAGE_CLASSES, None)),
            );
        }
        Ok(())
    }

    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        warn_about_many_nodes(context, object);
        align_sources(&mut object["spec"]);
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        align_sources(&mut object["spec"]);
        // The rest only applies to expanding a bound claim, which its StorageClass must allow.
        if !context.components.runs(Plugin::PersistentVolumeClaimResize)
            || old["status"]["phase"] != "Bound"
            || PersistentVolumeClaim(object).requested() <= PersistentVolumeClaim(old).requested()
        {
            return Ok(());
        }
        if context
            .view
            .typed::<Value>(&storage::class_of(old))
            .is_some_and(|class| class["allowVolumeExpansion"] == true)
        {
            return Ok(());
        }
        let detail = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
        Err(Status::forbidden(
            &PERSISTENT_VOLUME_CLAIMS,
            text(&old["metadata"], "name"),
            detail,
        ))
    }

    fn attributes(&self, object: &Value) -> Attributes {
        Attributes::from([(
            attribute::VOLUME.into(),
            text(&object["spec"], "volumeName").into(),
        )])
    }
}

/// Warns if a claim asks for several nodes, and its class gives it only one at a time.
fn warn_about_many_nodes(context: &mut StrategyContext<'_>, claim: &Value) {
    let Some(class) = context.view.typed::<Value>(&storage::class_of(claim)) else {
        return;
    };
    let is_built_in = matches!(
        text(&class, "provisioner"),
        LOCAL_DRIVER | REPLICATED_DRIVER
    );
    // Don't warn if the claim names its volume. That volume may be a network file system, whatever
    // the claim's class is.
    if !is_built_in || PersistentVolumeClaim(claim).volume_key().is_some() {
        return;
    }
    for (index, mode) in items(&claim["spec"], "accessModes").iter().enumerate() {
        if let Some(mode @ ("ReadWriteMany" | "ReadOnlyMany")) = mode.as_str() {
            context.warnings.push(format!(
                "spec.accessModes[{index}]: with the StorageClass {}, all pods that share a {mode} claim run on one node",
                text(&class["metadata"], "name")
            ));
        }
    }
}

/// Drops the data sources that Kubernetes drops, and keeps `dataSource` and `dataSourceRef` in
/// sync.
fn align_sources(spec: &mut Value) {
    if !text(&spec["dataSourceRef"], "namespace").is_empty() {
        set(spec, "dataSourceRef", Value::Null);
    }
    let source = spec["dataSource"].clone();
    let reference = spec["dataSourceRef"].clone();
    match (text(&source, "apiGroup"), text(&source, "kind")) {
        _ if source.is_null() => set(spec, "dataSource", reference),
        _ if !reference.is_null() => {}
        ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot") => {
            set(spec, "dataSourceRef", source);
        }
        _ => set(spec, "dataSource", Value::Null),
    }
}

fn capacity(claim: &Value, _now: Now) -> Value {
    PersistentVolumeClaim(claim)
        .volume_key()
        .map_or("", |_| {
            or(text(&claim["status"]["capacity"], "storage"), "0")
        })
        .into()
}

fn check_change(claim: &Value, old: &Value, _root: &FieldPath, causes: &mut Causes) {
    // Undo each permitted change in a copy of the spec. Any remaining difference is forbidden.
    let mut spec = claim["spec"].clone();
    let before = &old["spec"];
    for settable in ["volumeName", "storageClassName"]
        .into_iter()
        .filter(|name| before[name].is_null())
    {
        restore(&mut spec, before, settable);
    }
    let is_bound = old["status"]["phase"] == "Bound";
    if is_bound {
        restore(&mut spec, before, "volumeAttributesClassName");
    }
    if is_bound
        || PersistentVolumeClaim(claim).requested() == PersistentVolumeClaim(old).requested()
    {
        restore(
            &mut spec["resources"]["requests"],
            &before["resources"]["requests"],
            "storage",
        );
    }
    let mut names = [&spec, before]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(serde_json::Map::keys);
    if let Some(name) = names.find(|name| !same(&spec[name], &before[name])) {
        let detail = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        causes.forbidden(
            &FieldPath::new("spec"),
            &format!(
                "{detail}\n@@ {name} @@\n-{}\n+{}\n",
                before[name], spec[name]
            ),
        );
    } else if storage::class_name(old)
        .is_some_and(|class| storage::class_name(claim) != Some(class))
    {
        let path = FieldPath::new("metadata.annotations").key(BETA_STORAGE_CLASS_ANNOTATION);
        causes.invalid(&path, storage::class_name(claim), "field is immutable");
    }
    // A request may shrink to retry a failed expansion, but must stay above the actual capacity.
    if PersistentVolumeClaim(claim).requested() < PersistentVolumeClaim(old).requested()
        && Some(PersistentVolumeClaim(claim).requested())
            <= Quantity::of(&old["status"]["capacity"]["storage"])
    {
        causes.forbidden(
            &FieldPath::new("spec.resources.requests.storage"),
            "field can not be less than status.capacity",
        );
    }
    causes.immutable(
        &FieldPath::new("volumeMode"),
        &spec["volumeMode"],
        &before["volumeMode"],
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestCluster;

    fn warnings(provisioner: &str, mode: &str) -> Vec<String> {
        let class = json!({"metadata": {"name": "fast"}, "provisioner": provisioner});
        let mut cluster = TestCluster::new().with(&STORAGE_CLASSES, class);
        let spec = json!({"storageClassName": "fast", "accessModes": [mode]});
        let mut claim = json!({"metadata": {"name": "data"}, "spec": spec});
        cluster.create(&rules(), &mut claim).unwrap();
        cluster.warnings
    }

    #[test]
    fn a_claim_for_many_nodes_gets_a_warning_if_its_class_serves_one() {
        assert_eq!(
            warnings(REPLICATED_DRIVER, "ReadWriteMany"),
            [
                "spec.accessModes[0]: with the StorageClass fast, all pods that share a ReadWriteMany claim run on one node"
            ]
        );
        assert_eq!(warnings(LOCAL_DRIVER, "ReadOnlyMany").len(), 1);
        assert!(warnings(LOCAL_DRIVER, "ReadWriteOnce").is_empty());
        assert!(warnings("nfs.example.com", "ReadWriteMany").is_empty());
    }
}
