//! Events.

use coracle_api::Attributes;
use coracle_api::json::text;
use coracle_base::Now;
use serde_json::{Value, json};

use crate::rules::{Column, Row, Rules, default, selectable};
use crate::strategy::Strategy;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::meta::Finalizers;
use crate::validation::name::{NameRule, dns_subdomain, qualified_name};
use crate::{descriptions, table};

/// The strategy for each of the two Event APIs. Both store Events in the core group's format.
#[derive(Debug)]
pub(crate) enum EventStrategy {
    /// The core group, which validates little for the sake of old clients.
    Core,
    /// `events.k8s.io`, which validates strictly.
    Events,
}

const COLUMNS: &[Column] = &[
    table::column("Last Seen", "string", descriptions::EVENT_LAST),
    table::column("Type", "string", descriptions::EVENT_TYPE),
    table::column("Reason", "string", descriptions::EVENT_REASON),
    table::column("Object", "string", descriptions::EVENT_OBJECT),
    table::wide("Subobject", descriptions::EVENT_FIELD_PATH),
    table::wide("Source", descriptions::EVENT_SOURCE),
    table::column("Message", "string", descriptions::EVENT_MESSAGE),
    table::wide("First Seen", descriptions::EVENT_FIRST),
    table::wide("Count", descriptions::EVENT_COUNT),
    table::NAME.wide(),
];

const SELECTABLE: &[&str] = &[
    "involvedObject.apiVersion",
    "involvedObject.fieldPath",
    "involvedObject.kind",
    "involvedObject.name",
    "involvedObject.namespace",
    "involvedObject.resourceVersion",
    "involvedObject.uid",
    "reason",
    "reportingComponent",
    "source",
    "type",
];

pub(super) fn rules(kind: EventStrategy) -> Rules {
    Rules {
        name_rule: if matches!(kind, EventStrategy::Core) {
            NameRule::PathSegment
        } else {
            NameRule::Subdomain
        },
        finalizers: if matches!(kind, EventStrategy::Core) {
            Finalizers::Any
        } else {
            Finalizers::Qualified
        },
        defaults: vec![
            default("involvedObject", json!({})),
            default("source", json!({})),
            default("reportingComponent", ""),
            default("reportingInstance", ""),
            // Kubernetes serializes an unset time as null.
            default("eventTime", Value::Null),
            default("firstTimestamp", Value::Null),
            default("lastTimestamp", Value::Null),
        ],
        selectable: SELECTABLE.iter().copied().map(selectable).collect(),
        columns: COLUMNS.to_vec(),
        ..Rules::with(kind)
    }
}

impl Strategy for EventStrategy {
    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        let namespace = text(&object["metadata"], "namespace");
        let involved = text(&object["involvedObject"], "namespace");
        let path = FieldPath::new("involvedObject").child("namespace");
        let timed = !object["eventTime"].is_null();
        // An Event with an `eventTime` follows the newer, looser rule. An Event about a
        // cluster-scoped object belongs in a system namespace.
        let fits = if !involved.is_empty() {
            timed || namespace == involved
        } else if timed {
            matches!(namespace, "default" | "kube-system")
        } else {
            matches!(namespace, "" | "default")
        };
        if !fits {
            causes.invalid(&path, involved, "does not match event.namespace");
        }
        if timed {
            check_new_style(object, causes);
        }
        causes.invalid_each(
            &FieldPath::new("namespace"),
            namespace,
            dns_subdomain(namespace),
        );
        if matches!(self, Self::Events) {
            match old {
                None => check_created(object, causes),
                Some(old) => check_changed(object, old, causes),
            }
        }
    }

    fn attributes(&self, object: &Value) -> Attributes {
        let source = table::or(
            text(&object["source"], "component"),
            text(object, "reportingComponent"),
        );
        Attributes::from([("source".into(), source.into())])
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let since = |field: &str| table::since(&object[field], now);
        let first = if object["firstTimestamp"].is_null() {
            since("eventTime")
        } else {
            since("firstTimestamp")
        };
        let mut last = if object["lastTimestamp"].is_null() {
            first.clone()
        } else {
            since("lastTimestamp")
        };
        let mut count = object["count"]
            .as_i64()
            .filter(|count| *count != 0)
            .unwrap_or(1);
        let series = &object["series"];
        if !series.is_null() {
            last = table::since(&series["lastObservedTime"], now);
            count = series["count"].as_i64().unwrap_or(0);
        }
        let involved = &object["involvedObject"];
        let kind = text(involved, "kind").to_lowercase();
        let target = match text(involved, "name") {
            "" => kind,
            name => format!("{kind}/{name}"),
        };
        let source = &object["source"];
        let component = table::or(
            text(source, "component"),
            text(object, "reportingComponent"),
        );
        let host = table::or(text(source, "host"), text(object, "reportingInstance"));
        let source = if host.is_empty() {
            component.to_owned()
        } else {
            format!("{component}, {host}")
        };
        table::row([
            last.into(),
            text(object, "type").into(),
            text(object, "reason").into(),
            target.into(),
            text(involved, "fieldPath").into(),
            source.into(),
            text(object, "message").trim().into(),
            first.into(),
            count.into(),
            table::name(object),
        ])
    }
}

/// Events with an `eventTime` must name their reporter and action.
fn check_new_style(object: &Value, causes: &mut Causes) {
    let reporter = text(object, "reportingComponent");
    let path = FieldPath::new("reportingController");
    if reporter.is_empty() {
        causes.required(&path, "");
    }
    causes.invalid_each(&path, reporter, qualified_name(reporter));
    for (field, limit, needed) in [
        ("reportingInstance", 128, true),
        ("action", 128, true),
        ("reason", 128, true),
        ("message", 1024, false),
    ] {
        let value = text(object, field);
        let path = FieldPath::new(field);
        if needed && value.is_empty() {
            causes.required(&path, "");
        }
        if value.len() > limit {
            causes.invalid(&path, "", format!("can have at most {limit} characters"));
        }
    }
}

