//! What an initialized plugin's image was made from.
//!
//! The pods' template records that as three hashes, `SETTINGS.INPUTS.WORLD`. The first two decide
//! whether the plugin is initialized again, so they follow only from what its host has written, and
//! must be the same in every later version. The third only says against which world the component
//! was checked, in an encoding that changes with wasmtime.

use coracle_api::annotations::PLUGIN_INITIALIZED;
use coracle_api::canonical_json;
use coracle_api::typed::Pod;
use serde_json::Value;

use super::name::hash;

/// How an encoded world names the tool that has made it. Seven bytes of its version follow.
const ENCODER: &[u8] = b"wit-component\x07";
/// The releases of that tool, without their last digit, in the versions that recorded two hashes.
const FORMER_ENCODERS: [&str; 2] = ["0.254.", "0.264."];

/// What an initialization depends on, besides the settings.
pub(super) struct Inputs {
    pub(super) key_hash: String,
    pub(super) component_hash: String,
    pub(super) world: &'static [u8],
}

/// Whether the current image of a plugin can stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    Yes,
    /// Only if the component also implements the present world.
    AfterCheck,
    No,
}

impl Inputs {
    fn hash(&self) -> String {
        hash(format!("{}{}", self.key_hash, self.component_hash).as_bytes())
    }

    /// Completes the origin of an initialized template, which has at least the settings' hash.
    pub(super) fn record_in(&self, template: &mut Value) {
        if let Some(settings) = settings_of(template) {
            let origin = format!("{settings}.{}.{}", self.hash(), hash(self.world));
            template["metadata"]["annotations"][PLUGIN_INITIALIZED] = origin.into();
        }
    }

    /// Compares the template that has the current image with the one that is about to replace it.
    pub(super) fn reuse(&self, previous: &Value, next: &Value) -> Reuse {
        let parts = Vec::from_iter(origin_of(previous).into_iter().flat_map(|it| it.split('.')));
        let has_same_settings = |settings: &str| {
            settings_of(next).is_some_and(|it| it == settings || former_settings(next) == settings)
        };
        match parts[..] {
            [settings, ..] if !has_same_settings(settings) => Reuse::No,
            [_, inputs, world] if inputs == self.hash() && world == hash(self.world) => Reuse::Yes,
            [_, inputs, _] if inputs == self.hash() => Reuse::AfterCheck,
            [_, inputs] if self.former_hashes().any(|former| former == inputs) => Reuse::Yes,
            _ => Reuse::No,
        }
    }

    /// Returns what earlier versions would have recorded. Their hash included the encoded world,
    /// which differs only in the version of its encoder.
    fn former_hashes(&self) -> impl Iterator<Item = String> {
        let mut windows = self.world.windows(ENCODER.len());
        let start = windows.rposition(|window| window == ENCODER);
        let versions = FORMER_ENCODERS
            .into_iter()
            .flat_map(|release| (0..10).map(move |patch| format!("{release}{patch}")));
        versions.filter_map(move |version| {
            let mut world = self.world.to_vec();
            let place = world[start? + ENCODER.len()..].get_mut(..version.len())?;
            place.copy_from_slice(version.as_bytes());
            let inputs = format!("{}{}{}", self.key_hash, self.component_hash, hash(&world));
            Some(hash(inputs.as_bytes()))
        })
    }
}

/// Returns the origin of a template, or `None` if the plugin is not initialized.
pub(super) fn origin_of(template: &Value) -> Option<&str> {
    let annotations = Pod(template).metadata().annotations();
    annotations.get(PLUGIN_INITIALIZED)
}

fn settings_of(template: &Value) -> Option<&str> {
    origin_of(template)?.split('.').next()
}

/// Returns the hash that earlier versions recorded for the settings: that of the new template.
fn former_settings(template: &Value) -> String {
    let mut template = template.clone();
    if let Some(annotations) = template["metadata"]["annotations"].as_object_mut() {
        annotations.remove(PLUGIN_INITIALIZED);
    }
    hash(&canonical_json(&template))
}
