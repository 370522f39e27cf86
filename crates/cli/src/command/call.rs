//! `coracle call`: calls a function that a pod's component exports, and prints its result.

use anyhow::Result;
use http::Method;

use crate::args::Call;
use crate::connection::{
    answer, encode, {self},
};
use crate::terminal::write;

pub(crate) async fn run(call: Call) -> Result<()> {
    let (kind, name) = call.object.split_once('/').unwrap_or(("pod", &call.object));
    let mut path = format!(
        "/coracle/v1/namespaces/{}/{}/{}/call",
        encode(&call.namespace),
        encode(kind),
        encode(name)
    );
    path.extend(
        call.container
            .map(|container| format!("?container={}", encode(&container))),
    );
    let connection = connection::connect(&call.which).await?;
    let (code, body) = connection
        .send(
            Method::POST,
            &path,
            Some("text/plain"),
            call.invocation.into_bytes(),
        )
        .await?;
    answer(code, &body)?;
    write(&body);
    Ok(())
}
