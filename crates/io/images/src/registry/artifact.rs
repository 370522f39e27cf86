//! Classifies a manifest as a WebAssembly artifact (CNCF, legacy or plain files), an application, a
//! WASI image, or none of these. This module does no I/O.

use std::collections::BTreeMap;

use coracle_api::phrases::NOT_WEBASSEMBLY;
use coracle_runtime::RuntimeKind;
use serde_json::Value;

use super::manifest::{IndexEntry, OciDescriptor, OciImageIndex, OciImageManifest};
use super::unpack::{is_plain_file, title};
use crate::files::{ImageConfig, has_wasm_extension};

/// The config media types of WebAssembly artifacts: the CNCF's, and the one used by wasm-to-oci and
/// Krustlet.
const WASM_CONFIGS: [&str; 2] = [
    "application/vnd.wasm.config.v0+json",
    "application/vnd.wasm.config.v1+json",
];
/// The media types of layers that hold a bare module or component.
const WASM_LAYERS: [&str; 4] = [
    "application/wasm",
    "application/vnd.wasm.content.layer.v1+wasm",
    "application/vnd.module.wasm.content.layer.v1+wasm",
    "application/vnd.bytecodealliance.wasm.component.layer.v0+wasm",
];
/// The media type suffix of an application's description.
const DESCRIPTION: &str = "+config";
/// The operating systems of WebAssembly images.
const WASI: [&str; 4] = ["wasi", "wasip1", "wasip2", "wasip3"];
/// The annotation that `crun` and `buildah` use to mark an image of another platform as holding a
/// module.
const COMPAT_ANNOTATION: &str = "module.wasm.image/variant";
/// The maximum number of layers in a WebAssembly image with a file system.
const LAYERS_MAX: usize = 32;

/// The reason why this runtime cannot run an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    /// The runtime that could run the image, if any.
    pub(super) kind: Option<RuntimeKind>,
    /// The reason, as a sentence that starts with "it".
    pub(super) reason: String,
}

/// The parts of an image to fetch.
#[derive(Debug)]
pub(super) enum Plan {
    /// This layer is the module.
    Layer(OciDescriptor),
    /// The layers are named files and directories, and at least one is a module.
    Files,
    /// One layer describes an application and refers to the others by digest. At least one of them
    /// is a program.
    Application(Described),
    /// The layers form a file system, and the config says which file is the module. `marked` is set
    /// if the manifest has the compatibility annotation.
    Config { marked: bool },
}

/// The layers of an application that the store keeps track of.
#[derive(Clone, Debug)]
pub(crate) struct Described {
    pub(crate) description: OciDescriptor,
    /// The digest of the first program.
    pub(crate) program: String,
}

fn refuse(reason: impl Into<String>) -> Refusal {
    Refusal {
        kind: None,
        reason: reason.into(),
    }
}

fn container(platforms: &str) -> Refusal {
    let reason = format!("it is a container image ({platforms}), {NOT_WEBASSEMBLY}");
    Refusal {
        kind: Some(RuntimeKind::Container),
        reason,
    }
}

/// Returns the digest of the WebAssembly image in an index.
pub(super) fn choose(index: &OciImageIndex) -> Result<String, Refusal> {
    let platform = |entry: &IndexEntry| {
        let platform = entry.platform.as_ref()?;
        Some((platform.os.clone(), platform.architecture.clone()))
    };
    let wasi = |os: &str, architecture: &str| WASI.contains(&os) && architecture == "wasm";
    let found = index
        .manifests
        .iter()
        .find(|entry| platform(entry).is_some_and(|(os, arch)| wasi(&os, &arch)));
    if let Some(entry) = found {
        return Ok(entry.digest.clone());
    }
    // An index with a single entry need not name a platform. The manifest is checked later.
    if let [only] = index.manifests.as_slice()
        && only.platform.is_none()
    {
        return Ok(only.digest.clone());
    }
    // Attestations from builders have the platform `unknown`.
    let named = index
        .manifests
        .iter()
        .filter_map(platform)
        .filter(|(os, _)| os != "unknown");
    let platforms: Vec<String> = named
        .map(|(os, architecture)| format!("{os}/{architecture}"))
        .collect();
    if platforms.is_empty() {
        return Err(refuse("it is an index without an image for wasi/wasm"));
    }
    Err(container(&platforms.join(", ")))
}

/// Like [`choose`], but for an image volume. Its files are never run, so the first Linux image is
/// an acceptable fallback.
pub(super) fn choose_for_files(index: &OciImageIndex) -> Result<String, Refusal> {
    let mut entries = index.manifests.iter();
    let linux = entries.find(|entry| {
        entry
            .platform
            .as_ref()
            .is_some_and(|platform| platform.os == "linux")
    });
    choose(index).or_else(|refusal| linux.map(|entry| entry.digest.clone()).ok_or(refusal))
}

