//! The stored form of an object: its canonical bytes, its parsed metadata and a revision.

pub(crate) mod metadata;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Map, Value};

use crate::codec::fields::{Layout, Parts, depth, first_value, parse};
use crate::{Fields, Gvk, Metadata, ObjectKey, Outline, Revision, write_canonical_json};

/// The values of an object's selectable fields other than name and namespace, such as
/// `spec.nodeName` and `status.phase`. The API server computes them so that the store needs no
/// schema.
pub type Attributes = BTreeMap<String, String>;

/// The maximum nesting depth of a stored value, counting its own braces as the first level. JSON
/// parsers have a depth limit, which is 127 for `serde_json`, the parser of most Rust clients. A
/// list or watch event around the object adds more levels.
pub const DEPTH_MAX: usize = 96;
/// The depth limit of the parser that reads stored bodies.
const READ_DEPTH_MAX: usize = 127;

/// Whether a value is nested more than `levels` deep. A scalar has depth 0, and `{}` has depth 1.
/// The check itself never recurses deeper than `levels`.
pub fn is_deeper_than(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => {
            levels == 0 || items.iter().any(|item| is_deeper_than(item, levels - 1))
        }
        Value::Object(map) => {
            levels == 0 || map.values().any(|value| is_deeper_than(value, levels - 1))
        }
        _ => false,
    }
}

/// The start of every stored body. Readers splice `resourceVersion` in after it.
const BODY_START: &[u8] = br#"{"metadata":{"#;
/// The offset of the metadata object in a stored body.
const METADATA_START: usize = br#"{"metadata":"#.len();
/// An estimate of the maximum number of bytes that readers splice in.
const SPLICED_BYTES: usize = 128;

/// An error for an object whose bytes do not match its kind.
#[derive(Debug, thiserror::Error)]
#[error("{key} does not decode")]
pub struct DecodeError {
    /// The object's key.
    pub key: ObjectKey,
    /// The decoder's error.
    #[source]
    pub source: serde_json::Error,
}

/// An immutable stored object. Its body is canonical JSON in the storage version, without `kind`,
/// `apiVersion` and `resourceVersion`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    key: ObjectKey,
    revision: Revision,
    metadata: Arc<Metadata>,
    layout: Layout,
    attributes: Attributes,
    body: Bytes,
}

impl Object {
    /// Creates an object from a JSON value, dropping `kind`, `apiVersion` and
    /// `metadata.resourceVersion`.
    ///
    /// The value must have a `metadata` object with at least a name, which the API server checks.
    pub fn new(
        key: ObjectKey,
        revision: Revision,
        mut value: Value,
        attributes: Attributes,
    ) -> Self {
        let body = Self::body_of(&mut value);
        let (metadata, layout) = read_regular(&body, None)
            .unwrap_or_else(|| (Arc::new(Metadata::of(&value)), Layout::default()));
        Self {
            key,
            revision,
            metadata,
            layout,
            attributes,
            body,
        }
    }

    /// Serializes a value as a [`Self::body`], first removing from it the fields that [`Self::new`]
    /// drops.
    pub fn body_of(value: &mut Value) -> Bytes {
        strip(value);
        let mut text = Vec::with_capacity(4096);
        write_canonical_json(value, &mut text);
        assert!(text.starts_with(BODY_START), "the object has no metadata");
        // Bodies are long-lived, so copy to a buffer without spare capacity.
        Bytes::copy_from_slice(&text)
    }

    /// Creates an object from the canonical bytes of [`Self::body`], as found in a log or a
    /// snapshot.
    pub fn from_body(
        key: ObjectKey,
        revision: Revision,
        body: Bytes,
        attributes: Attributes,
    ) -> Result<Self, DecodeError> {
        Self::read(key, revision, body, attributes, None)
    }

    /// Like [`Self::from_body`], for the next state of this object. Both states share the key, and
    /// the metadata if it is unchanged.
    pub fn updated(
        &self,
        revision: Revision,
        body: Bytes,
        attributes: Attributes,
    ) -> Result<Self, DecodeError> {
        Self::read(self.key.clone(), revision, body, attributes, Some(self))
    }

