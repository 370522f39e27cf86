//! Writes objects into responses: whole, as Tables or as metadata only, in JSON (optionally
//! indented) or YAML.
//!
//! Wherever the format allows, stored bytes are spliced into the response without being decoded.

mod indent;
pub(crate) mod scale;
mod table;

use std::sync::Arc;

use bytes::Bytes;
use coracle_api::{Gvk, Object, Resource, Response, Revision, json};
use coracle_base::Now;
use coracle_kind_rules::rules::Rules;
use serde_json::Value;

use crate::custom::Custom;
use crate::request::negotiate::{Encoding, Form, Media};

/// The size, in stored bytes, from which a list is streamed.
const LISTING_BYTES: usize = 256 << 10;

/// Whether to stream a list. It must be large, and compact JSON, because the other formats are
/// converted from the complete body.
pub(crate) fn is_streamed(encoding: Encoding, objects: &[Arc<Object>]) -> bool {
    let plain = matches!(encoding.media, Media::Json) && !encoding.pretty;
    plain
        && objects
            .iter()
            .map(|object| object.body().len())
            .sum::<usize>()
            >= LISTING_BYTES
}

/// Returns a response without a body, in the requested media type.
pub(crate) fn head(encoding: Encoding) -> Response {
    Response {
        status: 200,
        headers: vec![("content-type", encoding.content_type().into())],
        ..Response::default()
    }
}

/// How an object is presented in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// As the object itself.
    Object,
    /// As `autoscaling/v1` Scale.
    Scale,
}

/// The metadata of a list.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListMeta {
    /// The revision at which the list was read.
    pub(crate) revision: Revision,
    /// Where the next page starts.
    pub(crate) continue_token: String,
    /// The number of objects after this page; omitted if zero.
    pub(crate) remaining: usize,
}

