//! Whether a node has the runtime and the architecture for a pod.
//!
//! A pod can select its runtime with a RuntimeClass or an annotation. Otherwise its images
//! determine the runtime. The cluster knows about imported images, and about container images that
//! some node has tried to pull. Workers are not trusted, so a worker's pulls count only for its own
//! node.

use std::collections::BTreeSet;

use coracle_api::cluster::images::{
    CONTAINER_HANDLER, CONTAINER_IMAGES, ClusterImage, ContainerImages, ImageVersion, PullOutcome,
};
use coracle_api::phrases::scheduling::RUNTIME;
use coracle_api::resources::RUNTIME_CLASSES;
use coracle_api::well_known::{ARCH_LABEL, WORKER_ROLE};
use coracle_api::{Fields, Object, ObjectKey};
use coracle_runtime::canonical_image_name;
use coracle_store::View;
use serde_json::Value;

/// The pod annotation that selects a runtime handler, as in crun.
const HANDLER_ANNOTATION: &str = "run.oci.handler";
const NODE: Fields = Fields::Only(&[
    (
        "metadata",
        Fields::Only(&[(
            "annotations",
            Fields::Only(&[(CONTAINER_IMAGES, Fields::All)]),
        )]),
    ),
    ("status", Fields::Only(&[("runtimeHandlers", Fields::All)])),
]);
const POD: Fields = Fields::Only(&[
    (
        "metadata",
        Fields::Only(&[(
            "annotations",
            Fields::Only(&[(HANDLER_ANNOTATION, Fields::All)]),
        )]),
    ),
    (
        "spec",
        Fields::Only(&[
            ("containers", IMAGE),
            ("initContainers", IMAGE),
            ("runtimeClassName", Fields::All),
        ]),
    ),
]);
const IMAGE: Fields = Fields::Only(&[("image", Fields::All)]);

/// The runtime information that a node publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRuntimes {
    handlers: BTreeSet<String>,
    architecture: String,
    images: ContainerImages,
    is_worker: bool,
}

impl NodeRuntimes {
    /// Reads a Node. Returns `None` if it lists no handlers, like a fake node. Such a node accepts
    /// every pod.
    pub fn of(node: &Object) -> Option<Self> {
        let fields = node.fields(NODE);
        let handlers = fields["status"]["runtimeHandlers"].as_array()?.iter();
        let images = fields["metadata"]["annotations"][CONTAINER_IMAGES].as_str();
        Some(Self {
            handlers: handlers
                .filter_map(|handler| Some(handler["name"].as_str()?.to_owned()))
                .collect(),
            architecture: node
                .metadata()
                .labels
                .get(ARCH_LABEL)
                .cloned()
                .unwrap_or_default(),
            images: images
                .and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default(),
            is_worker: node.metadata().labels.contains_key(WORKER_ROLE),
        })
    }

    /// Whether the node has a usable Docker Engine.
    pub fn runs_containers(&self) -> bool {
        self.handlers.contains(CONTAINER_HANDLER)
    }

    /// Whether the node can run an imported image.
    pub fn runs(&self, image: &ImageVersion) -> bool {
        match &image.architecture {
            Some(architecture) => self.runs_containers() && *architecture == self.architecture,
            None => self.handlers.contains("wasm"),
        }
    }
}

/// A pod's runtime and architecture requirements, as far as the cluster knows them.
#[derive(Debug, Default)]
pub struct Needs {
    handlers: BTreeSet<String>,
    /// The architectures of the pod's imported container images.
    architectures: BTreeSet<String>,
    /// The architectures for which a registry lacks one of the pod's images.
    excluded: BTreeSet<String>,
    /// The canonical names of the pod's images that come from a registry.
    pulled_images: Vec<String>,
    /// Whether the pod chooses its runtime itself.
    names_handler: bool,
    /// Whether one of the pod's images may be a container image that no node has tried to pull yet.
    pub(crate) is_uncertain: bool,
}

