//! A program that runs without a manifest, for `run`, `dev` and `delete`: its image, its objects,
//! its ports, its volumes, and the settings that it keeps from run to run.

pub(crate) mod images;
pub(crate) mod objects;
pub(crate) mod ports;
pub(crate) mod settings;
pub(crate) mod volumes;
pub(crate) mod workload;

/// Derives a name such as `hello-world` from `target/Hello_World.wasm` or
/// `example.com/hello-world:1`.
pub(crate) fn name_of(source: &str) -> String {
    let last = source
        .rsplit(std::path::is_separator)
        .next()
        .unwrap_or(source);
    let stem = last.split(['.', ':', '@']).next().unwrap_or(last);
    stem.to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-")
}
