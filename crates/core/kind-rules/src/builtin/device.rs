//! The kinds of `resource.k8s.io`. This module has DeviceClasses and the checks that claims and
//! slices share.
//!
//! The scheduler does not allocate devices, so the server compiles selectors but never evaluates
//! them.

pub(super) mod claim;
pub(super) mod slice;

use std::sync::LazyLock;

use coracle_cel::{Env, Type};
use serde_json::Value;

use crate::rules::Check::{Code, Fields, Format, MaxBytes, MaxItems, Required};
use crate::rules::{FieldRule, Generation, Rules, field};
use crate::table::{AGE, NAME};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_subdomain, driver_name, qualified_name};
use crate::validation::resources::is_native;

/// The maximum length of most lists in this API group.
const ITEMS_MAX: usize = 32;
/// The maximum size of an expression or of a driver's parameters, in bytes.
const TEXT_MAX: usize = 10 << 10;

pub(super) fn class() -> Rules {
    Rules {
        generation: Generation::SPEC,
        returns_deleted: true,
        fields: vec![
            field("spec", [Fields(selectors())]),
            field("spec.config", [MaxItems(ITEMS_MAX)]),
            field("spec.config[]", [Fields(configuration())]),
            field("spec.extendedResourceName", [Format(extended_resource)]),
        ],
        columns: vec![NAME, AGE],
        ..Rules::plain()
    }
}

fn extended_resource(name: &str) -> Vec<String> {
    if is_native(name) {
        vec!["must be a valid extended resource name".into()]
    } else {
        qualified_name(name)
    }
}

fn driver() -> FieldRule {
    field("driver", [Required, MaxBytes(63), Format(driver_name)])
}

fn selectors() -> Vec<FieldRule> {
    vec![
        field("selectors", [MaxItems(ITEMS_MAX)]),
        field("selectors[].cel", [Required]),
        field("selectors[].cel.expression", [Code(check_expression)]),
    ]
}

fn check_expression(expression: &Value, path: &FieldPath, causes: &mut Causes) {
    static ENV: LazyLock<Env> = LazyLock::new(|| {
        let by_domain = |of| Type::map(Type::STRING, Type::map(Type::STRING, of));
        let fields = vec![
            ("driver", Type::STRING),
            ("allowMultipleAllocations", Type::BOOL),
            ("attributes", by_domain(Type::DYN)),
            ("capacity", by_domain(Type::QUANTITY)),
        ];
        let device = Type::object("kubernetes.DRADevice", fields);
        Env::new()
            .with_bind()
            .deferring_costly_patterns()
            .variable("device", device)
    });
    let source = expression.as_str().unwrap_or_default();
    if source.len() > TEXT_MAX {
        return causes.too_long(path, TEXT_MAX);
    }
    match ENV
        .compile(source)
        .as_ref()
        .map(coracle_cel::Program::result_type)
    {
        // Attributes are dynamically typed, so a valid selector may have the type `dyn`.
        Ok(result) if result.is_bool() || *result == Type::DYN => {}
        Ok(result) => causes.invalid(
            path,
            source,
            format!("must evaluate to bool or the unknown type, not {result}"),
        ),
        Err(error) => causes.invalid(path, source, error.to_string()),
    }
}

fn configuration() -> Vec<FieldRule> {
    vec![field(
        "opaque",
        [
            Required,
            Fields(vec![
                driver(),
                field("parameters", [Required, Code(check_opaque)]),
            ]),
        ],
    )]
}

fn check_opaque(data: &Value, path: &FieldPath, causes: &mut Causes) {
    if data.to_string().len() > TEXT_MAX {
        causes.too_long(path, TEXT_MAX);
    } else if !data.is_object() {
        causes.invalid(path, "<value omitted>", "must be a valid JSON object");
    }
}

/// Validates a pool name, which consists of DNS subdomains separated by slashes.
fn pool_name(name: &str) -> Vec<String> {
    name.split('/')
        .map(dns_subdomain)
        .find(|errors| !errors.is_empty())
        .unwrap_or_default()
}

/// Validates the name of an attribute or capacity: a C identifier with an optional domain prefix.
fn attribute_name(name: &str) -> Vec<String> {
    let (mut errors, identifier) = name
        .split_once('/')
        .map_or((Vec::new(), name), |(domain, rest)| {
            (driver_name(domain), rest)
        });
    let has_valid_start = identifier.starts_with(|first: char| !first.is_ascii_digit());
    if identifier.len() > 32 {
        errors.push("the identifier must be no more than 32 bytes".into());
    }
    if !has_valid_start
        || !identifier
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    {
        errors.push(
            "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric \
             characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is \
             '[A-Za-z_][A-Za-z0-9_]*')"
                .into(),
        );
    }
    errors
}

fn check_attribute_names(map: &Value, path: &FieldPath, causes: &mut Causes) {
    for (name, _) in map.as_object().into_iter().flatten() {
        causes.invalid_each(&path.key(name), name.as_str(), attribute_name(name));
    }
}
