//! A plugin's name, and the names of its objects and images.

use std::fmt;

use coracle_api::ObjectKey;
use coracle_api::name::dns_label;
use coracle_api::resources::{DEPLOYMENTS, PODS};
use coracle_api::well_known::{PLUGIN_ACCOUNT_PREFIX, PLUGIN_IMAGE_HOST};
use sha2::{Digest as _, Sha256};

use super::error::{PluginError, PluginErrorKind};

/// How many hexadecimal digits of the component's SHA-256 hash make up its image's tag.
const TAG_DIGITS: usize = 32;

#[derive(Clone, Debug)]
pub(super) struct PluginName {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl PluginName {
    /// Parses `NAMESPACE/NAME`, or `NAME` for the namespace `default`.
    pub(super) fn parse(text: &str) -> Result<Self, PluginError> {
        let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
        if !dns_label(namespace).is_empty() || !dns_label(name).is_empty() {
            return Err(PluginError::invalid(format!(
                "the plugin name {text:?} must be NAME or NAMESPACE/NAME, where each part has up \
                 to 63 lowercase letters, digits and '-', and neither starts nor ends with '-'"
            )));
        }
        Ok(Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    pub(super) fn deployment(&self) -> ObjectKey {
        ObjectKey::new(DEPLOYMENTS, &self.namespace, &self.name)
    }

    /// Names the Deployment as the target of calls, logs and metrics.
    pub(super) fn target(&self) -> String {
        format!("{}/deployment/{}", self.namespace, self.name)
    }

    /// The name of the ServiceAccount, the Role and the RoleBinding, if the plugin needs them.
    pub(super) fn account(&self) -> String {
        format!("{PLUGIN_ACCOUNT_PREFIX}{}", self.name)
    }

    /// Names the image of a component. The same bytes get the same name on every host, so deploying
    /// them again changes nothing.
    pub(super) fn image(&self, component: &[u8]) -> String {
        format!("{}{}", self.image_prefix(), hash(component))
    }

    /// Names the temporary pod that initializes the plugin. Several hosts may initialize at once,
    /// so each node has its own pod and image.
    pub(super) fn initializing_pod(&self, node: &str) -> ObjectKey {
        let name = format!("{}-initialize-{:.8}", self.name, hash(node.as_bytes()));
        ObjectKey::new(PODS, &self.namespace, &name)
    }

    pub(super) fn initializing_image(&self, component: &[u8], node: &str) -> String {
        format!("{}-{:.8}", self.image(component), hash(node.as_bytes()))
    }

    /// Returns whether an image is a version of this plugin. A user may have put another image into
    /// the Deployment.
    pub(super) fn owns_image(&self, image: &str) -> bool {
        image.starts_with(&self.image_prefix())
    }

    fn image_prefix(&self) -> String {
        format!("{PLUGIN_IMAGE_HOST}/{self}:")
    }

    pub(super) fn not_found(&self) -> PluginError {
        PluginError::new(
            PluginErrorKind::NotFound,
            format!("the plugin {self} does not exist"),
        )
    }
}

impl fmt::Display for PluginName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))[..TAG_DIGITS].to_owned()
}