/// Decides which parts of an image to fetch.
pub(super) fn plan(manifest: &OciImageManifest) -> Result<Plan, Refusal> {
    let config = manifest.config.media_type.as_str();
    let layers = manifest.layers.as_slice();
    let is_wasm = |layer: &OciDescriptor| WASM_LAYERS.contains(&layer.media_type.as_str());
    if let Some(description) = layers
        .iter()
        .find(|layer| layer.media_type.ends_with(DESCRIPTION))
    {
        let without = || {
            refuse(format!(
                "it is an artifact of type {:?} without a program",
                description.media_type
            ))
        };
        let program = layers
            .iter()
            .find(|layer| is_wasm(layer))
            .ok_or_else(without)?
            .digest
            .clone();
        return Ok(Plan::Application(Described {
            description: description.clone(),
            program,
        }));
    }
    if config.ends_with(DESCRIPTION) {
        return Err(refuse(format!(
            "it is an application in an early form of {config:?}; push it with a newer tool"
        )));
    }
    let is_image =
        config.ends_with("image.config.v1+json") || config.ends_with("container.image.v1+json");
    // `oras push` identifies its files only by name, not by media type.
    let is_named_wasm = |layer| {
        is_plain_file(layer) && title(layer).is_some_and(|name| has_wasm_extension(name.as_ref()))
    };
    if !is_image
        && layers.iter().all(|layer| title(layer).is_some())
        && layers.iter().any(is_named_wasm)
    {
        return Ok(if let [layer] = layers {
            Plan::Layer(layer.clone())
        } else {
            Plan::Files
        });
    }
    if WASM_CONFIGS.contains(&config) || layers.iter().any(is_wasm) {
        return match layers {
            [layer] if is_wasm(layer) => Ok(Plan::Layer(layer.clone())),
            [layer] => Err(refuse(format!(
                "it is a WebAssembly artifact with a layer of type {:?}",
                layer.media_type
            ))),
            [] => Err(refuse("it is a WebAssembly artifact without a layer")),
            layers => Err(refuse(format!(
                "it is a WebAssembly artifact with {} layers, and may have one",
                layers.len()
            ))),
        };
    }
    if !is_image {
        let kind = manifest.artifact_type.as_deref().unwrap_or(config);
        return Err(refuse(format!(
            "it is an artifact of type {kind:?}, {NOT_WEBASSEMBLY}"
        )));
    }
    if layers.len() > LAYERS_MAX {
        return Err(container(&format!("{} layers", layers.len())));
    }
    let annotated =
        |annotations: &BTreeMap<String, String>| annotations.contains_key(COMPAT_ANNOTATION);
    let marked = manifest.annotations.as_ref().is_some_and(annotated);
    Ok(Plan::Config { marked })
}

/// Checks that an artifact's config targets WebAssembly and WASI.
pub(super) fn check_artifact(config: &[u8]) -> Result<(), Refusal> {
    // The legacy format has an empty config.
    let Ok(config) = serde_json::from_slice::<Value>(config) else {
        return Ok(());
    };
    let text = |field: &str| config[field].as_str().unwrap_or_default();
    let os = text("os");
    let architecture = text("architecture");
    if !architecture.is_empty() && architecture != "wasm" {
        return Err(refuse(format!(
            "it is an artifact for the architecture {architecture:?}, not \"wasm\""
        )));
    }
    if !os.is_empty() && !WASI.contains(&os) {
        return Err(refuse(format!(
            "it is an artifact for the system {os:?}, none of {}",
            WASI.join(", ")
        )));
    }
    Ok(())
}

