//! `pods/log`: selects a container's log and the part of it to return.

use std::fmt::Write as _;

use coracle_api::{Object, Request, Response, Status, Uid};
use coracle_base::Timestamp;
use coracle_kind_rules::validation::field::{forbidden_cause, invalid_cause, not_supported_cause};
use serde_json::Value;

use crate::context::Context;
use crate::request::options::flag;
use crate::step::Step;
use crate::tunnel::{LogOptions, TunnelSpec};
use crate::verb::create::value_of;
use crate::verb::get::existing;

/// Validates the request and returns a tunnel to the node that holds the log.
pub(super) fn log(context: &mut Context<'_>) -> Result<Step, Status> {
    let options = parse(context.request)?;
    let object = existing(context)?;
    let pod = value_of(context, object);
    let container = container(&pod, context.request.param("container").unwrap_or_default())?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        // The pod is not scheduled yet, so there is no log.
        return Ok(Step::Respond(Response {
            status: 204,
            ..Response::default()
        }));
    }
    check_state(&pod, &container, &options)?;
    let pod = identity(object);
    Ok(Step::Tunnel(TunnelSpec::Log {
        node: node.to_owned(),
        pod,
        container,
        options,
    }))
}

/// Reads `PodLogOptions`.
fn parse(request: &Request) -> Result<LogOptions, Status> {
    let mut causes = Vec::new();
    let mut number = |name: &str, least: i64| -> Option<i64> {
        let text = request.param(name).filter(|text| !text.is_empty())?;
        causes.push(match text.parse::<i64>() {
            Ok(number) if number >= least => return Some(number),
            Ok(number) => invalid_cause(
                name,
                &number.into(),
                &format!("must be greater than or equal to {least}"),
            ),
            Err(_) => invalid_cause(name, &text.into(), "must be an integer"),
        });
        None
    };
    let tail = number("tailLines", 0);
    let bytes = number("limitBytes", 1);
    let since = number("sinceSeconds", 1);
    let mut since_time = None;
    if let Some(text) = request.param("sinceTime").filter(|text| !text.is_empty()) {
        match Timestamp::parse(text) {
            Ok(_) if since.is_some() => {
                causes.push(forbidden_cause(
                    "",
                    "at most one of `sinceTime` or `sinceSeconds` may be specified",
                ));
            }
            Ok(time) => since_time = Some(time),
            Err(error) => causes.push(invalid_cause("sinceTime", &text.into(), &error.to_string())),
        }
    }
    let stream = match request.param("stream") {
        None | Some("" | "All") => None,
        Some(one @ ("Stdout" | "Stderr")) => Some(one.to_owned()),
        Some(other) => {
            causes.push(not_supported_cause(
                "stream",
                other,
                &["All", "Stderr", "Stdout"],
            ));
            None
        }
    };
    let instance = request
        .param("instance")
        .filter(|text| !text.is_empty())
        .map(str::to_owned);
    if let Some(other) = instance
        .as_deref()
        .filter(|one| !["first", "1", "2", "3", "4", "5"].contains(one))
    {
        causes.push(not_supported_cause(
            "instance",
            other,
            &["first", "1", "2", "3", "4", "5"],
        ));
    }
    if !causes.is_empty() {
        return Err(Status::invalid("", "PodLogOptions", "", causes));
    }
    Ok(LogOptions {
        follow: flag(request, "follow"),
        previous: flag(request, "previous"),
        instance,
        since_seconds: since,
        since_time,
        tail_lines: tail.map(i64::cast_unsigned),
        limit_bytes: bytes.map(i64::cast_unsigned),
        timestamps: flag(request, "timestamps"),
        stream,
    })
}

/// Returns the container that the request names, or the pod's only container if it names none.
pub fn container(pod: &Value, requested: &str) -> Result<String, Status> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let names = |list: &str| -> Vec<String> {
        let containers = pod["spec"][list].as_array().into_iter().flatten();
        containers
            .filter_map(|container| container["name"].as_str().map(str::to_owned))
            .collect()
    };
    let main = names("containers");
    let init = names("initContainers");
    let ephemeral = names("ephemeralContainers");
    if requested.is_empty() {
        if let [only] = main.as_slice() {
            return Ok(only.clone());
        }
        let mut message = format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            main.join(" ")
        );
        if !init.is_empty() {
            let init = init.join(" ");
            write!(message, " or one of the init containers: [{init}]")
                .expect("a text is written to memory");
        }
        return Err(Status::bad_request(message));
    }
    if main
        .iter()
        .chain(&init)
        .chain(&ephemeral)
        .any(|one| one == requested)
    {
        return Ok(requested.to_owned());
    }
    Err(Status::bad_request(format!(
        "container {requested} is not valid for pod {name}"
    )))
}

/// Checks that the requested log exists. A container that never ran has no log, and one that never
/// restarted has no previous log.
fn check_state(pod: &Value, container: &str, options: &LogOptions) -> Result<(), Status> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let lists = [
        "containerStatuses",
        "initContainerStatuses",
        "ephemeralContainerStatuses",
    ];
    let found = lists
        .iter()
        .flat_map(|list| pod["status"][*list].as_array().into_iter().flatten())
        .find(|status| status["name"] == container);
    let Some(status) = found else {
        let message = format!("container {container:?} in pod {name:?} is not available");
        return Err(Status::bad_request(message));
    };
    let has_terminated_before = !status["lastState"]["terminated"].is_null();
    if options.previous || options.instance.is_some() {
        // `previous` needs an instance from before a restart. Coracle's `instance` can also select
        // the current one, once that has terminated.
        let has_previous_log = has_terminated_before
            || (options.instance.is_some() && !status["state"]["terminated"].is_null());
        return if has_previous_log {
            Ok(())
        } else {
            let message =
                format!("previous terminated container {container:?} in pod {name:?} not found");
            Err(Status::bad_request(message))
        };
    }
    let state = &status["state"];
    // A waiting container that has run before, as in a crash loop, still has a log to show.
    let Some(reason) = state["waiting"]["reason"]
        .as_str()
        .filter(|_| !has_terminated_before)
    else {
        return Ok(());
    };
    if !state["running"].is_null() || !state["terminated"].is_null() {
        return Ok(());
    }
    let message = match reason {
        "ErrImagePull" => "image can't be pulled".to_owned(),
        "ImagePullBackOff" => "trying and failing to pull image".to_owned(),
        other => other.to_owned(),
    };
    Err(Status::bad_request(format!(
        "container {container:?} in pod {name:?} is waiting to start: {message}"
    )))
}

/// Returns the namespace, name and uid that identify a pod to its node.
pub(super) fn identity(pod: &Object) -> (String, String, Uid) {
    let uid = pod.metadata().uid.clone().unwrap_or_else(|| Uid::from(""));
    (
        pod.key().namespace.to_string(),
        pod.key().name.to_string(),
        uid,
    )
}
