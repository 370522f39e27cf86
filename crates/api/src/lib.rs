//! The Kubernetes vocabulary: keys, metadata, the kind registry, the schema table, selectors, quantities, patches, codecs,
//! and requests, responses and `Status` as plain values.
//!
//! This crate does no IO and knows no store, no controller and no transport. The accessors in [`typed`] only read,
//! because a typed round trip would drop fields. Stored objects come from JSON values through the schema table.

pub mod aggregation;
pub mod apply;
pub mod calls;
mod canonical;
pub mod cron;
pub mod decode;
mod endpoint;
pub mod events;
mod fields;
mod go_json;
pub mod images;
pub mod indexes;
pub mod ingress;
pub mod interfaces;
pub mod json;
mod key;
pub mod manifest;
mod metadata;
pub mod name;
mod object;
pub mod openapi;
pub mod outgoing;
pub mod patch;
pub mod pem;
pub mod percent;
pub mod pod;
pub mod protobuf;
pub mod quantity;
pub mod quota;
pub mod registry;
mod request;
pub mod resources;
pub mod scale_to_zero;
pub mod schema;
pub mod selector;
pub mod settings;
mod status;
pub mod storage;
pub mod taint;
pub mod typed;
pub mod yaml;

pub use canonical::{canonical_json, write_canonical_json};
pub use endpoint::Endpoint;
pub use fields::{Fields, Outline};
pub use key::{GroupResource, GroupVersion, Gvk, ObjectKey, Revision, Uid};
pub use metadata::{FOREGROUND, Metadata, ORPHAN, OwnerReference};
pub use object::{Attributes, DEPTH_MAX, DecodeError, Object, WatchEvent, is_deeper_than};
pub use quantity::Quantity;
pub use registry::{Registry, Resource, Subresource};
pub use request::{Body, Method, Request, Response, UserInfo};
pub use selector::{FieldSelector, LabelSelector};
pub use status::{Cause, Reason, Status, StatusDetails, aggregate};
