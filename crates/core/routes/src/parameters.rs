//! Converts between a struct of parameters and a request's path and query.
//!
//! A field fills the path's placeholder of the same name. Every other field is a query parameter.

use coracle_api::codec::percent;
use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::route::PREFIX;

/// The name in a segment such as `{namespace}`.
pub(crate) fn placeholder(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

pub(crate) fn encode(template: &str, parameters: &impl Serialize) -> String {
    let mut fields = match serde_json::to_value(parameters) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let mut target = PREFIX.to_owned();
    for segment in template.split('/').skip(1) {
        target.push('/');
        match placeholder(segment).and_then(|name| fields.remove(name)) {
            Some(value) => target.push_str(&escape(&value)),
            None => target.push_str(segment),
        }
    }
    let mut separator = '?';
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
        target.push(separator);
        target.extend([name, "=", &escape(value)]);
        separator = '&';
    }
    target
}

fn escape(value: &Value) -> String {
    match value {
        Value::String(text) => percent::encode(text, "-._~:"),
        number_or_flag => number_or_flag.to_string(),
    }
}

pub(crate) fn decode<P: DeserializeOwned + Default>(
    template: &str,
    path: &str,
    query: &[(String, String)],
) -> P {
    let segments = path.strip_prefix(PREFIX).unwrap_or_default().split('/');
    let in_path = template
        .split('/')
        .zip(segments)
        .filter_map(|(expected, segment)| Some((placeholder(expected)?, segment)));
    let in_query = query
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let mut fields = Map::new();
    // The path comes first, so that a query cannot replace the namespace that was authorized.
    for (name, value) in in_path.chain(in_query) {
        fields.entry(name).or_insert_with(|| value.into());
    }
    // Every field accepts every string, so only `()` fails here.
    serde_json::from_value(fields.into()).unwrap_or_default()
}

/// Reads a number from a query. A malformed one counts as missing, and the handler says what it
/// needs.
pub(crate) fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(String::deserialize(deserializer)?.parse().ok())
}

/// Reads `true` or `false` from a query. Anything else counts as missing.
pub(crate) fn boolean<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<bool>, D::Error> {
    Ok(String::deserialize(deserializer)?.parse().ok())
}

#[cfg(test)]
mod tests {
    use crate::Operation as _;
    use crate::table::{GetValue, ListMembers, StopMember};
    use crate::types::{KeyParameters, MemberParameters};

    fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn fields_fill_the_placeholders_and_then_the_query() {
        let key = KeyParameters {
            namespace: "shop".into(),
            service_account: "till".into(),
            bucket: "carts:open".into(),
            key: Some("a/b&c +".into()),
        };
        assert_eq!(
            GetValue.target(&key),
            "/coracle/v1/namespaces/shop/keyvalues/till/carts:open/value?key=a%2Fb%26c%20%2B"
        );
        assert_eq!(
            StopMember.target(&MemberParameters { id: Some(2) }),
            "/coracle/v1/members/stop?id=2"
        );
        assert_eq!(ListMembers.target(&()), "/coracle/v1/members");
    }

    #[test]
    fn the_query_cannot_replace_a_placeholder_and_its_first_pair_counts() {
        let path = "/coracle/v1/namespaces/shop/keyvalues/till/carts/value";
        let query = pairs(&[("namespace", "bank"), ("key", "a"), ("key", "b")]);
        let read = GetValue.parameters(path, &query);
        assert_eq!(read.namespace, "shop");
        assert_eq!(read.key.as_deref(), Some("a"));
    }

    #[test]
    fn a_malformed_number_counts_as_missing() {
        let id = |text| StopMember.parameters("", &pairs(&[("id", text)])).id;
        assert_eq!(id("2"), Some(2));
        assert_eq!(id("two"), None);
    }
}