impl Needs {
    /// Computes the requirements of a stored pod in a cluster with these nodes.
    pub fn of(view: &View, pod: &Object, nodes: &[&NodeRuntimes]) -> Self {
        let pod = pod.fields(POD);
        let mut needs = Self::default();
        let class = pod["spec"]["runtimeClassName"].as_str();
        let class =
            class.and_then(|name| view.typed::<Value>(&ObjectKey::new(RUNTIME_CLASSES, "", name)));
        let named = [&pod["metadata"]["annotations"][HANDLER_ANNOTATION]].into_iter();
        let named = named.chain(class.as_ref().map(|class| &class["handler"]));
        needs
            .handlers
            .extend(named.filter_map(Value::as_str).map(str::to_owned));
        let is_named = !needs.handlers.is_empty();
        needs.names_handler = is_named;
        // Ignore an unknown handler, so that the pod is placed and its node reports the error, as
        // in Kubernetes. Coracle's own handlers stay required, because a node that has one may
        // still join.
        let is_offered =
            |handler: &String| nodes.iter().any(|node| node.handlers.contains(handler));
        needs.handlers.retain(|handler| {
            [CONTAINER_HANDLER, "runc", "wasm"].contains(&handler.as_str()) || is_offered(handler)
        });
        let containers = ["initContainers", "containers"]
            .into_iter()
            .filter_map(|list| pod["spec"][list].as_array());
        for name in containers
            .flatten()
            .filter_map(|one| canonical_image_name(one["image"].as_str()?).ok())
        {
            let imported = view
                .object(&ClusterImage::key(&name))
                .and_then(|object| ClusterImage::of(object));
            let mut is_container = false;
            if let Some(image) = imported.filter(|image| !image.is_removed) {
                is_container = image.version.architecture.is_some();
                needs.architectures.extend(image.version.architecture);
            } else {
                let trusted = nodes.iter().filter(|node| !node.is_worker);
                for (node, pulled) in
                    trusted.filter_map(|node| Some((node, node.images.get(&name)?)))
                {
                    is_container = true;
                    needs.excluded.extend(
                        (*pulled == PullOutcome::OtherArchitecture)
                            .then(|| node.architecture.clone()),
                    );
                }
                needs.is_uncertain |= !is_container && !is_named;
                needs.pulled_images.push(name);
            }
            // An image name can have a variant for each runtime, so the pod's own choice takes
            // precedence.
            needs
                .handlers
                .extend((is_container && !is_named).then(|| CONTAINER_HANDLER.to_owned()));
        }
        needs
    }

    /// Whether one of the pod's images may have to be pulled from a registry.
    pub(crate) fn may_need_registry(&self) -> bool {
        !self.pulled_images.is_empty()
    }

    /// Whether the pod is known to have a Linux container.
    pub(crate) fn has_container(&self) -> bool {
        self.handlers.contains(CONTAINER_HANDLER) || self.handlers.contains("runc")
    }

    /// Returns why a node cannot run the pod, worded for the scheduler's message, or `None` if it
    /// can.
    pub fn refusal(&self, node: &NodeRuntimes) -> Option<String> {
        if let Some(handler) = self.handlers.difference(&node.handlers).next() {
            return Some(format!("{RUNTIME}{handler}"));
        }
        let own_pulls: Vec<PullOutcome> = self
            .pulled_images
            .iter()
            .filter_map(|name| node.images.get(name))
            .copied()
            .collect();
        if !own_pulls.is_empty() && !self.names_handler && !node.runs_containers() {
            return Some(format!("{RUNTIME}{CONTAINER_HANDLER}"));
        }
        let is_foreign = self
            .architectures
            .iter()
            .any(|architecture| *architecture != node.architecture);
        (is_foreign
            || own_pulls.contains(&PullOutcome::OtherArchitecture)
            || self.excluded.contains(&node.architecture))
        .then(|| "node(s) didn't match the architecture of the pod's image".to_owned())
    }
}
