//! Subresources that connect the client to byte streams: exec, attach, port-forward and proxy.

use coracle_api::Status;
use coracle_api::json::{items, strings, text};

use super::log;
use crate::context::Context;
use crate::step::Step;
use crate::tunnel::{SessionStreams, TunnelSpec};
use crate::verb::create::value_of;
use crate::verb::get::existing;
use crate::{admission, error};

/// The kubelet's default port. Many clients use it without looking at the Node.
const KUBELET_PORT: &str = "10250";

/// Handles `pods/portforward` by returning a tunnel to the pod's node.
pub(super) fn port_forward(context: &mut Context<'_>) -> Result<Step, Status> {
    let options = admission::connect(context)?;
    let pod = existing(context)?;
    let node = node_of(context)?;
    let ports = items(&options, "ports")
        .iter()
        .filter_map(|port| u16::try_from(port.as_u64()?).ok())
        .collect();
    let pod = log::identity(pod);
    Ok(Step::Tunnel(TunnelSpec::PortForward { node, pod, ports }))
}

/// Handles `pods/proxy` and `services/proxy`. The name in the path has the form
/// `[scheme:]name[:port]`.
pub(super) fn proxy(context: &mut Context<'_>) -> Result<Step, Status> {
    let resource = context.resource.group_resource.resource.to_string();
    if text(&admission::connect(context)?, "path") != context.path.rest {
        return Err(error::not_implemented(
            "a mutation of the path of a proxied request",
        ));
    }
    let given = context.path.name.clone();
    let (https, name, port) = split_name(&given).ok_or_else(|| {
        Status::bad_request(format!(
            "invalid {} request {given:?}",
            resource.trim_end_matches('s')
        ))
    })?;
    let key = context.key_of(name);
    let object = context
        .view
        .object(&key)
        .ok_or_else(|| Status::not_found(&key.resource, name))?;
    if resource == "pods" {
        let pod = value_of(context, object);
        if pod["status"]["podIP"].as_str().is_none_or(str::is_empty) {
            return Err(Status::failure(
                503,
                Some(coracle_api::Reason::ServiceUnavailable),
                format!("no address is known for pod {name:?}: it is not running yet"),
            ));
        }
    }
    let path = if context.path.rest.is_empty() {
        "/".into()
    } else {
        context.path.rest.clone()
    };
    if resource == "nodes" {
        if context.request.method != coracle_api::Method::Get {
            return Err(Status::method_not_allowed());
        }
        let own = value_of(context, object)["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]
            .to_string();
        if port.is_some_and(|port| port != own && port != KUBELET_PORT) {
            return Err(error::not_implemented(
                "the proxy to another port of a node",
            ));
        }
        return Ok(Step::Tunnel(TunnelSpec::NodeMetrics {
            node: name.to_owned(),
            path,
        }));
    }
    Ok(Step::Tunnel(TunnelSpec::Proxy {
        namespace: context.path.namespace.clone(),
        resource,
        name: name.to_owned(),
        port: port.map(str::to_owned),
        https,
        path,
    }))
}

/// Parses `[scheme:]name[:port]`. Returns `None` for anything else.
fn split_name(given: &str) -> Option<(bool, &str, Option<&str>)> {
    let (https, name, port) = match given.split(':').collect::<Vec<_>>().as_slice() {
        [name] => (false, *name, ""),
        [name, port] | ["" | "http", name, port] => (false, *name, *port),
        ["https", name, port] => (true, *name, *port),
        _ => return None,
    };
    (!name.is_empty()).then_some((https, name, (!port.is_empty()).then_some(port)))
}

/// Handles `pods/exec` and `pods/attach` by returning a tunnel to the container.
pub(super) fn session(context: &mut Context<'_>) -> Result<Step, Status> {
    let options = admission::connect(context)?;
    let object = existing(context)?;
    let pod = value_of(context, object);
    let container = log::container(&pod, text(&options, "container"))?;
    let node = node_of(context)?;
    let wants = |name: &str| options[name] == true;
    let tty = wants("tty");
    // A terminal has a single output stream, so there is no separate stderr.
    let streams = SessionStreams {
        stdin: wants("stdin"),
        stdout: wants("stdout"),
        stderr: wants("stderr") && !tty,
        tty,
    };
    if !(streams.stdin || streams.stdout || streams.stderr) {
        return Err(Status::bad_request(
            "you must specify at least 1 of stdin, stdout, stderr",
        ));
    }
    let command = strings(&options, "command");
    let is_exec = context.path.subresource == "exec";
    if is_exec && command.is_empty() {
        return Err(Status::bad_request(
            "you must specify at least one command for the container",
        ));
    }
    let pod = log::identity(object);
    Ok(Step::Tunnel(TunnelSpec::Session {
        node,
        pod,
        container,
        command: is_exec.then_some(command),
        streams,
    }))
}

/// Returns the node that runs the pod named in the path.
fn node_of(context: &Context<'_>) -> Result<String, Status> {
    let pod = value_of(context, existing(context)?);
    match pod["spec"]["nodeName"]
        .as_str()
        .filter(|node| !node.is_empty())
    {
        Some(node) => Ok(node.to_owned()),
        None => Err(Status::bad_request(format!(
            "pod {} does not have a host assigned",
            context.path.name
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_has_a_name_and_may_have_a_scheme_and_a_port() {
        for (given, expected) in [
            ("web", Some((false, "web", None))),
            ("web:80", Some((false, "web", Some("80")))),
            ("https:web:admin", Some((true, "web", Some("admin")))),
            ("https:web:", Some((true, "web", None))),
            (":web:80", Some((false, "web", Some("80")))),
            (":80", None),
            ("https::443", None),
            ("ftp:web:21", None),
            ("http:web:80:90", None),
        ] {
            assert_eq!(split_name(given), expected, "{given}");
        }
    }
}
