//! Flattens an object into a list of fields, masking what differs between any two runs: UIDs,
//! times, generated names and addresses.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::{PODS, SERVICES};
use coracle_api::schema::ListType;
use coracle_api::{Fields, Object, ObjectKey};
use coracle_store::View;
use serde_json::Value;

use super::lists::{ObjectSchema, ValueSchema};

/// Fields that count writes or restarts, or that the cluster assigns randomly or in order of
/// arrival.
const ASSIGNED: [&str; 19] = [
    "clusterIP",
    "clusterIPs",
    "collisionCount",
    "containerID",
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "generation",
    "healthCheckNodePort",
    "hostIP",
    "hostIPs",
    "lastState",
    "managedFields",
    "nodeName",
    "nodePort",
    "observedGeneration",
    "podIP",
    "podIPs",
    "resourceVersion",
    "restartCount",
];
/// The number of characters that the API server appends to a `generateName`.
const SUFFIX_BYTES: usize = 5;

/// Ends the path that holds the order of a list's named items. Their own paths have no position.
pub(super) const ORDER_OF_NAMES: &str = "[*].name";

/// An object's values as JSON, keyed by paths such as `spec.containers[web].image`.
pub(super) type Flat = BTreeMap<String, String>;

pub(super) fn differing<'a>(one: &'a Flat, other: &'a Flat) -> BTreeSet<&'a String> {
    one.keys()
        .chain(other.keys())
        .filter(|path| one.get(*path) != other.get(*path))
        .collect()
}

/// Describes an object as in `Secret keys`, adding the namespace unless it is `default`.
pub(super) fn describe(view: &View, key: &ObjectKey) -> String {
    let registry = view.registry();
    let kind = registry
        .by_group_resource(&key.resource)
        .map_or(&key.resource.resource, |resource| &resource.gvk.kind);
    match &*key.namespace {
        "" | "default" => format!("{kind} {}", key.name),
        namespace => format!("{kind} {namespace}/{}", key.name),
    }
}

/// Returns an object's name with `*` for the generated part, or `None` if nothing was generated.
pub(super) fn pattern(object: &Object) -> Option<String> {
    const PREFIX: Fields =
        Fields::Only(&[("metadata", Fields::Only(&[("generateName", Fields::All)]))]);
    let fields = object.fields(PREFIX);
    let prefix = fields["metadata"]["generateName"].as_str()?;
    // A StatefulSet's pods have a `generateName` too, but their names end in ordinals.
    (object.key().name.len() >= (prefix.len() + SUFFIX_BYTES).min(63)).then(|| format!("{prefix}*"))
}

/// What to mask in one state.
#[derive(Default)]
pub(super) struct Placeholders {
    /// The generated names and addresses, each with its placeholder.
    known: Vec<(String, String)>,
    keeps_uids: bool,
}

impl Placeholders {
    /// For two states of the same run, in which only times differ without a reason.
    pub(super) fn within_run() -> Self {
        Self {
            known: Vec::new(),
            keeps_uids: true,
        }
    }

