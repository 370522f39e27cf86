//! WebAssembly images: the store of a node, the registries that images come from, and the contents
//! of an image.
//!
//! [`ImageStore`] keeps images by name and digest, in files or in memory. [`Fetcher`] brings an
//! image from a registry into the store, `push` sends one to a registry, and [`inspect`] reads
//! which interfaces a binary needs. The crate compiles and runs nothing: importing, pushing and
//! inspecting an image work without a runtime.
//!
//! The registry client needs the feature `registry`. Without it, `push` is absent and every pull
//! fails.
//!
//! The crate decides nothing: when to fetch an image, as which user, and which images to remove is
//! the node agent's decision.

#![cfg_attr(
    not(feature = "registry"),
    allow(
        dead_code,
        reason = "only the registry client reads the settings of registries"
    )
)]

mod digest;
mod error;
mod files;
mod inspect;
mod registry;
mod store;

pub use error::Error;
pub use files::{Description, IMAGE_SIZE_MAX, ImageConfig, ImageFiles, Unpacked, content_name};
pub use inspect::{ImageDetails, Inspection, inspect};
pub use registry::{
    Contents, Endpoint, EndpointError, Fetched, Fetcher, HostSettings, Mirror, Registries,
    is_wasm_archive,
};
#[cfg(feature = "registry")]
pub use registry::{PushError, push};
pub use store::{BuiltinImages, Image, ImageStore, check, compiled_size};