impl ListMeta {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(format!(r#"{{"resourceVersion":"{}""#, self.revision).as_bytes());
        if !self.continue_token.is_empty() {
            out.extend_from_slice(format!(r#","continue":"{}""#, self.continue_token).as_bytes());
        }
        if self.remaining > 0 {
            out.extend_from_slice(
                format!(r#","remainingItemCount":{}"#, self.remaining).as_bytes(),
            );
        }
        out.push(b'}');
    }
}

/// Writes objects of one resource in the requested representation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Presenter<'a> {
    pub(crate) resource: &'a Resource,
    pub(crate) strategy: &'a Rules,
    /// The CRD, if this is a custom resource.
    pub(crate) custom: Option<&'a Custom>,
    pub(crate) encoding: Encoding,
    /// The current time, for computing ages.
    pub(crate) now: Now,
}

impl Presenter<'_> {
    /// Builds a response with one object.
    pub(crate) fn object(&self, code: u16, object: &Object) -> Response {
        let mut out = Vec::with_capacity(object.body().len() + 256);
        match self.encoding.form {
            Form::Object => self.write_full(object, Some(&self.resource.gvk), &mut out),
            Form::Partial => write_partial(object, &mut out),
            Form::Table => self.write_table(object, &mut out),
        }
        finish(self.encoding, code, out)
    }

    /// Builds a response with one object or its Scale.
    pub(crate) fn shaped(&self, code: u16, object: &Object, shape: Shape) -> Response {
        match shape {
            Shape::Object => self.object(code, object),
            Shape::Scale => self.value(code, &scale::scale_of(&object.value(None), self.custom)),
        }
    }

    /// Appends a whole object. The stored bytes are copied unless the resource is a view that
    /// renames fields.
    pub(crate) fn write_full(&self, object: &Object, gvk: Option<&Gvk>, out: &mut Vec<u8>) {
        if !self.resource.is_view() {
            return object.write_json(gvk, out);
        }
        let mut value = object.value(gvk);
        self.resource.from_stored(&mut value);
        out.extend_from_slice(&ordered(&value));
    }

    /// Builds a response with the object that a dry run would have stored.
    pub(crate) fn unstored(&self, code: u16, value: &Value) -> Response {
        let mut shown = value.clone();
        self.resource.from_stored(&mut shown);
        self.value(code, &shown)
    }

    /// Builds the response to the dry run of a creation, whose object has no `resourceVersion`.
    pub(crate) fn uncreated(&self, object: &Object) -> Response {
        let gvk = &self.resource.gvk;
        if self.resource.is_view() {
            let mut value = object.value(Some(gvk));
            json::set(&mut value["metadata"], "resourceVersion", Value::Null);
            return self.unstored(201, &value);
        }
        let mut out = Vec::new();
        object.write_unversioned_json(gvk, &mut out);
        finish(self.encoding, 201, out)
    }

    /// Builds a response with a synthesized value, such as a Scale.
    pub(crate) fn value(&self, code: u16, value: &Value) -> Response {
        value_response(self.encoding, code, value)
    }

    /// Builds a response with a complete list, without streaming.
    pub(crate) fn list(&self, meta: &ListMeta, objects: &[Arc<Object>]) -> Response {
        let mut out = Vec::with_capacity(4096);
        self.write_list_head(meta, &mut out);
        for (index, object) in objects.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            self.write_item(object, &mut out);
        }
        out.extend_from_slice(b"]}");
        finish(self.encoding, 200, out)
    }

    /// Appends a list up to its first item.
    pub(crate) fn write_list_head(&self, meta: &ListMeta, out: &mut Vec<u8>) {
        let gvk = &self.resource.gvk;
        let (kind, version) = match self.encoding.form {
            Form::Table => return self.write_table_head(meta, out),
            Form::Object => match self.custom {
                Some(custom) => (
                    custom.crd.accepted_name("listKind").to_owned(),
                    gvk.api_version(),
                ),
                None => (format!("{}List", gvk.kind), gvk.api_version()),
            },
            Form::Partial => ("PartialObjectMetadataList".into(), "meta.k8s.io/v1".into()),
        };
        out.extend_from_slice(
            format!(r#"{{"kind":"{kind}","apiVersion":"{version}","metadata":"#).as_bytes(),
        );
        meta.write(out);
        if self.custom.is_some()
            && self.encoding.form == Form::Object
            && meta.continue_token.is_empty()
        {
            // Untyped clients read this field, and Kubernetes writes it for custom resources even
            // when it is empty.
            out.pop();
            out.extend_from_slice(br#","continue":""}"#);
        }
        out.extend_from_slice(br#","items":["#);
    }

    pub(crate) fn write_item(&self, object: &Object, out: &mut Vec<u8>) {
        match self.encoding.form {
            Form::Table => self.write_row(object, out),
            // As in Kubernetes, only the items of custom resources carry `kind` and `apiVersion`.
            Form::Object => self.write_full(object, self.custom.map(|_| &self.resource.gvk), out),
            Form::Partial => write_partial(object, out),
        }
    }
}

/// Appends a `PartialObjectMetadata`, copying the stored metadata without decoding it.
pub(crate) fn write_partial(object: &Object, out: &mut Vec<u8>) {
    out.extend_from_slice(
        br#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":{"resourceVersion":""#,
    );
    object.revision().write(out);
    out.extend_from_slice(br#"","#);
    // The metadata object was opened above, so skip the opening brace of the stored metadata.
    out.extend_from_slice(&object.metadata_json()[1..]);
    out.push(b'}');
}

/// Builds a response with an arbitrary value.
pub(crate) fn value_response(encoding: Encoding, code: u16, value: &Value) -> Response {
    finish(encoding, code, ordered(value))
}

/// Serializes a value with `kind`, `apiVersion` and `metadata` first, where readers expect them.
fn ordered(value: &Value) -> Vec<u8> {
    let Some(map) = value.as_object() else {
        return value.to_string().into_bytes();
    };
    let first = ["kind", "apiVersion", "metadata"];
    let mut out = vec![b'{'];
    let rest = map
        .keys()
        .map(String::as_str)
        .filter(|key| !first.contains(key));
    for key in first
        .into_iter()
        .filter(|key| map.contains_key(*key))
        .chain(rest)
    {
        if out.len() > 1 {
            out.push(b',');
        }
        out.extend_from_slice(Value::from(key).to_string().as_bytes());
        out.push(b':');
        out.extend_from_slice(map[key].to_string().as_bytes());
    }
    out.push(b'}');
    out
}

/// Builds a response from JSON bytes, converting them to the requested media type.
pub(crate) fn finish(encoding: Encoding, code: u16, json: Vec<u8>) -> Response {
    let body = match encoding.media {
        Media::Json if encoding.pretty => indent::indent(&json),
        Media::Json => json,
        Media::Yaml => yaml(&json),
    };
    Response {
        status: code,
        body: vec![Bytes::from(body)],
        ..head(encoding)
    }
}

/// Indents the body of a JSON response.
pub(crate) fn indented(mut response: Response) -> Response {
    response.body = vec![Bytes::from(indent::indent(&response.bytes()))];
    response
}

/// The maximum number of warnings in a response. Each is a header, and Python's client rejects more
/// than 100 headers.
pub(crate) const WARNINGS_MAX: usize = 64;
/// The maximum total size of the warnings, in bytes. Node.js rejects more than 16 KiB of headers.
const WARNINGS_BYTES_MAX: usize = 6 << 10;

/// Adds the warnings that fit. A final warning reports how many were omitted.
pub(crate) fn add_warnings(response: &mut Response, texts: impl Iterator<Item = String>) {
    let mut remaining = WARNINGS_BYTES_MAX;
    let mut left_out = 0_usize;
    for (index, text) in texts.enumerate() {
        if index < WARNINGS_MAX && remaining > 0 {
            response.headers.push((
                "warning",
                warning(&text[..text.floor_char_boundary(remaining)]),
            ));
            remaining = remaining.saturating_sub(text.len());
        } else {
            left_out += 1;
        }
    }
    if left_out > 0 {
        response.headers.push((
            "warning",
            warning(&format!("further warnings are not shown: {left_out}")),
        ));
    }
}

/// Formats a `Warning` header value: code 299 and a quoted string (RFC 9110). Characters other than
/// printable ASCII are dropped.
pub(crate) fn warning(text: &str) -> String {
    let mut out = String::from("299 - \"");
    for c in text.chars().filter(|c| c.is_ascii_graphic() || *c == ' ') {
        if matches!(c, '"' | '\\') {
            out.push('\\');
        }
        out.push(c);
    }
    out.push('"');
    out
}

fn yaml(json: &[u8]) -> Vec<u8> {
    let value: Value = serde_json::from_slice(json).unwrap_or_default();
    coracle_api::codec::yaml::to_string(&value).into_bytes()
}
