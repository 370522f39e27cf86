//! Generates the schema types, registry rows and constants of all published kinds from the tables
//! in `facts/`.
//!
//! `cargo run -p coracle-api --example generate-schema`
//!
//! `schema/table.rs` and `registry/table.rs` describe the formats. The generator does not decide
//! which kinds are served: `registry/served.txt` does.

#![expect(
    clippy::disallowed_methods,
    reason = "a standalone generator: it reads the facts and writes the tables"
)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

/// Prefixes of fully qualified type names, which the table omits.
const PREFIXES: [&str; 4] = [
    "io.k8s.api.",
    "io.k8s.apimachinery.pkg.apis.",
    "io.k8s.apiextensions-apiserver.pkg.apis.",
    "io.k8s.kube-aggregator.pkg.apis.",
];

/// The feature gates that are on by default in Kubernetes 1.36. Fields behind any other gate are
/// parsed and then dropped.
const GATES_ON: &[&str] = &[
    "CRDValidationRatcheting",
    "CSIServiceAccountTokenSecrets",
    "CSIStorageCapacity",
    "ContainerRestartRules",
    // This gate is off, but a claim must lose its whole `dataSourceRef`, not only the namespace.
    // The rules for claims drop the field instead.
    "CrossNamespaceVolumeDataSource",
    "CustomResourceFieldSelectors",
    "DRAAdminAccess",
    "DRAConsumableCapacity",
    "DRADeviceBindingConditions",
    "DRADeviceTaints",
    "DRAExtendedResource",
    "DRAPartitionableDevices",
    "DRAPrioritizedList",
    "DRAResourceClaimDeviceStatus",
    "DynamicResourceAllocation",
    "EnvFiles",
    "HPAConfigurableTolerance",
    "HostnameOverride",
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScaling",
    "MaxUnavailableStatefulSet",
    "MutableCSINodeAllocatableCount",
    "NodeDeclaredFeatures",
    "PodLevelResources",
    "SELinuxChangePolicy",
    "SELinuxMountReadWriteOncePod",
    "SupplementalGroupsPolicy",
    "VolumeAttributesClass",
];

/// The types that server-side apply treats as one value wherever they appear
/// (`+structType=atomic`).
const ATOMIC: &[&str] = &[
    "admissionregistration.v1.MatchResources",
    "admissionregistration.v1.NamedRuleWithOperations",
    "admissionregistration.v1.ParamKind",
    "admissionregistration.v1.ParamRef",
    "admissionregistration.v1.Variable",
    "autoscaling.v1.CrossVersionObjectReference",
    "core.v1.ConfigMapKeySelector",
    "core.v1.EndpointAddress",
    "core.v1.EndpointPort",
    "core.v1.FileKeySelector",
    "core.v1.LocalObjectReference",
    "core.v1.NodeSelector",
    "core.v1.NodeSelectorTerm",
    "core.v1.ObjectFieldSelector",
    "core.v1.ObjectReference",
    "core.v1.ResourceFieldSelector",
    "core.v1.ScopeSelector",
    "core.v1.SecretKeySelector",
    "core.v1.SecretReference",
    "core.v1.TopologySelectorTerm",
    "core.v1.TypedLocalObjectReference",
    "discovery.v1.EndpointPort",
    "meta.v1.LabelSelector",
    "meta.v1.OwnerReference",
    "networking.v1.ServiceBackendPort",
    "rbac.v1.RoleRef",
    "rbac.v1.Subject",
];

/// The API groups, in the order that discovery lists them.
const GROUPS: &[&str] = &[
    "",
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];

/// The resources for which a PUT creates the object if it does not exist.
const CREATE_ON_UPDATE: [&str; 10] = [
    "clusterrolebindings",
    "clusterroles",
    "endpoints",
    "events",
    "leases",
    "limitranges",
    "rolebindings",
    "roles",
    "runtimeclasses",
    "services",
];

