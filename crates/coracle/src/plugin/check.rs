//! Stores a plugin's component, and checks it before any object refers to it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::images::{is_archive, is_invalid_program};
use coracle_os::task::spawn_blocking;
use coracle_runtime_wasm::{
    CheckedLibrary, FuelCounting, LibraryError, Mismatch, WasmRuntime, check_world,
};
use serde_json::Value;

use super::api::{Api, joined};
use super::error::{PluginError, PluginErrorKind};
use super::name::PluginName;
use super::spec::{counts_fuel, grants_of, without_version};

/// Imports a component as an image of the plugin, and returns the image's name.
pub(super) async fn import(
    api: &Api,
    plugin: &PluginName,
    component: Bytes,
) -> Result<String, PluginError> {
    // Reject archives before the import, which would pass a tenant's archive to Docker Engine.
    if is_archive(&component) {
        return Err(PluginError::new(
            PluginErrorKind::InvalidComponent,
            "the file is an archive, but a plugin must be a WebAssembly component",
        ));
    }
    api.current_view().await?;
    runtime(api)?;

    let plugin = plugin.clone();
    let bytes = component.clone();
    let image = joined(spawn_blocking(move || plugin.image(&bytes)).await)?;
    import_as(api, &image, component).await?;
    Ok(image)
}

pub(super) async fn import_as(api: &Api, image: &str, component: Bytes) -> Result<(), PluginError> {
    match api.server().import_image(image, component).await {
        Ok(_) => Ok(()),
        Err(status) if is_invalid_program(&status) => Err(PluginError::new(
            PluginErrorKind::InvalidComponent,
            status.message,
        )),
        Err(status) => Err(status.into()),
    }
}

/// Checks that an image implements a world, and can run in the pods of a template. Returns the
/// host's interfaces that it imports.
pub(super) async fn verify(
    api: &Api,
    image: &str,
    encoded_world: &'static [u8],
    template: &Value,
) -> Result<Vec<String>, PluginError> {
    let fuel = if counts_fuel(template) {
        FuelCounting::On
    } else {
        FuelCounting::Off
    };
    let checking = runtime(api)?.check_library(image, fuel);
    let CheckedLibrary {
        pre,
        restricted_imports,
        host_imports,
    } = checking.await.map_err(unusable)?;

    let comparing = spawn_blocking(move || check_world(pre.component(), encoded_world));
    joined(comparing.await)?.map_err(|mismatch| match mismatch {
        Mismatch::UnreadableWorld(_) => PluginError::invalid(mismatch),
        _ => PluginError::new(PluginErrorKind::WrongWorld, mismatch),
    })?;
    check_grants(&restricted_imports, template)?;
    Ok(host_imports)
}

pub(super) fn runtime(api: &Api) -> Result<Arc<WasmRuntime>, PluginError> {
    api.server().images.runtime().map_err(|_| {
        PluginError::invalid(
            "this process has no node that runs WebAssembly; build the cluster with `nodes(1)`",
        )
    })
}

pub(super) fn unusable(error: LibraryError) -> PluginError {
    let message = format!("the file cannot be used as a plugin: {error}");
    let kind = match error {
        LibraryError::Invalid(_) | LibraryError::NotLibrary(_) | LibraryError::CoreModule => {
            PluginErrorKind::InvalidComponent
        }
        LibraryError::MissingImports(_) | LibraryError::Link(_) => PluginErrorKind::MissingImport,
        _ => {
            let message = format!("the node cannot check the component: {error}");
            return Error::new(ErrorKind::Runtime, message).into();
        }
    };
    PluginError::new(kind, message)
}

fn check_grants(restricted_imports: &[String], template: &Value) -> Result<(), PluginError> {
    let granted: BTreeSet<&str> = grants_of(template).collect();
    let refused: Vec<&str> = restricted_imports
        .iter()
        .map(|import| without_version(import))
        .filter(|import| !granted.contains(import))
        .collect();
    if refused.is_empty() {
        return Ok(());
    }
    Err(PluginError::new(
        PluginErrorKind::NotGranted,
        format!(
            "the component imports {}, which the host has not granted to this plugin",
            refused.join(", ")
        ),
    ))
}
