//! PodTemplates.

use serde_json::Value;

use super::pod::warnings;
use crate::rules::Check::Code;
use crate::rules::{Cell, Generation, Rules, field};
use crate::table;
use crate::table::{NAME, text_column};
use crate::validation::pod_spec::check_template;

pub(super) fn rules() -> Rules {
    let names = Cell::Computed(|object, _| {
        table::joined(&object["template"]["spec"], "containers", "name").into()
    });
    let images = Cell::Computed(|object, _| {
        table::joined(&object["template"]["spec"], "containers", "image").into()
    });
    let labels =
        Cell::Computed(|object, _| table::labels(&object["template"]["metadata"], "labels").into());
    Rules {
        generation: Generation::Of(&["template"]),
        returns_deleted: true,
        pod_template: Some("/template"),
        fields: vec![field("template", [Code(check_template)])],
        columns: vec![
            NAME,
            text_column(
                "Containers",
                "Names of each container in the template.",
                names,
            ),
            text_column(
                "Images",
                "Images referenced by each container in the template.",
                images,
            ),
            text_column("Pod Labels", "The labels for the pod template.", labels),
        ],
        warnings: warn,
        ..Rules::plain()
    }
}

fn warn(object: &Value, old: Option<&Value>, _subresource: &str) -> Vec<String> {
    let is_new = old.is_none_or(|old| old["template"] != object["template"]);
    if is_new {
        warnings::of_template(&object["template"], "template.")
    } else {
        Vec::new()
    }
}