type Row = BTreeMap<String, String>;
type AnyError = Box<dyn std::error::Error>;

fn main() -> Result<(), AnyError> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let facts = top.join("facts");
    let out = top.join("src");
    let schema = read_table(&facts.join("schema.tsv"))?;
    let proto_only = read_table(&facts.join("proto_only.tsv"))?;
    let mut resources = read_table(&facts.join("resources.tsv"))?;
    if let Some(row) = resources
        .iter()
        .find(|row| !GROUPS.contains(&row["group"].as_str()))
    {
        return Err(format!("the group {:?} has no place in discovery", row["group"]).into());
    }
    resources.sort_by_key(|row| {
        (
            GROUPS.iter().position(|group| *group == row["group"]),
            Reverse(row["version"].clone()),
        )
    });
    write(&out.join("resources/builtin.rs"), &constants(&resources)?)?;
    write(
        &out.join("schema/builtin.tsv"),
        &schema_table(&schema, &proto_only)?,
    )?;
    write(
        &out.join("registry/builtin.tsv"),
        &registry_table(&resources)?,
    )
}

fn read_table(path: &Path) -> Result<Vec<Row>, AnyError> {
    let text =
        std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let mut lines = text.lines();
    let header: Vec<&str> = lines.next().unwrap_or_default().split('\t').collect();
    let row = |line: &str| {
        let mut cells = line.split('\t');
        header
            .iter()
            .map(|name| {
                (
                    (*name).to_owned(),
                    cells.next().unwrap_or_default().to_owned(),
                )
            })
            .collect()
    };
    Ok(lines.map(row).collect())
}

fn write(path: &Path, text: &str) -> Result<(), AnyError> {
    std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()).into())
}

/// Shortens a type name for the table: `io.k8s.api.core.v1.Pod` becomes `core.v1.Pod`.
fn short(name: &str) -> &str {
    PREFIXES
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix))
        .unwrap_or(name)
}

/// Whether a row's type belongs to an API group and is not a scalar. Scalars have their own shapes.
fn type_is_kept(row: &Row) -> bool {
    PREFIXES
        .iter()
        .any(|prefix| row["type"].starts_with(prefix))
        && !(row["field"].is_empty() && shape(&row["type"]).is_ok_and(|shape| !shape.contains('.')))
        && row["type"] != "io.k8s.apimachinery.pkg.apis.meta.v1.Patch"
}

fn is_off(row: &Row) -> bool {
    let gate = row["feature_gate"].as_str();
    !gate.is_empty() && !GATES_ON.contains(&gate)
}

fn schema_table(schema: &[Row], proto_only: &[Row]) -> Result<String, AnyError> {
    let mut types: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in schema.iter().filter(|row| type_is_kept(row)) {
        let fields = types.entry(&row["type"]).or_default();
        if !row["field"].is_empty() {
            fields.push(row);
        }
    }
    let container = types["io.k8s.api.core.v1.Container"].clone();
    let mut by_short: BTreeMap<&str, (&str, Vec<&Row>)> = BTreeMap::new();
    for (name, rows) in types {
        by_short.insert(short(name), (name, rows));
    }
    let mut out = String::from(
        "# Made by the example generate-schema of this crate; its format is described in table.rs. Do not edit.\n",
    );
    for (name, (full, rows)) in by_short {
        let flag = if ATOMIC.contains(&name) { "\ta" } else { "" };
        writeln!(out, "{name}{flag}")?;
        for row in &rows {
            // In Go, an ephemeral container gets its fields from an embedded copy of `Container`,
            // so take the Go declarations from there.
            let go = if name == "core.v1.EphemeralContainer" {
                container
                    .iter()
                    .copied()
                    .find(|other| other["field"] == row["field"])
                    .unwrap_or(row)
            } else {
                row
            };
            writeln!(out, "{}", field_line(row, go)?.trim_end())?;
        }
        for member in proto_only.iter().filter(|member| member["type"] == full) {
            if let Some(line) = nested_line(member, &rows, schema, proto_only) {
                writeln!(out, "{line}")?;
            }
        }
    }
    Ok(out)
}

