//! A container's spec, stored as JSON text while its pod is idle.

use std::sync::OnceLock;

use coracle_api::typed::{Container, ResourceRequirements};
use serde_json::Value;

/// A container's spec. The decoded form is several times larger than the text.
#[derive(Debug)]
pub(crate) struct Spec {
    /// The name, which is readable without decoding.
    pub(crate) name: String,
    text: Box<[u8]>,
    value: OnceLock<Box<Value>>,
}

impl Spec {
    pub(crate) fn new(container: Container<'_>) -> Self {
        let value = OnceLock::from(Box::new(container.json().clone()));
        Self {
            name: container.name().into(),
            text: Box::default(),
            value,
        }
    }

    pub(crate) fn fields(&self) -> Container<'_> {
        Container(
            self.value
                .get_or_init(|| serde_json::from_slice(&self.text).expect("`rest` wrote the text")),
        )
    }

    /// Replaces only the resources, because a new image requires a restart.
    pub(crate) fn resize(&mut self, resources: ResourceRequirements<'_>) {
        let mut value = self.fields().json().clone();
        value["resources"] = resources.json().clone();
        *self = Self::new(Container(&value));
    }

    /// Drops the decoded form until its next use.
    pub(crate) fn rest(&mut self) {
        // The text only needs to be written once, because every change builds a new `Spec`.
        if let Some(value) = self.value.take().filter(|_| self.text.is_empty()) {
            self.text = serde_json::to_vec(&value)
                .expect("a container is JSON")
                .into();
        }
    }
}
