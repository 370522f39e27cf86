//! What the user has written for a service, apart from how this version translates it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::canonical_json;
use coracle_api::name::fingerprint;
use coracle_api::typed::{AnyObject, Container, PodSpec};
use coracle_api::workload::pod::escape_references;
use serde_json::{Value, json};

use crate::pod::Draft;
use crate::service::Service;

/// Hashes what the user has written for a service: its keys, and the images, files and volumes that
/// they name. Later versions must arrive at the same hash.
pub(crate) fn hash(draft: &Draft<'_>, restarts_with: &[&Service]) -> String {
    let pod = PodSpec(&draft.pod);
    let secrets = Secrets::of(&draft.supporting);
    let containers = pod.init_and_main_containers();
    // What follows the last colon identifies the contents, however the cluster names the image.
    let images = containers.map(|container| container.image().rsplit(':').next());
    let files = pod
        .volumes()
        .map(|it| secrets.data(it.secret().secret_name()));
    let files = files
        .filter_map(Value::as_object)
        .flat_map(|it| it.values());
    let mut files = Vec::from_iter(files.filter_map(Value::as_str));
    files.sort_unstable();
    fingerprint(&canonical_json(&json!({
        "service": draft.key.raw,
        "images": Vec::from_iter(images),
        "files": files,
        "claims": Vec::from_iter(draft.claims.keys()),
        "restartsWith": Vec::from_iter(restarts_with.iter().map(|it| &it.definition)),
    })))
}

/// The `data` of Secrets, by name.
pub(crate) struct Secrets<'a>(BTreeMap<&'a str, &'a Value>);

impl<'a> Secrets<'a> {
    pub(crate) fn of(objects: impl IntoIterator<Item = &'a Value>) -> Self {
        let secrets = objects
            .into_iter()
            .filter(|it| AnyObject(it).kind() == "Secret");
        Self(
            secrets
                .map(|it| (AnyObject(it).metadata().name(), &it["data"]))
                .collect(),
        )
    }

    pub(crate) fn data(&self, name: &str) -> &'a Value {
        self.0.get(name).copied().unwrap_or(&Value::Null)
    }

    /// Returns a container's variables, with their values as a manifest would spell them.
    pub(crate) fn variables<'c>(&self, container: Container<'c>) -> BTreeMap<&'c str, String> {
        let mut variables = BTreeMap::new();
        for variable in container.env() {
            let source = variable.value_from().secret_key_ref();
            let stored = self.data(source.name())[source.key()].as_str();
            let value = match stored.and_then(|text| STANDARD.decode(text).ok()) {
                Some(bytes) => escape_references(&String::from_utf8_lossy(&bytes)),
                None => variable.value().to_owned(),
            };
            variables.insert(variable.name(), value);
        }
        variables
    }
}
