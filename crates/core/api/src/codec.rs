//! The encodings of objects and of their fields: JSON, YAML, protobuf, PEM and percent-encoding.

pub(crate) mod canonical;
pub mod decode;
pub(crate) mod fields;
pub(crate) mod go_json;
pub mod pem;
pub mod percent;
pub mod protobuf;
pub mod yaml;
