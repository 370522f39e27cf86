//! IPAddresses and ServiceCIDRs. They are only stored: the allocation of Service addresses reads
//! neither.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use coracle_base::Now;
use serde_json::{Value, json};

use crate::rules::Check::{Change, Code, Fields, Format, ImmutableAs, OnCreate, Required};
use crate::rules::{Cell, Rules, field};
use crate::table;
use crate::table::{AGE, NAME, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::ip::{Range, canonical_ip, check_range};
use crate::validation::name::{NameRule, dns_subdomain, path_segment_name};

pub(super) fn ip_address() -> Rules {
    let parent = vec![
        field("group", [Format(dns_subdomain)]),
        field("resource", [Required, Format(path_segment_name)]),
        field("name", [Required, Format(path_segment_name)]),
        field("namespace", [Format(path_segment_name)]),
    ];
    Rules {
        name_rule: NameRule::PathSegment,
        fields: vec![
            field("metadata.name", [Format(canonical_ip)]),
            field(
                "spec.parentRef",
                [
                    Required,
                    Fields(parent),
                    ImmutableAs("networking.v1.ParentReference"),
                ],
            ),
        ],
        columns: vec![
            NAME,
            text_column(
                "ParentRef",
                "The object that has the address.",
                Cell::Computed(parent_cell),
            ),
        ],
        ..Rules::plain()
    }
}

fn parent_cell(address: &Value, _now: Now) -> Value {
    let parent = &address["spec"]["parentRef"];
    let parts = [
        ("", "resource"),
        (".", "group"),
        ("/", "namespace"),
        ("/", "name"),
    ]
    .map(|(mark, name)| [mark, text(parent, name)]);
    parts
        .into_iter()
        .filter(|[_, part]| !part.is_empty())
        .flatten()
        .collect::<String>()
        .into()
}

pub(super) fn service_cidr() -> Rules {
    let ranges = Cell::Computed(|object, _| table::joined(&object["spec"], "cidrs", "").into());
    Rules {
        initial_status: Some(json!({})),
        fields: vec![field(
            "spec",
            [
                OnCreate(vec![field("", [Code(check_ranges)])]),
                Change(check_change),
            ],
        )],
        columns: vec![
            NAME,
            text_column("CIDRs", "The ranges of addresses for Services.", ranges),
            AGE,
        ],
        ..Rules::plain()
    }
}

fn check_ranges(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let ranges = items(spec, "cidrs");
    let at = path.child("cidrs");
    if ranges.is_empty() {
        return causes.required(&at, "at least one CIDR required");
    }
    if ranges.len() > 2 {
        return causes.invalid(
            &at,
            shown("networking.v1.ServiceCIDRSpec", spec),
            "may only hold up to 2 values",
        );
    }
    let mut families = BTreeSet::new();
    for (index, range) in ranges.iter().filter_map(Value::as_str).enumerate() {
        check_range(range, &at.index(index), causes);
        if Range::parse(range).is_some_and(|range| !families.insert(range.address.is_ipv4())) {
            let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
            causes.invalid(&at, ranges, detail);
        }
    }
}

/// An update may only add a range of the other family.
fn check_change(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let ranges = items(spec, "cidrs");
    let before = items(old, "cidrs");
    let at = path.child("cidrs");
    if ranges.len() < before.len() {
        return causes.immutable(&at, &spec["cidrs"], &old["cidrs"]);
    }
    for (index, (range, before)) in ranges.iter().zip(before).enumerate() {
        causes.immutable(&at.index(index), range, before);
    }
    if ranges.len() > before.len() {
        check_ranges(spec, path, causes);
    }
}