    fn read(
        key: ObjectKey,
        revision: Revision,
        body: Bytes,
        attributes: Attributes,
        old: Option<&Self>,
    ) -> Result<Self, DecodeError> {
        match read_body(&body, old) {
            Ok((metadata, layout)) => Ok(Self {
                key,
                revision,
                metadata,
                layout,
                attributes,
                body,
            }),
            Err(source) => Err(DecodeError { key, source }),
        }
    }

    /// The same object at another revision.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.revision = revision;
        self
    }

    /// The key that identifies the object in the store.
    pub fn key(&self) -> &ObjectKey {
        &self.key
    }

    /// The revision at which the object was last written.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The object's parsed metadata.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Whether the object has a `deletionTimestamp`.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// The values of the object's selectable fields.
    pub fn attributes(&self) -> &Attributes {
        &self.attributes
    }

    /// Returns one selectable field, or an empty string if it is absent.
    pub fn attribute(&self, name: &str) -> &str {
        self.attributes.get(name).map_or("", String::as_str)
    }

    /// The canonical bytes, as they are stored.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// The canonical bytes of the object's metadata, without `resourceVersion`.
    pub fn metadata_json(&self) -> &[u8] {
        first_value(&self.body[METADATA_START..]).expect("a stored body is JSON")
    }

    /// Appends the object's JSON as a client sees it. `kind` and `apiVersion` are included only if
    /// `gvk` is given, because lists omit them.
    pub fn write_json(&self, gvk: Option<&Gvk>, out: &mut Vec<u8>) {
        self.write_start(gvk, out);
        out.extend_from_slice(br#""metadata":{"resourceVersion":""#);
        self.revision.write(out);
        // The comma is always valid, because stored metadata has at least one field.
        out.extend_from_slice(br#"","#);
        out.extend_from_slice(&self.body[BODY_START.len()..]);
    }

    /// Like [`Self::write_json`], but without a `resourceVersion`.
    pub fn write_unversioned_json(&self, gvk: &Gvk, out: &mut Vec<u8>) {
        self.write_start(Some(gvk), out);
        out.extend_from_slice(&self.body[1..]);
    }

    /// Appends everything that comes before `metadata`.
    fn write_start(&self, gvk: Option<&Gvk>, out: &mut Vec<u8>) {
        out.reserve(self.body.len() + SPLICED_BYTES);
        out.push(b'{');
        if let Some(gvk) = gvk {
            out.extend_from_slice(br#""kind":""#);
            out.extend_from_slice(gvk.kind.as_bytes());
            out.extend_from_slice(br#"","apiVersion":""#);
            out.extend_from_slice(gvk.api_version().as_bytes());
            out.extend_from_slice(br#"","#);
        }
    }

    /// Parses the object into a value with `metadata.resourceVersion`. It also has `kind` and
    /// `apiVersion` if `gvk` is given.
    pub fn value(&self, gvk: Option<&Gvk>) -> Value {
        let mut value: Value = parse(&self.body).unwrap_or_else(|_| self.metadata_only());
        value["metadata"]["resourceVersion"] = Value::String(self.revision.to_string());
        if let (Some(gvk), Some(map)) = (gvk, value.as_object_mut()) {
            map.insert("kind".into(), Value::String(gvk.kind.to_string()));
            map.insert("apiVersion".into(), Value::String(gvk.api_version()));
        }
        value
    }

    /// Reads selected fields of the stored body, which has no `kind`, `apiVersion` or
    /// `resourceVersion`.
    pub fn fields(&self, fields: Fields) -> Value {
        fields
            .read_with(&self.body, self.parts())
            .unwrap_or_else(|_| self.metadata_only())
    }

    /// The top-level fields of [`Self::body`].
    pub fn outline(&self) -> Outline<'_> {
        Outline::with(&self.body, self.parts())
    }

    fn parts(&self) -> Parts<'_> {
        self.layout.parts(&self.body)
    }

    /// Returns only the metadata, as a fallback for a body that the parser rejects. This lets a
    /// client still delete the object.
    fn metadata_only(&self) -> Value {
        self.metadata.value(&self.key)
    }

    /// Decodes the object, including its `resourceVersion`, into a typed read-only view.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        let mut bytes = Vec::new();
        self.write_json(None, &mut bytes);
        parse(&bytes).map_err(|source| DecodeError {
            key: self.key.clone(),
            source,
        })
    }
}

/// Returns an upper bound on the depth of a nonempty body. Every opening bracket counts, except
/// that all `{}` together count once.
fn depth_upper_bound(body: &[u8]) -> usize {
    // The count keeps no state between bytes so that the compiler can vectorize it. Chunks of 128
    // bytes keep each partial sum within a `u8`.
    let opens = |(&byte, &next): (&u8, &u8)| {
        u8::from(byte == b'[') | (u8::from(byte == b'{') & u8::from(next != b'}'))
    };
    let chunks = body.chunks(128).zip(body[1..].chunks(128));
    1 + chunks
        .map(|(bytes, next)| usize::from(bytes.iter().zip(next).map(opens).sum::<u8>()))
        .sum::<usize>()
}

/// Checks that readers can parse the body and splice into it, and reads its metadata.
fn read_body(
    body: &[u8],
    old: Option<&Object>,
) -> Result<(Arc<Metadata>, Layout), serde_json::Error> {
    let text = std::str::from_utf8(body).map_err(serde_json::Error::custom)?;
    if !body.starts_with(BODY_START) || body.get(BODY_START.len()) != Some(&b'"') {
        return Err(serde_json::Error::custom(
            "the body does not start with metadata",
        ));
    }
    // The cheap estimate settles most bodies, so the exact scan is rarely needed.
    if depth_upper_bound(body) > READ_DEPTH_MAX && depth(body) > READ_DEPTH_MAX {
        return Err(serde_json::Error::custom(format!(
            "the body nests more than {READ_DEPTH_MAX} levels"
        )));
    }
    match read_regular(body, old) {
        Some(read) => Ok(read),
        None => Ok((Arc::new(Metadata::of_json(text)?), Layout::default())),
    }
}

/// The fast path of [`read_body`], for a canonical body whose metadata has the expected types.
/// Returns `None` for any other body.
///
/// The parts that are unchanged since `old` are not parsed again. That saves work, but never
/// changes the result.
fn read_regular(body: &[u8], old: Option<&Object>) -> Option<(Arc<Metadata>, Layout)> {
    let layout = Layout::of(body, &old.map_or_default(Object::parts))?;
    let around = layout.around_managed(body);
    let metadata = match old {
        Some(old) if old.layout.around_managed(&old.body) == around => Arc::clone(&old.metadata),
        _ => Arc::new(Metadata::around_managed(around)?),
    };
    Some((metadata, layout))
}

fn strip(value: &mut Value) {
    let Some(map) = value.as_object_mut() else {
        return;
    };
    map.remove("kind");
    map.remove("apiVersion");
    if let Some(metadata) = map.get_mut("metadata").and_then(Value::as_object_mut) {
        remove_resource_version(metadata);
    }
}

fn remove_resource_version(metadata: &mut Map<String, Value>) {
    metadata.remove("resourceVersion");
}

/// A change that a watcher receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The object is new to the watcher.
    Added(Arc<Object>),
    /// The object changed.
    Modified(Arc<Object>),
    /// The object was deleted or no longer matches. This is its last state, at the revision that
    /// removed it.
    Deleted(Arc<Object>),
    /// The watch has sent every change up to this revision.
    Bookmark(Revision),
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::{CONFIG_MAP, CONFIG_MAPS};

    #[test]
    fn a_stored_body_lacks_what_readers_splice_in() {
        let value = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "a", "resourceVersion": "1"}, "data": {"k": "v"}});
        let object = Object::new(
            ObjectKey::new(CONFIG_MAPS, "default", "a"),
            Revision(7),
            value,
            Attributes::new(),
        );
        assert_eq!(
            &object.body()[..],
            br#"{"metadata":{"name":"a"},"data":{"k":"v"}}"#
        );
        let mut out = Vec::new();
        object.write_json(Some(&CONFIG_MAP), &mut out);
        let text = String::from_utf8(out).unwrap();
        assert_eq!(
            text,
            r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"resourceVersion":"7","name":"a"},"data":{"k":"v"}}"#
        );
        let mut unversioned = Vec::new();
        object.write_unversioned_json(&CONFIG_MAP, &mut unversioned);
        let expected = text.replace(r#""resourceVersion":"7","#, "");
        assert_eq!(unversioned, expected.as_bytes());
        assert_eq!(object.metadata_json(), br#"{"name":"a"}"#);
        assert_eq!(
            object.value(Some(&CONFIG_MAP)),
            serde_json::from_str::<Value>(&text).unwrap()
        );
    }

    const BODY: &str = r#"{"metadata":{"generation":1,"managedFields":[{"a":"}"}],"uid":"u"},"spec":{"b":[2]},"status":{"c":3},"z":4}"#;

    fn of_text(body: Bytes) -> Option<Object> {
        Object::from_body(
            ObjectKey::new(CONFIG_MAPS, "default", "a"),
            Revision(7),
            body,
            Attributes::new(),
        )
        .ok()
    }

    #[test]
    fn an_update_shares_metadata_that_differs_only_in_managed_fields() {
        let old = of_text(BODY.into()).unwrap();
        let new = old
            .updated(
                Revision(8),
                BODY.replace("[{", "[{},{").into(),
                Attributes::new(),
            )
            .unwrap();
        assert!(Arc::ptr_eq(&old.metadata, &new.metadata));
        assert_eq!(
            new.outline().child("metadata").value("managedFields"),
            json!([{}, {"a": "}"}])
        );
    }

    #[test]
    fn with_any_byte_changed_an_update_agrees_with_a_first_write_and_with_the_parser() {
        let old = of_text(BODY.into()).unwrap();
        for at in BODY_START.len() + 1..BODY.len() {
            for byte in *b"{}[]\",:\\ 7x\n\xff" {
                let mut body = BODY.as_bytes().to_vec();
                body[at] = byte;
                let value = serde_json::from_slice::<Value>(&body).ok();
                let new = old
                    .updated(Revision(7), body.clone().into(), Attributes::new())
                    .ok();
                assert_eq!(new, of_text(body.into()));
                assert_eq!(
                    new.as_ref().map(|new| new.metadata().clone()),
                    value.as_ref().map(Metadata::of)
                );
                assert_eq!(new.map(|new| new.fields(Fields::Except(&[]))), value);
            }
        }
    }

    /// Decodes a ConfigMap as a log may hold it, with managed fields and data nested to the given
    /// depths.
    fn stored(managed: usize, data: usize) -> Result<Object, DecodeError> {
        let nested =
            |levels: usize| format!("{}1{}", r#"{"f:x":"#.repeat(levels), "}".repeat(levels));
        let body = format!(
            r#"{{"metadata":{{"finalizers":["a/b"],"labels":{{"x":"y"}},"managedFields":[{{"fieldsV1":{}}}],"name":"a","namespace":"default","uid":"u"}},"data":{}}}"#,
            nested(managed),
            nested(data)
        );
        let key = ObjectKey::new(CONFIG_MAPS, "default", "a");
        Object::from_body(key, Revision(7), body.into(), Attributes::new())
    }

    #[test]
    fn a_body_is_accepted_up_to_the_depth_that_the_parser_reads() {
        let deepest = READ_DEPTH_MAX - 1;
        let value = stored(1, deepest).unwrap().value(None);
        assert_eq!(value["metadata"]["managedFields"][0]["fieldsV1"]["f:x"], 1);
        assert!(
            is_deeper_than(&value, READ_DEPTH_MAX - 1) && !is_deeper_than(&value, READ_DEPTH_MAX)
        );
        assert!(
            serde_json::from_str::<Value>(&format!("[{value}]")).is_err(),
            "the bound is the parser's"
        );
        for (managed, data) in [(1, deepest + 1), (2_000, 3), (1, 100_000)] {
            assert_eq!(
                stored(managed, data).unwrap_err().source.to_string(),
                "the body nests more than 127 levels"
            );
        }
    }

    #[test]
    fn a_body_that_readers_cannot_splice_into_is_refused() {
        let read = |body: &'static [u8]| {
            let key = ObjectKey::new(CONFIG_MAPS, "default", "a");
            Object::from_body(
                key,
                Revision(7),
                Bytes::from_static(body),
                Attributes::new(),
            )
        };
        assert!(read(br#"{"metadata":{"name":"a"},"data":{}}"#).is_ok());
        let broken: [&[u8]; 5] = [
            b"",
            b"{}",
            br#"{"metadata":{}}"#,
            br#"{"metadata":{"name":"a"}"#,
            b"{\"metadata\":{\"name\":\"\xff\"}}",
        ];
        for body in broken {
            assert!(read(body).is_err(), "{body:?}");
        }
    }
}