/// Checks a new `events.k8s.io` Event, which must leave the deprecated fields unset.
fn check_created(object: &Value, causes: &mut Causes) {
    const OLD: &str = "needs to be unset";
    check_series(object, causes);
    if object["eventTime"].is_null() {
        causes.required(&FieldPath::new("eventTime"), "");
    }
    let kind = text(object, "type");
    if !matches!(kind, "Normal" | "Warning") {
        causes.invalid(
            &FieldPath::new("type"),
            "",
            format!("has invalid value: {kind}"),
        );
    }
    for field in ["firstTimestamp", "lastTimestamp"]
        .into_iter()
        .filter(|field| !object[*field].is_null())
    {
        causes.invalid(&FieldPath::new(field), "", OLD);
    }
    if object["count"].as_i64().unwrap_or(0) != 0 {
        causes.invalid(&FieldPath::new("count"), "", OLD);
    }
    if !same(&object["source"], &Value::Null) {
        causes.invalid(&FieldPath::new("source"), "", OLD);
    }
}

/// Only the series of an `events.k8s.io` Event may change.
fn check_changed(object: &Value, old: &Value, causes: &mut Causes) {
    const REFERENCE: &str = "core.v1.ObjectReference";
    if !same(&object["series"], &old["series"]) {
        check_series(object, causes);
    }
    causes.immutable_as(
        &FieldPath::new("involvedObject"),
        REFERENCE,
        &object["involvedObject"],
        &old["involvedObject"],
    );
    for field in ["reason", "message"] {
        causes.immutable(&FieldPath::new(field), &object[field], &old[field]);
    }
    causes.immutable_as(
        &FieldPath::new("source"),
        "core.v1.EventSource",
        &object["source"],
        &old["source"],
    );
    for field in [
        "firstTimestamp",
        "lastTimestamp",
        "count",
        "type",
        "eventTime",
        "action",
    ] {
        causes.immutable(&FieldPath::new(field), &object[field], &old[field]);
    }
    causes.immutable_as(
        &FieldPath::new("related"),
        REFERENCE,
        &object["related"],
        &old["related"],
    );
    for (field, shown) in [
        ("reportingComponent", "reportingController"),
        ("reportingInstance", "reportingInstance"),
    ] {
        causes.immutable(&FieldPath::new(shown), &object[field], &old[field]);
    }
}

fn check_series(object: &Value, causes: &mut Causes) {
    let series = &object["series"];
    if series.is_null() {
        return;
    }
    if series["count"].as_i64().unwrap_or(0) < 2 {
        causes.invalid(&FieldPath::new("series.count"), "", "should be at least 2");
    }
    if series["lastObservedTime"].is_null() {
        causes.required(&FieldPath::new("series.lastObservedTime"), "");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn an_event_is_about_an_object_of_its_namespace() {
        let event = |namespace: &str| json!({"metadata": {"namespace": "a"}, "involvedObject": {"namespace": namespace}});
        assert_eq!(
            texts(rules(EventStrategy::Core).validate(&event("b"), None, "")),
            ["involvedObject.namespace: Invalid value: \"b\": does not match event.namespace"]
        );
        assert!(
            rules(EventStrategy::Core)
                .validate(&event("a"), None, "")
                .is_empty()
        );
    }

    #[test]
    fn an_event_with_an_event_time_requires_the_reporting_fields() {
        let event = json!({"metadata": {"namespace": "default"}, "eventTime": "2026-11-22T10:31:34.000000Z"});
        let wrong = texts(rules(EventStrategy::Core).validate(&event, None, ""));
        assert_eq!(wrong[0], "reportingController: Required value");
        assert!(wrong.contains(&"action: Required value".to_owned()));
    }

    #[test]
    fn the_row_shows_the_time_reason_and_object() {
        let event = json!({"metadata": {"name": "e"}, "type": "Normal", "reason": "Created", "message": " done \n",
            "involvedObject": {"kind": "Pod", "name": "p", "fieldPath": "spec.containers{a}"},
            "source": {"component": "kubelet", "host": "n"}, "count": 2,
            "firstTimestamp": "2026-11-22T10:30:34Z", "lastTimestamp": "2026-11-22T10:31:24Z"});
        assert_eq!(
            cells(&rules(EventStrategy::Core), &event),
            json!([
                "10s",
                "Normal",
                "Created",
                "pod/p",
                "spec.containers{a}",
                "kubelet, n",
                "done",
                "60s",
                2,
                "e"
            ])
        );
        let series = json!({"series": {"count": 5, "lastObservedTime": "2026-11-22T10:31:33.000000Z"},
            "eventTime": "2026-11-22T10:31:04.000000Z", "reportingComponent": "c"});
        let row = cells(&rules(EventStrategy::Core), &series);
        assert_eq!(
            (&row[0], &row[5], &row[7], &row[8]),
            (&json!("1s"), &json!("c"), &json!("30s"), &json!(5))
        );
    }

    #[test]
    fn fields_of_the_object_can_be_selected() {
        let attributes = rules(EventStrategy::Core)
            .attributes(&json!({"involvedObject": {"kind": "Pod"}, "source": {"component": "c"}}));
        assert_eq!(
            (&*attributes["involvedObject.kind"], &*attributes["source"]),
            ("Pod", "c")
        );
        assert_eq!(
            attributes.len(),
            rules(EventStrategy::Core).selectable.len()
        );
    }
}