    pub(super) fn of<'a>(objects: impl Iterator<Item = &'a Object>) -> Self {
        const ADDRESSES: Fields = Fields::Only(&[
            ("spec", Fields::Only(&[("clusterIP", Fields::All)])),
            ("status", Fields::Only(&[("podIP", Fields::All)])),
        ]);
        let mut texts = Vec::new();
        for object in objects {
            texts.extend(pattern(object).map(|pattern| (object.key().name.to_string(), pattern)));
            if [PODS, SERVICES].contains(&object.key().resource) {
                let fields = object.fields(ADDRESSES);
                let address = fields["spec"]["clusterIP"]
                    .as_str()
                    .or(fields["status"]["podIP"].as_str());
                texts.extend(
                    address
                        .filter(|text| text.contains('.'))
                        .map(|text| (text.into(), "<address>".into())),
                );
            }
        }
        Self {
            known: texts,
            keeps_uids: false,
        }
    }

    /// Replaces each UID, time, generated name and address in a string with a placeholder.
    pub(super) fn replace(&self, text: &str) -> String {
        let mut replaced = String::with_capacity(text.len());
        let mut rest = text;
        let mut is_in_word = false;
        while let Some(first) = rest.chars().next() {
            if let Some((length, placeholder)) =
                (!is_in_word).then(|| self.at_start(rest)).flatten()
            {
                replaced.push_str(placeholder);
                rest = &rest[length..];
            } else {
                replaced.push(first);
                rest = &rest[first.len_utf8()..];
                is_in_word = first.is_ascii_alphanumeric();
            }
        }
        replaced
    }

    /// Returns the length and placeholder of the variable value at the start of `text`, if any.
    fn at_start(&self, text: &str) -> Option<(usize, &str)> {
        let has_form = |at: usize, form: &str| {
            let fits = |(expected, found): (u8, u8)| match expected {
                b'#' => found.is_ascii_digit(),
                b'%' => found.is_ascii_hexdigit(),
                b'?' => found.is_ascii_alphanumeric(),
                _ => expected == found,
            };
            let found = text.as_bytes().get(at..at + form.len())?;
            form.bytes()
                .zip(found.iter().copied())
                .all(fits)
                .then_some(at + form.len())
        };
        if !self.keeps_uids
            && let Some(length) = has_form(0, "%%%%%%%%-%%%%-%%%%-%%%%-%%%%%%%%%%%%")
        {
            return Some((length, "<uid>"));
        }
        if let Some(mut length) =
            has_form(0, "####-##-##T##:##:##").or_else(|| has_form(0, "####-##-## ##:##:##"))
        {
            if has_form(length, ".#").is_some() {
                length += 1 + text[length + 1..]
                    .bytes()
                    .take_while(u8::is_ascii_digit)
                    .count();
            }
            let zone = ["Z", "+##:##", "-##:##"]
                .iter()
                .find_map(|zone| has_form(length, zone));
            return Some((zone.unwrap_or(length), "<time>"));
        }
        if let Some(length) = has_form(0, "kube-api-access-?????") {
            return Some((length, "kube-api-access-*"));
        }
        let begins = |word: &str| {
            text.strip_prefix(word)
                .is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_alphanumeric()))
        };
        self.known
            .iter()
            .find(|(word, _)| begins(word))
            .map(|(word, placeholder)| (word.len(), placeholder.as_str()))
    }

    pub(super) fn flatten(&self, view: &View, object: &Object) -> Flat {
        const WANTED: Fields = Fields::Except(&[(
            "metadata",
            Fields::Except(&[("managedFields", Fields::Nothing)]),
        )]);
        let mut flat = Flat::new();
        let schema = ObjectSchema::of(&view.registry(), &object.key().resource);
        self.add(&object.fields(WANTED), schema.root(), "", &mut flat);
        flat
    }

    fn add(&self, value: &Value, schema: ValueSchema<'_>, path: &str, flat: &mut Flat) {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                for (name, value) in fields
                    .iter()
                    .filter(|(name, _)| path == "data" || !ASSIGNED.contains(&name.as_str()))
                {
                    let dot = if path.is_empty() { "" } else { "." };
                    let path = format!("{path}{dot}{}", self.replace(name));
                    self.add(value, schema.field(name), &path, flat);
                }
            }
            // A report shows all finalizers together.
            Value::Array(items) if path == "metadata.finalizers" => {
                let mut names: Vec<_> = items.iter().filter_map(Value::as_str).collect();
                names.sort_unstable();
                flat.extend((!names.is_empty()).then(|| (path.to_owned(), format!("{names:?}"))));
            }
            Value::Array(items) => self.add_list(items, schema, path, flat),
            Value::String(text) => {
                drop(flat.insert(path.to_owned(), format!("{:?}", self.replace(text))));
            }
            other => drop(flat.insert(path.to_owned(), other.to_string())),
        }
    }

    fn add_list(&self, items: &[Value], schema: ValueSchema<'_>, path: &str, flat: &mut Flat) {
        let mut items: Vec<_> = items.iter().collect();
        let masked = |value: &Value| self.replace(&value.to_string());
        // The sort is stable, so an atomic list keeps its order.
        items.sort_by_cached_key(|item| match schema.list_type {
            ListType::Atomic => String::new(),
            ListType::Set => masked(item),
            ListType::Map(keys) => keys.iter().map(|key| masked(&item[key]) + ",").collect(),
        });
        // By Kubernetes' API conventions, conditions are a map even if a CRD does not say so.
        let has_conditions = path.ends_with("conditions");
        let key = if has_conditions { "type" } else { "name" };
        let mut names = Vec::new();
        let mut seen = BTreeMap::<String, usize>::new();
        for (index, item) in items.into_iter().enumerate() {
            let name = item[key].as_str().map(|name| self.replace(name));
            names.extend(name.clone());
            let name = name.unwrap_or_else(|| index.to_string());
            let count = seen.entry(name.clone()).or_default();
            *count += 1;
            let number = if *count > 1 {
                format!(" #{count}")
            } else {
                String::new()
            };
            self.add(
                item,
                schema.item(),
                &format!("{path}[{name}{number}]"),
                flat,
            );
        }
        if names.len() > 1 && *schema.list_type == ListType::Atomic && !has_conditions {
            flat.insert(format!("{path}{ORDER_OF_NAMES}"), format!("{names:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uids_times_names_and_addresses_are_replaced_inside_texts_but_not_inside_words() {
        let known = [("web-x7k2p", "web-*"), ("10.0.0.1", "<address>")]
            .map(|(text, stands)| (text.into(), stands.into()));
        let text = "pvc-0b0e1a6c-1c2d-4e5f-8a9b-0c1d2e3f4a5b é 2026-01-01T00:00:10.25+01:00, web-x7k2p.web at 10.0.0.1:80, not 10.0.0.12";
        let placeholders = Placeholders {
            known: known.into(),
            keeps_uids: false,
        };
        assert_eq!(
            placeholders.replace(text),
            "pvc-<uid> é <time>, web-*.web at <address>:80, not 10.0.0.12"
        );
    }
}
