//! `coracle call`: calls a function that a pod's component exports, and prints its result.

use anyhow::Result;
use coracle_routes::table::CallComponent;
use coracle_routes::types::CallParameters;

use crate::args::Call;
use crate::connection;
use crate::terminal::write;

pub(crate) async fn run(call: Call) -> Result<()> {
    let (resource, name) = call.object.split_once('/').unwrap_or(("pod", &call.object));
    let target = CallParameters {
        namespace: call.namespace,
        resource: resource.to_owned(),
        name: name.to_owned(),
        container: call.container,
    };
    let connection = connection::connect(&call.selector).await?;
    let result = connection
        .call(CallComponent, &target, &call.invocation.into())
        .await?;
    write(&result);
    Ok(())
}
