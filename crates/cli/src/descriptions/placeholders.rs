//! Placeholders that `kubectl explain` shows in a build without Kubernetes' descriptions.

use coracle_api::schema::Schema;

const FOR_TYPES: &str = "This coracle binary was built without Kubernetes' descriptions of types \
    and fields. To get them, build it with `--features descriptions`.";
/// `kubectl explain` repeats this for every field of a type, so it is short.
const FOR_FIELDS: &str = "(needs a coracle built with `--features descriptions`)";

/// A placeholder for every built-in type and field, in the form of a `DescriptionTable`.
pub(crate) fn text() -> String {
    let mut text = String::new();
    for (_, described) in Schema::builtin().types() {
        text.extend([&described.name, "\t\t", FOR_TYPES, "\n"]);
        for field in described.fields.values() {
            text.extend([&described.name, "\t", &field.name, "\t", FOR_FIELDS, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use coracle_api::openapi::DescriptionTable;

    use super::*;

    #[test]
    fn types_and_fields_name_the_missing_feature() {
        let text = text();
        let table = DescriptionTable::of(&text);
        for field in [None, Some("nodeName")] {
            let description = table.find("io.k8s.api.core.v1.PodSpec", field).unwrap();
            assert!(description.contains("--features descriptions"));
        }
    }
}
