//! Starts a node's WebAssembly runtime, which owns the node's image store.

use std::path::PathBuf;
use std::sync::Arc;

use coracle_images::{ImageStore, Registries};
use coracle_member_handle::{Error, ErrorKind};
use coracle_runtime::{RuntimeHost, canonical_image_name};
use coracle_runtime_wasm::{Interface, NodeMemory, Placement, WasmOptions, WasmRuntime};
use coracle_sandbox::virtual_disk::NodeDisk;

use super::Image;

/// The settings of a node's WebAssembly runtime.
#[derive(Debug)]
pub struct WasmSettings<'a> {
    /// The member's data directory, which holds the runtime's state.
    pub directory: Option<&'a coracle_disk::DataDirectory>,
    /// The directory for compiled code, if there is no data directory.
    pub code_cache: Option<PathBuf>,
    pub compiler: Option<coracle_runtime_wasm::ChildCompiler>,
    /// The node's pod capacity.
    pub pods: u32,
    /// The stack size of a guest, in bytes.
    pub stack: Option<u64>,
    pub placement: Placement,
    pub shuffles_guests: bool,
    pub cpu_speed: Option<std::num::NonZeroU32>,
    /// The store from the node's previous start, if it was retained.
    pub images: Option<Arc<ImageStore>>,
    pub virtual_disk: Option<NodeDisk>,
    /// The node's replicated volumes, if it can have any.
    pub volumes: Option<Arc<dyn coracle_volume::Volumes>>,
    pub memory: Arc<NodeMemory>,
    pub builtin: Vec<Image>,
    pub registries: Registries,
    pub interfaces: Vec<Interface>,
    pub formats: Vec<Arc<dyn coracle_runtime_wasm::ApplicationFormat>>,
    pub tracer: Option<Arc<dyn coracle_telemetry::Tracer>>,
    pub fuel_recorder: Arc<dyn coracle_runtime_wasm::FuelRecorder>,
    pub usage_observer: Option<coracle_runtime_wasm::UsageObserver>,
}

/// Starts a node's WebAssembly runtime.
pub fn start(
    settings: WasmSettings<'_>,
    host: Arc<dyn RuntimeHost>,
) -> Result<Arc<WasmRuntime>, Error> {
    let WasmSettings {
        directory,
        code_cache,
        compiler,
        pods,
        stack,
        placement,
        shuffles_guests,
        cpu_speed,
        images,
        virtual_disk,
        volumes,
        memory,
        builtin,
        registries,
        interfaces,
        formats,
        tracer,
        fuel_recorder,
        usage_observer,
    } = settings;
    let mut options = WasmOptions::default();
    options.state_dir = directory.map(|directory| directory.path().join("wasm"));
    options.code_cache = code_cache;
    options.compiler = compiler;
    // Each pod may need one instance for its container and another for a request, probe or
    // session.
    options.max_instances = options.max_instances.max(pods.saturating_mul(2));
    options.stack_bytes = stack.unwrap_or(options.stack_bytes);
    options.placement = placement;
    options.volumes = volumes;
    options.shuffles_guests = shuffles_guests;
    options.cpu_speed = cpu_speed.unwrap_or(options.cpu_speed);
    options.images = images;
    options.virtual_disk = virtual_disk;
    options.memory = memory;
    options.registries = Some(registries);
    options.interfaces = interfaces;
    options.formats = formats;
    options.tracer = tracer;
    options.fuel_recorder = Some(fuel_recorder);
    options.usage_observer = usage_observer;
    options.builtin_names = builtin
        .iter()
        .filter_map(|image| canonical_image_name(&image.name).ok())
        .collect();
    if !builtin.is_empty() {
        options.builtin_images = Some(Arc::new(move |name: &str| find(&builtin, name)));
    }
    if let Some(directory) = directory
        && options.images.is_none()
    {
        let store = ImageStore::of_member(directory, options.builtin_images.clone());
        options.images = Some(Arc::new(store.map_err(|error| cannot_start(error.into()))?));
    }
    WasmRuntime::new(options, host).map_err(|source| match source {
        coracle_runtime_wasm::Error::Interface(error) => {
            Error::new(ErrorKind::Invalid, error.to_string())
        }
        coracle_runtime_wasm::Error::Stack(_) => Error::new(ErrorKind::Invalid, source.to_string()),
        source => cannot_start(source),
    })
}

fn cannot_start(source: coracle_runtime_wasm::Error) -> Error {
    let message = "the WebAssembly runtime cannot be started";
    Error::new(ErrorKind::Runtime, message).because(source)
}

fn find(images: &[Image], name: &str) -> Option<Arc<[u8]>> {
    let canonical = |name: &str| canonical_image_name(name).ok();
    images
        .iter()
        .find(|image| canonical(&image.name).as_deref() == Some(name))
        .map(|image| Arc::clone(&image.bytes))
}