fn shape(json_type: &str) -> Result<String, AnyError> {
    let inner = |open, close| {
        json_type
            .strip_prefix(open)
            .and_then(|rest: &str| rest.strip_suffix(close))
    };
    if let Some(item) = inner('[', ']') {
        return Ok(format!("[{}]", shape(item)?));
    }
    if let Some(item) = inner('{', '}') {
        return Ok(format!("{{{}}}", shape(item)?));
    }
    Ok(match json_type {
        "string" | "boolean" | "any" => json_type,
        "integer:int32" => "int32",
        "integer:int64" => "int64",
        "number:double" => "number",
        "string:byte" => "bytes",
        "io.k8s.apimachinery.pkg.api.resource.Quantity" => "quantity",
        "io.k8s.apimachinery.pkg.util.intstr.IntOrString" => "int-or-string",
        "io.k8s.apimachinery.pkg.apis.meta.v1.Time" => "time",
        "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime" => "micro-time",
        "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1"
        | "io.k8s.apimachinery.pkg.runtime.RawExtension" => "any",
        name if short(name) == "apiextensions.v1.JSON" => "any",
        name if name.contains(".JSONSchemaPropsOr") => "schema-or",
        name if name.starts_with("io.k8s.") => short(name),
        other => return Err(format!("no shape for {other:?}").into()),
    }
    .to_owned())
}

/// Formats the line for one field. `go` is the row that describes the field's Go declaration.
fn field_line(row: &Row, go: &Row) -> Result<String, AnyError> {
    let shape = shape(&row["json_type"])?;
    let mut flags = String::new();
    let mut flag = |set: bool, letter: char| {
        if set {
            flags.push(letter);
        }
    };
    flag(row["required"] == "1", 'r');
    let (pointer, omit_empty) = match (go["go_pointer"].as_str(), go["omitempty"].as_str()) {
        // The field is declared in an embedded struct: `apiVersion`, `kind` and `name` are strings,
        // and union members are pointers.
        ("", _) => (shape.contains('.'), true),
        (pointer, omit_empty) => (pointer == "1", omit_empty == "1"),
    };
    flag(pointer, 'p');
    flag(omit_empty, 'o');
    // This is the only built-in field with `omitzero`. Every other zero time is written as null.
    flag(
        row["field"] == "creationTimestamp" && row["type"].ends_with(".ObjectMeta"),
        'z',
    );
    flag(
        row["map_type"] == "atomic" || row["json_type"].ends_with(".RawExtension"),
        'a',
    );
    flag(row["map_type"] == "granular" && shape.contains('.'), 'g');
    flag(is_off(row), 'x');
    let list = match row["list_type"].as_str() {
        "map" => format!("map:{}", row["list_map_keys"]),
        "set" => "set".to_owned(),
        _ => String::new(),
    };
    let mut patch = row["patch_strategy"].clone();
    if !row["patch_merge_key"].is_empty() {
        write!(patch, ":{}", row["patch_merge_key"])?;
    }
    let default = match row["default"].as_str() {
        text if shape == "string" && !text.is_empty() && !text.starts_with('"') => {
            format!("\"{text}\"")
        }
        other => other.to_owned(),
    };
    let number = &row["proto_number"];
    Ok(format!(
        "\t{}\t{shape}\t{flags}\t{number}\t{list}\t{patch}\t{default}\t{}",
        row["field"], row["enum"]
    ))
}