/// Parses the command and environment from the config of an image that has a file system.
pub(super) fn entry(config: &[u8], marked: bool) -> Result<ImageConfig, Refusal> {
    let value: Value = serde_json::from_slice(config)
        .map_err(|error| refuse(format!("its config cannot be read: {error}")))?;
    let text = |field: &str| value[field].as_str().unwrap_or_default();
    let os = text("os");
    let architecture = text("architecture");
    let own = &value["config"];
    let list = |field: &str| -> Vec<String> {
        own[field]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|item| item.as_str().map(str::to_owned))
            .collect()
    };
    let image = ImageConfig {
        entrypoint: list("Entrypoint"),
        cmd: list("Cmd"),
        env: list("Env"),
        working_dir: own["WorkingDir"].as_str().unwrap_or_default().to_owned(),
        application: None,
    };
    let is_wasi = WASI.contains(&os) && architecture == "wasm";
    if !marked && !is_wasi {
        return Err(container(&format!("{os}/{architecture}")));
    }
    let program = image.entrypoint.first().or(image.cmd.first());
    if let Some(program) = program.filter(|program| !has_wasm_extension(program.as_ref())) {
        return Err(refuse(format!(
            "it is an image for {os}/{architecture} whose entry point {program:?} is not a .wasm file"
        )));
    }
    Ok(image)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn manifest(config: &str, layers: &[&str]) -> OciImageManifest {
        let descriptor = |kind: &&str| json!({"mediaType": kind, "digest": "sha256:00", "size": 1});
        let layers: Vec<Value> = layers.iter().map(descriptor).collect();
        let value = json!({"schemaVersion": 2, "config": descriptor(&config), "layers": layers});
        serde_json::from_value(value).unwrap()
    }

    #[track_caller]
    fn refusal(config: &str, layers: &[&str]) -> String {
        plan(&manifest(config, layers)).unwrap_err().reason
    }

    #[test]
    fn artifacts_of_all_known_formats_are_one_layer() {
        for config in WASM_CONFIGS
            .into_iter()
            .chain(["application/vnd.oci.image.config.v1+json"])
        {
            for layer in WASM_LAYERS {
                assert!(
                    matches!(plan(&manifest(config, &[layer])), Ok(Plan::Layer(_))),
                    "{config} {layer}"
                );
            }
        }
    }

    #[test]
    fn plain_files_of_oras_are_webassembly_if_one_is_named_so() {
        let pushed = |names: &[&str]| {
            let layers = vec!["application/vnd.oci.image.layer.v1.tar"; names.len()];
            let mut manifest = manifest("application/vnd.oci.empty.v1+json", &layers);
            for (layer, name) in manifest.layers.iter_mut().zip(names) {
                layer.annotations =
                    Some([("org.opencontainers.image.title".into(), (*name).into())].into());
            }
            plan(&manifest)
        };
        assert!(matches!(pushed(&["hello.wasm"]), Ok(Plan::Layer(_))));
        assert!(matches!(
            pushed(&["index.html", "hello.wasm"]),
            Ok(Plan::Files)
        ));
        assert!(
            pushed(&["index.html"])
                .unwrap_err()
                .reason
                .contains("not WebAssembly")
        );
    }

    #[test]
    fn an_unsupported_artifact_is_refused_with_its_type() {
        let wasm = WASM_CONFIGS[0];
        assert!(
            refusal(wasm, &["application/wasm", "application/wasm"])
                .contains("with 2 layers, and may have one")
        );
        assert!(refusal(wasm, &[]).contains("without a layer"));
        assert!(refusal(wasm, &["application/x-tar"]).contains("\"application/x-tar\""));
        assert!(
            refusal("application/vnd.acme+config", &[WASM_LAYERS[1]])
                .contains("push it with a newer tool")
        );
        assert!(refusal(wasm, &["application/vnd.acme+config"]).contains("without a program"));
        assert!(refusal("application/vnd.cncf.helm.config.v1+json", &["x"]).contains("helm"));
        let foreign = check_artifact(br#"{"architecture": "arm64", "os": "wasip2"}"#).unwrap_err();
        assert!(foreign.reason.contains("architecture \"arm64\""));
        assert_eq!(
            check_artifact(br#"{"architecture": "wasm", "os": "wasip2"}"#),
            Ok(())
        );
        assert_eq!(check_artifact(b"{}"), Ok(()));
    }

    #[test]
    fn an_image_for_linux_is_a_container_image() {
        let config =
            json!({"os": "linux", "architecture": "amd64", "config": {"Entrypoint": ["/app"]}})
                .to_string();
        let refused = entry(config.as_bytes(), false).unwrap_err();
        assert_eq!(refused.kind, Some(RuntimeKind::Container));
        assert_eq!(
            refused.reason,
            "it is a container image (linux/amd64), not WebAssembly"
        );
    }

    #[test]
    fn an_image_for_wasi_is_the_file_that_its_entry_point_names() {
        let config = json!({"os": "wasi", "architecture": "wasm", "config":
            {"Entrypoint": ["/app.wasm", "serve"], "Cmd": ["--port=1"], "Env": ["A=1"], "WorkingDir": "/data"}});
        let image = entry(config.to_string().as_bytes(), false).unwrap();
        assert_eq!(
            (image.entrypoint[0].as_str(), image.cmd.as_slice()),
            ("/app.wasm", ["--port=1".to_owned()].as_slice())
        );
        let shell = json!({"os": "wasip1", "architecture": "wasm", "config": {"Cmd": ["/bin/sh"]}})
            .to_string();
        assert!(
            entry(shell.as_bytes(), false)
                .unwrap_err()
                .reason
                .contains("is not a .wasm file")
        );
    }

    #[test]
    fn of_several_images_the_one_for_wasi_is_taken() {
        let entry = |os: &str, architecture: &str, digest: &str| {
            json!({"mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest, "size": 1,
                "platform": {"os": os, "architecture": architecture}})
        };
        let index = |entries: Vec<Value>| -> OciImageIndex {
            serde_json::from_value(json!({"schemaVersion": 2, "manifests": entries})).unwrap()
        };
        let linux = entry("linux", "amd64", "sha256:01");
        assert_eq!(
            choose(&index(vec![
                linux.clone(),
                entry("wasi", "wasm", "sha256:02")
            ])),
            Ok("sha256:02".into())
        );
        let refused = choose(&index(vec![
            linux,
            entry("unknown", "unknown", "sha256:03"),
        ]))
        .unwrap_err();
        assert_eq!(refused, container("linux/amd64"));
    }
}
