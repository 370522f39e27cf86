//! Admission of exec, attach, port-forward and proxy. The object is the request's options, such as
//! PodExecOptions.

use coracle_api::Status;
use coracle_api::json::set_kind;
use serde_json::{Value, json};

use super::attributes::without_nulls;
use super::{Attributes, Operation, may_see, run_mutators, run_validators};
use crate::context::Context;
use crate::request::options::flag;

/// Runs both chains for a connection and returns its options, including any changes made by
/// admission.
///
/// # Errors
///
/// Returns 400 if a port is not a number, or the rejection from a policy or webhook.
pub(crate) fn connect(context: &mut Context<'_>) -> Result<Value, Status> {
    let options = options(context)?;
    if !may_see(context, Operation::Connect) {
        return Ok(options);
    }
    let mut attributes = Attributes::new(context, Operation::Connect, options, Value::Null);
    let kind = attributes.kind(context.resource).clone();
    set_kind(&kind, &mut attributes.object);
    run_mutators(context, &mut attributes)?;
    run_validators(context, &attributes)?;
    Ok(attributes.object)
}

fn options(context: &Context<'_>) -> Result<Value, Status> {
    let request = context.request;
    let values = |name: &'static str| {
        request
            .query
            .iter()
            .filter(move |(key, _)| key == name)
            .map(|(_, value)| value)
    };
    let is_set = |name: &str| flag(request, name).then_some(true);
    Ok(without_nulls(match context.path.subresource.as_str() {
        "proxy" => json!({"path": Some(&context.path.rest).filter(|path| !path.is_empty())}),
        "portforward" => {
            let port = |text: &str| {
                let port = text.parse::<u16>().ok().filter(|port| *port != 0);
                port.ok_or_else(|| {
                    Status::bad_request(format!("unable to parse {text:?} as a port"))
                })
            };
            let ports = values("ports")
                .flat_map(|list| list.split(','))
                .filter(|text| !text.is_empty());
            let ports: Vec<u16> = ports.map(port).collect::<Result<_, _>>()?;
            json!({"ports": Some(ports).filter(|ports| !ports.is_empty())})
        }
        session => json!({
            "stdin": is_set("stdin"),
            "stdout": is_set("stdout"),
            "stderr": is_set("stderr"),
            "tty": is_set("tty"),
            "container": request.param("container").filter(|name| !name.is_empty()),
            "command": (session == "exec").then(|| values("command").collect::<Vec<_>>()),
        }),
    }))
}
