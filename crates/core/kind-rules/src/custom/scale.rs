//! The fields of a custom resource that back its `/scale` subresource.

use coracle_api::json::{object_mut, text};
use coracle_api::patch::{go_print, go_type};
use coracle_api::{Cause, DEPTH_MAX, Status};
use serde_json::Value;

use crate::validation::field::invalid_cause;

/// `subresources.scale`: paths such as `.spec.replicas`.
#[derive(Debug)]
pub struct ScalePaths {
    spec: String,
    status: String,
    /// Empty if the CRD has no `labelSelectorPath`.
    selector: String,
}

fn at<'a>(object: &'a Value, path: &str) -> &'a Value {
    coracle_api::json::at(object, path.trim_start_matches('.'))
}

impl ScalePaths {
    /// Returns the paths for an entry of `spec.versions`, or `None` if it has no scale subresource.
    pub fn of(version: &Value) -> Option<Self> {
        let scale = version["subresources"].get("scale")?;
        let [spec, status, selector] = [
            "specReplicasPath",
            "statusReplicasPath",
            "labelSelectorPath",
        ]
        .map(|field| text(scale, field).to_owned());
        Some(Self {
            spec,
            status,
            selector,
        })
    }

    /// Returns an object's desired replicas, observed replicas and selector.
    pub fn read<'a>(&self, object: &'a Value) -> (&'a Value, &'a Value, String) {
        let selector = at(object, &self.selector).as_str().unwrap_or_default();
        (
            at(object, &self.spec),
            at(object, &self.status),
            selector.to_owned(),
        )
    }

    /// Fails with a 500 if the object has no desired replicas, so that an autoscaler does not
    /// mistake that for zero.
    pub fn require_replicas(&self, object: &Value) -> Result<(), Status> {
        if at(object, &self.spec).is_null() {
            return Err(Status::internal(format!(
                "the spec replicas field {:?} does not exist",
                self.spec
            )));
        }
        Ok(())
    }

    /// Sets the desired replicas.
    pub fn write(&self, object: &mut Value, replicas: i64) -> Result<(), Status> {
        // A CRD may give a path of any length, so follow it only just beyond the depth limit. The
        // result is nested too deeply either way, and the server rejects it.
        let field = self
            .spec
            .split('.')
            .skip(1)
            .take(DEPTH_MAX + 1)
            .try_fold(object, object_mut);
        *field.ok_or_else(|| {
            Status::internal(format!("a parent of {} is not an object", self.spec))
        })? = replicas.into();
        Ok(())
    }

    pub(super) fn validate(&self, object: &Value, subresource: &str) -> Vec<Cause> {
        let mut causes = Vec::new();
        for path in [&self.spec, &self.status]
            .into_iter()
            .skip(usize::from(subresource == "status"))
        {
            let value = at(object, path);
            causes.extend(match value.as_i64() {
                Some(..0) => Some(invalid_cause(
                    path,
                    value,
                    "should be a non-negative integer",
                )),
                Some(0x8000_0000..) => Some(invalid_cause(
                    path,
                    value,
                    "should be less than or equal to 2147483647",
                )),
                None if !value.is_null() => Some(mistyped(path, value, "int64", &0.into())),
                _ => None,
            });
        }
        let selector = at(object, &self.selector);
        if !self.selector.is_empty() && !selector.is_null() && !selector.is_string() {
            causes.push(mistyped(&self.selector, selector, "string", &"".into()));
        }
        causes
    }
}

fn mistyped(path: &str, value: &Value, expected: &str, zero: &Value) -> Cause {
    let found = go_type(value);
    let detail = format!(
        "{path} accessor error: {} is of the type {found}, expected {expected}",
        go_print(value)
    );
    invalid_cause(path, zero, &detail)
}
