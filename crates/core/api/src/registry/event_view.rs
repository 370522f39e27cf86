//! The `events.k8s.io/v1` view of Events. They are the same objects as in core/v1, but some fields
//! have different names.

use serde_json::{Map, Value};

use super::{Resource, autoscaler_view};
use crate::resources::EVENTS;

/// Pairs of field names in core/v1, which is the stored form, and in events.k8s.io/v1.
const NAMES: [(&str, &str); 7] = [
    ("count", "deprecatedCount"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("involvedObject", "regarding"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
];

impl Resource {
    /// Converts an object of this resource to the stored form. Does nothing unless
    /// [`Self::is_view`] is true.
    pub fn to_stored(&self, object: &mut Value) {
        if self.is_autoscaler_v1() {
            return autoscaler_view::to_v2(object);
        }
        self.rename(object, |(stored, shown)| (shown, stored));
    }

    /// Converts the stored form to an object of this resource. Does nothing unless
    /// [`Self::is_view`] is true.
    pub fn from_stored(&self, object: &mut Value) {
        if self.is_autoscaler_v1() {
            return autoscaler_view::to_v1(object);
        }
        self.rename(object, |(stored, shown)| (stored, shown));
    }

    fn rename(
        &self,
        object: &mut Value,
        direction: impl Fn((&'static str, &'static str)) -> (&'static str, &'static str),
    ) {
        if !self.is_view() || self.group_resource != EVENTS {
            return;
        }
        let Some(map) = object.as_object_mut() else {
            return;
        };
        let mut renamed = Map::new();
        for (old, new) in NAMES.map(direction) {
            if let Some(value) = map.remove(old) {
                renamed.insert(new.to_owned(), value);
            }
        }
        map.append(&mut renamed);
    }
}
