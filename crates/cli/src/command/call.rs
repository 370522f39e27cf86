//! `coracle call`: calls a function that a pod's component exports, and prints its result.

use anyhow::Result;
use coracle_routes::table::CallComponent;
use coracle_routes::types::CallParameters;

use super::object::Object;
use crate::args::Call;
use crate::connection;
use crate::terminal::write;

pub(crate) async fn run(call: Call) -> Result<()> {
    let connection = connection::connect(&call.selector).await?;
    let namespace = call.namespace.on(&connection);
    let object = Object::named(&connection, namespace, &call.object).await?;
    let target = CallParameters {
        namespace: namespace.into(),
        resource: object.kind.to_lowercase(),
        name: object.name,
        container: call.container,
    };
    let result = connection
        .call(CallComponent, &target, &call.invocation.into())
        .await?;
    write(&result);
    Ok(())
}
