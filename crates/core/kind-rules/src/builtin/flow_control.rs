//! FlowSchemas and PriorityLevelConfigurations. They are only stored: the server does not use them
//! to queue requests.

use coracle_api::json::{condition, items, text};
use coracle_base::Now;
use serde_json::{Value, json};

use crate::rules::Check::{
    Code, Fields, Format, Maximum, Minimum, Required, RequiredBecause, UniqueField,
};
use crate::rules::{Cell, Generation, Rules, default, default_zero, field, one_of};
use crate::table::{AGE, NAME, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_label, dns_subdomain};

const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

fn base() -> Rules {
    Rules {
        generation: Generation::SPEC,
        initial_status: Some(json!({})),
        status_fields: vec![
            field("status.conditions", [UniqueField("type")]),
            field(
                "status.conditions[].type",
                [RequiredBecause("must not be empty")],
            ),
        ],
        ..Rules::plain()
    }
}

pub(super) fn flow_schema() -> Rules {
    let subject = vec![
        field("kind", [one_of(&["Group", "ServiceAccount", "User"])]),
        field(
            "serviceAccount.name",
            [
                Required,
                Format(|name| {
                    if name == "*" {
                        Vec::new()
                    } else {
                        dns_subdomain(name)
                    }
                }),
            ],
        ),
        field(
            "serviceAccount.namespace",
            [
                RequiredBecause("must specify namespace for service account"),
                Format(dns_label),
            ],
        ),
        field("user.name", [Required]),
        field("group.name", [Required]),
    ];
    let verbs = field(
        "verbs",
        [
            RequiredBecause("verbs must contain at least one value"),
            Code(check_verbs),
        ],
    );
    let resource_rule = vec![
        verbs.clone(),
        field(
            "apiGroups",
            [RequiredBecause(
                "resource rules must supply at least one api group",
            )],
        ),
        field(
            "resources",
            [RequiredBecause(
                "resource rules must supply at least one resource",
            )],
        ),
        field("namespaces[]", [Format(namespace)]),
    ];
    let path_rule = vec![
        verbs,
        field(
            "nonResourceURLs",
            [RequiredBecause(
                "nonResourceURLs must contain at least one value",
            )],
        ),
        field("nonResourceURLs[]", [Format(url)]),
    ];
    let rule = vec![
        field(
            "subjects",
            [RequiredBecause("subjects must contain at least one value")],
        ),
        field("subjects[]", [Fields(subject), Code(check_subject)]),
        field(
            "resourceRules[]",
            [
                Fields(resource_rule),
                Code(check_wildcards),
                Code(check_scope),
            ],
        ),
        field(
            "nonResourceRules[]",
            [Fields(path_rule), Code(check_wildcards)],
        ),
    ];
    Rules {
        defaults: vec![default_zero("spec.matchingPrecedence", 1000)],
        fields: vec![
            field(
                "spec.matchingPrecedence",
                [
                    Minimum(1, "must be a positive value"),
                    Maximum(10_000, "must not be greater than 10000"),
                ],
            ),
            field("", [Code(check_schema)]),
            field(
                "spec.priorityLevelConfiguration.name",
                [
                    RequiredBecause("must reference a priority level"),
                    Format(dns_subdomain),
                ],
            ),
            field("spec.rules[]", [Fields(rule), Code(check_rule)]),
        ],
        columns: vec![
            NAME,
            text_column(
                "PriorityLevel",
                "The level of matching requests.",
                Cell::Field("spec.priorityLevelConfiguration.name"),
            ),
            text_column(
                "MatchingPrecedence",
                "The lowest number wins.",
                Cell::Field("spec.matchingPrecedence"),
            ),
            text_column(
                "DistinguisherMethod",
                "How requests are divided into flows.",
                Cell::FieldOr("spec.distinguisherMethod.type", "<none>"),
            ),
            AGE,
            text_column(
                "MissingPL",
                "Whether the priority level does not exist.",
                Cell::Computed(dangling),
            ),
        ],
        ..base()
    }
}

fn dangling(schema: &Value, _now: Now) -> Value {
    condition(schema, "Dangling")["status"]
        .as_str()
        .unwrap_or("?")
        .into()
}

