//! The parameters, requests and responses of the routes. Times are RFC 3339 strings.
//!
//! Members and commands of different versions read these types, so a field is never renamed or
//! removed, and a new field needs a serde default. A command that needs a route which its member
//! lacks must fail before it changes anything.

mod cluster;
mod credentials;
mod dashboard;
mod databases;
mod diagnostics;
mod images;
mod key_values;
mod members;
mod restores;
mod volumes;

use serde::{Deserialize, Serialize};

pub use cluster::*;
pub use credentials::*;
pub use dashboard::*;
pub use databases::*;
pub use diagnostics::*;
pub use images::*;
pub use key_values::*;
pub use members::*;
pub use restores::*;
pub use volumes::*;

/// The response of an operation that has nothing to report.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Empty {}

/// Names an image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NameParameters {
    /// The name, of 1 to 512 bytes. It is required.
    pub name: String,
}