/// Formats the line for a protobuf field that nests fields which are inlined in JSON. The line has
/// the field's number, followed by the numbers and names of the nested fields.
fn nested_line(
    member: &Row,
    fields: &[&Row],
    schema: &[Row],
    proto_only: &[Row],
) -> Option<String> {
    let (package, _) = member["type"].rsplit_once('.')?;
    let message = format!("{package}.{}", member["proto_type"]);
    // The nested message itself nests another one.
    if schema.iter().any(|row| row["type"] == message)
        && proto_only.iter().any(|row| row["type"] == message)
        && !fields.is_empty()
        && member["proto_field"].eq_ignore_ascii_case(&member["proto_type"])
    {
        return Some(format!(
            "\t=\t{}\t{}",
            member["proto_number"],
            short(&message)
        ));
    }
    let known: BTreeSet<&str> = fields.iter().map(|row| row["field"].as_str()).collect();
    let in_schema = schema.iter();
    let in_proto = proto_only.iter();
    let members: BTreeMap<u32, &str> = in_schema
        .map(|row| (row, "field"))
        .chain(in_proto.map(|row| (row, "proto_field")))
        .filter(|(row, name)| row["type"] == message && known.contains(row[*name].as_str()))
        .filter_map(|(row, name)| Some((row["proto_number"].parse().ok()?, row[name].as_str())))
        .collect();
    if members.is_empty() {
        return None;
    }
    let members: Vec<String> = members
        .iter()
        .map(|(number, name)| format!("{number}={name}"))
        .collect();
    Some(format!(
        "\t+\t{}\t{}",
        member["proto_number"],
        members.join(",")
    ))
}

fn registry_table(resources: &[Row]) -> Result<String, AnyError> {
    let mut out = String::from(
        "# Made by the example generate-schema of this crate; its format is described in table.rs. Do not edit.\n",
    );
    for row in resources {
        let group = row["group"].as_str();
        let plural = row["plural"].as_str();
        // Events are stored once, as core/v1. The group events.k8s.io is another view of them.
        let stored_group = if plural == "events" { "" } else { group };
        let put_creates = if CREATE_ON_UPDATE.contains(&plural) {
            "1"
        } else {
            ""
        };
        let cells = [
            group,
            &row["version"],
            plural,
            &row["singular"],
            &row["kind"],
            &row["scope"],
            &row["short_names"],
            &row["categories"],
            &row["verbs"],
            &row["subresources"],
            &row["storage_version_hash"],
            put_creates,
            stored_group,
        ];
        writeln!(out, "{}", cells.join("\t").trim_end())?;
    }
    Ok(out)
}

/// Generates the constants for every resource, in its preferred version.
fn constants(resources: &[Row]) -> Result<String, AnyError> {
    let mut lines = BTreeMap::new();
    for row in resources {
        let [group, version, plural, kind] =
            ["group", "version", "plural", "kind"].map(|column| &row[column]);
        let mut many = constant_name(plural, kind);
        let mut one = constant_name(kind, kind);
        // The plural and the kind can be the same word, as for `Endpoints`.
        if many == one {
            one.push_str("_KIND");
        }
        write!(many, ", {one}")?;
        // Rows are sorted by descending version, so the first one is the preferred version.
        lines
            .entry(many)
            .or_insert_with(|| format!("{group:?} {version:?} {plural:?} {kind:?}"));
    }
    let mut out = String::from(
        "//! Made by the example generate-schema of this crate. Do not edit.\n\nresources! {\n",
    );
    for (names, values) in lines {
        writeln!(out, "    {names}: {values};")?;
    }
    Ok(out + "}\n")
}

/// Converts `word` to upper case and splits it at the kind's word boundaries. For the kind
/// `CSINode`, `csinodes` becomes `CSI_NODES`.
fn constant_name(word: &str, kind: &str) -> String {
    let is = |at: usize, case: fn(&u8) -> bool| kind.as_bytes().get(at).is_some_and(case);
    let mut name = String::new();
    for (at, letter) in word.char_indices() {
        if at > 0
            && is(at, u8::is_ascii_uppercase)
            && (is(at - 1, u8::is_ascii_lowercase) || is(at + 1, u8::is_ascii_lowercase))
        {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}