fn check_schema(schema: &Value, path: &FieldPath, causes: &mut Causes) {
    if schema["spec"]["matchingPrecedence"] == 1 && schema["metadata"]["name"] != "exempt" {
        causes.invalid(
            &path.child("spec.matchingPrecedence"),
            1,
            "only the schema named 'exempt' may have matchingPrecedence 1",
        );
    }
    let method = &schema["spec"]["distinguisherMethod"];
    let supported = ["ByNamespace", "ByUser"];
    if !method.is_null() && !supported.contains(&text(method, "type")) {
        causes.not_supported(
            &path.child("spec.distinguisherMethod.type"),
            json!({"Type": method["type"]}),
            &supported,
        );
    }
}

fn check_rule(rule: &Value, path: &FieldPath, causes: &mut Causes) {
    if items(rule, "resourceRules").is_empty() && items(rule, "nonResourceRules").is_empty() {
        causes.required(
            path,
            "at least one of resourceRules and nonResourceRules has to be non-empty",
        );
    }
}

fn check_subject(subject: &Value, path: &FieldPath, causes: &mut Causes) {
    let kinds = [
        ("ServiceAccount", "serviceAccount"),
        ("User", "user"),
        ("Group", "group"),
    ];
    let Some((kind, own)) = kinds.into_iter().find(|(kind, _)| subject["kind"] == *kind) else {
        return;
    };
    if subject[own].is_null() {
        causes.required(
            &path.child(own),
            &format!("{own} is required when subject kind is '{kind}'"),
        );
    }
    for (kind, name) in kinds
        .into_iter()
        .filter(|(_, name)| *name != own && !subject[*name].is_null())
    {
        causes.forbidden(
            &path.child(name),
            &format!("{name} is forbidden when subject kind is not '{kind}'"),
        );
    }
}

fn check_verbs(verbs: &Value, path: &FieldPath, causes: &mut Causes) {
    if coracle_api::json::list(verbs)
        .iter()
        .filter_map(Value::as_str)
        .any(|verb| verb != "*" && !VERBS.contains(&verb))
    {
        causes.not_supported(path, verbs.clone(), &VERBS);
    }
}

fn check_wildcards(rule: &Value, path: &FieldPath, causes: &mut Causes) {
    for (name, words) in [
        ("verbs", "verbs"),
        ("apiGroups", "api groups"),
        ("resources", "resources"),
        ("namespaces", "namespaces"),
        ("nonResourceURLs", "non-resource URLs"),
    ] {
        let list = items(rule, name);
        if list.len() > 1 && list.iter().any(|item| item == "*") {
            causes.invalid(
                &path.child(name),
                list,
                format!("if '*' is present, must not specify other {words}"),
            );
        }
    }
}

fn check_scope(rule: &Value, path: &FieldPath, causes: &mut Causes) {
    if items(rule, "namespaces").is_empty() && rule["clusterScope"] != true {
        causes.required(
            &path.child("namespaces"),
            "resource rules that are not cluster scoped must supply at least one namespace",
        );
    }
}

fn namespace(name: &str) -> Vec<String> {
    let errors = if name == "*" {
        Vec::new()
    } else {
        dns_label(name)
    };
    errors
        .iter()
        .map(|detail| format!("each member of this list must be '*' or a DNS-1123 label; {detail}"))
        .collect()
}

fn url(path: &str) -> Vec<String> {
    let detail = match path {
        "" => "must not be empty",
        "*" => return Vec::new(),
        _ if !path.starts_with('/') => "must start with slash",
        _ if path.contains(' ') => "must not contain white-space",
        _ if path.contains("//") => "must not contain double slash",
        _ if path.strip_suffix("/*").unwrap_or(path).contains('*') => {
            "wildcard can only do suffix matching"
        }
        _ => return Vec::new(),
    };
    vec![detail.to_owned()]
}

