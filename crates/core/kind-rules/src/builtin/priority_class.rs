//! PriorityClasses.

use std::sync::Arc;

use coracle_api::json::text;
use coracle_api::{Status, resources};
use coracle_store::View;
use serde_json::{Value, json};

use crate::rules::Check::{Code, Frozen, Immutable, OnCreate, Required};
use crate::rules::{Cell, Column, Generation, Rules, default, field, one_of};
use crate::strategy::{Strategy, StrategyContext};
use crate::validation::field::{Causes, FieldPath};
use crate::{descriptions, table};

#[derive(Debug)]
struct PriorityClassStrategy;

/// The highest priority of a user-defined class.
const USER_MAX: i64 = 1_000_000_000;
/// The system classes, which are available even without a PriorityClass object.
const BUILT_IN: [(&str, i64); 2] = [
    ("system-node-critical", 2 * USER_MAX + 1000),
    ("system-cluster-critical", 2 * USER_MAX),
];

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Value", "integer", descriptions::PRIORITY_VALUE).showing(Cell::Field("value")),
    table::column(
        "Global-Default",
        "boolean",
        descriptions::PRIORITY_GLOBAL_DEFAULT,
    )
    .showing(Cell::Field("globalDefault")),
    table::AGE,
    table::column(
        "PreemptionPolicy",
        "string",
        descriptions::PRIORITY_PREEMPTION,
    )
    .showing(Cell::Field("preemptionPolicy")),
];

fn check_value(class: &Value, path: &FieldPath, causes: &mut Causes) {
    let name = text(&class["metadata"], "name");
    let value = class["value"].as_i64().unwrap_or(0);
    if name.starts_with("system-") {
        check_system_class(class, name, value, causes);
    } else if value > USER_MAX {
        causes.forbidden(
            &path.child("value"),
            &format!("maximum allowed value of a user defined priority is {USER_MAX}"),
        );
    }
}

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::SPEC,
        defaults: vec![
            default("preemptionPolicy", "PreemptLowerPriority"),
            default("value", 0),
        ],
        fields: vec![
            field("value", [Frozen("may not be changed in an update.")]),
            field("preemptionPolicy", [Immutable]),
            field(
                "",
                [OnCreate(vec![
                    field("", [Code(check_value)]),
                    field(
                        "preemptionPolicy",
                        [Required, one_of(&["PreemptLowerPriority", "Never"])],
                    ),
                ])],
            ),
        ],
        columns: COLUMNS.to_vec(),
        ..Rules::with(PriorityClassStrategy)
    }
}

impl Strategy for PriorityClassStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        check_single_default(context, object)
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        check_single_default(context, object)
    }
}

/// Returns the class for pods that specify none. If several are marked as the default, the lowest
/// priority wins.
pub(super) fn default_class(view: &View) -> Option<Arc<Value>> {
    let classes = view
        .list(&resources::PRIORITY_CLASSES, None)
        .filter_map(|class| view.decode::<Value>(class));
    let defaults = classes.filter(|class| class["globalDefault"] == true);
    defaults.min_by_key(|class| class["value"].as_i64().unwrap_or(0))
}

/// Returns the system class with this name, if there is one.
pub(super) fn built_in(name: &str) -> Option<Value> {
    let (name, value) = BUILT_IN.into_iter().find(|(class, _)| *class == name)?;
    Some(
        json!({"metadata": {"name": name}, "value": value, "preemptionPolicy": "PreemptLowerPriority"}),
    )
}

fn check_single_default(context: &StrategyContext<'_>, object: &Value) -> Result<(), Status> {
    let name = text(&object["metadata"], "name");
    if object["globalDefault"] != true {
        return Ok(());
    }
    match default_class(context.view) {
        Some(class) if text(&class["metadata"], "name") != name => {
            let other = text(&class["metadata"], "name");
            let detail = format!(
                "PriorityClass {other} is already marked as default. Only one default can exist"
            );
            Err(Status::forbidden(
                &resources::PRIORITY_CLASSES,
                name,
                detail,
            ))
        }
        _ => Ok(()),
    }
}

fn check_system_class(object: &Value, name: &str, value: i64, causes: &mut Causes) {
    let detail = match BUILT_IN.into_iter().find(|(class, _)| *class == name) {
        None => format!("{name} is not a known system priority class"),
        Some((_, known)) if known != value => {
            format!("value of {name} PriorityClass must be {known}")
        }
        Some(_) if object["globalDefault"] == true => {
            format!("globalDefault of {name} PriorityClass must be false")
        }
        Some(_) => return,
    };
    let path = FieldPath::new("metadata").child("name");
    let detail = format!(
        "priority class names with 'system-' prefix are reserved for system use only. error: {detail}"
    );
    causes.forbidden(&path, &detail);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, cells, texts};

    fn class(name: &str, value: i64) -> Value {
        json!({"metadata": {"name": name}, "value": value, "preemptionPolicy": "Never"})
    }

    #[test]
    fn values_have_a_limit_and_system_names_are_reserved() {
        let check = |class: &Value| texts(rules().validate(class, None, ""));
        assert_eq!(
            check(&class("a", USER_MAX + 1)),
            ["value: Forbidden: maximum allowed value of a user defined priority is 1000000000"]
        );
        assert_eq!(
            check(&class("system-mine", 1)),
            [
                "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. error: \
              system-mine is not a known system priority class"
            ]
        );
        assert!(check(&class("system-node-critical", 2_000_001_000)).is_empty());
    }

    #[test]
    fn a_value_never_changes() {
        let wrong = rules().validate(&class("a", 1), Some(&class("a", 2)), "");
        assert_eq!(
            texts(wrong),
            ["value: Forbidden: may not be changed in an update."]
        );
    }

    #[test]
    fn there_is_one_default() {
        let mut default = class("a", 1);
        default["globalDefault"] = true.into();
        let mut world = TestCluster::new().with(&resources::PRIORITY_CLASSES, default.clone());
        default["metadata"]["name"] = "b".into();
        assert_eq!(
            world.create(&rules(), &mut default).unwrap_err().message,
            "priorityclasses.scheduling.k8s.io \"b\" is forbidden: PriorityClass a is already marked as default. Only one \
             default can exist"
        );
    }

    #[test]
    fn the_row_shows_value_and_policy() {
        assert_eq!(
            cells(&rules(), &class("a", 1)),
            json!(["a", 1, false, "<unknown>", "Never"])
        );
    }
}
