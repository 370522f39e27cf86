//! The Kubernetes vocabulary: keys, metadata, the kind registry, the schema table, selectors,
//! quantities, patches, codecs, and requests, responses and `Status` as plain values.
//!
//! This crate does no IO and does not depend on the store, controllers or transport. The accessors
//! in [`typed`] are read-only, because a round trip through typed structs would drop fields. Stored
//! objects are built from JSON values using the schema table.

pub mod annotations;
pub mod apply;
pub mod cluster;
pub mod codec;
pub mod events;
pub mod ingress;
pub mod json;
mod key;
pub mod manifest;
pub mod name;
mod object;
pub mod openapi;
pub mod patch;
pub mod phrases;
pub mod quantity;
pub mod registry;
mod request;
pub mod resources;
pub mod schema;
pub mod selector;
mod status;
pub mod storage;
pub mod typed;
pub mod well_known;
pub mod workload;

pub use cluster::endpoint::Endpoint;
pub use codec::canonical::{canonical_json, write_canonical_json};
pub use codec::fields::{Fields, Outline};
pub use key::{GroupResource, GroupVersion, Gvk, ObjectKey, Revision, Uid};
pub use object::metadata::{FOREGROUND, Metadata, ORPHAN, OwnerReference};
pub use object::{Attributes, DEPTH_MAX, DecodeError, Object, WatchEvent, is_deeper_than};
pub use quantity::Quantity;
pub use registry::{Registry, Resource, Subresource};
pub use request::{Body, Method, Request, Response, UserInfo};
pub use selector::{FieldSelector, LabelSelector};
pub use status::{Cause, Reason, Status, StatusDetails, aggregate};