pub(super) fn priority_level() -> Rules {
    const PERCENT: &str = "must be between 0 and 100, inclusive";
    const SHARES: &str = "spec.limited.nominalConcurrencyShares";
    const QUEUES: &str = "spec.limited.limitResponse.queuing.queues";
    const HAND: &str = "spec.limited.limitResponse.queuing.handSize";
    const LENGTH: &str = "spec.limited.limitResponse.queuing.queueLengthLimit";
    let shares = vec![
        field(
            "nominalConcurrencyShares",
            [Minimum(0, "must be a non-negative integer")],
        ),
        field(
            "lendablePercent",
            [Minimum(0, PERCENT), Maximum(100, PERCENT)],
        ),
    ];
    Rules {
        defaults: vec![
            default(SHARES, 30),
            default("spec.limited.lendablePercent", 0),
            default("spec.exempt.nominalConcurrencyShares", 0),
            default("spec.exempt.lendablePercent", 0),
            default_zero(QUEUES, 64),
            default_zero(HAND, 8),
            default_zero(LENGTH, 50),
        ],
        fields: vec![
            field("", [Code(check_level)]),
            field("spec.type", [one_of(&["Exempt", "Limited"])]),
            field("spec.exempt", [Fields(shares.clone())]),
            field("spec.limited", [Fields(shares)]),
            field(
                "spec.limited.borrowingLimitPercent",
                [Minimum(0, "if specified, must be a non-negative integer")],
            ),
            field(
                "spec.limited.limitResponse.type",
                [one_of(&["Queue", "Reject"])],
            ),
            field(LENGTH, [Minimum(1, "must be positive")]),
            field(
                QUEUES,
                [
                    Minimum(1, "must be positive"),
                    Maximum(10_000_000, "must not be greater than 10000000"),
                ],
            ),
            field(HAND, [Minimum(1, "must be positive")]),
            field("spec.limited.limitResponse", [Code(check_response)]),
        ],
        columns: vec![
            NAME,
            text_column(
                "Type",
                "Whether the level is limited.",
                Cell::Field("spec.type"),
            ),
            text_column(
                "NominalConcurrencyShares",
                "Its share of the server.",
                Cell::FieldOr(SHARES, "<none>"),
            ),
            text_column(
                "Queues",
                "The number of queues.",
                Cell::FieldOr(QUEUES, "<none>"),
            ),
            text_column(
                "HandSize",
                "The number of queues of one flow.",
                Cell::FieldOr(HAND, "<none>"),
            ),
            text_column(
                "QueueLengthLimit",
                "The maximum number of requests in a queue.",
                Cell::FieldOr(LENGTH, "<none>"),
            ),
            AGE,
        ],
        ..base()
    }
}

fn check_level(level: &Value, path: &FieldPath, causes: &mut Causes) {
    let spec = &level["spec"];
    let path = path.child("spec");
    let kind = text(spec, "type");
    if (level["metadata"]["name"] == "exempt") != (kind == "Exempt") {
        causes.invalid(
            &path.child("type"),
            kind,
            "must be 'Exempt' if and only if `name` is 'exempt'",
        );
    }
    if kind == "Limited" && !spec["exempt"].is_null() {
        causes.forbidden(&path.child("exempt"), "must be nil if the type is Limited");
    }
    match (kind, spec["limited"].is_null()) {
        ("Exempt", false) => causes.forbidden(
            &path.child("limited"),
            "must be nil if the type is not Limited",
        ),
        ("Limited", true) => causes.required(
            &path.child("limited"),
            "must not be empty when type is Limited",
        ),
        _ => {}
    }
}

fn check_response(response: &Value, path: &FieldPath, causes: &mut Causes) {
    const HASH_BITS_MAX: f64 = 60.0;
    let queuing = &response["queuing"];
    let at = path.child("queuing");
    let [hand, queues] = ["handSize", "queues"].map(|name| queuing[name].as_i64().unwrap_or(0));
    match (text(response, "type"), queuing.is_null()) {
        ("Reject", false) => causes.forbidden(
            &at,
            "must be nil if limited.limitResponse.type is not Limited",
        ),
        ("Queue", true) => causes.required(
            &at,
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        _ if hand > queues => {
            causes.invalid(
                &at.child("handSize"),
                hand,
                format!("should not be greater than queues ({queues})"),
            );
        }
        // Kubernetes' shuffle sharding picks all of a flow's queues from one hash, which must have
        // enough bits.
        _ if (queues as f64).log2() * hand as f64 > HASH_BITS_MAX => {
            let detail = format!(
                "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than 60"
            );
            causes.invalid(&at.child("handSize"), hand, detail);
        }
        _ => {}
    }
}
