//! Admission of the images that belong to a namespace: no other namespace may run or mount them.

use coracle_api::Status;
use coracle_api::cluster::images::namespace_of_image;
use coracle_api::workload::pod;
use serde_json::Value;

use crate::context::Context;

/// Checks the images of a pod or a pod template.
///
/// # Errors
///
/// Returns 403 if the object names an image of another namespace. The error does not depend on
/// whether that image exists.
pub(super) fn admit(context: &Context<'_>, object: &Value) -> Result<(), Status> {
    let Some(template) = context.strategy.pod_template else {
        return Ok(());
    };
    let own = context.path.namespace.as_str();
    let is_foreign = |image: &&str| namespace_of_image(image).is_some_and(|of| of != own);
    let Some(image) = images(object, template).find(is_foreign) else {
        return Ok(());
    };
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    Err(Status::forbidden(
        &context.resource.group_resource,
        name,
        format!("the image {image:?} belongs to another namespace"),
    ))
}

/// The images of the pod template at a JSON pointer.
fn images<'a>(object: &'a Value, template: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let template = object.pointer(template).into_iter();
    template.flat_map(|template| pod::images(&template["spec"]))
}
