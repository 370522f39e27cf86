//! Translates `pre_start` into init containers.
//!
//! A step gets the service's variables and mounts. From version 5.6 on, Compose also copies the
//! service's other container keys into each step, and those apply as they do to the service.

use coracle_api::json::{push, set};
use serde_json::{Value, json};

use crate::image::User;
use crate::key::Key;
use crate::pod::Draft;
use crate::{PRE_START_PREFIX, set_variable, workload};

/// The keys that a step may share with its service, and the fields of the container that they set.
/// Any other such key concerns the whole pod, is read here, or has no effect.
const INHERITED: [(&[&str], &[&str]); 7] = [
    (&["cpus", "mem_limit", "mem_reservation"], &["resources"]),
    (
        &["read_only"],
        &["securityContext", "readOnlyRootFilesystem"],
    ),
    (
        &["cap_add", "cap_drop"],
        &["securityContext", "capabilities"],
    ),
    (
        &["security_opt"],
        &["securityContext", "allowPrivilegeEscalation"],
    ),
    (&["security_opt"], &["securityContext", "seccompProfile"]),
    (&["security_opt"], &["securityContext", "appArmorProfile"]),
    (&["security_opt"], &["securityContext", "seLinuxOptions"]),
];

/// Must follow the mounts, so that a step sees filled volumes.
pub(crate) fn translate(draft: &mut Draft<'_>) {
    let has_several_pods =
        workload::replicas(&draft.key) > Some(1) || draft.key.raw["deploy"]["mode"] == "global";
    for (index, step) in draft.key.get("pre_start").children().iter().enumerate() {
        if !step.get("per_replica").is_true() && has_several_pods {
            step.refuse("each pod would run this step; confirm that with `per_replica: true`, or make the step a service that this one depends on");
        }
        let mut container = container(draft, step);
        container["name"] = format!("{PRE_START_PREFIX}{index}").into();
        push(&mut draft.pod, "initContainers", container);
    }
}

fn container(draft: &mut Draft<'_>, step: &Key<'_>) -> Value {
    let mut container = json!({});
    for field in ["image", "imagePullPolicy", "env", "volumeMounts"] {
        set(&mut container, field, draft.container[field].clone());
    }
    let service = draft.key.raw;
    let is_inherited = |name: &str| !step.raw[name].is_null() && step.raw[name] == service[name];
    for key in step.children().iter().filter(|key| is_inherited(key.name)) {
        key.accept();
    }
    for (keys, path) in INHERITED {
        let value = path.iter().fold(&draft.container, |it, name| &it[name]);
        if !value.is_null() && keys.iter().any(|name| is_inherited(name)) {
            *path.iter().fold(&mut container, |it, name| &mut it[name]) = value.clone();
        }
    }
    let other_image = step
        .get("image")
        .text()
        .filter(|image| *image != draft.request.name);
    if let Some(image) = other_image {
        draft.request.of_steps.insert(image.into());
        let recorded = draft.image.and_then(|known| known.of_steps.get(image));
        container["image"] = recorded.map_or(image, String::as_str).into();
        container["imagePullPolicy"] = "IfNotPresent".into();
    }
    let mut field = "args";
    if is_inherited("entrypoint") && draft.options.has_no_entrypoint {
        field = "command";
    } else if is_inherited("entrypoint") {
        container["command"] = draft.container["command"].clone();
    }
    for word in draft.arguments("pre_start", &step.get("command").texts(), &mut container) {
        push(&mut container, field, word);
    }
    for variable in step.get("environment").children() {
        match variable.text() {
            Some(value) => set_variable(&mut container, variable.name, value),
            None if service["environment"].get(variable.name) == Some(&Value::Null) => {}
            None => variable.note("has no effect: it has no value"),
        }
    }
    set(&mut container, "workingDir", step.get("working_dir").text());
    if step.get("privileged").is_true() {
        container["securityContext"]["privileged"] = true.into();
    }
    if let Some(text) = step.get("user").text() {
        let is_of_service = other_image.is_none() && draft.key.raw["user"] == text;
        let of_service = draft
            .image
            .and_then(|image| image.user)
            .filter(|_| is_of_service);
        match User::resolve(text, "", "").or(of_service) {
            Some(user) => user.run(&mut container),
            // The service's own key reports a name that the image lacks.
            None if is_of_service => {}
            None => step
                .get("user")
                .refuse("use numbers, `root`, or the service's own `user`"),
        }
    }
    container
}
